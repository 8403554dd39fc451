"""Reads cells and sets that exist only in files, and returns copies in their in-memory layout."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from tallymark_core.layouts import Cell, Counters, Member
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_runtime.disk import mappings
from tallymark_store.fold.files import cell_groups
from tallymark_store.fold.files.cell_files import GROUP_RECORDS_MAX, SpilledFile
from tallymark_store.fold.files.cell_months import UNSORTED
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.state import FoldState
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.immutable_files import FileDamagedError

ALL = -1  # the `kind` that selects every cell group
_COPIED_RECORDS = 2 * GROUP_RECORDS_MAX  # the most records that a scan copies per batch
_RECORDS_PER_STEP = 4_096  # of a scan that may end early
_HIGHEST = 2**63 - 1


class FoldCells(Protocol):
    """The attributes of a `Fold` that are needed to read its cells."""

    state: FoldState
    schemas: SchemaTable
    dimensions: Dimensions


@dataclass
class AccountRange:
    """The accounts that a scan of one kind reads. Its caller may lower `last` between two batches."""

    first: int
    last: int = limits.ACCOUNT_ID_MAX  # inclusive


def spilled_copies(
    fold: FoldCells,
    kind: int = ALL,
    first: int = -_HIGHEST - 1,
    end: int = _HIGHEST,
    accounts: AccountRange | None = None,
) -> Iterator[StateArrays]:
    """Yield batches of copies of the cell groups that are only in files and start in [first, end).

    `kind` is a `day_kind`, a `period_kind` or `ALL`. Each batch is valid only until the next iteration.

    Raises:
        DamagedError: a file is damaged.
    """
    spilled = fold.state.spilled
    numbers = range(len(spilled.files)) if kind == ALL else spilled.overlapping(kind & 1, first, end)
    files = [spilled.files[number] for number in numbers]
    lowest = 0 if accounts is None else accounts.first
    ranges = [(0, file.records) if kind == ALL else file.record_range(kind, lowest) for file in files]
    longest = max([stop - start for start, stop in ranges], default=0)
    if not longest:
        return
    # Warm the newer files of each month, because every group of an older file is looked up in them.
    for newer, older in itertools.pairwise(files):
        if not newer.is_warm and older.month in (newer.month, UNSORTED):
            with contextlib.suppress(FileDamagedError):  # lookups work without the index and the filter
                newer.warm_up()
            spilled.use_warm_index(newer)
    copy = _allocate_scan_buffers(fold, min(longest, _COPIED_RECORDS))
    for number, file, (start, stop) in zip(numbers, files, ranges, strict=True):
        record = start
        while record < (until := _end_of_step(file, kind, record, stop, accounts)):
            # Clear only the used rows: the buffer fits the largest group, and most groups are small.
            copy.cells[: copy.counters[Counters.CELLS], Cell.LINKS] = 0
            copy.counters[:] = 0
            record = core.copy_groups(
                fold.state.arrays.native, fold.schemas.arrays.native, number, record, until, kind, first, end,
                fold.dimensions.combo_count, copy.native,
            )  # fmt: skip
            if record < 0:
                raise fold.state.spilled.damaged(number)
            if copy.counters[Counters.CELLS]:
                yield copy
        if end == _HIGHEST:
            # Otherwise a scan of all history would leave every file resident.
            mappings.release_pages(file.data)


def _end_of_step(file: SpilledFile, kind: int, record: int, stop: int, accounts: AccountRange | None) -> int:
    """Return the record before which the next batch ends. A file has the groups of a kind by account."""
    if accounts is None:
        return stop
    if accounts.last < limits.ACCOUNT_ID_MAX:
        stop, _ = file.record_range(kind, accounts.last + 1)
    return min(record + _RECORDS_PER_STEP, stop)


def _allocate_scan_buffers(fold: FoldCells, cells: int) -> StateArrays:
    """Return unindexed state arrays with capacity for `cells` copied records, for scans."""
    rows = np.empty((limits.THRESHOLD_POSITIONS_MAX * cells, 2), dtype=np.int64)
    return fold.state.arrays.replace(
        cells=np.zeros((cells, Cell.WORDS), dtype=np.int64),
        members=np.empty((cell_groups.MEMBERS_PER_RECORD * cells, Member.WORDS), dtype=np.int64),
        rows=rows,
        counters=np.zeros(Counters.WORDS, dtype=np.int64),
    )
