"""The workload of every compared system: durably count events with ids into a running total per account."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec
import numpy as np

BATCH = 1_000
ACCOUNTS = 10_000
CALLERS = 64  # at once, at most
_VALUE_MAX = 100
_POOL = 64


class Batch(msgspec.Struct, frozen=True):
    """Events as columns of equal length. `ids` lie in [0, 2^53), which every system keeps exactly."""

    ids: list[int]
    accounts: list[int]
    values: list[int]


class MeteringSystem(Protocol):
    """A running system under measurement, with open connections."""

    async def store(self, batch: Batch) -> int:
        """Store a batch durably, and return how many of its events count: those whose ids are new."""

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        """Store one event durably, and return 1 if it counts, or 0 for a repeated id."""

    async def total(self, account: int) -> int:
        """Return the running total of an account: the sum of the values that count."""

    def clients(self) -> AbstractAsyncContextManager[Sequence[MeteringSystem]]:
        """Open `CALLERS` more clients of the same running system, each with a connection of its own.

        A system has none if its callers never share a connection.
        """


class Workload:
    """Makes the events for one system.

    Two workloads with the same seed make the same events in the same order.
    """

    def __init__(self, seed: int = 1) -> None:
        rng = np.random.default_rng(seed)
        self._accounts = [rng.integers(0, ACCOUNTS, BATCH).tolist() for _ in range(_POOL)]
        self._values = [rng.integers(1, _VALUE_MAX, BATCH).tolist() for _ in range(_POOL)]
        self._numbers = itertools.count()
        self._next_id = 0

    def batch(self) -> Batch:
        """Return the next `BATCH` events, with ids that no earlier event has."""
        index = next(self._numbers) % _POOL
        first = self._next_id
        self._next_id += BATCH
        return Batch(list(range(first, first + BATCH)), self._accounts[index], self._values[index])

    def event(self) -> tuple[int, int, int]:
        """Return the next single event: its id, account and value."""
        event_id = self._next_id
        self._next_id += 1
        index, position = event_id // BATCH % _POOL, event_id % BATCH
        return event_id, self._accounts[index][position], self._values[index][position]
