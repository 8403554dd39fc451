"""The gateway over real sockets, with a fake store behind it and clients before it."""

from __future__ import annotations

import asyncio
import contextlib
import random

import msgspec
import pytest

from tallymark_ingest import GatewayConfig, ServerConfig, serve
from tallymark_ingest.definitions.metrics import MetricsAdmin
from tallymark_protocol.errors import (
    AlreadyExistsError,
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
    WireError,
)
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AppendHeader,
    FrameType,
    GetTopology,
    MetricCreate,
    MetricDelete,
    MetricList,
    MetricsResult,
    MetricUpdate,
    StoreStatus,
    Topology,
    Welcome,
)
from tallymark_protocol.model import AggType, AlertThreshold, MetricSchema
from tallymark_protocol.periods.zones import UTC
from tallymark_protocol.values.identifiers import partition_of
from tallymark_protocol.wire.codec import decode, decode_receipt, encode
from tallymark_runtime.cluster.records import Leader, Node, leader_key, metric_of, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.network.pool import POOL_OPTIONS
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.system.clock import RealClock

from .ingest_helpers import Ev, encode_chunk
from .ingest_leader import Leader as FakeLeader

P = 4


async def wait_until(condition):
    """Let the event loop run until a condition is true. The test's own timeout bounds the wait."""
    loop = asyncio.get_running_loop()
    while not condition():
        turn = loop.create_future()
        loop.call_soon(turn.set_result, None)
        await turn


class FakeStore(HandlerBase):
    """A store that leads every partition. `fate` decides the answer to each append."""

    def __init__(self):
        self.leaders = [FakeLeader(p) for p in range(P)]
        self.fate = lambda number, partition: "answer"
        self.number = 0
        self.held = []
        self.came = asyncio.Event()
        self.now_ns = 0  # the store's clock
        self.server = FrameServer(self, lambda: Welcome(PROTOCOL_VERSION, "store-1", "store", self.now_ns))

    def on_frames(self, connection, frames):
        for frame in frames:
            assert frame.type == FrameType.APPEND
            header = decode(AppendHeader, frame.body[2 : 2 + int.from_bytes(frame.body[:2], "little")])
            self.number += 1
            self.came.set()
            fate = self.fate(self.number, header.partition)
            if fate == "drop before":
                connection.abort_transport()
                return
            if isinstance(fate, WireError):
                connection.respond_error(frame.request_id, fate)
                continue
            if fate == "hold":
                self.held.append((connection, frame, header.partition))
                continue
            appended = self.leaders[header.partition].append(frame.body)
            if fate == "drop after":
                connection.abort_transport()
                return
            connection.respond(frame.request_id, FrameType.APPENDED, encode(appended))

    def release(self):
        held, self.held = self.held, []
        for connection, frame, partition in held:
            appended = self.leaders[partition].append(frame.body)
            connection.respond(frame.request_id, FrameType.APPENDED, encode(appended))

    @property
    def events(self):
        return sum(len(leader.log) for leader in self.leaders)


class Cluster:
    """A gateway, its store, and clients."""

    def __init__(self, stack):
        self.stack = stack

    async def start(self, leaders=range(P), **core):
        self.coordinator = MemoryCoordinator(RealClock())
        self.stack.push_async_callback(self.coordinator.close)
        self.store = FakeStore()
        await self.store.server.start()
        self.stack.push_async_callback(self.store.server.close, deadline_s=0.0)
        for partition in leaders:
            await self.lead(partition)
        config = ServerConfig(
            node_id="gateway-1",
            partition_count=P,
            query=["q:1"],
            core=GatewayConfig(**core),
            # The store is on the gateway's loop: a busy machine that halts both for seconds must not end
            # their connection.
            peer=msgspec.structs.replace(POOL_OPTIONS, silence_max_s=60.0),
        )
        self.gateway = await serve(config, self.coordinator, RealClock(), random.Random(1))
        self.stack.push_async_callback(self.gateway.close, deadline_s=0.5)
        return self

    async def lead(self, partition, address=None):
        leader = Leader("store-1", address or self.store.server.address, "a")
        await self.coordinator.put(leader_key(partition), msgspec.msgpack.encode(leader))

    async def client(self):
        client = PeerClient(self.gateway.address, rng=random.Random(2))
        self.stack.push_async_callback(client.close)
        await client.connect()
        return client


@pytest.fixture
async def cluster():
    async with contextlib.AsyncExitStack() as stack:
        yield Cluster(stack)


async def _ingest(client, events, *, producer=1, sequence=1, flags=0, timeout_s=20.0):
    chunk = encode_chunk(events, producer=producer, sequence=sequence, flags=flags)
    frame = await client.request(FrameType.INGEST, chunk, timeout_s=timeout_s)
    return decode_receipt(frame.body)


def _stored_once(cluster, receipt, events):
    """Check that the receipt names the places of the events in the logs."""
    assert receipt.failures == []
    assert sum(run.count for run in receipt.runs) == len(events)
    for run in receipt.runs:
        mine = [e for e in events if partition_of(e.account, P) == run.partition]
        assert cluster.store.leaders[run.partition].log[run.base_offset : run.base_offset + run.count] == mine


async def test_a_receipt_names_the_places_of_the_events(cluster):
    """The call has events for all partitions, in both delivery modes."""
    await cluster.start()
    client = await cluster.client()
    for flags in (0, 1):
        events = [Ev(account=k, value=k) for k in range(100)]
        receipt = await _ingest(client, events, sequence=flags, flags=flags)
        _stored_once(cluster, receipt, events)
    assert cluster.store.events == 200


async def test_requests_of_many_connections_share_appends(cluster):
    """Each connection gets its own answers."""
    await cluster.start()
    clients = [await cluster.client() for _ in range(8)]
    calls = [_ingest(clients[k % 8], [Ev(account=k)], producer=k, sequence=k) for k in range(400)]
    receipts = await asyncio.gather(*calls)
    for k, receipt in enumerate(receipts):
        _stored_once(cluster, receipt, [Ev(account=k)])
    assert cluster.store.events == 400
    assert cluster.store.number < 200


async def test_a_malformed_chunk_is_refused_alone(cluster):
    """Another chunk on the same connection is stored."""
    await cluster.start()
    client = await cluster.client()
    good = encode_chunk([Ev(account=1)])
    bad = client.submit(FrameType.INGEST, good[:-1] + bytes([good[-1] ^ 1]), timeout_s=10.0)
    fine = client.submit(FrameType.INGEST, good, timeout_s=10.0)
    with pytest.raises(InvalidRequestError) as caught:
        await bad
    assert caught.value.code == ErrorCode.MALFORMED
    assert decode_receipt((await fine).body).runs[0].count == 1
    assert cluster.store.events == 1


@pytest.mark.parametrize("fate", ["drop before", "drop after"])
async def test_events_are_stored_once_although_connections_break(cluster, fate):
    """The store's connection breaks before or after an append, twice."""
    await cluster.start()
    cluster.store.fate = lambda number, partition: fate if number in {1, 3} else "answer"
    client = await cluster.client()
    for sequence in range(5):
        events = [Ev(account=k) for k in range(20)]
        _stored_once(cluster, await _ingest(client, events, sequence=sequence), events)
    assert cluster.store.events == 100


@pytest.mark.ci
async def test_a_receipt_names_a_partition_that_fails(cluster):
    """The events of the other partitions are stored. The receipt comes at the caller's deadline."""
    await cluster.start()
    error = WireError(int(ErrorCode.PARTITION_UNAVAILABLE), True, "no quorum")
    cluster.store.fate = lambda number, partition: error if partition == 1 else "answer"
    client = await cluster.client()
    receipt = await _ingest(client, [Ev(account=k) for k in range(40)], timeout_s=2.0)
    assert [run.partition for run in receipt.runs] == [0, 2, 3]
    assert [failure.partition for failure in receipt.failures] == [1]
    assert receipt.failures[0].error.retriable
    cluster.store.fate = lambda number, partition: "answer"
    events = [Ev(account=k) for k in range(40)]
    _stored_once(cluster, await _ingest(client, events), events)
    assert cluster.store.events == 40


async def test_a_damaged_partition_is_reported_at_once(cluster):
    """The gateway doesn't repeat an append that can't succeed."""
    await cluster.start()
    error = WireError(int(ErrorCode.PARTITION_DAMAGED), False, "damaged")
    cluster.store.fate = lambda number, partition: error
    client = await cluster.client()
    receipt = await _ingest(client, [Ev(account=1)])
    assert receipt.failures[0].error == error
    assert not receipt.failures[0].not_stored
    assert cluster.store.number == 1


async def test_requests_wait_for_a_leader(cluster):
    """The first leader's address is wrong. The gateway follows the change to the next one."""
    await cluster.start(leaders=())
    client = await cluster.client()
    call = asyncio.ensure_future(_ingest(client, [Ev(account=1)]))
    await wait_until(lambda: cluster.gateway.core.open_requests)
    for partition in range(P):
        await cluster.lead(partition, "127.0.0.1:1")  # nobody listens on port 1
    for partition in range(P):
        await cluster.lead(partition)
    _stored_once(cluster, await call, [Ev(account=1)])


async def test_an_unreadable_leader_key_means_no_leader(cluster):
    """The gateway goes on, and takes the next readable key."""
    await cluster.start(leaders=())
    nonsense = Leader("n", "nonsense", "i")
    for value in (b"", b"{", b"\xc1", b"\xa1\xff", msgspec.msgpack.encode(nonsense)):
        for partition in range(P):
            await cluster.coordinator.put(b"leaders/%d" % partition, value)
    await cluster.coordinator.put(b"leaders/x", b"1")
    client = await cluster.client()
    receipt = await _ingest(client, [Ev(account=1)], timeout_s=1.0)
    assert receipt.failures[0].error.retriable
    for partition in range(P):
        await cluster.lead(partition)
    _stored_once(cluster, await _ingest(client, [Ev(account=1)]), [Ev(account=1)])


async def test_a_gateway_starts_without_its_coordinator(cluster):
    """It learns of the leaders once the coordinator is back."""

    class Away(MemoryCoordinator):
        failures = 2

        async def range(self, prefix):
            if self.failures:
                self.failures -= 1
                raise UnavailableError("the coordinator is away")
            return await super().range(prefix)

    await cluster.start()
    away = Away(RealClock())
    for partition in range(P):
        item = await cluster.coordinator.get(b"leaders/%d" % partition)
        await away.put(item.key, item.value)
    config = ServerConfig(node_id="gateway-2", partition_count=P)
    gateway = await serve(config, away, RealClock(), random.Random(1))
    client = PeerClient(gateway.address, rng=random.Random(2))
    _stored_once(cluster, await _ingest(client, [Ev(account=1)]), [Ev(account=1)])
    await client.close()
    await gateway.close()
    await away.close()


@pytest.mark.ci
async def test_a_gateway_stops_reading_when_its_memory_is_full(cluster):
    """The store doesn't answer for a while. The gateway then stores the waiting events."""
    # However slow the machine is, no append is sent twice, and no partition counts as failing.
    long_ns = 100_000_000_000
    await cluster.start(
        pending_bytes_max=2_000_000, append_timeout_ns=long_ns, patience_ns=long_ns, stall_ns=long_ns
    )
    cluster.store.fate = lambda number, partition: "hold"
    events = [Ev(account=k, value=k * 2**40) for k in range(1_000)]
    clients = [await cluster.client() for _ in range(4)]
    calls = [
        asyncio.ensure_future(_ingest(clients[k % 4], events, producer=k, sequence=k, timeout_s=120.0))
        for k in range(200)
    ]
    await wait_until(lambda: cluster.gateway.core.is_full)
    cluster.store.fate = lambda number, partition: "answer"
    cluster.store.release()
    results = await asyncio.gather(*calls, return_exceptions=True)
    stored = [r for r in results if not isinstance(r, BaseException)]
    refused = [r for r in results if isinstance(r, BaseException)]
    # One read of a socket can bring more bytes than there is room for. Their callers are told to come again.
    assert all(isinstance(r, BackpressureError) and r.retry_after_ms for r in refused)
    full = sum(sum(run.count for run in r.runs) for r in stored)
    assert cluster.store.events == full
    assert full >= 40 * 1_000
    assert cluster.gateway.core.pending_bytes == 0
    # The gateway reads again.
    assert (await _ingest(clients[0], [Ev(account=1)], producer=999)).failures == []


async def test_events_of_a_caller_that_leaves_are_stored(cluster):
    """Other callers notice nothing."""
    await cluster.start()
    cluster.store.fate = lambda number, partition: "hold"
    leaver, stayer = await cluster.client(), await cluster.client()
    first = asyncio.ensure_future(_ingest(leaver, [Ev(account=1)], producer=1))
    second = asyncio.ensure_future(_ingest(stayer, [Ev(account=1)], producer=2))
    await wait_until(lambda: cluster.store.held and cluster.gateway.core.open_requests == 2)
    await leaver.close()
    with pytest.raises(UnavailableError):
        await first
    cluster.store.fate = lambda number, partition: "answer"
    cluster.store.release()
    assert (await second).failures == []
    assert cluster.store.events == 2


async def test_a_gateway_answers_open_requests_before_it_ends(cluster):
    """A graceful stop loses no receipt."""
    await cluster.start()
    cluster.store.fate = lambda number, partition: "hold"
    client = await cluster.client()
    call = asyncio.ensure_future(_ingest(client, [Ev(account=1)]))
    await cluster.store.came.wait()
    closing = asyncio.ensure_future(cluster.gateway.close())
    await asyncio.sleep(0)
    cluster.store.release()
    assert (await call).failures == []
    await closing
    cluster.stack.pop_all()  # the gateway is closed already
    await client.close()
    await cluster.store.server.close(deadline_s=0.0)
    await cluster.coordinator.close()


async def test_clients_learn_the_topology(cluster):
    """They get the limits, the number of partitions, and the addresses of the other roles."""
    await cluster.start()
    for role, name in (("query", "a"), ("ingest", "b"), ("alerts", "c")):
        node = Node(name, f"h:{ord(name)}", role)
        await cluster.coordinator.put(node_key(role, name), msgspec.msgpack.encode(node))
    await cluster.coordinator.put(b"nodes/query/d", b"garbage")
    client = await cluster.client()
    while True:
        topology = await client.call(GetTopology(), Topology)
        if topology.alerts:
            break
    assert topology.partition_count == P
    assert topology.gateways == [cluster.gateway.address, "h:98"]
    assert topology.query == ["q:1", "h:97"]
    assert topology.alerts == ["h:99"]
    assert client.welcome.role == "ingest"
    assert client.welcome.request_events_max == 100_000
    with pytest.raises(InvalidRequestError):
        await client.call(StoreStatus(), Topology)


async def test_a_gateway_never_tells_a_time_behind_its_stores(cluster):
    """Chunks that are dated by a clock behind the stores' would be too old to be new."""
    await cluster.start()
    hour_ns = 3_600 * 10**9
    cluster.store.now_ns = RealClock().now_ns() + hour_ns
    for connection in cluster.store.server.connections:
        connection.abort_transport()
    client = await cluster.client()
    while (await client.call(GetTopology(), Topology)).now_ns < cluster.store.now_ns:
        pass
    again = await cluster.client()
    assert 0 <= again.welcome.now_ns - cluster.store.now_ns < hour_ns


async def test_metrics_are_created_updated_and_deleted_through_a_gateway(cluster):
    """An update raises the version. A metric that is created again has a new uid."""
    await cluster.start()
    client = await cluster.client()

    async def call(message):
        return (await client.call(message, MetricsResult)).metrics

    schema = MetricSchema(code="api_calls", agg_type=AggType.SUM)
    (created,) = await call(MetricCreate(schema))
    assert created.schema == schema
    assert created.version == 1
    item = await cluster.coordinator.get(b"metrics/api_calls")
    assert created.uid == item.create_revision > 0
    assert metric_of(item).uid == created.uid
    with pytest.raises(AlreadyExistsError) as caught:
        await call(MetricCreate(schema))
    assert caught.value.identical
    with pytest.raises(AlreadyExistsError) as caught:
        await call(MetricCreate(MetricSchema(code="api_calls")))
    assert not caught.value.identical
    with pytest.raises(InvalidRequestError):
        await call(MetricCreate(MetricSchema(code="not a code")))
    with pytest.raises(InvalidRequestError):
        await call(MetricUpdate(MetricSchema(code="api_calls", agg_type=AggType.MAX)))
    more = msgspec.structs.replace(schema, thresholds=[AlertThreshold(code="t", value=5)])
    (updated,) = await call(MetricUpdate(more))
    assert (updated.uid, updated.version) == (created.uid, 2)
    (same,) = await call(MetricUpdate(more))
    assert same.version == 2
    assert [(m.schema, m.zone) for m in await call(MetricList())] == [(more, None)]
    assert [m.zone for m in await call(MetricList(["api_calls"]))] == [UTC]
    with pytest.raises(NotFoundError) as missing:
        await call(MetricUpdate(MetricSchema(code="api_cals")))
    assert "did you mean 'api_calls'?" in missing.value.message
    with pytest.raises(NotFoundError):
        await call(MetricDelete("nothing_like_it"))
    await call(MetricDelete("api_calls"))
    assert await call(MetricList()) == []
    (again,) = await call(MetricCreate(schema))
    assert again.uid > created.uid
    assert again.version == 1


async def test_concurrent_updates_of_a_metric_overwrite_nothing(cluster):
    """Two administrators add a threshold each, and the second one is refused."""
    await cluster.start()
    client = await cluster.client()
    schema = MetricSchema(code="m")
    await client.call(MetricCreate(schema), MetricsResult)
    calls = [
        client.call(
            MetricUpdate(
                msgspec.structs.replace(schema, thresholds=[AlertThreshold(code=f"t{k}", value=k + 1)])
            ),
            MetricsResult,
        )
        for k in range(2)
    ]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert sorted(isinstance(r, InvalidRequestError) for r in results) == [False, True]


async def test_a_repeated_change_of_a_metric_waits_for_other_gateways_changes(cluster):
    """The gateway changes nothing, but its next events are judged by the metric that another gateway has
    written.
    """
    await cluster.start()
    client = await cluster.client()
    other = MetricsAdmin(cluster.coordinator)
    schema = MetricSchema(code="m")
    await other.create(schema)
    with pytest.raises(AlreadyExistsError):
        await client.call(MetricCreate(schema), MetricsResult)
    assert cluster.gateway.core.metrics_revision == other.revision > 0
    more = msgspec.structs.replace(schema, thresholds=[AlertThreshold(code="t", value=5)])
    await other.update(more)
    await client.call(MetricUpdate(more), MetricsResult)
    assert cluster.gateway.core.metrics_revision == other.revision
