"""Keeps one SDK client for each key that makes changes.

The client's connections identify the key, so the audit log records the key and operations run with its
rights.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable

from tallymark import AsyncClient
from tallymark_api import limits


class KeyClients:
    """Keeps the clients of the latest keys. Close it at the end.

    Args:
        new_client: returns a client that acts for the key with a digest, not yet connected.
    """

    def __init__(self, new_client: Callable[[bytes], AsyncClient]) -> None:
        self._new_client = new_client
        self._clients: dict[bytes, AsyncClient] = {}  # the least recently used first
        self._users: Counter[bytes] = Counter()

    @contextlib.asynccontextmanager
    async def of(self, digest: bytes) -> AsyncIterator[AsyncClient]:
        """Lend the client of a key. Raises UnavailableError."""
        client = self._clients.pop(digest) if digest in self._clients else self._new_client(digest)
        self._clients[digest] = client
        self._users[digest] += 1
        try:
            yield await client.connect()
        finally:
            self._users -= Counter([digest])
            idle = [one for one in self._clients if one not in self._users]
            for unused in [self._clients.pop(one) for one in idle[: -limits.KEY_CLIENTS_MAX]]:
                await unused.close()

    async def close(self) -> None:
        """Close all clients."""
        for client in list(self._clients.values()):
            await client.close()
