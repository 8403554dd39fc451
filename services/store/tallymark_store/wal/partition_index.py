"""The index of one partition's records in the log: columns in offset order, for binary search.

The index represents a partition's log to the rest of the process: its rows cover `[log_start, log_end)`
without gaps. It holds no record bytes and does no I/O. A row number is valid until the next `trim` or
`truncate`.

If a log was trimmed or began with a snapshot, its index still keeps the epoch and append time of the last
record before the log's start. Both are needed to append to the log, and to compare it with other replicas.
"""

from __future__ import annotations

from bisect import bisect_right

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_store.wal.format import RecordMeta

IntArray = npt.NDArray[np.int64]

_COLUMNS = (
    "base_offset",
    "count",
    "append_ns",
    "segment",
    "position",
    "length",
    "kind",
    "epoch",
    "min_time_ns",
    "max_time_ns",
)
_ROWS_MIN = 64


class Row(msgspec.Struct, frozen=True, gc=False):
    """One row of the index: a record's metadata, and its position on disk."""

    base_offset: int  # the record's first offset
    count: int
    append_ns: int
    segment: int
    position: int  # the byte position of the record's header in the segment
    length: int  # the payload's length; the payload starts RECORD_HEADER_BYTES after `position`
    kind: int
    epoch: int
    min_time_ns: int
    max_time_ns: int


class PartitionIndex:
    """The index rows of one partition. Rows are added at the end, and removed at either end."""

    def __init__(self, partition: int, log_start: int = 0) -> None:
        self.partition = partition
        self.log_start = log_start  # offset of the first record kept (== log_end when there is none)
        self.log_end = log_start  # next offset to be written, exclusive; rises by append, falls by truncate
        # The epoch and append time of the record that ended at `log_start`; 0 at offset 0.
        self.start_epoch = 0
        self.start_append_ns = 0
        self.next_sequence = 0  # the sequence of the partition's next record of any kind
        self.damaged = False  # the replica's bytes can't be trusted; appends fail until a reset
        # The number of the group in which this process last truncated or reset the partition's log. The sync
        # of an earlier group says nothing about the partition, because that group's records may have been
        # replaced.
        self.cut_group = 0
        self._first = 0  # rows [_first, _last) of the columns are in use
        self._last = 0
        self._set_columns(np.empty((len(_COLUMNS), _ROWS_MIN), np.int64))

    @property
    def memory_bytes(self) -> int:
        """The memory that the rows take, including spare capacity."""
        return self._columns.nbytes

    def _set_columns(self, columns: IntArray) -> None:
        self._columns = columns
        self._bases = columns[0]
        # These memoryviews read and write single numbers in half of numpy's time.
        self._cells = [column.data for column in columns]

    def __len__(self) -> int:
        return self._last - self._first

    def append(self, meta: RecordMeta, *, segment: int, position: int, length: int) -> None:
        """Add the record that begins at `log_end`."""
        assert meta.base_offset == self.log_end, "records tile the log"
        assert meta.count > 0, "a record takes an offset"
        last = self._last
        if last == len(self._bases):
            self._grow()
            last = self._last
        cells = self._cells
        cells[0][last] = meta.base_offset
        cells[1][last] = meta.count
        cells[2][last] = meta.append_ns
        cells[3][last] = segment
        cells[4][last] = position
        cells[5][last] = length
        cells[6][last] = meta.kind
        cells[7][last] = meta.epoch
        cells[8][last] = meta.min_time_ns
        cells[9][last] = meta.max_time_ns
        self._last = last + 1
        self.log_end += meta.count

    def _grow(self) -> None:
        used = len(self)
        fresh = np.empty((len(_COLUMNS), max(_ROWS_MIN, used * 2)), np.int64)
        fresh[:, :used] = self.columns()
        self._set_columns(fresh)  # a new array, so that slices returned earlier stay valid
        self._first, self._last = 0, used

    def find(self, offset: int) -> int:
        """Return the row of the record that covers `offset`, or -1."""
        if not self.log_start <= offset < self.log_end:
            return -1
        # Most calls ask for the last record. A recount thread calls this during appends, so `_last` is read
        # before the columns: any later columns have at least that many rows.
        last = self._last - 1
        bases = self._cells[0]
        if offset >= bases[last]:
            return last - self._first
        return bisect_right(bases, offset, self._first, last) - 1 - self._first

    def row(self, number: int) -> Row:
        """Return one row, 0 <= number < len."""
        at = self._first + number
        assert self._first <= at < self._last, "row in range"
        return Row(*self._columns[:, at].tolist())

    def meta(self, number: int) -> RecordMeta:
        """Return the metadata of the record in a row."""
        row = self.row(number)
        return RecordMeta(
            self.partition,
            row.kind,
            row.epoch,
            row.base_offset,
            row.count,
            row.append_ns,
            row.min_time_ns,
            row.max_time_ns,
        )

    def columns(self, start: int = 0, end: int | None = None) -> IntArray:
        """Return a view of rows [start, end), with the columns of `Row`.

        It is valid until the next change.
        """
        last = self._last if end is None else self._first + end
        assert self._first <= self._first + start <= last <= self._last, "rows in order and in range"
        return self._columns[:, self._first + start : last]

    def column(self, name: str, start: int = 0, end: int | None = None) -> IntArray:
        """Return one of the `columns`."""
        column: IntArray = self.columns(start, end)[_COLUMNS.index(name)]
        return column

    def rows_of(self, start: int, end: int) -> tuple[int, int]:
        """Return the half-open range of rows that hold offsets of [start, end)."""
        start = max(start, self.log_start)
        end = min(end, self.log_end)
        if start >= end:
            return 0, 0
        return self.find(start), self.find(end - 1) + 1

    def last_epoch(self) -> int:
        """Return the epoch of the record that ends at `log_end`; 0 at offset 0."""
        return self._cells[7][self._last - 1] if self._last > self._first else self.start_epoch

    def first_append_ns(self) -> int:
        """Return the append time of the record that begins at `log_start`; -1 if there is none."""
        return self._cells[2][self._first] if self._last > self._first else -1

    def last_append_ns(self) -> int:
        """Return the append time of the record that ends at `log_end`; 0 at offset 0."""
        return self._cells[2][self._last - 1] if self._last > self._first else self.start_append_ns

    def append_ns_before(self, offset: int) -> int:
        """Return the append time of the last record that begins below `offset` (>= `log_start`)."""
        assert offset >= self.log_start, "what lies before the log's start is not known"
        row = self.find(offset - 1)
        return self._cells[2][self._first + row] if row >= 0 else self.start_append_ns

    def epoch_before(self, offset: int) -> int:
        """Return the epoch of the record that ends at `offset`: 0 at offset 0, and -1 if it is unknown."""
        if offset == self.log_start:
            return self.start_epoch
        if offset == self.log_end:
            return self.last_epoch()
        row = self.find(offset - 1)
        if row < 0:
            return -1
        at = self._first + row
        ends_there = self._cells[0][at] + self._cells[1][at] == offset
        return self._cells[7][at] if ends_there else -1

    def is_boundary(self, offset: int) -> bool:
        """Return whether a record begins or ends at `offset`, so that the log can be truncated there."""
        if offset in (self.log_start, self.log_end):
            return True
        row = self.find(offset)
        return row >= 0 and int(self._bases[self._first + row]) == offset

    def durable_end(self, group: int, end: int) -> int | None:
        """Return the durable end of this log after the sync of `group`, in which the log ended at `end`.

        Returns None if the log was truncated or reset in a later group (`cut_group`).
        """
        return min(end, self.log_end) if group >= self.cut_group else None

    def truncate(self, new_end: int) -> None:
        """Forget the records at and above `new_end`, which must be a boundary."""
        assert self.is_boundary(new_end), "a log is cut between records"
        if new_end < self.log_end:
            self._last = self._first + self.find(new_end)
            self.log_end = new_end

    def trim(self, segment_floor: int) -> None:
        """Forget the records in segments below `segment_floor`; they are the first rows."""
        gone = int(self.column("segment").searchsorted(segment_floor, side="left"))
        if gone:
            last = self._first + gone - 1
            self.start_epoch = self._cells[7][last]
            self.start_append_ns = self._cells[2][last]
            self._first += gone
            self.log_start = int(self._bases[self._first]) if len(self) else self.log_end

    def reset(self, log_start: int, *, epoch: int = 0, append_ns: int = 0) -> None:
        """Drop all rows. The log restarts at `log_start`, after a record with this epoch and time."""
        self._first = self._last = 0
        self.log_start = self.log_end = log_start
        self.start_epoch, self.start_append_ns = epoch, append_ns
        self.damaged = False

    def to_arrays(self) -> dict[str, IntArray]:
        """Return a copy of the index as arrays, for a checkpoint."""
        arrays = dict(zip(_COLUMNS, self.columns().copy(), strict=True))
        state = (
            self.partition,
            self.log_start,
            self.log_end,
            self.next_sequence,
            int(self.damaged),
            self.start_epoch,
            self.start_append_ns,
        )
        arrays["state"] = np.array(state, np.int64)
        return arrays

    @classmethod
    def from_arrays(cls, arrays: dict[str, IntArray]) -> PartitionIndex:
        """Rebuild an index from the arrays of `to_arrays`.

        Raises ValueError if they can't be those of an index.
        """
        try:
            partition, log_start, log_end, next_sequence, damaged, epoch, append_ns = map(
                int, arrays["state"]
            )
            columns = [np.array(arrays[name], np.int64, ndmin=1) for name in _COLUMNS]
        except (KeyError, TypeError) as error:
            raise ValueError(f"not a partition's index: {error}") from error
        index = cls(partition, log_start)
        bases, counts = columns[0], columns[1]
        if any(column.shape != bases.shape or column.ndim != 1 for column in columns):
            raise ValueError(f"the index of partition {partition} has columns of different lengths")
        edges = np.concatenate(([log_start], bases + counts))
        if edges[-1] != log_end or ((counts <= 0) | (edges[:-1] != bases)).any():
            raise ValueError(f"the index of partition {partition} has a gap")
        index.log_end = log_end
        index.next_sequence = next_sequence
        index.damaged = bool(damaged)
        index.start_epoch, index.start_append_ns = epoch, append_ns
        index._last = len(bases)
        if len(bases):
            index._set_columns(np.array(columns))
        return index
