"""The pool of connections to peers: it makes them, keeps them and closes them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable

import pytest

from tallymark_protocol.messages import PROTOCOL_VERSION, Welcome
from tallymark_runtime.network.peer import PeerOptions
from tallymark_runtime.network.pool import PeerPool
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase

OPTIONS = PeerOptions(backoff_min_s=0.001, backoff_max_s=0.002)


async def until(condition: Callable[[], object]) -> None:
    """Let the event loop run until a condition is true that sets no event."""
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


def new_server() -> FrameServer:
    return FrameServer(
        HandlerBase(), lambda: Welcome(version=PROTOCOL_VERSION, node_id="n", role="store", now_ns=0)
    )


@pytest.fixture
async def servers() -> AsyncIterator[list[FrameServer]]:
    made = [new_server() for _ in range(3)]
    for server in made:
        await server.start()
    yield made
    for server in made:
        await server.close(deadline_s=0.0)


async def test_the_pool_connects_to_the_wanted_peers_only(servers: list[FrameServer]) -> None:
    """It closes the connections to all others."""
    connected: list[str] = []
    pool = PeerPool(rng=random.Random(1), software="me", options=OPTIONS, on_connected=connected.append)
    first, second, third = (server.address for server in servers)
    pool.keep([first, second])
    await until(lambda: len(connected) == 2)
    kept = pool.get(second)
    pool.keep([second, third])
    assert pool.get(first) is None
    assert pool.get(second) is kept
    assert sorted(pool.addresses()) == sorted([second, third])
    await until(lambda: connected[2:] == [third])
    await until(lambda: not servers[0].connections)
    pool.keep([first])
    await until(lambda: connected[3:] == [first])
    await pool.close()
    await until(lambda: not any(server.connections for server in servers))
    pool.add(second)
    assert pool.addresses() == []


async def test_the_pool_tries_until_a_peer_is_there() -> None:
    """It also renews a lost connection before a request needs it."""
    server = new_server()
    address = await server.start()
    await server.close(deadline_s=0.0)
    connected: list[str] = []
    pool = PeerPool(rng=random.Random(1), software="me", options=OPTIONS, on_connected=connected.append)
    pool.add(address)
    client = pool.get(address)
    assert client is not None
    await until(lambda: client._failures >= 2)
    again = new_server()
    await again.start(address)
    await until(lambda: connected == [address])
    again.connections[0].abort_transport()
    await until(lambda: connected == [address, address])
    await pool.close()
    await again.close(deadline_s=0.0)


async def test_the_pool_skips_malformed_addresses(servers: list[FrameServer]) -> None:
    """A node may register any text as its address."""
    pool = PeerPool(rng=random.Random(1), software="me", options=OPTIONS)
    pool.keep(["nonsense", "", servers[0].address])
    assert pool.addresses() == [servers[0].address]
    assert pool.get("nonsense") is None
    await pool.close()


async def test_the_pool_forgets_a_peer_that_it_is_connecting_to() -> None:
    """The attempt ends without a connection."""
    server = new_server()
    address = await server.start()
    connected: list[str] = []
    pool = PeerPool(rng=random.Random(1), software="me", options=OPTIONS, on_connected=connected.append)
    pool.add(address)
    await asyncio.sleep(0)
    pool.keep([])
    pool.add(address)
    await until(lambda: connected == [address])
    await until(lambda: len(server.connections) == 1)
    await pool.close()
    await server.close(deadline_s=0.0)
