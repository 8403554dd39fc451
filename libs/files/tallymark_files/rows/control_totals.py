"""Checks a file's total rows against the sum of its other rows, to detect a truncated file."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import numpy as np

from tallymark_files.cells.columns import Bools, Ints
from tallymark_files.rows.total_rows import sum_of

_ROUNDED: Final = 1_000  # a stated sum may differ by so small a part, as it may be rounded
_SUMS_MAX: Final = 10_000  # of a file, that later sums may begin behind


class ControlSums:
    """Compares each row that names no account, or no time, but a sum, with the rows above it."""

    def __init__(self) -> None:
        self._total: defaultdict[str, int] = defaultdict(int)  # by metric, of all rows so far
        self._bounds: defaultdict[str, list[int]] = defaultdict(lambda: [0])  # what the total was at each sum

    def unfit(self, metric: str, indexes: Ints, values: Ints, is_counted: Bools, is_sum: Bools) -> set[int]:
        """Return the indexes of the next rows that state another sum than the rows above them have.

        Args:
            metric: for which they count; its values add up.
            indexes: of the rows with a value, in order.
            values: of these.
            is_counted: whether each row is usage.
            is_sum: whether each row states a sum.
        """
        found = set()
        counted = np.where(is_counted[indexes], values, 0)
        bounds, start = self._bounds[metric], 0
        for number in np.flatnonzero(is_sum[indexes]).tolist():
            self._total[metric] += sum_of(counted[start:number])
            start, total = number, self._total[metric]
            if total and not _fits(int(values[number]), total, bounds):
                found.add(int(indexes[number]))
            if len(bounds) < _SUMS_MAX:
                bounds.append(total)
        self._total[metric] += sum_of(counted[start:])
        return found


def _fits(stated: int, total: int, bounds: list[int]) -> bool:
    """Return whether a sum is that of all rows above it, or of those behind an earlier sum."""
    return any(abs(total - bound - stated) * _ROUNDED <= abs(total - bound) for bound in bounds)
