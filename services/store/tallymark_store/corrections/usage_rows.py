"""Builds the ledger's usage rows from raw events, when a grant changes within a stored row (ADR 35).

Only the events from the change on are read. The rest of the stored row, before the change, is its **head**,
and is computed by subtraction. A change that is backdated by a minute therefore reads one minute of events.
Whole days come from their day cells where that is exact (`whole_days`).

A measurement is taken at one offset while events keep arriving. The recount adds the measured rows, and
subtracts the stored rows as they were at that offset.
"""

from __future__ import annotations

from collections import Counter as Sums
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from functools import partial

import numpy as np

from tallymark_core.library import core
from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.event_costs import (
    Costs,
    apply_overlay,
    costs_by_account,
    event_costs_of,
    group_costs,
    sum_by_interval,
    voided_costs,
)
from tallymark_store.corrections.event_reader import SEPARATE_SCANS_MAX, event_pages, value_pages
from tallymark_store.corrections.plans import Overlay, overlay_of
from tallymark_store.corrections.whole_days import REACH_NS, DayReader, cost_days, overage_days, whole_days
from tallymark_store.corrections.work import Tools
from tallymark_store.fold.files.wanted_groups import groups_between
from tallymark_store.ledger.features.versions import OWN_EVENTS, UNMEASURED, UsageSlot
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.storage.tables import Rows, Tables
from tallymark_store.ledger.storage.usage_rows import UsageRow, read_usage_row
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import DailyCosts
from tallymark_store.queries.raw_reads import Window
from tallymark_store.queries.scan.value_pages import Values

_GroupedCosts = list[tuple[int, int, Costs]]  # each: an account, a `Charge.source`, and their costs


class Measurement:
    """Measures how much of a feature some accounts used, each in its own range of event time.

    The fold must have applied all of the log's corrections before a measurement is created.
    """

    def __init__(
        self, tools: Tools, partition: Partition, feature_index: int, times: Mapping[int, Period]
    ) -> None:
        ledger, schemas = partition.judged.ledger, partition.judged.schemas
        ledger.sync_metrics(schemas)
        self._tools, self._partition, self._feature_index = tools, partition, feature_index
        self._times = dict(times)
        self._end = partition.log_end
        self._versions = ledger.versions
        self._corrections = partition.fold.corrections.fixed_copy()
        self._days = DailyCosts(partition.fold, ledger, schemas, feature_index)
        self._slots = {slot: one.usage for slot, one in self._days.slots.items() if one.voids < 0}
        self._voids = {slot: one.usage for slot, one in self._days.slots.items() if one.voids >= 0}
        # The slots of the overage metric and of the withheld overage metric; -1 before a metric's first
        # event.
        self._tracking_slots = [
            schemas.slot_of_uid(uid) for uid in ledger.features[feature_index].tracking_uids or ()
        ]
        self._stored = copy_usage_rows(ledger.tables, list(times), feature_index)
        self._measured_ns = {account: ledger.measured_ns(account, feature_index) for account in times}
        self._rows: defaultdict[int, list[UsageRow]] = defaultdict(list)
        self._heads: dict[int, dict[int, int]] = {}  # the start of each head, by account and source

    async def run(self) -> Mapping[int, list[UsageRow]]:
        """Return, by account, the usage rows to add to the ledger's rows.

        Call it after the fold has reached the offset at which the measurement was created.

        Raises:
            InvalidRequestError, UnavailableError: raw events were deleted, or the replica was discarded.
        """
        offload = self._tools.offload
        await offload(self._subtract_stored_rows)
        overlay = await offload(overlay_of, self._corrections)
        await self._load_day_cells()
        await self._measure_overage(overlay)
        days = partial(cost_days, self._days, self._versions.recount_starts[self._feature_index].append_ns)
        for slot, usage in self._slots.items():
            windows = self._add_whole_days(slot, self._times, overlay, days, usage.source, "cost")
            async for page in self._scan_values(
                slot, windows, self._versions.values_with_own_rates(usage.metric_uid)
            ):
                await self._add_rows(await offload(self._page_costs, usage, page, overlay), "cost")
        for slot, usage in self._voids.items():
            async for copies in self._scan_events(slot):
                costs = await offload(voided_costs, self._versions, self._feature_index, usage, copies)
                await self._add_rows(await offload(self._costs_in_range, costs), "cost")
        await offload(self._add_heads)
        return self._rows

    def _account_grants(self, account: int) -> AccountGrants:
        """Return the account's grants, which define the intervals of the measured rows."""
        return AccountGrants(self._partition.judged.ledger, account, self._feature_index)

    async def _load_day_cells(self) -> None:
        """Have a thread read the spilled day cells that `_add_whole_days` may need."""
        slots = [slot for slot in (*self._slots, *self._tracking_slots) if slot >= 0]
        for account, period in self._times.items() if len(self._times) <= SEPARATE_SCANS_MAX else ():
            days = 0, max(period.start_ns, period.end_ns - REACH_NS), period.end_ns  # 0: day cells
            groups = groups_between(self._partition.fold.state.spilled, slots, [account], [days])
            if not groups.are_loaded():
                await self._tools.offload(groups.load)

    async def _measure_overage(self, overlay: Overlay) -> None:
        """Add back the overage of the subtracted rows, at the times of the logged overage events."""
        times = {one: self._times[one] for one, rows in self._rows.items() if any(row.over for row in rows)}
        for slot, field in zip(self._tracking_slots, ("over", "withheld"), strict=True):
            if times and slot >= 0:
                days = partial(overage_days, self._partition.fold)
                windows = self._add_whole_days(slot, times, overlay, days, OWN_EVENTS, field)
                async for page in self._scan_values(slot, windows, {}):
                    await self._add_rows(await self._tools.offload(_overage_amounts, page, times), field)

    def _scan_windows(self, times: Mapping[int, Period]) -> Iterator[Window]:
        """Yield scan windows that contain all events in the accounts' time ranges, and possibly more."""
        periods = times.values()
        everybody = {None: Period(min(one.start_ns for one in periods), max(one.end_ns for one in periods))}
        for account, period in (times if len(times) <= SEPARATE_SCANS_MAX else everybody).items():
            # An event with a future event time draws at its append time, which may lie in the range. Scan
            # such later event times too.
            bounds = period.start_ns, min(period.end_ns + limits.TIME_FUTURE_NS_MAX, TIME_END_NS)
            yield Window(account, bounds, (0, self._end))

    def _add_whole_days(
        self,
        slot: int,
        times: Mapping[int, Period],
        overlay: Overlay,
        read: DayReader,
        source: int,
        field: str,
    ) -> Iterator[Window]:
        """Add a row for each whole day that day cells can answer, with the amount in `field`.

        Yields the windows whose raw events must still be scanned.
        """
        partition = self._partition
        for window in self._scan_windows(times):
            account, (start_ns, end_ns), runs = window.account, window.times, []
            if account is not None and self._are_cells_current(overlay):
                end_at = partial(_interval_end, self._account_grants(account))
                runs = whole_days(partition.fold, account, slot, times[account], read, end_at)
            raw, later = self._tools.reads.of(partition).raw, (self._end, partition.fold.applied)
            windows = []
            for run in runs:
                days = run[0].day.start_ns, run[-1].day.end_ns
                if not raw.may_have_events(Window(account, days, later)):
                    self._rows[account or 0] += [
                        UsageRow(one.first_ns, one.last_ns + 1, one.last_ns, source, 0)._replace(
                            **{field: one.amount}
                        )
                        for one in run
                        if one.amount
                    ]
                    windows.append(window._replace(times=(start_ns, days[0])))
                    start_ns = days[1]
            yield from (*windows, window._replace(times=(start_ns, end_ns)))

    def _are_cells_current(self, overlay: Overlay) -> bool:
        """Return whether the cells count exactly the measurement's events, apart from later log records."""
        partition = self._partition
        return (
            self._feature_index in partition.judged.ledger.versions.recount_starts
            and partition.index.log_start <= self._end
            and not overlay.values
            and np.array_equal(overlay.skipped, partition.fold.corrections.excluded)
        )

    async def _scan_values(
        self, slot: int, windows: Iterable[Window], choices: Mapping[str, Sequence[str]]
    ) -> AsyncIterator[Values]:
        for window in windows:
            async for page in value_pages(self._tools.reads, self._partition, slot, window, choices):
                yield page

    async def _scan_events(self, slot: int) -> AsyncIterator[list[EventRecord]]:
        for window in self._scan_windows(self._times):
            async for page in event_pages(self._tools.reads, self._partition, slot, window):
                yield page

    def _subtract_stored_rows(self) -> None:
        """Subtract the stored rows that overlap each account's range, and extend the range to their ends."""
        stored: defaultdict[int, list[UsageRow]] = defaultdict(list)
        for number, account in enumerate(self._stored["account"].tolist()):
            start_ns, _, last_ns, source, cost, over, withheld = read_usage_row(self._stored, number)
            # A row with a cost of 0 counts too: the void of another row's event may have cancelled its cost.
            if cost or over or start_ns <= last_ns:
                stored[account].append(UsageRow(start_ns, start_ns, last_ns, source, -cost, -over, -withheld))
        for account, rows in stored.items():
            period, within = self._times[account], list[UsageRow]()
            # No row has the events from before the feature existed, so subtraction would give a wrong head.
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
        """Add the heads: the amounts of the subtracted rows minus the measured amounts."""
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
                # Overage can remain even without a head: a recount may have dated it by another row's events.
                time_ns = last_ns if heads else period.end_ns - 1
                rows.append(UsageRow(time_ns, time_ns, time_ns, OWN_EVENTS, 0, over, withheld))

    def _page_costs(self, usage: UsageSlot, page: Values, overlay: Overlay) -> _GroupedCosts:
        return self._costs_in_range(
            event_costs_of(self._versions, self._feature_index, usage, apply_overlay(page, overlay))
        )

    def _costs_in_range(self, costs: Costs) -> _GroupedCosts:
        """Return the costs that lie in the accounts' ranges and belong in usage rows, grouped by source."""
        found: _GroupedCosts = []
        for account, own in costs_by_account(costs, self._times):
            measured_ns = self._measured_ns[account] or TIME_END_NS
            counted = own
            if own.precedes_feature.any():
                counted = own.select((own.precedes_feature == 0) | (own.times_ns.clip(1) >= measured_ns))
            found += [(account, source, some) for source, some in group_costs(counted, counted.sources)]
        return found

    async def _add_rows(self, found: _GroupedCosts, field: str) -> None:
        """Sum costs per interval, and add a row for each sum, with the amount in `field`."""
        turns = Turns()
        for account, source, costs in found:
            await turns.step()
            if self._feature_index not in self._partition.judged.ledger.versions.recount_starts:
                return  # the feature was deleted meanwhile
            for first_ns, last_ns, total in sum_by_interval(
                costs, partial(_interval_end, self._account_grants(account))
            ):
                row = UsageRow(first_ns, last_ns + 1, last_ns, source, 0)
                self._rows[account].append(row._replace(**{field: total}))


class DraftMeasurement(Measurement):
    """Measures all of an account's usage in a range, in the intervals of a what-if draft's grants.

    The ledger's stored rows are ignored.
    """

    def __init__(self, tools: Tools, partition: Partition, terms: AccountGrants, times: Period) -> None:
        super().__init__(tools, partition, terms.feature_index, {terms.account: times})
        self._draft_grants = terms
        self._stored, self._measured_ns = self._stored[:0], {terms.account: 1}

    def _account_grants(self, account: int) -> AccountGrants:
        assert account == self._draft_grants.account, "only one account is measured"
        return self._draft_grants


def _interval_end(terms: AccountGrants, time_ns: int) -> int:
    return terms.interval_at(time_ns, terms.month_at(time_ns)).end_ns


def copy_usage_rows(tables: Tables, accounts: Sequence[int], feature_index: int) -> Rows:
    """Return a copy of the accounts' usage rows for one feature."""
    usages = tables.usages
    if len(accounts) > SEPARATE_SCANS_MAX:
        is_own = np.isin(usages["account"], np.array(accounts, np.uint64))
        rows = np.flatnonzero(is_own & (usages["feature"] == feature_index))
    else:
        firsts = (core.first_grant(tables.native, account, feature_index) for account in accounts)
        rows = np.array(
            [row for first in firsts if first >= 0 for row in tables.usage_row_numbers(first)], np.int64
        )
    return usages.take(rows)


def _overage_amounts(events: Values, times: Mapping[int, Period]) -> _GroupedCosts:
    """Return the amounts of the overage events that lie within their accounts' ranges."""
    zeros = np.zeros_like(events.values)
    overage = Costs(events.accounts, events.times_ns, events.values, zeros, zeros).select(events.values != 0)
    return [(account, OWN_EVENTS, own) for account, own in costs_by_account(overage, times)]
