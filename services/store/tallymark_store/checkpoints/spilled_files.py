"""Writes files of spilled cells and alert records, and chooses which to merge.

`fold.files.cell_files` and `fold.files.alert_files` define the formats. A file that can't be completed is
removed immediately, and no file is started without enough free space for it: failed attempts must not keep a
full disk full.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk import ByteArray, Disk
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.fold.files import alert_files, cell_files
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile
from tallymark_store.immutable_files import ImmutableFile

Ints = npt.NDArray[np.int64]

MERGED_FILES = 8  # the number of adjacent files of similar size that triggers a merge
_UNEVEN_FILES_MIN = 3 * MERGED_FILES  # from so many files on, files of different sizes are merged too
_SIZE_FACTOR_MAX = 8  # sizes count as similar up to this factor
_ABSORB_FACTOR = 4  # an ended month's file is rewritten once the newer files reach 1/4 of its size
_SMALL_RECORDS = 256  # a file with at most this many records is always merged


def write_cells(
    disk: Disk,
    name: str,
    partition: int,
    records: Iterator[Ints],
    record_count: int,
    group_count: int,
    reserve: DiskReserve = NO_RESERVE,
    *,
    is_salted: bool = False,
) -> SpilledFile:
    """Write, sync and open a cell file.

    Args:
        disk: the partition's folder.
        name: the file's name.
        partition: the partition's number.
        records: the sorted records, in batches.
        record_count: an upper bound for the number of records.
        group_count: an upper bound for the number of cell groups.
        reserve: the disk space to leave free.
        is_salted: whether all replicas can read a file with a salt.

    Raises:
        DiskError: a disk operation failed. The file is removed.
        DamagedError: a file that supplies the records is damaged. The new file is removed.
    """
    reserve.check(disk, name, cell_files.file_bytes_max(record_count, group_count))
    salt = cell_files.salt_of(partition, name) if is_salted else 0
    buffers = cell_files.encode(partition, records, record_count, group_count, salt)
    return write_and_open(disk, name, partition, buffers, SpilledFile, reserve)


def write_alerts(
    disk: Disk,
    name: str,
    partition: int,
    start: int,
    parts: Iterator[Ints],
    count: int,
    reserve: DiskReserve = NO_RESERVE,
) -> AlertFile:
    """Write, sync and open an alert file of `count` records, numbered from `start`.

    Raises like `write_cells`.
    """
    reserve.check(disk, name, alert_files.file_bytes(count))
    return write_and_open(
        disk, name, partition, alert_files.encode(partition, start, parts, count), AlertFile, reserve
    )


def write_and_open[F: ImmutableFile](
    disk: Disk,
    name: str,
    partition: int,
    buffers: Iterator[tuple[int, ByteArray]],
    kind: type[F],
    reserve: DiskReserve,
) -> F:
    """Write and sync a file of buffers with their positions, and open it. Raises like `write_cells`."""
    with reserve.removed_on_failure(disk, name):
        with contextlib.closing(disk.create(name)) as file:
            paced = PacedFile(file)
            for position, data in buffers:
                if position:
                    paced.write(position, data)
                else:
                    paced.seal(data)  # the header, at position 0
        disk.sync_dir()
        return kind.written(disk, partition, name)


def choose_files_to_merge[F: ImmutableFile](
    files: Sequence[F], size: Callable[[F], int], *, files_max: int = 2**63, total_max: int = 2**63
) -> list[F]:
    """Return adjacent files to merge, or an empty list if too few adjacent files have similar sizes.

    A merged file is about as large as its older neighbours or larger, so a record is rewritten once each time
    the data grows by the factor `MERGED_FILES`. If small and large files alternate, no run has similar sizes.
    Once such files pile up, a run is merged if that doubles its largest file.

    Args:
        files: one partition's files in order of age. Cell files must all be of one month.
        size: returns a file's number of records.
        files_max: the limit on files. From half of the limit on, files of any size are merged.
        total_max: the most records that a merged file may have.
    """
    runs = [files[first : first + MERGED_FILES] for first in range(len(files) - MERGED_FILES + 1)]
    alike = [run for run in runs if _are_mergeable_sizes([size(file) for file in run], total_max)]
    if not alike and len(files) >= _UNEVEN_FILES_MIN:
        alike = [run for run in _longer_runs(files) if _doubles([size(file) for file in run], total_max)]
    if not alike and len(files) >= files_max // 2:
        alike = runs
    # Choose the smallest merge, so that small merges continue when the disk has no space for a large one.
    return list(min(alike, key=lambda run: sum(size(file) for file in run), default=[]))


def files_to_compact(files: Sequence[SpilledFile]) -> list[SpilledFile]:
    """Return the newest files of an ended month to merge, or no files if none need merging.

    Afterwards each file is several times as large as all newer files together. A month therefore has few
    files, and late events don't make a backup store its large file again.
    """
    newer = end = 0
    for index, file in enumerate(files):
        if index and file.records <= max(_ABSORB_FACTOR * newer, _SMALL_RECORDS):
            end = index + 1
        newer += file.records
    return list(files[:end])


def _longer_runs[F: ImmutableFile](files: Sequence[F]) -> list[Sequence[F]]:
    lengths = range(MERGED_FILES, 2 * MERGED_FILES + 1)
    return [files[first : first + length] for length in lengths for first in range(len(files) - length + 1)]


def _doubles(sizes: list[int], total_max: int) -> bool:
    return 2 * max(sizes) <= sum(sizes) <= total_max


def _are_mergeable_sizes(sizes: list[int], total_max: int) -> bool:
    return max(sizes) <= _SIZE_FACTOR_MAX * max(min(sizes), 1) and sum(sizes) <= total_max
