"""Forwards changes of the coordinator's partition records to the local replicas.

This module validates each leader key that this store created: its epoch must be higher than every epoch that
the partition's log has seen. Otherwise the coordinator's state was lost, and the partition is not served
until an operator restores that state or raises the epoch base.
"""

from __future__ import annotations

import logging

from tallymark_protocol.errors import ErrorCode, WireError
from tallymark_store.engine.store import Store
from tallymark_store.replication.effects import Role
from tallymark_store.replication.key_requests import KeyRequests
from tallymark_store.replication.ports import Membership
from tallymark_store.replication.replica import Replica

_log = logging.getLogger(__name__)


class CoordinatorListener:
    """Tells a store's replicas about changes of their leader keys and members."""

    def __init__(self, store: Store, requests: KeyRequests, *, node_id: str) -> None:
        self._store = store
        self._requests = requests
        self._node_id = node_id
        # The errors of the partitions that aren't served because their leader key's epoch was too low.
        self._low_epoch_errors: dict[int, WireError] = {}

    def _running_replica(self, partition: int) -> Replica | None:
        return None if self._store.stopped.is_set() else self._store.replicas.get(partition)

    # ------------------------------------------------------------ leader keys

    def on_leader(self, partition: int, holder: str, epoch: int) -> None:
        """Handle a change of a leader key. `holder` is the leading node, or "" if the key was deleted."""
        replica = self._running_replica(partition)
        if replica is None:
            if holder == self._node_id:
                self._delete_unused_key(partition, epoch)
            return
        call = self._store.replicating.call
        call(partition, replica.key_changed, holder, epoch)
        if holder == self._node_id:
            call(partition, replica.tick)  # a key from before a restart is deleted at once
        if not holder and replica.is_only_and_damaged:
            # A damaged sole replica doesn't run for leader, so its leader key is created here: clients
            # send their requests only to a leader, and they must receive the error.
            self._requests.create(partition)

    def _delete_unused_key(self, partition: int, epoch: int) -> None:
        """Delete a leader key of this node that no replica uses. It would keep other nodes from leading."""
        if not self._store.stopped.is_set():
            self._requests.delete(partition, epoch)

    def seen(self, partition: int) -> int:
        """Return the highest epoch or metric uid in a partition's log."""
        return self._store.partitions[partition].highest_revision()

    def on_created(self, partition: int, epoch: int, seen: int) -> None:
        """Handle the result of creating a leader key. `epoch` is 0 if no key was created.

        `seen` is the highest epoch or metric uid that the log had when the key was requested.
        """
        replica = self._running_replica(partition)
        if replica is None:
            if epoch:
                self._delete_unused_key(partition, epoch)
            return
        if replica.is_only_and_damaged:
            if not epoch:
                self._requests.create(partition, waits=True)
            return
        call = self._store.replicating.call
        if epoch > seen:
            call(partition, replica.key_created, epoch)
            return
        if epoch:
            self._requests.delete(partition, epoch)
            if epoch >= self._requests.epoch_base:
                # The replica isn't told, so it doesn't retry. Each retry would raise the revision, which
                # would eventually pass `seen` and hide the loss of the coordinator's state.
                self._block_for_low_epoch(partition, epoch, seen)
                return
            # The epoch base was raised while the key was created: another attempt gets a higher epoch.
        call(partition, replica.key_refused)

    def _block_for_low_epoch(self, partition: int, epoch: int, seen: int) -> None:
        message = (
            f"partition {partition}: the leader key has epoch {epoch}, but the log had seen {seen}: the "
            "coordinator's state was lost; with etcd, run `tallymark cluster recover`; otherwise restore a "
            "backup"
        )
        _log.critical("%s", message)
        error = WireError(int(ErrorCode.PARTITION_UNAVAILABLE), False, message)
        self._store.partitions[partition].error = self._low_epoch_errors[partition] = error

    def on_epoch_base(self, base: int) -> None:
        """Handle a new epoch base: partitions whose epoch was too low run for leader again."""
        self._requests.epoch_base = base
        refused, self._low_epoch_errors = self._low_epoch_errors, {}
        for partition, error in sorted(refused.items()):
            replica = self._running_replica(partition)
            if replica is None:
                continue
            held = self._store.partitions[partition]
            if replica.role is Role.DAMAGED:  # the damage was found while the epoch was too low
                damage = WireError(int(ErrorCode.PARTITION_DAMAGED), False, replica.why)
                held.error = self._store.damage_error(partition, damage)
                continue
            if held.error is error:
                held.error = None
            # makes the replica request a new key
            self._store.replicating.call(partition, replica.key_refused)

    def on_lease_lost(self) -> None:
        """Tell all replicas that the lease has expired, so their leader keys may be gone."""
        if self._store.stopped.is_set():
            return
        for number, replica in sorted(self._store.replicas.items()):
            self._store.replicating.call(number, replica.lease_lost)

    # ------------------------------------------------------------ members

    def on_assigned(self, partition: int, nodes: tuple[str, ...]) -> None:
        """Tell a replica to which nodes its partition is assigned."""
        replica = self._running_replica(partition)
        if replica is not None:
            self._store.replicating.call(partition, replica.set_assignment, nodes)

    def on_founded(self, partition: int, membership: Membership) -> None:
        """Tell a replica its partition's first members."""
        replica = self._running_replica(partition)
        if replica is not None:
            self._store.replicating.call(partition, replica.set_founding, membership)

    def on_registered(self, partition: int, nodes: frozenset[str]) -> None:
        """Tell a replica which nodes have registered a replica of its partition."""
        replica = self._running_replica(partition)
        if replica is not None:
            self._store.replicating.call(partition, replica.set_registered, nodes)
