"""Compares the HTTP API with the binary protocol, for single events and for batches of 1,000.

The HTTP client is as minimal as possible, because client and server share the CPUs.
"""

from __future__ import annotations

import asyncio
import json
from typing import Final

from tallymark_framing.addresses import split_address

_END: Final = b"\r\n\r\n"


class HttpCalls:
    """Sends bodies to `/v1/events`, each over a connection of its own that is used again."""

    def __init__(self, address: str) -> None:
        self._host, self._port = split_address(address)
        self._free: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    def close(self) -> None:
        """Close all connections."""
        for connection in self._free:
            connection[1].close()

    async def store(self, body: bytes) -> int:
        """Send a body; return how many events it stored.

        Raises:
            RuntimeError: the answer is another than 200.
        """
        if self._free:
            reader, writer = self._free.pop()
        else:
            reader, writer = await asyncio.open_connection(self._host, self._port)
        writer.write(
            b"POST /v1/events HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body) + body
        )
        head = await reader.readuntil(_END)
        length = int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0])
        answer = await reader.readexactly(length)
        if not head.startswith(b"HTTP/1.1 200 "):
            raise RuntimeError(f"the API answered {head[:80]!r} {answer[:300]!r}")
        self._free.append((reader, writer))
        return int(json.loads(answer)["stored"])


def body_of(accounts: list[int], metric: str) -> bytes:
    """Return the body for an event of each account: an object for one, an array for more."""
    events = [{"account": account, "metric": metric} for account in accounts]
    return json.dumps(events[0] if len(events) == 1 else events).encode()
