"""Reads from alert records which thresholds have fired in which period cells.

Raw events alone don't always show that. The leader checks the thresholds of time-weighted metrics by its
clock. A correction changes a total at an offset that isn't kept, and so changes which later events raise
alerts.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import Alert, Cell, Metric
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.alerts.reached_totals import ReachedTotals
from tallymark_store.fold.billing.correction_steps import packed
from tallymark_store.fold.metrics.billing_days import OWN_MONTH, BillingDays
from tallymark_store.fold.metrics.schemas import MONTHS_BILLED
from tallymark_store.fold.tables.cells import signed
from tallymark_store.partition.prepared import Ints
from tallymark_store.repair.raw_events import RawEvents

_LOW: Final = 0xFFFFFFFF
_FIRED_BITS: Final = 0xFFFF00FF  # of a period cell's last word; see `cells`


class PeriodCell(NamedTuple):
    """Identifies a period cell, with the values that the cell stores."""

    slot: int
    account: int
    start: int


# By cell and by the index of a threshold: the highest multiple of the threshold that has raised an alert.
Fired = dict[PeriodCell, dict[int, int]]


def alerts_known_from(fold: Fold, events: RawEvents) -> int:
    """Return an append time from which the fold has every alert record of its accounts.

    Retention deletes old alert records, and a move leaves them with the heir. Raises as `RawEvents.tables`.
    """
    known_ns = fold.rules.horizons.start_ns if fold.alerts.first else 0
    if ends := [one.end for one in fold.rules.predecessors if one.partition != fold.partition]:
        first = next(events.tables(ends[-1], fold.applied, ("offset", "append_time_ns")), None)
        moved_ns = TIME_END_NS if first is None else int(first.column("append_time_ns")[0].as_py()) + 1
        known_ns = max(known_ns, moved_ns)
    return known_ns


def alert_rows(fold: Fold, ranges: dict[int, tuple[int, int]]) -> Ints:
    """Return the alert records of the periods that start in a range of time, by slot. Raises DamagedError."""
    bounds = np.zeros((fold.schemas.count, 2), np.int64)
    for slot, times in ranges.items():
        bounds[slot] = times
    found = [np.empty((0, Alert.WORDS), np.int64)]
    for _, rows in fold.alerts.parts(fold.alerts.first, fold.alerts.count) if ranges else ():
        low, high = bounds[rows[:, Alert.METRIC] & _LOW].T
        starts = np.maximum(rows[:, Alert.PERIOD_START], 0)
        found.append(rows[(low <= starts) & (starts < high)])
    return np.concatenate(found)


def _with_cells(fold: Fold, alerts: Ints) -> Iterator[tuple[PeriodCell, list[int]]]:
    """Yield each alert record with its cell, which depends on the billing days at the record's offset."""
    billings = BillingDays(0)
    billings.use_rules(fold.rules)
    is_billed = (fold.schemas.arrays.slots[:, Metric.MONTHS] == MONTHS_BILLED).tolist()
    for row in alerts.tolist():
        slot, start = row[Alert.METRIC] & _LOW, row[Alert.PERIOD_START]
        if is_billed[slot] and fold.billings.count and row[Alert.OFFSET] > fold.rules.bills_offset:
            billings.follow(fold.billings, row[Alert.OFFSET])
            month = billings.months_of(row[Alert.ACCOUNT] % 2**64).cell_month(max(start, 0))
            if month is not None and (month.start_ns, month.end_ns) == (start, row[Alert.PERIOD_END]):
                start += OWN_MONTH
        yield PeriodCell(slot, row[Alert.ACCOUNT], start), row


def fired_by(fold: Fold, alerts: Ints) -> Fired:
    """Return what has fired according to these alert records, which are in log order."""
    fired: Fired = {}
    for cell, row in _with_cells(fold, alerts):
        multiple = (row[Alert.LAST_MULTIPLE_HI] << 64) + row[Alert.LAST_MULTIPLE_LO] % 2**64
        fired.setdefault(cell, {})[row[Alert.METRIC] >> 32] = multiple
    return fired


def reached_records(fold: Fold, alerts: Ints) -> list[tuple[int, ReachedTotals]]:
    """Return the THRESHOLDS records that raised the alerts of time-weighted metrics, each with its offset."""
    is_over_time = np.array(
        [fold.schemas.record(slot).schema.aggregation.is_over_time for slot in range(fold.schemas.count)],
        bool,
    )
    own = _with_cells(fold, alerts[is_over_time[alerts[:, Alert.METRIC] & _LOW]])
    records = []
    for offset, same in itertools.groupby(own, lambda one: one[1][Alert.OFFSET]):
        cells, rows = zip(*same, strict=True)
        totals = packed([[row[Alert.ACCOUNT], row[Alert.VALUE_LO], row[Alert.VALUE_HI]] for row in rows])
        uid, start = fold.schemas.record(cells[0].slot).uid, rows[0][Alert.PERIOD_START]
        records.append((offset, ReachedTotals(uid, max(start, 0), totals, is_own=cells[0].start != start)))
    return records


def set_fired(fold: Fold, row: int, multiples: dict[int, int]) -> None:
    """Overwrite the thresholds of the period cell in `row`, given the multiples that have fired."""
    cell = fold.state.cells.array[row]
    links = int(cell[Cell.LINKS]) & ~_FIRED_BITS
    thresholds = fold.schemas.record(int(cell[Cell.KEY]) & _LOW).schema.thresholds
    for index, threshold in enumerate(thresholds[: links >> 8 & 0xFF]):
        total = threshold.value
        if index in multiples:
            links |= 1 << (index if index < 8 else index + 8)
            total = min((multiples[index] + 1) * total, int128.MAX) if threshold.recurring else int128.MAX
        fold.state.rows.array[(links >> 32) - 1 + index] = [signed(word) for word in int128.to_words(total)]
    cell[Cell.LINKS] = links
