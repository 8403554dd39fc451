"""Erases accounts in a fold: removes the texts of free dimensions' values that only erased accounts used.

A free dimension declares no values, so the fold keeps every string that events supply. Cells refer to these
strings by number, so the cells don't change, in memory or in files. A string that another account used under
the same key is kept, because it is that account's data.

A metric and its parts number their values independently. A string is therefore kept or erased in all
metrics at once, with the same placeholder everywhere, so that a voided event is still subtracted from
its group.

Finding the kept strings reads the day cells of all months, so a running store scans in a thread while the
fold pauses.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Collection, Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Counters, Dimension
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.erased_accounts import Erased, Ints
from tallymark_store.fold.files import cell_groups
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.legacy_erased_values import with_replaced_texts
from tallymark_store.fold.metrics.dimension_snapshots import snapshot_after_erasure
from tallymark_store.fold.metrics.dimension_tables import in_batches
from tallymark_store.fold.metrics.dimensions import C_CODES, VALUES, WIDTH, Dimensions
from tallymark_store.fold.rules import V15_DIMENSION_FILES
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.state import HELD
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.wal.errors import DamagedError, WouldWaitError

Mask = npt.NDArray[np.bool_]

_CELLS_MAX: Final = 1 << 20  # cells scanned per step


class WouldScanError(WouldWaitError):
    """The erasure needs a scan of all months' cells, which is too slow for the event loop.

    The caller must keep the totals unchanged (`FoldState.held`) while a thread runs `wait`.
    """


def erase(
    fold: Fold, accounts: Collection[int], offset: int, append_ns: int, *, may_wait: bool = True
) -> None:
    """Apply the record at `offset`, which erases accounts.

    Raises:
        DamagedError: a cell file or the dimension file is damaged; the fold is unchanged.
        WouldScanError: only without `may_wait`; the fold is unchanged. Call again after the error's `wait`.
    """
    assert not fold.state.held, HELD
    erased = fold.erased.plus(accounts, offset)

    def scan() -> None:
        try:
            fold.erasure_result = _dimensions_after(fold, erased, offset)
        except DamagedError as error:
            fold.erasure_result = error

    if fold.erasure_result is None:
        if not may_wait and _may_have_free_values(fold.dimensions):
            raise WouldScanError(scan)
        scan()
    result, fold.erasure_result = fold.erasure_result, None
    if isinstance(result, DamagedError):
        raise result
    assert result is not None, "the scan has a result"
    fold.dimensions = result
    fold.erased = fold.month_records.erased = erased
    if fold.changes_from_ns < TIME_END_NS:
        # An erased account gets no more events that could reduce its levels, so end its amounts over time
        # now. The end is late enough to include a last change with an event time in the future.
        fold.amounts_end = fold.amounts_end.plus(accounts, append_ns + limits.TIME_FUTURE_NS_MAX + 1)
    fold.corrections.erase(set(accounts))
    fold.adjustments.erase(accounts)
    fold.bills.erase(set(accounts))


def check_files_for_erasure(fold: Fold) -> None:
    """Read the files that the next erasure will scan, in a thread. Raises FileDamagedError."""
    if fold.dimensions.file is not None:
        fold.dimensions.file.check_mapping()
    if _may_have_free_values(fold.dimensions):
        deque(_days_in_files(fold), maxlen=0)


def _dimensions_after(fold: Fold, erased: Erased, offset: int) -> Dimensions:
    if not _may_have_free_values(fold.dimensions):
        return fold.dimensions
    is_kept = _combos_still_in_use(fold, erased)
    return without_erased_values(fold.dimensions, is_kept, fold.partition, offset, fold.rules.version)


def without_erased_values(
    dimensions: Dimensions, is_kept: Mask, partition: int, offset: int, rules_version: int
) -> Dimensions:
    """Return the dimensions without the texts of the free dimensions' values that only erased accounts use.

    `is_kept` is a mask of the combinations that other accounts use. `offset` is the erasure's.
    """
    is_used = np.zeros(VALUES + dimensions.arrays.value_count, np.bool_)
    for numbers in in_batches(0, len(is_kept)):
        is_used[dimensions.arrays.read_combinations(numbers[is_kept[numbers]])[:, C_CODES:]] = True
    if rules_version < V15_DIMENSION_FILES:
        return with_replaced_texts(dimensions, partition, is_used[VALUES:])
    next_owners = np.arange(len(dimensions.arrays.dimensions))
    for owners in dimensions.free_owners_by_key().values():
        next_owners[owners] = np.roll(owners, 1)
    serials, first = np.zeros(dimensions.arrays.value_count, np.uint32), dimensions.arrays.next_serial
    native = dimensions.arrays.native
    end = dimensions.arrays.check(
        core.choose_erased_values(native, is_used[VALUES:], next_owners, first, serials)
    )
    if end == first:
        return dimensions
    parts = snapshot_after_erasure(dimensions.arrays, serials, partition, offset)
    # Reads that are under way keep the old object.
    return Dimensions.restore(parts, seed=dimensions.arrays.seed, file=dimensions.file)


def _may_have_free_values(dimensions: Dimensions) -> bool:
    return dimensions.arrays.value_count > 0 and bool(dimensions.arrays.dimensions[:, Dimension.ANY].any())


def _days_in_files(fold: Fold) -> Iterator[StateArrays]:
    """Yield the spilled day cells of the metrics with free dimensions. Raises FileDamagedError."""
    slots = sorted_distinct(np.flatnonzero(fold.dimensions.arrays.dimensions[:, Dimension.ANY]) // WIDTH)
    for slot in slots.tolist():
        yield from spilled_copies(fold, cell_groups.day_kind(slot))


def _combos_still_in_use(fold: Fold, erased: Erased) -> Mask:
    """Return a mask of the combinations used by accounts that aren't erased.

    The result is complete only for metrics with free dimensions.
    """
    has_combo = np.zeros(fold.dimensions.combo_count, np.bool_)
    for state in itertools.chain([fold.state.arrays], _days_in_files(fold)):
        count = int(state.counters[Counters.CELLS])
        for first in range(0, count, _CELLS_MAX):
            has_combo[
                combos_of_unerased_accounts(state.cells[first : min(first + _CELLS_MAX, count)], erased)
            ] = True
    return has_combo


def combos_of_unerased_accounts(rows: Ints, erased: Erased) -> Ints:
    """Return the combinations in the cells or file records of accounts that aren't erased."""
    combos = cell_groups.combos_of(rows)
    days = np.flatnonzero(cell_groups.has_combo(combos))
    found: Ints = combos[days[erased.offsets_of(rows[days, Cell.ACCOUNT].view(np.uint64)) < 0]]
    return found
