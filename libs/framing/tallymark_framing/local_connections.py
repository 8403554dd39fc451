"""In-process connections between roles, without sockets.

A process that runs several roles on one event loop lets its clients reach its own servers directly
(`reachable_locally`). Both ends use the same protocol classes as over a socket. Requests and responses are
passed as frames, at the end of the turn in which they are sent. The handshake and other control frames are
passed as bytes, which the receiver reads in the next loop iteration. Neither end is therefore called from
inside the other end, and a writer that outpaces its reader gets the same backpressure as over a socket.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakKeyDictionary

from tallymark_framing.write_turns import turn_of
from tallymark_protocol.wire.frames import Frame

ProtocolFactory = Callable[[], asyncio.Protocol]

_WRITE_HIGH_BYTES: Final = 64 * 1024
_READ_BYTES_MAX: Final = 256 * 1024  # that an end gets at once, as from a socket
_servers: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, ProtocolFactory]] = WeakKeyDictionary()


@contextlib.contextmanager
def reachable_locally(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let clients on this loop reach servers that start on it meanwhile without sockets."""
    if loop in _servers:  # another process's worth of roles, as tests run them side by side
        yield
        return
    _servers[loop] = {}
    try:
        yield
    finally:
        del _servers[loop]


def offer(loop: asyncio.AbstractEventLoop, address: str, accept: ProtocolFactory) -> None:
    """Make a server known that listens on `address`; `accept` makes its end of a connection."""
    servers = _servers.get(loop)
    if servers is not None:
        servers[address] = accept


def withdraw(loop: asyncio.AbstractEventLoop, address: str) -> None:
    """Forget a server that takes no new connections."""
    _servers.get(loop, {}).pop(address, None)


def server_at(loop: asyncio.AbstractEventLoop, address: str) -> ProtocolFactory | None:
    """Return what makes the connections of this loop's server on `address`; None if there is none."""
    return _servers.get(loop, {}).get(address)


def connect(loop: asyncio.AbstractEventLoop, address: str, client: asyncio.Protocol) -> bool:
    """Connect a client's end to the server on `address`. Return False if none of this loop listens there."""
    accept = server_at(loop, address)
    if accept is None:
        return False
    server = accept()
    near, far = LocalTransport(loop, client, address), LocalTransport(loop, server, address)
    near.peer, far.peer = far, near
    server.connection_made(far)
    client.connection_made(near)
    return True


class LocalTransport(asyncio.Transport):
    """One end of a connection within a loop.

    Attributes:
        peer: the other end.
    """

    peer: LocalTransport

    def __init__(self, loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, address: str) -> None:
        super().__init__(
            {"peername": tuple(address.rsplit(":", 1)), "sockname": tuple(address.rsplit(":", 1))}
        )
        self._loop = loop
        self._turn = turn_of(loop)
        self._protocol = protocol
        self._frames: list[Frame] = []  # passed by the peer, and not taken yet
        self._incoming = bytearray()  # written by the peer, and not read yet
        self._is_scheduled = False  # whether `_read` is about to be called
        self._is_reading = True
        self._is_closing = False  # no more is written; the end closes once the peer has read everything
        self._is_closed = False
        self._high_bytes = _WRITE_HIGH_BYTES
        self._is_held_up = False  # whether the protocol was told to pause writing

    @property
    def other_end(self) -> asyncio.Protocol:
        """The protocol at the other end."""
        return self.peer._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Let another protocol read from now on."""
        assert isinstance(protocol, asyncio.Protocol), "the end reads bytes"
        self._protocol = protocol

    # ------------------------------------------------------------ writing

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        """Have the peer read the data in the loop's next round."""
        if self._is_closing:
            return
        peer = self.peer
        peer._incoming += data  # the two ends are one object in two halves
        peer._schedule()
        if not self._is_held_up and len(peer._incoming) > self._high_bytes:
            self._is_held_up = True
            self._protocol.pause_writing()

    def pass_frame(self, frame: Frame) -> None:
        """Have the peer take a frame at this turn's end. Clients bound how many requests are under way."""
        if self._is_closing:
            return
        peer = self.peer
        if not peer._frames:
            self._turn.defer(peer._take_frames)
        peer._frames.append(frame)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes the peer has not read."""
        return len(self.peer._incoming)

    def set_write_buffer_limits(
        self,
        high: int | None = None,
        low: int | None = None,  # noqa: ARG002
    ) -> None:
        """Set the number of unread bytes above which the protocol pauses; it goes on at a quarter."""
        self._high_bytes = _WRITE_HIGH_BYTES if high is None else high

    def _peer_has_read(self) -> None:
        if self._is_held_up and 4 * self.get_write_buffer_size() <= self._high_bytes:
            self._is_held_up = False
            self._protocol.resume_writing()

    # ------------------------------------------------------------ reading

    def pause_reading(self) -> None:
        """Leave what comes unread until `resume_reading`."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Read on."""
        self._is_reading = True
        self._schedule()
        if self._frames:
            self._turn.defer(self._take_frames)

    def is_reading(self) -> bool:
        """Return whether data is read."""
        return self._is_reading

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._read)

    def _take_frames(self) -> None:
        frames = self._frames
        if frames and self._is_reading and not self._is_closed:
            self._frames = []
            protocol: Any = self._protocol  # only the ends of framed connections pass frames
            self._deliver(protocol.frames_received, frames)
            if self.peer.is_closing():
                self._schedule()

    def _read(self) -> None:
        self._is_scheduled = False
        if self._is_closed or not self._is_reading:
            return
        incoming = self._incoming
        if incoming:
            data = bytes(incoming[:_READ_BYTES_MAX])
            del incoming[:_READ_BYTES_MAX]
            if not self._deliver(self._protocol.data_received, data):
                return
            self.peer._peer_has_read()
        if incoming:
            self._schedule()
        elif self.peer.is_closing() and not self._frames:
            self.peer.abort()

    def _deliver(self, take: Callable[[Any], None], what: Any) -> bool:
        """Let the protocol take what came; return False where it fails, which ends the connection.

        As with a socket: requests may have no answer then, and only the connection's end tells their callers.
        """
        try:
            take(what)
        except Exception as error:
            self._loop.call_exception_handler(
                {"message": "a connection's end failed to read", "exception": error, "transport": self}
            )
            self.abort()
            return False
        return True

    # ------------------------------------------------------------ the end

    def is_closing(self) -> bool:
        """Return whether the transport takes no more data."""
        return self._is_closing

    def close(self) -> None:
        """Close the connection once the peer has read everything."""
        self._is_closing = True
        self.peer._schedule()

    def abort(self) -> None:
        """Close both ends; what is unread is lost."""
        for end in (self, self.peer):
            if not end._is_closed:
                end._is_closing = end._is_closed = True
                end._incoming.clear()
                end._frames.clear()
                self._loop.call_soon(end._protocol.connection_lost, None)
