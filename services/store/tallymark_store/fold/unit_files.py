"""Files of spilled units: their in-memory handles, the pieces from which they are built, and scans over them.

The module is pure: it reads a file from mapped bytes, and returns the buffers of a new file with their positions.
`checkpoints.spilled_files` writes the buffers to disk, and `checkpoints` keeps a file for as long as anything needs it.

A file's header::

    0   8 bytes  magic "TMKCELLS"        40  u64      filter blocks
    8   u32      version                 48  4 i64    lowest start of days, of periods; highest of both
    12  u32      partition               80  u32      CRC-32C of the index
    16  u64      records                 84  u32      CRC-32C of the filter
    24  u64      blocks                  88  u32      CRC-32C of the header so far
    32  u64      units

The header is written last, so a file without a header is incomplete.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Cut, Unit, UnitFile, UnitFileFigures
from tallymark_core.library import core
from tallymark_store.fold.file_headers import Header, SpilledFileError
from tallymark_store.fold.units import BLOCK_BYTES, BLOCK_RECORDS, BLOCK_WORDS
from tallymark_store.wal.errors import DamagedError

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

VERSION = 1
# Records of the largest unit: a set of 130,000 entries; larger units stay in memory.
UNIT_RECORDS_MAX = 1 << 16
PIECE_RECORDS = 1 << 18  # records that leave memory together: 24 MiB
_WRITTEN_RECORDS = 1 << 17  # records packed at a time
_CHECKED_BLOCKS = 1 << 12  # blocks checked at a time
_FILTER_BITS = 12  # per unit
_HEADER = Header(b"TMKCELLS", VERSION, "QQQQqqqqII")
_HIGHEST = 2**63 - 1


class SpilledFile:
    """An open file of units.

    Attributes:
        name: the file's name.
        records: the number of its records.
        units: the number of its units.
        file_bytes: the file's length.
        memory_bytes: the memory that its index and filter take.
        row: the file's row in the table for the core.
    """

    def __init__(self, name: str, data: Bytes, partition: int) -> None:
        """Open a file by its bytes, which must stay unchanged and mapped.

        Raises:
            SpilledFileError: the file is damaged, or belongs to another version or partition.
        """
        records, blocks, units, filters, *starts, index_crc, filter_crc = _HEADER.unpack(
            name, data, partition
        )
        index_at = BLOCK_BYTES * (1 + blocks)
        filter_at = index_at + 24 * blocks
        if len(data) != filter_at + 64 * filters or not 0 < records <= blocks * BLOCK_RECORDS or filters < 1:
            raise SpilledFileError(f"file {name} has {len(data)} bytes, but its header gives another length")
        # Copies, because look-ups use index and filter all the time and shouldn't read the disk for them.
        self._index: Ints = np.frombuffer(data[index_at:filter_at].tobytes(), dtype=np.int64).reshape(-1, 3)
        self._filter = np.frombuffer(data[filter_at:].tobytes(), dtype=np.uint64)
        if google_crc32c.value(self._index.tobytes()) != index_crc:
            raise SpilledFileError(f"file {name}: the index is damaged")
        if google_crc32c.value(self._filter.tobytes()) != filter_crc:
            raise SpilledFileError(f"file {name}: the filter is damaged")
        self._data = data  # kept, because addresses point into it
        self.name = name
        self.records: int = records
        self.units: int = units
        self.file_bytes = len(data)
        self.memory_bytes = self._index.nbytes + self._filter.nbytes
        self.row: Ints = np.zeros(UnitFile.WORDS, dtype=np.int64)
        self.row[UnitFile.BLOCKS] = data.ctypes.data + BLOCK_BYTES
        self.row[UnitFile.RECORDS] = records
        self.row[UnitFile.BLOCK_COUNT] = blocks
        self.row[UnitFile.INDEX] = self._index.ctypes.data
        self.row[UnitFile.FILTER] = self._filter.ctypes.data
        self.row[UnitFile.FILTER_LINES] = filters
        self.row[UnitFile.FIRST_START : UnitFile.FIRST_START + 4] = starts
        assert UnitFile.LAST_START == UnitFile.FIRST_START + 2

    def damage(self) -> Iterator[int]:
        """Check the bytes that opening the file didn't check. Yield each damaged block, -1 for sound parts."""
        yield _HEADER.size if self._data[_HEADER.size : BLOCK_BYTES].any() else -1
        for first in range(0, int(self.row[UnitFile.BLOCK_COUNT]), _CHECKED_BLOCKS):
            block = core.unsound_block(self.row, first, first + _CHECKED_BLOCKS)
            yield -1 if block < 0 else BLOCK_BYTES * (1 + block)

    def records_of(self, kind: int) -> tuple[int, int]:
        """Return a range of records that has all units of a kind, and perhaps some others."""
        kinds = self._index[:, 0]
        first = max(int(kinds.searchsorted(kind, side="left")) - 1, 0)
        end = int(kinds.searchsorted(kind, side="right"))
        return first * BLOCK_RECORDS, min(end * BLOCK_RECORDS, self.records)


class SpilledFiles:
    """The files of a partition, the newest first."""

    def __init__(self, partition: int, files: Sequence[SpilledFile] = ()) -> None:
        self.partition = partition
        self.files = list(files)
        self.table: Ints = self._table()

    def _table(self) -> Ints:
        rows = [file.row for file in self.files]
        return np.array(rows, dtype=np.int64).reshape(-1, UnitFile.WORDS)

    @property
    def names(self) -> list[str]:
        """The files' names, the newest first."""
        return [file.name for file in self.files]

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory that filters and indexes take."""
        return sum(file.memory_bytes for file in self.files)

    def add(self, file: SpilledFile) -> None:
        """Add a new file, newer than all others."""
        self.files.insert(0, file)
        self.table = self._table()

    def replace(self, old: Sequence[SpilledFile], new: SpilledFile) -> None:
        """Replace neighbouring files by the file that they were merged into."""
        at = self.files.index(old[0])
        assert self.files[at : at + len(old)] == list(old)
        self.files[at : at + len(old)] = [new]
        self.table = self._table()

    def damaged(self, number: int) -> DamagedError:
        """Return the error for a damaged file."""
        name = self.files[number].name if 0 <= number < len(self.files) else "one of its files of cells"
        return damage(self.partition, name)


class TotalsDamagedError(DamagedError):
    """A file of cells or alert records is damaged. The log may still have the events that were in it."""


def damage(partition: int, name: str) -> TotalsDamagedError:
    """Return the error for a damaged file."""
    return TotalsDamagedError(f"partition {partition}: {name} is damaged", partition=partition)


class Piece:
    """Units that are being spilled: copies of their records, unsorted."""

    def __init__(self, cut: Ints, rows: int, records: int = PIECE_RECORDS) -> None:
        """Make room for `records`. `cut` says which units are cold, `rows` how many rows of cells may have a set."""
        assert len(cut) == Cut.WORDS
        self.cut = cut
        records = max(records, UNIT_RECORDS_MAX)
        self.records: Ints = np.empty((records, Cell.WORDS), dtype=np.int64)
        self.units: Ints = np.empty((records, Unit.WORDS), dtype=np.int64)
        self.entry_rows: Ints = np.empty(
            (records, 2), dtype=np.int64
        )  # for records of sets: the rows of their entries
        self.set_units: Ints = np.zeros(
            rows, dtype=np.int64
        )  # by row of a cell: the number of its unit plus one
        self.record_count = 0
        self.unit_count = 0

    def end_of_slice(self, first: int, records: int) -> int:
        """Return the end of a run of units from `first` on with about `records` records, at least one unit."""
        starts = self.units[: self.unit_count, Unit.FIRST]
        return max(int(starts.searchsorted(starts[first] + records)), first + 1)

    def sorted_records(self) -> Iterator[Ints]:
        """Yield the records in the order of files, in pieces."""
        units = self.units[: self.unit_count]
        order = np.lexsort(
            (units[:, Unit.NAME_START], units[:, Unit.NAME_ACCOUNT].view(np.uint64), units[:, Unit.NAME_KIND])
        )
        out = np.empty((max(_WRITTEN_RECORDS, UNIT_RECORDS_MAX), Cell.WORDS), dtype=np.int64)
        count = np.empty(1, dtype=np.int64)
        at = 0
        while at < self.unit_count:
            at = core.gather_units(units, order, at, self.unit_count, self.records, out, len(out), count)
            yield out[: int(count[0])]


def merged_records(partition: int, files: Sequence[SpilledFile]) -> Iterator[Ints]:
    """Yield the merged records of several files, the newest first, in pieces.

    Raises:
        DamagedError: a file is damaged.
    """
    table = np.array([file.row for file in files], dtype=np.int64)
    cursors = np.zeros(len(files), dtype=np.int64)
    lengths = np.full(len(files), -1, dtype=np.int64)
    checked = np.full(len(files), -1, dtype=np.int64)
    out = np.empty((max(_WRITTEN_RECORDS, UNIT_RECORDS_MAX), Cell.WORDS), dtype=np.int64)
    while True:
        count = core.merge_units(table, len(table), cursors, lengths, checked, out, len(out))
        if count < 0:
            raise damage(partition, "one of the files of cells that are merged")
        if count == 0:
            if (cursors < table[:, UnitFile.RECORDS]).any():
                raise damage(partition, "one of the files of cells that are merged")
            return
        yield out[:count]


def encode(
    partition: int, parts: Iterator[Ints], records_max: int, units_max: int
) -> Iterator[tuple[int, Bytes]]:
    """Yield the buffers of a file of sorted records, each with its place in the file. The header comes last."""
    index: Ints = np.zeros((records_max // BLOCK_RECORDS + 1, 3), dtype=np.int64)
    lines = np.zeros((max(1, -(-units_max * _FILTER_BITS // 512)), 8), dtype=np.uint64)  # of the filter
    figures: Ints = np.zeros(UnitFileFigures.WORDS, dtype=np.int64)
    figures[UnitFileFigures.LAST_KIND] = -1
    figures[UnitFileFigures.FIRST_START : UnitFileFigures.FIRST_START + 2] = _HIGHEST
    figures[UnitFileFigures.LAST_START : UnitFileFigures.LAST_START + 2] = -_HIGHEST - 1
    last: Ints = np.zeros((1, BLOCK_WORDS), dtype=np.int64)  # the block that isn't full yet
    count = 0  # of the records so far
    for records in parts:
        first, used = divmod(count, BLOCK_RECORDS)
        full = (used + len(records)) // BLOCK_RECORDS
        blocks = np.empty((full + 1, BLOCK_WORDS), dtype=np.int64)
        blocks[0] = last[0]
        core.pack_units(records, len(records), blocks, first, figures, index, lines, len(lines))
        count += len(records)
        last = blocks[full:].copy()
        yield BLOCK_BYTES * (1 + first), _raw(blocks[:full])
    block_count, used = divmod(count, BLOCK_RECORDS)
    if used:
        core.seal_last_block(last, block_count, figures)
        block_count += 1
        yield BLOCK_BYTES * block_count, _raw(last)
    index_bytes, filter_bytes = _raw(index[:block_count]), _raw(lines)
    yield BLOCK_BYTES * (1 + block_count), index_bytes
    yield BLOCK_BYTES * (1 + block_count) + len(index_bytes), filter_bytes
    starts = figures[UnitFileFigures.FIRST_START : UnitFileFigures.FIRST_START + 4].tolist()
    checksums = [google_crc32c.value(part.tobytes()) for part in (index_bytes, filter_bytes)]
    header = _HEADER.pack(
        partition, count, block_count, int(figures[UnitFileFigures.UNITS]), len(lines), *starts, *checksums
    )
    yield 0, np.frombuffer(header.ljust(BLOCK_BYTES, b"\0"), dtype=np.uint8)


def _raw(words: npt.NDArray[Any]) -> Bytes:
    return words.reshape(-1).view(np.uint8)


def file_bytes_max(records: int, units: int) -> int:
    """Return the largest size of a file with so many records and units."""
    return (BLOCK_BYTES + 24) * (records // BLOCK_RECORDS + 2) + 64 * (units * _FILTER_BITS // 512 + 1)
