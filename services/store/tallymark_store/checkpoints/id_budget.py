"""The memory budget for a store's event ids, and the choice of ids to spill.

Pure. The budget covers all partitions: their tables, plus the memory overhead of spilled id files, which
can't be freed. Beyond four fifths of the budget, each checkpoint spills its partition's part of the excess.
Beyond the whole budget, checkpoints are due at once. Both rules count an id at its largest size, so that a
checkpoint which is due for the ids also spills some.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.partition.dedup import DedupIndex

_TABLE_BYTES = 48  # the most memory that an id uses in the in-memory hash table
# In-memory ids below this size never trigger an early checkpoint.
_DUE_BYTES_MIN = by_memory(12 * MIB, 48 * MIB)


def _counted_bytes(index: DedupIndex) -> int:
    return max(index.memory_bytes, len(index) * _TABLE_BYTES + index.file_memory_bytes)


class IdBudget:
    """The memory budget for a store's event ids. A `limit_bytes` of None means no limit."""

    def __init__(self, limit_bytes: int | None) -> None:
        self.limit_bytes = limit_bytes

    def is_full(self, indexes: Iterable[DedupIndex]) -> bool:
        """Return whether the ids use so much memory that a checkpoint is due, so that they can be spilled."""
        if self.limit_bytes is None:
            return False
        table = files = 0
        for index in indexes:
            table += len(index) * _TABLE_BYTES
            files += index.file_memory_bytes
        return table > max(self.limit_bytes - files, _DUE_BYTES_MIN)

    def should_spill(self, indexes: Iterable[DedupIndex]) -> bool:
        """Return whether a checkpoint must spill ids."""
        return self.limit_bytes is not None and sum(map(_counted_bytes, indexes)) > self.limit_bytes * 4 // 5

    def spill_end(
        self, index: DedupIndex, indexes: Sequence[DedupIndex], files: Sequence[tuple[int, int]]
    ) -> int:
        """Return the offset below which a partition's ids must be spilled.

        Args:
            index: the partition's dedup index.
            indexes: the dedup indexes of all partitions, including `index`.
            files: the end offset and approximate id count of each id file in the partition's checkpoint,
                ascending.
        """
        end = index.spilled_end
        if self.limit_bytes is None or not self.should_spill(indexes):
            return end
        total = sum(map(_counted_bytes, indexes))
        target = self.limit_bytes * 4 // 5 * _counted_bytes(index) // total - index.file_memory_bytes
        held = len(index)
        for file_end, count in files:
            if file_end <= end:
                continue
            if held * _TABLE_BYTES <= target:
                break
            held -= count
            end = file_end
        return end


def first_resident_file(limit_bytes: int, files: Sequence[int]) -> int:
    """Return the index of the oldest id file to load into memory at startup. All newer files are loaded too.

    Args:
        limit_bytes: how much memory the ids may take.
        files: the approximate id count of each of a checkpoint's id files, oldest first.
    """
    held = 0
    for index in range(len(files) - 1, -1, -1):
        held += files[index] * _TABLE_BYTES
        if held > limit_bytes:
            return index + 1
    return 0
