"""Opens listening sockets: either bound to an address, or inherited from a parent process that shares one socket with its children."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from tallymark_framing.addresses import join_address, split_address

BACKLOG: Final = 1_024
_INHERITED: Final = "fd://"


def inherited_address(descriptor: int) -> str:
    """Return the address by which a child process listens on a socket of its parent."""
    return f"{_INHERITED}{descriptor}"


def is_inherited(address: str) -> bool:
    """Return whether an address names an inherited socket."""
    return address.startswith(_INHERITED)


async def listen(address: str) -> tuple[socket.socket, str]:
    """Return a socket that listens on "host:port", or an inherited socket; and its address with the real port.

    Raises:
        OSError: nobody can listen there.
    """
    if is_inherited(address):
        listening = socket.socket(fileno=int(address.removeprefix(_INHERITED)))
        listening.set_inheritable(False)
        host = listening.getsockname()[0]
    else:
        host, port = split_address(address)
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        family, kind, protocol, _, place = found[0]
        listening = socket.socket(family, kind, protocol)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listening.bind(place)
            listening.listen(BACKLOG)
        except OSError:
            listening.close()
            raise
    listening.setblocking(False)
    return listening, join_address(host, listening.getsockname()[1])
