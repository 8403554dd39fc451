"""Erases accounts in a fold: replaces the values of free dimensions that only erased accounts used.

A free dimension declares no values, so the fold keeps every string that events supply. Cells refer to these
strings by number, so the cells don't change, in memory or in files. A string that another account used under
the same key is kept, because it is that account's data.

A metric and its parts number their values independently. A string is therefore kept or replaced in all
metrics at once, with the same replacement everywhere, so that a voided event is still subtracted from its
group.

Finding the kept strings reads the day cells of all months, so a running store scans in a thread while the
fold pauses.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Counters, Dimension, DimensionCounters, DimensionValue
from tallymark_protocol import limits
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.erased_accounts import ERASED_TEXT, Erased, Ints
from tallymark_store.fold.files import cell_groups
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.metrics.dimensions import C_CODES, VALUES, WIDTH, Dimensions
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.state import HELD
from tallymark_store.wal.errors import DamagedError, WouldWaitError

REPLACED: Final = -1  # in the column `DimensionValue.SINCE`: the value's text is a placeholder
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
        DamagedError: a cell file is damaged; the fold is unchanged.
        WouldScanError: only without `may_wait`; the fold is unchanged. Call again after the error's `wait`.
    """
    assert not fold.state.held, HELD
    erased = fold.erased.plus(accounts, offset)

    def scan() -> None:
        try:
            fold.erasure_result = without_erased_values(
                fold.dimensions, fold.partition, lambda: _combos_still_in_use(fold, erased)
            )
        except DamagedError as error:
            fold.erasure_result = error

    if fold.erasure_result is None:
        if not may_wait and _unerased_free_value_mask(fold.dimensions).any():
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
        fold.amounts_end = dict.fromkeys(accounts, append_ns + limits.TIME_FUTURE_NS_MAX + 1) | {
            **fold.amounts_end
        }
    fold.corrections.erase(set(accounts))
    fold.adjustments.erase(accounts)
    fold.bills.erase(set(accounts))


def check_files_for_erasure(fold: Fold) -> None:
    """Read the cell files that the next erasure will scan, in a thread. Raises FileDamagedError."""
    if _unerased_free_value_mask(fold.dimensions).any():
        _combos_still_in_use(fold, fold.erased)


def without_erased_values(
    dimensions: Dimensions, partition: int, kept_combos: Callable[[], Ints]
) -> Dimensions:
    """Return the dimensions with placeholders for the free dimensions' values that only erased accounts use.

    `kept_combos` returns the combinations used by accounts that aren't erased. It is called only if there are
    free values.
    """
    arrays = dimensions.arrays
    values = arrays.values[: int(dimensions.counters[DimensionCounters.VALUES])]
    is_free = _unerased_free_value_mask(dimensions)
    if not is_free.any():
        return dimensions
    is_used = np.zeros(VALUES + len(values), np.bool_)
    is_used[arrays.combos[kept_combos(), C_CODES:]] = True
    is_used = is_used[VALUES:]
    owners: defaultdict[bytes, list[int]] = defaultdict(list)  # the rows of the free dimensions, by key
    keys = [arrays.pool[start:end].tobytes() for start, end, _ in arrays.dimensions.tolist()]
    for owner in np.flatnonzero(arrays.dimensions[:, Dimension.ANY]).tolist():
        owners[keys[owner]].append(owner)

    def numbers_of(text: bytes, owner: int) -> list[int]:
        found = (dimensions.number_of(text, other) for other in owners[keys[owner]])
        return [number for number in found if number >= 0]

    replacements: dict[int, bytes] = {}
    for number in np.flatnonzero(is_free & ~is_used).tolist():
        owner, start, end, _ = values[number].tolist()
        equal = [] if number in replacements else numbers_of(arrays.pool[start:end].tobytes(), owner)
        if equal and not is_used[equal].any():
            text = f"{ERASED_TEXT}.{partition}.{number}".encode()
            while numbers_of(text, owner):  # an event happens to use the placeholder as its value
                text += b"+"
            replacements |= dict.fromkeys(equal, text)
    return _replace_value_texts(dimensions, replacements) if replacements else dimensions


def _unerased_free_value_mask(dimensions: Dimensions) -> npt.NDArray[np.bool_]:
    """Return a mask of the values of free dimensions that aren't replaced yet."""
    arrays = dimensions.arrays
    values = arrays.values[: int(dimensions.counters[DimensionCounters.VALUES])]
    is_free: npt.NDArray[np.bool_] = arrays.dimensions[values[:, DimensionValue.OWNER], Dimension.ANY] != 0
    is_free &= values[:, DimensionValue.SINCE] != REPLACED
    return is_free


def _combos_still_in_use(fold: Fold, erased: Erased) -> Ints:
    """Return the combinations used by accounts that aren't erased.

    The result is complete only for metrics with free dimensions.
    """
    slots = sorted_distinct(np.flatnonzero(fold.dimensions.arrays.dimensions[:, Dimension.ANY]) // WIDTH)
    days_in_files = (spilled_copies(fold, cell_groups.day_kind(slot)) for slot in slots.tolist())
    has_combo = np.zeros(fold.dimensions.combo_count, np.bool_)
    for state in itertools.chain([fold.state.arrays], *days_in_files):
        count = int(state.counters[Counters.CELLS])
        for first in range(0, count, _CELLS_MAX):
            has_combo[
                combos_of_unerased_accounts(state.cells[first : min(first + _CELLS_MAX, count)], erased)
            ] = True
    return np.flatnonzero(has_combo)


def combos_of_unerased_accounts(rows: Ints, erased: Erased) -> Ints:
    """Return the combinations in the cells or file records of accounts that aren't erased."""
    combos = cell_groups.combos_of(rows)
    days = np.flatnonzero(cell_groups.has_combo(combos))
    found: Ints = combos[days[erased.offsets_of(rows[days, Cell.ACCOUNT].view(np.uint64)) < 0]]
    return found


def _replace_value_texts(dimensions: Dimensions, texts: dict[int, bytes]) -> Dimensions:
    """Return a copy of the dimensions in which the values numbered in `texts` have these texts.

    Reads that are under way keep the old object.
    """
    parts = dimensions.snapshot()
    values, pool = parts["dimension_values"], parts["dimension_pool"]
    end = len(pool)
    for number, text in texts.items():
        row = values[number]
        pool[row[DimensionValue.START] : row[DimensionValue.END]] = 0
        row[DimensionValue.START], row[DimensionValue.END] = end, end + len(text)
        row[DimensionValue.SINCE] = REPLACED
        end += len(text)
    parts["dimension_pool"] = np.concatenate((pool, np.frombuffer(b"".join(texts.values()), np.uint8)))
    return Dimensions.restore(parts, seed=dimensions.arrays.seed)
