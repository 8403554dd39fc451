"""A server that only echoes, and its client: what the probe would wait if the machine alone cost time."""

from __future__ import annotations

import asyncio
import collections
import socket
import sys
from typing import Final, cast

from tallymark_bench.harness.closed_loop import run_with_uvloop

_MESSAGE: Final = bytes(64)  # about as long as a take


class EchoClient(asyncio.Protocol):
    """One connection to the server."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._waiting: collections.deque[asyncio.Future[None]] = collections.deque()
        self._received_bytes = 0  # of the oldest message

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """End the calls whose messages are back."""
        whole, self._received_bytes = divmod(self._received_bytes + len(data), len(_MESSAGE))
        for _ in range(whole):
            if not (back := self._waiting.popleft()).done():
                back.set_result(None)

    async def call(self) -> None:
        """Send a message, and wait until it is back."""
        assert self._transport is not None, "the client is connected"
        back = asyncio.get_running_loop().create_future()
        self._waiting.append(back)
        self._transport.write(_MESSAGE)
        await back


class _Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


async def _serve() -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    async with await asyncio.get_running_loop().create_server(_Echo, sock=listening):
        sys.stdout.write(f"{listening.getsockname()[1]}\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)


def main() -> None:
    """Print a port of the loopback address, and serve there until standard input ends."""
    run_with_uvloop(_serve())
