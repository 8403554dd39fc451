"""Lets any worker of `tallymark serve --processes` answer a scrape of any other worker.

The workers share one port, so a scrape reaches any of them. If each answered with its own counters, the
series would jump. Each worker therefore offers its telemetry on a Unix socket, in a folder that only the
server's user can open.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import NotFoundError, UnavailableError

_READ_S: Final = 5.0


@contextlib.asynccontextmanager
async def offered(folder: str, number: int, text: Callable[[], Awaitable[bytes]]) -> AsyncIterator[None]:
    """Offer the telemetry of this worker."""

    async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            writer.write(await text())

    with contextlib.closing(await asyncio.start_unix_server(answer, str(Path(folder, str(number))))):
        yield


async def read(folder: str, number: int) -> bytes:
    """Return the telemetry of a worker. Raises NotFoundError, UnavailableError."""
    try:
        async with asyncio.timeout(_READ_S):
            reader, writer = await asyncio.open_unix_connection(str(Path(folder, str(number))))
            with contextlib.closing(writer):
                return await reader.read()
    except FileNotFoundError:
        raise NotFoundError(f"the server has no process {number}") from None
    except OSError:
        raise UnavailableError(f"process {number} doesn't answer") from None
