"""Writes a part of an archive's file, by offsets, to a file of its own.

A copy that begins with a snapshot needs this: the sender's archive may reach beyond the snapshot, and the copy's own files may
overlap with the sender's. Memory holds one row group of the file, and one of the new file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import Disk
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.manifest import ArchiveError, file_name
from tallymark_store.archive.merge import joined
from tallymark_store.archive.name_column import AccountTexts
from tallymark_store.archive.parquet_files import (
    ROW_GROUP_BYTES,
    ROW_GROUP_ROWS,
    FileWriter,
    compacted,
    open_file,
)
from tallymark_store.queries.scan.archived_files import ArchiveFile


def cut(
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
    """Write the events of a file at offsets of [first, offset); return None, and write no file, where there are none.

    Args:
        disk: the folder.
        name: the present name of the file, which was verified.
        file: its entry in the manifest.
        offset: exclusive.
        new_name: of the new file, whose content is durable afterwards.
        metadata: of the new file.
        check: called between pieces; what it raises ends it.
        first: inclusive; None: from the file's beginning.

    Raises:
        ArchiveError: the file can't be read.
        DiskError: the disk refused.
    """
    first = file.start_offset if first is None else first
    assert file.start_offset <= first < offset <= file.end_offset, "the range lies within the file"

    def chosen(_: int, group: pa.Table) -> npt.NDArray[np.bool_]:
        offsets = group.column("offset").to_numpy()
        found: npt.NDArray[np.bool_] = (offsets >= first) & (offsets < offset)
        return found

    made = write_part(disk, file, open_file(disk, name), chosen, new_name, metadata, check)
    if made is None:
        return None
    return msgspec.structs.replace(
        made, name=file_name(first, offset), start_offset=first, end_offset=offset, rewritten=0
    )


def write_part(
    disk: Disk,
    file: ArchiveFile,
    opened: pq.ParquetFile,
    choose: Callable[[int, pa.Table], npt.NDArray[np.bool_]],
    new_name: str,
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    accounts: AccountTexts | None = None,
    *,
    change: Callable[[pa.Table], pa.Table] = compacted,
) -> ArchiveFile | None:
    """Write some rows of a file to a new one; return None, and write no file, where there are none. Raises as `cut`.

    Args:
        disk: the folder.
        file: its entry in the manifest.
        opened: the same file.
        choose: returns the wanted rows of a row group, given its number and its rows.
        new_name: as for `cut`.
        metadata: as for `cut`.
        check: as for `cut`.
        accounts: the names of accounts; None: the new file has the names of the old one.
        change: returns the rows to write, given the wanted rows of a row group.
    """
    writer: FileWriter | None = None
    waiting: list[pa.Table] = []
    low = high = 0
    rows = 0
    try:
        for number, group in enumerate(_groups(opened)):
            check()
            part = change(group.filter(pa.array(choose(number, group))))
            if not part.num_rows:
                continue
            times = part.column("time_ns").to_numpy()
            low = min(low, int(times.min())) if rows else int(times.min())
            high = max(high, int(times.max())) if rows else int(times.max())
            rows += part.num_rows
            waiting.append(part)
            has_rows = sum(piece.num_rows for piece in waiting) >= ROW_GROUP_ROWS
            if has_rows or sum(piece.nbytes for piece in waiting) >= ROW_GROUP_BYTES:
                table = joined(waiting)
                writer = writer or FileWriter(
                    disk, new_name, table.slice(0, ROW_GROUP_ROWS), metadata, accounts
                )
                writer.write(table.slice(0, ROW_GROUP_ROWS))
                rest = table.slice(ROW_GROUP_ROWS)
                waiting = [compacted(rest)] if rest.num_rows else []
        if waiting:
            table = joined(waiting)
            writer = writer or FileWriter(disk, new_name, table, metadata, accounts)
            writer.write(table)
        if writer is None:
            return None
        written = writer.close()
        assert written.rows == rows, "every row that was chosen is in the file"
    except BaseException:
        if writer is not None:
            writer.abandon()
        raise
    return msgspec.structs.replace(
        file,
        at_home=False,
        rows=rows,
        bytes=written.size,
        crc32c=written.crc32c,
        tail_bytes=written.tail_bytes,
        tail_crc32c=written.tail_crc32c,
        min_time_ns=low,
        max_time_ns=high,
    )


def _groups(file: pq.ParquetFile) -> Iterator[pa.Table]:
    for number in range(file.num_row_groups):
        try:
            yield file.read_row_group(number, use_threads=False)
        except (MemoryError, pa.ArrowCapacityError):  # is no damage
            raise
        except (pa.ArrowException, OSError) as error:
            raise ArchiveError(f"an archive's file cannot be read: {error}") from error
