"""Saves and loads the log's state at a synced position, so that recovery can start reading there.

The file is stored next to the partitions' folders, and is independent of their checkpoints: neither needs the
other. Once part of the log is dropped, only this file records where each partition's log begins, and no
partition is usable without it. From then on, two copies of the file are kept.
"""

from __future__ import annotations

from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints.checkpoint import CheckpointError, read_container, replace_container
from tallymark_store.wal import WalStart
from tallymark_store.wal.recovery import log_ids_in

WAL_STARTS = ("wal-start", "wal-start-copy")


def write_wal_start(disk: Disk, start: WalStart) -> None:
    """Durably save a synced state of the log, from which the next recovery starts reading.

    Segments that the previous state needs may be removed only afterwards.
    """
    name, copy = WAL_STARTS
    replace_container(disk, name, dict(start.to_arrays()))
    if any(index.log_start or index.next_sequence > len(index) for index in start.partitions.values()):
        replace_container(disk, copy, dict(start.to_arrays()))
    elif copy in disk.list():
        disk.remove(copy)
        disk.sync_dir()


def load_wal_start(disk: Disk, log: Disk | None = None) -> WalStart | None:
    """Return the log's saved state, or None if there is none. Of two intact copies, the later one counts.

    If the copies belong to different logs, the segments in the folder `log` decide.

    Raises:
        CheckpointError: all copies of it are damaged.
        DiskError: all copies of it are damaged, and the first can't be read.
    """
    damage: CheckpointError | DiskError | None = None
    found: WalStart | None = None
    for name in WAL_STARTS:
        try:
            start = read_wal_start(disk, name)
        except (CheckpointError, DiskError) as error:
            damage = damage or error
            continue
        if start is None:
            continue
        if found is None or start.log_id == found.log_id:
            found = start if found is None or start.number > found.number else found
        elif log is not None and found.log_id not in log_ids_in(log):
            found = start
    if found is None and damage is not None:
        raise damage
    return found


def damaged_copies(disk: Disk, start: WalStart | None) -> dict[str, str]:
    """Return by name what is wrong with each copy. `start` is the result of `load_wal_start`."""
    damaged = {}
    for name in WAL_STARTS:
        try:
            copy = read_wal_start(disk, name)
        except (CheckpointError, DiskError) as error:
            damaged[name] = str(error)
            continue
        if copy is not None and start is not None and copy.log_id != start.log_id:
            damaged[name] = f"the file {name} belongs to another log"
    return damaged


def read_wal_start(disk: Disk, name: str) -> WalStart | None:
    """Read one of the files in `WAL_STARTS`, or return None if it is missing. Raises CheckpointError."""
    if name not in disk.list():
        return None
    arrays = {part: data for part, data in read_container(disk, name).items() if not isinstance(data, bytes)}
    try:
        return WalStart.from_arrays(arrays)
    except ValueError as error:
        raise CheckpointError(f"checkpoint file {name}: {error}") from None
