"""Measures raw events as ledger usage rows, for a recount whose rows span a change of a grant (ADR 35).

Only the events from the change on are read. What a row has beyond these is its **head**, and lies before the change. A change
that is dated back by a minute therefore reads a minute's events.

A measurement is taken at one offset while events keep arriving. The recount adds the measured rows, and subtracts the rows as they
were at that offset.
"""

from __future__ import annotations

import asyncio
from collections import Counter as Sums
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.event_costs import Costs, as_counted, by_account, costs_of, voided_costs
from tallymark_store.corrections.plans import Standing, standing_of
from tallymark_store.corrections.work import Tools
from tallymark_store.ledger.account_grants import AccountGrants
from tallymark_store.ledger.tables import Rows, Tables
from tallymark_store.ledger.usage_rows import UsageRow, read_usage_row
from tallymark_store.ledger.versions import OWN, UNMEASURED, UsageSlot
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.raw_reads import Page, RawReads, Window
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.value_pages import ValuesScan
from tallymark_store.queries.stepped_reads import SteppedRead

_ALONE_MAX: Final = 16  # accounts whose events are read one by one; for more, one scan reads everybody's
_ACCOUNTS_A_TURN: Final = 50

_Amounts = list[tuple[int, int, Costs]]  # an account, a source, and its events in the order of time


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
        self._stored = _rows_of(ledger.tables, list(times), place)
        self._measured_ns = {account: ledger.measured_ns(account, place) for account in times}
        self._rows: defaultdict[int, list[UsageRow]] = defaultdict(list)
        self._heads: dict[int, dict[int, int]] = {}  # by account and source, where a head starts

    async def run(self) -> Mapping[int, list[UsageRow]]:
        """Return by account the rows to add to the ledger's. Call it once the fold has reached the offset.

        Raises:
            InvalidRequestError, UnavailableError: raw events are gone, or the copy is.
        """
        offload = self._tools.offload
        await offload(self._subtract_stored)
        standing = await offload(standing_of, self._corrections)
        await self._measure_posted()
        for slot, usage in self._slots.items():
            async for page in self._values(
                slot, self._times, has_properties=self._versions.has_prices(usage.metric_uid)
            ):
                await self._add(await offload(self._costs, usage, page, standing), "cost")
        for slot, usage in self._voids.items():
            async for copies in self._pages(partial(_events, slot), self._times):
                costs = await offload(voided_costs, self._versions, self._place, usage, copies.events)
                await self._add(await offload(self._within, costs), "cost")
        await offload(self._add_heads)
        return self._rows

    async def _measure_posted(self) -> None:
        """Move the overage of the subtracted rows to the times of its events."""
        times = {one: self._times[one] for one, rows in self._rows.items() if any(row.over for row in rows)}
        for slot, field in zip(self._posting_slots, ("over", "withheld"), strict=True):
            if times and slot >= 0:
                async for page in self._values(slot, times, has_properties=False):
                    await self._add(await self._tools.offload(_posted, page, times), field)

    def _values(
        self, slot: int, times: Mapping[int, Period], *, has_properties: bool
    ) -> AsyncIterator[ValuesScan]:
        return self._pages(lambda raw, window: raw.values(slot, window, has_properties=has_properties), times)

    async def _pages(
        self, read: Callable[[RawReads, Window], SteppedRead[Page]], times: Mapping[int, Period]
    ) -> AsyncIterator[Page]:
        """Yield a metric's events in some accounts' ranges, and perhaps other events."""
        reads, periods = self._tools.reads, times.values()

        def plan(window: Window) -> SteppedRead[Page]:
            return read(reads.of(self._partition).raw, window)

        everybody = {None: Period(min(one.start_ns for one in periods), max(one.end_ns for one in periods))}
        for account, period in (times if len(times) <= _ALONE_MAX else everybody).items():
            # An event that is timed ahead draws at the time of its storing.
            bounds = period.start_ns, min(period.end_ns + limits.TIME_FUTURE_NS_MAX, TIME_END_NS)
            first: int | None = 0
            while first is not None:
                page = await reads.run(
                    self._partition, partial(plan, Window(account, bounds, (first, self._end)))
                )
                yield page
                first = page.next_offset

    def _subtract_stored(self) -> None:
        """Widen each account's range until no row ends behind it, and subtract the rows that reach into it."""
        stored: defaultdict[int, list[UsageRow]] = defaultdict(list)
        for number, account in enumerate(self._stored["account"].tolist()):
            start_ns, _, last_ns, source, cost, over, withheld = read_usage_row(self._stored, number)
            # A row without a cost counts too: the void of another row's event may have cancelled its cost.
            if cost or over or start_ns <= last_ns:
                stored[account].append(UsageRow(start_ns, start_ns, last_ns, source, -cost, -over, -withheld))
        for account, rows in stored.items():
            period, within = self._times[account], list[UsageRow]()
            # Events from before the feature are in no row, so subtracting them would give a wrong head.
            may_have_heads = all(row.source != UNMEASURED for row in rows)
            while len(within) < len(
                met := [
                    one for one in rows if one.start_ns < period.end_ns and period.start_ns <= one.last_ns
                ]
            ):
                within = met
                period = Period(
                    period.start_ns
                    if may_have_heads
                    else min(period.start_ns, *(one.start_ns for one in met)),
                    max(period.end_ns, *(one.last_ns + 1 for one in met)),
                )
            self._times[account], self._rows[account] = period, within
            self._heads[account] = {
                row.source: row.start_ns
                for row in sorted(within, reverse=True)
                if row.start_ns < period.start_ns
            }

    def _add_heads(self) -> None:
        """Add the rows that have what the subtracted rows had beyond the measured events."""
        for account, heads in self._heads.items():
            rows, period, costs = self._rows[account], self._times[account], Sums[int]()
            for row in rows:
                costs[row.source] -= row.cost
            over, withheld = -sum(row.over for row in rows), -sum(row.withheld for row in rows)
            last_ns = period.start_ns - 1
            rows += [
                UsageRow(start_ns, last_ns + 1, last_ns, one, costs[one]) for one, start_ns in heads.items()
            ]
            if over or withheld:
                # Even without a head, a recount may have timed a row's overage by the events of another row.
                time_ns = last_ns if heads else period.end_ns - 1
                rows.append(UsageRow(time_ns, time_ns, time_ns, OWN, 0, over, withheld))

    def _costs(self, usage: UsageSlot, page: ValuesScan, standing: Standing) -> _Amounts:
        return self._within(costs_of(self._versions, self._place, usage, as_counted(page.values(), standing)))

    def _within(self, costs: Costs) -> _Amounts:
        """Return the costs in the accounts' ranges that belong into usage rows."""
        found: _Amounts = []
        for account, own in by_account(costs, self._times):
            measured_ns = self._measured_ns[account] or TIME_END_NS
            counted = own.only((own.precedes_feature == 0) | (own.times_ns.clip(1) >= measured_ns))
            sources = np.unique(counted.sources).tolist()
            found += [(account, source, counted.only(counted.sources == source)) for source in sources]
        return found

    async def _add(self, found: _Amounts, field: str) -> None:
        """Add amounts up by interval, in one field of new rows."""
        for number, (account, source, costs) in enumerate(found, 1):
            if not number % _ACCOUNTS_A_TURN:
                await asyncio.sleep(0)
            if self._place not in self._partition.judged.ledger.versions.beginnings:
                return  # the feature is deleted
            terms, first = AccountGrants(self._partition.judged.ledger, account, self._place), 0
            while first < len(costs.times_ns):
                time_ns = costs.times_ns.item(first)
                end = int(
                    costs.times_ns.searchsorted(terms.interval_at(time_ns, terms.month_at(time_ns)).end_ns)
                )
                last_ns = costs.times_ns.item(end - 1)
                row = UsageRow(time_ns, last_ns + 1, last_ns, source, 0)
                self._rows[account].append(row._replace(**{field: costs.total(first, end)}))
                first = end


def _events(slot: int, raw: RawReads, window: Window) -> SteppedRead[EventsScan]:
    return raw.events(slot, window)


def _rows_of(tables: Tables, accounts: Sequence[int], place: int) -> Rows:
    """Return a copy of some accounts' usage rows."""
    usages = tables.usages
    if len(accounts) > _ALONE_MAX:
        is_own = np.isin(usages["account"], np.array(accounts, np.uint64))
        rows = np.flatnonzero(is_own & (usages["feature"] == place))
    else:
        firsts = (core.first_grant(tables.native, account, place) for account in accounts)
        rows = np.array(
            [row for first in firsts if first >= 0 for row in tables.usage_chain(first)], np.int64
        )
    return usages.take(rows)


def _posted(page: ValuesScan, times: Mapping[int, Period]) -> _Amounts:
    """Return the amounts of postings within their accounts' ranges."""
    events = page.values()
    zeros = np.zeros_like(events.values)
    posted = Costs(events.accounts, events.times_ns, events.values, zeros, zeros).only(events.values != 0)
    return [(account, OWN, own) for account, own in by_account(posted, times)]
