"""Coordinates snapshots, which bring a checkpoint to a replica that the leader's log no longer reaches.

The replicas decide which node is offered a snapshot (`offer`) and which offer is useful (`install`).
`snapshot_sender` is the leader's side; `snapshot_fetcher` and `snapshot_installer` are the receiver's side.
This module decides which snapshot to accept, and when to try the next one after a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING

from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.disk import DiskError, DiskFullError
from tallymark_store.archive.manifest import ArchiveError
from tallymark_store.checkpoints import incoming_checkpoint
from tallymark_store.checkpoints.checkpoint import CheckpointError
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.pin_sets import PinSets
from tallymark_store.replicas.snapshot_fetcher import Fetcher
from tallymark_store.replicas.snapshot_installer import Installer
from tallymark_store.replicas.snapshot_sender import SnapshotSender
from tallymark_store.replicas.transfers import Transfer, TransferAbandonedError
from tallymark_store.replication.background import Background
from tallymark_store.replication.messages import Ask, Offer, Piece
from tallymark_store.replication.ports import ReplicaConfig

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver

_log = logging.getLogger(__name__)

BACK_OFF_NS = 1_000_000_000  # the pause after a failed snapshot; each further failure doubles it
BACK_OFF_NS_MAX = 60_000_000_000


class Snapshots:
    """Sends and receives snapshots for all partitions of a store. `start` it once the archive is open.

    Args:
        files: the running store and its files.
        pin_sets: pins the files that are sent.
        on_erasure: asks the store to turn archiving on.
        config: the timeouts, and the rate at which replicas catch up.
        id_bytes: the memory that a partition's event ids may take when it is loaded, or None for no limit.

    Attributes:
        sending: the leader's side, which offers snapshots.
        installer: installs fetched snapshots.
        installed: the number of snapshots installed since the start.
        received_bytes: the total size of all received pieces.
    """

    def __init__(
        self,
        files: StoreFiles,
        pin_sets: PinSets,
        *,
        on_erasure: Callable[[], None],
        config: ReplicaConfig,
        id_bytes: int | None,
    ) -> None:
        self.installed = self.received_bytes = 0
        self._background = Background()
        self.sending = SnapshotSender(files, pin_sets, self._background.spawn)
        self.installer = Installer(files, id_bytes)
        self._store = files.store
        self._manifests = files.manifests
        self._pin_sets = pin_sets
        self._clock = files.store.clock
        self._archiving = files.archiving
        self._on_erasure = on_erasure
        self._config = config
        self._fetcher = Fetcher(files, config)
        self._transfers: dict[int, Transfer] = {}  # by partition
        # Guards each partition's incoming files.
        self._incoming_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        # By partition: the number of consecutive failed snapshots, and the time until which offers are
        # ignored.
        self._failed: dict[int, tuple[int, int]] = {}
        # By partition with a damaged replica: whether its log is archived. Absent: that hasn't begun.
        self._is_log_archived: dict[int, bool] = {}
        self._is_running = False

    def is_receiving(self) -> bool:
        """Return whether a snapshot is being received."""
        return bool(self._transfers) or any(lock.locked() for lock in self._incoming_locks.values())

    def start(self) -> None:
        """Begin to send and accept offers of snapshots."""
        self._is_running = True

    def halt(self) -> None:
        """Stop at once, as in a crash."""
        self._is_running = False
        self._background.cancel()

    async def close(self) -> None:
        """Abandon the transfers in progress, and wait for their tasks to end."""
        self.halt()
        await self._background.close()

    # ------------------------------------------------------------ requests from replicas and peers

    def offer(self, number: int, to: str, epoch: int) -> None:
        """Offer a node the snapshot that it is already fetching, or else the newest checkpoint.

        Never waits.
        """
        if self._is_running:
            self.sending.offer(number, to, epoch)

    def take(self, sender: str, message: Ask | Piece) -> None:
        """Handle a request for a piece of a snapshot, or a received piece. Never waits."""
        if not self._is_running:
            return
        if isinstance(message, Ask):
            self.sending.on_ask(sender, message)
            return
        transfer = self._transfers.get(message.partition)
        if transfer is not None and transfer.take(message, self._clock.monotonic_ns()):
            self.received_bytes += len(message.data)
            self._fetcher.wake(transfer)

    def install(self, number: int, leader: str, offer: Offer) -> None:
        """Fetch and install a snapshot, unless it is already being fetched. Never waits.

        Raises:
            RemoteProtocolError: the offer is invalid.
        """
        manifest = incoming_checkpoint.manifest_of(offer)
        now_ns = self._clock.monotonic_ns()
        if not self._is_running or (number in self._failed and now_ns < self._failed[number][1]):
            return
        if offer.has_erasure and self._archiving.archiver is None:
            # This store hasn't yet learned of the erasure from the coordinator. Without an archive, this
            # replica would lose the raw events below the snapshot. The leader repeats the offer.
            self._on_erasure()
            return
        before = self._transfers.get(number)
        if before is not None:
            if not before.handle_offer(offer, now_ns):
                return
            self._drop(before)
        transfer = self._transfers[number] = Transfer(leader, offer, manifest, self._config, now_ns)
        self._background.spawn(self._run_transfer(transfer))

    def prepare_rebuild(self, number: int) -> bool:
        """Return whether a damaged replica may be discarded. If not, archive its log first. Never waits.

        The next snapshot may lack events that only this log has.
        """
        archiver, partition = self._archiving.archiver, self._store.partitions[number]
        if archiver is None or partition.applied <= partition.index.log_start:
            return True
        if number not in self._is_log_archived and self._is_running:
            self._is_log_archived[number] = False
            self._background.spawn(self._archive_log(archiver, partition))
        return self._is_log_archived.get(number, False)

    async def _archive_log(self, archiver: Archiver, partition: Partition) -> None:
        number = partition.partition
        try:
            await archiver.snapshots.archive_log(number, partition.applied)
        except (DiskError, TallymarkError) as error:
            _log.warning("partition %d: the damaged replica's log could not be archived: %s", number, error)
        finally:
            # Even after a failure: the partition needs the replica, and only the rebuild frees a full disk.
            if number in self._is_log_archived:
                self._is_log_archived[number] = True

    def forget(self, number: int) -> None:
        """Stop receiving and sending the snapshots of a discarded replica."""
        self._is_log_archived.pop(number, None)
        transfer = self._transfers.get(number)
        if transfer is not None:
            self._drop(transfer)
        self._pin_sets.forget(number)
        if self._archiving.archiver is not None:
            self._archiving.archiver.snapshots.on_replica_discarded(number)

    def _drop(self, transfer: Transfer) -> None:
        transfer.is_dropped = True
        self._fetcher.wake(transfer)
        if self._transfers.get(transfer.number) is transfer:
            del self._transfers[transfer.number]

    # ------------------------------------------------------------ one snapshot

    async def _run_transfer(self, transfer: Transfer) -> None:
        number = transfer.number
        # One transfer at a time: a dropped transfer must close its files before the next one starts.
        async with self._incoming_locks[number]:
            if transfer.is_dropped:
                return
            offset = transfer.offer.offset
            _log.info(
                "partition %d: getting the snapshot of offset %d from %s", number, offset, transfer.leader
            )
            try:
                await self._fetch_and_install(transfer)
                self.installed += 1
                self._failed.pop(number, None)
            except TransferAbandonedError as error:
                _log.warning("partition %d: no snapshot was installed: %s", number, error)
            except (DiskError, TallymarkError, CheckpointError, ArchiveError) as error:
                _log.warning("partition %d: no snapshot was installed: %s", number, error)
                self._back_off(transfer)
                if isinstance(error, DiskFullError):
                    await self._free_disk_space(transfer)
            except Exception:
                # The files are invalid, or the code has a defect. Back off, or the files would be fetched in
                # a tight loop.
                _log.exception("partition %d: no snapshot was installed", number)
                self._back_off(transfer)
            finally:
                self._drop(transfer)

    async def _fetch_and_install(self, transfer: Transfer) -> None:
        """Fetch a snapshot, and install it."""
        number = transfer.number
        await self.installer.clear(transfer)
        await self._fetcher.fetch_checkpoint(transfer, self._manifests.folder(number))
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self._fetcher.keeping_alive(transfer))
            if self._archiving.archiver is not None:  # this replica's archiving pauses meanwhile
                await stack.enter_async_context(self._archiving.archiver.snapshots.receiving(number))
            archive = await self._fetcher.fetch_archive(transfer)
            transfer.is_here = True
            await self.installer.install(transfer, archive)

    async def _free_disk_space(self, transfer: Transfer) -> None:
        """Delete the fetched files, because the log needs the disk space.

        The next attempt deletes any file that can't be deleted now.
        """
        with contextlib.suppress(TransferAbandonedError, DiskError, TallymarkError):
            await self.installer.clear(transfer)
            await self.installer.clear_archive(transfer.number)

    def _back_off(self, transfer: Transfer) -> None:
        """Ignore a partition's offers for a time that doubles with each consecutive failure."""
        if transfer.is_dropped:
            return
        failures, _ = self._failed.get(transfer.number, (0, 0))
        pause_ns = min(BACK_OFF_NS << min(failures, 10), BACK_OFF_NS_MAX)
        self._failed[transfer.number] = (failures + 1, self._clock.monotonic_ns() + pause_ns)
