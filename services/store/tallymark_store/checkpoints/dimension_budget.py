"""Decides when a partition's dimension values move from memory to its dimension file (ADR 77)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from weakref import WeakKeyDictionary

from tallymark_store.fold.metrics.dimensions import FILE_DIVISOR, Dimensions
from tallymark_store.fold.rules import V15_DIMENSION_FILES
from tallymark_store.partition.partition import Partition

_URGENT_BYTES_MIN: Final = 2 * 1024 * 1024  # fewer values wait for a checkpoint that is due anyway


class DimensionBudget:
    """The memory that the dimension values of a store's partitions may take outside their files.

    Args:
        partitions: a live view of the store's partitions.
        budget_bytes: for all of them; None: the values stay in memory.
    """

    def __init__(self, partitions: Mapping[int, Partition], budget_bytes: int | None) -> None:
        self._partitions = partitions
        self._budget_bytes = budget_bytes
        # The bytes that were in memory when a file couldn't be written.
        self._failed_at: WeakKeyDictionary[Dimensions, int] = WeakKeyDictionary()

    def _excess_bytes(self, partition: Partition) -> int:
        """Return the bytes of a partition's values in memory if they exceed its share, and otherwise 0."""
        dimensions = partition.fold.dimensions
        if self._budget_bytes is None or partition.fold.rules.version < V15_DIMENSION_FILES:
            return 0
        share = self._budget_bytes // max(len(self._partitions), 1)
        least = max(share, dimensions.file.size // FILE_DIVISOR if dimensions.file else 0)
        return (
            dimensions.unfiled_bytes
            if dimensions.has_unfiled_rows and dimensions.unfiled_bytes > least
            else 0
        )

    def is_file_due(self, partition: Partition) -> bool:
        """Return whether the partition's next checkpoint should write a new dimension file.

        A new file also replaces a damaged one whose rows are all readable: a mapping outlasts its file.
        """
        dimensions = partition.fold.dimensions
        is_damaged = dimensions.file is not None and dimensions.file.name in partition.damaged_files
        return is_damaged or dimensions.has_erased_texts() or self._excess_bytes(partition) > 0

    def is_checkpoint_due(self, partition: Partition) -> bool:
        """Return whether a partition has so many values in memory that they shouldn't wait."""
        failed_at = self._failed_at.get(partition.fold.dimensions, 0)
        return self._excess_bytes(partition) > max(_URGENT_BYTES_MIN, 2 * failed_at)

    def note_failure(self, partition: Partition) -> None:
        """Note that a file couldn't be written, so that the next attempt waits for a checkpoint."""
        self._failed_at[partition.fold.dimensions] = partition.fold.dimensions.unfiled_bytes
