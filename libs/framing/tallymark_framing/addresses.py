"""Parses "host:port" addresses, and opens a client's link to an address or a URL."""

from __future__ import annotations

import asyncio
import os
import re

import msgspec

from tallymark_framing import local_connections
from tallymark_framing.identity import Identity, identity_of
from tallymark_framing.link import Link, LinkOptions, LinkOwner
from tallymark_framing.urls import GATEWAY_ROUTE, is_url, split_url
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import Hello


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6 host]:port`.

    Raises:
        ValueError: the text has another form.
    """
    host, colon, port = address.rpartition(":")
    if not colon or not host or "/" in host or not (port.isascii() and port.isdigit()) or int(port) > 65_535:
        raise ValueError(f"{address!r} is not an address of the form host:port")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    return host, int(port)


def host_and_port(address: str) -> tuple[str, int]:
    """Return where a client connects to for `host:port` or a URL. Raises ValueError."""
    return split_url(address)[:2] if is_url(address) else split_address(address)


def join_address(host: str, port: int) -> str:
    """Make an address of the form that `split_address` takes."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def open_link(
    address: str,
    hello: Hello,
    *,
    owner: LinkOwner,
    options: LinkOptions,
    timeout_s: float,
    may_be_local: bool = False,
    identity: Identity | None = None,
    route: str = GATEWAY_ROUTE,
) -> Link:
    """Connect to an address, shake hands, and return the link, which is open.

    With `may_be_local` a server of this very loop is reached without a socket, where the process allows it.
    `identity` is what this side shows of itself; None: what the nodes of this loop show.
    `route` names the WebSocket, if the address is a URL.

    Raises:
        UnavailableError: nobody listens there, or the handshake took longer than `timeout_s`.
        TallymarkError: the server refused the connection, for instance with UNSUPPORTED_VERSION.
    """
    loop = asyncio.get_running_loop()
    own = identity_of(loop) if identity is None else identity
    if credential := own.shown:
        hello = msgspec.structs.replace(hello, credential=credential)
    if own.acts_for:
        hello = msgspec.structs.replace(hello, acts_for=own.acts_for)
    link = Link(address, hello, loop, owner=owner, options=options)
    socket = None  # of a WebSocket, which the link gets only after the HTTP handshake
    try:
        host, port = host_and_port(address)
        async with asyncio.timeout(timeout_s):
            if is_url(address):
                from tallymark_framing.websocket_client import ClientWebSocket

                url = split_url(address)
                carrier = ClientWebSocket(url.socket_url(route), credential, link)
                context = (own.context or True) if url.is_secure else None
                socket, _ = await loop.create_connection(lambda: carrier, host, port, ssl=context)
            elif not (may_be_local and local_connections.connect(loop, address, link)):
                await loop.create_connection(lambda: link, host, port, ssl=own.context)
            await link.greeted
        if not link.is_open:  # the server has sent GOAWAY right behind its greeting
            raise UnavailableError(f"the connection to {address} was lost", code=ErrorCode.CLOSED)
    except BaseException as error:
        link.abort("the connection attempt was abandoned")
        if socket is not None and not socket.is_closing():
            socket.abort()
        if isinstance(error, TimeoutError):
            raise UnavailableError(
                f"can't connect to {address}: no answer in {timeout_s:.3g} s", code=ErrorCode.TIMEOUT
            ) from None
        if isinstance(error, OSError | ValueError):  # ValueError: the address, or its host name, can't be one
            raise UnavailableError(
                f"can't connect to {address}: {_reason(error)}", code=ErrorCode.CLOSED
            ) from error
        raise
    finally:
        if link.greeted.done() and not link.greeted.cancelled():
            link.greeted.exception()  # asyncio complains about an exception that nobody looks at
    return link


def _reason(error: Exception) -> str:
    """Say why a connection failed. asyncio's own text names each address of a host, over several lines."""
    numbers = dict.fromkeys(re.findall(r"\[Errno (\d+)\] Connect call failed", str(error)))
    return " or ".join(os.strerror(int(number)).lower() for number in numbers) or str(error)
