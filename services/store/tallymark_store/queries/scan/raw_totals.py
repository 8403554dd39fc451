"""Computes totals from a metric's raw events, for one account or all accounts, by interval and group.

A `TotalsScan` works in steps: `step(events)` does a bounded amount of work and returns whether the scan is
complete, so the event loop can run between steps. `run` does all the work at once, for use in threads (the
core releases the GIL). A scan reads only records that were committed when it was created: from the archive
below the archive's end offset, and from the log after it.

COUNT_UNIQUE needs all values at once. If they would take more than `uniques_max` entries, the scan restarts
with several passes, each over the values of one hash class. That is slower, but exact within the same memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import (
    Counters,
    Record,
    ScanRequest,
    ScanRow,
    ScanSpan,
    ScanState,
    ScanUnique,
    ScanValue,
)
from tallymark_core.library import Structure, core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_runtime.system.memory import by_memory, size_by_memory
from tallymark_store.fold.billing.corrections import NO_OFFSETS
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.fold.rules import FIRST, LogRules
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.queries.scan import erased_events, scan_fields
from tallymark_store.queries.scan.archived_rows import (
    Archived,
    ArchivedRows,
    Columns,
    FileNotLocalError,
    Wanted,
    archive_if_contiguous,
    check_not_dropped,
    check_offsets_available,
)
from tallymark_store.queries.scan.bucket_plan import Interval, overlap_intervals, to_columns
from tallymark_store.queries.scan.record_source import (
    RecordCursor,
    RecordRows,
    RecordSource,
    damaged_record_error,
    rows_between,
)
from tallymark_store.queries.scan.scanned_metric import DimensionTables, ScanMetric, doubled, table_size

IntArray = npt.NDArray[np.int64]

RUN_EVENTS: Final = 1_000_000  # the events scanned per step of `run`
# The most distinct values in memory at a time; 48 bytes each.
UNIQUES_MAX: Final = by_memory(1 << 19, 3 << 20)
ROWS_MAX: Final = size_by_memory(1 << 19, 16 << 20)  # row limit of a scan over all accounts; 96 bytes each
# Rough costs of reading the archive, as multiples of the cost of one log event. They limit a step's work.
_ADVANCE_EVENTS: Final = 20_000  # for opening a file, or setting up a row group
_DECODING_COST: Final = 4  # for each archived event
_PASSES_MAX: Final = 4_096
_NO_SPANS: Final = np.zeros((0, ScanSpan.WORDS), np.int64)
METRIC_INDEXES: Final = 65_536  # the number of values that a payload's 16-bit metric column can have


def records_in_intervals(rows: RecordRows, starts: IntArray, ends: IntArray) -> RecordRows:
    """Return the log index entries whose event times overlap a sorted, disjoint interval [start, end)."""
    return rows.take(overlap_intervals(rows.min_time_ns, rows.max_time_ns, starts, ends))


_DROPPED_HINTS: Final = {
    True: "totals of whole billing periods are kept, and ranges that begin later can be queried",
    False: (
        "totals of whole days in the metric's time zone and of whole billing periods are kept, and ranges "
        "that begin "
        "later can be asked for"
    ),
}


class TotalsScan:
    """Adds up raw events in steps."""

    def __init__(
        self,
        source: RecordSource,
        metric: ScanMetric,
        *,
        account: int | None,
        keeps_accounts: bool = True,
        intervals: Sequence[Interval],
        applied: int,
        rows: RecordRows | None = None,
        filters: Sequence[tuple[int, frozenset[str]]] = (),
        group_by: Sequence[int] = (),
        uniques_max: int = UNIQUES_MAX,
        rows_max: int | None = None,
        archived: Archived | None = None,
        rules: LogRules = FIRST,
        skipped: IntArray = NO_OFFSETS,
        erased: Erased = NOBODY,
        is_among_others: bool = False,
        spans: IntArray = _NO_SPANS,
    ) -> None:
        """Prepare to scan the events below the offset `applied`.

        Args:
            source: the log's records.
            metric: the metric to scan.
            account: the account; None: all accounts.
            keeps_accounts: in a scan of all accounts, whether each account gets its own rows.
            intervals: sorted and disjoint; a bucket may have several.
            applied: the offset of the fold's state that the result is merged with.
            rows: the log's records for this scan, if the caller already has them.
            filters: (dimension index, allowed values), at most one for each dimension.
            group_by: dimension indexes.
            uniques_max: the most COUNT_UNIQUE values in memory at a time.
            rows_max: the scan fails if it needs more rows.
            archived: the archive, which is read instead of the log below its end offset.
            rules: the log's rules, as of `applied`.
            skipped: sorted offsets of events that don't count.
            erased: the erased accounts, as of `applied`.
            is_among_others: whether the scan is for a result about several accounts; see `erased_events`.
            spans: `layouts.ScanSpan` rows, for a scan over all accounts. If given, only events in these spans
                count, and `intervals` have to cover them.
        """
        self._starts, self._ends, self._buckets = to_columns(intervals, 3)
        assert (self._ends[:-1] <= self._starts[1:]).all(), "intervals are sorted and disjoint"
        self._source = source
        self._skipped = skipped
        self._spans = spans
        self._applied = applied
        archived = archive_if_contiguous(archived, source.log_start)
        last = min(metric.end_offset, applied)
        if intervals:
            times = int(self._starts[0]), int(self._ends[-1])
            check_offsets_available(source, archived, metric.first_offset, metric.end_offset, times)
            check_not_dropped(
                archived,
                [metric.uid],
                self._starts,
                self._ends,
                (metric.first_offset, last),
                error_hint=_DROPPED_HINTS[metric.aggregation.counts_distinct],
            )
        if rows is None:
            rows = rows_between(source, *offsets_in_log(metric, archived, applied))
        rows = records_in_intervals(rows, self._starts, self._ends)
        self._cursor = RecordCursor(source, rows)
        self._uniques_max = max(uniques_max, 16)
        self._rows_max = rows_max or (ROWS_MAX if account is None else limits.QUERY_ROWS_MAX)
        self._check_erased: Callable[[Columns], None] | None = None
        if erased.end:
            is_free = any(metric.dimensions[index].any_value for index in (*dict(filters), *group_by))
            log_start = int(rows.base_offset[0]) if len(rows.base_offset) else applied
            if is_free:
                erased_events.check_log_not_erased(erased, account, log_start)
            bounds = self._starts, self._ends  # with `self`, the function would form a reference cycle
            self._check_erased = lambda found: erased_events.check_rows_not_erased(
                erased,
                found,
                uid=metric.uid,
                account=account,
                intervals=bounds,
                needs_free_values=is_free,
                counts_distinct=metric.aggregation.counts_distinct,
                is_among_others=is_among_others,
                log_start=log_start,
            )
        self._code = np.frombuffer(metric.code.encode(), np.uint8)
        self._tables = DimensionTables(metric, filters, group_by)
        request = np.zeros(ScanRequest.WORDS, np.int64)
        request[ScanRequest.ACCOUNT] = as_signed_int64(account or 0)
        request[ScanRequest.ALL_ACCOUNTS] = int(account is None)
        request[ScanRequest.KEEP_ACCOUNTS] = int(account is None and keeps_accounts)
        request[ScanRequest.AGGREGATION] = _scan_mode(metric.aggregation)
        request[ScanRequest.UID] = metric.uid
        request[ScanRequest.PASSES] = 1
        request[ScanRequest.ORDERED_FROM] = rules.ordered_from
        request[ScanRequest.ORDERED_SINCE] = rules.ordered_since
        self._request = request
        self._state = np.zeros(ScanState.WORDS, np.int64)
        sets = int(rows.event_count.max(initial=0)) + 1 if len(self._tables.dims) else 1
        self._memo = np.empty(sets, np.int64)
        self._match = np.zeros(METRIC_INDEXES, np.uint8)
        self._rows = np.zeros((64, ScanRow.WORDS), np.int64)
        self._row_index = np.full(table_size(64), -1, np.int32)
        self._uniques = np.zeros(
            (1024 if metric.aggregation.counts_distinct else 1, ScanUnique.WORDS), np.int64
        )
        self._run: tuple[npt.NDArray[np.uint8], IntArray] | None = None
        self._native_scan: Structure | None = None  # the core's struct, cached until a table grows
        self._first = metric.first_offset
        self._last = last if archived is None else min(last, archived.end_offset)
        self._archived: ArchivedRows | None = None
        self._has_read_archive = False  # whether the current pass has finished reading the archive
        since = self._tables.values[: self._tables.values_used, ScanValue.SINCE]
        self._sinces: IntArray = np.array(sorted(set(since.tolist()) - {0}), np.int64)
        if archived is not None and intervals and self._first < self._last:
            lowest, highest = (
                spans[[0, -1], ScanSpan.ACCOUNT].view(np.uint64).tolist() if len(spans) else [account] * 2
            )
            self._archived = archived.rows(
                Wanted(metric.uid, lowest, self._starts, self._ends, self._first, self._last, highest),
                has_numbers=metric.aggregation.has_values,
                has_members=metric.aggregation.counts_distinct,
                has_sets=len(self._tables.dims) > 0,
                appends_from=rules.ordered_from,
            )
        self.done = self._archived is None and not len(self._cursor)

    @property
    def tables(self) -> DimensionTables:
        """The tables that map the rows' group numbers to dimension values."""
        return self._tables

    @property
    def rows(self) -> IntArray:
        """Return the rows so far (`layouts.ScanRow`)."""
        return self._rows[: int(self._state[ScanState.ROWS])]

    @property
    def uniques(self) -> IntArray:
        """Return the hash table of all set entries (`layouts.ScanUnique`), including its empty slots.

        Raises:
            InvalidRequestError: the sets are too large to be in memory at once.
        """
        if self._request[ScanRequest.PASSES] > 1:
            raise InvalidRequestError(
                "the periods hold too many distinct values: choose one account", code=ErrorCode.TOO_LARGE
            )
        return self._uniques

    def extend(self, end_offset: int) -> None:
        """Resume a finished scan, to include the log's records up to a later offset.

        The log must still have these records.
        """
        assert self.done, "a scan reads one range of offsets at a time"
        rows = records_in_intervals(
            rows_between(self._source, self._applied, end_offset), self._starts, self._ends
        )
        self._cursor, self._archived, self._applied = RecordCursor(self._source, rows), None, end_offset
        self._memo = np.empty(int(rows.event_count.max(initial=0)) + 1, np.int64)
        self._request[ScanRequest.PASS] = 0
        self.done = not len(self._cursor)

    def run(self) -> None:
        """Do the rest of the work."""
        while not self.step(RUN_EVENTS):
            pass

    def step(self, events_max: int) -> bool:
        """Scan about `events_max` further events, at least one record; return whether the scan is done.

        Raises:
            DamagedError: a record is damaged.
            InvalidRequestError: the answer has too many rows.
        """
        if self.done:
            return True
        if self._archived is not None and not self._has_read_archive:
            self._step_archived(self._archived, events_max)
            return self.done
        if self._run is None:
            run = self._cursor.next_run(events_max)
            if run is None:
                self._next_pass()
                return self.done
            self._run = run
            self._state[ScanState.RECORD] = self._state[ScanState.EVENT] = 0
        data, records = self._run
        while (status := self._scan_records(data, records)) != scan_fields.DONE:
            if status == scan_fields.MALFORMED:
                body = int(records[self._state[ScanState.RECORD], Record.BODY])
                raise damaged_record_error(
                    self._source.partition, self._cursor.segment, body, "it is malformed"
                )
            if not self._grow_full_table(status):
                return False
        self._run = None
        if self._cursor.is_done:
            self._next_pass()
        return self.done

    @property
    def reads_files(self) -> bool:
        """Whether the next step may wait for the disk: run it in a thread."""
        return not self.done and (
            (self._archived is not None and not self._has_read_archive) or self._cursor.may_wait
        )

    def _step_archived(self, archived: ArchivedRows, events_max: int) -> None:
        """Advance the archive's cursor at least once, and until the work equals `events_max` log events.

        Each step is a round trip to a thread, so it should do more than one small advance.
        """
        spent = 0
        while spent < max(events_max, 1):
            try:
                self._has_read_archive = not archived.advance()
            except FileNotLocalError:
                if spent:
                    return  # only a step that has made no progress asks for a remote file
                raise
            if self._has_read_archive:
                if self._cursor.is_done:
                    self._next_pass()
                return
            spent += _ADVANCE_EVENTS
            if (columns := archived.columns) is not None:
                spent += _DECODING_COST * columns.rows
                self._add_columns(columns)

    def _add_columns(self, columns: Columns) -> None:
        if self._check_erased is not None:
            self._check_erased(columns)
        memo = self._new_group_cache(columns)
        self._state[ScanState.EVENT] = 0
        while (status := self._scan_columns(columns, memo)) != scan_fields.DONE:
            if not self._grow_full_table(status):
                return

    def _new_group_cache(self, columns: Columns) -> IntArray:
        sets = len(columns.set_bounds) if len(self._tables.dims) else 0
        return np.full(sets * (len(self._sinces) + 1), scan_fields.UNRESOLVED, np.int64)

    def _scan_columns(self, columns: Columns, memo: IntArray) -> int:
        return self._call_core(
            lambda scan: core.scan_archived(scan, columns.native(self._sinces), self._first, self._last, memo)
        )

    def _scan_records(self, data: npt.NDArray[np.uint8], records: IntArray) -> int:
        code = self._code
        return self._call_core(
            lambda scan: core.scan_totals(
                scan, data, len(data), records, len(records), code, len(code), self._match, self._memo
            )
        )

    def _call_core(self, call: Callable[[Structure], int]) -> int:
        """Call the core with the scan's tables, and copy back their used lengths.

        Return the scan's status.
        """
        tables, state = self._tables, self._state
        state[ScanState.GROUPS] = tables.groups_used
        state[ScanState.VALUES] = tables.values_used
        state[ScanState.POOL] = tables.pool_used
        if self._native_scan is None:
            self._native_scan = self._native_struct()
        status = call(self._native_scan)
        tables.groups_used = int(state[ScanState.GROUPS])
        tables.values_used = int(state[ScanState.VALUES])
        tables.pool_used = int(state[ScanState.POOL])
        return status

    def _native_struct(self) -> Structure:
        tables = self._tables
        return core.structures["scan"](
            request=self._request,
            starts=self._starts,
            ends=self._ends,
            buckets=self._buckets,
            interval_count=len(self._starts),
            spans=self._spans,
            span_count=len(self._spans),
            dimensions=tables.dims,
            dimension_count=len(tables.dims),
            keys=tables.keys,
            pool=tables.pool,
            pool_size=len(tables.pool),
            values=tables.values,
            value_capacity=len(tables.values),
            value_index=tables.value_index,
            value_index_size=len(tables.value_index),
            groups=tables.groups,
            group_width=tables.groups.shape[1],
            group_capacity=len(tables.groups),
            group_index=tables.group_index,
            group_index_size=len(tables.group_index),
            rows=self._rows,
            row_capacity=len(self._rows),
            row_index=self._row_index,
            row_index_size=len(self._row_index),
            uniques=self._uniques,
            unique_capacity=len(self._uniques),
            skipped=self._skipped,
            skipped_count=len(self._skipped),
            state=self._state,
        )

    def _grow_full_table(self, status: int) -> bool:
        """Grow the table that the core found full. Return False if the scan restarted instead."""
        self._native_scan = None
        if status == scan_fields.NEED_ROWS:
            self.reserve_rows(len(self._rows) + 1)
        elif status == scan_fields.NEED_GROUPS:
            if self._tables.groups_used >= self._rows_max:
                raise too_many_rows(self._rows_max)
            self._tables.grow_groups()
        elif status == scan_fields.NEED_VALUES:
            if self._tables.values_used >= limits.DIMENSIONS_MAX * self._rows_max:
                raise too_many_rows(self._rows_max)
            self._tables.grow_values()
        else:
            assert status == scan_fields.NEED_UNIQUES, "a status of scan_totals"
            if len(self._uniques) >= self._uniques_max:
                self._restart_with_more_passes()
                return False
            grown = np.zeros((2 * len(self._uniques), ScanUnique.WORDS), np.int64)
            core.rehash_scan_uniques(self._uniques, len(self._uniques), grown, len(grown))
            self._uniques = grown
        return True

    def add_days(
        self,
        state: StateArrays,
        ranges: Structure,
        signs: IntArray,
        groups: IntArray,
        incomplete_days: IntArray,
    ) -> None:
        """Add day cells to a scan over all accounts, before its first step.

        Args:
            state: the cells, as of the offset up to which the scan reads.
            ranges: the days, as the core's `tm_day_ranges`.
            signs: by metric slot, 1 to add its cells, -1 to subtract them, 0 to skip them.
            groups: by combination of dimension values, its group number in `tables`; -1 skips it.
            incomplete_days: gets the days whose cells are incomplete; see `tm_add_days_to_rows`.
        """
        assert self._request[ScanRequest.AGGREGATION] != scan_fields.SCAN_UNIQUES, "sets can't be merged"
        at = 0
        while True:
            at = core.add_days_to_rows(
                self._native_struct(), state.native, ranges, signs, len(signs), groups, at, incomplete_days
            )
            if at == int(state.counters[Counters.CELLS]):
                return
            self.reserve_rows(len(self._rows) + 1)

    def add_periods(self, state: StateArrays, signs: IntArray, starts: IntArray, buckets: IntArray) -> None:
        """Add period cells to a scan over all accounts, before its first step.

        Args:
            state: the cells.
            signs: by metric slot, 1 to add its cells, -1 to subtract them, 0 to skip them.
            starts: the sorted starts of the periods.
            buckets: the bucket of each period.
        """
        at = 0
        while True:
            at = core.add_periods_to_rows(
                self._native_struct(), state.native, signs, len(signs), starts, buckets, len(starts), at
            )
            if at == int(state.counters[Counters.CELLS]):
                return
            self.reserve_rows(len(self._rows) + 1)

    def reserve_rows(self, total: int) -> None:
        """Grow the table of rows to at least `total` rows."""
        if total > self._rows_max:
            raise too_many_rows(self._rows_max)
        while len(self._rows) < total:
            self._rows = doubled(self._rows)
        self._row_index = np.full(table_size(len(self._rows)), -1, np.int32)
        core.index_scan_rows(
            self._rows, int(self._state[ScanState.ROWS]), self._row_index, len(self._row_index)
        )

    def _next_pass(self) -> None:
        request = self._request
        request[ScanRequest.PASS] += 1
        self.done = bool(request[ScanRequest.PASS] >= request[ScanRequest.PASSES])
        if not self.done:
            self._uniques[:] = 0
            self._state[ScanState.UNIQUES] = 0
            self._rewind()

    def _restart_with_more_passes(self) -> None:
        request = self._request
        passes = int(request[ScanRequest.PASSES]) * 2
        if passes > _PASSES_MAX:
            raise InvalidRequestError("the range holds too many distinct values", code=ErrorCode.TOO_LARGE)
        request[ScanRequest.PASSES] = passes
        request[ScanRequest.PASS] = 0
        self._uniques[:] = 0
        self._state[ScanState.UNIQUES] = self._state[ScanState.ROWS] = 0
        self._row_index[:] = -1
        self._run = None
        self._rewind()

    def _rewind(self) -> None:
        self._cursor.rewind()
        if self._archived is not None:
            self._archived.rewind()
            self._has_read_archive = False


def offsets_in_log(metric: ScanMetric, archived: Archived | None, applied: int) -> tuple[int, int]:
    """Return the offsets [first, last) of a metric that a scan reads from the log, not from the archive."""
    first = metric.first_offset
    if archived is not None:
        first = max(first, min(archived.end_offset, applied))
    return first, min(metric.end_offset, applied)


def _scan_mode(aggregation: Aggregation) -> int:
    """Return the core's SCAN_ value for the statistics that an aggregation needs."""
    if aggregation.counts_distinct:
        return scan_fields.SCAN_UNIQUES
    if aggregation.is_over_time:
        return scan_fields.SCAN_CHANGES
    return scan_fields.SCAN_VALUES if aggregation.has_values else scan_fields.SCAN_COUNT


def too_many_rows(rows_max: int) -> InvalidRequestError:
    """Return the error for an answer with too many rows."""
    return InvalidRequestError(
        f"the answer would have more than {rows_max} rows: ask for a shorter range, fewer buckets or fewer "
        "groups",
        code=ErrorCode.TOO_LARGE,
    )


def as_signed_int64(account: int) -> int:
    """Reinterpret an unsigned 64-bit number as a signed one."""
    return account - 2**64 if account >= 2**63 else account
