"""Decides which partitions are due for a checkpoint.

Pure. Startup folds the events logged after the checkpoints, so there must never be many such events. But a checkpoint writes all
of a partition's cells, so checkpoints must not be frequent either. Each partition is therefore checkpointed once per N events,
where N is the number of cells in memory or a configured number, whichever is larger. At most about a hundred bytes are then
written per event.

The partitions' checkpoints are staggered. The partition that is due has its full share of the N events after its checkpoint, the
next partition somewhat fewer, and the most recently checkpointed partition hardly any. With many partitions, this halves the
events to replay compared with checkpointing all partitions at once, for the same number of bytes written.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class Standing(msgspec.Struct, frozen=True):
    """How far a partition is ahead of its checkpoint."""

    events: int  # beyond its last checkpoint, or the last attempt at one
    waited_ns: int  # since that was begun
    cells: int  # in memory


def due(partitions: Mapping[int, Standing], *, interval_ns: int, events_max: int) -> list[int]:
    """Return the numbers of the partitions whose turn it is.

    Args:
        partitions: those that are served, by number.
        interval_ns: after so long a partition's turn has come, if it has any new event.
        events_max: of all partitions together, between two turns of the same one, where there are fewer cells.
    """
    changed = [number for number, standing in partitions.items() if standing.events > 0]
    late = [number for number in changed if partitions[number].waited_ns >= interval_ns]
    if late or not changed:
        return late
    whole = max(events_max, sum(standing.cells for standing in partitions.values()))
    count = len(partitions)
    if 2 * count * sum(standing.events for standing in partitions.values()) < (count + 1) * whole:
        return []
    return [max(changed, key=lambda number: partitions[number].events)]
