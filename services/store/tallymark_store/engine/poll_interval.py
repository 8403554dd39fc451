"""Sets how often a store polls its partitions for work that is due.

Each poll visits every partition. An idle store polls less often the more partitions it has, so its idle CPU
use stays constant.
"""

from __future__ import annotations

import asyncio
from typing import Final

from tallymark_store.engine.store import Store

PARTITIONS_PER_STEP: Final = 8  # a pause has a step for each so many partitions
BUSY_EVENTS: Final = 1_000  # so many events end a pause; fewer can't fill memory or disk


def idle_factor(partition_count: int) -> int:
    """Return by how many times a quiet store's pauses are longer than a busy store's."""
    return max(partition_count // PARTITIONS_PER_STEP, 1)


class PollInterval:
    """The intervals between the polls of one loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._work = -1
        self._events = 0

    async def pause(self, step_s: float, work: int) -> None:
        """Wait for one step while there is work, and else for all steps.

        Args:
            step_s: the time between two looks of a busy store.
            work: a count that rises with the loop's work. A look that has done work may have left more.
        """
        store = self._store
        for _ in range(idle_factor(len(store.partitions))):
            await asyncio.sleep(step_s)
            if work != self._work or store.wal.full or store.events_folded - self._events >= BUSY_EVENTS:
                break
        self._work, self._events = work, store.events_folded
