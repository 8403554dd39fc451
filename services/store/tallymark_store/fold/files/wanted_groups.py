"""Prefetching for cell files: lists the cell groups that the fold or a read is about to look up.

A thread then loads their blocks (`wal.pages`), so that the event loop doesn't wait for the disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.library import OutputBuffer, core
from tallymark_runtime.disk.mappings import is_loaded, is_mapped
from tallymark_store.fold.files.cell_files import SpilledFiles
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES, day_kind, period_kind
from tallymark_store.fold.tables.cells import signed
from tallymark_store.wal.pages import RANGES_MAX, PageCheck, Pages

Ints = npt.NDArray[np.int64]

_WORDS: Final = 5  # the size of the core's `tm_wanted_units`, whose first word is the file's index
_FEW: Final = 64
_GROUPS_MAX: Final = 1 << 18  # the maximum length of one list


class WantedGroups:
    """Ranges of cell groups to prefetch, each for one account in one file.

    Any thread may load them, even after the files have been replaced.
    """

    def __init__(self, spilled: SpilledFiles, rows: Ints) -> None:
        self._files, self._table = spilled.files, spilled.table
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    def are_loaded(self) -> bool:
        """Return whether the event loop can look up the groups without waiting for the disk."""
        if not len(self._rows) or not is_mapped(self._files[0].data):
            return True
        if len(self._rows) > RANGES_MAX:
            return False
        files = (self._files[number] for number in set(self._rows[:, 0].tolist()))
        return (
            all(file.is_warm or is_loaded(file.mapped_index) for file in files)
            and self._pages_to_load().are_loaded()
        )

    def load(self) -> None:
        """Load the groups' blocks, and the index pages that lead to them, into the page cache.

        Call it in a thread.
        """
        self._pages_to_load().load()

    def _pages_to_load(self) -> Pages:
        blocks = np.empty((len(self._rows), 2), np.int64)
        core.blocks_of_groups(self._table, self._rows, len(self._rows), blocks)
        pages, numbers = Pages(), self._rows[:, 0]
        for number in set(numbers.tolist()):
            # Block 0 of the file is the header.
            starts, ends = (1 + blocks[numbers == number].T) * BLOCK_BYTES
            pages.add(self._files[number].data, starts, ends)
        return pages


class GroupLister:
    """Lists the cell groups to prefetch. Usually there are none, which costs one call into the core."""

    def __init__(self) -> None:
        self._few = OutputBuffer(_FEW * _WORDS)

    def check(
        self, check: PageCheck, spilled: SpilledFiles, want: Callable[..., int], *arguments: Any
    ) -> None:
        """Call `check` with the cell groups listed by `want`, one of the core's `list_…_reads` functions.

        An exception from `check` propagates.
        """
        count = want(*arguments, self._few.array, _FEW)
        if count:
            rows = self._few.array.reshape(-1, _WORDS)[:count].copy()
            if count > _FEW:
                rows = np.empty((min(count, _GROUPS_MAX), _WORDS), np.int64)
                want(*arguments, rows, len(rows))
            check(WantedGroups(spilled, rows))

    def check_period(
        self, check: PageCheck, spilled: SpilledFiles, arguments: tuple[int, int, int, int, int]
    ) -> None:
        """Like `check`, for the core's `list_period_reads`, which takes addresses instead of arrays."""
        if count := core.list_period_reads(*arguments, self._few.address, _FEW):
            check(WantedGroups(spilled, self._few.array.reshape(-1, _WORDS)[:count].copy()))


def groups_between(
    spilled: SpilledFiles,
    slots: Iterable[int],
    accounts: Sequence[int],
    starts: Iterable[tuple[int, int, int]],
) -> WantedGroups:
    """Return the cell groups to prefetch for these metrics and accounts.

    Each element of `starts` is `is_period` (0 or 1) and a half-open range of start times.
    """
    files = [
        (number, is_period, first, end)
        for is_period, first, end in starts
        for number in spilled.overlapping(is_period, first, end)
    ]
    rows = [
        (number, period_kind(slot) if is_period else day_kind(slot), signed(account), first, end - 1)
        for slot in slots
        for account in accounts
        for number, is_period, first, end in files
    ]
    return WantedGroups(spilled, np.array(rows, np.int64).reshape(-1, _WORDS))
