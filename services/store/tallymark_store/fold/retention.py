"""Deletes a fold's data before the retention horizons (ADR 52).

Every replica deletes at the offset of a `DeleteMonths` record, and removes the data from its files later. The
offsets of events excluded by corrections are kept, because the archive may keep those events for longer.
"""

from __future__ import annotations

import numpy as np

from tallymark_core.layouts import Cell
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.horizons import Horizons
from tallymark_store.fold.billing.bills import Bills
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.state import FoldState
from tallymark_store.fold.tables.cells import FREE


def cutoffs_of(horizons: Horizons, schemas: SchemaTable) -> dict[int, tuple[int, int]]:
    """Return each slot's cutoff times: days and periods that end by these times are deleted."""
    found = {slot: schemas.record(slot).schema for slot in range(schemas.count)}
    return {slot: (horizons.days_ns(schema), horizons.periods_ns(schema)) for slot, schema in found.items()}


def used_months(state: FoldState) -> list[int]:
    """Return the UTC months in which a day or a period of some metric begins.

    It reads all cells in memory, and no file.
    """
    cells = state.cells.array[: state.cell_rows]
    starts = cells[cells[:, Cell.KEY] != FREE, Cell.START]
    keys = np.flatnonzero(np.bincount(cell_months.keys_of(np.zeros_like(starts), starts))).tolist()
    firsts = {cell_months.decode_month_key(key)[1] for key in (*keys, *state.spilled.by_month())}
    return sorted(month_number(first) for first in firsts if first > 0)


def drop_closings(bills: Bills, month: int) -> None:
    """Drop the closings of all months before `month`."""
    bills.closed.closings = {one: own for one, own in bills.closed.closings.items() if one >= month}


def drop_corrections(corrections: Corrections, schemas: SchemaTable, horizons: Horizons) -> None:
    """Drop the corrections whose events, creation and revert all lie before the horizon."""

    def kept_ns(uid: int) -> int:
        slot = schemas.slot_of_uid(uid)
        return horizons.start_ns if slot < 0 else horizons.periods_ns(schemas.record(slot).schema)

    corrections.by_name = {
        key: one
        for key, one in corrections.by_name.items()
        if max(one.created_ns, one.reverted_ns, *one.times or ()) >= min(map(kept_ns, (one.uid, *one.uids)))
    }
