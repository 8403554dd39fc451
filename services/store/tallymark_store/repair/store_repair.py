"""Repairs a stopped store's folder: its small files, and each partition whose log is intact.

The log is never changed. A partition with a damaged log may have lost records, which only its other replicas
or a restore can bring back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store import cluster_id_file
from tallymark_store.archive import manifest as archives
from tallymark_store.checkpoints import checkpoint, incoming_checkpoint, wal_start
from tallymark_store.partition.partition import Partition
from tallymark_store.repair.archive_repair import repair_archive
from tallymark_store.repair.checkpoint_repair import CheckpointRepair
from tallymark_store.repair.context import BackedUpPartition, RepairContext, Result
from tallymark_store.repair.errors import LogDamagedError
from tallymark_store.repair.raw_events import RawEvents
from tallymark_store.replicas.hosted import checkpointed_memberships
from tallymark_store.replication.ports import DurableState, Verdict
from tallymark_store.replication.promises import ReplicasFile, ReplicasFileError
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.verify.overlay_disk import OverlayDisk
from tallymark_store.wal import WalConfig, WalStart, open_wal
from tallymark_store.wal.errors import LogVersionError
from tallymark_store.wal.recovery import MixedLogError
from tallymark_store.whole_files import read_file, replace_file

_OTHER_REPLICAS: Final = (
    ". Other stores have replicas of this partition: start this store, and they rebuild it if they are a "
    "majority"
)


class RepairInputs(NamedTuple):
    """What the repair of a store needs besides its folder."""

    backups_of: Callable[[int], Sequence[BackedUpPartition]]  # by partition; the newest backup first
    scratch: Disk  # an empty folder, on which one partition's checkpoint fits
    cluster_id: str  # "" if it isn't known
    dedup_window_ns: int
    accepts_loss: bool = False
    progress: Callable[[str], None] = lambda _: None


def repair_store(disk: Disk, inputs: RepairInputs, prefix: str = "") -> list[Result]:
    """Repair the folder of a stopped store, which the caller has locked. Return what became of each file.

    `prefix` is the folder's path in the data directory. Raises DiskError; the repair can then be repeated.
    """
    results = [
        Result(f"{prefix}{name}", -1, is_lost=False, sentence=sentence)
        for name, sentence in _repair_cluster_file(disk, inputs.cluster_id)
    ]
    start, repaired = _repair_wal_start(disk)
    results += [
        Result(f"{prefix}checkpoints/{name}", -1, is_lost=False, sentence="written again from its other copy")
        for name in repaired
    ]
    try:
        replicas = ReplicasFile(disk)  # which repairs a damaged slot from the other slot
        replicas.close()
        config = WalConfig(segment_bytes=1 << 20)
        wal, found = open_wal(OverlayDisk(disk.at("wal")), new_log_id=bytes(16), config=config, start=start)
    except ReplicasFileError, LogVersionError, MixedLogError:
        return results  # no server starts on this folder, as the verification says
    with contextlib.closing(wal):
        for number, state in sorted(replicas.states.items()):
            if number in wal.partitions and not found.is_damaged(number):
                backups = inputs.backups_of(number)
                context = RepairContext(disk, prefix, wal, number, backups, accepts_loss=inputs.accepts_loss)
                if _is_repairable(context, state):
                    inputs.progress(f"partition {number}: repairing")
                    with contextlib.suppress(LogDamagedError):  # the verification reports it
                        results += _repair_partition(context, inputs, state.copy_id)
    return results


def _repair_partition(context: RepairContext, inputs: RepairInputs, copy_id: str) -> list[Result]:
    def events_of(state: Partition) -> RawEvents:
        folder, manifest = context.folder("archive"), None
        with contextlib.suppress(DiskError, archives.ArchiveError):
            manifest = archives.decode(read_file(folder, archives.NAME))
        is_own = manifest is not None and (manifest.partition, manifest.copy_id) == (context.number, copy_id)
        return RawEvents(state, context.wal, folder, manifest if is_own else None)

    repair = CheckpointRepair(context, inputs.scratch.at(str(context.number)), inputs.dedup_window_ns)
    repair.copy()
    repair_archive(context, repair.state, copy_id, inputs.scratch.at("log"))
    repair.recount(events_of)
    repair.list_losses()
    if not any(one.is_lost for one in context.results) or not _has_other_members(context):
        return context.results
    return [
        msgspec.structs.replace(one, sentence=one.sentence + _OTHER_REPLICAS) if one.is_lost else one
        for one in context.results
    ]


def _is_repairable(context: RepairContext, state: DurableState) -> bool:
    """Return whether a partition's log reaches its checkpoint, and no snapshot waits for the next start."""
    wal, number, folder = context.wal, context.number, context.folder("checkpoints")
    manifest = checkpoint.intact_manifest(folder, number)
    if state.verdict is Verdict.FINAL or (manifest is not None and manifest.offset > wal.log_end(number)):
        return False
    is_behind = manifest is None or manifest.offset < wal.partitions[number].log_start
    return not (is_behind and incoming_checkpoint.has_complete_marker(folder))


def _has_other_members(context: RepairContext) -> bool:
    manifest = checkpoint.intact_manifest(context.folder("checkpoints"), context.number)
    memberships = checkpointed_memberships(manifest)
    with contextlib.suppress(RemoteProtocolError):
        memberships += WalLog(context.wal, context.number).memberships()
    return bool(memberships) and len(memberships[-1].members) > 1


def _repair_cluster_file(disk: Disk, cluster_id: str) -> list[tuple[str, str]]:
    """Write CLUSTER again, unless it is intact: it may then be another cluster's, like the whole folder."""
    name = cluster_id_file.NAME
    content = read_file(disk, name) if name in disk.list() else b""
    if not cluster_id or not cluster_id_file.decode_cluster_file(content).is_damaged:
        return []
    replace_file(disk, name, cluster_id_file.encode_cluster_file(cluster_id, DATA_FORMAT))
    return [(name, "written again from the coordinator's state")]


def _repair_wal_start(store: Disk) -> tuple[WalStart | None, list[str]]:
    """Return the log's saved state, and the names of its copies that were damaged and are written again."""
    folder = store.at("checkpoints")
    try:
        start = wal_start.load_wal_start(folder, OverlayDisk(store.at("wal")))
    except checkpoint.CheckpointError, LogVersionError:
        return None, []
    if start is None or not (damaged := wal_start.damaged_copies(folder, start)):
        return start, []
    wal_start.write_wal_start(folder, start)
    return start, [*damaged]
