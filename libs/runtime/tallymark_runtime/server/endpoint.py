"""Flow control of server connections of every protocol: when reading pauses, and how much may be unread."""

from __future__ import annotations

import asyncio
import enum
import logging
from typing import Any, Protocol

import msgspec

from tallymark_framing.endpoint import Endpoint
from tallymark_runtime.admission.connections import AdmittedConnection
from tallymark_runtime.system.memory import MIB, by_memory

_log = logging.getLogger(__name__)


class PauseReason(enum.IntFlag):
    """Reasons not to read from a connection; it is read while there is none."""

    HANDLER = 1  # the handler asked for it
    SERVER = 2  # the whole server is paused
    WRITE = 4  # the client doesn't read its answers


class ServedEndpoint(Endpoint):
    """A server's end of a connection. Its makers set the attributes.

    Attributes:
        id: unique within the server, for dictionaries and logs.
        in_flight: requests received and not yet answered.
    """

    id: int
    in_flight: int = 0
    _server: Server
    _held: int = 0  # reasons not to read, of PauseReason
    _admitted: AdmittedConnection | None = None  # None for a connection within this process

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: a client connected."""
        super().connection_made(transport)
        self._admitted = getattr(transport, "admitted", None)

    @property
    def is_working(self) -> bool:
        """Whether the client waits for the server."""
        return self.in_flight > 0 and not self._held & PauseReason.WRITE

    def evict(self, reason: str) -> None:  # noqa: ARG002
        """End the connection, to make room for others."""
        self.abort_transport()

    def count_buffers(self, input_bytes: int | None = None) -> None:
        """Count the bytes of unfinished requests, and unread responses. That may evict this connection."""
        if self._admitted is not None:
            self._admitted.count_buffers(input_bytes)

    def charge(self, seconds: float) -> None:
        """Count towards the caller's time slice what its requests will take later, or elsewhere."""
        if self._admitted is not None:
            self._admitted.charge(seconds)

    @property
    def is_connected(self) -> bool:
        """Whether there is a transport that takes writes."""
        return self._transport is not None and not self._transport.is_closing()

    def peer_name(self) -> str:
        """Return the client's address, for messages."""
        name: Any = self._transport.get_extra_info("peername") if self._transport is not None else None
        return f"{name[0]}:{name[1]}" if isinstance(name, tuple) and len(name) >= 2 else "unknown"

    def close(self) -> None:
        """Write the answers given so far, then close the connection."""
        self.close_transport()

    def hold(self, reason: PauseReason) -> None:
        """Read no more until every reason given is released."""
        before = self._held
        self._held = before | reason
        if not before and self.is_connected:
            assert self._transport is not None
            self._transport.pause_reading()

    def release(self, reason: PauseReason) -> None:
        """Take a reason back; reading goes on when it was the last."""
        before = self._held
        self._held = before & ~reason
        if before and not self._held and self.is_connected:
            assert self._transport is not None
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        """Asyncio: the client reads its answers more slowly than they are written. Take no more work from it.

        Only a server may stop reading: if clients did so as well, both could wait for each other for ever.
        """
        self.hold(PauseReason.WRITE)
        self._check_unread()

    def resume_writing(self) -> None:
        """Asyncio: the client has caught up."""
        self.release(PauseReason.WRITE)

    def _check_unread(self) -> None:
        if self.unwritten_bytes > self._server.limits.write_buffer_max_bytes:
            self.cut()
        else:
            self.count_buffers()

    def cut(self) -> None:
        """End the connection, whose client doesn't read its answers."""
        _log.warning(
            "closed a connection whose client doesn't read its responses", extra={"peer": self.peer_name()}
        )
        self.abort_transport()

    # ------------------------------------------------------------ for the server

    @property
    def is_greeted(self) -> bool:
        """Whether the client has introduced itself, and may send requests."""
        raise NotImplementedError

    def sweep(self, now: float) -> None:
        """Close the connection if the client has been silent for too long; `now` is on the loop's clock."""
        raise NotImplementedError

    def go_away(self) -> None:
        """Take no more requests: the server stops. `Server.on_answered` is called once all are answered."""
        raise NotImplementedError


class ServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one server."""

    # Under way; a node, which calls for many callers, may have `node_calls_max`.
    calls_per_connection_max: int = 256
    node_calls_max: int = 16_384
    calls_max: int = by_memory(1_024, 4_096)  # under way, of all callers but nodes; see `admission.quotas`
    call_bytes_max: int = by_memory(8 * MIB, 64 * MIB)  # of these calls
    call_timeout_s: float = 120.0  # for calls without a timeout, and the longest for others
    handshake_timeout_s: float = 10.0  # from the connection's start to its HELLO
    frame_timeout_s: float = 60.0  # without a byte, while a frame is incomplete
    idle_timeout_s: float = 900.0  # without a byte, while nothing is under way
    sweep_interval_s: float = 5.0  # how often the server looks for silent connections
    write_buffer_high_bytes: int = 1024 * 1024  # unread answers from which on a connection is not read
    write_buffer_max_bytes: int = 128 * 1024 * 1024  # unread answers at which a connection is cut
    linger_s: float = 0.5  # at a stop, how long clients have to close by themselves


class Server(Protocol):
    """What a connection of any protocol needs from the server that accepted it."""

    limits: ServerLimits
    is_paused: bool

    def on_answered(self) -> None:
        """Note that a connection has answered all its requests."""

    def on_lost(self, connection: ServedEndpoint) -> None:
        """Forget a closed connection."""
