"""Merges several sorted files with adjacent offset ranges into one, in bounded memory.

The merge loads one row group of each file. It takes the rows that sort before all unread rows, sorts them and
writes them. Memory therefore holds at most one row group per file and a part of the output, however large the
files are. All checksums are verified before anything is read.

For typical events, most columns have the same value in every row: a single metric, a single partition, NULL
for unused features. Columns whose statistics show them to be constant aren't read, and constant columns
aren't sorted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.library import NO_MEMORY, core
from tallymark_runtime.disk import Disk
from tallymark_store.archive.event_columns import SORT_KEY, file_schema
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.manifest import ArchiveError, file_name
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import (
    ROW_GROUP_BYTES,
    ROW_GROUP_ROWS,
    FileWriter,
    Written,
    compact_dictionaries,
    offsets_metadata,
    open_file,
)
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.queries.scan.archived_files import ArchiveFile

_WAITING_MAX: Final = 64  # when this many pieces are buffered, they are concatenated

_REPEATED_MAX: Final = 64  # the most cached constant arrays
# In each pair, the first column is NULL wherever the second column is NULL.
_TOGETHER: Final = (("id", "id_kind"), ("value_text", "value_kind"))

Key = tuple[int, ...]
Ints = npt.NDArray[np.int64]
Constants = dict[str, object]  # the value of each constant column; None: NULL


class Piece(NamedTuple):
    """A table of rows, and which of its columns are constant."""

    table: pa.Table
    constants: Constants

    def slice_rows(self, first: int, count: int) -> Piece:
        """Return a slice of the rows, with unused dictionary entries removed."""
        return Piece(compact_dictionaries(self.table.slice(first, count)), self.constants)


class _ConstantArrays:
    """Creates and caches arrays that repeat one value."""

    def __init__(self) -> None:
        self._made: dict[tuple[str, object], pa.Array] = {}

    def array(self, name: str, value: object, rows: int) -> pa.Array:
        """Return a column of `rows` rows that all have `value`."""
        made = self._made.get((name, value))
        if made is None or len(made) < rows:
            if len(self._made) >= _REPEATED_MAX:
                self._made.clear()
            # The first array is only as long as requested. A later request for more rows indicates large
            # files, so that array gets the length of a whole row group.
            length = rows if made is None else max(rows, ROW_GROUP_ROWS)
            made = self._made[name, value] = _constant_array(file_schema().field(name).type, value, length)
        return made.slice(0, rows)

    def table(
        self, columns: Mapping[str, pa.Array | pa.ChunkedArray], constants: Constants, rows: int
    ) -> pa.Table:
        """Return a table with the file's full schema, from the columns that were read and the constants."""
        arrays = [
            columns[name] if name in columns else self.array(name, constants[name], rows)
            for name in file_schema().names
        ]
        return pa.Table.from_arrays(arrays, schema=file_schema())


def _constant_array(kind: pa.DataType, value: object, rows: int) -> pa.Array:
    if not pa.types.is_dictionary(kind):
        return pa.nulls(rows, kind) if value is None else pa.repeat(pa.scalar(value, kind), rows)
    words = pa.array([] if value is None else [value], kind.value_type)
    if value is None:
        return pa.DictionaryArray.from_arrays(pa.nulls(rows, kind.index_type), words)
    return pa.DictionaryArray.from_arrays(pa.repeat(pa.scalar(0, kind.index_type), rows), words)


def _constants_by_statistics(footer: pq.FileMetaData, number: int) -> Constants:
    """Return the columns of a row group that its statistics show to be constant."""
    group = footer.row_group(number)
    found: Constants = {}
    for index in range(group.num_columns):
        column = group.column(index)
        statistics = column.statistics
        if statistics is None or not statistics.has_null_count:
            continue
        if statistics.null_count == group.num_rows:
            found[column.path_in_schema] = None
        elif statistics.null_count == 0 and statistics.has_min_max and statistics.min == statistics.max:
            found[column.path_in_schema] = statistics.min
    for name, other in _TOGETHER:
        if other in found and found[other] is None:
            found[name] = None
    return found


def _evident_constants(table: pa.Table) -> Constants:
    """Return the columns that are evidently constant: all NULL, or with a one-entry dictionary."""
    found: Constants = {}
    for name, column in zip(table.column_names, table.columns, strict=True):
        if column.null_count == len(column):
            found[name] = None
        elif column.null_count == 0 and column.num_chunks == 1 and pa.types.is_dictionary(column.type):
            words = column.chunk(0).dictionary
            if len(words) == 1:
                found[name] = words[0].as_py()
    return found


def _common_constants(pieces: Sequence[Piece]) -> Constants:
    """Return the columns that have the same constant value in all pieces."""
    first = pieces[0].constants
    return {
        name: value
        for name, value in first.items()
        if all(name in piece.constants and piece.constants[name] == value for piece in pieces[1:])
    }


class _MergeInput:
    """An input file of a merge, which is read one row group at a time."""

    def __init__(self, disk: Disk, name: str, repeated: _ConstantArrays) -> None:
        self._file = open_file(disk, name)
        self._constant_arrays = repeated
        self._next_group = 0
        self._held = pa.table({})
        self._constants: Constants = {}
        self._keys: list[npt.NDArray[np.generic]] = []
        self._at = 0  # the number of consumed rows in the current row group

    @property
    def has_more(self) -> bool:
        """Whether there are further row groups."""
        return self._next_group < int(self._file.num_row_groups)

    @property
    def rows(self) -> int:
        """The number of unconsumed rows in the current row group."""
        return int(self._held.num_rows) - self._at

    def refill(self) -> None:
        """Read the next row group, if the current row group is consumed."""
        while not self.rows and self.has_more:
            constants = _constants_by_statistics(self._file.metadata, self._next_group)
            wanted = [name for name in file_schema().names if name not in constants]
            rows = self._file.metadata.row_group(self._next_group).num_rows
            read = self._file.read_row_group(self._next_group, columns=wanted, use_threads=False)
            self._constants = constants | _evident_constants(read)
            self._held = self._constant_arrays.table(
                dict(zip(read.column_names, read.columns, strict=True)), constants, rows
            )
            self._keys = [self._held.column(name).to_numpy() for name in SORT_KEY]
            self._next_group += 1
            self._at = 0

    @property
    def last(self) -> Key:
        """The sort key of the current row group's last row."""
        return self._sort_key_at(int(self._held.num_rows) - 1)

    def _sort_key_at(self, row: int) -> Key:
        return tuple(int(column[row]) for column in self._keys)

    def consume_up_to(self, bound: Key | None) -> Piece:
        """Consume and return the row group's rows up to and including the key `bound`; None: all rows."""
        low, high = self._at, int(self._held.num_rows)
        while bound is not None and low < high:
            middle = (low + high) // 2
            if self._sort_key_at(middle) <= bound:
                low = middle + 1
            else:
                high = middle
        taken = Piece(self._held, self._constants).slice_rows(self._at, high - self._at)
        self._at = high
        return taken


def merge(
    disk: Disk,
    files: Sequence[ArchiveFile],
    name: str,
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountNameLookup | None = None,
) -> Written:
    """Write the rows of several files to a new one. The files stay as they are.

    Args:
        disk: the folder.
        files: verified, and in offset order, which is kept among equal keys.
        name: the new file's name.
        metadata: the new file's key-value metadata.
        check: called between steps. It can abort the merge by raising.
        accounts: the names of accounts; None: no account has one.

    Raises:
        ArchiveError: the files don't have the rows that their entries give.
        DiskError: a disk operation failed.
    """
    assert len(files) >= 2, "there is something to merge"
    repeated = _ConstantArrays()
    inputs = [_MergeInput(disk, file.name, repeated) for file in files]
    output = _MergeOutput(disk, name, metadata, repeated, accounts)
    sorter = _Sorter(min(len(files) * ROW_GROUP_ROWS, sum(file.rows for file in files)), repeated)
    try:
        while True:
            for source in inputs:
                source.refill()
            active = [source for source in inputs if source.rows]
            if not active:
                break
            # Only rows up to the lowest of the inputs' last keys are safe to write: later rows could sort
            # after rows of a row group that isn't read yet.
            bound = min([source.last for source in active if source.has_more], default=None)
            parts = [
                part for part in (source.consume_up_to(bound) for source in active) if part.table.num_rows
            ]
            for piece in sorter.merge_sorted(parts, output):
                output.add(piece)
                check()
        written = output.close()
    except BaseException:
        output.abandon()
        raise
    if written.rows != sum(file.rows for file in files):
        raise ArchiveError(f"merging gave {written.rows} rows instead of {sum(file.rows for file in files)}")
    return written


def merge_files(
    disk: Disk,
    partition: int,
    files: Sequence[ArchiveFile],
    check: Callable[[], None] = lambda: None,
    reserve: DiskReserve = NO_RESERVE,
    accounts: AccountNameLookup | None = None,
) -> ArchiveFile:
    """Merge adjacent files if the disk has space for the result, and return its manifest entry.

    Raises:
        DiskFullError: there is no space; nothing was written.
        ArchiveDamagedError: a file is damaged.
        ArchiveError, DiskError: as `merge`.
    """
    start, end = files[0].start_offset, files[-1].end_offset
    name = file_name(start, end)
    reserve.check(disk, name, sum(file.bytes for file in files))
    for file in files:
        StoredFile(disk, partition, file).verify()
        check()
    written = merge(disk, files, name, offsets_metadata(partition, start, end), check, accounts)
    low, high = min(file.min_time_ns for file in files), max(file.max_time_ns for file in files)
    return written.manifest_entry(name, start, end, (low, high))


def concat_tables(tables: list[pa.Table]) -> pa.Table:
    """Concatenate tables into a single chunk, with one dictionary per dictionary column."""
    return tables[0] if len(tables) == 1 else pa.concat_tables(tables).unify_dictionaries().combine_chunks()


def _concat_pieces(pieces: list[Piece], repeated: _ConstantArrays, order: pa.Array | None = None) -> Piece:
    """Concatenate pieces, and reorder the rows by `order` if it is given.

    Constant columns are neither copied nor reordered.
    """
    if len(pieces) == 1:
        return pieces[0]
    constants = _common_constants(pieces)
    varying = [name for name in file_schema().names if name not in constants]
    rows = sum(piece.table.num_rows for piece in pieces)
    table = concat_tables([piece.table.select(varying) for piece in pieces])
    if order is not None:
        table = table.take(order)
    columns = dict(zip(varying, table.columns, strict=True))
    return Piece(repeated.table(columns, constants, rows), constants)


class _MergeOutput:
    """Writes the merged file. It buffers rows until they fill a row group, by count or by size."""

    def __init__(
        self,
        disk: Disk,
        name: str,
        metadata: Mapping[str, str],
        repeated: _ConstantArrays,
        accounts: AccountNameLookup | None,
    ) -> None:
        self._accounts = accounts
        self._disk = disk
        self._name = name
        self._metadata = metadata
        self._constant_arrays = repeated
        self._writer: FileWriter | None = None
        self._waiting: list[Piece] = []
        self._rows = 0
        self._bytes = 0

    @property
    def free_rows_in_group(self) -> int:
        """The number of rows that still fit in the current row group."""
        return ROW_GROUP_ROWS - self._rows

    def add(self, piece: Piece) -> None:
        """Append rows, at most `free_rows_in_group` of them."""
        self._waiting.append(piece)
        self._rows += piece.table.num_rows
        self._bytes += piece.table.nbytes
        if not self.free_rows_in_group or self._bytes >= ROW_GROUP_BYTES:
            self._write_row_group()
        elif len(self._waiting) == _WAITING_MAX:
            self._waiting = [_concat_pieces(self._waiting, self._constant_arrays)]
            self._bytes = self._waiting[0].table.nbytes

    def _write_row_group(self) -> None:
        table = _concat_pieces(self._waiting, self._constant_arrays).table
        self._writer = self._writer or FileWriter(
            self._disk, self._name, table, self._metadata, self._accounts
        )
        self._writer.write(table)
        self._waiting = []
        self._rows = self._bytes = 0

    def close(self) -> Written:
        """Write the last rows, and make the file's content durable."""
        if self._rows:
            self._write_row_group()
        assert self._writer is not None, "a file has rows"
        return self._writer.close()

    def abandon(self) -> None:
        """Remove the incomplete file."""
        if self._writer is not None:
            self._writer.abandon()


class _Sorter:
    """Sorts rows of several files, a row group at a time.

    Each output row group is built from one slice of each file, so no table is larger than a row group. The
    arrays for the keys and the order are reused, because allocating them costs more than sorting.
    """

    def __init__(self, rows: int, repeated: _ConstantArrays) -> None:
        """Allocate the key arrays for `rows` rows."""
        self._constant_arrays = repeated
        self._keys = np.empty((len(SORT_KEY) - 1, rows), np.uint64)
        self._order: npt.NDArray[np.int32] = np.empty(ROW_GROUP_ROWS, np.int32)

    def merge_sorted(self, parts: list[Piece], output: _MergeOutput) -> Iterator[Piece]:
        """Yield the rows of all parts in sort order, in pieces that fit the output's current row group."""
        ends = np.cumsum([part.table.num_rows for part in parts], dtype=np.int64)
        starts = ends - [part.table.num_rows for part in parts]
        if len(parts) > 1:
            self._copy_keys(parts, starts, ends)
        at = starts.copy()
        left = int(ends[-1])
        # The number of rows that fill a row group by size, assuming that all rows are equally large.
        most = max(left * ROW_GROUP_BYTES // sum(part.table.nbytes for part in parts), 1)
        while left:
            count = min(left, output.free_rows_in_group, most)
            left -= count
            if len(parts) == 1:
                yield parts[0].slice_rows(int(at[0]), count)
                at += count
                continue
            before = at - starts
            order = self._order[:count]
            # The files are in offset order, and so are rows with equal keys within a file. A stable merge
            # therefore needn't compare offsets.
            uids, accounts, times = self._keys
            if core.merge_sorted_rows(uids, accounts, times, at, ends, len(at), order, count) == NO_MEMORY:
                raise MemoryError("not enough memory to merge archive files")
            taken = zip(parts, before.tolist(), (at - starts).tolist(), strict=True)
            pieces = [part.slice_rows(first, last - first) for part, first, last in taken if last > first]
            yield _concat_pieces(pieces, self._constant_arrays, pa.array(order))

    def _copy_keys(self, parts: list[Piece], starts: Ints, ends: Ints) -> None:
        if ends[-1] > self._keys.shape[1]:  # another writer may have made larger row groups
            self._keys = np.empty((len(SORT_KEY) - 1, int(ends[-1])), np.uint64)
        for keys, name in zip(self._keys, SORT_KEY, strict=False):
            for part, start, end in zip(parts, starts.tolist(), ends.tolist(), strict=True):
                keys[start:end] = part.table.column(name).to_numpy().view(np.uint64)
