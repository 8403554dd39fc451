"""Validates queries for totals, and binds each to a consistent view of the fold, the log and the archive."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import BucketPlan
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import Filter, StoreTotals
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.metrics.schemas import SchemaTable, SlotPart
from tallymark_store.queries.scan import bucket_plan
from tallymark_store.queries.scan.archived_rows import Archived, archive_if_contiguous, are_offsets_available
from tallymark_store.queries.scan.raw_totals import TotalsScan, offsets_in_log
from tallymark_store.queries.scan.record_source import RecordRows, RecordSource, rows_between
from tallymark_store.queries.scan.scanned_metric import ScanDimension, ScanMetric

IntArray = npt.NDArray[np.int64]

_ALWAYS: Final = [0, TIME_END_NS]


class BoundQuery(NamedTuple):
    """A validated request for one metric slot, with a consistent view of the log and the archive."""

    request: StoreTotals
    slot: int
    metric: ScanMetric
    starts: IntArray  # the starts of the buckets
    ends: IntArray  # the ends of the buckets
    rows: RecordRows  # the log's records that may hold the metric's events
    archived: Archived | None
    plan: IntArray  # a `layouts.BucketPlan` row for each bucket
    selection: IntArray
    filters: Sequence[tuple[int, frozenset[str]]]
    group_by: list[int]


class QueryBinder:
    """Binds requests to the state of one partition. The public attributes are the arguments of `Reads`."""

    def __init__(
        self, fold: Fold, source: RecordSource, archive: Callable[[], Archived | None], uniques_max: int
    ) -> None:
        self.fold = fold
        self.source = source
        self.archive = archive
        self.uniques_max = uniques_max
        # By slot: the value of `schemas.changes` when the entry was cached, and the metric.
        self._metrics: dict[int, tuple[int, ScanMetric]] = {}

    def slot(self, code: str) -> int:
        """Return the slot of the metric with a code. Raises NotFoundError."""
        slot = self.fold.schemas.slot_of(code)
        if slot < 0:
            raise NotFoundError(
                f'no metric has the code "{code:.80}"',
                code=ErrorCode.UNKNOWN_METRIC,
                details={"metric_code": code},
            )
        return slot

    def metric(self, slot: int) -> ScanMetric:
        """Return the `ScanMetric` that describes a metric slot to scans."""
        schemas = self.fold.schemas
        known = self._metrics.get(slot)
        if known is not None and known[0] == schemas.changes:
            return known[1]
        record = schemas.record(slot)
        first, end = schemas.offsets_of(slot)
        dimensions = tuple(
            ScanDimension(dimension.key, not dimension.values, dict(since))
            for dimension, since in zip(record.schema.filters, schemas.declared(slot), strict=True)
        )
        metric = ScanMetric(
            record.schema.code, record.uid, AggType(record.schema.agg_type), first, end, dimensions
        )
        self._metrics[slot] = schemas.changes, metric
        return metric

    def bind(
        self, request: StoreTotals, slot: int, pieces: list[tuple[int, int]] | None = None
    ) -> BoundQuery:
        """Validate a request, and bind it to the current state of the fold, the log and the archive.

        If `pieces` are given, they replace the request's buckets after the validation.

        Raises:
            InvalidRequestError: a dimension isn't declared, or the request is invalid.
        """
        metric = self.metric(slot)
        starts, ends = check_buckets(request.buckets)
        if request.account_id is None:
            is_ranking = request.top > 0 and request.after is None
            if request.top and (len(request.buckets) != 1 or (request.group_by and is_ranking)):
                raise InvalidRequestError("a ranking has one bucket, and no group_by")
            if not 0 <= request.top <= limits.QUERY_ROWS_MAX:
                raise InvalidRequestError(
                    f"top must be at most {limits.QUERY_ROWS_MAX}", code=ErrorCode.TOO_LARGE
                )
            for account in request.without:
                check_account(account)
        else:
            check_account(request.account_id)
        if pieces is not None:
            request = msgspec.structs.replace(request, buckets=pieces, top=0)
            starts, ends = _starts_and_ends(pieces)
        # These calls refuse dimensions that aren't declared, or are named twice.
        selection = self.fold.dimensions.selection(
            self.fold.schemas, slot, [(item.key, item.values) for item in request.filters]
        )
        group_by = [self.fold.dimensions.dimension(self.fold.schemas, slot, key) for key in request.group_by]
        if len(set(group_by)) != len(group_by):
            raise InvalidRequestError("group_by names a dimension twice")
        filters = [(metric.dimension(item.key), frozenset(item.values)) for item in request.filters]

        # The archive and the log are read in the same iteration of the event loop, so no event is missed
        # while it moves from the log to the archive.
        archived = archive_if_contiguous(self.archive(), self.source.log_start)
        rows = rows_between(self.source, *offsets_in_log(metric, archived, self.fold.applied))
        times = self._time_bounds(metric, rows, archived)
        use_period, use_days = (
            not request.filters and not request.group_by,
            not metric.aggregation.counts_distinct,
        )
        plan = bucket_plan.plan_buckets(
            self.fold.schemas.arrays, slot, starts, ends, times, use_period=use_period, use_days=use_days
        )
        return BoundQuery(
            request, slot, metric, starts, ends, rows, archived, plan, selection, filters, group_by
        )

    def scan(
        self,
        query: BoundQuery,
        account: int | None,
        intervals: Sequence[bucket_plan.Interval],
        *,
        keeps_accounts: bool = True,
        rows_max: int | None = None,
    ) -> TotalsScan:
        """Prepare a scan of the raw events that a query needs. The arguments are those of `TotalsScan`."""
        return TotalsScan(
            self.source,
            query.metric,
            account=account,
            keeps_accounts=keeps_accounts,
            intervals=intervals,
            applied=self.fold.applied,
            rows=query.rows,
            filters=query.filters,
            group_by=query.group_by,
            uniques_max=self.uniques_max,
            rows_max=rows_max,
            archived=query.archived,
            rules=self.fold.rules,
            skipped=self.fold.corrections.excluded,
            erased=self.fold.erased,
            is_among_others=query.request.is_among_others or query.request.account_id is None,
        )

    def event_time_bounds(self, slot: int) -> tuple[int, int]:
        """Return a half-open range that contains all event times of a metric slot."""
        metric, archived = self.metric(slot), archive_if_contiguous(self.archive(), self.source.log_start)
        rows = rows_between(self.source, *offsets_in_log(metric, archived, self.fold.applied))
        return self._time_bounds(metric, rows, archived)

    def plan_for_all_time(self, request: StoreTotals, slot: int) -> IntArray:
        """Return a request's bucket plan, assuming that the metric may have events at any time."""
        starts, ends = check_buckets(request.buckets)
        arrays, use_period = self.fold.schemas.arrays, not request.filters and not request.group_by
        return bucket_plan.plan_buckets(
            arrays, slot, starts, ends, (0, TIME_END_NS), use_period=use_period, use_days=True
        )

    def can_use_cells_only(self, request: StoreTotals, slot: int, parts: tuple[SlotPart, ...]) -> bool:
        """Return whether cells alone can answer a request for a metric and its parts.

        That requires that the parts count at all times, that their cells have the same days and periods as
        the metric's, and that no bucket needs raw events.
        """
        if any(part.spans != _ALWAYS for _, part in parts) or not self.fold.schemas.parts_have_same_bounds(
            slot
        ):
            return False
        plan = self.plan_for_all_time(request, slot)
        has_raw = (plan[:, BucketPlan.HEAD_START] < plan[:, BucketPlan.HEAD_END]) | (
            plan[:, BucketPlan.TAIL_START] < plan[:, BucketPlan.TAIL_END]
        )
        return not has_raw.any()

    def _time_bounds(
        self, metric: ScanMetric, rows: RecordRows, archived: Archived | None
    ) -> tuple[int, int]:
        """Return a half-open range that contains all event times of the metric."""
        if not are_offsets_available(self.source, archived, metric.first_offset, metric.end_offset):
            return 0, TIME_END_NS
        bounds = []
        if archived is not None:
            last = min(metric.end_offset, self.fold.applied)
            found = archived.time_bounds(metric.first_offset, last)
            bounds += [] if found is None else [found]
            # Cells still include events that the archive has dropped, so the range must cover those too.
            bounds += [
                (item.start_ns, item.end_ns) for item in archived.dropped if item.metric_uid == metric.uid
            ]
        if len(rows.base_offset):
            bounds.append((int(rows.min_time_ns.min()), int(rows.max_time_ns.max()) + 1))
        if not bounds:
            return 0, 0
        return max(min(low for low, _ in bounds), 0), max(high for _, high in bounds)


def filters_of_part(schemas: SchemaTable, slot: int, filters: Sequence[Filter]) -> list[Filter]:
    """Adapt a metric's filters to one of its parts, omitting values that the part hasn't declared yet."""
    found = []
    known = dict(
        zip((one.key for one in schemas.record(slot).schema.filters), schemas.declared(slot), strict=True)
    )
    for item in filters:
        declared = known.get(item.key)
        values = [value for value in item.values if value in declared] if declared else item.values
        found.append(Filter(item.key, values))
    return found


def check_account(account: int) -> None:
    """Raise InvalidRequestError unless a number is a valid account id."""
    if not 0 <= account <= limits.ACCOUNT_ID_MAX:
        raise InvalidRequestError("an account id is a whole number from 0 to 2^64-1")


def check_buckets(buckets: list[tuple[int, int]]) -> tuple[IntArray, IntArray]:
    """Validate that buckets are sorted and disjoint, and return their starts and ends."""
    if not 1 <= len(buckets) <= limits.QUERY_BUCKETS_MAX:
        raise InvalidRequestError(f"a query has 1 to {limits.QUERY_BUCKETS_MAX} buckets")
    return _starts_and_ends(buckets)


def _starts_and_ends(buckets: list[tuple[int, int]]) -> tuple[IntArray, IntArray]:
    try:
        starts, ends = bucket_plan.to_columns(buckets, 2)
    except OverflowError as error:
        raise InvalidRequestError("a bucket boundary is outside the supported time range") from error
    bounds = list(itertools.chain.from_iterable(buckets))
    if bounds != sorted(bounds):
        raise InvalidRequestError("buckets must be sorted and disjoint, each ending after it begins")
    return starts, ends
