"""Installs a fetched snapshot in place of a replica's log and state.

1. The files' checksums are compared with those in the offer, and the new state is loaded alongside the
   current state. The files are durably marked complete (`checkpoints.incoming_checkpoint` and
   `archive.incoming_archive` show the files at each step).
2. Atomically, between two messages, the log is reset to begin at the snapshot's offset, the loaded state
   replaces the current state, and the replica is notified. From then on the replica follows, acknowledges and
   votes. As with any log, none of this takes effect until the reset log is on disk.
3. The archive is published, and then the checkpoint. A crash before that leaves a log that begins beyond
   every checkpoint, and the next start publishes the snapshot. A crash before the reset log is on disk leaves
   the replica unchanged.

`Manifests.lock` is held for steps 2 and 3, so no checkpoint is taken, published or removed meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from typing import Final

from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.archive import incoming_archive
from tallymark_store.archive.manifest import Manifest
from tallymark_store.checkpoints import checkpoint, incoming_checkpoint
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.snapshot_publisher import publish_snapshot, retry_snapshot_publish
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.transfers import Transfer, TransferAbandonedError
from tallymark_store.replication.effects import Role
from tallymark_store.replication.ports import Member, Membership

_log = logging.getLogger(__name__)

_FULL_LOG_RETRY_S: Final = 1.0  # seconds between two attempts while the log is full
_FULL_LOG_ATTEMPTS: Final = 30


class Installer:
    """Replaces replicas' logs and states with snapshots.

    `id_bytes` is the memory that a partition's event ids may take when it is loaded, or None for no limit.
    """

    def __init__(self, files: StoreFiles, id_bytes: int | None) -> None:
        self._files = files
        self._store = files.store
        self._manifests = files.manifests
        self._archiving = files.archiving
        self._id_bytes = id_bytes
        self._offload = files.store.offload
        self._changing: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    def changing(self, number: int) -> asyncio.Lock:
        """Return the lock that is held while a replica is created, removed or replaced by a snapshot."""
        return self._changing[number]

    # ------------------------------------------------------------ files

    async def clear(self, transfer: Transfer) -> None:
        """Remove the files of an earlier incoming snapshot.

        If that snapshot is already installed but not yet published, publish it first.
        """
        number = transfer.number
        async with self._manifests.lock:
            transfer.check()
            partition = self._store.partitions[number]
            await retry_snapshot_publish(self._files, partition)
            await self._offload(incoming_checkpoint.clear, self._manifests.folder(number))

    async def clear_archive(self, number: int) -> None:
        """Remove the partly fetched archive files, from which a retry would otherwise resume."""
        if self._archiving.archiver is not None:
            await self._offload(
                incoming_archive.remove_incoming, self._archiving.archiver.archives.folder(number)
            )

    # ------------------------------------------------------------ installing

    async def install(self, transfer: Transfer, archive: Manifest | None) -> None:
        """Install a fetched snapshot with the offered archive. Retry for a while if the log is full.

        Raises:
            ArchiveError, UnavailableError: as `SnapshotArchives.assemble`.
            CheckpointError, RemoteProtocolError: the files aren't this partition's checkpoint at the offset.
            DiskError: a read or a write has failed.
            TransferAbandonedError: the replica doesn't need the snapshot any more, or the log stayed full.
        """
        disk = self._manifests.folder(transfer.number)
        partition: Partition = await self._offload(self._load_snapshot, transfer, disk)
        transfer.check()
        if archive is not None and self._archiving.archiver is not None:
            await self._archiving.archiver.snapshots.assemble(archive, partition, transfer.offer.offset)
            transfer.check()
        await self._offload(incoming_checkpoint.complete, disk, transfer.manifest, transfer.offer)
        for _ in range(_FULL_LOG_ATTEMPTS):
            if await self._try_install(transfer, disk, partition):
                return
            await asyncio.sleep(_FULL_LOG_RETRY_S)
        raise TransferAbandonedError("the log has no space to install the snapshot")

    def _load_snapshot(self, transfer: Transfer, disk: Disk) -> Partition:
        """Load a snapshot into a new `Partition`, without touching the replica's current state."""
        manifest, staged = transfer.manifest, incoming_checkpoint.with_temporary_names(transfer.manifest)
        incoming_checkpoint.check_offered(disk, transfer.offer)
        # Check the files' own checksums too: the offer's checksums may be those of damaged files.
        staged = verified(disk, staged, skipped=set(staged.entries))
        partition = self._store.partitions[transfer.number].empty_copy()
        restore(partition, disk, staged, self._id_bytes)
        final = {staged: name for name, staged in incoming_checkpoint.temporary_names(manifest).items()}
        partition.damaged_files = {
            name: f"partition {transfer.number}: the file {name} is damaged, as at the store that sent it"
            for name in manifest.entries
        }
        transfer.manifest = checkpoint.with_entries(
            manifest, {final[name]: entry for name, entry in staged.entries.items()}
        )
        for file in partition.files():
            file.staged_name, file.name = file.name, final[file.name]
        partition.high_watermark = transfer.offer.offset
        return partition

    async def _try_install(self, transfer: Transfer, disk: Disk, partition: Partition) -> bool:
        """Install a loaded snapshot. Return False if the log is full."""
        async with self._manifests.lock, self.changing(transfer.number):
            is_complete = await self._offload(incoming_checkpoint.is_complete, disk, transfer.manifest)
            # No await from here to `_replace_log_and_state`, so that these checks still hold there.
            transfer.check()
            if not self._is_wanted(transfer):
                await self._offload(incoming_checkpoint.clear, disk)
                await self.clear_archive(transfer.number)
                raise TransferAbandonedError("the replica doesn't need the snapshot any more")
            if not is_complete:
                raise checkpoint.CheckpointError("files of the received snapshot are missing")
            try:
                self._replace_log_and_state(transfer, partition)
            except BackpressureError as error:
                _log.warning(
                    "partition %d: no space to install a snapshot: %s", transfer.number, error.message
                )
                return False
            await self._publish(transfer, partition)
            return True

    def _is_wanted(self, transfer: Transfer) -> bool:
        """Return whether the replica still lacks the records that the snapshot covers."""
        store, number, offer = self._store, transfer.number, transfer.offer
        replica = store.replicas.get(number)
        return (
            replica is not None
            and (store.partitions[number].error is None or replica.is_stopped)
            and replica.role is not Role.DAMAGED
            and replica.lacks(offer.offset, offer.last_epoch)
        )

    def _replace_log_and_state(self, transfer: Transfer, partition: Partition) -> None:
        """Replace the replica's log and state in one step.

        Raises:
            BackpressureError: the log is full. Nothing has changed.
        """
        number, offer, store = transfer.number, transfer.offer, self._store
        replica = store.replicas[number]
        members = tuple(Member(*pair) for pair in offer.members)
        store.replicating.logs[number].reset(offer.offset, epoch=offer.last_epoch, append_ns=offer.append_ns)
        self._manifests.forget(number)  # the old checkpoint belongs to the discarded log
        store.partitions[number] = partition
        store.progress.end_generation(number)
        if self._archiving.archiver is not None:
            self._archiving.archiver.snapshots.log_replaced(number)
        store.replicating.call(
            number, replica.installed, offer.offset, Membership(members, offer.members_offset)
        )
        if partition.damaged_files:
            store.damage.found.set()
        _log.info("partition %d: installed the snapshot of offset %d", number, offer.offset)

    async def _publish(self, transfer: Transfer, partition: Partition) -> None:
        """Publish the snapshot once the reset of the log is durable."""
        number = transfer.number
        try:
            await publish_snapshot(self._files, partition, transfer.manifest)
        except (DiskError, checkpoint.CheckpointError) as error:
            # The next change of checkpoint files retries the publication (`retry_snapshot_publish`), and so
            # does a restart.
            _log.warning("partition %d: the snapshot is installed, but was not published: %s", number, error)
