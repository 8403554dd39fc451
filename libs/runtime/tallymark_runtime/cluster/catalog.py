"""The base class of catalogs, and the catalogs of the cluster's leaders, nodes and assignments.

A catalog caches coordinator records (see `records`) and keeps them current with a watch. It is never behind a
revision that its owner waited for with `wait_revision`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

import msgspec

from tallymark_framing.identity import identity_of
from tallymark_framing.shields import shield
from tallymark_protocol.errors import NotFoundError, RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_protocol.release import VERSION
from tallymark_runtime.cluster.assignments import ASSIGNMENTS, Assignment
from tallymark_runtime.cluster.lease import abandon, grant_held
from tallymark_runtime.cluster.records import CLUSTER, LEADERS, NODES, Leader, Node, decode_value, node_key
from tallymark_runtime.coordinator import Coordinator, EventKind, Get, KeyValue, Snapshot, follow
from tallymark_runtime.system.loops import shared_task
from tallymark_runtime.system.tasks import stop_tasks, wait_event

_log = logging.getLogger(__name__)


RETRY_S = 0.2  # between attempts to reach the coordinator


class Catalog:
    """Follows one prefix of the coordinator in a task of its own. `start` it, `close` it."""

    def __init__(self, coordinator: Coordinator, prefix: bytes) -> None:
        self.coordinator = coordinator
        self.revision = 0  # the catalog has all changes up to this revision
        self._prefix = prefix
        self._items: dict[bytes, KeyValue] = {}
        self._changed = asyncio.Event()  # set, and replaced, with every change
        self._task: asyncio.Task[None] | None = None
        self._question: asyncio.Task[None] | None = None  # for the revision, not sent yet: see `catch_up`
        self._asking = asyncio.Lock()

    async def start(self) -> None:
        """Begin to follow; return when the present items are known."""
        self._task = asyncio.get_running_loop().create_task(self._follow())
        await self.wait_revision(1)

    async def close(self) -> None:
        """Stop following."""
        await stop_tasks(self._task)

    def halt(self) -> None:
        """Stop following at once, without waiting for the task: the process ends in a moment."""
        if self._task is not None:
            self._task.cancel()

    async def wait_revision(self, revision: int) -> None:
        """Wait until the catalog has every change up to `revision`. Ask the coordinator if that takes long.

        Raises:
            UnavailableError: the coordinator cannot be reached, or is before that revision itself.
        """
        while self.revision < revision:
            if not await wait_event(self._changed, 0.05):
                # The revision may have touched other prefixes only, and the watch doesn't report those.
                await self._list()
                if self.revision < revision:
                    raise UnavailableError(
                        f"the coordinator is at revision {self.revision}, before {revision}"
                    )

    async def catch_up(self) -> None:
        """Wait until the catalog has all changes that the coordinator had at this call.

        Callers share one question.

        Raises:
            UnavailableError: the coordinator cannot be reached.
        """
        if self._question is None:
            self._question = shared_task(self._ask())
        await shield(self._question)

    async def renew(self) -> None:
        """Know all items that there are at this call.

        Where many keys of others change, this takes less time than `catch_up`.

        Raises:
            UnavailableError: the coordinator cannot be reached.
        """
        await self._list()

    async def _ask(self) -> None:
        async with self._asking:
            self._question = None  # later callers need a later answer
            # With a read in it: a coordinator may answer a transaction without one from a member that is
            # behind.
            now = await self.coordinator.txn([], [Get(CLUSTER)])
        await self.wait_revision(now.revision)

    def items(self) -> list[KeyValue]:
        """Return all items under the prefix, in the order of their keys."""
        return [self._items[key] for key in sorted(self._items)]

    def item(self, key: bytes) -> KeyValue | None:
        """Return the item of a key; None where there is none."""
        return self._items.get(key)

    def on_put(self, item: KeyValue) -> None:
        """Take notice that a key was set; for subclasses."""

    def on_delete(self, item: KeyValue) -> None:
        """Take notice that a key was deleted; `item` is its last state. For subclasses."""

    async def _prepare(self, items: Iterable[KeyValue]) -> None:
        """Read what `on_put` needs for some items; for subclasses."""

    async def _list(self) -> None:
        listed = await self.coordinator.range(self._prefix)
        await self._prepare(listed.items)
        self._take_snapshot(Snapshot(listed.items, listed.revision))

    async def _follow(self) -> None:
        while True:
            try:
                async for news in follow(self.coordinator, self._prefix):
                    if isinstance(news, Snapshot):
                        await self._prepare(news.items)
                        self._take_snapshot(news)
                        continue
                    await self._prepare(event.item for event in news)
                    for event in news:
                        if event.item.mod_revision > self.revision:
                            self._take(event.item, deleted=event.kind is EventKind.DELETE)
                    self._advance(max(event.item.mod_revision for event in news))
            except TallymarkError as error:
                _log.warning("can't watch the coordinator: %s", error)
                await asyncio.sleep(RETRY_S)

    def _take_snapshot(self, snapshot: Snapshot) -> None:
        if snapshot.revision < self.revision:
            return
        present = {item.key for item in snapshot.items}
        for key in sorted(set(self._items) - present):
            self._take(self._items[key], deleted=True)
        for item in snapshot.items:
            known = self._items.get(item.key)
            if known is None or known.mod_revision != item.mod_revision:
                self._take(item, deleted=False)
        self._advance(max(snapshot.revision, 1))

    def _take(self, item: KeyValue, *, deleted: bool) -> None:
        known = self._items.pop(item.key, None)
        # A key that was deleted and set again in between is a new key: the old one's end comes first.
        if known is not None and (deleted or known.create_revision != item.create_revision):
            self.on_delete(known)
        if not deleted:
            self._items[item.key] = item
            self.on_put(item)

    def _advance(self, revision: int) -> None:
        self.revision = max(self.revision, revision)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class RecordCatalog[S: msgspec.Struct](Catalog):
    """Follows records of one kind, and calls `on_change` after each. An unreadable record counts as absent.

    Attributes:
        records: by name, which is the rest of the key after the prefix.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        prefix: bytes,
        kind: type[S],
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(coordinator, prefix)
        self.records: dict[str, S] = {}
        self._kind = kind
        self._on_change = on_change

    def on_put(self, item: KeyValue) -> None:
        """Take a new or changed record."""
        self._set(item.key, readable(self._kind, item))

    def on_delete(self, item: KeyValue) -> None:
        """Forget a record."""
        self._set(item.key, None)

    def _set(self, key: bytes, record: S | None) -> None:
        name = key.removeprefix(self._prefix).decode(errors="replace")
        if record is None:
            self.records.pop(name, None)
        else:
            self.records[name] = record
        self._on_change()


class LeaderCatalog(Catalog):
    """Who leads which partition.

    `on_change` is called with a partition whose leader has changed, also to none. A key that can't be read
    counts as absent: the catalog only says where to send requests, the replicas decide who leads.
    """

    def __init__(self, coordinator: Coordinator, on_change: Callable[[int], None] = lambda _: None) -> None:
        super().__init__(coordinator, LEADERS)
        self._on_change = on_change
        self._leaders: dict[int, Leader] = {}

    def on_put(self, item: KeyValue) -> None:
        """Take a partition's leader."""
        self._set(item.key, readable(Leader, item))

    def on_delete(self, item: KeyValue) -> None:
        """Take notice that a partition has no leader."""
        self._set(item.key, None)

    def _set(self, key: bytes, leader: Leader | None) -> None:
        name = key[len(LEADERS) :]
        if not name.isdigit():
            return
        partition = int(name)
        before = self._leaders.pop(partition, None)
        if leader is not None:
            self._leaders[partition] = leader
        if leader is not None or before is not None:
            self._on_change(partition)

    def leader(self, partition: int) -> Leader | None:
        """Return a partition's leader; None while it has none."""
        return self._leaders.get(partition)

    def address(self, partition: int) -> str | None:
        """Return the address of a partition's leader; None while it has none."""
        leader = self._leaders.get(partition)
        return None if leader is None else leader.address

    def led_by(self, address: str) -> list[int]:
        """Return the partitions that are led from an address, in order."""
        return sorted(number for number, leader in self._leaders.items() if leader.address == address)

    def addresses(self) -> set[str]:
        """Return the addresses of all leaders."""
        return {leader.address for leader in self._leaders.values()}


class NodeCatalog(RecordCatalog[Node]):
    """The registered nodes, by "<role>/<node id>"."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(coordinator, NODES, Node, on_change)

    def addresses(self, role: str) -> list[str]:
        """Return the addresses of all nodes of a role, in the order of their node ids."""
        return [self.records[name].address for name in sorted(self.records) if name.startswith(f"{role}/")]

    def all_know_operations(self) -> bool:
        """Return whether no node runs a release without operations and without the audit log."""
        return all(node.knows_operations for node in self.records.values())

    def insides(self) -> dict[str, str]:
        """Return by address where other nodes reach the nodes that applications reach elsewhere."""
        return {node.address: node.inside for node in self.records.values() if node.inside}

    def inside(self, address: str) -> str:
        """Return where other nodes reach the node that applications reach at an address."""
        return next(
            (node.inside for node in self.records.values() if node.address == address and node.inside),
            address,
        )

    def address(self, role: str, node_id: str) -> str | None:
        """Return the address of a node; None while it is not registered."""
        node = self.records.get(f"{role}/{node_id}")
        return None if node is None else node.address


class AssignmentCatalog(RecordCatalog[Assignment]):
    """The nodes that shall hold each partition."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, ASSIGNMENTS, Assignment)

    def nodes(self, partition: int) -> tuple[str, ...]:
        """Return the ids of the nodes that shall hold a partition."""
        assignment = self.records.get(str(partition))
        return () if assignment is None else assignment.nodes


def readable[S: msgspec.Struct](kind: type[S], item: KeyValue) -> S | None:
    """Decode a value as `kind`; log a warning and return None where that fails."""
    try:
        return decode_value(kind, item)
    except RemoteProtocolError as error:
        _log.warning("ignoring an unreadable coordinator record: %s", error.message)
        return None


async def register(
    coordinator: Coordinator, role: str, node_id: str, address: str, lease_ttl_s: float, *, inside: str = ""
) -> asyncio.Task[None]:
    """Register a node, and keep it registered until the returned task is cancelled. `inside` as in `Node`."""
    mark = identity_of(asyncio.get_running_loop()).mark
    node = Node(
        node_id,
        address,
        role,
        inside=inside,
        mark=mark,
        knows_metric_sources=True,
        knows_features=True,
        knows_loads=True,
        knows_prices=True,
        knows_plans=True,
        knows_erasures=True,
        knows_joins=True,
        knows_amounts=True,
        knows_moves=True,
        knows_operations=True,
        knows_version_gaps=True,
        knows_terms=True,
        knows_filed_erasures=True,
        version=VERSION,
    )
    return await keep_key(coordinator, node_key(role, node_id), msgspec.msgpack.encode(node), lease_ttl_s)


async def keep_key(
    coordinator: Coordinator, key: bytes, value: bytes, lease_ttl_s: float
) -> asyncio.Task[None]:
    """Set a key under a lease, and keep it there until the returned task is cancelled."""

    async def announce() -> int:
        lease = await grant_held(coordinator, lease_ttl_s)
        try:
            await coordinator.put(key, value, lease=lease)
        except BaseException:
            await abandon(coordinator, lease)
            raise
        return lease

    async def keep(lease: int) -> None:
        try:
            while True:
                await asyncio.sleep(lease_ttl_s / 3)
                try:
                    try:
                        await coordinator.lease_keepalive(lease)
                    except NotFoundError:
                        lease = await announce()
                except TallymarkError as error:
                    # The coordinator may come back, and must then learn of this node.
                    _log.warning("can't register this node with the coordinator: %s", error)
        finally:
            await coordinator.lease_revoke(lease)

    return asyncio.get_running_loop().create_task(keep(await announce()))
