"""TCP links to other stores: one connection per peer, which carries bundles in one direction.

This module owns the connections, and knows nothing about the bundles' contents. A link connects when there is
something to send, and reconnects with a growing, jittered backoff. Nothing is queued for later: a bundle is
dropped if the link is down or its buffer is too full, and the replicas' own timers resend what matters.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from tallymark_framing.addresses import open_link
from tallymark_framing.link import Link, LinkOptions, LinkOwner
from tallymark_framing.shields import shield
from tallymark_protocol.errors import LocalProtocolError, RemoteProtocolError, TallymarkError
from tallymark_protocol.messages import PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, FrameType, Hello
from tallymark_runtime.disk import BytesLike
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

UNSENT_BYTES_MAX: Final = 64 * 1024 * 1024  # a link with more unsent bytes drops further bundles
CONNECT_S: Final = 2.0  # the timeout of one attempt to connect
BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 0.5
POLL_S: Final = 1.0  # how often a link checks whether its node's address has changed
# Bundles get no responses, so a link pings continually to detect a dead peer.
OPTIONS: Final = LinkOptions(ping_after_s=1.0, silence_max_s=3.0, pings_always=True)

_REPLICATE: Final = int(FrameType.REPLICATE)


class Peers:
    """A store's links to its peers. Implements the `Transport` port.

    Args:
        node_id: this store's id.
        address_of: returns a node's current address, or None if the node isn't registered.
        rng: randomizes the pauses between attempts to connect.

    Attributes:
        dropped: the number of bundles that were dropped since the start.
    """

    def __init__(self, node_id: str, address_of: Callable[[str], str | None], rng: random.Random) -> None:
        self.dropped = 0
        self._address_of = address_of
        self._rng = rng
        self._hello = Hello(PROTOCOL_VERSION_MIN, PROTOCOL_VERSION, f"tallymark store {node_id}")
        self._links: dict[str, Link] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._closed = False

    def send(self, node_id: str, parts: Sequence[BytesLike]) -> bool:
        """Send a bundle; see `ports.Transport`."""
        link = self._links.get(node_id)
        if link is not None and link.is_open and link.unwritten_bytes <= UNSENT_BYTES_MAX:
            try:
                link.send_one_way(
                    _REPLICATE, *[part if isinstance(part, bytes) else _view(part) for part in parts]
                )
            except LocalProtocolError as error:
                _log.error("a bundle could not be sent: %s", error.message)
            else:
                return True
        self.dropped += 1
        if link is None and node_id not in self._tasks and not self._closed:
            self._tasks[node_id] = asyncio.get_running_loop().create_task(self._maintain_link(node_id))
        return False

    def unsent_bytes(self) -> dict[str, int]:
        """Return the unsent bytes of each open link, by node id."""
        return {node_id: link.unwritten_bytes for node_id, link in self._links.items()}

    async def _maintain_link(self, node_id: str) -> None:
        """Keep a link to a node for as long as the node is registered."""
        wait_s = BACKOFF_MIN_S
        try:
            while not self._closed:
                address = self._address_of(node_id)
                if address is None:
                    return
                link = await self._connect(node_id, address)
                if link is not None:
                    wait_s = BACKOFF_MIN_S
                    self._links[node_id] = link
                    try:
                        await self._wait_link_end(node_id, address, link)
                    finally:
                        self._links.pop(node_id, None)
                        link.abort_transport()
                    if isinstance(link.fault, RemoteProtocolError):
                        _log.warning("the link to %s was closed: %s", node_id, link.fault.message)
                await asyncio.sleep(wait_s * (0.5 + self._rng.random()))
                wait_s = min(2 * wait_s, BACKOFF_MAX_S)
        finally:
            self._tasks.pop(node_id, None)

    async def _connect(self, node_id: str, address: str) -> Link | None:
        """Connect to a node. Return None if it is unreachable, or another node answers at its address."""
        try:
            link = await open_link(
                address, self._hello, owner=LinkOwner(), options=OPTIONS, timeout_s=CONNECT_S
            )
        except TallymarkError as error:
            _log.debug("%s is unreachable: %s", node_id, error.message)
            return None
        welcome = link.connection.welcome
        assert welcome is not None, "the handshake is done"
        if welcome.node_id == node_id:
            return link
        _log.warning("expected %s at %s, but found %s", node_id, address, welcome.node_id)
        link.abort_transport()
        return None

    async def _wait_link_end(self, node_id: str, address: str, link: Link) -> None:
        """Return when a link is closed, or the node is registered under another address."""
        while not link.closed.done() and self._address_of(node_id) == address:
            try:
                async with asyncio.timeout(POLL_S):
                    await shield(link.closed)
            except TimeoutError:
                pass

    async def close(self) -> None:
        """Close all links."""
        self._closed = True
        await stop_tasks(*self._tasks.values())


def _view(part: Any) -> memoryview:
    return memoryview(part)
