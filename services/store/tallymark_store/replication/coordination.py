"""Watches the coordinator's partition records, and registers this store's replicas there.

The coordinator may be unreachable at any time. The store watches the records, and learns of each change once
the coordinator is back.

    leaders/<partition>          the node that leads, or is about to; `Replica.key_changed`
    assignments/<partition>      the nodes that should host the partition; `Replica.set_assignment`
    founding/<partition>         the first members; `Replica.set_founding`
    copies/<partition>/<node>    replica ids, registered before the replicas participate;
                                 `Replica.set_registered`
    epoch_base                   the number from which new epochs are counted
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

import msgspec

from tallymark_protocol.errors import RemoteProtocolError, TallymarkError
from tallymark_runtime.cluster.assignments import (
    ASSIGNMENTS,
    COPIES,
    FOUNDING,
    Assignment,
    DiskVersion,
    Founding,
    ReplicaRecord,
    assignment_key,
    copy_key,
    disk_version_key,
    founding_key,
)
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.records import (
    EPOCH_BASE,
    LEADERS,
    EpochBase,
    Leader,
    decode_value,
    epoch_of,
    leader_key,
)
from tallymark_runtime.coordinator import (
    Compare,
    Coordinator,
    Delete,
    Get,
    KeyValue,
    Put,
    Target,
    absent,
    as_read,
    unchanged,
)
from tallymark_store.replication.background import Background
from tallymark_store.replication.ports import Member, Membership

_log = logging.getLogger(__name__)

RETRY_S: Final = 0.2  # seconds between two attempts


class RecordListener(Protocol):
    """Is notified of changed coordinator records; see `coordinator_listener.CoordinatorListener`."""

    def on_leader(self, partition: int, holder: str, epoch: int) -> None:
        """Handle a new holder of the leader key, with its epoch. "" means that the key was deleted."""
        ...

    def on_assigned(self, partition: int, nodes: tuple[str, ...]) -> None:
        """Handle a new assignment: the nodes that should host the partition."""
        ...

    def on_founded(self, partition: int, membership: Membership) -> None:
        """Handle the partition's founding members."""
        ...

    def on_registered(self, partition: int, nodes: frozenset[str]) -> None:
        """Handle a change of the nodes that have a registered replica which isn't flagged as removed."""
        ...

    def on_epoch_base(self, base: int) -> None:
        """Handle a new epoch base: the number from which new epochs are counted."""
        ...


class Removal(NamedTuple):
    """A registration of this node that a leader has flagged as removed."""

    item: KeyValue
    copy: ReplicaRecord
    assignment: KeyValue | None  # the older assignment without this node; None if the flag is stale


class _PartitionWatch(Catalog):
    """Watches a prefix whose keys begin with a partition's number."""

    def __init__(
        self,
        coordinator: Coordinator,
        prefix: bytes,
        put: Callable[[int, KeyValue], None],
        deleted: Callable[[int, KeyValue], None] = lambda _, __: None,
    ) -> None:
        super().__init__(coordinator, prefix)
        self._skip = len(prefix)
        self._put = put
        self._deleted = deleted

    def on_put(self, item: KeyValue) -> None:
        """Call the callback for a key that was set."""
        self._notify(self._put, item)

    def on_delete(self, item: KeyValue) -> None:
        """Call the callback for a key that was deleted."""
        self._notify(self._deleted, item)

    def _notify(self, callback: Callable[[int, KeyValue], None], item: KeyValue) -> None:
        name = item.key[self._skip :].split(b"/")[0]
        if not name.isdigit():
            return
        try:
            callback(int(name), item)
        except RemoteProtocolError as error:
            _log.warning("ignoring a coordinator record: %s", error.message)


class _EpochBaseWatch(Catalog):
    """Watches the epoch base."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[int], None]) -> None:
        super().__init__(coordinator, EPOCH_BASE)
        self._on_change = on_change

    def on_put(self, item: KeyValue) -> None:
        """Call the callback with the new epoch base."""
        self._on_change(decode_value(EpochBase, item).base)


class Coordination:
    """Watches the partition records, and registers this node's replicas. `start` it, and `close` it.

    Attributes:
        changed: is set when an assignment or a replica's registration changes. The waiter clears it.
        removed: is set when a leader flags a replica of this node as removed. The waiter clears it.
    """

    def __init__(
        self, coordinator: Coordinator, *, node_id: str, partition_count: int, news: RecordListener
    ) -> None:
        self.changed = asyncio.Event()
        self.removed = asyncio.Event()
        self._coordinator = coordinator
        self._node_id = node_id
        self._partition_count = partition_count
        self._news = news
        self._background = Background()
        self._registered: dict[int, frozenset[str]] = {}  # by partition, the nodes that have a replica
        self._leaders = _PartitionWatch(
            coordinator,
            LEADERS,
            self.report_leader_key,
            lambda number, item: news.on_leader(number, "", epoch_of(item)),
        )
        self._assignments = _PartitionWatch(coordinator, ASSIGNMENTS, self._on_assignment)
        self._foundings = _PartitionWatch(
            coordinator, FOUNDING, lambda number, item: news.on_founded(number, founding_of(item))
        )
        self._copies = _PartitionWatch(coordinator, COPIES, self._on_replica_put, self._on_replica_deleted)
        self._watches: tuple[Catalog, ...] = (
            self._leaders,
            self._assignments,
            self._foundings,
            self._copies,
            _EpochBaseWatch(coordinator, news.on_epoch_base),
        )

    async def start(self) -> None:
        """Start the watches, and return once all existing records are loaded."""
        for watch in self._watches:
            await watch.start()
        for partition in range(self._partition_count):
            self.report_leader(partition)  # a watch doesn't report absent keys

    async def close(self) -> None:
        """Stop the watches."""
        await self._background.close()
        for watch in self._watches:
            await watch.close()

    # ------------------------------------------------------------ leaders

    def has_leader(self, partition: int) -> bool:
        """Return whether any node holds the partition's leader key, as far as this store knows."""
        return self._leaders.item(leader_key(partition)) is not None

    async def catch_up_on_leaders(self) -> None:
        """Wait until the watch has all current leader keys. Raises TallymarkError."""
        await self._leaders.catch_up()

    def report_leader(self, partition: int) -> None:
        """Notify the listener again of the leader key's holder, for a replica that was just created."""
        item = self._leaders.item(leader_key(partition))
        if item is None:
            self._news.on_leader(partition, "", 0)
        else:
            self.report_leader_key(partition, item)

    def report_leader_key(self, partition: int, item: KeyValue) -> None:
        """Notify the listener of the holder of this leader key."""
        self._news.on_leader(partition, decode_value(Leader, item).node_id, epoch_of(item))

    # ------------------------------------------------------------ members

    def _on_assignment(self, partition: int, item: KeyValue) -> None:
        self._news.on_assigned(partition, decode_value(Assignment, item).nodes)
        self.changed.set()

    def assignment(self, partition: int) -> tuple[str, ...]:
        """Return the nodes that should host a partition, as far as this store knows."""
        item = self._assignments.item(assignment_key(partition))
        return () if item is None else decode_value(Assignment, item).nodes

    def own_assignments(self) -> dict[int, int]:
        """Return the partitions that this node should host, with the revisions of their assignments."""
        found = {}
        for partition in range(self._partition_count):
            item = self._assignments.item(assignment_key(partition))
            if item is not None and self._node_id in decode_value(Assignment, item).nodes:
                found[partition] = item.mod_revision
        return found

    async def catch_up_on_assignments(self) -> None:
        """Wait until the watch has all current assignments. Raises TallymarkError."""
        await self._assignments.catch_up()

    def founding(self, partition: int) -> Membership | None:
        """Return a partition's founding members, or None if this store doesn't know them."""
        item = self._foundings.item(founding_key(partition))
        return None if item is None else founding_of(item)

    async def catch_up_on_foundings(self) -> None:
        """Wait until the watch has all current founding records. Raises TallymarkError."""
        await self._foundings.catch_up()

    def _on_replica_put(self, partition: int, item: KeyValue) -> None:
        self.changed.set()
        is_removed = decode_value(ReplicaRecord, item).is_removed
        if is_removed and item.key == copy_key(partition, self._node_id):
            self.removed.set()
        self._update_registered(partition, item.key, is_there=not is_removed)

    def _on_replica_deleted(self, partition: int, item: KeyValue) -> None:
        self._update_registered(partition, item.key, is_there=False)

    def _update_registered(self, partition: int, key: bytes, *, is_there: bool) -> None:
        before = self.registered(partition)
        node = key.removeprefix(copy_key(partition, "")).decode("utf-8", "replace")
        after = before | {node} if is_there else before - {node}
        if after != before:
            self._registered[partition] = after
            self._news.on_registered(partition, after)

    def registered(self, partition: int) -> frozenset[str]:
        """Return the nodes with a registered replica that isn't removed, as far as this store knows."""
        return self._registered.get(partition, frozenset())

    # ------------------------------------------------------------ registrations of this node

    async def record_disk_version(self, number: int) -> None:
        """Record this store's disk version at the coordinator. The disk must already have it."""
        await self._coordinator.put(
            disk_version_key(self._node_id), msgspec.msgpack.encode(DiskVersion(number))
        )

    async def registration(self, partition: int) -> KeyValue | None:
        """Read this node's registration for a partition. Raises TallymarkError."""
        return await self._coordinator.get(copy_key(partition, self._node_id))

    async def register_new_copy(
        self, partition: int, copy_id: str, before: KeyValue | None, *, is_founded: bool
    ) -> bool:
        """Register a new replica. Return False if a record has changed since the caller read it.

        Args:
            partition: the partition's number.
            copy_id: the new replica's id.
            before: the registration to replace, if any.
            is_founded: whether the caller has read the partition's founding record. If it hasn't, that record
                must still be absent, because it may later name this replica.

        Raises:
            TallymarkError: the coordinator did not answer.
        """
        key = copy_key(partition, self._node_id)
        compares = [as_read(key, before)]
        if not is_founded:
            compares.append(absent(founding_key(partition)))
        put = Put(key, msgspec.msgpack.encode(ReplicaRecord(copy_id)))
        return (await self._coordinator.txn(compares, [put])).succeeded

    async def register_copy(self, partition: int, copy_id: str) -> None:
        """Register this node's replica. Raises TallymarkError."""
        key = copy_key(partition, self._node_id)
        await self._coordinator.put(key, msgspec.msgpack.encode(ReplicaRecord(copy_id)))

    def register_copy_in_background(self, partition: int, copy_id: str) -> None:
        """Register this node's replica in the background, and retry until that succeeds."""

        async def register() -> None:
            while True:
                try:
                    await self.register_copy(partition, copy_id)
                except TallymarkError as error:
                    _log.warning("the replica of partition %d could not be registered: %s", partition, error)
                    await asyncio.sleep(RETRY_S)
                else:
                    return

        self._background.spawn(register())

    # ------------------------------------------------------------ removed replicas

    async def remove_copies(self, partition: int, *, epoch: int, members: Membership) -> None:
        """As leader, flag the replicas that are neither members nor assigned as removed.

        The flag is set in the replica's registration, which has the replica id. Deleting the registration
        wouldn't do: a registration is also missing when the coordinator's state is older than the replica.

        The flags are set only if the leader key is still that of this epoch, and the assignment is still the
        one that this node knows. No leader can then have made the replica a member again.

        Raises TallymarkError.
        """
        staying = {member.node_id for member in members.members}
        if self.registered(partition) <= staying:
            return
        leader = self._leaders.item(leader_key(partition))
        assignment = self._assignments.item(assignment_key(partition))
        if leader is None or epoch_of(leader) != epoch or assignment is None:
            return
        staying |= set(decode_value(Assignment, assignment).nodes)
        prefix = COPIES + b"%d/" % partition
        compares = [
            Compare(leader.key, Target.CREATE_REVISION, "=", leader.create_revision),
            unchanged(assignment),
        ]
        removals: list[Put] = []
        for item in self._copies.items():
            if not item.key.startswith(prefix):
                continue
            copy = decode_value(ReplicaRecord, item)
            if not copy.is_removed and item.key[len(prefix) :].decode("utf-8", "replace") not in staying:
                flagged = msgspec.structs.replace(copy, is_removed=True, removed_at=epoch)
                compares.append(unchanged(item))
                removals.append(Put(item.key, msgspec.msgpack.encode(flagged)))
        if removals:
            # If the comparison fails, the next call tries again.
            await self._coordinator.txn(compares, removals)

    def removed_copies(self) -> list[int]:
        """Return the partitions whose replica on this node is flagged as removed, by the last watch."""
        found = []
        for partition in range(self._partition_count):
            if self._node_id in self.registered(partition):
                continue
            item = self._copies.item(copy_key(partition, self._node_id))
            if item is not None and decode_value(ReplicaRecord, item).is_removed:
                found.append(partition)
        return found

    async def removal(self, partition: int) -> Removal | None:
        """Read this node's registration; None unless it is flagged as removed. Raises TallymarkError."""
        item = await self.registration(partition)
        if item is None or not decode_value(ReplicaRecord, item).is_removed:
            return None
        assignment = await self._coordinator.get(assignment_key(partition))
        stands = (
            assignment is not None
            # Under a later assignment, the replica may have become a member again.
            and assignment.mod_revision < item.mod_revision
            and self._node_id not in decode_value(Assignment, assignment).nodes
        )
        return Removal(item, decode_value(ReplicaRecord, item), assignment if stands else None)

    async def confirm_removal(self, removal: Removal) -> bool:
        """Return whether the removal flag and its assignment are both unchanged. Raises TallymarkError."""
        if removal.assignment is None:
            return False
        compares = [unchanged(removal.item), unchanged(removal.assignment)]
        # The transaction includes a read, because a lagging etcd member may answer one that has no
        # operations.
        return (await self._coordinator.txn(compares, [Get(removal.item.key)])).succeeded

    async def clear_removal(self, removal: Removal, copy_id: str) -> bool:
        """Replace a stale removal flag with this replica's registration, and return whether that succeeded.

        Raises TallymarkError.
        """
        put = Put(removal.item.key, msgspec.msgpack.encode(ReplicaRecord(copy_id)))
        return (await self._coordinator.txn([unchanged(removal.item)], [put])).succeeded

    async def unregister_copy(self, removal: Removal) -> bool:
        """Delete the registration of a discarded replica, and return whether that succeeded.

        Raises TallymarkError.
        """
        return (await self._coordinator.txn([unchanged(removal.item)], [Delete(removal.item.key)])).succeeded


def founding_of(item: KeyValue) -> Membership:
    """Decode a partition's founding members from the coordinator's record. Raises RemoteProtocolError."""
    founding = decode_value(Founding, item)
    return Membership(tuple(Member(node, copy_id) for node, copy_id in founding.members))
