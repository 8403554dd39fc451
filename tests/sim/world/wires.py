"""Simulated TCP: connections between processes, by way of the links of `Network`.

A `WiredLoop` is a process's loop whose `create_connection` and `listen` work, so that clients and servers run
as they are. Bytes arrive in order, and each piece takes its time. A cut link loses none: the sender's machine
sends them again until they arrive, however late. So an old request may take effect long after its caller gave
up.

A process that is killed resets its connections, or ends them behind the bytes that it has written. A machine
without power says nothing: the other end hears of the loss when it sends something to the machine's next
life. A frozen process reads later.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Any

from tallymark_framing.addresses import split_address

from .loop import MILLISECOND, ProcessLoop, World
from .network import Network

RESEND_NS = 100 * MILLISECOND  # between attempts to send what was lost
Factory = Callable[[], asyncio.Protocol]


class Wires:
    """All connections of a run.

    Attributes:
        off: machines without power.
        under_way: how many pieces have been sent, and have neither arrived nor got lost.
    """

    def __init__(self, world: World, network: Network, rng: random.Random) -> None:
        self.world = world
        self.network = network
        self.rng = rng
        self.off: set[str] = set()
        self.under_way = 0
        self.listeners: dict[tuple[str, int], Listener] = {}

    def plug_in(self, host: str, loop: WiredLoop) -> None:
        """Connect a new process on a machine to the network."""
        self.off.discard(host)
        loop.plug = Plug(self, host, loop)


class WiredLoop(ProcessLoop):
    """The loop of a process that talks to others over TCP."""

    plug: Plug | None = None  # None until the process has begun

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Factory, host: str, port: int, **_: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await self.plug.connect(protocol_factory, host, port)

    def listen(self, address: str, accept: Factory) -> Callable[[], None]:
        return self.plug.listen(accept, *split_address(address)).close


class Listener:
    """A listening socket."""

    def __init__(self, plug: Plug, accept: Factory, host: str, port: int) -> None:
        self.plug = plug
        self._accept = accept
        self._name = (host, port)

    def accept(self, wire: Wire) -> None:
        """Have the process take a connection."""
        wire.begin(self._accept())

    def close(self) -> None:
        self.plug.wires.listeners.pop(self._name, None)


class Plug:
    """The connections of one process life."""

    def __init__(self, wires: Wires, host: str, loop: WiredLoop) -> None:
        self.wires = wires
        self.host = host
        self.loop = loop
        self.ends: dict[Wire, None] = {}  # of open connections, in the order in which they were made

    def listen(self, accept: Factory, host: str, port: int) -> Listener:
        """Listen on a port of this machine."""
        if (host, port) in self.wires.listeners:
            raise OSError(98, f"{host}:{port} is in use")
        listener = self.wires.listeners[host, port] = Listener(self, accept, host, port)
        return listener

    async def connect(self, make: Factory, host: str, port: int) -> tuple[Wire, asyncio.Protocol]:
        """Connect to a port.

        Raises:
            ConnectionRefusedError: nobody listens there.
        """
        future = self.loop.create_future()
        out = _Way(self.wires, self.host, host)
        out.send(self._knock, future, (host, port), out)
        near: Wire = await future
        protocol = make()
        near.begin(protocol)
        return near, protocol

    def _knock(self, future: asyncio.Future[Any], name: tuple[str, int], out: _Way) -> None:
        """The other machine's side of a new connection."""
        back = _Way(self.wires, name[0], self.host)
        listener = self.wires.listeners.get(name)
        if listener is None:
            refusal = ConnectionRefusedError(111, "Connect call failed")
            back.send(self.loop.post, _resolve, future, None, refusal)
            return
        near, far = Wire(self, out, name), Wire(listener.plug, back, (self.host, 0))
        near.peer, far.peer = far, near
        listener.plug.loop.post(listener.accept, far)
        back.send(self._opened, future, near)

    def _opened(self, future: asyncio.Future[Any], near: Wire) -> None:
        if self.loop.is_alive:
            self.loop.post(_resolve, future, near, None)
        else:
            near.refuse()

    def pull(self, *, is_power_lost: bool) -> None:
        """End all connections, because the process is dead."""
        wires = self.wires
        for name in [name for name, listener in wires.listeners.items() if listener.plug is self]:
            del wires.listeners[name]
        if is_power_lost:
            wires.off.add(self.host)
            return
        for end in self.ends:
            if wires.rng.random() < 0.5:
                end.finish()
            else:
                end.refuse()


def _resolve(future: asyncio.Future[Any], near: Wire | None, error: OSError | None) -> None:
    if future.done():  # the caller has given up
        if near is not None:
            near.refuse()
    elif error is not None:
        future.set_exception(error)
    else:
        future.set_result(near)


class _Way:
    """One direction of a connection."""

    __slots__ = ("_items", "_last_ns", "_late", "_source", "_target", "_wires")

    def __init__(self, wires: Wires, source: str, target: str) -> None:
        self._wires = wires
        self._source = source
        self._target = target
        self._items: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()  # on their way, in order
        self._last_ns = 0  # when the last of them arrives
        self._late = 0  # how many of them should have arrived by now

    def send(self, deliver: Callable[..., object], *args: Any) -> None:
        """Call `deliver(*args)` on the other machine, after everything that was sent before."""
        world = self._wires.world
        self._last_ns = max(self._last_ns, world.now_ns + self._wires.network.delay_ns())
        self._items.append((deliver, args))
        self._wires.under_way += 1
        world.at(self._last_ns, self._arrive)

    def drop(self) -> None:
        """Lose what is on its way."""
        self._wires.under_way -= len(self._items)
        self._items.clear()
        self._late = 0

    @property
    def _is_open(self) -> bool:
        return self._wires.network.is_open(self._source, self._target) and self._target not in self._wires.off

    def _arrive(self) -> None:
        if self._late or not self._is_open:
            self._late += 1
            if self._late == 1:
                self._wires.world.after(RESEND_NS, self._again)
        elif self._items:
            self._deliver()

    def _again(self) -> None:
        if not self._is_open:
            self._wires.world.after(RESEND_NS, self._again)
            return
        late, self._late = self._late, 0
        for _ in range(min(late, len(self._items))):
            self._deliver()

    def _deliver(self) -> None:
        self._wires.under_way -= 1
        deliver, args = self._items.popleft()
        deliver(*args)


class Wire(asyncio.Transport):
    """One end of a connection, as asyncio's transport.

    Attributes:
        peer: the other end.
    """

    peer: Wire

    def __init__(self, plug: Plug, way: _Way, peer_name: tuple[str, int]) -> None:
        super().__init__({"peername": peer_name, "sockname": (plug.host, 0)})
        self._plug = plug
        self._way = way  # to the other end
        self._protocol: asyncio.Protocol | None = None
        self._is_reading = False
        self._unread: deque[bytes | None] = deque()  # what came while nobody read; None: the end
        self._is_closing = False
        self._is_lost = False  # whether the protocol was told of the end
        plug.ends[self] = None

    def begin(self, protocol: asyncio.Protocol) -> None:
        """Give the connection to a protocol."""
        self._protocol = protocol
        self._is_reading = True
        protocol.connection_made(self)
        self._read_on()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol), "the end reads bytes"
        self._protocol = protocol

    # ------------------------------------------------------------ writing

    def write(self, data: Any) -> None:
        if not self._is_closing and self._plug.loop.is_alive:
            self._way.send(self.peer._come, bytes(data))

    def writelines(self, parts: Any) -> None:
        self.write(b"".join(parts))

    def get_write_buffer_size(self) -> int:
        """Return 0: the machine takes everything at once."""
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    # ------------------------------------------------------------ reading

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._plug.loop.call_soon(self._read_on)

    def is_reading(self) -> bool:
        return self._is_reading

    def _come(self, data: bytes | None) -> None:
        """Take bytes from the network, or (None) the end of them."""
        if self._plug.loop.is_alive and not self._is_closing:
            self._plug.loop.post(self._read, data)
        elif data is not None:
            self.refuse()

    def _read(self, data: bytes | None) -> None:
        self._unread.append(data)
        self._read_on()

    def _read_on(self) -> None:
        while self._unread and self._is_reading and not self._is_closing:
            data = self._unread.popleft()
            if data is None:
                self.close()
                return
            assert self._protocol is not None, "the connection was begun"
            try:
                self._protocol.data_received(data)
            except Exception as error:  # as asyncio: the connection ends
                self._plug.loop.call_exception_handler(
                    {"message": "data_received failed", "exception": error}
                )
                self.close()

    # ------------------------------------------------------------ the end

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self.finish()
            self._close(None)

    abort = close

    def finish(self) -> None:
        """Tell the other end, behind everything that was written, that no more comes."""
        self._way.send(self.peer._come, None)

    def refuse(self) -> None:
        """Reset the connection. Bytes on their way to the other end are lost."""
        self._way.drop()
        self._way.send(self.peer._reset)

    def _reset(self) -> None:
        if self._plug.loop.is_alive:
            self._plug.loop.post(self._close, ConnectionResetError(104, "connection reset by peer"))

    def _close(self, error: Exception | None) -> None:
        self._is_closing = True
        self._plug.ends.pop(self, None)
        if not self._is_lost:
            self._is_lost = True
            self._plug.loop.call_soon(self._tell, error)

    def _tell(self, error: Exception | None) -> None:
        if self._protocol is not None:
            self._protocol.connection_lost(error)
