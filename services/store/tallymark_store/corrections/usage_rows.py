"""Measures raw events as ledger usage rows, for a recount whose rows span a change of a grant (ADR 35).

A measurement is taken at one offset while events keep arriving. The recount adds the measured rows, and subtracts the rows as they
were at that offset. The overage that these rows have posted is measured too, so that the recount leaves each interval with its own.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import Final

import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.definitions.voids import voided_place, voided_properties
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.plans import Counting, standing_of
from tallymark_store.corrections.work import Tools
from tallymark_store.ledger.account_grants import AccountGrants
from tallymark_store.ledger.usage_rows import UsageRow, read_usage_row
from tallymark_store.ledger.versions import OWN, Usage, UsageSlot
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.raw_reads import Window
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.stepped_reads import SteppedRead

_ALONE_MAX: Final = 16  # accounts whose events are read one by one; for more, one scan reads everybody's
_ACCOUNTS_A_TURN: Final = 50

_Costs = dict[tuple[int, int], list[tuple[int, int]]]  # by account and source: event times and costs


class Measurement:
    """Measures some accounts' use of a feature, each in a range of event time. The fold has all corrections of the log."""

    def __init__(self, tools: Tools, partition: Partition, place: int, times: Mapping[int, Period]) -> None:
        ledger, schemas = partition.judged.ledger, partition.judged.schemas
        ledger.learn(schemas)
        self._tools, self._partition, self._place = tools, partition, place
        self._times = dict(times)
        self._end = partition.log_end
        self._versions = ledger.versions
        self._corrections = partition.fold.corrections.as_now()
        self._slots = ledger.usage_slots(schemas, place)
        self._voids = {
            one.slot: own
            for slot, own in self._slots.items()
            for one in schemas.parts_of(slot)
            if one.part.subtracts
        }
        # Those of the overage and of its withheld part; -1 before the metric's first event.
        self._posting_slots = [schemas.slot_of_uid(uid) for uid in ledger.features[place].books or ()]
        usages = ledger.tables.usages
        self._stored = usages[
            (usages["feature"] == place) & np.isin(usages["account"], np.fromiter(times, np.uint64))
        ]
        self._measured_ns = {account: ledger.measured_ns(account, place) for account in times}
        self._rows: defaultdict[int, list[UsageRow]] = defaultdict(list)

    async def run(self) -> Mapping[int, list[UsageRow]]:
        """Return by account the rows to add to the ledger's. Call it once the fold has reached the offset.

        Raises:
            InvalidRequestError, UnavailableError: raw events are gone, or the copy is.
        """
        offload = self._tools.offload
        await offload(self._subtract_stored)
        counting = Counting(await offload(standing_of, self._corrections))
        await self._measure_posted()
        for slot in (*self._slots, *self._voids):
            async for events in self._pages(slot, self._times):
                await self._add(await offload(self._costs, slot, events, counting), "cost")
        return self._rows

    async def _measure_posted(self) -> None:
        """Move the overage of the subtracted rows to the times of its events."""
        times = {one: self._times[one] for one, rows in self._rows.items() if any(row.over for row in rows)}
        for slot, field in zip(self._posting_slots, ("over", "withheld"), strict=True):
            if times and slot >= 0:
                async for events in self._pages(slot, times):
                    await self._add(await self._tools.offload(_posted, events, times), field)
        for account, period in times.items():
            # A recount may have timed a row's overage by the events of another row.
            rows, last_ns = self._rows[account], period.end_ns - 1
            over, withheld = sum(row.over for row in rows), sum(row.withheld for row in rows)
            if over or withheld:
                rows.append(UsageRow(last_ns, last_ns, last_ns, OWN, 0, -over, -withheld))

    async def _pages(self, slot: int, times: Mapping[int, Period]) -> AsyncIterator[Sequence[EventRecord]]:
        """Yield a metric's events in some accounts' ranges, and perhaps other events."""
        periods = times.values()
        everybody = {None: Period(min(one.start_ns for one in periods), max(one.end_ns for one in periods))}
        for account, period in (times if len(times) <= _ALONE_MAX else everybody).items():
            # An event that is timed ahead draws at the time of its storing.
            bounds = period.start_ns, min(period.end_ns + limits.TIME_FUTURE_NS_MAX, TIME_END_NS)
            first: int | None = 0
            while first is not None:
                window = Window(account, bounds, (first, self._end))
                page = await self._tools.reads.run(self._partition, partial(self._page, slot, window))
                yield page.events
                first = page.next_offset

    def _page(self, slot: int, window: Window) -> SteppedRead[EventsScan]:
        return self._tools.reads.of(self._partition).raw.events(slot, window)

    def _subtract_stored(self) -> None:
        """Widen each account's range until no row lies partly in it, and subtract the rows within."""
        stored: defaultdict[int, list[UsageRow]] = defaultdict(list)
        for number, account in enumerate(self._stored["account"].tolist()):
            start_ns, _, last_ns, source, cost, over, withheld = read_usage_row(self._stored, number)
            if cost or over:
                stored[account].append(UsageRow(start_ns, start_ns, last_ns, source, -cost, -over, -withheld))
        for account, rows in stored.items():
            period, within = self._times[account], list[UsageRow]()
            while len(within) < len(
                met := [
                    one for one in rows if one.start_ns < period.end_ns and period.start_ns <= one.last_ns
                ]
            ):
                within = met
                period = Period(
                    min(period.start_ns, *(one.start_ns for one in met)),
                    max(period.end_ns, *(one.last_ns + 1 for one in met)),
                )
            self._times[account], self._rows[account] = period, within

    def _costs(self, slot: int, events: Sequence[EventRecord], counting: Counting) -> _Costs:
        found: _Costs = defaultdict(list)
        for account, usage, sign in self._usages(slot, events, counting):
            charge, period = self._versions.charge_of(usage), self._times[account]
            if (
                charge is None
                or charge.place != self._place
                or not period.start_ns <= charge.time_ns < period.end_ns
            ):
                continue
            if not charge.precedes_feature or 0 < self._measured_ns[account] <= max(charge.time_ns, 1):
                found[account, charge.source].append((charge.time_ns, sign * charge.cost))
        for costs in found.values():
            costs.sort()
        return found

    def _usages(
        self, slot: int, events: Sequence[EventRecord], counting: Counting
    ) -> Iterator[tuple[int, Usage, int]]:
        """Yield the events that count, each with its account, and -1 for the copy that voids one."""
        voids: UsageSlot | None = self._voids.get(slot)
        for event in events:
            if event.account_id not in self._times or not isinstance(event.value, int):
                continue
            if voids is None:
                if (value := counting.value_of(event)) is not None:
                    yield event.account_id, self._slots[slot].usage_of(event, value), 1
            elif (place := voided_place(event.properties)) is not None:
                usage = voids.usage_of(event, event.value)._replace(
                    offset=place.offset,
                    stored_ns=place.stored_ns if place.stored_ns >= 0 else event.event_time_ns,
                    properties=voided_properties(event.properties),
                )
                yield event.account_id, usage, -1

    async def _add(self, found: _Costs, field: str) -> None:
        """Add amounts up by interval, in one field of new rows."""
        for number, ((account, source), costs) in enumerate(found.items(), 1):
            if not number % _ACCOUNTS_A_TURN:
                await asyncio.sleep(0)
            if self._place not in self._partition.judged.ledger.versions.beginnings:
                return  # the feature is deleted
            terms, first = AccountGrants(self._partition.judged.ledger, account, self._place), 0
            while first < len(costs):
                time_ns = costs[first][0]
                end = bisect_left(costs, (terms.interval_at(time_ns, terms.month_at(time_ns)).end_ns,), first)
                last_ns = costs[end - 1][0]
                total = sum(map(itemgetter(1), costs[first:end]))
                row = UsageRow(time_ns, last_ns + 1, last_ns, source, 0)
                self._rows[account].append(row._replace(**{field: total}))
                first = end


def _posted(events: Sequence[EventRecord], times: Mapping[int, Period]) -> _Costs:
    """Return the amounts of postings within their accounts' ranges."""
    found: _Costs = defaultdict(list)
    for event in sorted(events, key=attrgetter("event_time_ns")):
        period = times.get(event.account_id)
        if period is not None and period.start_ns <= event.event_time_ns < period.end_ns and event.value:
            found[event.account_id, OWN].append((event.event_time_ns, int(event.value)))
    return found
