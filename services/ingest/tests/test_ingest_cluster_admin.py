"""Administration of the cluster: a change is written whole or not at all, and the status is that of the
stores.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import Any

import msgspec
import pytest
from grpclib.const import Status
from grpclib.exceptions import GRPCError
from grpclib.testing import ChannelFor

from tallymark_ingest import ServerConfig, serve
from tallymark_ingest.cluster.admin import ClusterAdmin
from tallymark_ingest.cluster.grpc_admin import ClusterService
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    ClusterChange,
    ClusterDrain,
    ClusterEndRestore,
    ClusterInfo,
    ClusterRebalance,
    ClusterRecover,
    ClusterReplace,
    ClusterStatus,
    PartitionStatus,
    StatusResult,
    StoreEndRestore,
    StoreStatus,
    Welcome,
)
from tallymark_runtime.cluster.assignments import ASSIGNMENTS, DRAINING, Assignment, assignment_key
from tallymark_runtime.cluster.placement import PLACEMENT, Placement, establish_assignments
from tallymark_runtime.cluster.records import EPOCH_BASE, Node, decode_value, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.generated.tallymark.cluster import v1 as grpc
from tallymark_runtime.generated.tallymark.cluster.v1 import ClusterStub
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.system.clock import RealClock

from .ingest_helpers import answering

encode = msgspec.msgpack.encode


class FakeStore(HandlerBase):
    """A store that answers StoreStatus with its copies in the fake cluster."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.server = FrameServer(self, lambda: Welcome(PROTOCOL_VERSION, name, "store", 0))

    async def on_call(self, connection: Any, call: Any) -> Any:
        if isinstance(call, StoreEndRestore):
            assert self.cluster.leaders[call.partition] == self.name, "the leader is asked"
            self.cluster.restored.discard(call.partition)
            return self.status(call.partition)
        assert isinstance(call, StoreStatus)
        held = [p for p, members in self.cluster.members.items() if self.name in members]
        return StatusResult(self.name, [self.status(p) for p in held], log_bytes=7, log_full=False)

    def status(self, p: int) -> PartitionStatus:
        cluster = self.cluster
        leads = cluster.leaders[p] == self.name
        members = [(name, f"{name}{p}") for name in cluster.members[p]]
        return PartitionStatus(
            partition=p,
            epoch=cluster.epochs.get((p, self.name), 5),
            log_end=10 + leads,
            high_watermark=9,
            applied=8,
            error=cluster.errors.get((p, self.name), ""),
            role="leader" if leads or (p, self.name) in cluster.epochs else "follower",
            leader=cluster.leaders[p],
            members=members,
            lags={name: 3 for name, _ in members if name != self.name} if leads else {},
            restored_ns=7 if p in cluster.restored else -1,
        )


class FakeCluster:
    """A coordinator, and stores that follow the assignments when a test says so."""

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self.stack = stack
        self.coordinator = MemoryCoordinator(RealClock())
        self.admin = self.make_admin()
        self.stores: dict[str, FakeStore] = {}
        self.members: dict[int, list[str]] = {}
        self.leaders: dict[int, str] = {}
        self.epochs: dict[tuple[int, str], int] = {}  # of stores that believe that they lead
        self.errors: dict[tuple[int, str], str] = {}
        self.restored: set[int] = set()  # partitions whose restore was not ended

    def make_admin(self, coordinator: Any = None) -> ClusterAdmin:
        admin = ClusterAdmin(
            coordinator or self.coordinator, RealClock(), random.Random(1), software="gateway"
        )
        self.stack.push_async_callback(admin.close)
        return admin

    async def add(self, name: str, zone: str = "") -> None:
        store = self.stores[name] = FakeStore(self, name)
        address = await store.server.start()
        self.stack.push_async_callback(store.server.close, deadline_s=0.0)
        await self.coordinator.put(
            node_key("store", name), encode(Node(name, address, "store", zone)), lease=0
        )

    async def remove(self, name: str) -> None:
        await self.coordinator.delete(node_key("store", name))

    async def place(self, partitions: int, copies: int) -> None:
        assert await establish_assignments(self.coordinator, partitions, copies)
        await self.obey()

    async def wishes(self) -> dict[int, Assignment]:
        items = (await self.coordinator.range(ASSIGNMENTS)).items
        return {int(item.key[len(ASSIGNMENTS) :]): decode_value(Assignment, item) for item in items}

    async def obey(self) -> None:
        """Have every partition's copies and leader follow its assignment."""
        for p, wish in (await self.wishes()).items():
            self.members[p] = list(wish.nodes)
            self.leaders[p] = wish.nodes[0]

    async def draining(self) -> list[str]:
        items = (await self.coordinator.range(DRAINING)).items
        return [item.key[len(DRAINING) :].decode() for item in items]


@pytest.fixture
async def cluster():
    """A fake cluster without stores."""
    async with contextlib.AsyncExitStack() as stack:
        made = FakeCluster(stack)
        stack.push_async_callback(made.coordinator.close)
        yield made


async def test_a_cluster_without_assignments_is_unavailable(cluster):
    """The error is retriable: the cluster may still wait for its first stores."""
    for call in (ClusterStatus(), ClusterDrain("a"), ClusterRebalance(), ClusterReplace("a")):
        with pytest.raises(UnavailableError, match="not been placed") as caught:
            await answering(cluster.admin)(call)
        assert caught.value.retriable


async def test_the_status_has_what_the_leaders_report(cluster):
    """It has each store with its load, and each partition with its leader's report."""
    for name in "abc":
        await cluster.add(name, f"z{name}")
    await cluster.place(6, 2)
    info = await cluster.admin.status(ClusterStatus())
    assert [(s.node_id, s.zone, s.is_up, s.is_draining, s.wished, s.held, s.led) for s in info.stores] == [
        (name, f"z{name}", True, False, 4, 4, 2) for name in "abc"
    ]
    assert info.replication_factor == 2
    assert info.epoch_base == 0
    assert all(item.is_settled for item in info.partitions)
    first = info.partitions[0]
    (follower,) = set(first.members) - {first.leader}
    assert (first.epoch, first.log_end, first.high_watermark, first.lags) == (5, 11, 9, {follower: 3})
    assert {s.log_bytes for s in info.stores} == {7}


async def test_the_status_believes_the_leader_with_the_higher_epoch(cluster):
    """A deposed leader may not know yet that it was deposed."""
    for name in "ab":
        await cluster.add(name)
    await cluster.place(1, 2)
    other = "ab".replace(cluster.leaders[0], "")
    cluster.epochs[0, other] = 4
    assert (await cluster.admin.status(ClusterStatus())).partitions[0].leader == cluster.leaders[0]
    cluster.epochs[0, other] = 6
    assert (await cluster.admin.status(ClusterStatus())).partitions[0].leader == other


async def test_the_status_names_stores_that_are_down_or_silent(cluster):
    """An unregistered store is down, and a silent store has an error.

    A partition without a leader says so.
    """
    for name in "ab":
        await cluster.add(name, f"z{name}")
    await cluster.place(2, 2)
    await cluster.stores["a"].server.close(deadline_s=0.0)
    await cluster.remove("b")
    info = await cluster.admin.status(ClusterStatus())
    a, b = info.stores
    assert a.is_up
    assert "can't connect" in a.error
    assert not b.is_up
    assert b.address == ""
    assert b.zone == "zb"
    assert b.wished == 2
    assert [(p.leader, p.members, p.is_placed) for p in info.partitions] == [("", [], False)] * 2
    assert "no store that is up" in info.partitions[0].error


async def test_the_status_has_the_errors_of_copies(cluster):
    """A damaged copy's error stands at its partition, with the store's name."""
    for name in "ab":
        await cluster.add(name)
    await cluster.place(1, 2)
    cluster.errors[0, "b"] = "bytes 5 to 9 are damaged"
    assert (await cluster.admin.status(ClusterStatus())).partitions[0].error == "b: bytes 5 to 9 are damaged"


async def test_a_drained_store_becomes_empty(cluster):
    """No assignment names the store any more, and a draining flag keeps later changes from using it."""
    for name in "abcd":
        await cluster.add(name)
    await cluster.place(8, 3)
    change = await cluster.admin.drain(ClusterDrain("b"))
    assert len(change.moves) == 6
    assert {source for _, source, _ in change.moves} == {"b"}
    assert {source for _, source, _ in change.leaders} == {"b"}
    before = next(s for s in (await cluster.admin.status(ClusterStatus())).stores if s.node_id == "b")
    assert (before.is_draining, before.wished, before.held) == (True, 0, 6)
    await cluster.obey()
    after = await cluster.admin.status(ClusterStatus())
    assert [(s.wished, s.held) for s in after.stores] == [(8, 8), (0, 0), (8, 8), (8, 8)]
    assert (await cluster.admin.rebalance(ClusterRebalance())).moves == []
    assert (await cluster.admin.drain(ClusterDrain("b"))).moves == []  # a second drain is no error
    assert await cluster.draining() == ["b"]


async def test_an_undrained_store_gets_copies_at_the_next_rebalance(cluster):
    """`undrain` itself moves nothing."""
    for name in "abcd":
        await cluster.add(name)
    await cluster.place(8, 3)
    await cluster.admin.drain(ClusterDrain("b"))
    undone = await cluster.admin.drain(ClusterDrain("b", undo=True))
    assert undone.moves == []
    assert undone.leaders == []
    assert await cluster.draining() == []
    change = await cluster.admin.rebalance(ClusterRebalance())
    assert len(change.moves) == 6
    assert {target for _, _, target in change.moves} == {"b"}


async def test_a_change_that_needs_more_stores_is_refused_whole(cluster):
    """No assignment and no draining flag is written."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(4, 3)
    before = await cluster.wishes()
    for call in (ClusterDrain("a"), ClusterReplace("a"), ClusterRebalance(4), ClusterReplace("a", "a")):
        with pytest.raises(InvalidRequestError):
            await answering(cluster.admin)(call)
    with pytest.raises(InvalidRequestError, match="1 to 7 replicas"):
        await cluster.admin.rebalance(ClusterRebalance(8))
    assert await cluster.wishes() == before
    assert await cluster.draining() == []


async def test_an_unknown_store_is_not_found(cluster):
    """The error suggests stores with similar names."""
    for name in ("store-1", "store-2"):
        await cluster.add(name)
    await cluster.place(2, 1)
    for call in (
        ClusterDrain("store-3"),
        ClusterDrain("store-3", undo=True),
        ClusterReplace("store-3"),
    ):
        with pytest.raises(NotFoundError, match="did you mean 'store-2' or 'store-1'"):
            await answering(cluster.admin)(call)
    with pytest.raises(NotFoundError, match="'other'"):
        await cluster.admin.replace(ClusterReplace("store-1", "other"))
    assert await cluster.draining() == []


async def test_a_store_that_is_down_can_be_replaced(cluster):
    """Its successor gets its copies. The store gets no copies if it comes back."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(6, 3)
    await cluster.remove("b")
    assert (await cluster.admin.rebalance(ClusterRebalance())).moves == []  # the store might come back
    await cluster.add("d")
    change = await cluster.admin.replace(ClusterReplace("b", "d"))
    assert sorted(change.moves) == [(p, "b", "d") for p in range(6)]
    await cluster.obey()
    names = {
        s.node_id: (s.is_up, s.is_draining, s.held)
        for s in (await cluster.admin.status(ClusterStatus())).stores
    }
    assert names == {
        "a": (True, False, 6),
        "b": (False, True, 0),
        "c": (True, False, 6),
        "d": (True, False, 6),
    }
    await cluster.add("b")
    assert (await cluster.admin.rebalance(ClusterRebalance())).moves == []
    await cluster.admin.drain(ClusterDrain("b", undo=True))
    assert len((await cluster.admin.rebalance(ClusterRebalance())).moves) == 4


async def test_the_cluster_remembers_the_number_of_copies(cluster):
    """Later rebalances keep the number that one rebalance has set."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(4, 1)
    assert len((await cluster.admin.rebalance(ClusterRebalance(3))).moves) == 8
    assert {len(wish.nodes) for wish in (await cluster.wishes()).values()} == {3}
    assert (await cluster.admin.rebalance(ClusterRebalance())).moves == []
    assert (await cluster.admin.status(ClusterStatus())).replication_factor == 3
    assert await establish_assignments(cluster.coordinator, 4, 1)  # a store that starts changes no assignment
    assert (await cluster.admin.status(ClusterStatus())).replication_factor == 3


async def test_a_change_may_need_several_transactions(cluster):
    """All 256 partitions get a new assignment."""
    for name in "ab":
        await cluster.add(name)
    await cluster.place(256, 1)
    await cluster.admin.drain(ClusterDrain("a"))
    assert {wish.nodes for wish in (await cluster.wishes()).values()} == {("b",)}


class Interrupting:
    """A coordinator that calls `what` before its n-th transaction."""

    def __init__(self, inner: MemoryCoordinator, at: int, what: Any) -> None:
        self.inner = inner
        self.left = at
        self.what = what

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def txn(self, *arguments: Any) -> Any:
        self.left -= 1
        if self.left == 0:
            await self.what()
        return await self.inner.txn(*arguments)


@pytest.mark.parametrize("at", [1, 2, 3])
async def test_two_changes_at_once_both_take_effect(cluster, at):
    """Another gateway drains another store in the middle of the change, and both stores become empty."""
    for name in "abcd":
        await cluster.add(name)
    await cluster.place(256, 1)
    other = cluster.make_admin()
    done = []

    async def meanwhile():
        done.append(await other.drain(ClusterDrain("b")))

    admin = cluster.make_admin(Interrupting(cluster.coordinator, at, meanwhile))
    await admin.drain(ClusterDrain("a"))
    if not done:
        await other.drain(ClusterDrain("b"))
    used = {name for wish in (await cluster.wishes()).values() for name in wish.nodes}
    assert used == {"c", "d"}
    assert await cluster.draining() == ["a", "b"]


async def test_two_drains_at_once_leave_enough_stores(cluster):
    """Each drain alone would be possible. The second one is refused, and its store gets no draining flag."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(4, 2)
    other = cluster.make_admin()
    admin = cluster.make_admin(Interrupting(cluster.coordinator, 1, lambda: other.drain(ClusterDrain("b"))))
    with pytest.raises(InvalidRequestError, match="add stores first"):
        await admin.drain(ClusterDrain("a"))
    assert await cluster.draining() == ["b"]
    assert all(sorted(wish.nodes) == ["a", "c"] for wish in (await cluster.wishes()).values())


async def test_an_interrupted_change_is_completed_by_the_same_call(cluster):
    """The coordinator goes away when half of the assignments are written."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(256, 2)

    async def away():
        raise UnavailableError("away")

    with pytest.raises(UnavailableError):
        await cluster.make_admin(Interrupting(cluster.coordinator, 2, away)).drain(ClusterDrain("a"))
    left = [p for p, wish in (await cluster.wishes()).items() if "a" in wish.nodes]
    assert 0 < len(left) < 171
    assert await cluster.draining() == ["a"]
    change = await cluster.admin.drain(ClusterDrain("a"))
    assert [p for p, _, _ in change.moves] == left
    assert not any("a" in wish.nodes for wish in (await cluster.wishes()).values())


async def test_a_change_gives_up_after_many_conflicts(cluster):
    """Another administrator always writes first. The error is retriable, and the number of copies stays."""
    for name in "ab":
        await cluster.add(name)
    await cluster.place(4, 1)

    async def touch():
        interrupting.left = 1
        item = await cluster.coordinator.get(PLACEMENT)
        await cluster.coordinator.put(PLACEMENT, item.value)

    interrupting = Interrupting(cluster.coordinator, 1, touch)
    with pytest.raises(UnavailableError, match="by another administrator"):
        await cluster.make_admin(interrupting).rebalance(ClusterRebalance(2))
    assert decode_value(Placement, await cluster.coordinator.get(PLACEMENT)).replication_factor == 1
    assert {len(wish.nodes) for wish in (await cluster.wishes()).values()} == {1}


async def test_recovery_raises_the_epoch_base(cluster):
    """The new base goes by the clock and is above all epochs of the stores.

    A store ahead of the clock stops the recovery.
    """
    change = await cluster.admin.recover(ClusterRecover())
    assert 2**50 < change.epoch_base < 2**52
    for name in "ab":
        await cluster.add(name)
    await cluster.place(1, 2)
    again = await cluster.admin.recover(ClusterRecover())
    assert again.epoch_base > change.epoch_base
    assert (await cluster.admin.status(ClusterStatus())).epoch_base == again.epoch_base
    cluster.epochs[0, "a"] = 2**60
    item = await cluster.coordinator.get(EPOCH_BASE)
    with pytest.raises(InvalidRequestError, match="clock is wrong"):
        await cluster.admin.recover(ClusterRecover())
    assert await cluster.coordinator.get(EPOCH_BASE) == item


async def test_a_store_that_starts_late_changes_no_assignment(cluster):
    """A missing assignment makes changes wait until it is written."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(6, 1)
    await cluster.admin.drain(ClusterDrain("a"))
    before = await cluster.wishes()
    await establish_assignments(cluster.coordinator, 6, 1)
    assert await cluster.wishes() == before
    await cluster.coordinator.delete(assignment_key(3))
    with pytest.raises(UnavailableError, match="being placed"):
        await cluster.admin.rebalance(ClusterRebalance())


async def test_a_gateway_answers_calls_of_the_command(cluster):
    """The test sends them over sockets: status, changes, and a change that fails."""
    for name in "abcd":
        await cluster.add(name)
    await cluster.place(4, 3)
    config = ServerConfig(node_id="gateway-1", partition_count=4)
    gateway = await serve(config, cluster.coordinator, RealClock(), random.Random(2))
    cluster.stack.push_async_callback(gateway.close, deadline_s=0.0)
    client = PeerClient(gateway.address, rng=random.Random(3))
    cluster.stack.push_async_callback(client.close)
    assert len((await client.call(ClusterStatus(), ClusterInfo)).stores) == 4
    assert len((await client.call(ClusterDrain("a"), ClusterChange)).moves) == 3
    assert (await client.call(ClusterDrain("a", undo=True), ClusterChange)).moves == []
    assert len((await client.call(ClusterRebalance(), ClusterChange)).moves) == 3
    with pytest.raises(NotFoundError):
        await client.call(ClusterReplace("x"), ClusterChange)
    assert (await client.call(ClusterRecover(), ClusterChange)).epoch_base > 2**50


async def test_a_restore_is_ended_at_all_partitions_with_a_leader(cluster):
    """The answer names the other partitions with the reason.

    A later call ends their restore, also over gRPC.
    """
    for name in "ab":
        await cluster.add(name)
    await cluster.place(3, 1)
    cluster.restored = {0, 1, 2}
    assert [item.restored_ns for item in (await cluster.admin.status(ClusterStatus())).partitions] == [
        7,
        7,
        7,
    ]
    leader, cluster.leaders[1] = cluster.leaders[1], ""
    info = await cluster.admin.end_restore(ClusterEndRestore())
    assert [item.restored_ns for item in info.partitions] == [-1, 7, -1]
    assert info.partitions[1].error
    assert cluster.restored == {1}
    cluster.leaders[1] = leader
    async with ChannelFor([ClusterService(cluster.admin)]) as channel:
        told = await ClusterStub(channel).end_restore(grpc.EndRestoreRequest())
    assert [item.restored_ns for item in told.partitions] == [-1, -1, -1]
    assert not cluster.restored


async def test_grpc_calls_give_the_same_answers(cluster):
    """Errors become the gRPC status of their kind."""
    for name in "abcd":
        await cluster.add(name, "z")
    await cluster.place(4, 3)
    async with ChannelFor([ClusterService(cluster.admin)]) as channel:
        stub = ClusterStub(channel)
        told = await stub.status(grpc.StatusRequest())
        assert told.is_settled
        assert told.replication_factor == 3
        info = await cluster.admin.status(ClusterStatus())
        assert info.nodes
        for mine, theirs in zip(
            info.stores + info.partitions + info.nodes,
            told.stores + told.partitions + told.nodes,
            strict=True,
        ):
            for field in mine.__struct_fields__:
                assert getattr(mine, field) == getattr(theirs, field)
        change = await stub.drain(grpc.DrainRequest(node_id="a"))
        wishes = await cluster.wishes()
        assert [m.source for m in change.moves] == ["a"] * 3
        assert all(m.target in wishes[m.partition].nodes for m in change.moves)
        assert [m.source for m in change.leaders] == ["a"]
        assert not (await stub.status(grpc.StatusRequest())).is_settled
        assert (await stub.drain(grpc.DrainRequest(node_id="a", undo=True))).moves == []
        assert len((await stub.rebalance(grpc.RebalanceRequest())).moves) == 3
        assert (await stub.replace(grpc.ReplaceRequest(node_id="b", successor="a"))).moves
        assert (await stub.recover(grpc.RecoverRequest())).epoch_base > 2**50
        refused = {
            Status.NOT_FOUND: grpc.DrainRequest(node_id="x"),
            Status.FAILED_PRECONDITION: grpc.DrainRequest(node_id="c"),
        }
        for status, request in refused.items():
            with pytest.raises(GRPCError) as caught:
                await stub.drain(request)
            assert caught.value.status is status
        await cluster.coordinator.delete(PLACEMENT)
        with pytest.raises(GRPCError) as caught:
            await stub.status(grpc.StatusRequest())
        assert caught.value.status is Status.UNAVAILABLE


async def test_many_status_calls_share_connections(cluster):
    """The connection to a store ends when the store goes away."""
    for name in "ab":
        await cluster.add(name)
    await cluster.place(2, 1)
    infos = await asyncio.gather(*(cluster.admin.status(ClusterStatus()) for _ in range(20)))
    assert all(info == infos[0] for info in infos)
    await cluster.remove("a")
    info = await cluster.admin.status(ClusterStatus())
    assert [store.is_up for store in info.stores] == [False, True]


async def test_two_status_calls_can_close_the_same_connections(cluster):
    """Several stores have gone away since the last call."""
    for name in "abc":
        await cluster.add(name)
    await cluster.place(3, 1)
    await cluster.admin.status(ClusterStatus())
    for name in "ab":
        await cluster.remove(name)
    for info in await asyncio.gather(
        cluster.admin.status(ClusterStatus()), cluster.admin.status(ClusterStatus())
    ):
        assert [store.is_up for store in info.stores] == [False, False, True]


async def test_a_partition_without_a_majority_names_the_missing_stores(cluster):
    """Damage to a copy is reported as well.

    A lone copy's attempts to lead are reported only if there is a majority.
    """
    for name in "abc":
        await cluster.add(name)
    await cluster.place(1, 3)
    cluster.leaders[0] = ""
    cluster.errors[0, "c"] = "no leader is known: the leader key was created"
    assert (await cluster.admin.status(ClusterStatus())).partitions[0].error == f"c: {cluster.errors[0, 'c']}"
    await cluster.remove("a")
    await cluster.stores["b"].server.close(deadline_s=0.0)
    found = (await cluster.admin.status(ClusterStatus())).partitions[0]
    assert (found.leader, found.error) == ("", "2 of 3 replicas needed; down: a, b")
    cluster.errors[0, "c"] = "bytes 5 to 9 are damaged"
    found = (await cluster.admin.status(ClusterStatus())).partitions[0]
    assert found.error == "2 of 3 replicas needed; down: a, b; c: bytes 5 to 9 are damaged"


@pytest.mark.ci
async def test_a_call_says_in_time_that_the_coordinator_is_away(cluster, monkeypatch):
    """The coordinator refuses calls or is silent. The error is retriable and names the coordinator."""
    await cluster.add("a")
    await cluster.place(1, 1)
    config = ServerConfig(node_id="gateway-1", partition_count=1)
    gateway = await serve(config, cluster.coordinator, RealClock(), random.Random(2))
    cluster.stack.push_async_callback(gateway.close, deadline_s=0.0)
    client = PeerClient(gateway.address, rng=random.Random(3))
    cluster.stack.push_async_callback(client.close)

    async def refuse(key: bytes) -> Any:
        raise UnavailableError("no member answers")

    async def keep_silent(key: bytes) -> Any:
        await asyncio.Event().wait()

    monkeypatch.setattr(cluster.coordinator, "get", refuse)
    for call, answer in ((ClusterStatus(), ClusterInfo), (ClusterDrain("a"), ClusterChange)):
        with pytest.raises(UnavailableError, match="the coordinator can't be reached: no member") as caught:
            await client.call(call, answer)
        assert caught.value.retriable
    monkeypatch.setattr(cluster.coordinator, "get", keep_silent)
    with pytest.raises(UnavailableError, match="the coordinator can't be reached: no answer") as caught:
        await client.call(ClusterStatus(), ClusterInfo, timeout_s=2.0)
    assert caught.value.retriable
