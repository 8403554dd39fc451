"""Accepts the connections of a port, and has each admitted before it costs anything.

The loop's own server can't do that. It shows a TLS connection only after the handshake, which a client
needn't finish. And uvloop's accepts one connection in each iteration of the loop, so a caller that keeps the
loop busy would also keep new connections waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol, runtime_checkable

from tallymark_runtime.admission.callers import ANONYMOUS_CALLERS, CallerId
from tallymark_runtime.admission.connections import Admission, AdmittedConnection
from tallymark_runtime.network.listeners import is_inherited, listen_on_all

_log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0  # for TLS
_HANDSHAKE_COST_S: Final = 0.001  # charged for a handshake, which the loop's own code makes unmeasured
_ACCEPTS_MAX: Final = 64  # in one iteration
_RETRY_S: Final = 0.5  # after the system had no file or memory for a connection
_EXHAUSTED: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


@runtime_checkable
class SimulatedNetwork(Protocol):
    """An event loop that has no sockets."""

    def listen(self, address: str, accept: Callable[[], asyncio.Protocol]) -> Callable[[], None]:
        """Serve the connections to an address. Return the function that stops listening."""


class Listener:
    """A port. Start it, and close it; closing leaves established connections open.

    Args:
        admission: of the process.
        new_protocol: returns a protocol for a connection, which is also a `ServedProtocol`.
        context: encrypts the connections; None: they aren't encrypted.
        stranger: returns for whom a connection counts until its protocol knows better.
        setup_s: about how long a protocol takes to begin, if that is long. Connections then begin in turns.
    """

    def __init__(
        self,
        admission: Admission,
        new_protocol: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext | None = None,
        stranger: Callable[[], CallerId] = lambda: ANONYMOUS_CALLERS,
        *,
        setup_s: float = 0.0,
    ) -> None:
        self._admission = admission
        self._new_protocol = new_protocol
        self._tls: dict[str, Any] = {"ssl": context, "ssl_handshake_timeout": HANDSHAKE_S} if context else {}
        self._stranger = stranger
        self._setup_s = setup_s
        self._loop = asyncio.get_running_loop()
        self._handshakes: set[asyncio.Task[Any]] = set()
        self._is_shared = False
        self._closing = contextlib.ExitStack()

    async def start(self, address: str) -> str:
        """Listen on "host:port", or on an inherited socket. Return the address with the real port.

        Raises:
            OSError: nobody can listen there.
            ValueError: the text is no address.
        """
        if isinstance(self._loop, SimulatedNetwork):
            self._closing.callback(self._loop.listen(address, self._admitted))
            return address
        is_shared = is_inherited(address)
        sockets, address = await listen_on_all(address)
        for listening in sockets:
            self.serve(listening, is_shared=is_shared)
        return address

    def serve(self, listening: socket.socket, *, is_shared: bool) -> None:
        """Accept the connections of a socket that listens, and close the socket at the end.

        Processes that share a socket accept one connection at a time unless they are flooded, so that each
        gets equally many.
        """
        self._is_shared = is_shared
        self._closing.enter_context(listening)
        self._closing.callback(self._loop.remove_reader, listening)
        self._watch(listening)

    def close(self) -> None:
        """Stop listening, and drop the connections whose handshake isn't done."""
        self._closing.close()
        for handshake in self._handshakes:
            handshake.cancel()

    def _watch(self, listening: socket.socket) -> None:
        if listening.fileno() >= 0:
            self._loop.add_reader(listening, self._accept, listening)

    def _admitted(self) -> AdmittedConnection:
        connection = AdmittedConnection(self._admission, self._new_protocol, self._stranger())
        connection.admit()
        return connection

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(1 if self._is_shared and not self._admission.scheduler.is_contended else _ACCEPTS_MAX):
            try:
                accepted, _ = listening.accept()
            except OSError as error:  # nobody waits any more, or the client has gone already
                if error.errno in _EXHAUSTED:
                    _log.warning("connections can't be accepted: %s", error.strerror)
                    self._loop.remove_reader(listening)
                    self._loop.call_later(_RETRY_S, self._watch, listening)
                return
            connection = self._admitted()
            if connection.eviction and self._tls:  # telling it why would need a handshake
                accepted.close()
                continue
            connection.handshake = self._loop.create_task(self._shake_hands(connection, accepted))
            connection.handshake.add_done_callback(
                functools.partial(self._end_handshake, connection, accepted)
            )
            self._handshakes.add(connection.handshake)

    async def _shake_hands(self, connection: AdmittedConnection, accepted: socket.socket) -> None:
        with contextlib.suppress(OSError):  # macOS refuses options once the client has reset the connection
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls:
            await self._wait_for_hello(connection, accepted)
        if self._setup_s:
            await connection.wait_turn(self._setup_s)
        # The transport closes the socket from here on, also if the handshake fails.
        owned = socket.socket(accepted.family, accepted.type, accepted.proto, accepted.detach())
        await self._loop.connect_accepted_socket(lambda: connection, owned, **self._tls)

    async def _wait_for_hello(self, connection: AdmittedConnection, accepted: socket.socket) -> None:
        """Wait for a TLS client's first bytes, and then for its turn: a handshake costs memory and time."""
        arrived = asyncio.Event()
        self._loop.add_reader(accepted.fileno(), arrived.set)
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await arrived.wait()
        finally:
            self._loop.remove_reader(accepted.fileno())
        await connection.wait_turn(_HANDSHAKE_COST_S)

    def _end_handshake(
        self, connection: AdmittedConnection, accepted: socket.socket, handshake: asyncio.Task[None]
    ) -> None:
        """Clean up after a failed handshake. That is the client's fault, and isn't logged."""
        self._handshakes.discard(handshake)
        if not handshake.cancelled() and handshake.exception() is None:
            return
        accepted.close()
        if connection.handshake is not None:  # the protocol never began
            connection.handshake = None
            connection.connection_lost(None)
