"""Decides which partitions are due for a checkpoint.

Pure. Startup folds the log after the checkpoints, so that log must never be long. But a checkpoint writes all
that a partition has in memory, so checkpoints must not be frequent either. A partition with new records is
due:

- when the store's log has grown by a tenth of the store's state files since the first of these records, but
  at most once a minute. The whole log counts, because all partitions share its segments, and a quiet
  partition would keep them all;
- when the month records that aren't in files yet take a tenth of that size, and at least `PENDING_BYTES`;
- after the configured interval, an hour by default;
- once per N events, where N is the number of cells in memory or a configured number, whichever is larger. At
  most about a hundred bytes are then written per event.

Checkpoints by events are staggered. The partition that is due has its full fraction of the N events after its
checkpoint, the next partition somewhat fewer, and the most recently checkpointed partition hardly any. With
many partitions, this halves the events to replay compared with checkpointing all partitions at once, for the
same number of bytes written.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from tallymark_runtime.system.memory import MIB, by_memory

STATE_DIVISOR: Final = 10  # a checkpoint is due once the new log is 1/10 of the state's size
# A checkpoint may be due from this size of unwritten month records.
PENDING_BYTES: Final = by_memory(8 * MIB, 64 * MIB)
_SPACING_NS: Final = 60_000_000_000
_SPACINGS: Final = 60  # the log's size triggers at most this many checkpoints per configured interval


class Backlog(msgspec.Struct, frozen=True):
    """The work that has built up since a partition's last checkpoint."""

    events: int  # the number of events since the last checkpoint or attempt
    waited_ns: int  # the time since that checkpoint or attempt began
    cells: int  # the number of cells in memory
    log_bytes: int = 0  # the size of the shared log from the first record after the checkpoint
    state_bytes: int = 0  # the size of the checkpoint's state file
    pending_bytes: int = 0  # the size of the month records that aren't in files yet


def spacing_ns(interval_ns: int) -> int:
    """Return the minimum time between two checkpoints that are triggered by the log's size."""
    return min(interval_ns, max(_SPACING_NS, interval_ns // _SPACINGS))


def due(
    partitions: Mapping[int, Backlog], *, interval_ns: int, events_max: int, log_bytes_max: int | None = None
) -> list[int]:
    """Return the numbers of the partitions that are due for a checkpoint.

    Args:
        partitions: the backlog of each served partition, by number.
        interval_ns: after this time, any partition with a new event is due.
        events_max: the events of all partitions between two checkpoints of the same partition, unless memory
            has more cells than that.
        log_bytes_max: the size at which the log is full; None: only the disk limits it.
    """
    enough_bytes = sum(backlog.state_bytes for backlog in partitions.values()) // STATE_DIVISOR
    if sum(backlog.pending_bytes for backlog in partitions.values()) >= max(enough_bytes, PENDING_BYTES):
        fullest = max(partitions, key=lambda number: partitions[number].pending_bytes)
        if partitions[fullest].events > 0:
            return [fullest]
    if log_bytes_max is not None:
        enough_bytes = min(enough_bytes, log_bytes_max // 4)

    def is_late(backlog: Backlog) -> bool:
        has_enough = backlog.log_bytes >= enough_bytes
        return backlog.waited_ns >= (spacing_ns(interval_ns) if has_enough else interval_ns)

    changed = [number for number, backlog in partitions.items() if backlog.events > 0]
    late = [number for number in changed if is_late(partitions[number])]
    if late or not changed:
        return late
    whole = max(events_max, sum(backlog.cells for backlog in partitions.values()))
    count = len(partitions)
    if 2 * count * sum(backlog.events for backlog in partitions.values()) < (count + 1) * whole:
        return []
    return [max(changed, key=lambda number: partitions[number].events)]
