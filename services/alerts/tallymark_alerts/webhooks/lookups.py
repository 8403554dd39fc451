"""Resolves the host names of webhooks in dedicated threads.

The C library blocks for seconds if a name server doesn't respond. The event loop's default thread pool is
small, and other parts of the process need it, so lookups have their own threads, in two groups. Names whose
last lookup was slow or failed share a few threads, so they can't starve the lookups of other names.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Any, Final

_LOOKUPS_MAX: Final = 32
_SUSPECT_LOOKUPS_MAX: Final = 8

AddressInfo = tuple[Any, Any, Any, Any, Any]  # an entry of getaddrinfo
Lookup = Callable[[str, int], list[AddressInfo]]


def system_lookup(host: str, port: int) -> list[AddressInfo]:
    """Ask the system's resolver; blocks. Raises OSError."""
    return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))


class Lookups:
    """Looks hosts up in threads, for all webhooks of a process. Use it on one event loop."""

    def __init__(self, lookup: Lookup = system_lookup) -> None:
        self._lookup = lookup
        self._slots = asyncio.Semaphore(_LOOKUPS_MAX)
        self._suspect_slots = asyncio.Semaphore(_SUSPECT_LOOKUPS_MAX)

    async def find(self, host: str, port: int, *, is_suspect: bool) -> list[AddressInfo]:
        """Return the addresses of a host.

        A slot is taken until the lookup ends, even if its caller gives up earlier.
        """
        slots = self._suspect_slots if is_suspect else self._slots
        await slots.acquire()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[AddressInfo]] = loop.create_future()

        def settle(found: list[AddressInfo], error: Exception | None) -> None:
            slots.release()
            if future.done():
                return
            if error is None:
                future.set_result(found)
            else:
                future.set_exception(error)

        def work() -> None:
            found: list[AddressInfo] = []
            error: Exception | None = None
            try:
                found = self._lookup(host, port)
            except Exception as raised:  # after any error the slot must become free
                error = raised
            with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile
                loop.call_soon_threadsafe(settle, found, error)

        # A daemon thread, because a name server that never answers must not keep the process from ending.
        try:
            threading.Thread(target=work, name="webhook-lookup", daemon=True).start()
        except BaseException:  # no thread could be started, so `settle` won't be called
            slots.release()
            raise
        return await future
