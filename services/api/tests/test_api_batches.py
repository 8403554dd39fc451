"""Requests that share a batch: each gets what it would get alone, whatever happens to its neighbours."""

import asyncio
import contextlib
from types import SimpleNamespace

import numpy as np
import pytest
import uvloop

from tallymark import Allowance, Draw, Event, Feature, MetricSchema
from tallymark.limits import outages, unanswered_takes
from tallymark_api import limits
from tallymark_api.server.batches import Batches
from tallymark_ingest.server import GatewayServer
from tallymark_protocol.chunks.single_events import account_numbers
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import FrameType
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.stores.requests import Asking
from tallymark_store.engine.appends import Appends
from tallymark_store.immutable_files import Fault, FileDamagedError
from tallymark_store.partition.prepared import Unreadable

from .raw_http import ADMIN, read_response, request, running

pytestmark = pytest.mark.ci

NEIGHBOURS = [number for number in range(1, 100) if partition_of(number, 4) == 0][:6]
ELSEWHERE = [number for number in range(1, 100) if partition_of(number, 4) != 0][:6]


def take(account, key=ADMIN, **fields):
    return request("/v1/take", {"account": account, "metric": "calls", **fields}, key)


def event(account, key=ADMIN, **fields):
    return request("/v1/events", {"account": account, "metric": "calls", **fields}, key)


def reservation(account, **fields):
    return request(
        "/v1/reservations", {"account": account, "feature": "api", "amount": 1, "id": "r", **fields}
    )


def total(account):
    return request(f"/v1/usage?metric=calls&account={account}")


def gate(account, **headers):
    return request("/v1/gate/calls", None, None, Tallymark_Key=ADMIN, Tallymark_Account=account, **headers)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def totals(server, accounts):
    return [(await server.client.query(one, "calls", ALL_TIME)).total for one in accounts]


@pytest.fixture
async def server(tmp_path, monkeypatch):
    """`server.sizes` has the size of each merged call."""
    monkeypatch.setattr(limits, "GATE_SHARE_TAKES_MIN", 10**6)
    async with running(tmp_path) as found:
        await found.client.metrics.create(MetricSchema(code="calls"))
        await found.client.features.create(Feature("api", [Draw("calls")], Allowance(10)))
        for first in (take(1_000), reservation(1_000), gate(1_000)):  # the API learns the definitions
            assert (await found.ask(first))[0].status == 200
        found.sizes, call = [], Batches._call
        monkeypatch.setattr(
            Batches, "_call", lambda self, *a: (found.sizes.append(len(a[1])), call(self, *a))[1]
        )
        yield found
        await until(lambda: not found.service._plain._batches)
        assert (found.service._executor.requests.count, found.service.counters.under_way) == (0, 0)


@contextlib.contextmanager
def deaf(client):
    """Have a client lose the receipts of its takes. The list gets them."""
    link, lost = client._gateways.link, []
    read = link.on_received

    def on_received(frames):
        lost.extend(frame for frame in frames if frame.type == FrameType.TAKEN)
        if others := [frame for frame in frames if frame.type != FrameType.TAKEN]:
            read(others)

    link.on_received = on_received
    try:
        yield lost
    finally:
        del link.on_received


async def test_takes_of_one_account_in_one_batch_get_exactly_the_limit(server):
    answers = [one.document for one in await server.ask(*(take(1) for _ in range(70)))]
    assert sorted(int(one["left"]) for one in answers if one["allowed"]) == list(range(10))
    assert max(server.sizes) > 10
    assert await totals(server, [1]) == [10]


async def test_repeats_in_one_batch_count_once(server):
    events = await server.ask(*[event(1, id="same")] * 5)
    assert sorted(one.document["stored"] for one in events) == [0, 0, 0, 0, 1]
    takes = await server.ask(*[take(2, id="same")] * 5)
    assert [(one.document["allowed"], one.document["left"]) for one in takes] == [(True, "9")] * 5
    assert (server.sizes, await totals(server, [1, 2])) == ([5, 5], [1, 1])


@pytest.mark.parametrize("make", [event, take, reservation])
async def test_a_bad_request_or_a_new_name_fails_no_neighbour(server, make):
    bad = [make(NEIGHBOURS[0], id="x" * 300), make(NEIGHBOURS[0], properties={"": "x"}), make("007")]
    answers = await server.ask(*bad, make("newcomer"), *map(make, NEIGHBOURS))
    assert [one.status // 100 for one in answers] == [4] * 3 + [2] * 7
    assert max(server.sizes) >= len(NEIGHBOURS)


async def test_a_reservation_that_the_key_may_not_make_fails_no_neighbour(server):
    key = (await server.client.keys.create("app", ["ingest"])).secret
    documents = [{"account": one, "feature": "api", "amount": 1, "id": "r"} for one in NEIGHBOURS]
    documents[2]["id"] = "join/1/2/3"
    answers = await server.ask(*(request("/v1/reservations", one, key) for one in documents))
    assert [one.status for one in answers] == [200, 200, 403, 200, 200, 200]
    assert server.sizes == [6]


@pytest.mark.parametrize("make", [event, take, reservation, gate])
async def test_an_account_with_a_damaged_file_fails_no_neighbour(server, monkeypatch, make):
    file = SimpleNamespace(partition=0, name="cells", contents="totals", is_lost=False)
    damage = FileDamagedError(file, "a block is wrong", 0, next(iter(Fault)))

    def find_unreadable(_self, _request, _partition, checked, *_):
        events = np.asarray(account_numbers(checked.data, checked.columns) == NEIGHBOURS[0])
        return Unreadable(events, damage) if events.any() else None, None

    monkeypatch.setattr(Appends, "_find_unreadable", find_unreadable)
    monkeypatch.setattr("tallymark_store.partition.judge.prepare_fresh", lambda *_, **__: None)
    monkeypatch.setattr(limits, "GATE_SECONDS", 0.1)
    answers = await server.ask(*map(make, NEIGHBOURS))
    assert [one.status for one in answers[1:]] == [200] * 5
    assert all(b"RateLimit" in one.head for one in answers[1:]) or make is not gate
    assert answers[0].status != 200 or make is gate  # the gate fails open
    assert server.sizes[0] == 6
    monkeypatch.undo()
    assert await totals(server, NEIGHBOURS[1:]) == [0 if make is reservation else 1] * 5


@pytest.mark.parametrize("make", [event, take, reservation, total])
async def test_a_partition_without_a_leader_delays_no_other(server, monkeypatch, make):
    send, attempt, answer_now = GatewayServer._send, Asking._attempt, Asking.answer_now
    leaderless = {0}

    def send_unless_leaderless(self, append, now_ns):
        links = self._leader_links
        self._leader_links = {number: link for number, link in links.items() if number not in leaderless}
        try:
            send(self, append, now_ns)
        finally:
            self._leader_links = links

    monkeypatch.setattr(GatewayServer, "_send", send_unless_leaderless)
    monkeypatch.setattr(
        Asking,
        "_attempt",
        lambda self, at, to, *a, **k: attempt(self, at, None if at in leaderless else to, *a, **k),
    )
    monkeypatch.setattr(
        Asking, "answer_now", lambda self, at, *a: None if at in leaderless else answer_now(self, at, *a)
    )
    monkeypatch.setattr(Asking, "ask_now", lambda *_, **__: False)
    reads = await server.start([*map(make, NEIGHBOURS + ELSEWHERE)])
    async with asyncio.timeout(20):
        assert [one.status for one in await asyncio.gather(*reads[6:])] == [200] * 6
        assert not any(one.done() for one in reads[:6])
        leaderless.clear()
        assert [one.status for one in await asyncio.gather(*reads[:6])] == [200] * 6
    assert await totals(server, NEIGHBOURS) == [int(make in (event, take))] * 6


async def test_reads_go_on_alone_where_a_node_does_not_know_lists(server, monkeypatch):
    async def refuse(*_, **__):
        raise InvalidRequestError("malformed call", code=ErrorCode.MALFORMED)

    await server.client.ingest([Event(one, "calls") for one in NEIGHBOURS])
    monkeypatch.setattr(type(server.client._gateways), "call_once", refuse)
    entitlements = [request(f"/v1/entitlements?feature=api&account={one}") for one in NEIGHBOURS]
    answers = [one.document for one in await server.ask(*map(total, NEIGHBOURS), *entitlements)]
    assert [one.get("total", one.get("left")) for one in answers] == ["1"] * 6 + ["9"] * 6


async def test_the_refused_retry_of_one_take_withdraws_no_neighbour(server, monkeypatch):
    """All six are stored without a receipt. One is voided, and its retry is refused: only it is withdrawn."""
    api = server.service._around.client
    monkeypatch.setattr(api, "_timeout", 0.3)
    monkeypatch.setattr(unanswered_takes, "_PAUSE_S", 0.01)
    with deaf(api):
        answers = await server.ask(*(take(one, id="job") for one in NEIGHBOURS))
    assert ([one.status for one in answers], server.sizes) == ([503] * 6, [6])
    assert await totals(server, NEIGHBOURS) == [1] * 6
    monkeypatch.setattr(api, "_timeout", 20.0)
    api._unanswered.refuse((NEIGHBOURS[2], "calls", "job"))  # as the refusal of its retry does
    await until(lambda: not api._unanswered._refused)
    assert await totals(server, NEIGHBOURS) == [1, 1, 0, 1, 1, 1]
    assert all(
        one.document["allowed"] for one in await server.ask(*(take(one, id="job") for one in NEIGHBOURS[3:]))
    )
    assert await totals(server, NEIGHBOURS) == [1, 1, 0, 1, 1, 1]


@pytest.mark.parametrize("has_receipt", [True, False])
async def test_a_proxy_that_hangs_up_loses_only_its_own_take(server, monkeypatch, has_receipt):
    client = server.service._gate._client
    monkeypatch.setattr(unanswered_takes, "_PAUSE_S", 0.01)
    monkeypatch.setattr(outages, "OUTAGE_S", 60.0)
    monkeypatch.setattr(limits, "GATE_SECONDS", 60.0)
    with deaf(client) as lost:
        reads = await server.start([*map(gate, NEIGHBOURS)])
        await until(lambda: lost)
        before = server.service.connection_count
        reads.pop(1).cancel()
        server.connections[1][1].transport.abort()
        await until(lambda: sum(one.connected for one in server.service._server.connections) < before)
    if has_receipt:
        client._gateways.link.on_received(lost)
    else:
        for wait in client._outages._sent:
            client._outages._cancel(wait, is_outage=True)
    assert ([one.status for one in await asyncio.gather(*reads)], server.sizes) == ([200] * 5, [6])
    await until(lambda: not client._unanswered._refused)
    await server.service._gate.flush()
    assert await totals(server, NEIGHBOURS) == [1, 0, 1, 1, 1, 1]
    assert server.service.connection_count == before - 1
    assert has_receipt or not client._sender._producer.unresolved


async def test_an_outage_withdraws_the_takes_that_the_gate_has_refused(server, monkeypatch):
    client = server.service._gate._client
    monkeypatch.setattr(unanswered_takes, "_PAUSE_S", 0.01)
    monkeypatch.setattr(limits, "GATE_SECONDS", 0.1)
    with deaf(client):
        answers = await server.ask(*(gate(one, Tallymark_Otherwise="refuse") for one in NEIGHBOURS))
    assert ([one.status for one in answers], server.sizes) == ([503] * 6, [6])
    await until(lambda: not client._unanswered._refused)
    await server.service._gate.flush()
    assert await totals(server, NEIGHBOURS) == [0] * 6


async def test_events_count_though_their_clients_hang_up_at_once(server):
    await server.connect(7)
    for account, (_, writer) in zip([*NEIGHBOURS, "newcomer"], server.connections, strict=True):
        writer.write(event(account))
        writer.close()
    await until(lambda: not server.service.connection_count)
    assert await totals(server, [*NEIGHBOURS, "newcomer"]) == [1] * 7


def test_a_connection_that_is_reset_before_its_response_fails_no_neighbour(tmp_path):
    """On uvloop, which raises if a closed socket is written to."""

    async def run():
        async with running(tmp_path) as server:
            await server.client.metrics.create(MetricSchema(code="calls"))
            await server.client.features.create(Feature("api", [Draw("calls")], Allowance(10)))
            await server.ask(take(1_000))
            api = server.service._around.client
            with deaf(api) as lost:
                reads = await server.start([*map(take, NEIGHBOURS)])
                await until(lambda: lost)
            api._gateways.link.on_received(lost)  # the batch is answered first in the next turn
            for connection in server.service._server.connections:
                if connection.admitted.get_extra_info("peername") == server.connections[0][1].get_extra_info(
                    "sockname"
                ):
                    connection.admitted.abort()
            reads.pop(0).cancel()
            async with asyncio.timeout(20):
                assert [one.status for one in await asyncio.gather(*reads)] == [200] * 5

    uvloop.run(run())


async def test_a_key_stops_with_its_revocation(server):
    await server.client.keys.require()
    key = (await server.client.keys.create("app", ["ingest"])).secret
    for _ in range(2):  # the second time, the head is known
        assert {one.status for one in await server.ask(*(event(one, key) for one in NEIGHBOURS))} == {200}
    await server.client.keys.revoke("app")
    await until(lambda: len(server.service._guard.access.catalog.by_digest) == 0)
    assert {one.status for one in await server.ask(*(event(one, key) for one in NEIGHBOURS))} == {401}
    assert await totals(server, NEIGHBOURS) == [2] * 6


async def test_a_batch_is_held_to_its_callers_quota(server, monkeypatch):
    quota = server.service._executor.requests
    monkeypatch.setattr(quota, "_count_max", 8)
    monkeypatch.setattr(quota, "_count_safe", 0)
    statuses = [one.status for one in await server.ask(*(event(1) for _ in range(20)))]
    assert set(statuses) == {200, 429}
    assert await totals(server, [1]) == [statuses.count(200)]


async def test_pipelined_requests_are_answered_in_order(server):
    reader, writer = server.connections[0]
    writer.write((take(1) + total(1)) * 3)
    answers = [(await read_response(reader)).document for _ in range(6)]
    assert [one.get("left") or one["total"] for one in answers] == ["9", "1", "8", "2", "7", "3"]


async def test_a_server_that_stops_answers_its_batches(server):
    api = server.service._around.client
    with deaf(api) as lost:
        reads = await server.start([*map(take, NEIGHBOURS)])
        await until(lambda: lost)
    stopping = asyncio.create_task(server.service._server.shut_down(20))
    await until(lambda: all(one._unbatched for one in server.service._server.connections))
    assert not stopping.done()
    api._gateways.link.on_received(lost)
    await stopping
    assert [(one.status, b"Connection: close" in one.head) for one in await asyncio.gather(*reads)] == [
        (200, True)
    ] * 6
