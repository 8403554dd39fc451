"""Spills cold cells and sets from memory to files.

`checkpoints.spiller` runs these steps: `coldest_cells_cutoff` or `cell_months.Ages` picks the cutoff,
`collect` and `collect_sets` copy the cell groups below the cutoff into a `SpillBatch`, a thread writes one
file for each month, `FoldState.add_file` registers the files, and `evict` removes the groups that didn't
change in the meantime. The core reloads a group when an event needs it: see `FoldState.reload_group`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Counters, Cutoff
from tallymark_core.library import core
from tallymark_store.fold.files.cell_files import GROUP_RECORDS_MAX, SpillBatch
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.state import HELD
from tallymark_store.fold.tables.cells import FREE

Ints = npt.NDArray[np.int64]

_ENTRIES_AT_ONCE = 1 << 18  # set entries scanned per step
_NO_SIZES: npt.NDArray[np.int32] = np.zeros(0, dtype=np.int32)
_SAMPLE = 4_096  # the number of cells sampled to estimate a cutoff
_HIGHEST = 2**63 - 1


def coldest_cells_cutoff(fold: Fold, fraction: float, log_time_ns: int) -> Ints:
    """Return a cutoff that selects about this fraction of the cells for spilling.

    Cells of ended days and periods go before cells of running ones, and the least recently changed go first.
    """
    live = int(fold.state.counters[Counters.CELLS] - fold.state.counters[Counters.FREE_CELLS])
    cut = _empty_cutoff(log_time_ns)
    sample = np.arange(0, fold.state.cell_rows, max(1, fold.state.cell_rows // _SAMPLE), dtype=np.int64)
    if not live or not len(sample):
        return cut
    ends, touched = np.empty_like(sample), np.zeros_like(sample)
    core.read_cell_end_times(
        fold.state.arrays.native, fold.schemas.arrays.native, sample, len(sample), ends, touched
    )
    is_over, is_open = (ends >= 0) & (ends <= log_time_ns), ends > log_time_ns
    total = np.count_nonzero(fold.state.cells.array[sample, Cell.KEY] != FREE)
    wanted = math.ceil(fraction * total)
    over = np.sort(touched[is_over])
    if wanted <= len(over) and fraction < 1.0:
        cut[Cutoff.OVER] = over[max(wanted - 1, 0)] + 1 if len(over) else 0
        return cut
    cut[Cutoff.OVER] = _HIGHEST
    still_open = np.sort(touched[is_open])
    wanted = min(wanted - len(over), len(still_open))
    if wanted > 0:
        cut[Cutoff.OPEN] = still_open[wanted - 1] + 1
    if fraction >= 1.0:
        cut[Cutoff.OPEN] = _HIGHEST
    return cut


def cutoff_for_ended(log_time_ns: int) -> Ints:
    """Return the cutoff that selects every ended day and period for spilling."""
    cut = _empty_cutoff(log_time_ns)
    cut[Cutoff.OVER] = _HIGHEST
    return cut


def _empty_cutoff(log_time_ns: int) -> Ints:
    cut = np.zeros(Cutoff.WORDS, dtype=np.int64)
    cut[Cutoff.LOG_TIME] = log_time_ns
    return cut


def set_sizes(fold: Fold) -> Iterator[npt.NDArray[np.int32]]:
    """Count each set's entries in steps. Each step yields the same array of counts, indexed by cell row."""
    sizes = np.zeros(fold.state.cell_rows, dtype=np.int32)
    yield sizes
    for first in range(0, fold.state.member_rows, _ENTRIES_AT_ONCE):
        end = min(first + _ENTRIES_AT_ONCE, fold.state.member_rows)
        core.count_set_entries(fold.state.arrays.native, first, end, sizes, len(sizes))
        yield sizes


def collect(
    fold: Fold, batch: SpillBatch, first: int, end: int, sizes: npt.NDArray[np.int32] = _NO_SIZES
) -> int:
    """Copy the cold cell groups that begin in rows [first, end) into a spill batch.

    Return the row at which to continue, which is below `end` if the batch is full. `end` is limited to
    `cell_rows`. Groups with sets are included if `set_sizes` has counted them in `sizes`: call `collect_sets`
    afterwards to copy their entries.
    """
    sizes = sizes[: len(batch.set_groups)]
    counts = np.array([batch.record_count, batch.group_count], dtype=np.int64)
    row = core.collect_groups(
        fold.state.arrays.native, fold.schemas.arrays.native, first, min(end, fold.state.cell_rows),
        batch.cut, batch.records, len(batch.records), batch.groups, len(batch.groups), GROUP_RECORDS_MAX,
        sizes, len(sizes), batch.set_groups,
        counts,
    )  # fmt: skip
    batch.record_count, batch.group_count = counts.tolist()
    return row


def collect_sets(fold: Fold, batch: SpillBatch) -> Iterator[None]:
    """Copy the entries of a spill batch's sets, yielding after each step."""
    if not batch.set_groups.any():
        return
    for first in range(0, fold.state.member_rows, _ENTRIES_AT_ONCE):
        core.copy_set_entries(
            fold.state.arrays.native, first, min(first + _ENTRIES_AT_ONCE, fold.state.member_rows),
            batch.set_groups,
            len(batch.set_groups), batch.groups, batch.records, batch.entry_rows,
        )  # fmt: skip
        yield


def evict(fold: Fold, batch: SpillBatch, first: int, end: int) -> int:
    """Remove groups [first, end) of a written batch from memory, unless they changed. Return the count."""
    assert not fold.state.held, HELD
    evicted = core.evict_groups(
        fold.state.arrays.native, fold.schemas.arrays.native, batch.groups, first,
        min(end, batch.group_count), batch.records,
        batch.entry_rows,
    )  # fmt: skip
    fold.state.cell_index.check()
    fold.state.member_index.check()
    return evicted
