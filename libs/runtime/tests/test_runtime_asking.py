"""Questions to stores that belong to no call: their deadlines, single calls, and changes of leaders."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AlertsResult,
    StoreAlerts,
    StoreTail,
    TailResult,
    Welcome,
)
from tallymark_runtime.cluster.records import Leader, leader_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.stores.requests import Asking
from tallymark_runtime.system.clock import RealClock

WAIT_S = 20.0


class Store(HandlerBase):
    """A store that answers for every partition."""

    def __init__(self) -> None:
        self.server = FrameServer(
            self, lambda: Welcome(version=PROTOCOL_VERSION, node_id="s", role="store", now_ns=0)
        )

    async def on_call(self, connection: Any, call: Any) -> Any:
        if isinstance(call, StoreTail):
            return TailResult([])
        return AlertsResult([], 7, more=False)


class World:
    """A coordinator, stores, and the object that asks them."""

    def __init__(self) -> None:
        self.coordinator = MemoryCoordinator(RealClock())
        self.stores = [Store(), Store()]
        self.news: list[int] = []
        self.asking = Asking(self.coordinator, "a", random.Random(1), self.news.append)

    async def start(self) -> None:
        for store in self.stores:
            await store.server.start()
        await self.asking.start()

    async def lead(self, partition: int, store: int | None) -> None:
        if store is None:
            await self.coordinator.delete(leader_key(partition))
            return
        address = self.stores[store].server.address
        value = msgspec.msgpack.encode(Leader("s", address, "i"))
        await self.coordinator.put(leader_key(partition), value)

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(WAIT_S):
            while not condition():  # noqa: ASYNC110 - what is waited for sets no event
                await asyncio.sleep(0.002)

    async def close(self) -> None:
        await self.asking.close()
        for store in self.stores:
            await store.server.close(deadline_s=0.0)
        await self.coordinator.close()


@pytest.fixture
async def world() -> AsyncIterator[World]:
    """Return two stores that lead no partition yet."""
    world = World()
    await world.start()
    yield world
    await world.close()


async def test_a_question_waits_for_a_leader_until_its_deadline(world: World) -> None:
    """It fails if the partition has no leader by then."""
    loop = asyncio.get_running_loop()
    with pytest.raises(UnavailableError, match="has no leader"):
        await world.asking.ask(0, StoreAlerts(0), AlertsResult, deadline=loop.time() + 0.2)
    question = asyncio.ensure_future(
        world.asking.ask(0, StoreAlerts(0), AlertsResult, deadline=loop.time() + WAIT_S)
    )
    await asyncio.sleep(0)
    await world.lead(0, 0)
    assert (await question).next_position == 7


async def test_a_call_to_a_store_is_made_once(world: World) -> None:
    """A store without a connection is an error at once."""
    await world.lead(0, 0)
    address = world.stores[0].server.address
    await world.until(lambda: address in world.asking.peers())
    peer = world.asking._stores.get(address)
    assert peer is not None
    await world.until(lambda: peer.is_connected)
    assert await world.asking.call(address, StoreTail({0: 0}), TailResult, WAIT_S) == TailResult([])
    with pytest.raises(UnavailableError, match="there is no store") as raised:
        await world.asking.call("127.0.0.1:1", StoreTail({0: 0}), TailResult, WAIT_S)
    assert raised.value.code == ErrorCode.CLOSED


async def test_changes_of_leaders_are_reported(world: World) -> None:
    """A partition has a new leader or none, or its leader is connected again.

    The report comes once the leader can be asked.
    """
    await world.lead(0, 0)
    await world.lead(2, 0)
    await world.until(lambda: {0, 2} <= set(world.news))
    address = world.stores[0].server.address
    assert world.asking.leaders.led_by(address) == [0, 2]
    assert world.asking.leaders.led_by("127.0.0.1:1") == []
    peer = world.asking._stores.get(address)
    assert peer is not None
    await world.until(
        lambda: world.news.count(0) == 2
    )  # one report of the new leader, and one of its connection
    assert peer.is_connected
    world.news.clear()
    # The connection breaks and is made again.
    for connection in world.stores[0].server.connections:
        connection.abort_transport()
    await world.until(lambda: world.news == [0, 2])
    assert peer.is_connected
    world.news.clear()
    await world.lead(2, 1)
    await world.until(lambda: 2 in world.news)
    assert world.asking.leaders.address(2) == world.stores[1].server.address
    assert world.stores[1].server.address in world.asking.peers()
    await world.lead(0, None)
    await world.until(lambda: 0 in world.news)
    assert world.asking.leaders.address(0) is None


async def test_no_changes_are_reported_after_the_end(world: World) -> None:
    """The coordinator and the connections may still change."""
    await world.lead(0, 0)
    await world.until(lambda: 0 in world.news)
    await world.asking.close()
    world.news.clear()
    world.asking._stores._leader_changed(0)
    world.asking._stores._connected(world.stores[0].server.address)
    assert world.news == []
