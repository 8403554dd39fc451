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

from tallymark_runtime.disk import ByteArray, Disk, DiskError, File
from tallymark_runtime.disk.paced import SYNC_BYTES
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.archive.event_columns import SORT_KEY, file_schema
from tallymark_store.archive.lazy_arrow import pa, pc, pq
from tallymark_store.archive.name_column import NAME_COLUMN, AccountNameLookup, name_field
from tallymark_store.queries.scan.archived_files import ArchiveFile

ROW_GROUP_ROWS: Final = 65_536
# A repeated string counts once; a single row may exceed the limit.
ROW_GROUP_BYTES: Final = by_memory(2 * MIB, 32 * MIB)
FORMAT_VERSION: Final = 1
BLOCK_BYTES: Final = 64 * 1024  # the bytes before a file's tail have a checksum for each block of this size
BLOCKS_KEY: Final = "tallymark.block_crc32c"  # the footer's key for these checksums: 8 hex digits each


_DELTA_COLUMNS: Final = ("account", "value", "offset")
_TIME_COLUMNS: Final = ("time_ns", "append_time_ns")  # delta or dictionary encoding, whichever is smaller
_DICTIONARY_COLUMNS: Final = (
    "metric", "metric_uid", "value_kind", "operation", "id_kind", "dimensions", "properties", "partition",
)  # fmt: skip
_LONG_DICTIONARIES: Final = ("metric", "dimensions", "properties", NAME_COLUMN)
_TEXTS: Final = ("value_text", "id")
# Columns that queries filter on, and columns that a merge skips if they are constant.
_STATISTICS: Final = (
    "metric", "metric_uid", "account", "time_ns", "time_given", "append_time_ns", "value", "value_kind",
    "operation",
    "id_kind", "partition", "offset",
)  # fmt: skip
# The other columns don't compress further: deltas of offsets and times, and dictionary indexes, take only a
# few bits. Trying to compress them would cost more than all other work.
_COMPRESSED: Final = (
    "account", "time_given", "value", "value_text", "id", "dimensions", "properties", NAME_COLUMN,
)  # fmt: skip
_REPEATS: Final = 8  # with at least this many rows per distinct value, a dictionary beats deltas
_COMPACT_FROM: Final = 64  # a dictionary up to this size is written whole, even with unused entries


class Written(NamedTuple):
    """A file that has been written."""

    rows: int
    size: int  # in bytes
    crc32c: int  # checksum of the whole file
    tail_bytes: int  # the size of all that follows the pages, which have their own checksums
    tail_crc32c: int

    def manifest_entry(
        self, name: str, start_offset: int, end_offset: int, times: tuple[int, int]
    ) -> ArchiveFile:
        """Return this file's manifest entry. `times` are its lowest and highest event time."""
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


class BlockChecksums:
    """Computes the checksum of each block of the bytes that are added."""

    def __init__(self) -> None:
        self.checksums: list[int] = []
        self._free_bytes = 0  # in the last block

    def add(self, data: ByteArray) -> None:
        """Add the next bytes."""
        while len(data):
            if not self._free_bytes:
                self.checksums.append(0)
                self._free_bytes = BLOCK_BYTES
            part, data = data[: self._free_bytes], data[self._free_bytes :]
            self.checksums[-1] = google_crc32c.extend(self.checksums[-1], part)
            self._free_bytes -= len(part)


class _ArrowFileSink(io.RawIOBase):
    """Adapts a `File` of the disk port for pyarrow to write to, and computes checksums."""

    def __init__(self, file: File) -> None:
        super().__init__()
        self._file = file
        self._waiting = bytearray()
        self.position = 0  # the file position of the buffered bytes; the checksums cover everything before
        self.crc32c = 0
        self.tail_start = 0
        self.tail_crc32c = 0  # checksum of the bytes written since `begin_tail`
        self.blocks = BlockChecksums()  # of the bytes before the tail

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._waiting += data
        if not self.tail_start:
            self.blocks.add(np.frombuffer(data, np.uint8))
        if len(self._waiting) >= SYNC_BYTES:
            self.flush_buffer()
        return len(data)

    def tell(self) -> int:
        return self.position + len(self._waiting)

    def begin_tail(self) -> None:
        """Start the file's tail: the indexes and the footer, which have no page checksums."""
        self.tail_start = self.tell()

    def flush_buffer(self) -> None:
        """Write and sync the buffered bytes."""
        piece, self._waiting = np.frombuffer(self._waiting, np.uint8), bytearray()
        self.crc32c = google_crc32c.extend(self.crc32c, piece)
        if self.tail_start:
            self.tail_crc32c = google_crc32c.extend(
                self.tail_crc32c, piece[max(self.tail_start - self.position, 0) :]
            )
        self._file.write(self.position, [piece])
        self.position += len(piece)
        self._file.sync()


class _ArrowSource(io.RawIOBase):
    """Lets pyarrow read a file of `size` bytes through a function that takes a position and a length."""

    def __init__(self, size: int, read: Callable[[int, int], ByteArray]) -> None:
        super().__init__()
        self._size = size
        self._read = read
        self._position = 0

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
        data = self._read(self._position, self._size - self._position if size < 0 else size)
        self._position += len(data)
        return data.data


class FileWriter:
    """Writes an archive file: call `write` for each table in order, then `close`, or `abandon` on failure.

    Args:
        disk: the folder.
        name: the file's name. An existing file of that name is overwritten.
        first: sample rows, from which the encodings are chosen.
        metadata: goes into the file's key-value metadata.
        accounts: the names of accounts. None if the rows already have the name column, or if no account has a
            name.
    """

    def __init__(
        self,
        disk: Disk,
        name: str,
        first: pa.Table,
        metadata: Mapping[str, str],
        accounts: AccountNameLookup | None = None,
    ) -> None:
        self._accounts = accounts
        self._disk = disk
        self._name = name
        self._file = disk.create(name)
        self._sink = _ArrowFileSink(self._file)
        self._rows = 0
        schema = file_schema()
        dictionaries = [
            *_DICTIONARY_COLUMNS,
            *(column for column in _TIME_COLUMNS if _has_many_repeats(first[column])),
        ]
        if accounts is not None or NAME_COLUMN in first.column_names:
            schema = schema.append(name_field())
            dictionaries.append(NAME_COLUMN)
        deltas = [*_DELTA_COLUMNS, *(column for column in _TIME_COLUMNS if column not in dictionaries)]
        self._writer = pq.ParquetWriter(
            pa.PythonFile(self._sink, mode="w"),
            schema.with_metadata({"tallymark.format": str(FORMAT_VERSION), **metadata}),
            version="2.6",
            compression={name: "zstd" if name in _COMPRESSED else "none" for name in schema.names},
            use_dictionary=dictionaries,
            column_encoding=dict.fromkeys(deltas, "DELTA_BINARY_PACKED"),
            write_statistics=list(_STATISTICS),
            # Readers always read whole row groups, so more than one page per column would only cost time.
            write_batch_size=ROW_GROUP_ROWS,
            max_rows_per_page=ROW_GROUP_ROWS,
            write_page_index=True,
            write_page_checksum=True,
            sorting_columns=[pq.SortingColumn(file_schema().get_field_index(name)) for name in SORT_KEY],
        )

    def write(self, table: pa.Table) -> None:
        """Write the next rows, in groups of ROW_GROUP_ROWS and ROW_GROUP_BYTES at most."""
        if self._accounts is not None:
            names = self._accounts.names_column(table.column("account").to_numpy())
            table = table.select(file_schema().names).append_column(name_field(), names)
        at = 0
        while at < table.num_rows:
            group = table.slice(at, ROW_GROUP_ROWS)
            group = group.slice(0, _rows_that_fit(group))
            self._writer.write_table(compact_dictionaries(group), row_group_size=ROW_GROUP_ROWS)
            self._rows += group.num_rows
            at += group.num_rows

    def close(self) -> Written:
        """Finish the file and make its content durable. If this fails, call `abandon`."""
        try:
            self._sink.begin_tail()
            checksums = "".join(f"{crc:08x}" for crc in self._sink.blocks.checksums)
            self._writer.add_key_value_metadata({BLOCKS_KEY: checksums})
            self._writer.close()
            self._sink.flush_buffer()
        finally:
            self._file.close()
        sink = self._sink
        return Written(
            self._rows, sink.position, sink.crc32c, sink.position - sink.tail_start, sink.tail_crc32c
        )

    def abandon(self) -> None:
        """Remove the incomplete file at once, because the disk may be full."""
        self._file.close()
        with contextlib.suppress(DiskError):  # on failure, the next start removes the file
            self._disk.remove(self._name)


def write_file(
    disk: Disk,
    name: str,
    tables: Iterable[pa.Table],
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountNameLookup | None = None,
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
    """Open a file for reading, one column chunk at a time.

    The file must not be renamed while it is in use. This function and later reads raise DiskError.
    """

    def read(position: int, length: int) -> ByteArray:
        with contextlib.closing(disk.open(name)) as file:  # only briefly: a merge reads many files at once
            return file.read(position, length)

    with contextlib.closing(disk.open(name)) as file:
        source = arrow_source(file.size(), read)
    return pq.ParquetFile(source, pre_buffer=False, page_checksum_verification=True)


def arrow_source(size: int, read: Callable[[int, int], ByteArray]) -> pa.PythonFile:
    """Return a file of `size` bytes for pyarrow. `read` takes a position and a length."""
    return pa.PythonFile(_ArrowSource(size, read), mode="r")


def _has_many_repeats(column: pa.ChunkedArray) -> bool:
    values = np.sort(column.to_numpy())
    return (1 + int(np.count_nonzero(values[1:] != values[:-1]))) * _REPEATS <= len(values)


def _rows_that_fit(table: pa.Table) -> int:
    """Return how many of a table's first rows fit in a row group. A dictionary's strings count once."""
    # Try the cheap total buffer size first. It overestimates a slice, which keeps the whole table's buffers.
    if table.get_total_buffer_size() <= ROW_GROUP_BYTES or table.nbytes <= ROW_GROUP_BYTES:
        return int(table.num_rows)
    sizes: npt.NDArray[np.int64] = np.zeros(table.num_rows, np.int64)
    for name in _TEXTS:
        sizes += pc.binary_length(table.column(name)).fill_null(0).to_numpy()
    for name in _LONG_DICTIONARIES:
        if name not in table.column_names:
            continue
        column = _single_chunk(table.column(name))
        if len(column.dictionary):
            words, first = np.unique(column.indices.fill_null(0).to_numpy(), return_index=True)
            sizes[first] += pc.binary_length(column.dictionary).to_numpy()[words]
    return max(int((sizes.cumsum() <= ROW_GROUP_BYTES).sum()), 1)


def _single_chunk(column: pa.ChunkedArray) -> pa.DictionaryArray:
    """Return a dictionary column as one array."""
    whole = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    if isinstance(whole, pa.ChunkedArray):  # no chunk, or several that have no dictionary in common
        whole = column.unify_dictionaries().combine_chunks()
    return whole


def compact_dictionaries(table: pa.Table, *, also_small: bool = False) -> pa.Table:
    """Return the table without unused dictionary entries. A slice keeps its whole table's dictionaries.

    Small dictionaries stay as they are, unless `also_small` is set.
    """
    for index, name in enumerate(table.column_names):
        if name not in _LONG_DICTIONARIES:
            continue
        column = _single_chunk(table.column(index))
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
        table = table.set_column(index, table.field(index), fresh)
    return table
