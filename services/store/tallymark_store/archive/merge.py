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
from tallymark_store.archive.manifest import ArchiveError, file_name, unreadable_is_damaged
from tallymark_store.archive.name_column import AccountTexts
from tallymark_store.archive.parquet_files import (
    ROW_GROUP_BYTES,
    ROW_GROUP_ROWS,
    FileWriter,
    Written,
    checksum,
    compacted,
    offsets_metadata,
    open_file,
)
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.queries.scan.archived_files import ArchiveFile

_WAITING_MAX: Final = 64  # pieces of a row group that wait; further ones are joined

_REPEATED_MAX: Final = 64  # arrays of one value that are kept for reuse
# The first column of a pair is NULL wherever the second one is.
_TOGETHER: Final = (("id", "id_kind"), ("value_text", "value_kind"))

Key = tuple[int, ...]
Ints = npt.NDArray[np.int64]
Constants = dict[str, object]  # by column, the value of all rows; None: NULL


class Piece(NamedTuple):
    """Rows, and their constant columns."""

    table: pa.Table
    constants: Constants

    def part(self, first: int, count: int) -> Piece:
        """Return some of the rows, with dictionaries of only the words they use."""
        return Piece(compacted(self.table.slice(first, count)), self.constants)


class _Repeated:
    """Makes arrays of one value, and keeps them for reuse."""

    def __init__(self) -> None:
        self._made: dict[tuple[str, object], pa.Array] = {}

    def array(self, name: str, value: object, rows: int) -> pa.Array:
        """Return a column of so many rows that all have `value`."""
        made = self._made.get((name, value))
        if made is None or len(made) < rows:
            if len(self._made) >= _REPEATED_MAX:
                self._made.clear()
            # Small files need few rows. A second call comes from large files, which have whole row groups.
            length = rows if made is None else max(rows, ROW_GROUP_ROWS)
            made = self._made[name, value] = _repeated(file_schema().field(name).type, value, length)
        return made.slice(0, rows)

    def table(
        self, columns: Mapping[str, pa.Array | pa.ChunkedArray], constants: Constants, rows: int
    ) -> pa.Table:
        """Return a table of all columns: those that were read, and the constant ones."""
        arrays = [
            columns[name] if name in columns else self.array(name, constants[name], rows)
            for name in file_schema().names
        ]
        return pa.Table.from_arrays(arrays, schema=file_schema())


def _repeated(kind: pa.DataType, value: object, rows: int) -> pa.Array:
    if not pa.types.is_dictionary(kind):
        return pa.nulls(rows, kind) if value is None else pa.repeat(pa.scalar(value, kind), rows)
    words = pa.array([] if value is None else [value], kind.value_type)
    if value is None:
        return pa.DictionaryArray.from_arrays(pa.nulls(rows, kind.index_type), words)
    return pa.DictionaryArray.from_arrays(pa.repeat(pa.scalar(0, kind.index_type), rows), words)


def _told_constants(footer: pq.FileMetaData, number: int) -> Constants:
    """Return the columns of a row group that are constant by their statistics."""
    group = footer.row_group(number)
    found: Constants = {}
    for place in range(group.num_columns):
        column = group.column(place)
        told = column.statistics
        if told is None or not told.has_null_count:
            continue
        if told.null_count == group.num_rows:
            found[column.path_in_schema] = None
        elif told.null_count == 0 and told.has_min_max and told.min == told.max:
            found[column.path_in_schema] = told.min
    for name, other in _TOGETHER:
        if other in found and found[other] is None:
            found[name] = None
    return found


def _seen_constants(table: pa.Table) -> Constants:
    """Return the columns that are easily seen to be constant."""
    found: Constants = {}
    for name, column in zip(table.column_names, table.columns, strict=True):
        if column.null_count == len(column):
            found[name] = None
        elif column.null_count == 0 and column.num_chunks == 1 and pa.types.is_dictionary(column.type):
            words = column.chunk(0).dictionary
            if len(words) == 1:
                found[name] = words[0].as_py()
    return found


def _shared(pieces: Sequence[Piece]) -> Constants:
    """Return the columns that have one value in all rows of all pieces."""
    first = pieces[0].constants
    return {
        name: value
        for name, value in first.items()
        if all(name in piece.constants and piece.constants[name] == value for piece in pieces[1:])
    }


class _Input:
    """A file that is read one row group after the other."""

    def __init__(self, disk: Disk, name: str, repeated: _Repeated) -> None:
        self._file = open_file(disk, name)
        self._repeated = repeated
        self._next_group = 0
        self._held = pa.table({})
        self._constants: Constants = {}
        self._keys: list[npt.NDArray[np.generic]] = []
        self._at = 0  # rows of the present group that were taken

    @property
    def has_more(self) -> bool:
        """Whether there are further row groups."""
        return self._next_group < int(self._file.num_row_groups)

    @property
    def rows(self) -> int:
        """Return how many rows of the present group are left."""
        return int(self._held.num_rows) - self._at

    def fill(self) -> None:
        """Read the next row group, if no rows are left."""
        while not self.rows and self.has_more:
            told = _told_constants(self._file.metadata, self._next_group)
            wanted = [name for name in file_schema().names if name not in told]
            rows = self._file.metadata.row_group(self._next_group).num_rows
            read = self._file.read_row_group(self._next_group, columns=wanted, use_threads=False)
            self._constants = told | _seen_constants(read)
            self._held = self._repeated.table(
                dict(zip(read.column_names, read.columns, strict=True)), told, rows
            )
            self._keys = [self._held.column(name).to_numpy() for name in SORT_KEY]
            self._next_group += 1
            self._at = 0

    @property
    def last(self) -> Key:
        """Return the sort key of the present group's last row."""
        return self._key(int(self._held.num_rows) - 1)

    def _key(self, row: int) -> Key:
        return tuple(int(column[row]) for column in self._keys)

    def take(self, bound: Key | None) -> Piece:
        """Take the rows up to a key, inclusive; None: all that are left."""
        low, high = self._at, int(self._held.num_rows)
        while bound is not None and low < high:
            middle = (low + high) // 2
            if self._key(middle) <= bound:
                low = middle + 1
            else:
                high = middle
        taken = Piece(self._held, self._constants).part(self._at, high - self._at)
        self._at = high
        return taken


def merge(
    disk: Disk,
    files: Sequence[ArchiveFile],
    name: str,
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountTexts | None = None,
) -> Written:
    """Write the rows of several files to a new one. The files stay as they are.

    Args:
        disk: the folder.
        files: in offset order, which is kept among equal keys.
        name: of the new file.
        metadata: of the new file.
        check: called between pieces; what it raises ends the merge.
        accounts: the names of accounts; None: no account has one.

    Raises:
        ArchiveError: a file is damaged.
        DiskError: the disk refused.
    """
    assert len(files) >= 2, "there is something to merge"
    for file in files:
        verify(disk, file)
        check()
    repeated = _Repeated()
    inputs = [_Input(disk, file.name, repeated) for file in files]
    output = _Output(disk, name, metadata, repeated, accounts)
    sorter = _Sorter(min(len(files) * ROW_GROUP_ROWS, sum(file.rows for file in files)), repeated)
    try:
        while True:
            for held in inputs:
                held.fill()
            active = [held for held in inputs if held.rows]
            if not active:
                break
            # Rows beyond the lowest of these keys may come after rows of a further group.
            bound = min([held.last for held in active if held.has_more], default=None)
            parts = [part for part in (held.take(bound) for held in active) if part.table.num_rows]
            for piece in sorter.sorted(parts, output):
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
    room: DiskReserve = NO_RESERVE,
    accounts: AccountTexts | None = None,
) -> ArchiveFile:
    """Write one file of several adjacent ones, if the disk has room for it; return the manifest's entry.

    Raises:
        DiskFullError: there is no room; nothing was written.
        ArchiveError, DiskError: as `merge`.
    """
    start, end = files[0].start_offset, files[-1].end_offset
    name = file_name(start, end)
    room.check(disk, name, sum(file.bytes for file in files))
    written = merge(disk, files, name, offsets_metadata(partition, start, end), check, accounts)
    low, high = min(file.min_time_ns for file in files), max(file.max_time_ns for file in files)
    return written.listed(name, start, end, (low, high))


def verify(disk: Disk, file: ArchiveFile) -> None:
    """Verify all bytes of a file.

    Raises:
        ArchiveError: the file is damaged, or can't be read.
        DiskError: the disk refused.
    """
    with unreadable_is_damaged(file):
        found = checksum(disk, file.local_name)
    if found != (file.bytes, file.crc32c):
        raise ArchiveError(f"the archive's file {file.name} is damaged: its checksum doesn't match")


def joined(tables: list[pa.Table]) -> pa.Table:
    """One table of several, in one chunk, with one dictionary for each column that has any."""
    return tables[0] if len(tables) == 1 else pa.concat_tables(tables).unify_dictionaries().combine_chunks()


def _joined_pieces(pieces: list[Piece], repeated: _Repeated, order: pa.Array | None = None) -> Piece:
    """One piece of several, in another order where that is given.

    What is constant is neither copied nor moved.
    """
    if len(pieces) == 1:
        return pieces[0]
    constants = _shared(pieces)
    varying = [name for name in file_schema().names if name not in constants]
    rows = sum(piece.table.num_rows for piece in pieces)
    table = joined([piece.table.select(varying) for piece in pieces])
    if order is not None:
        table = table.take(order)
    columns = dict(zip(varying, table.columns, strict=True))
    return Piece(repeated.table(columns, constants, rows), constants)


class _Output:
    """Writes the merged file. Rows gather until they fill a row group, in number or in bytes."""

    def __init__(
        self,
        disk: Disk,
        name: str,
        metadata: Mapping[str, str],
        repeated: _Repeated,
        accounts: AccountTexts | None,
    ) -> None:
        self._accounts = accounts
        self._disk = disk
        self._name = name
        self._metadata = metadata
        self._repeated = repeated
        self._writer: FileWriter | None = None
        self._waiting: list[Piece] = []
        self._rows = 0
        self._bytes = 0

    @property
    def room(self) -> int:
        """Return how many rows the row group still has room for."""
        return ROW_GROUP_ROWS - self._rows

    def add(self, piece: Piece) -> None:
        """Add the next rows, at most `room`."""
        self._waiting.append(piece)
        self._rows += piece.table.num_rows
        self._bytes += piece.table.nbytes
        if not self.room or self._bytes >= ROW_GROUP_BYTES:
            self._write()
        elif len(self._waiting) == _WAITING_MAX:
            self._waiting = [_joined_pieces(self._waiting, self._repeated)]
            self._bytes = self._waiting[0].table.nbytes

    def _write(self) -> None:
        table = _joined_pieces(self._waiting, self._repeated).table
        self._writer = self._writer or FileWriter(
            self._disk, self._name, table, self._metadata, self._accounts
        )
        self._writer.write(table)
        self._waiting = []
        self._rows = self._bytes = 0

    def close(self) -> Written:
        """Write the last rows, and make the file's content durable."""
        if self._rows:
            self._write()
        assert self._writer is not None, "a file has rows"
        return self._writer.close()

    def abandon(self) -> None:
        """Remove the incomplete file."""
        if self._writer is not None:
            self._writer.abandon()


class _Sorter:
    """Sorts rows of several files, a row group at a time.

    A row group of the result is made of a slice of each file, and no table is ever larger. The arrays of keys
    and of the order are used again and again, because new memory costs more than the sorting.
    """

    def __init__(self, rows: int, repeated: _Repeated) -> None:
        """Make room for the keys of so many rows at a time."""
        self._repeated = repeated
        self._keys = np.empty((len(SORT_KEY) - 1, rows), np.uint64)
        self._order: npt.NDArray[np.int32] = np.empty(ROW_GROUP_ROWS, np.int32)

    def sorted(self, parts: list[Piece], output: _Output) -> Iterator[Piece]:
        """Yield the rows of all parts in order, in pieces that the output has room for."""
        ends = np.cumsum([part.table.num_rows for part in parts], dtype=np.int64)
        starts = ends - [part.table.num_rows for part in parts]
        if len(parts) > 1:
            self._hold(parts, starts, ends)
        at = starts.copy()
        left = int(ends[-1])
        # If all rows have the same size, so many fill a row group.
        most = max(left * ROW_GROUP_BYTES // sum(part.table.nbytes for part in parts), 1)
        while left:
            count = min(left, output.room, most)
            left -= count
            if len(parts) == 1:
                yield parts[0].part(int(at[0]), count)
                at += count
                continue
            before = at - starts
            order = self._order[:count]
            # Files are in the order of offsets, and so are equal keys within each file: a stable merge needs
            # no offsets.
            uids, accounts, times = self._keys
            if core.merge_runs(uids, accounts, times, at, ends, len(at), order, count) == NO_MEMORY:
                raise MemoryError("not enough memory to merge archive files")
            taken = zip(parts, before.tolist(), (at - starts).tolist(), strict=True)
            pieces = [part.part(first, last - first) for part, first, last in taken if last > first]
            yield _joined_pieces(pieces, self._repeated, pa.array(order))

    def _hold(self, parts: list[Piece], starts: Ints, ends: Ints) -> None:
        if ends[-1] > self._keys.shape[1]:  # another writer may have made larger row groups
            self._keys = np.empty((len(SORT_KEY) - 1, int(ends[-1])), np.uint64)
        for keys, name in zip(self._keys, SORT_KEY, strict=False):
            for part, start, end in zip(parts, starts.tolist(), ends.tolist(), strict=True):
                keys[start:end] = part.table.column(name).to_numpy().view(np.uint64)
