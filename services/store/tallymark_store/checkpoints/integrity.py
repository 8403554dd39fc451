"""Verifies every byte of a checkpoint's files before they go to another store or a backup.

The state file is read only at startup. Files of cells, alerts and event ids are read in place, and only the
blocks that are needed are verified. Copying such a file could spread undetected corruption to every replica
and backup. A store therefore verifies a checkpoint's files both before sending them and before adopting them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_files import Entry, open_ids
from tallymark_store.checkpoints.spilled_files import open_alerts, open_cells, open_month_file
from tallymark_store.fold.files.cell_files import TotalsDamagedError
from tallymark_store.fold.files.month_files import MonthFileDamagedError
from tallymark_store.partition.dedup import IdFileError
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError


class DamagedFileError(checkpoint.CheckpointError):
    """The checkpoint's file `name` is missing or differs from what was written."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


def check_files(disk: Disk, manifest: checkpoint.Manifest) -> None:
    """Verify every byte of a checkpoint's files.

    Raises:
        DamagedFileError: a file is damaged or missing.
        DiskError: a file can't be read.
    """
    try:
        checkpoint.check_container(disk, manifest.state_file)
    except checkpoint.CheckpointError as error:
        raise DamagedFileError(manifest.state_file, str(error)) from None
    for name in manifest.cell_files:
        check_blocks(disk, name, manifest.partition, open_cells)
    for name in manifest.alert_files:
        check_blocks(disk, name, manifest.partition, open_alerts)
    for name in manifest.month_files:
        check_blocks(disk, name, manifest.partition, open_month_file)
    for entry in manifest.id_files:
        check_ids(disk, entry)


def opener_of(name: str) -> Callable[[Disk, str, int], Any]:
    """Return the function that opens the cell file, alert file or month file with this name."""
    if name.startswith((checkpoint.MONTH, checkpoint.TEXTS)):
        return open_month_file
    return open_alerts if name.startswith(checkpoint.ALERTS) else open_cells


def check_blocks(disk: Disk, name: str, number: int, open_one: Callable[[Disk, str, int], Any]) -> None:
    """Verify every byte of a cell file, alert file or month file. Raises like `check_files`."""
    try:
        file = open_one(disk, name, number)
    except checkpoint.CheckpointError as error:
        raise DamagedFileError(name, str(error)) from None
    for position in file.damage():
        if position >= 0:
            raise DamagedFileError(name, f"checkpoint file {name} is damaged at byte {position}")


def check_ids(disk: Disk, entry: Entry) -> None:
    """Verify every byte of a file of event ids. Raises like `check_files`."""
    try:
        (ids,) = open_ids(disk, [entry])
        ids.verify(0, len(ids.fences))
    except (checkpoint.CheckpointError, IdFileError) as error:
        raise DamagedFileError(entry[0], str(error)) from None


def replica_damage_error(partition: Partition, error: checkpoint.CheckpointError) -> DamagedError | None:
    """Return the error to report for a damaged file, or None if the replica can do without the file.

    If memory has all of the file's contents, this sets `needs_log`, which makes a new checkpoint due at once.
    """
    if not isinstance(error, DamagedFileError):
        return None
    fold = partition.fold
    for file in fold.month_records.files:
        if file.name == error.name:
            return MonthFileDamagedError(partition.partition, file.name, file.month)
    if error.name in fold.file_names():
        return TotalsDamagedError(f"partition {partition.partition}: {error}", partition=partition.partition)
    if error.name not in {file.name for file in partition.judged.dedup.files}:
        partition.needs_log = True
        return None
    return DamagedError(f"partition {partition.partition}: {error}", partition=partition.partition)
