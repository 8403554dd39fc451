"""What a queue of tracked events offers, the lock that guards it, and the queue in memory.

Any thread appends, with the lock held. Only the client's loop reads.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterator
from typing import Final, Protocol

from tallymark_protocol.errors import BackpressureError, UnavailableError

BATCH_EVENTS_MAX: Final = 1_000  # so that a batch holds the application's loop or interpreter for about 2 ms
_BATCH_BYTES_MAX: Final = 2**20
_ENTRY_BYTES: Final = 48  # that Python needs for a payload besides its bytes
_LOCK_S: Final = 0.2


class OutboxFullError(BackpressureError):
    """A tracked event wasn't accepted: the outbox, the queue in memory or the disk is full.

    The event doesn't count.
    """


class Queue(Protocol):
    """Payloads in the order of their calls."""

    def append(self, payload: bytes) -> None:
        """Add a payload. Raises OutboxFullError."""

    def read(self) -> list[bytes] | None:
        """Return the oldest batch that isn't finished; None if the queue has nothing."""

    def finish(self) -> None:
        """Drop the last batch: the server has stored or refused its events."""


@contextlib.contextmanager
def held_briefly(lock: threading.Lock) -> Iterator[None]:
    """Hold the lock on the client's loop.

    Raises:
        UnavailableError: a caller keeps the lock. A signal handler may have interrupted it, and be waiting
            for the loop.
    """
    if not lock.acquire(timeout=_LOCK_S):
        raise UnavailableError("a call of track or take doesn't return")
    try:
        yield
    finally:
        lock.release()


class MemoryQueue:
    """A queue that ends with its process."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._payloads: deque[bytes] = deque()
        # Each count has one writer: the holder of the lock, and the loop.
        self._added_bytes = 0
        self._finished_bytes = 0
        self._batch: list[bytes] = []  # that is read, and not finished
        self._read_bytes = 0  # of that batch

    @property
    def count(self) -> int:
        """How many payloads wait."""
        return len(self._batch) + len(self._payloads)

    def append(self, payload: bytes) -> None:
        """See `Queue`."""
        added = self._added_bytes + len(payload) + _ENTRY_BYTES
        if added - self._finished_bytes > self._bytes_max:
            raise OutboxFullError(
                f"tracked events fill the {self._bytes_max} bytes of outbox_bytes in memory: the server is "
                "away or too slow; call track again later, or raise outbox_bytes"
            )
        self._added_bytes = added
        self._payloads.append(payload)

    def read(self) -> list[bytes] | None:
        """See `Queue`."""
        batch = self._batch
        while self._payloads and len(batch) < BATCH_EVENTS_MAX and self._read_bytes < _BATCH_BYTES_MAX:
            batch.append(self._payloads.popleft())
            self._read_bytes += len(batch[-1]) + _ENTRY_BYTES
        return batch or None

    def finish(self) -> None:
        """See `Queue`."""
        self._finished_bytes += self._read_bytes
        self._batch, self._read_bytes = [], 0
