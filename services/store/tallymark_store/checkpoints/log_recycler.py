"""Removes the log segments that no partition needs.

All partitions share the segments, so a segment is removed only when no partition needs any of its records. A
partition needs the records above its newest checkpoint or above the end of its archive, and pinned records
(`pins`). The order is: the checkpoints and archives of all partitions are durable; the indexes forget the
records; the log's state without the records is durable; a thread removes the files. A crash at any point
leaves a log that contains everything that the checkpoints lack.
"""

from __future__ import annotations

from collections.abc import Mapping

from tallymark_store.checkpoints import wal_start
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import PartitionIndex, Wal

DROP_NS = 5_000_000_000  # the minimum interval between drops that no checkpoint triggers


def recycle_floor(indexes: Mapping[int, PartitionIndex], needed: Mapping[int, int], end: int) -> int:
    """Return the lowest segment that is needed.

    Args:
        indexes: the index of each partition in the log.
        needed: by partition, the lowest offset that is needed; a partition that is missing here needs all its
            records.
        end: the segment that is being written.
    """
    floor = end
    for number, index in indexes.items():
        offset = max(needed.get(number, 0), index.log_start)
        row = index.find(offset)
        if row >= 0:
            floor = min(floor, index.row(row).segment)
    return floor


def trim_log(wal: Wal, partitions: Mapping[int, Partition], floor: int) -> None:
    """Remove the records below segment `floor` from the log's indexes.

    Each partition first saves the append times that it needs to expire event ids.
    """
    for number, index in wal.partitions.items():
        rows = int(index.column("segment").searchsorted(floor, side="left"))
        if rows:
            last = index.row(rows - 1)
            partitions[number].judged.times.drop(index, last.base_offset + last.count)
    wal.trim(floor)


class Recycler:
    """Saves the log's state for the next recovery, and drops the log below checkpoints and archives."""

    def __init__(self, files: StoreFiles) -> None:
        self._store = files.store
        self._disk = files.checkpoints
        self._manifests = files.manifests
        self._pins = files.pins
        self._clock = files.store.clock
        self._archiving = files.archiving
        self._offload = files.store.offload
        self._tried_ns = self._clock.monotonic_ns()  # the time of the last attempt to drop the log
        self._archived = 0  # the number of archived events at that time

    @property
    def is_urgent(self) -> bool:
        """Whether the log is full, or lacks the space to record that a replica was discarded."""
        return self._store.wal.full or bool(self._store.replicating.discarded)

    def is_due(self, *, is_idle: bool) -> bool:
        """Return whether to drop the log now, without waiting for the next checkpoint.

        That is needed in two cases. The archive may catch up long after the last event, when no checkpoint is
        coming. And a full log accepts no event until part of it is dropped, so expired pins must be noticed.

        Args:
            is_idle: no partition has events beyond its checkpoint.
        """
        if not self._archiving.drops_log or self._clock.monotonic_ns() - self._tried_ns < DROP_NS:
            return False
        if self.is_urgent:
            return True
        return (
            is_idle
            and self._archiving.archiver is not None
            and self._archiving.archiver.counters.events_archived != self._archived
        )

    async def drop(self, *, is_repeated: bool = False) -> int:
        """Save the log's state, and drop what no partition needs; return the bytes of removed files.

        Args:
            is_repeated: a checkpoint has failed, so the next try is due in any case.

        Raises:
            DiskError: a disk operation failed.
        """
        self._tried_ns = self._clock.monotonic_ns()
        self._archived = (
            0 if self._archiving.archiver is None else self._archiving.archiver.counters.events_archived
        )
        if is_repeated:
            self._archived = -1  # an impossible count, so that `is_due` sees a change
        is_sound = all(partition.error is None for partition in self._store.partitions.values())
        # If the log is damaged, keep the old `wal_start` file, so that every startup rereads the log and
        # reports the damage. The exception is a discarded replica, whose records must be removed.
        if not is_sound and not self._store.replicating.discarded:
            return 0
        wal = self._store.wal
        floor = self._trim_indexes() if self._archiving.drops_log else 0
        start = wal.snapshot()
        await self._store.committer.wait_synced(start.position)
        await self._offload(wal_start.write_wal_start, self._disk, start)
        removed: int = await self._offload(wal.remove_segments_before, floor) if floor else 0
        return removed

    def _trim_indexes(self) -> int:
        """Remove unneeded records from the indexes, and return the lowest segment that is still needed."""
        wal = self._store.wal
        needed = {
            number: self._pins.lowest_needed_offset(number, self._first_needed_offset(number))
            for number in wal.partitions
        }
        floor = recycle_floor(wal.partitions, needed, wal.synced_end.segment)
        trim_log(wal, self._store.partitions, floor)
        return floor

    def _first_needed_offset(self, number: int) -> int:
        """Return the first offset that is missing from a partition's checkpoint or from its archive."""
        if number in self._store.replicating.discarded:
            return self._store.wal.log_end(number)
        manifest, partition = self._manifests.get(number), self._store.partitions[number]
        is_covered = manifest is not None and partition.error is None and not partition.needs_log
        offset = manifest.offset if manifest is not None and is_covered else 0
        return (
            offset
            if self._archiving.archiver is None
            else min(offset, self._archiving.archiver.archives.end_offset(number))
        )
