"""The base classes for both ends of a connection: an asyncio shell around a sans-I/O protocol.

`Endpoint` owns the transport, and coalesces the writes of one turn (see `write_turns`) into a single write.
`FramedProtocol` is the endpoint for frames: it feeds received bytes into the sans-I/O `Connection`. The two
subclasses interpret the frames: `link.Link` and `tallymark_runtime.server.connection.ServerConnection`.

Roles in the same process exchange frames without encoding them to bytes (see `local_connections`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from tallymark_framing.write_turns import turn_of
from tallymark_protocol.errors import RemoteProtocolError, WireError
from tallymark_protocol.messages import Appended, AppendHeader, Call, Message
from tallymark_protocol.wire.connection import Connection, State
from tallymark_protocol.wire.frames import Frame

BodyPiece = bytes | bytearray | memoryview

_ESTABLISHED: Final = (State.OPEN, State.DRAINING)
# Parts up to this size in all are joined (one copy, one system call); larger parts go out as a vector.
_JOIN_BYTES: Final = 128 * 1024


class Answering(Protocol):
    """The destination of responses to frames: a server's connection."""

    def respond(self, request_id: int, kind: int, body: bytes) -> None:
        """Answer a request."""
        ...

    def respond_error(self, request_id: int, error: BaseException | WireError) -> None:
        """Answer a request with an error."""
        ...


class AppendRequest(Protocol):
    """An append that a gateway asks a leader for.

    The leader calls one of the methods, once, at once or later.

    Attributes:
        kind: the type that the append has as a frame.
        header: what the leader has to know beside the payload.
        payload: bytes that never change.
    """

    kind: int
    header: AppendHeader
    payload: Any

    def appended(self, answer: Appended) -> None:
        """Take what became of the events."""
        ...

    def refused(self, error: BaseException | WireError) -> None:
        """Take the error that stands for an answer."""
        ...


def joined(parts: tuple[BodyPiece, ...]) -> bytes:
    """Return the body that parts make; a single one of `bytes` isn't copied."""
    return parts[0] if len(parts) == 1 and isinstance(parts[0], bytes) else b"".join(parts)


class Endpoint(asyncio.Protocol):
    """One end of a connection that writes; see the module's docstring.

    Attributes:
        last_received: when data last came, on the loop's clock.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, *, write_buffer_high_bytes: int) -> None:
        self.last_received = loop.time()
        self._loop = loop
        self._turn = turn_of(loop)
        # None before connection_made and after connection_lost.
        self._transport: asyncio.Transport | None = None
        self._write_buffer_high_bytes = write_buffer_high_bytes
        self._parts: list[BodyPiece] = []  # written in this turn, not yet handed to the transport
        self._parts_bytes = 0  # their size
        self._flushed_parts = 0  # how many parts were handed over at once the last time

    # ------------------------------------------------------------ asyncio's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: the connection stands."""
        # uvloop's transports are not asyncio's classes, only shaped like them.
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=self._write_buffer_high_bytes)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """Asyncio: the connection is gone."""
        self._transport = None
        self._parts.clear()
        self._parts_bytes = 0

    # ------------------------------------------------------------ writing

    @property
    def unwritten_bytes(self) -> int:
        """Bytes that the peer has not taken yet."""
        transport = self._transport
        return self._parts_bytes + (transport.get_write_buffer_size() if transport is not None else 0)

    def write(self, *parts: BodyPiece) -> None:
        """Write parts in order, together with everything else written in this turn, or round of the loop."""
        if self._transport is None:
            return
        if not self._parts:
            if self._turn.depth:
                self._turn.dirty.append(self)
            else:
                self._loop.call_soon(self.flush)
        for part in parts:
            self._parts.append(part)
            self._parts_bytes += len(part)

    def flush(self) -> None:
        """Hand what was written to the transport now."""
        parts = self._parts
        if not parts:
            return
        size = self._parts_bytes
        self._parts = []
        self._parts_bytes = 0
        self._flushed_parts = len(parts)
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if len(parts) == 1:
            transport.write(parts[0])
        elif size <= _JOIN_BYTES:
            transport.write(b"".join(parts))
        else:
            transport.writelines(parts)

    # ------------------------------------------------------------ closing

    def close_transport(self) -> None:
        """Write out what is queued, then close."""
        self.flush()
        if self._transport is not None:
            self._transport.close()

    def abort_transport(self) -> None:
        """Close at once; what is queued is dropped."""
        self._parts.clear()
        self._parts_bytes = 0
        if self._transport is not None:
            self._transport.abort()


class FramedProtocol(Endpoint):
    """One end of a connection of frames; see the module's docstring.

    Attributes:
        connection: the protocol's state.
    """

    # Hands a frame to the other end, where that is in this process, and the other end itself.
    _pass_frame: Callable[[Frame], None] | None = None
    _other_end: FramedProtocol | None = None
    _partial_bytes = 0  # of an incomplete frame, as `on_partial` was told

    def __init__(
        self, connection: Connection, loop: asyncio.AbstractEventLoop, *, write_buffer_high_bytes: int
    ) -> None:
        super().__init__(loop, write_buffer_high_bytes=write_buffer_high_bytes)
        self.connection = connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: the connection stands."""
        super().connection_made(transport)
        self._pass_frame = getattr(transport, "pass_frame", None)
        self._other_end = getattr(transport, "other_end", None)

    def data_received(self, data: bytes) -> None:
        """Asyncio: bytes came."""
        self.last_received = self._loop.time()
        connection = self.connection
        turn = self._turn
        if turn.polling is not None:
            turn.polling.read_begins()
        turn.depth += 1
        try:
            try:
                frames = connection.receive_data(data)
            except RemoteProtocolError as error:
                self.on_broken(error)
                return
            if connection.output:
                self.write(connection.data_to_send())
            if frames:
                self.on_received(frames)
            if len(connection.buffer) != self._partial_bytes:
                self.on_partial(len(connection.buffer))
        finally:
            turn.depth -= 1
            if not turn.depth:
                turn.end()

    def frames_received(self, frames: list[Frame]) -> None:
        """Take frames of another role of this process. They belong to the present turn."""
        self.last_received = self._loop.time()
        if self.connection.state in _ESTABLISHED:
            self.on_received(frames)

    def answer_now(self, call: Call) -> Message | None:  # noqa: ARG002
        """Answer a call from another role of this process at once; None: the call has to be sent."""
        return None

    def shared_clock(self) -> Callable[[], int] | None:
        """Return the function by which another role of this process reads the server's time, if it may."""
        return None

    def take_now(self, request: AppendRequest) -> bool:  # noqa: ARG002
        """Take an append of another role of this process; return False where it has to be sent."""
        return False

    # ------------------------------------------------------------ for the two ends

    def on_received(self, frames: list[Frame]) -> None:
        """Take complete frames, at least one."""
        raise NotImplementedError

    def on_partial(self, size: int) -> None:
        """Take notice that so many bytes of an incomplete frame wait for the rest."""
        self._partial_bytes = size

    def on_broken(self, error: RemoteProtocolError) -> None:
        """Take notice that the peer broke the protocol; the connection must be closed."""
        raise NotImplementedError
