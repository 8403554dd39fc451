"""Passes a client's bytes to a node in another process, and the node's bytes back, without reading them.

Each side is read only as fast as the other side takes its bytes. The node's rights, quotas, back-pressure and
timeouts therefore reach the client as if it were connected there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from tallymark_framing.addresses import split_address
from tallymark_framing.identity import identity_of
from tallymark_runtime.admission.connections import AdmittedConnection

_BUFFER_BYTES: Final = 64 * 1024  # that one side hasn't taken, above which the other side isn't read
_LINGER_S: Final = 10.0  # for the client to take the node's last bytes


class _Side(asyncio.Protocol):
    """The protocol of one of a relay's two connections.

    Attributes:
        transport: None before the connection is made, and after it is lost.
        is_slow: whether the peer hasn't taken what was written.
        is_working: whether the peer has sent the latest bytes. A client then probably waits for an answer.
    """

    other: _Side

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.transport: asyncio.Transport | None = None
        self.is_slow = self.is_working = False
        self._on_change = on_change

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        other = self.other
        # Before the client is there, a node can only have refused the connection, which it then closes.
        if other.transport is not None and not other.transport.is_closing():
            self.is_working, other.is_working = True, False
            other.transport.write(data)

    def pause_writing(self) -> None:
        self.is_slow = True
        self._on_change()

    def resume_writing(self) -> None:
        self.is_slow = False
        self._on_change()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.transport = None
        self._on_change()


class Relay(_Side):
    """The protocol of the client's connection. Call `connect` first.

    Args:
        relays: the open relays, which this relay joins and leaves.
    """

    def __init__(self, relays: set[Relay]) -> None:
        super().__init__(self._control_flow)
        self._relays = relays
        self.other = _Side(self._control_flow)
        self.other.other = self

    async def connect(self, address: str) -> None:
        """Connect to the node. Raises OSError."""
        loop = asyncio.get_running_loop()
        host, port = split_address(address)
        await loop.create_connection(lambda: self.other, host, port, ssl=identity_of(loop).context)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to relay."""
        super().connection_made(transport)
        self._relays.add(self)
        self._control_flow()

    def evict(self, reason: str = "") -> None:  # noqa: ARG002
        """End both connections. The client sends its unanswered requests again."""
        self._relays.discard(self)
        for transport in (self.transport, self.other.transport):
            if transport is not None:
                transport.abort()

    def _control_flow(self) -> None:
        client, node = self.transport, self.other.transport
        if client is None:
            self.evict()  # the node cancels the client's calls
        elif node is None:
            client.close()
            asyncio.get_running_loop().call_later(_LINGER_S, self.evict)
        elif not (client.is_closing() or node.is_closing()):
            (node.pause_reading if self.is_slow else node.resume_reading)()
            (client.pause_reading if self.is_slow or self.other.is_slow else client.resume_reading)()
            cast("AdmittedConnection", client).admitted.count_buffers(node.get_write_buffer_size())
