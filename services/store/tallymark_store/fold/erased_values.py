"""Erases accounts in a fold by replacing the values of free dimensions that only erased accounts used.

A free dimension declares no values, so the fold keeps every string that events supply. Cells refer to these strings by number, so
the cells don't change, in memory or in files. A string that another account used under the same key is kept, because it is that
account's data.

A metric and its parts number their values independently. A string is therefore kept or replaced in all metrics at once, with the
same replacement everywhere, so that a voided event is still subtracted from its group.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

import numpy as np

from tallymark_core.layouts import Cell, Counters, Dimension, DimensionCounters, DimensionValue
from tallymark_protocol import limits
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import units
from tallymark_store.fold.day_cells import everywhere
from tallymark_store.fold.dimensions import C_CODES, VALUES, Dimensions
from tallymark_store.fold.erased import ERASED_TEXT, Erased, Ints
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.spilled_copies import ALL_DAYS
from tallymark_store.fold.state import HELD

REPLACED: Final = -1  # as the first offset of a value: its text is a replacement
_CELLS_MAX: Final = 1 << 20  # that are looked at in one step


def erase(fold: Fold, accounts: Collection[int], offset: int, append_ns: int) -> None:
    """Apply the record at `offset`, which erases accounts.

    Raises:
        DamagedError: a file of cells is damaged; the fold is unchanged.
    """
    assert not fold.state.held, HELD
    erased = fold.erased.plus(accounts, offset)
    fold.dimensions = without_erased_values(
        fold.dimensions, fold.partition, lambda: _kept_combos(fold, erased)
    )
    fold.erased = fold.month_records.erased = erased
    if fold.changes_from_ns < TIME_END_NS:
        # No change could take an amount away any more. The account's last change may be timed ahead.
        fold.amounts_end = dict.fromkeys(accounts, append_ns + limits.TIME_FUTURE_NS_MAX + 1) | {
            **fold.amounts_end
        }
    fold.corrections.erase(set(accounts))
    fold.adjustments.erase(accounts)
    fold.bills.erase(set(accounts))


def without_erased_values(
    dimensions: Dimensions, partition: int, kept_combos: Callable[[], Ints]
) -> Dimensions:
    """Return dimensions in which the free values have other texts, but for the values of some combinations.

    `kept_combos` returns the combinations that accounts have used which aren't erased. It is called only where there are free values.
    """
    arrays = dimensions.arrays
    values = arrays.values[: int(dimensions.counters[DimensionCounters.VALUES])]
    is_free = arrays.dimensions[values[:, DimensionValue.OWNER], Dimension.ANY] != 0
    is_free &= values[:, DimensionValue.SINCE] != REPLACED
    if not is_free.any():
        return dimensions
    is_used = np.zeros(VALUES + len(values), np.bool_)
    is_used[arrays.combos[kept_combos(), C_CODES:]] = True
    is_used = is_used[VALUES:]
    owners: defaultdict[bytes, list[int]] = defaultdict(list)  # the free dimensions, by their keys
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
            while numbers_of(text, owner):  # an event has brought this very text
                text += b"+"
            replacements |= dict.fromkeys(equal, text)
    return _with_texts(dimensions, replacements) if replacements else dimensions


def _kept_combos(fold: Fold, erased: Erased) -> Ints:
    """Return the combinations in all of a fold's cells of accounts that aren't erased."""
    has_combo = np.zeros(fold.dimensions.combo_count, np.bool_)
    for state in everywhere(fold, ALL_DAYS, -(2**63), 2**63 - 1):
        count = int(state.counters[Counters.CELLS])
        for first in range(0, count, _CELLS_MAX):
            has_combo[combos_of_others(state.cells[first : min(first + _CELLS_MAX, count)], erased)] = True
    return np.flatnonzero(has_combo)


def combos_of_others(rows: Ints, erased: Erased) -> Ints:
    """Return the combinations in those cells or records whose accounts aren't erased."""
    combos = units.combos_of(rows)
    days = np.flatnonzero(units.has_combo(combos))
    found: Ints = combos[days[erased.offsets_of(rows[days, Cell.ACCOUNT].view(np.uint64)) < 0]]
    return found


def _with_texts(dimensions: Dimensions, texts: dict[int, bytes]) -> Dimensions:
    """Return dimensions in which some values have other texts. Reads that are under way keep the old object."""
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
