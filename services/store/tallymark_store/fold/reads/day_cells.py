"""Finds the cells of all accounts, in memory and in files."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Counters
from tallymark_core.library import core
from tallymark_store.fold.files.cell_groups import period_kind
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.tables.state_arrays import StateArrays

Ints = npt.NDArray[np.int64]

NO_SELECTION: Ints = np.zeros((0, 2), dtype=np.int64)


def memory_and_spilled(fold: Fold, kind: int, first: int, end: int) -> Iterator[StateArrays]:
    """Yield the in-memory state, then copies of the spilled cell groups (`spilled_copies`)."""
    yield fold.state.arrays
    yield from spilled_copies(fold, kind, first, end)


def period_cells(fold: Fold, slot: int, first: int, end: int) -> Iterator[tuple[Ints, Ints]]:
    """Yield all accounts' cells for the periods that begin in [first, end), as (array, row indexes).

    Each array is valid only until the next iteration.
    """
    for state in memory_and_spilled(fold, period_kind(slot), first, end):
        found = np.empty(int(state.counters[Counters.CELLS]), dtype=np.int64)
        count = core.scan_periods(state.native, slot, first, end, found, len(found))
        yield state.cells, found[:count]


def scan_days(
    fold: Fold, state: StateArrays, slot: int, first: int, end: int, selection: Ints, capacity: int = 4_096
) -> Ints:
    """Return the row indexes of the matching cells for the days that begin in [first, end).

    `capacity` is the initial capacity of the result. The head cell of a day that overflowed is also listed,
    as `-1 - row`.
    """
    natives = state.native, fold.dimensions.arrays.native
    while True:
        found = np.empty(capacity, dtype=np.int64)
        count = fold.dimensions.arrays.check(
            core.scan_days(*natives, slot, first, end, selection, len(selection), found, capacity)
        )
        if count <= capacity:
            return found[:count]
        capacity = count
