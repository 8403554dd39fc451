"""Writes sorted tables to Parquet files through a disk port, and reads the files back by row group.

Each column uses the encoding that keeps typical events small: deltas for sorted numbers, dictionaries for
strings and property sets. Columns that shrink further are compressed with zstd. Row groups have a size limit,
and statistics for the columns that queries filter on, so a reader fetches only the few groups that may
contain an account's events.

A file is written in pieces with a sync after each, so that the log's syncs can run in between. Its content is
durable when `close` returns, and its name is durable once the caller syncs the folder.

Parquet takes about 6 ns per row for each of 16 columns, whatever their content. lz4 is no faster than zstd
here, because only columns that shrink are compressed. A slice costs 281 to 493 ns per event, and a merge 353
to 590 ns.

This module reads files and never memory-maps them, so a bad sector raises an error instead of killing the
process.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import Disk, DiskError, File
from tallymark_runtime.disk.paced import SYNC_BYTES
from tallymark_store.archive.event_columns import SORT_KEY, file_schema
from tallymark_store.archive.lazy_arrow import pa, pc, pq
from tallymark_store.archive.name_column import NAME_COLUMN, AccountTexts, name_field
from tallymark_store.queries.scan.archived_files import ArchiveFile

ROW_GROUP_ROWS: Final = 65_536
ROW_GROUP_BYTES: Final = 32 * 1024 * 1024  # of different texts; a single row may have more
FORMAT_VERSION: Final = 1

_READ_BYTES: Final = 4 * 1024 * 1024  # at a time, for a checksum

_DIFFERENCES: Final = ("account", "value", "offset")
_TIMES: Final = ("time_ns", "append_time_ns")  # differences or a dictionary, whichever is smaller
_WORDS: Final = (
    "metric", "metric_uid", "value_kind", "operation", "id_kind", "dimensions", "properties", "partition",
)  # fmt: skip
_LONG_DICTIONARIES: Final = ("metric", "dimensions", "properties", NAME_COLUMN)
_TEXTS: Final = ("value_text", "id")
# Columns that queries look for, and columns that a merge doesn't read where all rows have the same value.
_STATISTICS: Final = (
    "metric", "metric_uid", "account", "time_ns", "time_given", "append_time_ns", "value", "value_kind", "operation",
    "id_kind", "partition", "offset",
)  # fmt: skip
# Nothing is left to compress in the other columns: differences of offsets and times, and repeated words, take
# a few bits. An attempt would cost more than everything else.
_COMPRESSED: Final = (
    "account", "time_given", "value", "value_text", "id", "dimensions", "properties", NAME_COLUMN,
)  # fmt: skip
_REPEATS: Final = 8  # rows a different value, from which on a dictionary is smaller than differences
_COMPACT_FROM: Final = 64  # a dictionary of so many words is written whole, though rows may not use all


class Written(NamedTuple):
    """A file that has been written."""

    rows: int
    size: int  # bytes
    crc32c: int  # of the whole file
    tail_bytes: int  # behind the pages, which have checksums of their own
    tail_crc32c: int

    def listed(self, name: str, start_offset: int, end_offset: int, times: tuple[int, int]) -> ArchiveFile:
        """Return the manifest's entry for this file, whose first and last event time are `times`."""
        return ArchiveFile(
            name=name,
            start_offset=start_offset,
            end_offset=end_offset,
            rows=self.rows,
            bytes=self.size,
            crc32c=self.crc32c,
            min_time_ns=times[0],
            max_time_ns=times[1],
            tail_bytes=self.tail_bytes,
            tail_crc32c=self.tail_crc32c,
        )


def offsets_metadata(partition: int, start_offset: int, end_offset: int) -> dict[str, str]:
    """Return the metadata of a file with the events of a range of offsets."""
    return {
        "tallymark.partition": str(partition),
        "tallymark.start_offset": str(start_offset),
        "tallymark.end_offset": str(end_offset),
    }


class _Sink(io.RawIOBase):
    """A file of a disk port that pyarrow can write to."""

    def __init__(self, file: File) -> None:
        super().__init__()
        self._file = file
        self._waiting = bytearray()
        self.position = 0  # of the waiting bytes; the checksums cover the bytes below
        self.crc32c = 0
        self.tail_start = 0
        self.tail_crc32c = 0  # of the bytes since `begin_tail`

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._waiting += data
        if len(self._waiting) >= SYNC_BYTES:
            self.flush_piece()
        return len(data)

    def tell(self) -> int:
        return self.position + len(self._waiting)

    def begin_tail(self) -> None:
        """Begin the part of the file that has no page checksums."""
        self.tail_start = self.tell()

    def flush_piece(self) -> None:
        """Write and sync the waiting bytes."""
        piece, self._waiting = np.frombuffer(self._waiting, np.uint8), bytearray()
        self.crc32c = google_crc32c.extend(self.crc32c, piece)
        if self.tail_start:
            self.tail_crc32c = google_crc32c.extend(
                self.tail_crc32c, piece[max(self.tail_start - self.position, 0) :]
            )
        self._file.write(self.position, [piece])
        self.position += len(piece)
        self._file.sync()


class _Source(io.RawIOBase):
    """A file of a disk port that pyarrow can read from.

    It is open only during a read: a merge reads many files at once.
    """

    def __init__(self, disk: Disk, name: str) -> None:
        super().__init__()
        self._disk = disk
        self._name = name
        self._position = 0
        with contextlib.closing(disk.open(name)) as file:
            self._size = file.size()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        self._position = start + offset
        return self._position

    def read(self, size: int = -1) -> Any:
        with contextlib.closing(self._disk.open(self._name)) as file:
            data = file.read(self._position, self._size if size < 0 else size)
        self._position += len(data)
        return data.data


class FileWriter:
    """Writes a file: call `write` for tables in order, then `close`, or `abandon` where something fails.

    Args:
        disk: the folder.
        name: of the file; an earlier file of that name is overwritten.
        first: typical rows, by which encodings are chosen.
        metadata: goes into the file's key-value metadata.
        accounts: the names of accounts. None: the rows may have the column of names already, or no account
            has a name.
    """

    def __init__(
        self,
        disk: Disk,
        name: str,
        first: pa.Table,
        metadata: Mapping[str, str],
        accounts: AccountTexts | None = None,
    ) -> None:
        self._accounts = accounts
        self._disk = disk
        self._name = name
        self._file = disk.create(name)
        self._sink = _Sink(self._file)
        self._rows = 0
        schema = file_schema()
        dictionaries = [*_WORDS, *(column for column in _TIMES if _repeats(first[column]))]
        if accounts is not None or NAME_COLUMN in first.column_names:
            schema = schema.append(name_field())
            dictionaries.append(NAME_COLUMN)
        differences = [*_DIFFERENCES, *(column for column in _TIMES if column not in dictionaries)]
        self._writer = pq.ParquetWriter(
            pa.PythonFile(self._sink, mode="w"),
            schema.with_metadata({"tallymark.format": str(FORMAT_VERSION), **metadata}),
            version="2.6",
            compression={name: "zstd" if name in _COMPRESSED else "none" for name in schema.names},
            use_dictionary=dictionaries,
            column_encoding=dict.fromkeys(differences, "DELTA_BINARY_PACKED"),
            write_statistics=list(_STATISTICS),
            # Readers need whole row groups, so more than one page would only cost time.
            write_batch_size=ROW_GROUP_ROWS,
            max_rows_per_page=ROW_GROUP_ROWS,
            write_page_index=True,
            write_page_checksum=True,
            sorting_columns=[pq.SortingColumn(file_schema().get_field_index(name)) for name in SORT_KEY],
        )

    def write(self, table: pa.Table) -> None:
        """Write the next rows, in groups of ROW_GROUP_ROWS and ROW_GROUP_BYTES at most."""
        if self._accounts is not None:
            names = self._accounts.of(table.column("account").to_numpy())
            table = table.select(file_schema().names).append_column(name_field(), names)
        at = 0
        while at < table.num_rows:
            group = table.slice(at, ROW_GROUP_ROWS)
            group = group.slice(0, _fitting(group))
            self._writer.write_table(compacted(group), row_group_size=ROW_GROUP_ROWS)
            self._rows += group.num_rows
            at += group.num_rows

    def close(self) -> Written:
        """End the file and make its content durable. Where that fails, `abandon` it."""
        try:
            self._sink.begin_tail()
            self._writer.close()
            self._sink.flush_piece()
        finally:
            self._file.close()
        sink = self._sink
        return Written(
            self._rows, sink.position, sink.crc32c, sink.position - sink.tail_start, sink.tail_crc32c
        )

    def abandon(self) -> None:
        """Remove the incomplete file: the disk may be full."""
        self._file.close()
        with contextlib.suppress(DiskError):  # then the next start removes it
            self._disk.remove(self._name)


def write_file(
    disk: Disk,
    name: str,
    tables: Iterable[pa.Table],
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountTexts | None = None,
) -> Written:
    """Write sorted tables, one after the other, to one file.

    Raises DiskError, and the errors of `check`, called between tables.
    """
    writer: FileWriter | None = None
    try:
        for table in tables:
            check()
            writer = writer or FileWriter(disk, name, table.slice(0, ROW_GROUP_ROWS), metadata, accounts)
            writer.write(table)
        assert writer is not None, "a file has rows"
        return writer.close()
    except BaseException:
        if writer is not None:
            writer.abandon()
        raise


def open_file(disk: Disk, name: str) -> pq.ParquetFile:
    """Open a file for reading, a column of a row group at a time.

    It must keep its name. Raises DiskError, as do reads from it.
    """
    return pq.ParquetFile(pa.PythonFile(_Source(disk, name), mode="r"), pre_buffer=False)


def checksum(disk: Disk, name: str) -> tuple[int, int]:
    """Return the present size and CRC-32C of a file. Raises DiskError."""
    file = disk.open(name)
    try:
        size, crc = file.size(), 0
        for position in range(0, size, _READ_BYTES):
            crc = google_crc32c.extend(crc, file.read(position, min(_READ_BYTES, size - position)))
        return size, int(crc)
    finally:
        file.close()


def _repeats(column: pa.ChunkedArray) -> bool:
    values = np.sort(column.to_numpy())
    return (1 + int(np.count_nonzero(values[1:] != values[:-1]))) * _REPEATS <= len(values)


def _fitting(table: pa.Table) -> int:
    """Return how many of a table's first rows fit into a row group. Texts of dictionaries count once."""
    # The buffers' size is known at once, but a slice has the buffers of the whole table.
    if table.get_total_buffer_size() <= ROW_GROUP_BYTES or table.nbytes <= ROW_GROUP_BYTES:
        return int(table.num_rows)
    sizes: npt.NDArray[np.int64] = np.zeros(table.num_rows, np.int64)
    for name in _TEXTS:
        sizes += pc.binary_length(table.column(name)).fill_null(0).to_numpy()
    for name in _LONG_DICTIONARIES:
        if name not in table.column_names:
            continue
        column = _in_one(table.column(name))
        if len(column.dictionary):
            words, first = np.unique(column.indices.fill_null(0).to_numpy(), return_index=True)
            sizes[first] += pc.binary_length(column.dictionary).to_numpy()[words]
    return max(int((sizes.cumsum() <= ROW_GROUP_BYTES).sum()), 1)


def _in_one(column: pa.ChunkedArray) -> pa.DictionaryArray:
    """Return a dictionary column as one array."""
    whole = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    if isinstance(whole, pa.ChunkedArray):  # no chunk, or several that have no dictionary in common
        whole = column.unify_dictionaries().combine_chunks()
    return whole


def compacted(table: pa.Table, *, also_small: bool = False) -> pa.Table:
    """Return the same rows with dictionaries of only the words they use: a slice of a table has the whole ones.

    Small dictionaries stay as they are, unless `also_small` is set.
    """
    for place, name in enumerate(table.column_names):
        if name not in _LONG_DICTIONARIES:
            continue
        column = _in_one(table.column(place))
        words = len(column.dictionary)
        if words <= (0 if also_small else _COMPACT_FROM):
            continue
        indices = column.indices
        filled = indices.fill_null(0).to_numpy()
        is_used = np.zeros(words, np.bool_)
        is_used[indices.drop_null().to_numpy() if indices.null_count else filled] = True
        if is_used.all():
            continue
        renumbered = (is_used.cumsum(dtype=np.int32) - np.int32(1))[filled]
        mask = indices.is_null().to_numpy(zero_copy_only=False) if indices.null_count else None
        fresh = pa.DictionaryArray.from_arrays(
            pa.array(renumbered, mask=mask), column.dictionary.take(pa.array(np.flatnonzero(is_used)))
        )
        table = table.set_column(place, table.field(place), fresh)
    return table
