"""Cell files, which hold spilled cell groups: opening, listing, writing and merging them.

Files are read in place, from a mapping. `checkpoints.spilled_files` writes the buffers of a new file to disk,
and `checkpoints` keeps a file for as long as anything needs it.

A file's header::

    0   8 bytes  magic "TMKCELLS"        40  u64      filter blocks
    8   u32      version                 48  4 i64    lowest start of days, of periods; highest of both
    12  u32      partition               80  u32      CRC-32C of the index
    16  u64      records                 84  u32      CRC-32C of the filter
    24  u64      blocks                  88  u32      CRC-32C of the header so far
    32  u64      cell groups              92  i64      the salt of the blocks' checksums

Each file has its own salt, so a block of an earlier file of the month fails its checksum. The salt is 0
before rules version 14. The header is written last, so a file without a header is incomplete.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
import struct
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, CellFileStats, CellFileView, CellGroup, Cutoff
from tallymark_core.library import core
from tallymark_runtime.disk import File, mappings
from tallymark_runtime.system.memory import by_memory
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES, BLOCK_RECORDS, BLOCK_WORDS
from tallymark_store.fold.files.cell_months import UNSORTED
from tallymark_store.fold.files.file_headers import Header
from tallymark_store.immutable_files import Fault, FileDamagedError, ImmutableFile

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

VERSION = 1
# The most records that a spilled cell group can have: enough for a set of about 130,000 entries.
GROUP_RECORDS_MAX = 1 << 16
BATCH_RECORDS = 1 << 18  # records per spill batch: 24 MiB
_WRITTEN_RECORDS = by_memory(1 << 16, 1 << 17)  # records packed at a time
_CHECKED_BLOCKS = 1 << 12  # blocks checked at a time
_FILTER_BITS = 12  # bits of the file's filter for each cell group
_HEADER = Header(b"TMKCELLS", VERSION, "QQQQqqqqII")
_HIGHEST = 2**63 - 1
_SALT = struct.Struct("<q")
# The only block of a file that isn't mapped. It fails every check, so each lookup finds the file damaged.
_NO_BLOCK: Bytes = np.zeros(BLOCK_BYTES, dtype=np.uint8)
_TABLES = [CellFileView.INDEX, CellFileView.FILTER]


class SpilledFile(ImmutableFile):
    """A cell file. Until `open` has mapped it, every lookup in its range finds it damaged.

    A file starts **cold**: it uses no memory, and none of its pages has been touched. `warm_up` makes it
    **warm**.

    Attributes:
        data: its mapped bytes.
        records: the number of its records.
        groups: the number of its cell groups.
        month: the month key of its cell groups (`cell_months`), or `UNSORTED` if they have several keys.
        memory_bytes: the memory that its index and filter take.
        row: the file's row in the table for the core. After `open` or `close`, the table must be built again.
        failures: one word, which the core sets when it finds damage in this file.
    """

    HEAD_BYTES = _HEADER.size + _SALT.size

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "old totals"

    def _parse_head(self, head: bytes) -> int:
        records, blocks, groups, filters, *starts, index_crc, filter_crc = _HEADER.unpack(self, head)
        if len(head) != self.HEAD_BYTES or blocks != -(-records // BLOCK_RECORDS) or not blocks * filters:
            raise self.damage("its header's counts are impossible", 0)
        index_at = BLOCK_BYTES * (1 + blocks)
        filter_at = index_at + 24 * blocks
        size: int = filter_at + 64 * filters
        self.records: int = records
        self.groups: int = groups
        self.failures: Ints = np.zeros(1, dtype=np.int64)
        # The start, end and checksum of the index and of the filter.
        self._tables = (index_at, filter_at, index_crc), (filter_at, size, filter_crc)
        # The memory that the core may still read: mappings, and copies of the index and the filter.
        self._copies: list[list[Bytes]] = []
        self._starts: list[tuple[int, int]] = [(starts[0], starts[2]), (starts[1], starts[3])]
        keys = {
            cell_months.key_of(is_period, start)
            for is_period, (first, last) in enumerate(self._starts)
            for start in (first, last)
            if first <= last
        }
        self.month = keys.pop() if len(keys) == 1 else UNSORTED
        self.row: Ints = np.zeros(CellFileView.WORDS, dtype=np.int64)
        self.row[CellFileView.RECORDS] = records
        self.row[CellFileView.FILTER_LINES] = filters
        self.row[CellFileView.FIRST_START : CellFileView.FIRST_START + 4] = starts
        assert CellFileView.LAST_START == CellFileView.FIRST_START + 2
        (self.row[CellFileView.SALT],) = _SALT.unpack_from(head, _HEADER.size)
        self.row[CellFileView.FAILURES] = self.failures.ctypes.data
        if self.month != UNSORTED:
            is_period, start, end = cell_months.decode_month_key(self.month)
            # MONTH_KIND is 1 for days and 2 for periods. It stays 0 in an unsorted file.
            self.row[[CellFileView.MONTH_KIND, CellFileView.MONTH_START, CellFileView.MONTH_END]] = (
                is_period + 1,
                start,
                end,
            )
        self.close()
        return size

    @property
    def is_salted(self) -> bool:
        """Whether a block of another file would fail its checksum in this file."""
        return bool(self.row[CellFileView.SALT])

    @property
    def is_open(self) -> bool:
        """Whether the file is mapped."""
        return self.data is not _NO_BLOCK

    def _attach(self, file: File, *, has_head: bool) -> None:
        if has_head or self.is_salted:
            data = file.map()
            self._copies.append([data])
            self._use(data, BLOCK_BYTES, -(-self.records // BLOCK_RECORDS), self._tables[0][0])

    def is_readable_despite(self, error: FileDamagedError) -> bool:
        """Return whether lookups stay safe. Without a salt, another file's blocks pass their checks."""
        return super().is_readable_despite(error) and (self.is_salted or error.fault is not Fault.FOREIGN)

    def close(self) -> None:
        """Stop reading the file."""
        self._use(_NO_BLOCK, 0, 0, 0)

    def _use(self, data: Bytes, blocks_at: int, block_count: int, index_at: int) -> None:
        row = self.row.copy()  # a thread may be using the present row
        row[CellFileView.BLOCKS] = data.ctypes.data + blocks_at
        row[CellFileView.BLOCK_COUNT] = block_count
        row[_TABLES] = data.ctypes.data + index_at, 0
        self.data, self.row, self.memory_bytes = data, row, 0

    @property
    def is_warm(self) -> bool:
        """Whether the index and filter are in memory, so that most lookups of absent groups read no block."""
        return bool(self.memory_bytes)

    @property
    def mapped_index(self) -> Bytes:
        """The index in the file, which lookups read while the file is cold."""
        start, end, _ = self._tables[0]
        return self.data[start:end]

    def warm_up(self) -> None:
        """Copy the index and the filter to memory. Any thread may call this.

        Call `SpilledFiles.use_warm_index` next. Raises FileDamagedError.
        """
        if self.is_warm or not self.is_open:
            return
        tables = self.data[self._tables[0][0] :]
        mappings.load_pages([tables])
        copies = [self.data[start:end].copy() for start, end, _ in self._tables]
        mappings.release_pages(tables)
        if [google_crc32c.value(one.tobytes()) for one in copies] != [crc for _, _, crc in self._tables]:
            raise self.damage(position=self._tables[0][0])
        # Append, because two threads may race here and the core may use either thread's copies.
        self._copies.append(copies)
        self.row[[CellFileView.INDEX, CellFileView.FILTER]] = [one.ctypes.data for one in copies]
        self.memory_bytes = len(tables)

    def cold_copy(self) -> SpilledFile:
        """Return a cold copy of this object.

        This object stays unchanged, because a thread may still use its index and filter.
        """
        mappings.release_pages(self.data)
        cold = copy.copy(self)
        cold.memory_bytes, cold._copies, cold.row = 0, [[self.data]], self.row.copy()
        cold.row[[CellFileView.INDEX, CellFileView.FILTER]] = self.data.ctypes.data + self._tables[0][0], 0
        return cold

    def _check_blocks(self) -> None:
        # The check has a mapping of its own, because this object's mapping may be of a replaced file.
        own = copy.copy(self)
        own._copies = []
        own.open()
        if own.data[self.HEAD_BYTES : BLOCK_BYTES].any():
            raise self.damage(position=self.HEAD_BYTES)
        for first in range(0, int(own.row[CellFileView.BLOCK_COUNT]), _CHECKED_BLOCKS):
            block = core.find_damaged_block(own.row, first, first + _CHECKED_BLOCKS)
            if block >= 0:
                raise self.damage(position=BLOCK_BYTES * (1 + block))
        for start, end, crc in self._tables:
            if google_crc32c.value(self.read(start, end - start)) != crc:
                raise self.damage(position=start)

    def may_have(self, is_period: int, first: int, end: int) -> bool:
        """Return whether the file may have days (or periods, if `is_period`) that start in [first, end)."""
        lowest, highest = self._starts[is_period]
        return lowest < end and first <= highest and lowest <= highest

    def record_range(self, kind: int, first_account: int = 0) -> tuple[int, int]:
        """Return the range of a `day_kind` or `period_kind`, from an account on. Raises DamagedError."""
        first = core.first_record_of_kind(self.row, kind, first_account)
        end = core.first_record_of_kind(self.row, kind + 1, 0)
        if first < 0 or end < 0:
            raise self.failed_read()
        return first, end

    def failed_read(self) -> FileDamagedError:
        """Return the error for a read by the core that has failed."""
        return self.damage() if self.is_open else self.damage("it is missing, cut or another file")


class SpilledFiles:
    """A partition's cell files. If several files contain a cell group, the first has the newest copy.

    The list begins with single-month files in the order of their month keys. The first file that breaks this
    order and all files after it are **unsorted**: they are older than the others, and every lookup tries them
    all. Only earlier releases wrote such files.

    Attributes:
        table: a row for each file, for the core.
        memory_bytes: the memory used by filters and indexes.
        month_files_max: the highest number of files of one month key.
    """

    def __init__(self, partition: int, files: Sequence[SpilledFile] = ()) -> None:
        self.partition = partition
        self._set_files(list(files))

    def _set_files(self, files: list[SpilledFile]) -> None:
        keys: list[int] = []  # the month keys of the sorted files
        for file in files:
            if file.month == UNSORTED or (keys and file.month < keys[-1]):
                break
            keys.append(file.month)
        self.files, self._keys = files, keys
        self.table: Ints = np.array([file.row for file in files], dtype=np.int64).reshape(
            -1, CellFileView.WORDS
        )
        self.table[len(keys) :, CellFileView.MONTH_KIND] = 0
        self.memory_bytes = sum(file.memory_bytes for file in files)
        self.month_files_max = max(Counter(keys).values(), default=0)

    @property
    def names(self) -> list[str]:
        """The files' names, in their order."""
        return [file.name for file in self.files]

    @property
    def unsorted(self) -> list[SpilledFile]:
        """The unsorted files, the newest first."""
        return self.files[len(self._keys) :]

    def by_month(self) -> dict[int, list[SpilledFile]]:
        """Return the sorted files by month key, the newest first."""
        files = self.files[: len(self._keys)]
        return {key: list(same) for key, same in itertools.groupby(files, lambda file: file.month)}

    def overlapping(self, is_period: int, first: int, end: int) -> list[int]:
        """Return the indexes of the files that may have days (or periods) that start in [first, end)."""
        if not self.files or first >= end:
            return []
        low = bisect_left(self._keys, cell_months.key_of(is_period, first))
        high = bisect_right(self._keys, cell_months.key_of(is_period, end - 1))
        numbers = itertools.chain(range(low, high), range(len(self._keys), len(self.files)))
        return [number for number in numbers if self.files[number].may_have(is_period, first, end)]

    def latest_starts(self) -> tuple[int, int, int]:
        """Return bounds for the latest start of a day, a period and a billing month in any file."""
        firsts, lasts = (
            self.table[:, column : column + 2]
            for column in (CellFileView.FIRST_START, CellFileView.LAST_START)
        )
        own = lasts[firsts[:, 1] < cell_months.OWN_MONTHS_END, 1]
        own = np.where(own < cell_months.OWN_MONTHS_END, own & _HIGHEST, _HIGHEST)
        return int(lasts[:, 0].max(initial=-1)), int(lasts[:, 1].max(initial=-1)), int(own.max(initial=-1))

    def may_have(self, is_period: int, first: int, end: int) -> bool:
        """Return whether any file may have days, or periods, that start in [first, end)."""
        return bool(self.overlapping(is_period, first, end))

    def use_warm_index(self, file: SpilledFile) -> None:
        """Make lookups use the index and filter that `warm_up` copied, if the file is still listed."""
        if file in self.files:
            self.table[self.files.index(file), _TABLES] = file.row[_TABLES]
            self.memory_bytes = sum(one.memory_bytes for one in self.files)

    def add(self, file: SpilledFile) -> None:
        """Add a new file, newer than all others."""
        at = 0 if file.month == UNSORTED else bisect_left(self._keys, file.month)
        self._set_files([*self.files[:at], file, *self.files[at:]])

    def replace(self, old: Sequence[SpilledFile], new: Sequence[SpilledFile]) -> None:
        """Replace adjacent files with new files that contain the same cell groups.

        If all unsorted files are replaced, the whole list is sorted by month key.
        """
        at = self.files.index(old[0])
        assert self.files[at : at + len(old)] == list(old)
        files = [*self.files[:at], *new, *self.files[at + len(old) :]]
        if list(old) == self.unsorted:
            files.sort(key=lambda file: file.month)
        self._set_files(files)

    def damaged(self, number: int = 0) -> FileDamagedError:
        """Return the error for the file in which the core has just found damage; see `_found_damage`."""
        return _found_damage(self.files, number)


def _found_damage(files: Sequence[SpilledFile], number: int = 0) -> FileDamagedError:
    """Return the error for the file that the core has flagged, or else for the file with this index."""
    found = next((file for file in files if file.failures[0]), files[max(number, 0)])
    for file in files:
        file.failures[0] = 0
    return found.failed_read()


class SpillBatch:
    """A batch of cell groups that is being spilled: unsorted copies of their records."""

    def __init__(self, cut: Ints, rows: int, records: int = BATCH_RECORDS) -> None:
        """Allocate space for `records` records.

        `cut` is the cutoff that selects the cold groups. `rows` is the number of cell rows that may have a
        set.
        """
        assert len(cut) == Cutoff.WORDS
        self.cut = cut
        records = max(records, GROUP_RECORDS_MAX)
        self.records: Ints = np.empty((records, Cell.WORDS), dtype=np.int64)
        self.groups: Ints = np.empty((records, CellGroup.WORDS), dtype=np.int64)
        # For each record of a set: the in-memory rows of its two entries.
        self.entry_rows: Ints = np.empty((records, 2), dtype=np.int64)
        # By cell row: one plus the index of the cell's group in this batch.
        self.set_groups: Ints = np.zeros(rows, dtype=np.int64)
        self.record_count = 0
        self.group_count = 0

    def end_of_slice(self, first: int, records: int) -> int:
        """Return the end index of the cell groups from `first` on that have about `records` records in all.

        The range has at least one cell group.
        """
        starts = self.groups[: self.group_count, CellGroup.FIRST]
        return max(int(starts.searchsorted(starts[first] + records)), first + 1)

    def months(self) -> list[Ints]:
        """Return the cell groups, split by month key."""
        groups = self.groups[: self.group_count]
        keys = cell_months.keys_of(groups[:, CellGroup.NAME_KIND] & 1, groups[:, CellGroup.NAME_START])
        order = np.argsort(keys, kind="stable")
        return np.split(groups[order], np.flatnonzero(np.diff(keys[order])) + 1)

    def sorted_records(self, groups: Ints | None = None) -> Iterator[Ints]:
        """Yield the records of these cell groups (by default, of all) in file order and in batches."""
        if groups is None:
            groups = self.groups[: self.group_count]
        order = np.lexsort(
            (
                groups[:, CellGroup.NAME_START],
                groups[:, CellGroup.NAME_ACCOUNT].view(np.uint64),
                groups[:, CellGroup.NAME_KIND],
            )
        )
        out = np.empty((max(_WRITTEN_RECORDS, GROUP_RECORDS_MAX), Cell.WORDS), dtype=np.int64)
        count = np.empty(1, dtype=np.int64)
        at = 0
        while at < len(groups):
            at = core.gather_groups(groups, order, at, len(groups), self.records, out, len(out), count)
            yield out[: int(count[0])]


def merged_records(files: Sequence[SpilledFile]) -> Iterator[Ints]:
    """Merge files, given newest first, and yield their records in batches.

    Raises:
        DamagedError: a file is damaged.
    """
    table = np.array([file.row for file in files], dtype=np.int64)
    cursors = np.zeros(len(files), dtype=np.int64)
    lengths = np.full(len(files), -1, dtype=np.int64)
    checked = np.full(len(files), -1, dtype=np.int64)
    out = np.empty((max(_WRITTEN_RECORDS, GROUP_RECORDS_MAX), Cell.WORDS), dtype=np.int64)
    while True:
        count = core.merge_groups(table, len(table), cursors, lengths, checked, out, len(out))
        if count < 0:
            raise _found_damage(files)
        if count == 0:
            if (cursors < table[:, CellFileView.RECORDS]).any():
                raise _found_damage(files)
            return
        yield out[:count]


def salt_of(partition: int, name: str) -> int:
    """Return the salt for a new file. No two files of a cluster have the same partition and name."""
    digest = hashlib.blake2b(f"{partition}/{name}".encode(), digest_size=_SALT.size).digest()
    return int(_SALT.unpack(digest)[0]) | 1


def encode(
    partition: int, parts: Iterator[Ints], records_max: int, groups_max: int, salt: int = 0
) -> Iterator[tuple[int, Bytes]]:
    """Yield each buffer of a new file of sorted records, with the buffer's file position.

    The header comes last.
    """
    index: Ints = np.zeros((records_max // BLOCK_RECORDS + 1, 3), dtype=np.int64)
    # The filter's cache lines.
    lines = np.zeros((max(1, -(-groups_max * _FILTER_BITS // 512)), 8), dtype=np.uint64)
    figures: Ints = np.zeros(CellFileStats.WORDS, dtype=np.int64)
    figures[CellFileStats.LAST_KIND] = -1
    figures[CellFileStats.SALT] = salt
    figures[CellFileStats.FIRST_START : CellFileStats.FIRST_START + 2] = _HIGHEST
    figures[CellFileStats.LAST_START : CellFileStats.LAST_START + 2] = -_HIGHEST - 1
    last: Ints = np.zeros((1, BLOCK_WORDS), dtype=np.int64)  # the block that isn't full yet
    count = 0  # records packed so far
    for records in parts:
        first, used = divmod(count, BLOCK_RECORDS)
        full = (used + len(records)) // BLOCK_RECORDS
        blocks = np.empty((full + 1, BLOCK_WORDS), dtype=np.int64)
        blocks[0] = last[0]
        core.pack_groups(records, len(records), blocks, first, figures, index, lines, len(lines))
        count += len(records)
        last = blocks[full:].copy()
        yield BLOCK_BYTES * (1 + first), _as_byte_array(blocks[:full])
    block_count, used = divmod(count, BLOCK_RECORDS)
    if used:
        core.finish_last_block(last, block_count, figures)
        block_count += 1
        yield BLOCK_BYTES * block_count, _as_byte_array(last)
    index_bytes, filter_bytes = _as_byte_array(index[:block_count]), _as_byte_array(lines)
    yield BLOCK_BYTES * (1 + block_count), index_bytes
    yield BLOCK_BYTES * (1 + block_count) + len(index_bytes), filter_bytes
    starts = figures[CellFileStats.FIRST_START : CellFileStats.FIRST_START + 4].tolist()
    checksums = [google_crc32c.value(part.tobytes()) for part in (index_bytes, filter_bytes)]
    header = _HEADER.pack(
        partition, count, block_count, int(figures[CellFileStats.GROUPS]), len(lines), *starts, *checksums
    )
    yield 0, np.frombuffer((header + _SALT.pack(salt)).ljust(BLOCK_BYTES, b"\0"), dtype=np.uint8)


def _as_byte_array(words: npt.NDArray[Any]) -> Bytes:
    return words.reshape(-1).view(np.uint8)


def file_bytes_max(records: int, groups: int) -> int:
    """Return an upper bound for the size of a file with this many records and cell groups."""
    return (BLOCK_BYTES + 24) * (records // BLOCK_RECORDS + 2) + 64 * (groups * _FILTER_BITS // 512 + 1)
