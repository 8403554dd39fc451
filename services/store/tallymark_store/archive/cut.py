"""Writes an offset range of an archive file to a new file.

A replica that installs a snapshot needs this: the sender's archive may extend beyond the snapshot, and the
replica's own files may overlap the sender's. Memory holds one row group of the source file and one of the new
file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import Disk
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.manifest import ArchiveError, file_name
from tallymark_store.archive.merge import concat_tables
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import (
    ROW_GROUP_BYTES,
    ROW_GROUP_ROWS,
    FileWriter,
    compact_dictionaries,
    open_file,
)
from tallymark_store.queries.scan.archived_files import ArchiveFile


def write_offset_range(
    disk: Disk,
    name: str,
    file: ArchiveFile,
    offset: int,
    new_name: str,
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    *,
    first: int | None = None,
) -> ArchiveFile | None:
    """Write a file's events with offsets in [first, offset) to a new file, and return its entry.

    If there are no such events, write no file and return None.

    Args:
        disk: the folder.
        name: the source file's current name. The file must already be verified.
        file: the source file's manifest entry.
        offset: the exclusive end of the range.
        new_name: the new file's name. Its content is durable on return.
        metadata: the new file's key-value metadata.
        check: called between steps. It can abort the work by raising.
        first: the start of the range; None: the file's start.

    Raises:
        ArchiveError: the file can't be read.
        DiskError: a disk operation failed.
    """
    first = file.start_offset if first is None else first
    assert file.start_offset <= first < offset <= file.end_offset, "the range lies within the file"

    def chosen(_: int, group: pa.Table) -> npt.NDArray[np.bool_]:
        offsets = group.column("offset").to_numpy()
        found: npt.NDArray[np.bool_] = (offsets >= first) & (offsets < offset)
        return found

    made = write_selected_rows(disk, file, open_file(disk, name), chosen, new_name, metadata, check)
    if made is None:
        return None
    return msgspec.structs.replace(
        made, name=file_name(first, offset), start_offset=first, end_offset=offset, rewritten=0
    )


def write_selected_rows(
    disk: Disk,
    file: ArchiveFile,
    opened: pq.ParquetFile,
    choose: Callable[[int, pa.Table], npt.NDArray[np.bool_]],
    new_name: str,
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountNameLookup | None = None,
    *,
    change: Callable[[pa.Table], pa.Table] = compact_dictionaries,
) -> ArchiveFile | None:
    """Write selected rows of a file to a new file. If none is selected, write no file and return None.

    Raises like `write_offset_range`.

    Args:
        disk: the folder.
        file: the source file's manifest entry.
        opened: the source file, opened.
        choose: takes a row group's index and rows, and returns a mask of the rows to keep.
        new_name: as for `write_offset_range`.
        metadata: as for `write_offset_range`.
        check: as for `write_offset_range`.
        accounts: the names of accounts; None: the new file keeps the source file's names.
        change: transforms the selected rows of each row group before they are written.
    """
    with RowCopyWriter(disk, file, new_name, metadata, accounts) as writer:
        for number, group in enumerate(row_groups(opened)):
            check()
            writer.add(change(group.filter(pa.array(choose(number, group)))))
        return writer.finish()


class RowCopyWriter:
    """Writes rows from one file to a new file, in full row groups.

    As a context manager, it removes the new file if the block fails. The arguments are those of
    `write_selected_rows`.
    """

    def __init__(
        self,
        disk: Disk,
        file: ArchiveFile,
        new_name: str,
        metadata: Mapping[str, str],
        accounts: AccountNameLookup | None = None,
    ) -> None:
        self._file = file
        self._begin = partial(FileWriter, disk, new_name, metadata=metadata, accounts=accounts)
        self._writer: FileWriter | None = None
        self._waiting: list[pa.Table] = []
        self._waiting_rows = self._waiting_bytes = 0
        self._rows = 0
        self._low_ns, self._high_ns = 2**63 - 1, -(2**63)

    def __enter__(self) -> RowCopyWriter:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None and self._writer is not None:
            self._writer.abandon()

    def add(self, part: pa.Table) -> None:
        """Append rows."""
        if not part.num_rows:
            return
        times = part.column("time_ns").to_numpy()
        self._low_ns, self._high_ns = (
            min(self._low_ns, int(times.min())),
            max(self._high_ns, int(times.max())),
        )
        self._rows += part.num_rows
        self._buffer_rows(part)
        if self._waiting_rows >= ROW_GROUP_ROWS or self._waiting_bytes >= ROW_GROUP_BYTES:
            table = concat_tables(self._waiting)
            self._waiting, self._waiting_rows, self._waiting_bytes = [], 0, 0
            self._write_table(table.slice(0, ROW_GROUP_ROWS))
            if table.num_rows > ROW_GROUP_ROWS:
                self._buffer_rows(compact_dictionaries(table.slice(ROW_GROUP_ROWS)))

    def _buffer_rows(self, part: pa.Table) -> None:
        self._waiting.append(part)
        self._waiting_rows += part.num_rows
        self._waiting_bytes += part.nbytes

    def _write_table(self, table: pa.Table) -> None:
        self._writer = self._writer or self._begin(first=table)
        self._writer.write(table)

    def finish(self) -> ArchiveFile | None:
        """Make the file's content durable, and return its entry, which still has the source file's name.

        Without any row, no file is written and the result is None.
        """
        if self._waiting:
            self._write_table(concat_tables(self._waiting))
        if self._writer is None:
            return None
        written = self._writer.close()
        assert written.rows == self._rows, "every row that was chosen is in the file"
        return msgspec.structs.replace(
            self._file,
            is_remote=False,
            rows=written.rows,
            bytes=written.size,
            crc32c=written.crc32c,
            tail_bytes=written.tail_bytes,
            tail_crc32c=written.tail_crc32c,
            min_time_ns=self._low_ns,
            max_time_ns=self._high_ns,
        )


def row_groups(file: pq.ParquetFile) -> Iterator[pa.Table]:
    """Yield the row groups of a file. Raises ArchiveError if one can't be read."""
    for number in range(file.num_row_groups):
        try:
            yield file.read_row_group(number, use_threads=False)
        except MemoryError, pa.ArrowCapacityError:  # running out of memory isn't damage
            raise
        except (pa.ArrowException, OSError) as error:
            raise ArchiveError(f"an archive file cannot be read: {error}") from error
