"""Simulated TCP behaves as TCP does when links are cut, and processes freeze and die."""

from __future__ import annotations

import asyncio
import random

import pytest

from .loop import MILLISECOND, SECOND, World
from .network import Network
from .trace import Trace
from .wires import WiredLoop, Wires


class Talker(asyncio.Protocol):
    """Notes what happens to its end of a connection."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.transport: asyncio.Transport | None = None
        self.received = b""
        self.last_ns = 0
        self.end: Exception | str | None = "open"

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received += data
        self.last_ns = self.world.now_ns

    def connection_lost(self, exc):
        self.end = exc


class Net:
    """A client on `a` that is connected to a server on `b`."""

    def __init__(self) -> None:
        self.world = World()
        self.network = Network(self.world, random.Random(1), Trace(self.world))
        self.wires = Wires(self.world, self.network, random.Random(2))
        self.a, self.b = self.process("a"), self.process("b")
        self.client, self.server = Talker(self.world), Talker(self.world)
        self.b.listen("b:1", lambda: self.server)
        connecting = self.a.create_task(self.a.create_connection(lambda: self.client, "b", 1))
        assert self.world.run(2 * SECOND, connecting.done)

    def process(self, name: str) -> WiredLoop:
        loop = WiredLoop(
            self.world,
            name,
            monotonic_ns=lambda: self.world.now_ns,
            due_ns=lambda ns: ns,
            on_error=lambda what, error: None,
        )
        self.wires.plug_in(name, loop)
        return loop

    def say(self, *texts: bytes) -> None:
        for text in texts:
            self.client.transport.write(text)

    def go(self, ns: int = SECOND) -> None:
        self.world.run(self.world.now_ns + ns)


def test_sim_wires_keep_the_order() -> None:
    """Pieces arrive in the order in which they were written, whatever time each takes."""
    net = Net()
    net.network.weather.slow = 0.5
    texts = [b"%d " % number for number in range(50)]
    net.say(*texts)
    net.go(60 * SECOND)
    assert net.server.received == b"".join(texts)
    assert net.wires.under_way == 0


def test_sim_wires_send_again_what_a_cut_link_lost() -> None:
    """Bytes arrive once the link is mended, and none is lost or doubled."""
    net = Net()
    net.network.cut("a", "b")
    net.say(b"one ", b"two ")
    net.go()
    assert net.server.received == b""
    net.say(b"three")
    net.network.mend("a", "b")
    net.go()
    assert net.server.received == b"one two three"


def test_sim_wires_of_a_frozen_process() -> None:
    """A frozen process reads later."""
    net = Net()
    net.b.freeze()
    net.say(b"hello")
    net.go()
    assert net.server.received == b""
    net.b.thaw()
    net.go()
    assert net.server.received == b"hello"


def test_sim_wires_end_with_a_killed_process() -> None:
    """The other end hears of it, and connects no more."""
    net = Net()
    net.b.kill()
    net.b.plug.pull(is_power_lost=False)
    net.go()
    assert net.client.end != "open"
    again = net.a.create_task(net.a.create_connection(lambda: Talker(net.world), "b", 1))
    net.go()
    with pytest.raises(ConnectionRefusedError):
        again.result()


def test_sim_wires_of_a_machine_without_power() -> None:
    """Nobody hears of the loss before the machine is back and gets bytes for a process that is gone."""
    net = Net()
    net.b.kill()
    net.b.plug.pull(is_power_lost=True)
    net.say(b"hello")
    net.go()
    assert net.client.end == "open"
    net.process("b")
    net.go()
    assert isinstance(net.client.end, ConnectionResetError)


def test_sim_wires_deliver_what_a_closing_end_has_written() -> None:
    """An end that is closed still gets its last bytes across."""
    net = Net()
    net.say(b"goodbye")
    net.client.transport.close()
    net.go(10 * MILLISECOND)
    assert net.server.received == b"goodbye"
    assert net.server.end is None
    assert net.client.end is None


def test_sim_wires_are_held_up() -> None:
    """An end that pauses reads everything once it goes on, also the end of the connection."""
    net = Net()
    net.server.transport.pause_reading()
    net.say(b"one ", b"two")
    net.client.transport.close()
    net.go()
    assert (net.server.received, net.server.end) == (b"", "open")
    net.server.transport.resume_reading()
    net.go()
    assert (net.server.received, net.server.end) == (b"one two", None)
