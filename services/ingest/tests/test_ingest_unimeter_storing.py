"""Events of Unimeter's clients while stores fail: each is stored once, and no answer says more than is
known.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct

import pytest

from tallymark_ingest.unimeter import calls, ingestion
from tallymark_ingest.unimeter.connection import REQUESTS_MAX
from tallymark_runtime.server.endpoint import PauseReason

from .ingest_cluster import P, account, new_cluster
from .unimeter_client import UnimeterClient, event, events

pytestmark = pytest.mark.ci

SYNC, MAP = 0x01, 0x10
OK, BUSY = 0, 6


@pytest.fixture
async def cluster():
    """Return a cluster whose first store leads all partitions."""
    async with new_cluster() as made:
        await made.start()
        await made.lead(made.stores[0], *range(P))
        yield made


@contextlib.asynccontextmanager
async def connected(cluster, **core):
    gateway = await cluster.gateway(**core)
    client = await asyncio.to_thread(UnimeterClient, gateway.address)
    try:
        yield client, gateway
    finally:
        client.socket.close()


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def give_up_after(gateway, seconds):
    """Set how long the gateway's client of the SDK goes on with a call. It is connected by then."""
    (await gateway._unimeter._connected())._timeout = seconds


@pytest.mark.parametrize("how", ["hangs", "loses its answers", "resigns"])
async def test_events_that_may_be_stored_are_settled_before_the_answer(cluster, how, monkeypatch):
    """The client can't repeat them safely, so the gateway goes on beyond a try's time, until another store
    leads.
    """
    old, new = cluster.stores
    tries = []
    again = ingestion._again
    monkeypatch.setattr(ingestion, "_again", lambda sent: tries.append(sent) or again(sent))
    async with connected(cluster) as (client, gateway):
        rows = [event("m", account(partition), 5) for partition in range(P)]
        assert await asyncio.to_thread(client.ingest, rows) == (OK, P, 0)
        await give_up_after(gateway, 0.3)
        old.is_hung = how == "hangs"
        old.answers = how != "loses its answers"
        if how == "resigns":
            cluster.depose(*range(P))
        answer = asyncio.ensure_future(asyncio.to_thread(client.ingest, rows))
        await until(lambda: len(tries) == 2)
        assert not answer.done()
        await cluster.lead(new, *range(P))
        assert await answer == (OK, P, 0)
        old.wake()
        assert cluster.events == 2 * P


async def test_a_client_is_told_to_repeat_what_it_can_repeat(cluster):
    """Events with a time have ids, so the client need not wait until a store leads again."""
    async with connected(cluster) as (client, gateway):
        rows = events([event("m", 1, time=10**18)])
        cluster.depose(*range(P))
        await give_up_after(gateway, 0.3)
        assert await asyncio.to_thread(client.ask, SYNC, rows) == (BUSY, b"")
        await give_up_after(gateway, calls.CALL_SECONDS)
        await cluster.lead(cluster.stores[1], *range(P))
        assert (await asyncio.to_thread(client.ask, SYNC, rows))[0] == OK


async def test_events_of_a_client_that_leaves_are_stored(cluster):
    """Also those that have not begun when the connection ends."""
    async with connected(cluster) as (client, _):
        for _ in range(1_000):
            client.send(SYNC, events([event("m", 1)]))
        client.socket.close()
        await until(lambda: cluster.events == 1_000)


def maps(count):
    """Return the bytes of requests for the partition map."""
    return b"".join(struct.pack("<IBBHII", 0xC0FFEE01, 1, MAP, 0xFFFF, 0, number) for number in range(count))


async def test_requests_without_room_hold_up_none_before_them(cluster, monkeypatch):
    """They are answered in their turn."""
    monkeypatch.setattr(calls, "REQUESTS_MAX", 1)
    async with connected(cluster) as (client, _):
        await asyncio.to_thread(client.socket.sendall, maps(100))
        answers = [await asyncio.to_thread(client.receive) for _ in range(100)]
        assert [answered for _, answered, _ in answers] == list(range(100))
        assert answers[0][0] == OK
        assert {status for status, _, _ in answers} == {OK, BUSY}


async def test_small_requests_for_large_answers_are_bounded(cluster):
    """A client that doesn't read its answers has few made for it. When it reads, it gets all."""
    count = 3_000
    async with connected(cluster) as (client, gateway):
        sending = asyncio.ensure_future(asyncio.to_thread(client.socket.sendall, maps(count)))
        await until(lambda: any(one._held & PauseReason.WRITE for one in gateway._server.connections))
        (connection,) = gateway._server.connections
        assert connection.in_flight <= REQUESTS_MAX
        assert connection.unwritten_bytes < 2 * REQUESTS_MAX * 24_576
        for number in range(count):
            status, answered, payload = await asyncio.to_thread(client.receive)
            assert (status, answered, len(payload)) == (OK, number, 24_576)
        await sending
