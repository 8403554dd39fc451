"""Queries over all accounts: the top accounts, the sum of all totals, and the list of each account's total.

`AccountsRead` works like the reads in `stepped_reads`, but starts with `read_cells`, which scans the cells of
all accounts. That scan runs in a thread while folding is paused. `read_cells` reports days whose cells are
incomplete, and the query then has to be planned again with raw events for those days.
"""

from __future__ import annotations

import abc
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import BucketPlan, Cell, ScanRow
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import Row, StoreTotals, TotalsResult
from tallymark_protocol.model import AggType
from tallymark_runtime.system.memory import size_by_memory
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.metrics.dimensions import C_CODES, C_SLOT, passes_filters
from tallymark_store.fold.metrics.schemas import SlotPart
from tallymark_store.fold.reads.day_cells import NO_SELECTION, memory_and_spilled, period_cells, scan_days
from tallymark_store.fold.reads.rankings import top_period
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.queries.account_rows import (
    is_after_cursor,
    list_accounts,
    merge_scan_rows,
    omit_excluded,
    sums_as_rows,
    top_accounts,
)
from tallymark_store.queries.bound_queries import BoundQuery, QueryBinder, filters_of_part
from tallymark_store.queries.deleted_months import check_plan_retained
from tallymark_store.queries.row_sums import Sums, cells_to_scan_rows
from tallymark_store.queries.scan import bucket_plan
from tallymark_store.queries.scan.raw_totals import TotalsScan, too_many_rows
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.stepped_reads import Scan, SteppedRead

IntArray = npt.NDArray[np.int64]

NO_DAYS: Final[IntArray] = np.zeros(0, np.int64)
# Of one partition's result for a query with groups. Each row takes 2 KB on its way to the caller.
GROUPED_ROWS_MAX: Final = size_by_memory(12_500, limits.QUERY_ROWS_MAX)
_MANY_COMBINATIONS: Final = 2_000  # if there are more, only those of the queried days are resolved
_BATCH_CELLS: Final = 65_536  # cells processed at a time
_SHORTEST_DAY_NS: Final = 20 * 3_600 * 10**9  # no time zone transition shortens a day by more


class _SignedSlot(NamedTuple):
    """A metric slot whose cells are added to the result, or subtracted from it."""

    number: int
    selection: IntArray  # the filters, in the form of `Dimensions.selection`
    sign: int = 1


class AllAccountsRead[Answer](SteppedRead[Answer], abc.ABC):
    """A read that begins with a scan of the cells of all accounts.

    Subclasses override `size` and `build_result`. Their bound methods, passed as arguments, would form a
    reference cycle, which keeps a row for each account in memory until a full garbage collection.

    Attributes:
        is_backward: whether it computes levels from the cells of later months; see `time_weighted_totals`.
    """

    is_backward = False

    def __init__(self, scans: Sequence[Scan]) -> None:
        self.scans = scans

    @abc.abstractmethod
    def read_cells(self) -> IntArray:
        """Read the cells, and return the days whose cells are incomplete.

        If there are such days, the caller must plan the query again.
        """


class AccountsRead(AllAccountsRead[TotalsResult]):
    """A query over all accounts: call `read_cells`, then `step` until it returns True, then `result`.

    Args:
        binder: gives access to the partition's totals and raw events.
        query: the request, bound to the partition's current state.
        incomplete_days: the sorted starts of days that must be computed from raw events.
        joins: whether the caller merges the rows with those of the metric's parts. It then uses `rows`
            instead of `result`.
        cell_parts: parts of the metric that count at all times. Only their cells are read, so no bucket may
            need their raw events.
    """

    def __init__(
        self,
        binder: QueryBinder,
        query: BoundQuery,
        *,
        incomplete_days: IntArray = NO_DAYS,
        joins: bool = False,
        cell_parts: Sequence[SlotPart] = (),
    ) -> None:
        self._fold = fold = binder.fold
        check_plan_retained(fold, query.slot, query.plan)
        self._query = query
        self._cell_parts = cell_parts
        self._keeps_rows = joins or query.request.after is not None
        self._incomplete_days = incomplete_days
        self._as_of = fold.applied
        request, agg_type = query.request, query.metric.agg_type
        # Bills use lists, which must not fail for the size of the machine.
        self._rows_max = GROUPED_ROWS_MAX if request.group_by and not self._is_list else limits.QUERY_ROWS_MAX
        self._is_single = len(request.buckets) == 1 and not request.group_by
        is_in_period = bool(query.plan[0, BucketPlan.IS_PERIOD]) if len(query.plan) else False
        self._ranks_cells = is_in_period and request.top > 0 and not self._keeps_rows and not cell_parts
        self._events: TotalsScan | None = None
        if not self._ranks_cells:
            keeps_accounts = needs_row_per_account(request, agg_type)
            # Without a row for each account, every scan row becomes a result row.
            rows_max = None if keeps_accounts else self._rows_max
            self._events = binder.scan(
                query, None, self._raw_intervals(), keeps_accounts=keeps_accounts, rows_max=rows_max
            )
        self._periods = Sums(agg_type)
        self._kept: list[IntArray] = []  # scan rows made from period cells, if the caller needs rows
        self._ranked: list[Row] = []  # the result of a ranking by period cells
        super().__init__([] if self._events is None else [self._events])

    @property
    def _scan(self) -> TotalsScan:
        assert self._events is not None, "a ranking by period cells needs no scan"
        return self._events

    def _raw_intervals(self) -> list[bucket_plan.Interval]:
        """Return the time ranges that are computed from raw events, each with its bucket."""
        if not len(self._incomplete_days):
            return bucket_plan.raw_edge_intervals(self._query.plan)
        request, found = self._query.request, []
        schemas = self._fold.schemas
        for bucket, plan_row in enumerate(self._query.plan.tolist()):
            if plan_row[BucketPlan.IS_PERIOD]:
                continue
            low, high = self._incomplete_days.searchsorted(
                [plan_row[BucketPlan.DAYS_START], plan_row[BucketPlan.DAYS_END]]
            ).tolist()
            days = [
                (day, schemas.day_of(self._query.slot, max(day, 0))[1])
                for day in self._incomplete_days[low:high].tolist()
            ]
            found += bucket_plan.raw_intervals(bucket, request.buckets[bucket], plan_row, days)
        return found

    # ------------------------------------------------------------ cells

    def read_cells(self) -> IntArray:
        """Read the cells, and return the days whose cells are incomplete.

        If there are such days, the caller must plan the query again.
        """
        plan = self._query.plan
        periods = np.flatnonzero(plan[:, BucketPlan.IS_PERIOD])
        days = np.flatnonzero(plan[:, BucketPlan.DAYS_START] != plan[:, BucketPlan.DAYS_END])
        if self._cell_parts:
            self._add_periods_with_parts(periods, plan[periods, BucketPlan.PERIOD_START])
            slot, query = self._query.slot, self._query
            slots = [_SignedSlot(slot, query.selection)]
            for part_slot, part in self._cell_parts:
                filters = filters_of_part(self._fold.schemas, part_slot, query.request.filters)
                named = [(item.key, item.values) for item in filters]
                selection = self._fold.dimensions.selection(self._fold.schemas, part_slot, named)
                slots.append(_SignedSlot(part_slot, selection, -1 if part.subtracts else 1))
            return self._add_day_cells(days, slots)
        if self._ranks_cells:
            self._rank_by_period_cells(int(plan[0, BucketPlan.PERIOD_START]))
            return NO_DAYS
        self._add_period_cells(periods, plan[periods, BucketPlan.PERIOD_START])
        return self._add_day_cells(days, [_SignedSlot(self._query.slot, self._query.selection)])

    def _rank_by_period_cells(self, start: int) -> None:
        request, slot = self._query.request, self._query.slot
        is_exact = tuple(request.buckets[0]) == self._fold.schemas.period_of(slot, max(start, 0))
        self._ranked = []
        for account, stats in top_period(self._fold, slot, start, request.top):
            # The bucket is shorter than the period, which happens to have no events outside it. The cell's
            # alert flags refer to the whole period, so they are dropped.
            shown = stats if is_exact else msgspec.structs.replace(stats, alert_flags=0)
            self._ranked.append(Row(shown, account_id=account))

    def _add_period_cells(self, buckets: IntArray, starts: IntArray) -> None:
        """Add the period cells of all accounts.

        A bucket that is planned as a period needs no other source, and each account has one cell for it.
        """
        if not len(buckets):
            return
        for cells, found in period_cells(self._fold, self._query.slot, int(starts[0]), int(starts[-1]) + 1):
            for at in range(0, len(found), _BATCH_CELLS):
                piece = cells[found[at : at + _BATCH_CELLS]]
                index = starts.searchsorted(piece[:, Cell.START])
                is_asked = starts[np.minimum(index, len(starts) - 1)] == piece[:, Cell.START]
                rows = cells_to_scan_rows(piece[is_asked], buckets[index[is_asked]])
                if self._is_list:
                    self._kept.append(rows[is_after_cursor(self._query.request, rows)])
                elif self._keeps_rows:
                    self._keep_scan_rows(rows)
                else:
                    self._periods.add(omit_excluded(self._query.request, rows))

    def _add_periods_with_parts(self, buckets: IntArray, starts: IntArray) -> None:
        """Add each account's period cells of the metric and its parts; subtract those of voided events."""
        if not len(buckets):
            return
        slots = {self._query.slot: 1}
        slots |= {slot: -1 if part.subtracts else 1 for slot, part in self._cell_parts}
        for state, signs in self._cells_by_sign(slots, 1, int(starts[0]), int(starts[-1]) + 1):
            self._scan.add_periods(state, signs, starts, buckets)

    def _cells_by_sign(
        self, slots: dict[int, int], kind: int, first: int, end: int
    ) -> Iterator[tuple[StateArrays, IntArray]]:
        """Yield arrays of cells from memory and from files, each with a sign by metric slot; 0 skips a slot.

        Cells that are subtracted come last.

        Args:
            slots: the sign of each slot's cells.
            kind: 0 for days, 1 for periods.
            first: the earliest start of a day or period.
            end: the exclusive upper bound of the starts.
        """
        for sign in sorted(set(slots.values()), reverse=True):
            chosen = [slot for slot, own in slots.items() if own == sign]
            signs = np.zeros(self._fold.schemas.count, np.int64)
            signs[chosen] = sign
            yield self._fold.state.arrays, signs
            for slot in chosen:
                alone = np.zeros_like(signs)
                alone[slot] = sign
                for copy in spilled_copies(self._fold, 2 * slot + kind, first, end):
                    yield copy, alone

    def _keep_scan_rows(self, rows: IntArray) -> None:
        if not needs_row_per_account(self._query.request, self._query.metric.agg_type):
            rows[:, ScanRow.ACCOUNT] = 0
            rows = merge_scan_rows([rows], self._fold.rules)
        self._kept.append(rows)

    def _add_day_cells(self, buckets: IntArray, slots: Sequence[_SignedSlot]) -> IntArray:
        """Add the day cells of the metric and its parts, and return the days whose cells are incomplete."""
        if not len(buckets):
            return NO_DAYS
        query, fold = self._query, self._fold
        starts, ends = (
            query.plan[buckets, BucketPlan.DAYS_START],
            query.plan[buckets, BucketPlan.DAYS_END],
        )
        ranges = core.structures["day_ranges"](
            starts=starts,
            ends=ends,
            buckets=buckets,
            count=len(buckets),
            skipped=self._incomplete_days,
            skipped_count=len(self._incomplete_days),
        )
        # The group number of each combination; all metrics without dimensions have the same combination.
        groups = np.zeros(fold.dimensions.combo_count, np.int64)
        for slot in slots:
            self._assign_group_numbers(groups, slot, int(starts[0]), int(ends[-1]))
        # Divide each bound separately: the length of an unbounded range may overflow an int64.
        days = ends // _SHORTEST_DAY_NS - starts // _SHORTEST_DAY_NS + 1
        incomplete_days = np.zeros(int(days.sum()) * len(slots) + 1, np.int64)
        by_sign = {slot.number: slot.sign for slot in slots}
        for state, signs in self._cells_by_sign(by_sign, 0, int(starts[0]), int(ends[-1])):
            self._scan.add_days(state, ranges, signs, groups, incomplete_days)
        return sorted_distinct(incomplete_days[1 : 1 + incomplete_days[0]])

    def _assign_group_numbers(self, groups: IntArray, slot: _SignedSlot, first: int, end: int) -> None:
        """Map each of a slot's combinations of dimension values to a scan group, or to -1 if it is filtered.

        Raises:
            InvalidRequestError: the days that start in [first, end) have more groups than a result may have.
        """
        dimensions, group_by = self._fold.dimensions, self._query.group_by
        if not len(slot.selection) and not group_by:
            return
        # Resolving every combination that ever occurred would pause the fold for too long.
        if dimensions.combo_count > _MANY_COMBINATIONS and (group_by or dimensions.file is not None):
            indexes = self._combinations_in_days(slot.number, first, end)
        else:
            indexes = np.arange(dimensions.combo_count)
        combos = dimensions.arrays.read_combinations(indexes)
        is_own, is_selected = combos[:, C_SLOT] == slot.number, passes_filters(combos, slot.selection)
        groups[indexes[is_own & ~is_selected]] = -1
        if not group_by:
            return
        # Skip filtered combinations: adding their values to the scan's tables would let them pass the filter.
        is_own &= is_selected
        indexes, combos = indexes[is_own], combos[:, [C_CODES + one for one in group_by]][is_own]
        codes, index = np.unique(combos, axis=0, return_inverse=True)
        if len(codes) > self._rows_max:
            raise too_many_rows(self._rows_max)
        found = dimensions.group_keys(codes)
        groups[indexes] = np.array(self._scan.tables.add_groups(found), np.int64)[index.reshape(-1)]

    def _combinations_in_days(self, slot: int, first: int, end: int) -> IntArray:
        """Return the combinations of dimension values in a slot's cells for the days in [first, end)."""
        found = [np.zeros(0, np.int64)]
        for state in memory_and_spilled(self._fold, 2 * slot, first, end):
            rows = scan_days(self._fold, state, slot, first, end, NO_SELECTION)
            found.append(sorted_distinct(state.cells[rows[rows >= 0], Cell.KEY] >> 32))
        return sorted_distinct(*found)

    # ------------------------------------------------------------ the answer

    @property
    def size(self) -> int:
        """The number of rows from which `result` builds the result."""
        if self._events is None:
            return len(self._ranked)
        return sum(map(len, self._kept)) + len(self._events.rows) + len(self._periods.rows)

    def build_result(self) -> TotalsResult:
        """Build the ranking, the list or the sums."""
        request, agg_type = self._query.request, self._query.metric.agg_type
        if self._events is None:
            rows = self._ranked
        elif self._is_list:
            rows = list_accounts(request, agg_type, self.rows, self._scan.tables.group)
        elif request.top:
            found = self._scan.rows
            if any(part.subtracts for _, part in self._cell_parts):
                found = found[found[:, ScanRow.COUNT] > 0]
            rows = top_accounts(request, agg_type, found)
        else:
            self._periods.add(omit_excluded(request, self._scan.rows))
            rows = sums_as_rows(self._periods, self._scan.tables.group, counts_accounts=self._is_single)
        if len(rows) > self._rows_max:
            raise too_many_rows(self._rows_max)
        return TotalsResult(
            rows=rows,
            as_of=self._as_of,
            partition=self._query.request.partition,
            metric_uid=self._query.metric.uid,
            is_listed=self._is_list,
            loads=sorted({part.name for _, part in self._cell_parts if part.name}),
        )

    @property
    def _is_list(self) -> bool:
        return self._query.request.after is not None

    @property
    def rows(self) -> IntArray:
        """The scan rows, each with one account's total for a bucket and group. All steps must be done."""
        return np.concatenate([*self._kept, self._scan.rows])

    def group(self, number: int) -> GroupKey:
        """Return the dimension values of a group number in `rows`."""
        return self._scan.tables.group(number)


def needs_row_per_account(request: StoreTotals, agg_type: AggType) -> bool:
    """Return whether a query needs a scan row for each account.

    If not, the counts and sums of all accounts are added up in one row.
    """
    is_single = len(request.buckets) == 1 and not request.group_by
    return request.top > 0 or is_single or not aggregation_of(agg_type).adds_up
