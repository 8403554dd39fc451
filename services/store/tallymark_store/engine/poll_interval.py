"""Sets how often a store polls its partitions for work that is due.

Each poll visits every partition. An idle store polls less often the more partitions it has, so its idle CPU
use stays constant.
"""

from __future__ import annotations

import asyncio
from typing import Final

from tallymark_store.engine.store import Store

PARTITIONS_PER_STEP: Final = 8  # an idle store's interval is the busy interval once per this many partitions
BUSY_EVENTS: Final = 1_000  # this many folded events end an idle wait; fewer can't fill memory or disk


def idle_factor(partition_count: int) -> int:
    """Return the factor by which an idle store's poll interval exceeds a busy store's."""
    return max(partition_count // PARTITIONS_PER_STEP, 1)


class PollInterval:
    """The interval between the polls of one background task."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._work = -1
        self._events = 0

    async def pause(self, step_s: float, work: int) -> None:
        """Sleep until the next poll: one step in a busy store, and `idle_factor` steps in an idle store.

        Args:
            step_s: the interval in a busy store.
            work: a counter of the task's work. If it has changed since the last call, more work may be due,
                and the sleep lasts one step.
        """
        store = self._store
        for _ in range(idle_factor(len(store.partitions))):
            await asyncio.sleep(step_s)
            if work != self._work or store.wal.full or store.events_folded - self._events >= BUSY_EVENTS:
                break
        self._work, self._events = work, store.events_folded
