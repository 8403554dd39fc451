"""Reads an archive: opens its files, and finds and decodes the row groups that a query needs.

An `ArchiveReader` belongs to one replica's archive. A query takes a `view` of one manifest on the event loop;
any thread may then read the view, one row group or footer at a time. Files that a merge removes are mapped
beforehand (`map_before_removal`), and stay mapped for as long as an older view exists (`Generation`).

A query decodes little: the manifest's offsets and times select the files, footer statistics select the row
groups, and only the needed columns are decoded. The reader parses each footer once. It keeps the statistics
as small arrays (`FileIndex`), and caches the most recently used footers and small decoded row groups. All
readers of a store share one memory budget (`ReaderMemory`).

Every byte is verified when it is read (`stored_file`), so damage raises `ArchiveDamagedError`, and never
changes a result. Files are read with `pread`, because reading a mapping of a cut file ends the process. A
mapping is read only once its file has lost its name.
"""

from __future__ import annotations

import collections
import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import ByteArray, Disk, DiskError, FileMissingError
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.archive.decoded_columns import DecodedGroup, read_only
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.shared_cache import CacheBudget, SharedCache, file_part_key
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.immutable_files import Fault, FileDamagedError
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import (
    ArchiveDamagedError,
    Columns,
    FileNotLocalError,
    IntArray,
)
from tallymark_store.queries.scan.bucket_plan import overlap_intervals

# The limits for all readers of a store together:
FILES_MAX: Final = 32  # memory-mapped files; mapping a file again takes 0.1 ms
# Row group statistics and block checksums: about 20 KB per file.
INDEXES_MAX_BYTES: Final = by_memory(4 * MIB, 32 * MIB)
# Parsed footers: 1.7 MB for 8 million events. Parsing a footer again takes 1 to 3 ms.
FOOTERS_MAX_BYTES: Final = 256 * 1024 * 1024
# Decoded row groups up to this size are cached, because most of their cost is Parquet's setup for each
# column.
_DECODED_GROUP_BYTES_MAX: Final = 256 * 1024
USES_MAX: Final = 4_096  # the most reads of remote files that are remembered until `pop_used_remote_files`
_CHUNK_BYTES: Final = 850  # the memory of a parsed footer per column and row group
_KEYS: Final = ("metric_uid", "account", "time_ns", "offset")

_TimeBounds = dict[tuple[int, int], tuple[int, int]]  # maps an offset range to its event time range


class FileIndex(NamedTuple):
    """For each row group of a file: the row count, and the inclusive bounds of the sort key's columns."""

    rows: IntArray
    uid_low: npt.NDArray[np.uint64]
    uid_high: npt.NDArray[np.uint64]
    account_low: npt.NDArray[np.uint64]
    account_high: npt.NDArray[np.uint64]
    time_low: IntArray
    time_high: IntArray
    offset_low: IntArray
    offset_high: IntArray
    block_checksums: npt.NDArray[np.uint32]  # for each block of the file, not for each row group

    @property
    def bytes(self) -> int:
        """Return roughly how much memory the index takes."""
        return sum(array.nbytes + 128 for array in self)

    def matching_row_groups(
        self,
        uid: int | None,
        account: int | None,
        starts: IntArray,
        ends: IntArray,
        first: int,
        last: int,
        last_account: int | None = None,
    ) -> list[int]:
        """Return the row groups that may have matching rows; see `archived_rows.Wanted`.

        The caller must already have selected the file by the time range in its manifest entry.
        """
        low, high = account or 0, (account if last_account is None else last_account) or 0
        if len(self.rows) == 1:  # the only group has the file's time range, which matches
            has_metric = uid is None or self.uid_low.item() <= uid <= self.uid_high.item()
            has_account = account is None or (
                self.account_low.item() <= high and low <= self.account_high.item()
            )
            has_offsets = self.offset_low.item() < last and self.offset_high.item() >= first
            return [0] if has_metric and has_account and has_offsets else []
        wanted = (self.offset_low < last) & (self.offset_high >= first)
        if uid is not None:
            wanted &= (self.uid_low <= np.uint64(uid)) & (self.uid_high >= np.uint64(uid))
        if account is not None:
            wanted &= (self.account_low <= np.uint64(high)) & (self.account_high >= np.uint64(low))
        wanted &= overlap_intervals(self.time_low, self.time_high, starts, ends)
        groups: list[int] = np.flatnonzero(wanted).tolist()
        return groups


class MappedFile(StoredFile):
    """An archive file that stays readable after it is removed or renamed."""

    def __init__(self, reader: ArchiveReader, listed: ArchiveFile, local_name: str) -> None:
        """Map the file. Raises DiskError."""
        super().__init__(reader.disk, reader.partition, listed, local_name)
        self._reader = weakref.ref(reader)
        with contextlib.closing(self._open_by_name()) as file:
            self._mapping = file.map()
        if len(self._mapping) != self.size:
            raise self._wrong_size(len(self._mapping))

    def damage(
        self, reason: str = "a checksum doesn't match", position: int = -1, fault: Fault = Fault.CORRUPT
    ) -> ArchiveDamagedError:
        """Return the error for damage in this file."""
        error = super().damage(reason, position, fault)
        error.reader = self._reader()
        return error

    @contextlib.contextmanager
    def decoding(self) -> Iterator[None]:
        """As `StoredFile.decoding`, but a lack of memory is an UnavailableError."""
        try:
            with super().decoding():
                yield
        except (MemoryError, pa.ArrowCapacityError) as error:
            raise UnavailableError(
                f"not enough memory to read the archive's file {self.name}: {error}"
            ) from error

    def read(self, position: int, length: int) -> ByteArray:
        """See `ImmutableFile.read`."""
        try:
            return super().read(position, length)
        except FileDamagedError as error:
            if error.fault is not Fault.MISSING:
                raise
        return self._mapping[position : position + length].copy()


class ReaderMemory:
    """The memory budgets that all readers of a store share.

    Args:
        footers_bytes: the budget for parsed footers, at most `FOOTERS_MAX_BYTES`, which is also the default.
            Decoded row groups get an additional eighth of it.
    """

    def __init__(self, footers_bytes: int | None = None) -> None:
        self.files = CacheBudget(FILES_MAX)
        self.indexes = CacheBudget(INDEXES_MAX_BYTES)
        self.footers, self.decoded = CacheBudget(0), CacheBudget(0)
        self.set_budget(footers_bytes)

    def set_budget(self, footers_bytes: int | None) -> None:
        """Change the budget. The caches shrink when their next entry is added."""
        size_max = FOOTERS_MAX_BYTES if footers_bytes is None else min(footers_bytes, FOOTERS_MAX_BYTES)
        self.footers.size_max, self.decoded.size_max = size_max, size_max // 8

    @property
    def memory_bytes(self) -> int:
        """The memory of the cached indexes, footers and row groups."""
        return self.indexes.size + self.footers.size + self.decoded.size


class Generation:
    """The period in which one manifest is current. Its views keep later-removed files memory-mapped."""

    def __init__(self) -> None:
        self.kept: dict[str, MappedFile] = {}  # by name: the files removed at the end of this generation
        self.next: Generation | None = None

    def find(self, name: str) -> MappedFile | None:
        """Return the mapping of a file that was removed in this generation or a later one."""
        at: Generation | None = self
        while at is not None:
            if name in at.kept:
                return at.kept[name]
            at = at.next
        return None


class ArchiveReader:
    """Opens the files of one replica's archive, and caches their footers.

    `memory` is shared with the other readers of its store; None: the reader has its own.
    """

    def __init__(self, disk: Disk, partition: int, memory: ReaderMemory | None = None) -> None:
        self.partition = partition
        self.disk = disk
        self.generation = Generation()
        self._time_bounds: tuple[Manifest | None, _TimeBounds] = None, {}
        # The current manifest's remote files, by name. An older view may still list such a file as local.
        self._remote_files: dict[str, ArchiveFile] = {}
        self._used: collections.deque[str] = collections.deque(maxlen=USES_MAX)
        memory = memory or ReaderMemory()
        self._mapped: SharedCache[MappedFile] = SharedCache(memory.files)
        self._indexes: SharedCache[FileIndex] = SharedCache(memory.indexes)
        self._footers: SharedCache[pq.FileMetaData] = SharedCache(memory.footers)
        self._decoded: SharedCache[DecodedGroup] = SharedCache(memory.decoded)

    def time_bounds_of(self, manifest: Manifest) -> _TimeBounds:
        """Return the cache of `time_bounds` results that all views of a manifest share.

        Every query needs these bounds, and the number of files grows with every month.
        """
        if self._time_bounds[0] is not manifest:
            self._time_bounds = manifest, {}
        return self._time_bounds[1]

    def map_before_removal(self, files: Sequence[ArchiveFile]) -> None:
        """Memory-map files before their removal, for all views made before the next `switch_manifest`.

        A damaged file is skipped. Raises UnavailableError if a file can't be opened.
        """
        for listed in files:
            found = self._mapped.get(listed.name)
            if found is None:
                if listed.is_remote:
                    continue  # a query that needs the file will fetch it
                # Bypass the cache, so that a file about to be removed doesn't evict files in use.
                try:
                    found = self._map_uncached(listed, self.generation)
                except ArchiveDamagedError:
                    continue  # a query that needs the file begins again with the new manifest
            self.generation.kept[listed.name] = found

    def switch_manifest(self, manifest: Manifest) -> None:
        """Start a new manifest's generation, and drop the cache entries of files that it doesn't list."""
        self.generation.next = Generation()
        self.generation = self.generation.next
        self._remote_files = {listed.name: listed for listed in manifest.files if listed.is_remote}
        kept = {listed.name for listed in manifest.files}
        for cache in (self._mapped, self._indexes, self._footers, self._decoded):
            cache.drop_all_except(kept)  # this also removes erased events from memory

    def pop_used_remote_files(self) -> list[str]:
        """Return the local names of the remote files read since the last call, in order of use."""
        return [self._used.popleft() for _ in range(len(self._used))]

    # ------------------------------------------------------------ in any thread

    def release(self, name: str) -> None:
        """Drop a file's cached mapping. It is unmapped once no running query reads it."""
        self._mapped.drop([name])

    def map(self, listed: ArchiveFile, generation: Generation) -> MappedFile:
        """Return a mapped file for a view of the given generation.

        Raises:
            FileNotLocalError: the file is in remote storage only.
            ArchiveDamagedError: the file is missing, or has another length.
            UnavailableError: the file can't be opened.
        """
        now = self._remote_files.get(listed.name, listed)
        if now.is_remote:
            self._used.append(now.local_name)
        found = self._mapped.get(listed.name)
        if found is None:
            found = self._map_uncached(listed, generation)
            if generation.find(listed.name) is not found:
                self._mapped.put(listed.name, found, 1)
        return found

    def _map_uncached(self, listed: ArchiveFile, generation: Generation) -> MappedFile:
        """Map a file without using the cache."""
        try:
            return self._map_by_current_name(listed)
        except FileMissingError as error:
            found = generation.find(listed.name)
            if found is not None:
                return found
            now = self._remote_files.get(listed.name, listed)
            if now.is_remote:
                raise FileNotLocalError(
                    f"partition {self.partition}: the archive's file {listed.name} is in remote storage: "
                    "try again",
                    now,
                ) from error
            missing = StoredFile(self.disk, self.partition, listed).damage(
                "it is missing", fault=Fault.MISSING
            )
            missing.reader = self
            raise missing from error
        except DiskError as error:
            raise UnavailableError(
                f"partition {self.partition}: its archive can't be read: {error}"
            ) from error

    def _map_by_current_name(self, listed: ArchiveFile) -> MappedFile:
        """Map a file by its current name, which changes when the file is uploaded."""
        try:
            return MappedFile(self, listed, listed.local_name)
        except FileMissingError:
            remote = self._remote_files.get(listed.name)
            if remote is None or listed.is_remote:
                raise
            return MappedFile(self, listed, remote.local_name)

    def index(self, file: MappedFile) -> FileIndex:
        """Return the index of a file's row groups. Raises ArchiveDamagedError."""
        found = self._indexes.get(file.name)
        if found is not None:
            return found
        footer = self.footer(file)
        with file.decoding():
            found = _build_file_index(footer, file.block_checksums(footer))
        if int(found.rows.sum()) != file.listed.rows:
            raise file.damage("its footer's row count doesn't match the manifest")
        self._indexes.put(file.name, found, found.bytes)
        return found

    def footer(self, file: MappedFile) -> pq.FileMetaData:
        """Return a file's footer, verified and parsed. Raises ArchiveDamagedError."""
        found = self._footers.get(file.name)
        if found is None:
            found = file.footer()
            self._footers.put(file.name, found, found.num_row_groups * found.num_columns * _CHUNK_BYTES)
        return found

    def read_row_group(
        self, groups: RowGroups, group: int, names: Sequence[str], *, keeps: bool
    ) -> DecodedGroup:
        """Return a row group with at least the named columns. `keeps` caches it regardless of its size.

        Raises ArchiveDamagedError.
        """
        listed = groups.file.listed
        key = file_part_key(listed.name, group)
        decoded = self._decoded.get(key) or DecodedGroup(int(groups.index.rows[group]))
        lacking = [name for name in names if name not in decoded.numbers]
        if not lacking:
            return decoded
        with groups.file.decoding():
            table = groups.parquet_file().read_row_group(group, columns=lacking, use_threads=False)
            if table.num_rows != decoded.rows or table.num_columns != len(lacking):
                raise ValueError(
                    f"it has {table.num_rows} rows in {table.num_columns} of {len(lacking)} columns"
                )
            decoded.add(table)
        size = decoded.bytes
        if keeps or size <= _DECODED_GROUP_BYTES_MAX or key in self._decoded:
            self._decoded.put(key, decoded, size)
        return decoded


class RowGroups:
    """The row groups of a file, for one query. Its methods raise ArchiveDamagedError."""

    def __init__(self, reader: ArchiveReader, file: MappedFile) -> None:
        self.file = file
        self.index = reader.index(file)
        self.partition = reader.partition
        self._reader = reader
        self._parquet_file: pq.ParquetFile | None = None

    def parquet_file(self) -> pq.ParquetFile:
        """Return the Parquet file, opening it on first use."""
        if self._parquet_file is None:
            self._parquet_file = self.file.parquet_file(
                self._reader.footer(self.file), self.index.block_checksums.data
            )
        return self._parquet_file

    def decoded(self, group: int, names: Sequence[str], *, keeps: bool = False) -> DecodedGroup:
        """See `ArchiveReader.read_row_group`."""
        return self._reader.read_row_group(self, group, names, keeps=keeps)

    def columns(self, group: int, names: Sequence[str], *, has_uids: bool) -> Columns:
        """Return a row group as arrays for the core. A constant uid or account column isn't decoded."""
        index, wanted = self.index, ["time_ns", "offset", *names]
        uid = account = None
        if index.uid_low[group] == index.uid_high[group]:
            uid = index.uid_low[group : group + 1].view(np.int64)
        elif has_uids:
            wanted.append("metric_uid")
        if index.account_low[group] == index.account_high[group]:
            account = index.account_low[group : group + 1].view(np.int64)
        else:
            wanted.append("account")
        columns = self.decoded(group, wanted).columns(wanted, uid, account)
        return columns._replace(clean_below=self.file.listed.clean_below)


def _build_file_index(footer: pq.FileMetaData, block_checksums: list[int]) -> FileIndex:
    column_indexes = {footer.schema.column(at).path: at for at in range(footer.num_columns)}
    rows, bounds = [], []
    for number in range(footer.num_row_groups):
        group = footer.row_group(number)
        rows.append(group.num_rows)
        found: list[int] = []
        for name in _KEYS:
            statistics = group.column(column_indexes[name]).statistics
            if statistics is None or not statistics.has_min_max:
                raise ValueError(f"row group {number} has no statistics for {name}")
            found += (statistics.min, statistics.max)
        bounds.append(found)
    columns = [[row[at] for row in bounds] for at in range(2 * len(_KEYS))]
    ids = [read_only(np.array(values, np.uint64)) for values in columns[:4]]
    time_low, time_high, offset_low, offset_high = (np.array(values, np.int64) for values in columns[4:])
    return FileIndex(
        np.array(rows, np.int64),
        ids[0],
        ids[1],
        ids[2],
        ids[3],
        time_low,
        time_high,
        offset_low,
        offset_high,
        np.array(block_checksums, np.uint32),
    )


class OpenedFiles:
    """The files that a query has selected. Each is mapped only when it is used.

    Few files are therefore open at a time, and none is opened on the event loop.
    """

    def __init__(self, reader: ArchiveReader, generation: Generation, files: list[ArchiveFile]) -> None:
        self._reader = reader
        self._generation = generation
        self._files = files

    def __len__(self) -> int:
        return len(self._files)

    def open(self, file_index: int) -> RowGroups:
        """Return the row groups of a file. Raises like `ArchiveReader.map` and `ArchiveReader.index`."""
        return RowGroups(self._reader, self._reader.map(self._files[file_index], self._generation))
