"""Queries that run in bounded steps.

`reads.Reads` creates them, and immediately reads what the cells hold. The steps then read raw events below
the same offset, so both parts reflect one state. The steps touch neither the fold nor the log's index, so
they can run on the event loop, interleaved with other work, or in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.messages import GroupValue, Row, Stats
from tallymark_store.fold.reads.cell_stats import ChangeStats, stats_of
from tallymark_store.fold.rules import LogRules
from tallymark_store.fold.tables.event_order import is_later
from tallymark_store.queries.row_order import in_result_order
from tallymark_store.queries.scan.raw_totals import RUN_EVENTS, IntArray, too_many_rows
from tallymark_store.queries.scan.scanned_metric import DimensionTables, GroupKey

STEP_EVENTS: Final = 250_000  # a step over this many events takes far less than 50 ms


class StatsAccumulator(msgspec.Struct):
    """Accumulates statistics. The log's rules determine which event is the latest."""

    rules: LogRules
    count: int = 0
    total: int = 0
    low: int | None = None
    high: int | None = None
    last_value: int | None = None
    last_event_at: int | None = None
    last_offset: int = -1
    unique: int | None = None
    alert_flags: int = 0
    moment: int | None = None  # sum of value times event time; only for a time-weighted metric

    def add(self, other: Stats) -> None:
        """Add the statistics of more events.

        Distinct counts can't be added, so all events of a COUNT_UNIQUE total must come in one call.
        """
        if not other.count:
            return
        self.alert_flags |= other.alert_flags
        if other.unique is not None:
            assert self.count == 0, "distinct counts cannot be added"
            self.count, self.unique = other.count, other.unique
            return
        self.count += other.count
        self.total += int128.from_bytes(other.sum)
        if isinstance(other, ChangeStats):
            self.moment = (self.moment or 0) + other.moment
        if other.min is not None and other.max is not None:
            self.low = other.min if self.low is None else min(self.low, other.min)
            self.high = other.max if self.high is None else max(self.high, other.max)
        assert other.last_event_at is not None, "an event has a time"
        if self.last_event_at is None or is_later(
            other.last_event_at, other.last_offset, self.last_event_at, self.last_offset,
            self.rules.ordered_from, self.rules.ordered_since,
        ):  # fmt: skip
            self.last_value = other.last_value
            self.last_event_at = other.last_event_at
            self.last_offset = other.last_offset

    def stats(self) -> Stats:
        """Return the sum of all added statistics."""
        if self.moment is not None:
            return ChangeStats(self.count, int128.to_bytes(self.total), moment=self.moment)
        return Stats(
            count=self.count,
            sum=int128.to_bytes(self.total),
            min=self.low,
            max=self.high,
            last_value=self.last_value,
            last_event_at=self.last_event_at,
            last_offset=self.last_offset,
            unique=self.unique,
            alert_flags=self.alert_flags,
        )


class TotalsByGroup(dict[tuple[int, GroupKey], StatsAccumulator]):
    """Totals by bucket and group."""

    def __init__(self, rules: LogRules) -> None:
        super().__init__()
        self.rules = rules

    def add(self, bucket: int, group: GroupKey, stats: Stats) -> None:
        """Add statistics to those of a bucket and group."""
        totals = self.get((bucket, group))
        if totals is None:
            totals = self[bucket, group] = StatsAccumulator(self.rules)
        totals.add(stats)


def empty_stats(aggregation: Aggregation) -> Stats:
    """Return the statistics of an empty range."""
    return Stats(unique=0) if aggregation.counts_distinct else Stats()


def row_stats(aggregation: Aggregation, row: list[int]) -> Stats:
    """Convert a scan row (`layouts.ScanRow`) to `Stats`, in the same form as for a cell."""
    if aggregation.counts_distinct:
        return Stats(count=row[ScanRow.COUNT], unique=row[ScanRow.UNIQUES])
    return stats_of(aggregation, row[ScanRow.COUNT : ScanRow.UNIQUES])


class Scan(Protocol):
    """A scan over raw events, which works in steps."""

    @property
    def done(self) -> bool:
        """Whether all events are read."""
        ...

    @property
    def reads_files(self) -> bool:
        """Whether the next step may wait for the disk."""
        ...

    def step(self, events_max: int) -> bool:
        """Read some events, and return whether all are read."""
        ...


class RowsScan(Scan, Protocol):
    """A scan that sums events into rows, as `TotalsScan` does."""

    @property
    def rows(self) -> IntArray:
        """The rows so far (`layouts.ScanRow`)."""
        ...

    @property
    def tables(self) -> DimensionTables:
        """The tables that map the rows' group numbers to dimension values."""
        ...


class SteppedRead[Answer]:
    """A query that runs in steps: call `step` until it returns True, then `result`. `run` does both.

    The cells are read when the query is created. Its scans then read the raw events, one scan after the
    other.

    Args:
        scans: the scans over the raw events that the result needs.
        answer: builds the result once the scans are done.
        found: returns the number of rows or events from which the result is built.
    """

    def __init__(
        self, scans: Sequence[Scan], answer: Callable[[], Answer], found: Callable[[], int] = lambda: 0
    ) -> None:
        self.scans = scans
        self._answer = answer
        self._count_rows = found

    @property
    def done(self) -> bool:
        """Whether `result` may be called."""
        return all(scan.done for scan in self.scans)

    @property
    def size(self) -> int:
        """The number of rows or events from which `result` builds the result."""
        return self._count_rows()

    @property
    def reads_files(self) -> bool:
        """Whether the next step may wait for the disk: run it in a thread."""
        return next((scan.reads_files for scan in self.scans if not scan.done), False)

    def step(self, events_max: int = STEP_EVENTS) -> bool:
        """Run one step of the first unfinished scan, and return whether all scans are done.

        Raises the errors of that scan's `step`.
        """
        for scan in self.scans:
            if not scan.done:
                scan.step(events_max)
                break
        return self.done

    def run(self) -> Answer:
        """Do the rest of the work, and return the answer."""
        while not self.step(RUN_EVENTS):
            pass
        return self.result()

    def result(self) -> Answer:
        """Return the answer; all steps have to be done.

        Raises:
            InvalidRequestError: the answer has too many rows.
        """
        assert self.done, "a result is asked for when it is there"
        return self.build_result()

    def build_result(self) -> Answer:
        """Build the answer from what the scans have read."""
        return self._answer()


class AccountSums:
    """One account's totals of one metric, from cells and from a scan.

    Attributes:
        scan: reads the events that the cells don't cover; None if the cells cover all.
    """

    def __init__(
        self,
        aggregation: Aggregation,
        cells: TotalsByGroup,
        scan: RowsScan | None = None,
        alert_flags: Mapping[int, int] | None = None,
        *,
        is_single: bool = False,
    ) -> None:
        """Keep the cells and the scan from which the totals are built.

        Args:
            aggregation: the metric's aggregation.
            cells: the totals that were read from cells.
            scan: see the class.
            alert_flags: the fired thresholds of buckets that are billing periods without their own cell.
            is_single: whether the query has one total, which is reported even if it has no events.
        """
        self.scan = scan
        self._aggregation = aggregation
        self._cells = cells
        self._alert_flags = alert_flags or {}
        self._is_single = is_single

    @property
    def size(self) -> int:
        """The number of rows that were found."""
        return len(self._cells) + (0 if self.scan is None else len(self.scan.rows))

    def rows(self) -> list[Row]:
        """Return the totals by bucket and group.

        Call this once, when the scan is done. Raises InvalidRequestError.
        """
        merged = self._cells
        if self.scan is not None:
            if len(self.scan.rows) > limits.QUERY_ROWS_MAX:
                raise too_many_rows(limits.QUERY_ROWS_MAX)  # each scan row becomes a result row
            groups: dict[int, GroupKey] = {}
            for row in self.scan.rows.tolist():
                number = row[ScanRow.GROUP]
                group = groups.get(number)
                if group is None:
                    group = groups[number] = self.scan.tables.group(number)
                merged.add(row[ScanRow.BUCKET], group, row_stats(self._aggregation, row))
        if len(merged) > limits.QUERY_ROWS_MAX:
            raise too_many_rows(limits.QUERY_ROWS_MAX)
        if self._is_single and not merged:
            return [Row(empty_stats(self._aggregation))]
        for (bucket, _), totals in merged.items():
            totals.alert_flags |= self._alert_flags.get(bucket, 0)
        return [
            Row(totals.stats(), bucket, [GroupValue(kind, value) for kind, value in group])
            for (bucket, group), totals in in_result_order(merged)
        ]
