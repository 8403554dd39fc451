"""The format of alert files, which hold the alert records spilled by age or for lack of memory.

Files are read with `pread`. `checkpoints.spilled_files` writes the buffers of a new file to disk. Records are
immutable and in log order, so a file covers a range of record numbers, and consecutive files have no gap
between them::

    0   8 bytes  magic "TMKALERT"         40  i64  append time of the last record
    8   u32      version                  48  u32  CRC-32C of the checksums
    12  u32      partition                52  u32  0
    16  i64      number of the first      56  u32  0
    24  i64      count of records         60  u32  CRC-32C of the header so far
    32  i64      append time of the first
    64  records, in the form that `thresholds` describes
        checksums: u32, the CRC-32C of every 256 records

The checksums are kept in memory. Every read of a record verifies its block of 256 records.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Alert
from tallymark_protocol.errors import UnavailableError
from tallymark_store.fold.files.cell_months import month_start
from tallymark_store.fold.files.file_headers import Header
from tallymark_store.fold.tables.thresholds import ALERT_BYTES
from tallymark_store.immutable_files import ImmutableFile

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

VERSION = 1
BLOCK_RECORDS = 256
_BLOCK_BYTES = BLOCK_RECORDS * ALERT_BYTES
READ_RECORDS = 1 << 14  # records per batch of a read
_HEADER = Header(b"TMKALERT", VERSION, "qqqqIII")


class AlertFile(ImmutableFile):
    """A file of alert records. Reads raise FileDamagedError.

    Attributes:
        start: the number of its first record.
        end: the number after its last record.
        memory_bytes: the memory used by its checksums.
        first_ns: the append time of its first record.
        last_ns: the append time of its last record.
        month: the start of the UTC month that contains `last_ns`.
    """

    HEAD_BYTES = _HEADER.size

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "old alerts"

    def _parse_head(self, head: bytes) -> int:
        start, count, first_ns, last_ns, sums_crc, _, _ = _HEADER.unpack(self, head)
        if start < 0 or count < 1:
            raise self.damage("its header has no range of records", 0)
        self.start: int = start
        self.end: int = start + count
        self.first_ns: int = first_ns
        self.last_ns: int = last_ns
        self.month = month_start(last_ns)
        self.memory_bytes = 4 * _block_count(count)
        self._sums_crc: int = sums_crc
        self._sums: npt.NDArray[np.uint32] | None = None
        return file_bytes(count)

    def _read_sums(self) -> npt.NDArray[np.uint32]:
        position = self.size - self.memory_bytes
        raw = self.read(position, self.memory_bytes)
        if google_crc32c.value(raw) != self._sums_crc:
            raise self.damage(position=position)
        return raw.view("<u4")

    def rows(self, start: int, end: int) -> Ints:
        """Return the records with numbers in [start, end), which must all be in this file."""
        if self._sums is None:
            self._sums = self._read_sums()
        first_block = (start - self.start) // BLOCK_RECORDS
        first = first_block * BLOCK_RECORDS
        stop = min(_block_count(end - self.start) * BLOCK_RECORDS, self.end - self.start)
        position = _HEADER.size + first * ALERT_BYTES
        raw = self.read(position, (stop - first) * ALERT_BYTES)
        for block, at in enumerate(range(0, len(raw), _BLOCK_BYTES), first_block):
            if google_crc32c.value(raw[at : at + _BLOCK_BYTES]) != self._sums[block]:
                raise self.damage(position=position + at)
        rows = raw.view("<i8").astype(np.int64, copy=False).reshape(-1, Alert.WORDS)
        return rows[start - self.start - first : end - self.start - first]

    def load(self, start: int, end: int) -> None:
        """Load the blocks with this file's records in [start, end) into the page cache."""
        for _ in self.pieces(start, end):
            pass

    def pieces(self, start: int, end: int) -> Iterator[tuple[int, Ints]]:
        """Yield this file's records in [start, end) in batches, each with its first record's number."""
        stop = min(end, self.end)
        for at in range(max(start, self.start), stop, READ_RECORDS):
            yield at, self.rows(at, min(at + READ_RECORDS, stop))

    def _check_blocks(self) -> None:
        self._sums = self._read_sums()
        self.load(self.start, self.end)


class AlertFiles:
    """A partition's alert files, oldest first.

    Attributes:
        end: the number after the last record in a file, which is the number of the first record in memory.
    """

    def __init__(self, partition: int, files: Sequence[AlertFile] = (), start: int = 0) -> None:
        """Use files that begin at record number `start`. Retention has deleted the earlier records.

        Raises:
            ValueError: the first file doesn't begin at `start`, or the files aren't contiguous.
        """
        self.partition = partition
        self.files = list(files)
        self.end = start
        for file in self.files:
            if file.start != self.end:
                raise ValueError(f"file {file.name} begins at position {file.start}, not {self.end}")
            self.end = file.end

    @property
    def names(self) -> list[str]:
        """The files' names."""
        return [file.name for file in self.files]

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory used by the files' checksums."""
        return sum(file.memory_bytes for file in self.files)

    def add(self, file: AlertFile) -> None:
        """Add a new file, which must begin at `end`."""
        assert file.start == self.end, "files follow each other"
        self.files.append(file)
        self.end = file.end

    def replace(self, old: Sequence[AlertFile], new: AlertFile) -> None:
        """Replace adjacent files by the file that they were merged into."""
        at = self.files.index(old[0])
        assert self.files[at : at + len(old)] == list(old)
        assert (new.start, new.end) == (old[0].start, old[-1].end)
        self.files[at : at + len(old)] = [new]

    def remove_below(self, position: int) -> None:
        """Drop the files whose records all have numbers below the given number."""
        self.files = [file for file in self.files if file.end > position]

    def rows(self, start: int, end: int) -> Iterator[tuple[int, Ints]]:
        """Yield the spilled records in [start, end) in batches, each with its first record's number.

        Raises:
            DamagedError: a file is damaged.
        """
        for file in self.files:
            if file.end > start and file.start < end:
                yield from file.pieces(start, end)

    def loader(self, start: int, count: int, times: Sequence[int] = ()) -> Callable[[], None] | None:
        """Return a function that prefetches the blocks for a read, or None if the read needs no file.

        Run the function in a thread, so that the read itself doesn't block the event loop.

        Args:
            start: the record number at which the read begins, unless the first of `times` is later.
            count: the maximum number of records to read.
            times: the times that the read will pass to `at_time`.
        """
        if not self.files:
            return None
        is_past = start >= self.end or (len(times) > 0 and times[0] > self.files[-1].last_ns)
        if is_past and all(not 0 < time_ns <= self.files[-1].last_ns for time_ns in times):
            return None
        files = AlertFiles(self.partition, self.files, self.files[0].start)

        def load() -> None:
            with contextlib.suppress(UnavailableError):  # the read itself reports a damaged file
                found = [files.at_time(time_ns) if time_ns > 0 else 0 for time_ns in times]
                first = max([start, *found[:1]])
                for file in files.files:
                    if file.start < first + count and file.end > first:
                        file.load(first, first + count)

        return load

    def at_time(self, time_ns: int) -> int:
        """Return the number of the first record raised at or after `time_ns`, or `end` if no file has one.

        Raises:
            DamagedError: a file is damaged.
        """
        for file in self.files:
            if file.last_ns < time_ns:
                continue
            if file.first_ns >= time_ns:
                return file.start
            low, high = file.start, file.end - 1  # the last record is known to be at or after `time_ns`
            while low < high:
                middle = (low + high) // 2
                if int(file.rows(middle, middle + 1)[0, Alert.APPEND_NS]) < time_ns:
                    low = middle + 1
                else:
                    high = middle
            return low
        return self.end


def head_crc(data: bytes) -> str:
    """Return the checksum of a file's header in hex, given the file's first bytes; "" without a header.

    A file of one block has two parts that each end with their own CRC-32C. So the CRC-32C of the whole file
    depends only on its length, and can't tell the file from another.
    """
    return data[_HEADER.size - 4 : _HEADER.size].hex()


def file_bytes(count: int) -> int:
    """Return the size of a file with `count` records."""
    return _HEADER.size + ALERT_BYTES * count + 4 * _block_count(count)


def _block_count(records: int) -> int:
    return -(-records // BLOCK_RECORDS)


def encode(partition: int, start: int, parts: Iterator[Ints], count: int) -> Iterator[tuple[int, Bytes]]:
    """Yield each buffer of a new file with its file position. The header comes last.

    The file has `count` records, numbered from `start`.
    """
    sums = np.zeros(_block_count(count), dtype="<u4")
    waiting = np.zeros((0, Alert.WORDS), dtype=np.int64)
    first_ns = last_ns = done = 0
    for part in parts:
        if not done and not len(waiting):
            first_ns = int(part[0, Alert.APPEND_NS])
        last_ns = int(part[-1, Alert.APPEND_NS])
        waiting = np.concatenate([waiting, part])
        whole = len(waiting) // BLOCK_RECORDS * BLOCK_RECORDS
        if done + len(waiting) == count:
            whole = len(waiting)
        data = np.ascontiguousarray(waiting[:whole], dtype="<i8").reshape(-1).view(np.uint8)
        for at in range(0, whole, BLOCK_RECORDS):
            piece = data[at * ALERT_BYTES : (at + BLOCK_RECORDS) * ALERT_BYTES]
            sums[(done + at) // BLOCK_RECORDS] = google_crc32c.value(piece.tobytes())
        yield _HEADER.size + done * ALERT_BYTES, data
        done += whole
        waiting = waiting[whole:]
    assert done == count, "as many records as were announced"
    yield _HEADER.size + count * ALERT_BYTES, sums.view(np.uint8)
    header = _HEADER.pack(
        partition, start, count, first_ns, last_ns, google_crc32c.value(sums.tobytes()), 0, 0
    )
    yield 0, np.frombuffer(header, dtype=np.uint8)


def in_pieces(rows: Ints) -> Iterator[Ints]:
    """Yield the rows in batches of `READ_RECORDS`."""
    for at in range(0, len(rows), READ_RECORDS):
        yield rows[at : at + READ_RECORDS]
