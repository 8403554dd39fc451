"""Finds the accounts that have usage in a range of time, from period cells and level cells."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Counters
from tallymark_core.library import core
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.files.cell_groups import period_kind
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.level_cells import has_levels
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.metrics.schemas import period_bounds
from tallymark_store.fold.spilled_copies import AccountRange, spilled_copies
from tallymark_store.fold.tables.state_arrays import StateArrays

Accounts = npt.NDArray[np.uint64]

# A start time that is below every period's start, but above the negative stored starts of billing months.
_FIRST_START: Final = OWN_MONTH // 2


def active_accounts(
    fold: Fold, slots: Collection[int], start_ns: int, end_ns: int, after: int = -1, count: int | None = None
) -> Accounts:
    """Return the sorted accounts above `after` that have an event or an amount in a time range.

    The result may include further accounts. With `count` it has only the lowest ones, and files are read only
    that far. This scans every cell in memory, so run it in a thread. Raises DamagedError.
    """
    schemas, start_ns = fold.schemas, max(start_ns, 0)
    firsts, calendars = np.full(schemas.count, TIME_END_NS, np.int64), schemas.with_own_cache()
    slots = sorted({*slots, *(part.slot for slot in slots for part in schemas.parts_of(slot))})
    for slot in slots:
        needs_all = schemas.record(slot).schema.carries_over and not has_levels(fold, slot)
        firsts[slot] = _FIRST_START if needs_all else period_bounds(calendars, slot, start_ns)[0]

    wanted = AccountRange(after + 1)

    def states() -> Iterator[StateArrays]:
        yield fold.state.arrays
        for slot in slots:
            yield from spilled_copies(fold, period_kind(slot), firsts.item(slot), end_ns, wanted)

    found = [np.zeros(0, np.uint64)]
    for state in states() if wanted.first <= wanted.last else ():
        own = np.empty(int(state.counters[Counters.CELLS]), np.uint64)
        length = core.scan_accounts(
            state.native, schemas.arrays.native, firsts, start_ns, end_ns, wanted.first, own, len(own)
        )
        found.append(own[:length])
        if count is not None:
            found = [sorted_distinct(*found)[:count]]
            if len(found[0]) == count:
                wanted.last = found[0].item(-1)
    return sorted_distinct(*found)
