"""Reads a partition's raw events for a correction without blocking the store's other work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Protocol, TypeVar

import numpy as np

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.voids import voided_place
from tallymark_protocol.messages import EventRecord, StoreTotals, TotalsResult
from tallymark_store.corrections.metrics import Concerned, Held
from tallymark_store.corrections.selection import backfilled_offset, check_count, copies_in_second, storing_of
from tallymark_store.corrections.settled_events import settled_among
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.raw_reads import RawReads, Window
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.erased_events import without_erased
from tallymark_store.queries.stepped_reads import SteppedRead

Answer = TypeVar("Answer")


class StoreReads(Protocol):
    """The reads of a store's partitions."""

    def of(self, partition: Partition) -> Reads:
        """Return the reads of a partition's present fold."""

    def now_ns(self, partition: Partition) -> int:
        """Return the present by a partition's log."""

    def run(
        self,
        partition: Partition,
        plan: Callable[[], SteppedRead[Answer]],
        first: SteppedRead[Answer] | None = None,
    ) -> Awaitable[Answer]:
        """Run a read in steps.

        `plan` makes it unless `first` is given, and again after an archive's file was found damaged.
        """


def times_of(events: Iterable[Held]) -> tuple[int, int]:
    """Return the half-open range of the times of some events."""
    times = [held.event.event_time_ns for held in events]
    return min(times, default=0), max(times, default=-1) + 1


def account_of(events: Iterable[Held]) -> int | None:
    """Return the account of some events; None where they are of several."""
    accounts = {held.event.account_id for held in events}
    return accounts.pop() if len(accounts) == 1 else None


def rows_of(rows: Ints, accounts: list[int], only: int | None) -> list[list[int]]:
    """Return the rows of a scan that are of some accounts, with their numbers; `only` is the account of a scan over one."""
    if only is None:
        rows = rows[np.isin(rows[:, ScanRow.ACCOUNT].view(np.uint64), np.array(accounts, np.uint64))]
    found: list[list[int]] = rows.tolist()
    for row in found:
        row[ScanRow.ACCOUNT] = row[ScanRow.ACCOUNT] & limits.ACCOUNT_ID_MAX if only is None else only
    return found


class Reader:
    """Reads the events below an offset.

    Attributes:
        offload: runs functions that look at each event.
        erased: the accounts whose events are left out; their totals stay as they are.
    """

    def __init__(
        self, reads: StoreReads, partition: Partition, metrics: Concerned, end: int, offload: Offload
    ) -> None:
        self.partition = partition
        self.metrics = metrics
        self.end = end
        self.offload = offload
        self.erased = partition.fold.erased
        self._reads = reads

    @property
    def raw(self) -> RawReads:
        """The partition's reads."""
        return self._reads.of(self.partition).raw

    @property
    def now_ns(self) -> int:
        """The present by the partition's log."""
        return self._reads.now_ns(self.partition)

    async def totals(self, request: StoreTotals, now_ns: int) -> TotalsResult:
        """Return totals as a caller would get them."""
        return await self.run(lambda: self._reads.of(self.partition).plan_totals(request, now_ns))

    async def run(self, plan: Callable[[], SteppedRead[Answer]]) -> Answer:
        """Plan a read, and run it in steps."""
        return await self._reads.run(self.partition, plan)

    async def each_page(self, slot: int, window: Window, take: Callable[[list[EventRecord]], object]) -> None:
        """Have a thread take the events of a window, page by page."""
        first: int | None = window.offsets[0]
        while first is not None:
            rest = window._replace(offsets=(first, min(window.offsets[1], self.end)))
            page = await self.run(partial(self.raw.events, slot, rest))
            await self.offload(take, without_erased(self.erased, page.events))
            first = page.next_offset

    async def events(
        self, slot: int, window: Window, is_wanted: Callable[[EventRecord], bool]
    ) -> list[EventRecord]:
        """Return some events of a window, by offset."""
        found: list[EventRecord] = []

        def take(events: list[EventRecord]) -> None:
            found.extend(filter(is_wanted, events))
            check_count(len(found) // 2)

        await self.each_page(slot, window, take)
        return found

    async def reserved(self, events: Sequence[Held], keys: set[str]) -> dict[int, dict[str, str]]:
        """Return by offset the properties with some keys that settled usage had from its reservations."""
        found: dict[int, dict[str, str]] = {}
        for code, settled in (
            await self.offload(settled_among, [held.event for held in events], keys)
        ).items():
            if (slot := self.metrics.schemas.slot_of(grants_metric(code))) >= 0:
                window = Window(account_of(events), settled.times, (0, self.end))
                reservations = await self.events(slot, window, settled.is_reservation)
                found |= await self.offload(settled.properties_from, reservations)
        return found

    async def at(self, slots: Iterable[int], window: Window, offsets: Collection[int]) -> list[Held]:
        """Return the events of a window that have some offsets."""
        found: list[Held] = []
        for slot in slots if offsets else ():
            narrow = window._replace(offsets=(min(offsets), max(offsets) + 1))
            events = await self.events(slot, narrow, lambda event: event.offset in offsets)
            found += [Held(slot, event) for event in events]
        return sorted(found, key=lambda held: held.event.offset)

    def _voids(self) -> list[int]:
        return [part for slot in self.metrics.slots for part, _ in self.metrics.parts(slot, subtract=True)]

    async def voided(self, window: Window) -> set[int]:
        """Return the offsets of a window's events that are voided by themselves."""
        found: set[int] = set()
        for slot in self._voids():
            later = window._replace(offsets=(window.offsets[0], self.end))
            await self.each_page(slot, later, lambda copies: found.update(_voided_offsets(copies)))
        return found

    async def voided_later(self, window: Window) -> set[int]:
        """Return the offsets of the events whose voiding copies lie in a window beyond the reader's end."""
        later = Reader(self._reads, self.partition, self.metrics, window.offsets[1], self.offload)
        return await later.voided(window)

    def voided_just_now(self, window: Window) -> set[int]:
        """Return `voided_later` at once, for a window of the log's newest records.

        No file of the archive is read.
        """
        found: set[int] = set()
        for slot in self._voids():
            first: int | None = window.offsets[0]
            while first is not None:
                rest = window._replace(offsets=(first, window.offsets[1]))
                page = self.raw.events(slot, rest, is_in_log=True).run()
                found.update(_voided_offsets(page.events))
                first = page.next_offset
        return found

    async def copies(self, events: Sequence[Held]) -> dict[int, list[Held]]:
        """Return by the offset of an event of the corrected metric its copies in the second metrics."""
        slot, *seconds = self.metrics.slots
        own = [held for held in events if held.slot == slot] if seconds else []
        found: dict[int, list[Held]] = {held.event.offset: [] for held in own}
        if not own:
            return found
        window, storings = (
            Window(account_of(own), times_of(own), (min(found), self.end)),
            {storing_of(held.event) for held in own},
        )
        originals = await self.events(slot, window, lambda event: storing_of(event) in storings)
        for second in seconds:
            counted = await self.events(second, window, lambda event: storing_of(event) in storings)
            match = partial(
                copies_in_second, originals, counted, has_values=self.metrics.aggregation(second).has_values
            )
            for offset, copy in (await self.offload(match)).items():
                if offset in found:
                    found[offset].append(Held(second, copy))
            for load in self.metrics.backfills(second):
                for copy in await self.events(load, window, lambda event: backfilled_offset(event) in found):
                    if self.metrics.owner(Held(load, copy)) >= 0:
                        found[backfilled_offset(copy)].append(Held(load, copy))
        return found


def _voided_offsets(copies: Iterable[EventRecord]) -> list[int]:
    return [place.offset for copy in copies if (place := voided_place(copy.properties)) is not None]
