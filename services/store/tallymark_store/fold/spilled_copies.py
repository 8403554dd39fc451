"""Reads cells and sets that exist only in files, and returns copies in their in-memory layout."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

import numpy as np

from tallymark_core.layouts import Cell, Counters, Member
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_store.fold import units
from tallymark_store.fold.dimensions import Dimensions
from tallymark_store.fold.schemas import SchemaTable
from tallymark_store.fold.state import FoldState
from tallymark_store.fold.state_arrays import Ints, StateArrays
from tallymark_store.fold.unit_files import UNIT_RECORDS_MAX

_COPIED_RECORDS = 2 * UNIT_RECORDS_MAX  # records of files that a scan copies at once
_HIGHEST = 2**63 - 1


class FoldCells(Protocol):
    """The parts of a `Fold` that make up its cells."""

    state: FoldState
    schemas: SchemaTable
    dimensions: Dimensions


def spilled_copies(
    fold: FoldCells, kind: int = -1, first: int = -_HIGHEST - 1, end: int = _HIGHEST
) -> Iterator[StateArrays]:
    """Yield copies of the units of a kind that only files have and that start in [first, end), in pieces.

    A piece is valid until the next one.

    Raises:
        DamagedError: a file is damaged.
    """
    ranges = [(0, file.records) if kind < 0 else file.records_of(kind) for file in fold.state.spilled.files]
    longest = max([stop - start for start, stop in ranges], default=0)
    if not longest:
        return
    copy = _copy_state(fold, min(longest, _COPIED_RECORDS))
    for number, (start, stop) in enumerate(ranges):
        record = _first_unit(fold, number, start, stop)
        while record < stop:
            # Clear only the used part: the memory has room for the largest unit, and most units are small.
            copy.cells[: copy.counters[Counters.CELLS], Cell.LINKS] = 0
            copy.counters[:] = 0
            record = core.copy_units(
                fold.state.arrays.native, fold.schemas.arrays.native, number, record, stop, kind, first, end,
                fold.dimensions.combo_count, copy.native,
            )  # fmt: skip
            if record < 0:
                raise fold.state.spilled.damaged(number)
            if copy.counters[Counters.CELLS]:
                yield copy


def _first_unit(fold: FoldCells, number: int, record: int, end: int) -> int:
    """Return the first record from `record` on that begins a unit."""
    if record == 0:
        return 0
    found = core.next_unit(fold.state.arrays.native, number, record, end)
    if found < 0:
        raise fold.state.spilled.damaged(number)
    return found


def copies_of(
    fold: FoldCells, kind: int, account: int, starts: Ints, cells: int, *, is_whole: bool = True
) -> StateArrays | None:
    """Return copies of an account's units of a kind that only files have, or None.

    Without `is_whole`, copy only the units' first cells.
    """
    if not fold.state.spilled.files:
        return None
    copy = _copy_state(fold, cells)
    done = 0
    while True:
        done = core.copy_account_units(
            fold.state.arrays.native, fold.schemas.arrays.native, kind, account, starts, done, len(starts),
            fold.dimensions.combo_count, is_whole, copy.native,
        )  # fmt: skip
        if done < 0:
            raise fold.state.spilled.damaged(-1)
        if done == len(starts):
            break
        larger = _copy_state(fold, 4 * len(copy.cells))
        larger.cells[: len(copy.cells)] = copy.cells
        larger.rows[: len(copy.rows)] = copy.rows
        larger.members[: len(copy.members)] = copy.members
        larger.counters[:] = copy.counters
        copy = larger
    return copy if copy.counters[Counters.CELLS] else None


def _copy_state(fold: FoldCells, cells: int) -> StateArrays:
    """Return a state without an index, with room for the copies of so many records, for scans."""
    rows = np.empty((limits.THRESHOLD_POSITIONS_MAX * cells, 2), dtype=np.int64)
    return fold.state.arrays.replace(
        cells=np.zeros((cells, Cell.WORDS), dtype=np.int64),
        members=np.empty((units.MEMBERS_A_RECORD * cells, Member.WORDS), dtype=np.int64),
        rows=rows,
        counters=np.zeros(Counters.WORDS, dtype=np.int64),
    )
