"""Reads the raw events of many accounts' queries in one scan for each metric.

A billing month that begins within a day needs the raw events of its first and last day, and each
account has other hours. Separate scans would read a day's records once for each account.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

import numpy as np

from tallymark_core.layouts import ScanRow, ScanSpan
from tallymark_protocol import limits
from tallymark_store.queries.bound_queries import BoundQuery, QueryBinder
from tallymark_store.queries.scan.bucket_plan import Interval, to_columns
from tallymark_store.queries.scan.raw_totals import IntArray, TotalsScan, as_signed_int64
from tallymark_store.queries.scan.scanned_metric import DimensionTables
from tallymark_store.queries.stepped_reads import SteppedRead

_NO_ROWS: Final = np.zeros((0, ScanRow.WORDS), np.int64)
_ROWS_MAX: Final = 4 * limits.QUERY_ROWS_MAX  # row limit of a shared scan
_BUCKETS: Final = 1 << 32  # more buckets than any query has


class ScanPortion:
    """One query's portion of a shared scan.

    If it isn't `done` afterwards, the query must be planned again.
    """

    reads_files = False
    tables: DimensionTables  # set when the scan is done

    def __init__(self, account: int, intervals: Sequence[Interval], end_offset: int) -> None:
        self.account = account
        self.intervals = intervals
        self.end_offset = end_offset  # the offset at which the query read its cells
        self.rows = _NO_ROWS
        self.done = False

    def step(self, events_max: int) -> bool:  # noqa: ARG002  # of `Scan`
        """Never called: only the shared scan reads events."""
        raise AssertionError("only the shared scan reads")


class SharedScans:
    """Collects the scans that queries need, and runs them together in `read`.

    The fold may continue meanwhile.
    """

    def __init__(self, binder: QueryBinder) -> None:
        self._binder = binder
        self._fold = fold = binder.fold
        self._skipped, self._erased, self._rules = fold.corrections.excluded, fold.erased, fold.rules
        self._queries: dict[object, BoundQuery] = {}  # by scan key, like the next field
        self._portions: defaultdict[object, list[ScanPortion]] = defaultdict(list)
        self._counts: Counter[object] = Counter()  # how often each account has made each query

    @property
    def is_current(self) -> bool:
        """Whether more queries can be added: corrections, erasures and the log's rules are unchanged."""
        fold = self._fold
        return (
            fold.corrections.excluded is self._skipped
            and fold.erased is self._erased
            and fold.rules is self._rules
        )

    def add_query(self, query: BoundQuery, account: int, intervals: Sequence[Interval]) -> ScanPortion | None:
        """Add an account's query to a shared scan, and return its portion.

        Return None if the query needs its own scan, which may then refuse it.
        """
        if not self.is_current or self._erased.offset_of(account) >= 0 or _may_need_dropped(query, intervals):
            return None
        asked = query.slot, tuple(query.filters), tuple(query.group_by)
        # A repeated query goes to another scan, because an account's spans must not overlap.
        key = asked, self._counts[asked, account]
        self._counts[asked, account] += 1
        self._queries[key] = query
        self._portions[key].append(part := ScanPortion(account, intervals, self._fold.applied))
        return part

    def read(self) -> SteppedRead[None]:
        """Return the read that runs all shared scans. Raises the errors of `TotalsScan`."""
        # An erasure rewrites the archive, which then no longer matches the cells that the queries have read.
        keys = list(self._portions) if self._fold.erased is self._erased else []
        scans = [_SharedScan(self._portions[key]) for key in keys]
        made = [
            self._prepare_scan(self._queries[key], one.spans) for key, one in zip(keys, scans, strict=True)
        ]

        def distribute() -> None:
            for one, scan in zip(scans, made, strict=True):
                one.distribute(scan)

        return SteppedRead(made, distribute, lambda: sum(len(scan.rows) for scan in made))

    def _prepare_scan(self, query: BoundQuery, spans: IntArray) -> TotalsScan:
        return TotalsScan(
            self._binder.source,
            query.metric,
            account=None,
            keeps_accounts=False,
            intervals=_union_of_spans(spans),
            applied=int(spans[:, ScanSpan.END_OFFSET].max()),
            filters=query.filters,
            group_by=query.group_by,
            uniques_max=self._binder.uniques_max,
            rows_max=_ROWS_MAX,
            archived=self._binder.archive(),
            rules=self._rules,
            skipped=self._skipped,
            spans=spans,
        )


class _SharedScan:
    """The portions of one shared scan. Its bucket `n * _BUCKETS + b` is bucket b of portion n."""

    def __init__(self, parts: Sequence[ScanPortion]) -> None:
        self._portions = sorted(parts, key=lambda part: part.account)
        spans = [
            (as_signed_int64(part.account), start, end, part.end_offset, number * _BUCKETS + bucket)
            for number, part in enumerate(self._portions)
            for start, end, bucket in part.intervals
        ]
        self.spans = np.ascontiguousarray(to_columns(spans, ScanSpan.WORDS).T)

    def distribute(self, scan: TotalsScan) -> None:
        """Give each portion its rows of the finished scan."""
        rows = scan.rows[scan.rows[:, ScanRow.BUCKET].argsort()]
        numbers, rows[:, ScanRow.BUCKET] = np.divmod(rows[:, ScanRow.BUCKET], _BUCKETS)
        bounds = numbers.searchsorted(np.arange(len(self._portions) + 1)).tolist()
        for part, first, end in zip(self._portions, bounds, bounds[1:], strict=False):
            part.rows, part.tables, part.done = rows[first:end], scan.tables, True


def _may_need_dropped(query: BoundQuery, intervals: Sequence[Interval]) -> bool:
    return query.archived is not None and any(
        item.metric_uid == query.metric.uid and start < item.end_ns and item.start_ns < end
        for item in query.archived.dropped
        for start, end, _ in intervals
    )


def _union_of_spans(spans: IntArray) -> list[Interval]:
    """Return the union of the spans' time ranges, as sorted, disjoint intervals."""
    spans = spans[spans[:, ScanSpan.START].argsort()]
    starts, ends = spans[:, ScanSpan.START], np.maximum.accumulate(spans[:, ScanSpan.END])
    is_first = np.append(True, starts[1:] > ends[:-1])
    bounds = zip(starts[is_first].tolist(), ends[np.roll(is_first, -1)].tolist(), strict=True)
    return [(start, end, 0) for start, end in bounds]
