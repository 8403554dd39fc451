"""Reads a partition's raw events for a correction without blocking the store's other work."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Final, NoReturn, Protocol

import numpy as np

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.voids import voided_place
from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.messages import EventRecord, StoreTotals, TotalsResult
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.corrections.selection import (
    backfilled_offset,
    check_event_count,
    copy_key,
    derived_copies,
)
from tallymark_store.corrections.settled_events import settled_usage_among
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.raw_reads import RawReads, Window
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.erased_events import without_erased
from tallymark_store.queries.scan.value_pages import ValueNumbers, Values
from tallymark_store.queries.stepped_reads import SteppedRead

SEPARATE_SCANS_MAX: Final = 16  # up to this many accounts are scanned separately; more share one scan


class StoreReads(Protocol):
    """What corrections need of `calls.partition_reads.PartitionReads`."""

    def of(self, partition: Partition) -> Reads:
        """Return the query planner for a partition's current fold."""

    def now_ns(self, partition: Partition) -> int:
        """Return the current time, but no earlier than the log's last append time."""

    def run[Answer](
        self,
        partition: Partition,
        plan: Callable[[], SteppedRead[Answer]],
        first: SteppedRead[Answer] | None = None,
    ) -> Awaitable[Answer]:
        """Run a read in steps, yielding to the event loop between steps.

        `plan` creates the read unless `first` is given, and creates it again after a damaged archive file.
        """


async def event_pages(
    reads: StoreReads, partition: Partition, slot: int, window: Window
) -> AsyncIterator[list[EventRecord]]:
    """Yield a window's events in pages, in offset order."""
    first: int | None = window.offsets[0]
    while first is not None:
        rest = window._replace(offsets=(first, window.offsets[1]))
        page = await reads.run(partition, partial(reads.of(partition).raw.events, slot, rest))
        yield page.events
        first = page.next_offset


async def value_pages(
    reads: StoreReads,
    partition: Partition,
    slot: int,
    window: Window,
    choices: Mapping[str, Sequence[str]],
    numbered: Sequence[ValueNumbers] = (),
) -> AsyncIterator[Values]:
    """Yield a window's events as pages of columns; see `ValuesScan`."""
    scan = reads.of(partition).raw.values(slot, window, choices, numbered)
    while not scan.is_over:
        yield await reads.run(partition, _refuse_replan, SteppedRead([scan], scan.values))


def _refuse_replan() -> NoReturn:
    """Raise instead of planning a scan again after damage: the scan's earlier pages are already counted."""
    raise UnavailableError("a file of the archive was damaged while usage was being measured: try again")


def is_loss_of_events(error: TallymarkError) -> bool:
    """Return whether raw events are gone for good. Damage can be repaired, so a recount waits for that."""
    return not error.retriable and error.code != ErrorCode.PARTITION_DAMAGED


def time_range_of(events: Iterable[SlotEvent]) -> tuple[int, int]:
    """Return the half-open range that spans the events' times."""
    times = [item.event.event_time_ns for item in events]
    return min(times, default=0), max(times, default=-1) + 1


def common_account(events: Iterable[SlotEvent]) -> int | None:
    """Return the account to which all the events belong, or None if there isn't exactly one."""
    accounts = {item.event.account_id for item in events}
    return accounts.pop() if len(accounts) == 1 else None


def scan_rows_of_accounts(rows: Ints, accounts: list[int], only: int | None) -> list[list[int]]:
    """Return a scan's rows for the given accounts, with unsigned account numbers.

    The rows of a one-account scan have no account number, so pass that account as `only`.
    """
    if only is None:
        rows = rows[np.isin(rows[:, ScanRow.ACCOUNT].view(np.uint64), np.array(accounts, np.uint64))]
    found: list[list[int]] = rows.tolist()
    for row in found:
        row[ScanRow.ACCOUNT] = row[ScanRow.ACCOUNT] & limits.ACCOUNT_ID_MAX if only is None else only
    return found


class EventReader:
    """Reads a partition's events below the offset `end`.

    Attributes:
        offload: runs per-event work in a thread.
        erased: the erased accounts. Their events are omitted, so corrections don't change their totals.
    """

    def __init__(
        self, reads: StoreReads, partition: Partition, metrics: AffectedMetrics, end: int, offload: Offload
    ) -> None:
        self.partition = partition
        self.metrics = metrics
        self.end = end
        self.offload = offload
        self.erased = partition.fold.erased
        self._reads = reads

    @property
    def raw(self) -> RawReads:
        """The partition's planner of raw event scans."""
        return self._reads.of(self.partition).raw

    @property
    def now_ns(self) -> int:
        """The current time, but no earlier than the log's last append time."""
        return self._reads.now_ns(self.partition)

    async def totals(self, request: StoreTotals, now_ns: int) -> TotalsResult:
        """Run a normal totals query."""
        return await self.run(lambda: self._reads.of(self.partition).plan_totals(request, now_ns))

    async def run[Answer](self, plan: Callable[[], SteppedRead[Answer]]) -> Answer:
        """Plan a read, and run it in steps."""
        return await self._reads.run(self.partition, plan)

    async def each_page(
        self, slot: int, window: Window, consume: Callable[[list[EventRecord]], object]
    ) -> None:
        """Pass a window's events to `consume`, one page at a time. `consume` runs in a thread."""
        window = window._replace(offsets=(window.offsets[0], min(window.offsets[1], self.end)))
        async for events in event_pages(self._reads, self.partition, slot, window):
            await self.offload(consume, without_erased(self.erased, events))

    async def events(
        self, slot: int, window: Window, is_wanted: Callable[[EventRecord], bool]
    ) -> list[EventRecord]:
        """Return a window's events that satisfy `is_wanted`, in offset order."""
        found: list[EventRecord] = []

        def consume(events: list[EventRecord]) -> None:
            found.extend(filter(is_wanted, events))
            check_event_count(len(found) // 2)

        await self.each_page(slot, window, consume)
        return found

    async def reservation_properties(
        self, events: Sequence[SlotEvent], keys: set[str]
    ) -> dict[int, dict[str, str]]:
        """Return, by event offset, the properties in `keys` that settled usage got from its reservation."""
        found: dict[int, dict[str, str]] = {}
        for code, settled in (
            await self.offload(settled_usage_among, [item.event for item in events], keys)
        ).items():
            if (slot := self.metrics.schemas.slot_of(grants_metric(code))) >= 0:
                window = Window(common_account(events), settled.times, (0, self.end))
                reservations = await self.events(slot, window, settled.is_reservation)
                found |= await self.offload(settled.properties_from, reservations)
        return found

    async def events_at_offsets(
        self, slots: Iterable[int], window: Window, offsets: Collection[int]
    ) -> list[SlotEvent]:
        """Return the events at the given offsets, searching the given slots within a window."""
        found: list[SlotEvent] = []
        for slot in slots if offsets else ():
            narrow = window._replace(offsets=(min(offsets), max(offsets) + 1))
            events = await self.events(slot, narrow, lambda event: event.offset in offsets)
            found += [SlotEvent(slot, event) for event in events]
        return sorted(found, key=lambda item: item.event.offset)

    def _void_slots(self) -> list[int]:
        return [part for slot in self.metrics.slots for part, _ in self.metrics.parts(slot, subtract=True)]

    async def voided_offsets(self, window: Window) -> set[int]:
        """Return the offsets of a window's events that were voided individually, by a subtracted copy."""
        found: set[int] = set()
        for slot in self._void_slots():
            later = window._replace(offsets=(window.offsets[0], self.end))
            await self.each_page(slot, later, lambda copies: found.update(_offsets_voided_by(copies)))
        return found

    async def voided_after_end(self, window: Window) -> set[int]:
        """Like `voided_offsets`, for a window whose offsets lie beyond this reader's `end`."""
        later = EventReader(self._reads, self.partition, self.metrics, window.offsets[1], self.offload)
        return await later.voided_offsets(window)

    def voided_in_log_tail(self, window: Window) -> set[int]:
        """Like `voided_after_end`, but synchronous, for the log's newest records. Reads no archive file."""
        found: set[int] = set()
        for slot in self._void_slots():
            first: int | None = window.offsets[0]
            while first is not None:
                rest = window._replace(offsets=(first, window.offsets[1]))
                page = self.raw.events(slot, rest, is_in_log=True).run()
                found.update(_offsets_voided_by(page.events))
                first = page.next_offset
        return found

    async def find_derived_copies(self, events: Sequence[SlotEvent]) -> dict[int, list[SlotEvent]]:
        """Return the copies that derived metrics have of the given events, by the original's offset."""
        slot, *derived_slots = self.metrics.slots
        own = [item for item in events if item.slot == slot] if derived_slots else []
        found: dict[int, list[SlotEvent]] = {item.event.offset: [] for item in own}
        if not own:
            return found
        window, copy_keys = (
            Window(common_account(own), time_range_of(own), (min(found), self.end)),
            {copy_key(item.event) for item in own},
        )
        originals = await self.events(slot, window, lambda event: copy_key(event) in copy_keys)
        for derived in derived_slots:
            counted = await self.events(derived, window, lambda event: copy_key(event) in copy_keys)
            match = partial(
                derived_copies, originals, counted, has_values=self.metrics.aggregation(derived).has_values
            )
            for offset, copy in (await self.offload(match)).items():
                if offset in found:
                    found[offset].append(SlotEvent(derived, copy))
            for load in self.metrics.backfill_slots(derived):
                for copy in await self.events(load, window, lambda event: backfilled_offset(event) in found):
                    if self.metrics.owner_slot(SlotEvent(load, copy)) >= 0:
                        found[backfilled_offset(copy)].append(SlotEvent(load, copy))
        return found

    async def with_copies_of_replacements(
        self, events: list[SlotEvent], replacements: Ints
    ) -> list[SlotEvent]:
        """Add to `events` the copies that derived metrics got when the `replacements` among them were stored.

        An amendment records only the copies in metrics that the partition knew when the amendment began.
        """
        if len(self.metrics.slots) == 1 or not len(replacements):
            return events
        offsets = np.array([item.event.offset for item in events], np.int64)
        copies = await self.find_derived_copies(list(compress(events, np.isin(offsets, replacements))))
        own = (one for found in copies.values() for one in found if one.slot in self.metrics.slots)
        by_offset = {item.event.offset: item for item in (*events, *own)}
        return [by_offset[offset] for offset in sorted(by_offset)]


def _offsets_voided_by(copies: Iterable[EventRecord]) -> list[int]:
    return [voided.offset for copy in copies if (voided := voided_place(copy.properties)) is not None]
