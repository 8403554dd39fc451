"""Opens listening sockets: bound to an address, or inherited from a parent process that shares it."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from typing import Any, Final

from tallymark_framing.addresses import join_address, split_address

BACKLOG: Final = 4_096
_INHERITED: Final = "fd://"
_NOT_CONFIGURED: Final = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL})  # such as ::1 without IPv6


def inherited_address(descriptor: int) -> str:
    """Return the address by which a child process listens on a socket of its parent."""
    return f"{_INHERITED}{descriptor}"


def is_inherited(address: str) -> bool:
    """Return whether an address names an inherited socket."""
    return address.startswith(_INHERITED)


async def listen(address: str) -> tuple[socket.socket, str]:
    """Return a socket that listens on "host:port" or is inherited, and its address with the real port.

    Raises:
        OSError: nobody can listen there.
    """
    if is_inherited(address):
        listening = socket.socket(fileno=int(address.removeprefix(_INHERITED)))
        listening.set_inheritable(False)
        listening.setblocking(False)
        return listening, join_address(*listening.getsockname()[:2])
    host, port = split_address(address)
    family, resolved = (await _resolve(host, port))[0]
    listening = _bound(family, resolved, is_dual_stack=True)
    return listening, join_address(host, listening.getsockname()[1])


async def listen_on_all(address: str) -> tuple[list[socket.socket], str]:
    """Do as `listen` does, with a socket for each address of the host's name."""
    if is_inherited(address):
        listening, address = await listen(address)
        return [listening], address
    host, port = split_address(address)
    sockets, unusable = [], None
    with contextlib.ExitStack() as opened:
        for family, resolved in await _resolve(host, port):
            try:
                listening = _bound(family, (resolved[0], port, *resolved[2:]), is_dual_stack=False)
            except OSError as error:
                if error.errno not in _NOT_CONFIGURED:
                    raise
                unusable = error
            else:
                sockets.append(opened.enter_context(listening))
                port = listening.getsockname()[1]
        if unusable is not None and not sockets:
            raise unusable
        opened.pop_all()
    return sockets, join_address(host, port)


async def _resolve(host: str, port: int) -> list[tuple[socket.AddressFamily, tuple[Any, ...]]]:
    """Return the addresses of a host. Only a name needs the resolver's thread."""
    with contextlib.suppress(socket.gaierror):
        flags = socket.AI_PASSIVE | socket.AI_NUMERICHOST
        found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=flags)
        return [(one[0], one[4]) for one in found]
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys((one[0], one[4]) for one in found))


def _bound(family: socket.AddressFamily, address: tuple[Any, ...], *, is_dual_stack: bool) -> socket.socket:
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not is_dual_stack)
        listening.bind(address)
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        reason = (error.strerror or "").lower()
        raise OSError(error.errno, f"can't listen on {join_address(*address[:2])}: {reason}") from None
    listening.setblocking(False)
    return listening
