"""Splits legacy cell files, which mix several months, into one bin of records for each month key.

The bins lie in a temporary file, because the records may not fit in memory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell
from tallymark_runtime.disk import File
from tallymark_store.fold.tables.cells import CELL_BYTES

Ints = npt.NDArray[np.int64]


class RecordBins:
    """Numbered bins of records, stored in an initially empty file that the caller closes and removes.

    A bin keeps the order of its records.
    """

    def __init__(self, file: File) -> None:
        self._file = file
        self._count = 0  # the total number of records
        # By bin: the index of the first record and the record count of each of its ranges in the file.
        self._ranges: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)

    @property
    def numbers(self) -> list[int]:
        """The numbers of the bins that have records, ascending."""
        return sorted(self._ranges)

    def add(self, numbers: Ints, records: Ints) -> None:
        """Append each record to the bin given by the same row of `numbers`. Raises DiskError."""
        order = np.argsort(numbers, kind="stable")
        self._file.write(self._count * CELL_BYTES, [records[order].reshape(-1).view(np.uint8)])
        found, counts = np.unique(numbers, return_counts=True)
        for number, count in zip(found.tolist(), counts.tolist(), strict=True):
            self._ranges[number].append((self._count, count))
            self._count += count

    def count(self, number: int) -> int:
        """Return how many records a bin has."""
        return sum(count for _, count in self._ranges[number])

    def pieces(self, number: int) -> Iterator[Ints]:
        """Yield the records of a bin. Raises DiskError."""
        for first, count in self._ranges[number]:
            yield (
                self._file.read(first * CELL_BYTES, count * CELL_BYTES).view(np.int64).reshape(-1, Cell.WORDS)
            )
