"""A queue for the replicas' requests to create and delete keys at the coordinator.

Replicas request keys, and the coordinator's responses go back to replicas, so the store and `LeasedKeys`
depend on each other. Both are given this queue: the store adds requests, and `LeasedKeys` consumes them.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple


class CreateKey(NamedTuple):
    """Create the leader key of a partition."""

    partition: int
    waits: bool = False  # wait briefly first, and skip the request if the key then has a holder


class DeleteKey(NamedTuple):
    """Delete the leader key of a partition, if it is this node's key of that epoch."""

    partition: int
    epoch: int


class RegisterCopy(NamedTuple):
    """Register this node's replica of a partition, which was reset."""

    partition: int
    copy_id: str


Request = CreateKey | DeleteKey | RegisterCopy


class KeyRequests:
    """A queue of requests.

    A replica has at most one `CreateKey` outstanding, which bounds the queue.

    Attributes:
        epoch_base: new epochs are counted from this number, as far as this store knows.
    """

    def __init__(self) -> None:
        self.epoch_base = 0
        self._queue: asyncio.Queue[Request] = asyncio.Queue()

    def create(self, partition: int, *, waits: bool = False) -> None:
        """Ask for a leader key. The replica's `key_created` or `key_refused` is called with the answer."""
        self._queue.put_nowait(CreateKey(partition, waits))

    def delete(self, partition: int, epoch: int) -> None:
        """Request the deletion of the leader key of this epoch. It is retried until the key is gone."""
        self._queue.put_nowait(DeleteKey(partition, epoch))

    def register_copy(self, partition: int, copy_id: str) -> None:
        """Request the registration of a rebuilt replica. It is retried until it succeeds."""
        self._queue.put_nowait(RegisterCopy(partition, copy_id))

    async def next(self) -> Request:
        """Wait for the next request, and remove it from the queue."""
        return await self._queue.get()
