"""Creates, resets and removes the replicas that a store hosts.

A replica's id, log, checkpoint and in-memory state belong together: if one is lost, the others are discarded.
The replication state machines decide what happens to a replica, and this module carries it out.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

import msgspec

from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError, WireError
from tallymark_runtime.cluster.assignments import ReplicaRecord
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.tasks import wait_event
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.damage import DAMAGE_ADVICE
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.snapshots import Snapshots
from tallymark_store.replication.coordination import Coordination
from tallymark_store.replication.effects import Role
from tallymark_store.replication.ports import DurableState, Member, Membership

_log = logging.getLogger(__name__)

POLL_S = 1.0  # seconds between two polls for removed replicas
POLLS_PER_SAVE = 5  # the high watermarks are saved at every fifth poll


class HostedReplicas:
    """The replicas on one store.

    `node_id` is this store's id, and `new_copy_id` returns a random replica id.
    """

    def __init__(
        self,
        files: StoreFiles,
        coordination: Coordination,
        snapshots: Snapshots,
        *,
        node_id: str,
        new_copy_id: Callable[[], str],
    ) -> None:
        self._store = files.store
        self._coordination = coordination
        self._node_id = node_id
        self._manifests = files.manifests
        self._snapshots = snapshots
        self._new_copy_id = new_copy_id
        self._report = files.store.report

    # ------------------------------------------------------------ creating

    def adopt(
        self, foundings: dict[int, Membership], older: Collection[int] = (), stopped: Collection[int] = ()
    ) -> None:
        """Start the replicas that were found on disk at startup.

        Args:
            foundings: by partition, the founding members, if the coordinator has recorded them.
            older: the partitions whose replicas have acknowledged more records than this disk has.
            stopped: the partitions whose log is intact, but whose state couldn't be loaded.
        """
        store = self._store
        file = store.replicating.file
        if not file.is_new:
            for number in sorted(store.wal.partitions):
                if number not in file.states and store.wal.log_end(number):
                    # The replica was removed, but the process ended before it emptied the replica's log.
                    store.wal.reset(number, 0, epoch=0, append_ns=0)
                    store.forget(number)
        for number, state in sorted(file.states.items()):
            # Only replicas from before the loss of the log are damaged. A replica that was created later has
            # all its records in the current log.
            damage = ""
            if file.is_lost(number):
                damage = "its log is gone: a new log replaced it, or the file REPLICAS is another store's"
            elif number in older:
                damage = (
                    "the data directory is older than this store's record at the coordinator: "
                    "it was restored from a backup, or its file REPLICAS was"
                )
            self._start_replica(
                number, state, foundings.get(number), damage, is_stopped=number in stopped and not damage
            )

    def _start_replica(
        self,
        number: int,
        state: DurableState,
        founding: Membership | None,
        damage: str,
        *,
        is_stopped: bool = False,
    ) -> None:
        store = self._store
        partition = store.partitions[number]
        if damage and partition.error is None:
            self._flag_damaged(partition, damage)
        known = msgspec.structs.replace(
            state, high_watermark=max(state.high_watermark, partition.high_watermark)
        )
        store.replicating.add(
            number,
            known,
            founding=founding,
            earlier=checkpointed_memberships(self._manifests.get(number)),
            is_damaged=partition.error is not None and not is_stopped,
            is_stopped=is_stopped,
        )
        replica = store.replicas[number]
        if replica.role is Role.DAMAGED or is_stopped:
            if partition.error is None:
                self._flag_damaged(partition, replica.why)
            assert partition.error is not None
            partition.error = store.damage_error(number, partition.error)

    def _flag_damaged(self, partition: Partition, why: str) -> None:
        message = f"partition {partition.partition}: {why}; {DAMAGE_ADVICE}"
        partition.error = WireError(int(ErrorCode.PARTITION_DAMAGED), False, message)
        self._report(message)

    async def host(self, number: int) -> None:
        """Host a replica of a partition, under a replica id that is durable and registered.

        Raises:
            TallymarkError: the coordinator didn't answer, or another change is in progress. Retry.
        """
        async with self._snapshots.installer.changing(number):
            await self._host(number)

    async def _host(self, number: int) -> None:
        store, coordination = self._store, self._coordination
        if number in store.replicas and not await self._finish_or_undo_removal(number):
            raise UnavailableError(f"partition {number}: the removed replica is still present")
        item = await coordination.registration(number)
        copy = None if item is None else decode_value(ReplicaRecord, item)
        registered = "" if copy is None or copy.is_removed else copy.copy_id
        replica = store.replicas.get(number)
        if replica is not None:
            if registered != replica.copy_id:  # the process ended before it registered the replica
                await coordination.register_copy(number, replica.copy_id)
            return
        await coordination.catch_up_on_foundings()
        founding = coordination.founding(number)
        damage = ""
        # An earlier attempt may have registered this replica without getting a response, or its request may
        # still arrive.
        begun = store.replicating.file.states.get(number)
        if begun is not None and begun.copy_id == registered:
            state = begun
        elif registered and founding is not None:
            # The files of the registered replica are gone. A new replica replaces it only once a majority of
            # the other replicas is reachable, because the disk may just be unmounted.
            state = DurableState(registered).as_damaged()
            store.replicating.persist(number, state)  # so that a restart also knows of the damage
            damage = "its files are gone, though the replica is registered"
        else:
            state = begun or DurableState(self._new_copy_id())
            store.replicating.persist(number, state)
            if not await coordination.register_new_copy(
                number, state.copy_id, item, is_founded=founding is not None
            ) and not await self._is_registered(number, state.copy_id):
                store.replicating.persist(number, None)
                raise UnavailableError(
                    f"partition {number}: its founding members or its replicas just changed"
                )
        self._start_replica(number, state, founding, damage)
        replica = store.replicas[number]
        store.replicating.call(number, replica.set_assignment, coordination.assignment(number))
        store.replicating.call(number, replica.set_registered, coordination.registered(number))
        late = coordination.founding(number)
        if late is not None and founding is None:
            store.replicating.call(number, replica.set_founding, late)
        coordination.report_leader(number)

    async def _is_registered(self, number: int, copy_id: str) -> bool:
        item = await self._coordination.registration(number)
        return item is not None and decode_value(ReplicaRecord, item) == ReplicaRecord(copy_id)

    # ------------------------------------------------------------ removing

    async def maintain(self) -> None:
        """Until the store stops: save high watermarks, and remove replicas that aren't assigned any more.

        A leader flags such replicas as removed, and each store discards its own flagged replicas.
        """
        turns = 0
        noted = 0  # the last disk version that the coordinator has confirmed, or 0
        while True:
            await wait_event(self._coordination.removed, POLL_S)
            self._coordination.removed.clear()
            if self._store.stopped.is_set():
                return
            turns += 1
            try:
                if turns % POLLS_PER_SAVE == 0:
                    if not await self.save_watermarks():
                        return
                    if noted != (disk_version := self._store.replicating.file.disk_version):
                        await self._coordination.record_disk_version(disk_version)
                        noted = disk_version
                for number, replica in sorted(self._store.replicas.items()):
                    settled = replica.membership.offset < replica.high_watermark
                    if replica.role is Role.LEADER and settled:
                        await self._coordination.remove_copies(
                            number, epoch=replica.epoch, members=replica.membership
                        )
                for number in self._coordination.removed_copies():
                    async with self._snapshots.installer.changing(number):
                        await self._finish_or_undo_removal(number)
            except (TallymarkError, DiskError) as error:
                _log.warning("removed replicas can't be deleted yet: %s", error)

    async def _finish_or_undo_removal(self, number: int) -> bool:
        """Discard a replica that a leader has flagged as removed, or clear a stale flag.

        Returns False if the caller must try again.

        The flag says that the replica was neither a member, according to the leader of that epoch, nor
        assigned to this store. The flag may be stale when it is read: the replica may be a member again, and
        its acknowledgements may count. That needs either a later assignment, or a later leader whose epoch
        the replica has promised. Without either, no quorum depends on the replica. After that check the
        replica sends no more messages under its id.
        """
        store, coordination = self._store, self._coordination
        removal = await coordination.removal(number)
        if removal is None:
            return True
        replica = store.replicas.get(number)
        if replica is None:  # the replica is already discarded, but is still registered
            return await coordination.unregister_copy(removal)
        if (
            removal.assignment is None
            or replica.copy_id != removal.copy.copy_id
            or replica.promised > removal.copy.removed_at
        ):
            return await coordination.clear_removal(removal, replica.copy_id)
        if replica.is_contending:
            store.replicating.call(number, replica.resign, "this replica was removed")
            return False
        store.replicating.silence(number)
        try:
            if not await coordination.confirm_removal(removal) or not store.replicating.remove(number):
                return False
        finally:
            store.replicating.speak(number)
        store.forget(number)
        self._report(f"partition {number}: this replica was removed")
        coordination.report_leader(number)  # releases this node's leader key, if it holds one
        return await coordination.unregister_copy(removal)

    # ------------------------------------------------------------ watermarks

    async def save_watermarks(self) -> bool:
        """Save the high watermarks if they have risen, so that a restart can detect a log that lost records.

        Each save raises the disk version, which `maintain` reports to the coordinator. A disk that is
        restored from an image is thus recognized, even if the image was taken after the last start. The same
        file stops earlier releases from opening a log with newer rules (`replication.promises`).

        Returns False if the disk has failed, in which case the process exits.
        """
        file = self._store.replicating.file
        states = dict(file.states)
        for number, replica in sorted(self._store.replicas.items()):
            state = states.get(number)
            if state is None or replica.role is Role.DAMAGED or state.copy_id != replica.copy_id:
                continue
            known = min(replica.high_watermark, replica.durable_end)
            if known > state.high_watermark:
                states[number] = msgspec.structs.replace(state, high_watermark=known)
        has_newer_rules = any(p.fold.rules.version > 1 for p in self._store.partitions.values())
        if states == file.states and has_newer_rules <= file.has_newer_rules:
            return True
        try:
            await wait_despite_cancel(
                self._store.offload(file.raise_watermarks(states, has_newer_rules=has_newer_rules))
            )
        except DiskError as error:
            self._store.log_failed(error)
            return False
        return True


def checkpointed_memberships(manifest: Manifest | None) -> list[Membership]:
    """Return the memberships in a checkpoint, oldest first. Their records precede the checkpoint."""
    if manifest is None:
        return []
    return [
        Membership(tuple(Member(*pair) for pair in members), offset)
        for offset, members in manifest.memberships
    ]
