"""Queries one account's totals: reads the cells immediately, and prepares a stepped read for the rest."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import BucketPlan
from tallymark_protocol import limits
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.messages import StoreTotals, TotalsResult
from tallymark_store.fold.metrics.schemas import DAY_NS, SlotPart
from tallymark_store.fold.reads.account_totals import day_rows, month_stats, period_stats
from tallymark_store.fold.rules import NEVER
from tallymark_store.queries.bound_queries import BoundQuery, QueryBinder, filters_of_part
from tallymark_store.queries.deleted_months import check_plan_retained, deleted_data_error, period_horizon_ns
from tallymark_store.queries.scan import bucket_plan
from tallymark_store.queries.scan.raw_totals import too_many_rows
from tallymark_store.queries.shared_scans import SharedScans
from tallymark_store.queries.stepped_reads import AccountSums, RowsScan, SteppedRead, TotalsByGroup
from tallymark_store.queries.totals_with_parts import PartTotals, merge_with_parts, rows_by_part

IntArray = npt.NDArray[np.int64]

_SERIES_MIN: Final = 8  # with at least this many buckets, the day cells of all are read in one call
# Every billing month is longer than this, except the first month after a change of the billing day.
_MONTH_NS_MIN: Final = 25 * DAY_NS
_LONG_DAYS: Final = 400
_SERIES_DAYS_MAX: Final = 2  # that single call is used only if no bucket has more days than this


class AccountTotals:
    """Runs queries for one account's totals. If `shared` is given, they join its scans of raw events."""

    def __init__(self, binder: QueryBinder, shared: SharedScans | None) -> None:
        self._shared = shared
        self._binder = binder
        self._fold = binder.fold

    def plan(self, request: StoreTotals, account: int) -> SteppedRead[TotalsResult]:
        """Read the cells that the request needs, and prepare scans of raw events for the rest.

        Raises the errors of `Reads.plan_totals`.
        """
        fold, binder = self._fold, self._binder
        slot = binder.slot(request.metric_code)
        own = self.plan_slot(binder.bind(request, slot), account)
        counted = fold.schemas.parts_for_account(slot, fold.billings.months_of(account))
        parts = self._plan_parts(request, account, slot, counted)
        sums = [own, *(part.sums for part in parts)]
        uid, as_of, rules = fold.schemas.record(slot).uid, fold.applied, fold.rules

        def answer() -> TotalsResult:
            rows = own.rows()
            found = [(part, part.sums.rows()) for part in parts]
            if request.by_part:
                rows = rows_by_part(rows, found, uid)
            elif parts:
                rows = merge_with_parts(rows, found, rules)
                if not _asks_for_one_total(request):
                    rows = [row for row in rows if row.stats.count or any(row.stats.sum)]
                if len(rows) > limits.QUERY_ROWS_MAX:
                    raise too_many_rows(limits.QUERY_ROWS_MAX)
            # The account may read this result, so it names only the loads that have the account's usage.
            names = {part.part.name for part, own_rows in found if any(row.stats.count for row in own_rows)}
            return TotalsResult(
                rows=rows,
                as_of=as_of,
                partition=request.partition,
                metric_uid=uid,
                ordered=None if rules.ordered_from == NEVER else (rules.ordered_from, rules.ordered_since),
                loads=sorted(filter(None, names)),
            )

        scans = [one.scan for one in sums if one.scan is not None]
        return SteppedRead(scans, answer, lambda: sum(one.size for one in sums))

    def _plan_parts(
        self, request: StoreTotals, account: int, slot: int, counted: tuple[SlotPart, ...]
    ) -> list[PartTotals]:
        parts = []
        plan = (
            self._binder.plan_for_all_time(request, slot)
            if counted
            and not self._fold.billings.rows_of(account)
            and self._binder.can_use_cells_only(request, slot, counted)
            else None
        )
        for part_slot, part in counted:
            asked = request
            if request.filters:
                filters = filters_of_part(self._fold.schemas, part_slot, request.filters)
                asked = msgspec.structs.replace(request, filters=filters)
            if plan is not None:
                cells = self._totals_from_cells(asked, account, part_slot, plan)
                if cells is not None:
                    aggregation = self._binder.metric(part_slot).aggregation
                    everything = range(len(request.buckets))
                    parts.append(PartTotals(AccountSums(aggregation, cells), everything, part))
                    continue
            pieces, numbers = clipped(request.buckets, part.spans)
            if pieces:
                asked = msgspec.structs.replace(asked, buckets=pieces)
                parts.append(
                    PartTotals(self.plan_slot(self._binder.bind(asked, part_slot), account), numbers, part)
                )
        return parts

    def _totals_from_cells(
        self, request: StoreTotals, account: int, slot: int, plan: IntArray
    ) -> TotalsByGroup | None:
        """Return an account's totals from cells alone, for a bucket plan that needs no raw events.

        Return None if the cells of some day are incomplete, or may have been deleted.
        """
        fold = self._fold
        plan = self._clip_to_event_times(slot, plan)
        if deleted_data_error(fold, slot, plan) is not None:
            return None
        cells = TotalsByGroup(fold.rules)
        named = [(item.key, item.values) for item in request.filters]
        selection = fold.dimensions.selection(fold.schemas, slot, named)
        group_by = [fold.dimensions.dimension(fold.schemas, slot, key) for key in request.group_by]
        series = self._add_day_series(cells, account, slot, plan, selection, group_by)
        if series:
            return None
        for bucket, plan_row in enumerate(plan.tolist()):
            if plan_row[BucketPlan.IS_PERIOD]:
                self._add_period_cell(
                    cells, bucket, account, slot, plan_row[BucketPlan.PERIOD_START], request.buckets[bucket]
                )
            elif series is None and self._add_day_cells(
                cells, bucket, account, slot, plan_row, selection, group_by
            ):
                return None
        return cells

    def _clip_to_event_times(self, slot: int, plan: IntArray) -> IntArray:
        """Clip a plan's long ranges of days to the time in which the metric has events.

        Every day in a range costs a lookup, even if it is empty.
        """
        days = plan[:, [BucketPlan.DAYS_START, BucketPlan.DAYS_END]]
        if (days[:, 1] // DAY_NS - days[:, 0] // DAY_NS).max() <= _LONG_DAYS:
            return plan
        low, high = self._binder.event_time_bounds(slot)
        start = end = 0
        if low < high:
            start, end = self._fold.schemas.day_of(slot, low)[0], self._fold.schemas.day_of(slot, high - 1)[1]
        plan = plan.copy()
        plan[:, [BucketPlan.DAYS_START, BucketPlan.DAYS_END]] = days.clip(start, end)
        return plan

    def plan_slot(self, query: BoundQuery, account: int) -> AccountSums:
        """Like `plan`, but for one metric slot alone, without the metric's parts."""
        request, slot = query.request, query.slot
        metric, plan = query.metric, query.plan
        selection, group_by = query.selection, query.group_by
        cells = TotalsByGroup(self._fold.rules)
        if self._fold.billings.count and not query.filters and not group_by:
            plan = self._add_billing_months(cells, query, account)
        check_plan_retained(self._fold, slot, plan)
        intervals, in_cells = (
            _split_off_raw_buckets(plan) if len(plan) >= _SERIES_MIN else ([], range(len(plan)))
        )
        series = self._add_day_series(cells, account, slot, plan, selection, group_by)
        for bucket in in_cells:
            plan_row = plan[bucket].tolist()
            if plan_row[BucketPlan.IS_PERIOD]:
                exact = request.buckets[bucket]
                self._add_period_cell(cells, bucket, account, slot, plan_row[BucketPlan.PERIOD_START], exact)
                continue
            if series is None:
                days = self._add_day_cells(cells, bucket, account, slot, plan_row, selection, group_by)
            else:
                days = series.get(bucket, [])
            whole = [(day, self._fold.schemas.day_of(slot, max(day, 0))[1]) for day in days]
            intervals += bucket_plan.raw_intervals(bucket, request.buckets[bucket], plan_row, whole)
        scan = self._prepare_scan(query, account, sorted(intervals)) if intervals else None
        flags = None
        if self._fold.schemas.has_moved(slot) and not query.filters and not group_by:
            flags = self._shifted_period_flags(account, slot, query.starts, query.ends)
        return AccountSums(metric.aggregation, cells, scan, flags, is_single=_asks_for_one_total(request))

    def _add_billing_months(self, cells: TotalsByGroup, query: BoundQuery, account: int) -> IntArray:
        """Read the cells of the buckets that are billing months of the account.

        Return the plan for the remaining buckets.
        """
        fold, plan = self._fold, query.plan
        months = fold.billings.months_of(account)
        if not months.billings or not fold.schemas.has_billing_month_cells(query.slot):
            return plan
        plan, kept_ns = plan.copy(), period_horizon_ns(fold, query.slot)
        lengths = query.ends - query.starts
        is_first = np.isin(query.starts, [billing.from_ns for billing in months.billings])
        for bucket in np.flatnonzero(is_first | (lengths > _MONTH_NS_MIN)).tolist():
            start_ns, end_ns = query.request.buckets[bucket]
            if 0 <= start_ns < end_ns and end_ns > kept_ns and months.has_whole_cell(start_ns, end_ns):
                plan[bucket] = 0
                if (stats := month_stats(fold, account, query.slot, start_ns)) is not None and stats.count:
                    cells.add(bucket, (), stats)
        return plan

    def _prepare_scan(
        self, query: BoundQuery, account: int, intervals: list[bucket_plan.Interval]
    ) -> RowsScan:
        if (
            self._shared is not None
            and (part := self._shared.add_query(query, account, intervals)) is not None
        ):
            return part
        return self._binder.scan(query, account, intervals)

    def _shifted_period_flags(
        self, account: int, slot: int, starts: IntArray, ends: IntArray
    ) -> dict[int, int]:
        """Return the fired thresholds by bucket, for billing periods whose bounds differ from their cells'.

        Thresholds are checked on cells. Such a period reports the thresholds of the cell that covers most of
        it.
        """
        flags = {}
        for bucket in self._fold.schemas.moved_periods(slot, starts, ends).tolist():
            middle = (int(starts[bucket]) + int(ends[bucket])) // 2
            stats, _, _ = period_stats(self._fold, account, slot, max(middle, 0))
            if stats is not None and stats.alert_flags:
                flags[bucket] = stats.alert_flags
        return flags

    def _add_period_cell(
        self,
        cells: TotalsByGroup,
        bucket: int,
        account: int,
        slot: int,
        period_start: int,
        exact: tuple[int, int],
    ) -> None:
        stats, start, end = period_stats(self._fold, account, slot, max(period_start, 0))
        if stats is None or not stats.count:
            return
        if tuple(exact) != (start, end):
            # The bucket is shorter than the period, which happens to have no events outside it. The cell's
            # alert flags refer to the whole period, so they are dropped.
            stats = msgspec.structs.replace(stats, alert_flags=0)
        cells.add(bucket, (), stats)

    def _add_day_series(
        self,
        cells: TotalsByGroup,
        account: int,
        slot: int,
        plan: IntArray,
        selection: IntArray,
        group_by: list[int],
    ) -> dict[int, list[int]] | None:
        """Add the day cells of all buckets in one call, and return each bucket's days with incomplete cells.

        If the buckets are few or long, read nothing and return None: reading each bucket separately is faster
        then.
        """
        if len(plan) < _SERIES_MIN:
            return None
        buckets = np.flatnonzero(plan[:, BucketPlan.DAYS_START] != plan[:, BucketPlan.DAYS_END])
        starts, ends = plan[buckets, BucketPlan.DAYS_START], plan[buckets, BucketPlan.DAYS_END]
        if len(buckets) < _SERIES_MIN or int((ends // DAY_NS - starts // DAY_NS).max()) > _SERIES_DAYS_MAX:
            return None
        found = day_rows(
            self._fold, account, slot, int(starts[0]), int(ends[-1]), selection, group_by, per_day=True
        )

        def bucket_of(day: int) -> int:
            at = int(starts.searchsorted(day, side="right")) - 1
            return int(buckets[at]) if at >= 0 and day < ends[at] else -1

        for row in found.rows:
            bucket = bucket_of(row.day_start_ns)
            if bucket >= 0:
                cells.add(bucket, tuple((value.kind, value.value) for value in row.group), row.stats)
                if len(cells) > limits.QUERY_ROWS_MAX:
                    raise too_many_rows(limits.QUERY_ROWS_MAX)
        overflowed: dict[int, list[int]] = {}
        for day in found.overflowed:
            overflowed.setdefault(bucket_of(day), []).append(day)
        return overflowed

    def _add_day_cells(
        self,
        cells: TotalsByGroup,
        bucket: int,
        account: int,
        slot: int,
        plan_row: list[int],
        selection: IntArray,
        group_by: list[int],
    ) -> list[int]:
        """Add the cells of a bucket's whole days, and return the days whose cells are incomplete."""
        start, end = plan_row[BucketPlan.DAYS_START], plan_row[BucketPlan.DAYS_END]
        if start == end:
            return []
        found = day_rows(self._fold, account, slot, start, end, selection, group_by)
        for row in found.rows:
            cells.add(bucket, tuple((value.kind, value.value) for value in row.group), row.stats)
            if len(cells) > limits.QUERY_ROWS_MAX:
                raise too_many_rows(limits.QUERY_ROWS_MAX)
        return found.overflowed


def _split_off_raw_buckets(plan: IntArray) -> tuple[list[bucket_plan.Interval], Sequence[int]]:
    """Return the intervals of the buckets that use no cells, and the indexes of the other buckets.

    This is vectorized, because a series of hours may have very many buckets.
    """
    in_cells = (plan[:, BucketPlan.IS_PERIOD] != 0) | (
        plan[:, BucketPlan.DAYS_START] != plan[:, BucketPlan.DAYS_END]
    )
    starts, ends = plan[:, BucketPlan.HEAD_START], plan[:, BucketPlan.HEAD_END]
    raw = np.flatnonzero(~in_cells & (starts < ends))
    intervals = zip(starts[raw].tolist(), ends[raw].tolist(), raw.tolist(), strict=True)
    return list(intervals), np.flatnonzero(in_cells).tolist()


def _asks_for_one_total(request: StoreTotals) -> bool:
    return len(request.buckets) == 1 and not request.group_by
