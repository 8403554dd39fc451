"""The memory budget for a store's event ids, and the choice of ids to spill.

Pure. The budget covers all partitions: their tables, plus the memory overhead of spilled id files, which
can't be freed. When the budget is exceeded, every partition frees the same fraction of its memory, until
usage is down to four fifths of the budget.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tallymark_store.partition.dedup import DedupIndex

_TABLE_BYTES = 48  # an id in a table takes at most so many
_DUE_BYTES_MIN = 48 * 1024 * 1024  # no checkpoint is taken early for smaller tables


class IdBudget:
    """The memory for a store's event ids. `limit_bytes` None: there is no limit."""

    def __init__(self, limit_bytes: int | None) -> None:
        self.limit_bytes = limit_bytes

    def is_full(self, indexes: Iterable[DedupIndex]) -> bool:
        """Return whether ids take so much that checkpoints are due, after which ids can leave memory."""
        if self.limit_bytes is None:
            return False
        table = files = 0
        for index in indexes:
            table += len(index) * _TABLE_BYTES
            files += index.file_memory_bytes
        return table > max(self.limit_bytes - files, _DUE_BYTES_MIN)

    def is_exceeded(self, indexes: Iterable[DedupIndex]) -> bool:
        """Return whether ids have to leave memory."""
        return self.limit_bytes is not None and sum(x.memory_bytes for x in indexes) > self.limit_bytes

    def spill_end(
        self, index: DedupIndex, indexes: Iterable[DedupIndex], files: Sequence[tuple[int, int]]
    ) -> int:
        """Return the offset below which a partition's ids have to leave memory.

        Args:
            index: the partition's.
            indexes: of all partitions, this one's included.
            files: of its checkpoint, ascending: the offset where each ends, and about how many ids it has.
        """
        end = index.spilled_end
        if self.limit_bytes is None:
            return end
        total = sum(x.memory_bytes for x in indexes)
        if total <= self.limit_bytes:
            return end
        target = self.limit_bytes * 4 // 5 * index.memory_bytes // max(total, 1) - index.file_memory_bytes
        held = len(index)
        for file_end, count in files:
            if file_end <= end:
                continue
            if held * _TABLE_BYTES <= target:
                break
            held -= count
            end = file_end
        return end


def resident_from(limit_bytes: int, files: Sequence[int]) -> int:
    """Return the place of the first file whose ids go into memory at a start, as do the ids of all later files.

    Args:
        limit_bytes: how much memory the ids may take.
        files: about how many ids each of a checkpoint's files has; the newest file is last.
    """
    held = 0
    for place in range(len(files) - 1, -1, -1):
        held += files[place] * _TABLE_BYTES
        if held > limit_bytes:
            return place + 1
    return 0
