"""Level cells: the sum of all changes to each account's amount (ADR 31).

With a level cell, reading a level needs no cell of an earlier period.

From rules version 13 on, every metric whose amount carries over between periods has level cells. They are
laid out like a period cell and, for a metric with dimensions, like a day's chain of cells, with the start
`LEVEL_START`. The core keeps them equal to the sums of the metric's other cells, and never spills them.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_core.layouts import Counters
from tallymark_core.library import core
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.files.cell_groups import day_kind, period_kind
from tallymark_store.fold.rules import V13_LEVEL_CELLS, LogRules
from tallymark_store.fold.spilled_copies import FoldCells, spilled_copies
from tallymark_store.fold.tables.state_arrays import Ints

LEVEL_START: Final = TIME_END_NS
_CELLS_AT_ONCE: Final = 1 << 16


def has_levels(fold: FoldCells, slot: int) -> bool:
    """Return whether a metric has level cells."""
    return bool(fold.state.counters[Counters.KEEPS_LEVELS]) and fold.schemas.record(slot).schema.carries_over


def levels_until_ns(fold: FoldCells) -> int:
    """Return an exclusive upper bound for the event times of all changes in level cells."""
    return int(fold.state.counters[Counters.LEVELS_UNTIL])


def enable_level_cells(fold: FoldCells, rules: LogRules) -> None:
    """Enable level cells if the log's rules version has them, and build them from the existing cells.

    Raises DamagedError.
    """
    state = fold.state
    state.counters[Counters.KEEPS_LEVELS] = rules.version >= V13_LEVEL_CELLS
    slots = [slot for slot in range(fold.schemas.count) if has_levels(fold, slot)]
    if not slots or levels_until_ns(fold) or state.counters[Counters.CHANGES_FROM] == TIME_END_NS:
        return
    _add_to_level_cells(fold, None, state.cell_rows)
    # Most cells are day cells, which are needed only for metrics with dimensions.
    days = [day_kind(slot) for slot in slots if fold.schemas.record(slot).schema.filters]
    for kind in sorted([*days, *(period_kind(slot) for slot in slots)]):
        for copy in spilled_copies(fold, kind):
            _add_to_level_cells(fold, copy.cells, int(copy.counters[Counters.CELLS]))


def _add_to_level_cells(fold: FoldCells, cells: Ints | None, count: int) -> None:
    """Add the first `count` cells to their level cells.

    If `cells` is None, the cells in memory are used. Their array may be reallocated between steps.
    """
    state, done = fold.state, 0
    while done < count:
        end = min(done + _CELLS_AT_ONCE, count)
        state.make_room(end - done, 0)
        source = state.arrays.cells if cells is None else cells
        done = core.add_to_levels(state.arrays.native, fold.schemas.arrays.native, source, done, end)
        state.enlarge_indexes()


def all_levels(fold: FoldCells, slot: int, *, by_combination: bool, keeps_zero: bool) -> Ints | None:
    """Return copies of all accounts' level cells.

    Return None if any account's cells by combination are incomplete.
    """
    state = fold.state.arrays
    found = np.empty(fold.state.cell_rows, np.int64)
    count = core.scan_levels(state.native, slot, by_combination, keeps_zero, found, len(found))
    return None if count < 0 else state.cells[found[:count]]
