"""Rebuilds the free lists for a legacy snapshot, which contains freed rows but not their lists.

Only snapshots of earlier releases have freed rows. Cells are linked through their first word, and set entries
through their second. Threshold rows are linked through their first word, with one list per number of
thresholds. A list's head, in `layouts.Counters`, is one plus a row number, or 0 if the list is empty.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Counters, Member
from tallymark_store.fold.tables.cells import FREE, PERIOD
from tallymark_store.fold.tables.uniques import FREE_MEMBER

Ints = npt.NDArray[np.int64]


def link_freed_rows(cells: Ints, members: Ints, rows: Ints, counters: Ints) -> bool:
    """Rebuild the free lists of cells and set entries, and compact the threshold rows.

    `cells` and `members` include the freed rows. Return False if a cell refers to a missing threshold row.
    """
    free = _build_free_list(cells, cells[:, Cell.KEY] == FREE, Cell.ACCOUNT)
    counters[[Counters.FREE_CELLS, Counters.FREE_CELL]] = free
    free = _build_free_list(members, members[:, Member.OWNER] == FREE_MEMBER, Member.LO)
    counters[[Counters.FREE_MEMBERS, Counters.FREE_MEMBER]] = free
    old_rows = close_threshold_gaps(cells)
    if old_rows.max(initial=-1) >= int(counters[Counters.ROWS]):
        return False
    rows[: len(old_rows)] = rows[old_rows]
    rows[len(old_rows) : int(counters[Counters.ROWS])] = 0
    counters[Counters.ROWS] = len(old_rows)
    return True


def close_threshold_gaps(cells: Ints) -> Ints:
    """Renumber the cells' references to threshold rows, so that the rows are contiguous from 0.

    Return the old index of each row.
    """
    keys, links = cells[:, Cell.KEY], cells[:, Cell.LINKS]
    # The cells may be gigabytes, so make only one pass over them. PERIOD is the highest combination, so one
    # comparison finds the few period cells.
    periods = np.flatnonzero(keys.view(np.uint64) >= np.uint64(PERIOD << 32))
    owners = periods[(keys[periods] != FREE) & ((links[periods] >> 8) & 0xFF > 0)]
    counts = (links[owners] >> 8) & 0xFF
    before = ((links[owners] >> 32) & 0xFFFFFFFF) - 1
    after = np.cumsum(counts) - counts
    cells[owners, Cell.LINKS] = (links[owners] & 0xFFFFFFFF) | ((after + 1) << 32)
    old_rows: Ints = np.repeat(before - after, counts) + np.arange(counts.sum())
    return old_rows


def _build_free_list(table: Ints, is_free: npt.NDArray[np.bool_], word: int) -> tuple[int, int]:
    """Chain a table's freed rows into a list through the column `word`.

    Return how many there are, and the head of their list.
    """
    free = np.flatnonzero(is_free)
    table[free, word] = np.append(free[1:] + 1, 0)[: len(free)]
    return len(free), int(free[0]) + 1 if len(free) else 0
