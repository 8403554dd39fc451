"""Serves connections of other protocols on a frame server's port.

A client's first four bytes identify its protocol. A native client starts with the length of a HELLO, which is
small. The server is given a mapping from the first bytes of other protocols to connection factories. The new
connection takes over, with all bytes received so far. The server's rules apply as they do to native
connections: the limits on connections, incomplete requests, unread responses and idle time, as well as pauses
and graceful shutdown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tallymark_runtime.server.endpoint import PauseReason, ServedEndpoint, Server

FIRST_BYTES: Final = 4  # by which protocols are told apart


class OtherConnection(ServedEndpoint):
    """A client's connection of another protocol.

    A subclass takes its bytes, and counts its requests in `in_flight`.

    Attributes:
        is_leaving: whether the server stops: further requests must have no effect.
        is_listening: whether the client waits for news, so that its silence means nothing.
    """

    def __init__(self, server: Server, connection_id: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop, write_buffer_high_bytes=server.limits.write_buffer_high_bytes)
        self.id = connection_id
        self.is_leaving = False
        self.is_listening = False
        self._server = server
        self._buffered_bytes = 0  # as the server has counted them

    # ------------------------------------------------------------ for subclasses

    def on_bytes(self, data: bytes) -> None:
        """Take bytes that came."""
        raise NotImplementedError

    def on_gone(self) -> None:
        """Take notice that the connection is gone."""

    def count_buffered(self, size: int) -> None:
        """Count the received bytes that are not taken as requests yet. That may evict the connection."""
        if size != self._buffered_bytes and self._transport is not None:
            self._buffered_bytes = size
            self.count_buffers(size)

    def count_answered(self) -> None:
        """Count a request as answered."""
        self.in_flight -= 1
        if self.is_leaving and self.in_flight <= 0:
            self._server.on_answered()

    def write_answer(self, data: bytes) -> None:
        """Write an answer; cut the connection if the client has left too many unread."""
        self.write(data)
        if self._parts_bytes > self._write_buffer_high_bytes:
            self.flush()
            self._check_unread()

    # ------------------------------------------------------------ asyncio's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: the connection is this protocol's from now on."""
        super().connection_made(transport)
        if self._server.is_paused:
            self.hold(PauseReason.SERVER)

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio: the connection is gone."""
        super().connection_lost(exc)
        self._buffered_bytes = 0
        self._server.on_lost(self)
        self.on_gone()

    def data_received(self, data: bytes) -> None:
        """Asyncio: bytes came."""
        self.last_received = self._loop.time()
        with self._turn:
            self.on_bytes(data)

    # ------------------------------------------------------------ for the server

    @property
    def is_greeted(self) -> bool:
        """True: other protocols have no handshake."""
        return True

    def sweep(self, now: float) -> None:
        """Close the connection if the client has been silent for too long."""
        bounds = self._server.limits
        silent_s = now - self.last_received
        if self._held:
            # As with native connections: only a client that reads nothing either is gone.
            if self._held == PauseReason.WRITE and silent_s > bounds.idle_timeout_s:
                self.abort_transport()
            return
        is_idle = not self.in_flight and not self.is_listening
        allowed_s = bounds.frame_timeout_s if self._buffered_bytes else bounds.idle_timeout_s
        if silent_s > allowed_s and (self._buffered_bytes or is_idle):
            self.close_transport()

    def go_away(self) -> None:
        """Let further requests have no effect.

        The server closes the connection once the others are answered.
        """
        self.is_leaving = True


OtherFactory = Callable[[Server, int, asyncio.AbstractEventLoop], OtherConnection]
"""Makes a connection: of which server, under which id, on which loop."""
