"""`PeerPool`: connections to all peers of one kind, by address.

The pool owns one `PeerClient` per address and keeps all of them connected in the background, so a request
that fails over to another peer finds an open connection. The pool's owner sets the addresses and sends the
requests. Connections to any other address are closed.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from typing import Final

from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.network.peer import PeerClient, PeerOptions

_log = logging.getLogger(__name__)

_DRAIN_S: Final = 1.0  # for answers of a peer that is no longer wanted

# A pool gives peers up, and tries them again, sooner than a lone client: other peers can take over.
POOL_OPTIONS: Final = PeerOptions(connect_timeout_s=2.0, backoff_max_s=0.25, silence_max_s=2.0)


class PeerPool:
    """Clients of all peers that are wanted. Use it on one event loop; close it at the end.

    Args:
        rng: for the jitter of reconnecting.
        software: the name by which the clients introduce themselves.
        options: how the clients behave.
        on_connected: called with an address whenever a connection to it stands.
        on_disconnected: called with an address whenever a connection to it is lost, or drains.
    """

    def __init__(
        self,
        *,
        rng: random.Random,
        software: str,
        options: PeerOptions = POOL_OPTIONS,
        on_connected: Callable[[str], None] = lambda _: None,
        on_disconnected: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._rng = rng
        self._software = software
        self._options = options
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self._peers: dict[str, PeerClient] = {}  # of the addresses that are wanted
        self._connecting: dict[str, asyncio.Task[None]] = {}  # by address
        self._closing: set[asyncio.Task[None]] = set()  # close clients that are no longer wanted
        self._is_closed = False

    def get(self, address: str) -> PeerClient | None:
        """Return the client of a wanted address; None for other addresses, and for a malformed address."""
        return self._peers.get(address)

    def addresses(self) -> list[str]:
        """Return the addresses that are wanted."""
        return list(self._peers)

    def add(self, address: str) -> None:
        """Want an address, and begin to connect to it."""
        if self._is_closed or address in self._peers:
            return
        try:
            self._peers[address] = PeerClient(
                address,
                rng=self._rng,
                software=self._software,
                options=self._options,
                on_disconnect=lambda: self._disconnected(address),
            )
        except ValueError as error:
            _log.warning("a node registered with an invalid address: %s", error)
            return
        self.connect(address)

    def keep(self, addresses: Iterable[str]) -> None:
        """Want these addresses, and no others."""
        wanted = set(addresses)
        for address in [address for address in self._peers if address not in wanted]:
            task = self._connecting.pop(address, None)
            if task is not None:
                task.cancel()
            # The peer may still answer what it was sent.
            closing = asyncio.get_running_loop().create_task(self._peers.pop(address).close(drain_s=_DRAIN_S))
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
        for address in sorted(wanted):
            self.add(address)

    def connect(self, address: str) -> None:
        """Begin to connect to a wanted address, unless that is done or under way."""
        peer = self._peers.get(address)
        if peer is None or peer.is_connected or address in self._connecting or self._is_closed:
            return
        self._connecting[address] = asyncio.get_running_loop().create_task(self._connect(address, peer))

    def _disconnected(self, address: str) -> None:
        self._on_disconnected(address)
        self.connect(address)

    async def _connect(self, address: str, peer: PeerClient) -> None:
        """Try until the connection stands; the client waits between attempts."""
        while self._peers.get(address) is peer:
            try:
                await peer.connect()
            except TallymarkError as error:
                _log.debug("can't connect to %s: %s", address, error.message)
            else:
                break
        if self._peers.get(address) is peer:
            self._connecting.pop(address, None)
            if peer.is_connected:
                self._on_connected(address)
            else:
                self.connect(address)  # the connection was lost again before this task went on

    async def close(self) -> None:
        """Close all connections; requests under way fail."""
        self._is_closed = True
        tasks = [*self._connecting.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *self._closing, return_exceptions=True)
        peers, self._peers = self._peers, {}
        await asyncio.gather(*(peer.close() for peer in peers.values()))
