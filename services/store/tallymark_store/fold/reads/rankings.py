"""Ranks all accounts by their totals."""

from __future__ import annotations

import operator

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell
from tallymark_core.library import core
from tallymark_protocol.messages import Stats
from tallymark_store.fold.files.cell_groups import period_kind
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.reads.cell_stats import aggregation, cell_stats
from tallymark_store.fold.reads.day_cells import memory_and_spilled

Ints = npt.NDArray[np.int64]


def top_period(fold: Fold, slot: int, period_start: int, n: int) -> list[tuple[int, Stats]]:
    """Return the n accounts with the largest total in the billing period that begins at `period_start`.

    The largest comes first, and equal totals are in the order of the account ids.
    """
    agg = aggregation(fold.schemas, slot)
    heap: Ints = np.empty(max(n, 0), dtype=np.int64)
    ranked = []
    for state in memory_and_spilled(fold, period_kind(slot), period_start, period_start + 1):
        agg_type = int(fold.schemas.agg_types[slot])
        count = core.rank_period_cells(state.native, slot, period_start, agg_type, heap, len(heap))
        for cell in state.cells[heap[:count]]:
            stats = cell_stats(fold.schemas, slot, cell)
            value = stats.total(agg)
            assert value is not None, "a cell has events"
            ranked.append((-value, int(cell[Cell.ACCOUNT]) & (2**64 - 1), stats))
    ranked.sort(key=operator.itemgetter(0, 1))
    return [(account, stats) for _, account, stats in ranked[:n]]
