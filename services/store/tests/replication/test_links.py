"""Links to other stores over real sockets: they are made, lost and made again, and their buffers are
bounded.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from tallymark_protocol.messages import Welcome
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase, ServerConnection
from tallymark_store.replication import links
from tallymark_store.replication.links import Peers


class Receiver(HandlerBase):
    """Another store's end of a link."""

    def __init__(self, node_id: str) -> None:
        self.bodies: list[bytes] = []
        self.connections: list[ServerConnection] = []
        self.server = FrameServer(self, lambda: Welcome(version=1, node_id=node_id, role="store", now_ns=0))

    def on_replicate(self, connection: ServerConnection, frame: Frame) -> None:
        self.bodies.append(frame.body)
        self.connections.append(connection)


class Net:
    """The addresses of the stores, and the links of store "a"."""

    def __init__(self) -> None:
        self.addresses: dict[str, str] = {}
        self.receivers: list[Receiver] = []
        self.peers = Peers("a", self.addresses.get, random.Random(1))

    async def listen(self, node_id: str, *, under: str | None = None) -> Receiver:
        receiver = Receiver(node_id)
        self.receivers.append(receiver)
        self.addresses[under or node_id] = await receiver.server.start()
        return receiver

    async def arrives(self, receiver: Receiver, body: bytes, *more: Any) -> None:
        """Send a bundle again and again, as replicas do, until it arrives."""

        def there() -> bool:
            self.peers.send("b", [body, *more])
            return bool(receiver.bodies)

        await until(there)


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - threads and sockets set no event
            await asyncio.sleep(0.005)


@pytest.fixture
async def net() -> AsyncIterator[Net]:
    net = Net()
    yield net
    await net.peers.close()
    for receiver in net.receivers:
        await receiver.server.close(deadline_s=0.1)


async def test_a_bundle_arrives_whole(net: Net) -> None:
    """The parts of a bundle become one frame, whatever their size."""
    receiver = await net.listen("b")
    assert not net.peers.send("b", [b"lost: nothing is kept for later"])
    large = bytearray(3_000_000)
    await net.arrives(receiver, b"head", memoryview(b"middle"), large)
    assert receiver.bodies[0] == b"headmiddle" + large


@pytest.mark.ci
async def test_a_broken_link_is_made_again(net: Net) -> None:
    """The other store may have come back at another address."""
    first = await net.listen("b")
    await net.arrives(first, b"one")
    first.connections[0].abort_transport()
    first.bodies.clear()
    await net.arrives(first, b"two")
    second = await net.listen("b")
    await net.arrives(second, b"three")
    assert second.bodies[0] == b"three"


async def test_a_link_waits_until_the_other_store_is_registered(net: Net) -> None:
    """Bundles are dropped until then."""
    assert not net.peers.send("b", [b"x"])
    await until(lambda: not net.peers._tasks)
    receiver = await net.listen("b")
    await net.arrives(receiver, b"x")


async def test_a_link_sends_nothing_to_a_store_of_another_name(
    net: Net, caplog: pytest.LogCaptureFixture
) -> None:
    """An old address may belong to another store."""
    stranger = await net.listen("c", under="b")

    def has_tried_again() -> bool:
        assert not net.peers.send("b", [b"x"])
        return caplog.text.count("expected b at") >= 3

    await until(has_tried_again)
    assert stranger.bodies == []


async def test_a_link_drops_bundles_when_its_buffer_is_full(
    net: Net, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other store reads too slowly, or not at all."""
    monkeypatch.setattr(links, "UNSENT_BYTES_MAX", 1_000_000)
    receiver = await net.listen("b")
    await net.arrives(receiver, b"x")
    receiver.connections[0].pause()
    body = bytes(400_000)
    await until(lambda: not net.peers.send("b", [body]))
    link = net.peers._links["b"]
    assert link.unwritten_bytes < 1_000_000 + 2 * len(body)
    receiver.connections[0].resume()
    await until(lambda: net.peers.send("b", [b"again"]))
    await until(lambda: receiver.bodies[-1] == b"again")


async def test_a_silent_link_is_made_again(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other store may be gone without having closed the connection."""
    options = msgspec.structs.replace(links.OPTIONS, ping_after_s=0.02, silence_max_s=0.1)
    monkeypatch.setattr(links, "OPTIONS", options)
    receiver = await net.listen("b")
    await net.arrives(receiver, b"x")
    before = receiver.connections[0]
    before.pause()
    receiver.bodies.clear()
    await net.arrives(receiver, b"y")
    assert receiver.connections[-1] is not before
