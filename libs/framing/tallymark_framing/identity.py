"""The credential (a key, a customer token or the cluster secret) and TLS settings for outgoing connections.

Each SDK client has its own identity. The roles of a server process share one identity per event loop, set by
`introduce`, because they open connections to other nodes in many places.
"""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary


class Identity(NamedTuple):
    """The credential and TLS settings that one side of a connection presents."""

    credential: str = ""
    context: ssl.SSLContext | None = None  # None: the connection isn't encrypted
    # Of a node: tells whether two nodes have the same secret, or certificates of one authority.
    mark: str = ""
    # Of a node: the authority, its certificate and its key, of which the context was made. None: there is
    # none.
    files: tuple[str, str, str] | None = None
    # Returns the credential of a node as it is now; None: it stays as it is.
    renewed: Callable[[], str] | None = None
    acts_for: bytes = b""  # as in `Hello`

    @property
    def shown(self) -> str:
        """The credential to show now."""
        return self.credential if self.renewed is None else self.renewed()


NOBODY: Final = Identity()
_identities: WeakKeyDictionary[asyncio.AbstractEventLoop, Identity] = WeakKeyDictionary()


def introduce(loop: asyncio.AbstractEventLoop, identity: Identity) -> None:
    """Use an identity for the connections that the nodes on a loop make to other nodes."""
    _identities[loop] = identity


def identity_of(loop: asyncio.AbstractEventLoop) -> Identity:
    """Return the identity of the nodes on a loop."""
    return _identities.get(loop, NOBODY)


def is_loopback(host: str) -> bool:
    """Return whether a host is this machine, so that bytes sent to it leave it by no wire."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
