"""Replaces a partition's whole checkpoint with a backup's, if the store's log continues that backup.

The backup's log bridges the offsets between its checkpoint and the start of the store's log. The next start
folds the store's log from there, so the state is exact, with all later erasures and retention.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from functools import partial
from typing import Final

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.offline_checkpoint import take_checkpoint
from tallymark_store.engine.logged_runs import replay
from tallymark_store.partition.partition import Partition
from tallymark_store.repair.context import (
    BackedUpFile,
    BackedUpLog,
    BackedUpPartition,
    RepairContext,
    download,
)
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.wal import DamagedError, PartitionIndex, Wal, WalConfig, open_wal

_SYNC_BYTES: Final = 4 * 1024 * 1024  # of the backup's log between two syncs
_PIECE_BYTES: Final = 1024 * 1024


def replay_backup(
    context: RepairContext, scratch: Disk, dedup_window_ns: int, replaced: Collection[str], erased_below: int
) -> str:
    """Replace the checkpoint from the newest backup that allows it. Return that backup's label, or "".

    Args:
        context: the partition's repair.
        scratch: an empty folder, on which a whole checkpoint fits.
        dedup_window_ns: the cluster's dedup window.
        replaced: the names of the files to keep copies of.
        erased_below: as for `RepairContext.keep`.

    Raises:
        DiskError: a disk operation failed. The repair can be repeated.
    """
    index = context.wal.partitions[context.number]
    for number, backup in enumerate(context.backups):
        folder = scratch.at(str(number))
        try:
            manifest = _continued_checkpoint(backup, index, folder, dedup_window_ns)
        except OSError, RemoteProtocolError, DamagedError, checkpoint.CheckpointError:
            manifest = None  # this backup is damaged, too
        if manifest is not None:
            for name in replaced:
                context.keep("checkpoints", name, erased_below)
            _install(manifest, folder, context.folder("checkpoints"))
        checkpoint.remove(folder, folder.list())
        if manifest is not None:
            return backup.label
    return ""


def _continued_checkpoint(
    backup: BackedUpPartition, index: PartitionIndex, folder: Disk, dedup_window_ns: int
) -> Manifest | None:
    """Put a checkpoint into `folder` from which the store's log continues; None if the backup has none."""
    manifest, log = backup.checkpoint_manifest(), backup.log
    offset = 0 if manifest is None else manifest.offset
    if manifest is not None and offset >= index.log_start:
        if not _ends_record(index, offset, manifest.epoch, manifest.last_append_ns):
            return None
        return _downloaded(backup, manifest, folder)
    if log is None or not log.start <= offset < index.log_start <= log.end:
        return None
    with earlier_log(log, index, folder.at("wal")) as wal:
        if wal is None:
            return None
        partition = Partition(index.partition, dedup_window_ns=dedup_window_ns, indexes=wal.partitions)
        if manifest is not None:
            manifest = _downloaded(backup, manifest, folder)
            if manifest is None:
                return None
            restore(partition, folder, manifest, id_bytes=0)
        replay(wal, partition)
        later = [one for one in WalLog(wal, index.partition).memberships() if one.offset >= offset]
        return take_checkpoint(folder, partition, manifest, later)


@contextlib.contextmanager
def earlier_log(log: BackedUpLog, index: PartitionIndex, scratch: Disk) -> Iterator[Wal | None]:
    """Provide a backup's log up to the start of the store's log; None if the two logs don't join there.

    `scratch` is an empty folder. Raises DiskError, and as `BackedUpLog.records`.
    """
    wal, _ = open_wal(scratch, new_log_id=bytes(16), config=WalConfig(segment_bytes=_SYNC_BYTES))
    try:
        yield wal if _copy_log(log, index, wal) else None
    finally:
        wal.close()
        checkpoint.remove(scratch, scratch.list())


def _ends_record(index: PartitionIndex, offset: int, epoch: int, append_ns: int) -> bool:
    """Return whether a record of this epoch and time ends at the offset. Two such logs are equal below it."""
    is_inside = index.log_start <= offset <= index.log_end and index.is_boundary(offset)
    return is_inside and (index.epoch_before(offset), index.append_ns_before(offset)) == (epoch, append_ns)


def _downloaded(backup: BackedUpPartition, manifest: Manifest, folder: Disk) -> Manifest | None:
    for name in checkpoint.files_of(manifest):
        if name not in backup.files or not download(backup.files[name], folder, name):
            return None
    return verified(folder, manifest)


def _copy_log(log: BackedUpLog, index: PartitionIndex, wal: Wal) -> bool:
    """Copy a backup's log up to the start of the store's log. Return whether the two logs join there."""
    number, waiting = index.partition, 0
    if log.start:
        wal.reset(number, log.start, epoch=log.start_epoch, append_ns=log.start_append_ns)
    for meta, payload in log.records():
        if meta.base_offset != wal.log_end(number) or meta.base_offset >= index.log_start:
            break
        wal.append(meta, [payload])
        if (waiting := waiting + len(payload)) >= _SYNC_BYTES:
            wal.sync_all()
            waiting = 0
    wal.sync_all()
    copied = wal.partitions.get(number)
    return (
        copied is not None
        and copied.log_end == index.log_start
        and _ends_record(index, copied.log_end, copied.last_epoch(), copied.last_append_ns())
    )


def _install(manifest: Manifest, source: Disk, disk: Disk) -> None:
    """Copy a checkpoint to the partition's folder, publish it, and remove the other files."""

    def pieces(name: str) -> Iterator[bytes]:
        with contextlib.closing(source.open(name)) as file:
            for position in range(0, file.size(), _PIECE_BYTES):
                yield file.read(position, _PIECE_BYTES).tobytes()

    # The old checkpoint may have other files of the same names, so they are replaced as late as possible.
    for name, entry in manifest.entries.items():
        if not download(BackedUpFile(entry.size, entry.crc32c, partial(pieces, name)), disk, f"{name}.new"):
            raise checkpoint.CheckpointError(f"the repair's copy of {name} is damaged")
    for name in manifest.entries:
        disk.rename(f"{name}.new", name)
    disk.sync_dir()
    checkpoint.publish(disk, manifest)
    checkpoint.remove(disk, checkpoint.unlisted_files(disk.list(), manifest))
