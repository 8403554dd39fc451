"""Which partitions' checkpoints are due.

Pure. A start folds the events that the log has beyond the checkpoints, so there must never be many of them. But a checkpoint
writes all of a partition's cells, so there must not be many checkpoints either. Hence each partition has its turn once for as
many events as there are cells in memory, or as a setting says, if those are more. So at most about a hundred bytes are written
for each event.

The partitions' turns come one after the other, not together. The partition whose turn it is has its whole share of those events
beyond its checkpoint, the next one a part less, and the partition that had its turn last has hardly any. Many partitions have together half as many
events beyond their checkpoints as if all turns came at once, for as many bytes that are written.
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
