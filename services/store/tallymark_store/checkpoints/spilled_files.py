"""Writes and opens files of spilled cells and alert records, and chooses which to merge.

`fold.unit_files` and `fold.alert_files` define the formats. A file that can't be completed is removed
immediately, and no file is started without enough free space for it: failed attempts must not keep a full
disk full.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import ByteArray, Disk, File
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.checkpoints.checkpoint import CheckpointError, open_file
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.fold.files import alert_files, cell_files
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import (
    SpilledFile,
    TotalsDamagedError,
)
from tallymark_store.fold.files.file_headers import SpilledFileError
from tallymark_store.fold.files.month_files import MonthFile

Ints = npt.NDArray[np.int64]
F = TypeVar("F")  # a file as it is read

MERGED_FILES = 8  # neighbours of about one size are merged when there are so many
_SIZES = 8  # files are of about one size up to this factor
_ABSORBED_SHARE = 4  # an ended month's file is written again when newer files have this part of its size
_SMALL_RECORDS = 256  # a file with no more records is always written again


def write_cells(
    disk: Disk,
    name: str,
    partition: int,
    records: Iterator[Ints],
    record_count: int,
    group_count: int,
    room: DiskReserve = NO_RESERVE,
) -> SpilledFile:
    """Write and sync a file of units, and open it.

    Args:
        disk: the partition's folder.
        name: of the file.
        partition: whose cells.
        records: of the units, in parts.
        record_count: at most so many records come.
        group_count: at most so many units.
        room: of the disk that is left to others.

    Raises:
        DiskError: the disk refuses; nothing of the file stays.
        DamagedError: a file that the records are read from is damaged; nothing of the new file stays.
    """
    room.check(disk, name, cell_files.file_bytes_max(record_count, group_count))
    buffers = cell_files.encode(partition, records, record_count, group_count)
    return _write(disk, name, partition, buffers, open_cells, room)


def write_alerts(
    disk: Disk,
    name: str,
    partition: int,
    start: int,
    parts: Iterator[Ints],
    count: int,
    room: DiskReserve = NO_RESERVE,
) -> AlertFile:
    """Write and sync a file of `count` alert records from a position on, and open it.

    Raises as `write_cells`.
    """
    room.check(disk, name, alert_files.file_bytes(count))
    return _write(
        disk, name, partition, alert_files.encode(partition, start, parts, count), open_alerts, room
    )


def _write(
    disk: Disk,
    name: str,
    partition: int,
    buffers: Iterator[tuple[int, ByteArray]],
    open_one: Callable[[Disk, str, int], F],
    room: DiskReserve,
) -> F:
    with room.removed_on_failure(disk, name):
        file = disk.create(name)
        try:
            paced = PacedFile(file)
            for place, data in buffers:
                if place:
                    paced.write(place, data)
                else:
                    paced.seal(data)
        finally:
            file.close()
        disk.sync_dir()
        try:
            return open_one(disk, name, partition)
        except CheckpointError as error:
            raise TotalsDamagedError(f"partition {partition}: {error}", partition=partition) from error


def open_cells(disk: Disk, name: str, partition: int) -> SpilledFile:
    """Open a file of units. Raises CheckpointError where it is missing or damaged."""
    return _open(disk, name, lambda file: SpilledFile(name, file.map(), partition, file.read))


def open_alerts(disk: Disk, name: str, partition: int) -> AlertFile:
    """Open a file of alert records. Raises CheckpointError where it is missing or damaged."""
    return _open(disk, name, lambda file: AlertFile(name, file.map(), partition, file.read))


def open_month_file(disk: Disk, name: str, partition: int) -> MonthFile:
    """Open a month file. Raises CheckpointError where it is missing or damaged."""
    return _open(disk, name, lambda file: MonthFile(name, file.map(), partition))


def _open(disk: Disk, name: str, kind: Callable[[File], F]) -> F:
    file = open_file(disk, name)
    try:
        return kind(file)
    except SpilledFileError as error:
        raise CheckpointError(str(error)) from None
    finally:
        file.close()


def mergeable(
    files: Sequence[F], size: Callable[[F], int], *, files_max: int = 2**63, total_max: int = 2**63
) -> list[F]:
    """Return neighbours that are to be merged; none where there are not enough of about one size.

    A merged file is about as large as its older neighbours or larger, so a record is written again once for
    each power of `MERGED_FILES` that there are.

    Args:
        files: of one partition, by age; of cells, those of one month.
        size: how many records a file has.
        files_max: how many files there may be. Half of that, and neighbours of any size are merged.
        total_max: how many records a merged file may have.
    """
    runs = [files[first : first + MERGED_FILES] for first in range(len(files) - MERGED_FILES + 1)]
    alike = [run for run in runs if _is_alike([size(file) for file in run], total_max)]
    if not alike and len(files) >= files_max // 2:
        alike = runs
    # The smallest run first: where the disk has no room for a large merge, small ones go on.
    return list(min(alike, key=lambda run: sum(size(file) for file in run), default=[]))


def settling(files: Sequence[SpilledFile]) -> list[SpilledFile]:
    """Return the newest files of an ended month that are to be merged; none where the files can stay.

    Afterwards each file is several times as large as all newer ones together. So a month has few files, and
    late events don't make a backup store its large file again.
    """
    newer = end = 0
    for place, file in enumerate(files):
        if place and file.records <= max(_ABSORBED_SHARE * newer, _SMALL_RECORDS):
            end = place + 1
        newer += file.records
    return list(files[:end])


def _is_alike(sizes: list[int], total_max: int) -> bool:
    return max(sizes) <= _SIZES * max(min(sizes), 1) and sum(sizes) <= total_max
