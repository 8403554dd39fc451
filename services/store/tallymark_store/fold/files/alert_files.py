"""The format of alert files, which hold the alert records spilled by age or for lack of memory.

The module is pure: it reads a file from mapped bytes and returns the buffers of a new file, which
`checkpoints.spilled_files` writes to disk. Records are immutable and in log order, so a file covers a range
of record numbers, and consecutive files have no gap between them::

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
from tallymark_runtime.disk.mappings import is_loaded, load_pages
from tallymark_store.fold.files.cell_files import damage
from tallymark_store.fold.files.cell_months import month_start
from tallymark_store.fold.files.file_headers import Header, ReadBytes, SpilledFileError
from tallymark_store.fold.tables.thresholds import ALERT_BYTES
from tallymark_store.wal.errors import DamagedError

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

VERSION = 1
BLOCK_RECORDS = 256
READ_RECORDS = 1 << 14  # records per batch of a read
_HEADER = Header(b"TMKALERT", VERSION, "qqqqIII")


class AlertFile:
    """A file of alert records.

    Attributes:
        name: the file's name.
        start: the number of its first record.
        end: the number after its last record.
        memory_bytes: the memory used by its checksums.
        first_ns: the append time of its first record.
        last_ns: the append time of its last record.
        month: the start of the UTC month that contains `last_ns`.
    """

    def __init__(self, name: str, data: Bytes, partition: int, read: ReadBytes | None = None) -> None:
        """Open a file from its mapped bytes, which must stay mapped and unchanged.

        `read`, if given, reads the header and the checksums without touching the mapping.

        Raises:
            SpilledFileError: the file is damaged, or belongs to another version or partition.
        """
        head = data if read is None else read(0, _HEADER.size)
        start, count, first_ns, last_ns, sums_crc, _, _ = _HEADER.unpack(name, head, partition)
        sums_at = _HEADER.size + ALERT_BYTES * count
        if start < 0 or count < 1 or len(data) != sums_at + 4 * _block_count(count):
            raise SpilledFileError(f"file {name} has {len(data)} bytes, but its header gives another length")
        sums = (data[sums_at:] if read is None else read(sums_at, len(data) - sums_at)).tobytes()
        if google_crc32c.value(sums) != sums_crc:
            raise SpilledFileError(f"file {name}: the sums are damaged")
        self.name = name
        self.start: int = start
        self.end: int = start + count
        self.first_ns: int = first_ns
        self.last_ns: int = last_ns
        self.month = month_start(last_ns)
        self.memory_bytes = len(sums)
        self._partition = partition
        self._checksums = np.frombuffer(sums, dtype="<u4")
        self._records: Bytes = data[_HEADER.size : sums_at]

    def rows(self, start: int, end: int) -> Ints:
        """Return the records with numbers in [start, end), which must all be in this file.

        Raises:
            DamagedError: a block of 256 records doesn't match its checksum.
        """
        first, stop = start - self.start, end - self.start
        self.load(start, end)  # otherwise the copies below would wait for the disk while holding the GIL
        for at in range(first // BLOCK_RECORDS, _block_count(stop)):
            part = self._records[at * BLOCK_RECORDS * ALERT_BYTES : (at + 1) * BLOCK_RECORDS * ALERT_BYTES]
            if google_crc32c.value(part.tobytes()) != int(self._checksums[at]):
                raise damage(self._partition, self.name)
        found = self._records[first * ALERT_BYTES : stop * ALERT_BYTES].tobytes()
        return np.frombuffer(found, dtype="<i8").astype(np.int64, copy=False).reshape(-1, Alert.WORDS)

    def load(self, start: int, end: int) -> None:
        """Load the blocks with this file's records in [start, end) into the page cache."""
        first, stop = max(start - self.start, 0) // BLOCK_RECORDS, _block_count(max(end - self.start, 0))
        blocks = self._records[first * BLOCK_RECORDS * ALERT_BYTES : stop * BLOCK_RECORDS * ALERT_BYTES]
        if not is_loaded(blocks):
            load_pages([blocks])

    def pieces(self, start: int, end: int) -> Iterator[tuple[int, Ints]]:
        """Yield this file's records in [start, end) in batches, each with its first record's number.

        Raises:
            DamagedError: a block of 256 records doesn't match its checksum.
        """
        stop = min(end, self.end)
        for at in range(max(start, self.start), stop, READ_RECORDS):
            yield at, self.rows(at, min(at + READ_RECORDS, stop))

    def damage(self) -> Iterator[int]:
        """Verify every block. Yield the file position of each damaged block, and -1 for each intact block."""
        for at in range(_block_count(self.end - self.start)):
            start = at * BLOCK_RECORDS * ALERT_BYTES
            part = self._records[start : start + BLOCK_RECORDS * ALERT_BYTES]
            is_sound = google_crc32c.value(part.tobytes()) == int(self._checksums[at])
            yield -1 if is_sound else _HEADER.size + start


class AlertFiles:
    """A partition's alert files, oldest first.

    Attributes:
        end: the number after the last record in a file, which is the number of the first record in memory.
    """

    def __init__(self, partition: int, files: Sequence[AlertFile] = (), start: int = 0) -> None:
        """Use files that begin at record number `start`. Retention has deleted the earlier records.

        Raises:
            SpilledFileError: the first file doesn't begin at `start`, or the files aren't contiguous.
        """
        self.partition = partition
        self.files = list(files)
        self.end = start
        for file in self.files:
            if file.start != self.end:
                raise SpilledFileError(f"file {file.name} begins at position {file.start}, not {self.end}")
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
            with contextlib.suppress(DamagedError):  # the read itself will report the damage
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
