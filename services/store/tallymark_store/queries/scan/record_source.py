"""Supplies a partition's records to scans: a slice of the log's index, their bytes and their checksums.

A scan keeps the index slice that it started with (`RecordRows`), and reads only committed records. Committed
records never change, and are retained while a scan may read them. A stepped or threaded scan therefore sees
one consistent state of the log, regardless of later appends.

A record's checksum is verified before each use of its bytes. Otherwise a damaged account column would hide
events.
"""

from __future__ import annotations

import bisect
import struct
from collections.abc import Iterator
from typing import NamedTuple, Protocol

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import FileMissingError
from tallymark_runtime.disk.mappings import is_loaded
from tallymark_store.wal import RECORD_HEADER_BYTES, DamagedError, RecordKind, Wal
from tallymark_store.wal.format import salt_of, segment_name
from tallymark_store.wal.pages import Pages

ByteArray = npt.NDArray[np.uint8]
IntArray = npt.NDArray[np.int64]

TAIL_SEGMENT = 2**62  # a pseudo-segment, for records that aren't written to their file yet
RUN_BYTES_MAX = 64 * 1024 * 1024  # the most bytes that are verified and scanned at a time


class RecordRows(NamedTuple):
    """The index entries of event records, in offset order, as int64 columns."""

    base_offset: IntArray
    event_count: IntArray
    append_ns: IntArray
    segment: IntArray
    body: IntArray  # position of the body (see `wal.format`) in its segment
    length: IntArray  # length of the body
    # Inclusive bounds of the record's event times. An event without a time counts as timed at `append_ns`.
    min_time_ns: IntArray
    max_time_ns: IntArray

    def take(self, wanted: npt.NDArray[np.bool_]) -> RecordRows:
        """Return only the wanted rows."""
        indexes = wanted.nonzero()[0]
        return self if len(indexes) == len(wanted) else RecordRows(*[column.take(indexes) for column in self])


_NO_ROWS = RecordRows(*np.empty((len(RecordRows._fields), 0), np.int64))
_NO_BYTES = np.empty(0, np.uint8)


class Pinned(NamedTuple):
    """Index entries whose records can be read from any thread at any later time."""

    rows: RecordRows
    tail: ByteArray  # the bodies of rows in TAIL_SEGMENT


class RecordSource(Protocol):
    """A partition's committed event records."""

    @property
    def partition(self) -> int:
        """The partition's number."""
        ...

    @property
    def log_start(self) -> int:
        """Return the first offset that the log still has."""
        ...

    def rows(self, start_offset: int, end_offset: int) -> RecordRows:
        """Return a copy of the index entries of the records that overlap [start_offset, end_offset)."""
        ...

    def pin(self, rows: RecordRows) -> Pinned:
        """Keep the records that `rows` returned readable.

        Call it in the same event loop iteration as `rows`.
        """
        ...

    def segment(self, number: int) -> ByteArray:
        """Return a segment's bytes, read-only."""
        ...

    def check(self, number: int, data: ByteArray, bodies: list[int], lengths: list[int]) -> None:
        """Verify the checksum of each record body. Raises DamagedError."""
        ...


def rows_between(source: RecordSource, first: int, last: int) -> RecordRows:
    """Return the index entries of the records that overlap the offsets [first, last), which may be empty."""
    return source.rows(first, last) if first < last else _NO_ROWS


class RecordCursor:
    """Reads and verifies records, in runs of consecutive records from one segment."""

    def __init__(self, source: RecordSource, rows: RecordRows) -> None:
        rows, tail = source.pin(rows)
        self._source = source
        self._next = 0  # index of the next record to return
        self.segment = -1  # the segment of the last run
        self._segments: list[int] = rows.segment.tolist()
        self._bodies: list[int] = rows.body.tolist()
        self._lengths: list[int] = rows.length.tolist()
        self._events: list[int] = rows.event_count.cumsum().tolist()
        self._bytes: list[int] = rows.length.cumsum().tolist()
        self._records = np.array(
            (rows.base_offset, rows.event_count, rows.append_ns, rows.body, rows.length)
        ).T.copy()
        # Map all segments now. A segment may be recycled before the scan reaches it, but a mapping keeps its
        # bytes.
        self._views = {
            number: tail if number == TAIL_SEGMENT else source.segment(number)
            for number in sorted(set(self._segments))
        }

    def __len__(self) -> int:
        return len(self._segments)

    @property
    def is_done(self) -> bool:
        """Whether `next_run` has returned every record."""
        return self._next == len(self._segments)

    @property
    def may_wait(self) -> bool:
        """Whether `next_run` may have to wait for the disk."""
        if self.is_done:
            return False
        number = self._segments[self._next]
        return not self._is_in_page_cache(self._next, bisect.bisect_right(self._segments, number, self._next))

    def _is_in_page_cache(self, first: int, last: int) -> bool:
        """Return whether records of one segment, and all bytes between them, are in the page cache."""
        end = self._bodies[last - 1] + self._lengths[last - 1]
        return is_loaded(self._views[self._segments[first]][self._bodies[first] : end])

    def rewind(self) -> None:
        """Begin again with the first record."""
        self._next = 0

    def next_run(self, events_max: int) -> tuple[ByteArray, IntArray] | None:
        """Return a segment's bytes, and the records to scan there (`layouts.Record`); None at the end.

        A run has at most `events_max` events, or one record.
        """
        first = self._next
        if self.is_done:
            return None
        number = self._segments[first]
        events = self._events[first - 1] if first else 0
        length = self._bytes[first - 1] if first else 0
        last = min(
            bisect.bisect_right(self._segments, number, first),
            bisect.bisect_right(self._events, events + events_max, first),
            bisect.bisect_right(self._bytes, length + RUN_BYTES_MAX, first),
        )
        last = max(last, first + 1)
        data = self._views[number]
        if not self._is_in_page_cache(first, last):
            # Load the pages first: computing the checksums holds the GIL, and must not wait for the disk.
            pages, bodies = Pages(), np.array(self._bodies[first:last])
            pages.add(data, bodies - RECORD_HEADER_BYTES, bodies + self._lengths[first:last])
            pages.load()
        if number != TAIL_SEGMENT:
            self._source.check(number, data, self._bodies[first:last], self._lengths[first:last])
        self._next = last
        self.segment = number
        return data, self._records[first:last]


class WalSource:
    """The records of one partition in the write-ahead log.

    Rows come from the log's index, bytes from its segment files. Other replicas may have synced a record
    first, so that it is committed before this store has written it. `pin` copies such records from the
    writer's memory.
    """

    def __init__(self, wal: Wal, partition: int) -> None:
        self.partition = partition
        self._wal = wal

    @property
    def log_start(self) -> int:
        """The first offset that is still in the log."""
        index = self._wal.partitions.get(self.partition)
        return 0 if index is None else index.log_start

    def rows(self, start_offset: int, end_offset: int) -> RecordRows:
        """Return a copy of the index entries of the records that overlap [start_offset, end_offset)."""
        index = self._wal.partitions.get(self.partition)
        first, last = (0, 0) if index is None else index.rows_of(start_offset, end_offset)
        if index is None or first == last:
            return _NO_ROWS
        columns = index.columns(first, last)
        batches = columns.compress(index.column("kind", first, last) == int(RecordKind.EVENTS), axis=1)
        base_offset, count, append_ns, segment, position, length, _, _, min_time_ns, max_time_ns = batches
        body = position + RECORD_HEADER_BYTES
        return RecordRows(base_offset, count, append_ns, segment, body, length, min_time_ns, max_time_ns)

    def pin(self, rows: RecordRows) -> Pinned:
        """Keep records readable, by copying the bodies of those that aren't on disk yet."""
        synced = self._wal.synced_end

        def is_waiting(number: int) -> bool:
            position = rows.body.item(number) - RECORD_HEADER_BYTES
            return (rows.segment.item(number), position) >= (synced.segment, synced.position)

        count = len(rows.body)
        if not count or not is_waiting(count - 1):  # records are written in offset order
            return Pinned(rows, _NO_BYTES)
        parts: list[ByteArray] = []
        at = 0
        segments, bodies = rows.segment.copy(), rows.body.copy()
        for number in range(bisect.bisect_left(range(count), True, key=is_waiting), count):
            found = self._wal.read(self.partition, int(rows.base_offset[number]))
            assert found is not None, "the index holds the row"
            segments[number], bodies[number] = TAIL_SEGMENT, at
            parts.append(found[1])
            at += len(found[1])
        tail = np.concatenate(parts)
        tail.setflags(write=False)  # read-only, like a mapped segment
        return Pinned(rows._replace(segment=segments, body=bodies), tail)

    def segment(self, number: int) -> ByteArray:
        """Return a segment's bytes, read-only."""
        try:
            return self._wal.open_segment_map(number)
        except FileMissingError as error:
            raise damaged_record_error(self.partition, number, 0, "its file is missing") from error

    def check(self, number: int, data: ByteArray, bodies: list[int], lengths: list[int]) -> None:
        """Verify the checksum of each record body. Raises DamagedError."""
        salt = salt_of(self._wal.log_id, number)
        size = len(data)
        view = data.data
        extend = google_crc32c.extend
        read_crc = _PAYLOAD_CRC.unpack_from
        for body, length in zip(bodies, lengths, strict=True):
            end = body + length
            if end > size or extend(salt, data[body:end]) != read_crc(view, body - _CRC_BEFORE_BODY)[0]:
                raise damaged_record_error(self.partition, number, body)


_PAYLOAD_CRC = struct.Struct("<I")
# A record's header ends with the payload checksum and the header checksum; see `wal.format`.
_CRC_BEFORE_BODY = 8


class MemorySource:
    """An in-memory `RecordSource`, for tests."""

    def __init__(self, partition: int, *, segment_bytes: int = 64 * 1024) -> None:
        self.partition = partition
        self.log_start = 0
        self._segment_bytes = segment_bytes
        self._segments: list[bytearray] = [bytearray()]
        self._arrays: dict[int, ByteArray] = {}
        self._crcs: dict[tuple[int, int], int] = {}
        self._rows: list[tuple[int, ...]] = []

    def append(
        self, body: bytes, *, base_offset: int, count: int, append_ns: int, min_time_ns: int, max_time_ns: int
    ) -> None:
        """Add an event record. Control records are represented only by gaps between offsets."""
        if self._segments[-1] and len(self._segments[-1]) + len(body) > self._segment_bytes:
            self._segments.append(bytearray())
        number = len(self._segments) - 1
        position = len(self._segments[-1])
        self._segments[-1] += body
        self._arrays.pop(number, None)
        self._crcs[number, position] = google_crc32c.value(body)
        self._rows.append(
            (base_offset, count, append_ns, number, position, len(body), min_time_ns, max_time_ns)
        )

    def rows(self, start_offset: int, end_offset: int) -> RecordRows:
        """Return the index entries of the records that overlap [start_offset, end_offset)."""
        kept = [row for row in self._rows if row[0] < end_offset and row[0] + row[1] > start_offset]
        table = np.array(kept, np.int64).reshape(len(kept), len(RecordRows._fields))
        return RecordRows(*(np.ascontiguousarray(table[:, k]) for k in range(table.shape[1])))

    def pin(self, rows: RecordRows) -> Pinned:
        """Return the rows unchanged: records in memory are always readable."""
        return Pinned(rows, _NO_BYTES)

    def segment(self, number: int) -> ByteArray:
        """Return a segment's bytes."""
        if number not in self._arrays:
            self._arrays[number] = np.frombuffer(bytes(self._segments[number]), np.uint8)
        return self._arrays[number]

    def check(self, number: int, data: ByteArray, bodies: list[int], lengths: list[int]) -> None:
        """Verify the checksum of each record body. Raises DamagedError."""
        for body, length in zip(bodies, lengths, strict=True):
            if google_crc32c.value(data[body : body + length]) != self._crcs[number, body]:
                raise damaged_record_error(self.partition, number, body)

    def drop(self, offset: int) -> None:
        """Forget the records that end at or below an offset."""
        self._rows = [row for row in self._rows if row[0] + row[1] > offset]
        self.log_start = self._rows[0][0] if self._rows and self._rows[0][0] < offset else offset

    def flip_bit(self, row: int, byte: int, bit: int = 0) -> None:
        """Damage a stored body."""
        number, position = self._rows[row][3:5]
        self._segments[number][position + byte] ^= 1 << bit
        self._arrays.pop(number, None)

    def bodies(self) -> Iterator[tuple[int, bytes]]:
        """Yield (base offset, body) of every batch."""
        for base, _, _, number, position, length, _, _ in self._rows:
            yield base, bytes(self._segments[number][position : position + length])


def damaged_record_error(
    partition: int, segment: int, position: int, why: str = "its checksum doesn't match"
) -> DamagedError:
    """Return the error for a damaged record."""
    return DamagedError(
        f"partition {partition}: the event batch at byte {position} of {segment_name(segment)} is damaged: "
        f"{why}",
        partition=partition,
        segment=segment,
        position=position,
    )
