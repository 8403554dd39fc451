"""The server side of the frame protocol: `FrameServer`, its limits, and the base class of request handlers.

The server owns listening sockets, handshakes, call dispatch, backpressure and graceful shutdown. A handler
executes the requests. It receives INGEST and APPEND frames synchronously, with all frames from one read in
one call, so that it can batch them. A CALL runs as a task; the server limits these tasks, times them out and
sends their responses. Handlers respond with `ServerConnection.respond`, and all responses of one event loop
iteration go out in one write.

The limits, and what happens at each:

- connections, incomplete frames and unread responses: `admission` evicts a connection, with OVERLOADED;
- calls in flight, per connection, per caller and in total: an additional call fails with OVERLOADED;
- a frame that its caller may not send, and a call beyond its bounds: the request fails (ADR 76);
- calls with many rows: they wait for their turn, and fail with OVERLOADED if memory is short;
- INGEST and APPEND requests: the handler limits them, and pauses one connection, one caller or the whole
  server;
- responses that a client doesn't read: reading pauses while they accumulate, and the connection is closed
  above a limit;
- idle time: limited during the handshake, within a frame, and between requests.

The client side is `network.peer.PeerClient`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping
from typing import Final

from tallymark_framing import local_connections
from tallymark_protocol.errors import ErrorCode, UnavailableError, WireError
from tallymark_protocol.messages import PROTOCOL_VERSION, Call, FrameType, Message, Welcome
from tallymark_protocol.wire.codec import encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.admission.large_reads import LargeReads
from tallymark_runtime.admission.listener import Listener
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.server.connection import FrameHandler, ServerConnection, call_deadline
from tallymark_runtime.server.endpoint import PauseReason, ServedEndpoint, ServerLimits
from tallymark_runtime.server.other_protocols import FIRST_BYTES, OtherFactory
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.stop_deadline import within_deadline

__all__ = [
    "FrameHandler",
    "FrameServer",
    "HandlerBase",
    "ServerConnection",
    "ServerLimits",
    "call_deadline",
    "welcome_of",
]


_RESULT: Final = int(FrameType.RESULT)
_DEFAULT_LIMITS: Final = ServerLimits()


def welcome_of(node_id: str, role: str, clock: Clock) -> Callable[[], Welcome]:
    """Return the function that makes the answer to a HELLO, for a role that announces only its time."""
    return lambda: Welcome(PROTOCOL_VERSION, node_id, role, clock.now_ns())


class HandlerBase:
    """A handler that refuses every request; servers override the methods for the requests that they serve."""

    def on_frames(self, connection: ServerConnection, frames: list[Frame]) -> None:
        """Refuse all frames."""
        text = f"{connection.server_name()} doesn't take such requests; clients talk to gateways"
        error = WireError(int(ErrorCode.INVALID_ARGUMENT), False, text)
        for frame in frames:
            connection.respond_error(frame.request_id, error)

    def on_call_now(
        self,
        connection: ServerConnection,
        request_id: int,
        call: Call,
        deadline: float,  # noqa: ARG002
    ) -> bool:
        """Answer by `answer_now`, and leave other calls to `on_call`."""
        answer = self.answer_now(call)
        if answer is None:
            return False
        connection.respond(request_id, _RESULT, encode(answer))
        return True

    def answer_now(self, call: Call) -> Message | None:  # noqa: ARG002
        """Leave every call to `on_call`."""
        return None

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Refuse the call."""
        raise UnavailableError(
            f"{connection.server_name()} doesn't answer calls of type {type(call).__name__}; clients talk to "
            "gateways",
            code=ErrorCode.INVALID_ARGUMENT,
            retriable=False,
        )

    def on_replicate(self, connection: ServerConnection, frame: Frame) -> None:
        """Ignore the frame."""

    def on_disconnect(self, connection: ServerConnection) -> None:
        """Do nothing."""


class FrameServer:
    """Serves the frame protocol on one or more addresses.

    Args:
        handler: executes the requests.
        welcome: makes the answer to a HELLO; the connection agrees on version and features.
        limits: the bounds.
        guard: what the server asks of its callers.
        others: by their first four bytes, the makers of connections of other protocols; see
            `other_connection`.

    Attributes:
        addresses: "host:port" of every listening socket, once started.
        admission: counts the connections.
        backup: while it refuses, the server has no connections, so that clients look for another server.
        calls: the CALLs under way, of all callers but nodes.
        large_reads: guards the calls with many rows.
        is_closing: whether `close` has been called.
    """

    def __init__(
        self,
        handler: FrameHandler,
        welcome: Callable[[], Welcome],
        *,
        limits: ServerLimits = _DEFAULT_LIMITS,
        guard: Guard = OPEN,
        others: Mapping[bytes, OtherFactory] | None = None,
    ) -> None:
        self.handler = handler
        self.others = dict(others or {})
        assert all(len(first) == FIRST_BYTES for first in self.others), (
            "protocols differ in their first bytes"
        )
        self.access = guard.access
        self.backup = guard.backup
        guard.backup.on_refusal(self._hang_up)
        self.admission = guard.admission or Admission()
        self._guard = guard
        self.limits = limits
        self.addresses: list[str] = []
        self.calls = Quota("calls in flight", count_max=limits.calls_max, size_max=limits.call_bytes_max)
        self.large_reads = LargeReads()
        self.is_closing = False
        self.make_welcome = welcome
        self._connections: dict[int, ServedEndpoint] = {}
        self._ids = itertools.count(1)
        self._listeners: list[Listener] = []
        self.is_paused = False  # whether connections are not read after their handshake
        # For clients in this process. After a jump, their estimate would make new chunks seem too old.
        self.shared_clock: Callable[[], int] | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._changed: asyncio.Event = asyncio.Event()  # set while closing, when a connection answers or goes
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def address(self) -> str:
        """The first address that the server listens on."""
        assert self.addresses, "start() comes first"
        return self.addresses[0]

    @property
    def connections(self) -> list[ServedEndpoint]:
        """The open connections, of all protocols."""
        return list(self._connections.values())

    async def start(self, address: str = "127.0.0.1:0") -> str:
        """Listen on "host:port" or on an inherited socket. Return the address with the real port.

        Port 0 takes a free port.

        Raises:
            OSError: the server can't listen on the address.
        """
        loop = self._loop = asyncio.get_running_loop()

        def accept() -> ServerConnection:
            return ServerConnection(self, next(self._ids), loop)

        listener = Listener(self.admission, accept, self._guard.context, self._guard.stranger)
        bound = await listener.start(address)
        self._listeners.append(listener)
        self.addresses.append(bound)
        local_connections.offer(loop, bound, accept)
        if self._sweeper is None:
            self._sweeper = loop.call_later(self.limits.sweep_interval_s, self._sweep, loop.time())
        return bound

    def pause(self) -> None:
        """Read from no connection until `resume`.

        New connections complete their handshake, and are not read after it.
        """
        self.is_paused = True
        for connection in self._connections.values():
            if connection.is_greeted:
                connection.hold(PauseReason.SERVER)

    def resume(self) -> None:
        """Read from connections again."""
        self.is_paused = False
        for connection in self._connections.values():
            connection.release(PauseReason.SERVER)

    async def close(self, *, deadline_s: float = 10.0) -> None:
        """Stop: take no new connections and requests, answer the requests under way, then close.

        Requests without an answer after `deadline_s` are dropped. Call this method once.
        """
        self.is_closing = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        for listener, address in zip(self._listeners, self.addresses, strict=True):
            listener.close()
            local_connections.withdraw(asyncio.get_running_loop(), address)
        for connection in self.connections:
            connection.go_away()
            connection.release(PauseReason.SERVER | PauseReason.HANDLER)
        await self._wait_until(lambda: all(c.in_flight <= 0 for c in self._connections.values()), deadline_s)
        # A close now could reset connections whose clients still have requests on the way, and with them the
        # answers: clients that know GOAWAY close by themselves.
        await self._wait_until(lambda: not self._connections, min(self.limits.linger_s, deadline_s))
        self._hang_up()
        await self._wait_until(lambda: not self._connections, self.limits.linger_s)
        for connection in self.connections:
            connection.abort_transport()
        await self._wait_until(lambda: not self._connections, self.limits.linger_s)

    def _hang_up(self) -> None:
        for connection in self.connections:
            connection.close()

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        try:
            async with asyncio.timeout(within_deadline(timeout_s)):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            pass

    # ------------------------------------------------------------ for connections

    def on_connected(self, connection: ServerConnection) -> None:
        """Know a new connection."""
        self._connections[connection.id] = connection

    def replace(self, connection: ServedEndpoint) -> None:
        """Let a connection of another protocol take the place of the native one with its id."""
        self._connections[connection.id] = connection

    def on_lost(self, connection: ServedEndpoint) -> None:
        """Forget a connection."""
        self._connections.pop(connection.id, None)
        self._changed.set()
        if isinstance(connection, ServerConnection) and connection.is_greeted:
            self.handler.on_disconnect(connection)

    def on_answered(self) -> None:
        """Take notice that a connection's requests are all answered, while the server closes."""
        self._changed.set()

    def _sweep(self, last_s: float) -> None:
        assert self._loop is not None
        now = self._loop.time()
        self._sweeper = self._loop.call_later(self.limits.sweep_interval_s, self._sweep, now)
        if now - last_s > 2 * self.limits.sweep_interval_s:
            return  # the process was paused, and requests may wait unread
        for connection in self.connections:
            connection.count_buffers()
            connection.sweep(now)
