"""Recovers partitions at startup: opens the log, loads checkpoints, and replays committed records.

The log is the source of truth. If a partition's log is complete, a missing, damaged or unreadable checkpoint
only costs time: the partition is folded again from its first record. If the log begins later, only the
checkpoint holds the earlier state. A damaged file of ids, cells, alerts or months then costs the answers that
need it. Without a manifest and a state file that reach the log's start, the partition is **stopped**, unless
a complete snapshot arrived before the process ended, in which case recovery publishes it. So is a partition
whose next record needs a damaged file. Nothing records that on disk, so the next start tries again.

Damage in the log itself is different: the affected replicas may have lost records. They are refused, with a
message that says where the damage is and what to do, and the other partitions are served.

The log doesn't record which of its records are committed. A checkpoint contains only committed records, and
the REPLICAS file records the high watermark periodically. On a partition's only replica all records are
committed, because its disk alone is a majority. Records not known to be committed stay in the log, and are
not applied until a leader reports them committed.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import msgspec

from tallymark_protocol.errors import ErrorCode, RemoteProtocolError, WireError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.archive import incoming_archive
from tallymark_store.archive.manifest import ArchiveError
from tallymark_store.checkpoints import checkpoint, incoming_checkpoint
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.wal_start import load_wal_start
from tallymark_store.engine.damage import DAMAGE_ADVICE
from tallymark_store.engine.logged_runs import replay
from tallymark_store.immutable_files import REPAIR_ADVICE, FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError, Recovery, Wal, WalConfig, open_wal

# Startup loads only the newest 5 million event ids into memory. Loading costs 150 ns per id, while a lookup
# in four files costs only 100 ns more than a lookup in the table.
START_ID_BYTES = 256 * 1024 * 1024

_log = logging.getLogger(__name__)


class Recovered(msgspec.Struct, frozen=True):
    """The state that was recovered at startup."""

    wal: Wal
    partitions: dict[int, Partition]
    manifests: dict[int, checkpoint.Manifest]  # the newest checkpoint of each partition
    recovery: Recovery
    records_replayed: int
    stopped: frozenset[int] = frozenset()  # the partitions whose log is intact, but whose state isn't
    shortened: frozenset[int] = frozenset()  # the partitions whose log ends below their checkpoint


class _StoppedError(Exception):
    """A partition's log is intact, but its state can't be loaded."""


class _RecordsLostError(DamagedError):
    """An intact checkpoint has records that the log lacks."""


class _RecoveredPartition(NamedTuple):
    partition: Partition
    manifest: checkpoint.Manifest | None = None
    replayed: int = 0  # the number of replayed records
    is_stopped: bool = False
    has_lost_records: bool = False


def recover(
    disk: Disk,
    *,
    partition_count: int,
    dedup_window_ns: int,
    wal_config: WalConfig,
    new_log_id: bytes,
    salt: int,
    report: Callable[[str], None],
    committed_end: Callable[[Wal, int, checkpoint.Manifest | None], int] | None = None,
    id_bytes: int | None = None,
    threads: int = 1,
    suspected: Collection[int] = (),
) -> Recovered:
    """Open a store's data directory.

    Args:
        disk: the data directory.
        partition_count: the cluster's number of partitions.
        dedup_window_ns: how long event ids are remembered.
        wal_config: the log's settings.
        new_log_id: 16 random bytes, the log's id if there is no log yet.
        salt: the seed for this process's hash tables.
        report: called with a message for the operator about damage, from any of the threads.
        committed_end: returns the offset below which a partition's log is known to be committed. It is called
            from any of the threads. None: the whole log is committed.
        id_bytes: the memory for the event ids of all partitions; None: no limit. At most `START_ID_BYTES` are
            loaded from checkpoints in any case.
        threads: how many partitions are loaded and folded in parallel.
        suspected: partitions whose records are all verified, besides those that the log itself suspects.

    Raises:
        DiskError: the disk cannot be read or written.
        LogVersionError: the log is of another version.
        MixedLogError: the log's folder holds segments of several logs.
    """
    checkpoints = disk.at("checkpoints")
    # The previous process may have been killed between renaming a file and syncing its folder. Recovery
    # relies on that file and removes others, so the rename must be made durable first.
    for directory in (
        disk,
        disk.at("wal"),
        checkpoints,
        *(checkpoints.at(folder(n)) for n in range(partition_count)),
    ):
        directory.sync_dir()
    try:
        start = load_wal_start(checkpoints, disk.at("wal"))
    except checkpoint.CheckpointError as error:
        report(f"reading the whole log: {error}")
        start = None
    wal, recovery = open_wal(disk.at("wal"), new_log_id=new_log_id, config=wal_config, start=start)
    recovery = msgspec.structs.replace(recovery, suspected=recovery.suspected.union(suspected))
    for finding in recovery.findings:
        report(f"{finding.file} at {finding.position}: {finding.sentence}; no record was lost")
    id_bytes_each = min(START_ID_BYTES if id_bytes is None else id_bytes, START_ID_BYTES) // partition_count

    def recovered(number: int) -> _RecoveredPartition:
        partition = Partition(number, dedup_window_ns=dedup_window_ns, indexes=wal.partitions, salt=salt)
        return _recover_partition(disk, wal, recovery, partition, report, committed_end, id_bytes_each)

    numbers = range(partition_count)
    if threads > 1 and partition_count > 1:
        # Start with the partitions that have the most to fold, so that all threads finish together.
        behind = {
            number: _offsets_to_replay(checkpoints.at(folder(number)), wal, number) for number in numbers
        }
        with ThreadPoolExecutor(threads, "recovery") as pool:
            running = {
                number: pool.submit(recovered, number)
                for number in sorted(numbers, key=behind.__getitem__, reverse=True)
            }
        found = {number: running[number].result() for number in numbers}
    else:
        found = {number: recovered(number) for number in numbers}
    return Recovered(
        wal,
        {number: one.partition for number, one in found.items()},
        {number: one.manifest for number, one in found.items() if one.manifest is not None},
        recovery,
        sum(one.replayed for one in found.values()),
        stopped=frozenset(number for number, one in found.items() if one.is_stopped),
        shortened=frozenset(number for number, one in found.items() if one.has_lost_records),
    )


def _offsets_to_replay(disk: Disk, wal: Wal, number: int) -> int:
    """Return how many offsets of a partition must be replayed, assuming its checkpoint is usable."""
    try:
        manifest = checkpoint.load_manifest(disk)
    except checkpoint.CheckpointError, DiskError:
        manifest = None
    return wal.log_end(number) - (0 if manifest is None else manifest.offset)


def _recover_partition(
    disk: Disk,
    wal: Wal,
    recovery: Recovery,
    partition: Partition,
    report: Callable[[str], None],
    committed_end: Callable[[Wal, int, checkpoint.Manifest | None], int] | None,
    id_bytes: int,
) -> _RecoveredPartition:
    number = partition.partition
    if recovery.is_damaged(number):
        partition.error = _log_damage_error(number, recovery)
        report(partition.error.message)
        partition.high_watermark = 0
        return _RecoveredPartition(partition)
    manifest: checkpoint.Manifest | None = None
    replayed, failure = 0, None
    try:
        if number in recovery.suspected:
            wal.verify_records(number)
        partition, manifest = _load_checkpoint(
            disk, partition, report, id_bytes, is_of_other_log=recovery.start_ignored
        )
        upto = None
        if committed_end is not None:
            upto = max(committed_end(wal, number, manifest), partition.applied)
        try:
            replayed = replay(wal, partition, upto)
        except FileDamagedError as error:
            if partition.index.log_start > 0:
                raise
            report(f"{error.message}; folding the log again")
            again = partition.empty_copy()
            replayed = replay(wal, again, upto)
            checkpoint.discard(disk.at("checkpoints").at(folder(number)))
            partition, manifest = again, None
    except (_StoppedError, DamagedError) as error:
        failure = error
        partition.error = _damaged_wire_error(f"{error}; {DAMAGE_ADVICE}")
    except RemoteProtocolError as error:
        # The checksums are correct but the content is invalid: a later release or a bug wrote it.
        partition.error = _damaged_wire_error(
            f"partition {number} cannot be read back: {error.message}; {DAMAGE_ADVICE}"
        )
    is_stopped = isinstance(failure, _StoppedError | FileDamagedError)
    if isinstance(failure, _StoppedError):
        error_for_calls, partition = partition.error, partition.empty_copy()  # the state may be half loaded
        partition.error = error_for_calls
        manifest = None
        with contextlib.suppress(DiskError):  # a current manifest names the partition's members
            kept = checkpoint.intact_manifest(disk.at("checkpoints").at(folder(number)), number)
            manifest = kept if kept and kept.offset >= partition.index.log_start else None
    elif failure is not None and not is_stopped:
        wal.mark_damaged(number)
    for message in partition.damaged_files.values():
        report(f"{message}; {REPAIR_ADVICE}")
    if partition.error is not None:
        report(partition.error.message)
    partition.high_watermark = min(partition.applied, partition.log_end)
    return _RecoveredPartition(
        partition, manifest, replayed, is_stopped, isinstance(failure, _RecordsLostError)
    )


_LOST_STATE_ADVICE = "the state below that offset was only in the checkpoint"


def _damaged_wire_error(message: str) -> WireError:
    return WireError(int(ErrorCode.PARTITION_DAMAGED), False, message)


def _log_damage_error(number: int, recovery: Recovery) -> WireError:
    damage = recovery.damages.get(number)
    if damage is None:
        return _damaged_wire_error(
            f"partition {number} may have been in a part of the log that cannot be read any more; "
            f"{DAMAGE_ADVICE}"
        )
    return _damaged_wire_error(
        f"partition {number} is damaged from offset {damage.offset} on: {damage.file} at byte "
        f"{damage.position}: {damage.sentence}; {DAMAGE_ADVICE}"
    )


def _load_checkpoint(
    root: Disk, partition: Partition, report: Callable[[str], None], id_bytes: int, *, is_of_other_log: bool
) -> tuple[Partition, checkpoint.Manifest | None]:
    number = partition.partition
    disk = root.at("checkpoints").at(folder(number))
    start, manifest, is_ahead = partition.index.log_start, None, False
    try:
        manifest = _find_usable_manifest(root, disk, number, start, report)
        if manifest is None:
            _remove_unlisted_files(disk, None)
            return partition, None
        if is_of_other_log:
            # The checkpoint probably belongs to that other log too. Refuse it rather than risk silently wrong
            # totals.
            raise checkpoint.CheckpointError("the saved start state (wal-start) belongs to another log")
        is_ahead = manifest.offset > partition.log_end
        restore(partition, disk, manifest, id_bytes)
        if start == 0 and partition.damaged_files:
            raise checkpoint.CheckpointError(next(iter(partition.damaged_files.values())))
        if not is_ahead:
            _remove_unlisted_files(disk, manifest)
    except _StoppedError, MemoryError:
        raise
    except Exception as error:
        if isinstance(error, DiskError) and not error.is_bad_sector:
            raise
        if isinstance(error, DamagedError) and not isinstance(error, FileDamagedError):
            raise
        # Whether the checkpoint or its reader is at fault, a complete log can rebuild the state.
        sentence = str(error)
        if not isinstance(error, checkpoint.CheckpointError | RemoteProtocolError | DiskError | DamagedError):
            _log.exception("partition %d: restoring the checkpoint failed", number)
            sentence = f"{type(error).__name__} {error}".strip()
        if manifest is not None and _has_later_state_file(disk, manifest):
            sentence += "; the file MANIFEST may be stale, because the folder has a later state file"
        if not is_ahead and start > 0:
            raise _StoppedError(
                f"partition {number}: the log begins at offset {start}, and the checkpoint cannot be used: "
                f"{sentence}; {_LOST_STATE_ADVICE}"
            ) from error
        if not is_ahead:
            report(f"partition {number}: the checkpoint cannot be used, folding the log again: {sentence}")
            if not isinstance(error, checkpoint.OtherVersionError):
                # Keep another release's checkpoint until the next checkpoint, as a fallback if the log is
                # damaged.
                checkpoint.discard(disk)
            return partition.empty_copy(), None
    if is_ahead:
        # A checkpoint is published only when its records are durable, so the log has lost acknowledged
        # records.
        assert manifest is not None, "its offset was compared"
        raise _RecordsLostError(
            f"partition {number}: the log ends at offset {partition.log_end}, but a checkpoint shows that it "
            f"held everything below {manifest.offset}",
            partition=number,
        )
    return partition, manifest


def _has_later_state_file(disk: Disk, manifest: checkpoint.Manifest) -> bool:
    return any(name.startswith(checkpoint.STATE) and name > manifest.state_file for name in disk.list())


def _find_usable_manifest(
    root: Disk, disk: Disk, number: int, start: int, report: Callable[[str], None]
) -> checkpoint.Manifest | None:
    """Return the newest checkpoint's manifest, or None. The checkpoint must reach the log's start.

    If no checkpoint reaches the log's start, a completely received snapshot is published.
    """
    reason = "its checkpoint's file MANIFEST is missing"
    try:
        manifest = checkpoint.load_manifest(disk)
        if manifest is not None and manifest.partition != number:
            raise checkpoint.CheckpointError(f"checkpoint file MANIFEST is of partition {manifest.partition}")
    except checkpoint.CheckpointError as error:
        if start == 0:
            raise
        manifest, reason = None, str(error)
    if manifest is not None and manifest.offset < start:
        reason = f"its checkpoint's file MANIFEST is of offset {manifest.offset}"
        manifest = None
    if start > 0 and manifest is None:
        if incoming_checkpoint.has_complete_marker(disk):
            _publish_received_archive(root, number, start, report)
        manifest = incoming_checkpoint.finish(disk, number, start)
        if manifest is None:
            raise _StoppedError(
                f"partition {number}: the log begins at offset {start}, and {reason}; {_LOST_STATE_ADVICE}"
            )
        report(f"partition {number}: the received snapshot of offset {start} is now in use")
    incoming_checkpoint.clear(disk)
    return manifest


def _publish_received_archive(root: Disk, number: int, start: int, report: Callable[[str], None]) -> None:
    """Publish the archive that was received with a snapshot, if there is one.

    The snapshot's checkpoint is published last.
    """
    disk = root.at("archive").at(folder(number))
    try:
        incoming_archive.activate(disk, number, start)
    except ArchiveError as error:
        # The totals don't need the archive. An archive that ends below the log's start is never extended.
        report(f"partition {number}: the archive received with the snapshot is skipped: {error}")
        incoming_archive.remove_incoming(disk)


def _remove_unlisted_files(disk: Disk, manifest: checkpoint.Manifest | None) -> None:
    """Remove the previous process's leftover files, which the newest checkpoint doesn't list."""
    try:
        if names := checkpoint.unlisted_files(disk.list(), manifest):
            checkpoint.remove(disk, names)
    except DiskError as error:
        _log.warning("leftover files could not be removed: %s", error)
