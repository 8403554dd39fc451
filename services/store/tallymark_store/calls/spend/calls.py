"""Answers queries of spend at a partition's leader."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.errors import NotAllowedError, UnavailableError
from tallymark_protocol.messages import SpendPayer, SpendResult, StoreSpend, StoreSpendTop
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.totals.spend_rows import ACCOUNT, RowKey, SpendSums, needs_metrics
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.billing_days import zone_of
from tallymark_store.calls.bills.layouts import check_tracks_usage
from tallymark_store.calls.checks import check_still_leading, find_feature_index
from tallymark_store.calls.deleted_months import check_feature_months_kept
from tallymark_store.calls.leader_parts import LeaderParts
from tallymark_store.calls.spend.groups import RANKED_MAX, check_keys
from tallymark_store.calls.spend.ranges import Scope, line_bounds
from tallymark_store.calls.spend.rows import Remainder, ResultRows, bounds_of_buckets, keeps_ranges, result_of
from tallymark_store.calls.spend.splits import Split
from tallymark_store.calls.spend.sums import Sums
from tallymark_store.corrections.leadership import check_generation, wait_folded
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.storage.tables import Rows, read_int128
from tallymark_store.partition.named_records import records_with_names
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.all_accounts import GROUPED_ROWS_MAX

_READINGS_MAX: Final = 5  # of one query; three suffice unless the accounts change meanwhile
_NAMES_PER_STEP: Final = 500

_Amounts = dict[RowKey, int]


class SpendCalls:
    """Answers `StoreSpend`. A partition serves one query of all accounts at a time."""

    def __init__(self, parts: LeaderParts) -> None:
        self._parts, self._store = parts, parts.store
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    @handles
    async def _answer(self, call: StoreSpend | StoreSpendTop) -> SpendResult:
        store, asked = self._store, call.asked
        partition, generation = store.serving(call.partition), store.generation(call.partition)
        check_tracks_usage(await store.features.fetch(asked.feature), asked.feature)
        feature_index = await find_feature_index(store, partition, asked.feature)
        if call.wants_payers:
            found = await self._payers(partition, feature_index, call)
        else:
            await self._check_keys(partition, feature_index, call)
            async with nullcontext() if call.accounts else self._locks[call.partition]:
                sums = SpendSums(await self._amounts(partition, feature_index, call))
                if asked.compared is not None:
                    second = replace(call, asked=replace(asked, period=asked.compared))
                    sums = SpendSums(sums.used, await self._amounts(partition, feature_index, second))
            found = await store.offload(result_of, call, sums)
        turns = Turns()
        for first in range(0, len(found.rows), _NAMES_PER_STEP) if ACCOUNT in asked.group_by else ():
            some = slice(first, first + _NAMES_PER_STEP)
            found.rows[some] = records_with_names(partition.judged.names, found.rows[some])
            await turns.step()
        check_still_leading(store, call.partition, generation, is_valid=self._parts.lease.is_valid)
        return replace(found, uid=partition.judged.ledger.features[feature_index].uid)

    async def _amounts(self, partition: Partition, feature_index: int, call: StoreSpend) -> _Amounts:
        found = await _Query(self._parts, partition, feature_index, call).run()
        account = call.accounts[0] if call.accounts and call.asked.is_billed else None
        check_feature_months_kept(partition, account, feature_index, call.asked.period, call.now_ns)
        return found

    async def _payers(self, partition: Partition, feature_index: int, call: StoreSpend) -> SpendResult:
        ledger, turns, found = partition.judged.ledger, Turns(), []
        for account in call.accounts:
            months, zone = ledger.billings.months_of(account), ledger.features[feature_index].zone
            bounds = line_bounds(months, call.asked.period, call.now_ns, zone) if call.asked.is_billed else []
            found.append(SpendPayer(account, bounds))
            await turns.step()
        return SpendResult([], payers=records_with_names(partition.judged.names, found))

    async def _check_keys(self, partition: Partition, feature_index: int, call: StoreSpend) -> None:
        asked, store = call.asked, self._store
        if not needs_metrics(asked):
            return
        rates = partition.judged.ledger.versions.rates
        uids = {uid for uid, own in rates.items() if any(one.feature_index == feature_index for one in own)}
        record = await store.features.fetch(asked.feature)
        for draw in record.feature.draws if record else ():
            if (
                metric := store.catalog.get(draw.metric) or await store.catalog.fetch(draw.metric)
            ) is not None:
                uids.add(metric.uid)
        metrics = [one.schema for one in store.catalog.all() if one.uid in uids]
        if asked.covered is not None and any(one.code not in asked.covered for one in metrics):
            raise NotAllowedError("the key is bound to metrics: this split needs all metrics of the feature")
        check_keys(asked, metrics)


class _Cells(NamedTuple):
    ranges: Rows  # those of `sums`
    unsplit: Rows  # the other ranges
    bounds: list[int]
    sums: Sums


class _Query:
    """Reads a partition until the split of each month fits the ledger's total.

    One reading usually does. An account with lost days needs a second one, of its whole billing months,
    because only the ledger knows what these days have cost.
    """

    def __init__(
        self, parts: LeaderParts, partition: Partition, feature_index: int, call: StoreSpend
    ) -> None:
        self._parts, self._store, self._partition = parts, parts.store, partition
        self._feature_index, self._call = feature_index, call
        self._generation, self._ledger = parts.store.generation(call.partition), partition.judged.ledger
        self._scope = Scope(self._ledger, feature_index, call)
        self._zone = (
            zone_of(call.asked.zone) if call.asked.zone else self._ledger.features[feature_index].zone
        )
        self._latest_ns = 0  # no event is timed so late
        self._lacks_cells = False  # whether all accounts have lost days
        self._by_month: set[int] = set()  # the accounts with lost days
        # The accounts and ends of the months whose events cost more than the ledger says.
        self._unsplit: set[tuple[int, int]] = set()

    async def run(self) -> _Amounts:
        if self._call.asked.is_billed:
            await self._scope.find_lines()
        for _ in range(_READINGS_MAX):
            if (found := await self._read()) is not None:
                return found
        raise UnavailableError("the accounts kept changing while their spend was read: try again")

    async def _read(self) -> _Amounts | None:
        store, partition, scope = self._store, self._partition, self._scope
        ended = EndedMonths(self._ledger, partition.fold.month_records)
        by_month = None if self._lacks_cells else self._by_month
        await scope.load_shed_months(ended, store.offload, by_month)
        # A calendar range of all accounts doesn't wait for recounts: only lost days need the ledger's totals.
        stale = scope.stale_accounts()
        if not (self._call.asked.is_billed or self._call.accounts or self._lacks_cells):
            stale = [one for one in stale if one in self._by_month]
        await self._parts.recounts.catch_up(partition, [(one, self._feature_index) for one in stale])
        await wait_folded(store, partition, self._generation)
        async with store.folding.lock_totals(partition, fold_s=None) as run:
            check_generation(
                store, partition, self._generation, is_same=partition.judged.ledger is self._ledger
            )
            if self._feature_index not in self._ledger.versions.recount_starts:
                raise UnavailableError("the feature was deleted, or the cluster's upgrade is unfinished")
            if partition.judged.taken_out:  # the cells lack a correction's step
                return None
            self._latest_ns = self._parts.reads.now_ns(partition) + limits.TIME_FUTURE_NS_MAX + 1
            split = Split(self._parts.recounts.tools, partition, self._feature_index, self._call)
            if _within(split.deleted, scope.period.start_ns, scope.period.end_ns) and not self._lacks_cells:
                self._lacks_cells = True
                return None
            ranges = scope.snapshot(ended, by_month)
            cells = await run(lambda: self._add_cells(split, ranges))
        await wait_folded(store, partition, self._generation)
        await split.add_events()
        if len(differing := _differing(cells)):
            await split.move_early_events(cells.ranges[differing])
        found: _Amounts | None = await store.offload(self._result, split, cells, split.lost_days())
        return found

    def _add_cells(self, split: Split, find_ranges: Callable[[], Rows]) -> _Cells:
        asked, ranges = self._call.asked, find_ranges()
        end_ns = min(int(ranges["end_ns"].max(initial=0)), self._latest_ns)
        times = Period(int(ranges["start_ns"].min(initial=end_ns)), end_ns)
        bounds = bounds_of_buckets(asked, self._scope.period, times, self._zone)
        is_unsplit = np.zeros(len(ranges), np.bool_)
        if self._unsplit:
            is_unsplit[:] = [one in self._unsplit for one in ranges[["account", "end_ns"]].tolist()]
            is_unsplit &= ranges["has_total"]
        ranges, unsplit = ranges.compress(~is_unsplit), ranges.compress(is_unsplit)
        rows_max = (RANKED_MAX if self._call.ranks_groups else GROUPED_ROWS_MAX) + len(ranges)
        sums = Sums(ranges, bounds, keeps_ranges=keeps_ranges(asked), rows_max=rows_max)
        split.add_cells(sums, times)
        return _Cells(ranges, unsplit, bounds, sums)

    def _result(self, split: Split, cells: _Cells, lost: dict[int, list[Period]]) -> _Amounts | None:
        """Return the rows, or None after noting what the next reading must do differently."""
        is_final, totals = True, cells.sums.totals
        has_losses = lost or any(one.end_ns for one in split.deleted)
        unchecked = cells.ranges[~cells.ranges["has_total"]][["account", "start_ns", "end_ns"]]
        for account, start_ns, end_ns in unchecked.tolist() if has_losses else ():
            if _within([*split.deleted, *lost.get(account, ())], start_ns, end_ns):
                self._by_month.add(account)
                is_final = False
        remainders = [Remainder(one, read_int128(one["total"]), self._times_of(one)) for one in cells.unsplit]
        for number in _differing(cells).tolist():
            month = cells.ranges[number]
            account, whole = int(month["account"]), self._times_of(month)
            amount = read_int128(month["total"]) - read_int128(totals[number])
            times = _within([*split.deleted, *lost.get(account, ())], whole.start_ns, whole.end_ns)
            remainders.append(Remainder(month, amount, times or whole))
            if amount < 0:
                self._unsplit.add((account, int(month["end_ns"])))
                is_final = False
        if not is_final:
            return None
        asked = self._call.asked
        rows = ResultRows(asked, cells.bounds)
        rows.add_sums(cells.sums.rows, cells.ranges, split.groups.values)
        for one in remainders:
            # A filter over other accounts doesn't find what an erasure has made unreadable.
            account = int(one.month["account"])
            if not asked.filters or account == asked.account_id or not split.is_erased(account):
                rows.add_remainder(one)
        return rows.rows

    def _times_of(self, month: Rows) -> Period:
        return Period(
            min(int(month["start_ns"]), self._latest_ns), min(int(month["end_ns"]), self._latest_ns)
        )


def _differing(cells: _Cells) -> Rows:
    """Return the numbers of the months whose sums differ from the ledger's totals."""
    return np.flatnonzero(
        cells.ranges["has_total"] & (cells.sums.totals != cells.ranges["total"]).any(axis=1)
    )


def _within(periods: list[Period], start_ns: int, end_ns: int) -> Period | None:
    """Return the part of a range from its first to its last instant in any of some periods."""
    parts = [(max(one.start_ns, start_ns), min(one.end_ns, end_ns)) for one in periods]
    parts = [(start, end) for start, end in parts if start < end]
    return Period(min(parts)[0], max(end for _, end in parts)) if parts else None
