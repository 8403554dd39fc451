"""Maintains this store's lease at the coordinator, and the keys attached to it.

    nodes/store/<node>     this store and its address
    leaders/<partition>    the partitions that this store leads, or is about to lead; replicas request them
                           (`KeyRequests`)

The coordinator may be unreachable at any time. A failed call is retried for as long as its result is still
needed.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final, Protocol

import msgspec

from tallymark_protocol.errors import RemoteProtocolError, TallymarkError
from tallymark_runtime.catalogs.metrics import SourceCatalog
from tallymark_runtime.cluster.epochs import create_leader_key
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.cluster.move_switch import Moving
from tallymark_runtime.cluster.records import Leader, Node, epoch_of, leader_key, node_key
from tallymark_runtime.coordinator import Compare, Coordinator, Delete, Target
from tallymark_store.replication.background import Background
from tallymark_store.replication.coordination import Coordination
from tallymark_store.replication.driver import Identity
from tallymark_store.replication.key_requests import CreateKey, KeyRequests, RegisterCopy

_log = logging.getLogger(__name__)

RETRY_S: Final = 0.2  # seconds between two attempts
CALL_S: Final = 5.0  # the timeout of one call to the coordinator
# The most leader keys that are created concurrently. More calls would delay the watch events about other
# stores' keys, and replicas that miss those events request their keys again.
CREATING_MAX: Final = 16


class KeyListener(Protocol):
    """Is notified of the results of key requests; see `coordinator_listener.CoordinatorListener`."""

    def seen(self, partition: int) -> int:
        """Return the highest epoch or metric uid in a partition's log."""
        ...

    def on_created(self, partition: int, epoch: int, seen: int) -> None:
        """Handle the result of creating a key. The epoch is 0 if no key was created.

        `seen` is the result of `seen` from before the request.
        """
        ...

    def on_leader(self, partition: int, holder: str, epoch: int) -> None:
        """Handle a new holder of a leader key. "" means that the key was deleted."""
        ...

    def on_lease_lost(self) -> None:
        """Handle the loss of the lease: all keys attached to it may be gone."""
        ...


class LeasedKeys:
    """Keeps a lease, and creates and deletes the keys attached to it. `start` it, and `close` it.

    `node` is this store's registration. A new leader refreshes `sources` and `moving`.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        coordination: Coordination,
        *,
        identity: Identity,
        node: Node,
        sources: SourceCatalog,
        moving: Moving,
        lease: LeaseKeeper,
        requests: KeyRequests,
        news: KeyListener,
    ) -> None:
        self._coordinator = coordinator
        # Within a process no call gets lost, and a retry would wait for the same slow disk.
        self._call_s = None if coordinator.is_in_process else CALL_S
        self._coordination = coordination
        self._identity = identity
        self._node = node
        self._sources = sources
        self._moving = moving
        self._lease = lease
        self._requests = requests
        self._news = news
        self._background = Background()
        self._creating = asyncio.Semaphore(CREATING_MAX)
        self._deleting: dict[int, int] = {}  # epochs of leader keys that are being deleted, by partition

    async def start(self) -> None:
        """Get a lease, and register this store under it."""
        await self._lease.grant()
        await self._register()
        self._background.spawn(self._keep_lease())
        self._background.spawn(self._serve_requests())

    async def close(self) -> None:
        """Stop, and revoke the lease, so that the coordinator deletes all keys attached to it."""
        lease = self._lease.lease
        await self._background.close()
        self._lease.lease = 0
        self._lease.close()
        if lease:
            await self._revoke(lease)

    # ------------------------------------------------------------ the lease

    async def _register(self) -> None:
        key = node_key("store", self._node.node_id)
        await self._coordinator.put(key, msgspec.msgpack.encode(self._node), lease=self._lease.lease)

    async def _keep_lease(self) -> None:
        while True:
            lease = self._lease.lease
            reason = await self._lease.keep()
            _log.warning("the lease of this store is lost: %s", reason)
            self._news.on_lease_lost()
            # The coordinator may keep the lease's keys for a while, so revoke it. This store no longer relies
            # on them.
            self._background.spawn(self._revoke(lease))
            while True:
                try:
                    async with asyncio.timeout(self._call_s):
                        await self._lease.grant()
                    break
                except (TallymarkError, TimeoutError) as error:
                    _log.warning("a lease could not be acquired: %s", str(error) or "timed out")
                    await asyncio.sleep(RETRY_S)
            # Register in the background: replicas already lead under the new lease, so its renewal must not
            # wait.
            self._background.spawn(self._register_again(self._lease.lease))

    async def _register_again(self, lease: int) -> None:
        """Register under a new lease, and retry until that succeeds or the lease is lost."""
        while self._lease.lease == lease:
            try:
                async with asyncio.timeout(self._call_s):
                    await self._register()
            except (TallymarkError, TimeoutError) as error:
                _log.warning("this store could not be registered: %s", str(error) or "timed out")
                await asyncio.sleep(RETRY_S)
            else:
                return

    async def _revoke(self, lease: int) -> None:
        try:
            async with asyncio.timeout(self._call_s):
                await self._coordinator.lease_revoke(lease)
        except (TallymarkError, TimeoutError) as error:
            _log.info("the lease was not released: %s", str(error) or "timed out")

    # ------------------------------------------------------------ leader keys

    async def _serve_requests(self) -> None:
        """Start a task for each request as it arrives."""
        while True:
            request = await self._requests.next()
            if isinstance(request, CreateKey):
                self._background.spawn(self._create(request))
            elif isinstance(request, RegisterCopy):
                self._coordination.register_copy_in_background(request.partition, request.copy_id)
            elif self._deleting.get(request.partition) != request.epoch:
                self._deleting[request.partition] = request.epoch
                self._background.spawn(self._delete(request.partition, request.epoch))

    async def _create(self, request: CreateKey) -> None:
        partition = request.partition
        if request.waits:
            await asyncio.sleep(RETRY_S)
            if self._coordination.has_leader(partition):
                return
        has_waited = self._creating.locked()
        async with self._creating:
            if has_waited and self._coordination.has_leader(partition):
                self._news.on_created(partition, 0, 0)
            else:
                await self._create_now(partition)

    async def _create_now(self, partition: int) -> None:
        lease = self._lease.lease
        epoch = 0
        seen = self._news.seen(partition)  # read before the call, during which the log may get later epochs
        if self._lease.is_valid:
            leader = Leader(self._identity.node_id, self._node.address, self._identity.instance)
            try:
                async with asyncio.timeout(self._call_s):
                    created = await create_leader_key(self._coordinator, partition, leader, lease)
                    if created:
                        # The previous leader may already have copied events to a derived metric. Refresh the
                        # sources first, so that the new leader doesn't leave a gap in that metric.
                        await self._sources.renew()
                        # A move may have copied the last records of the previous leader.
                        await self._moving.renew()
                    else:
                        # Wait for the existing key, or the replica would request it again.
                        await self._coordination.catch_up_on_leaders()
                    epoch = created
            except (TallymarkError, TimeoutError) as error:
                # The key may exist all the same. This store then sees it and deletes it, or it expires with
                # the lease.
                _log.warning("the leader key of partition %d could not be created: %s", partition, error)
            except Exception:
                # A programming error. Answer anyway: the replica would otherwise wait for ever, and release
                # no key meanwhile.
                self._news.on_created(partition, 0, seen)
                raise
            if lease != self._lease.lease:
                epoch = 0  # the key is attached to a lease that was lost meanwhile
        self._news.on_created(partition, epoch, seen)

    async def _delete(self, partition: int, epoch: int) -> None:
        key = leader_key(partition)
        try:
            while True:
                try:
                    async with asyncio.timeout(self._call_s):
                        item = await self._coordinator.get(key)
                        if item is None:
                            self._news.on_leader(partition, "", epoch)
                            return
                        found = epoch_of(item)
                        if found != epoch:
                            if found > epoch:
                                self._coordination.report_leader_key(partition, item)
                            return
                        is_unchanged = Compare(key, Target.CREATE_REVISION, "=", item.create_revision)
                        if (await self._coordinator.txn([is_unchanged], [Delete(key)])).succeeded:
                            self._news.on_leader(partition, "", epoch)
                            return
                except RemoteProtocolError as error:
                    _log.warning("the leader key of partition %d: %s", partition, error.message)
                    return
                except (TallymarkError, TimeoutError) as error:
                    _log.warning("the leader key of partition %d could not be deleted: %s", partition, error)
                    await asyncio.sleep(RETRY_S)
        finally:
            if self._deleting.get(partition) == epoch:
                del self._deleting[partition]
