"""Reads one account's totals from the cells."""

from __future__ import annotations

import ctypes
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Merged
from tallymark_core.library import core
from tallymark_protocol.messages import GroupValue, Stats
from tallymark_protocol.periods.timelines import Changes
from tallymark_store.fold.billings import OWN_MONTH
from tallymark_store.fold.cell_stats import aggregation, cell_stats, group_table, moment_of, stats_of
from tallymark_store.fold.cells import fired_thresholds, signed
from tallymark_store.fold.day_cells import NO_SELECTION, scan_days
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.spilled_copies import copies_of
from tallymark_store.fold.state_arrays import StateArrays

Ints = npt.NDArray[np.int64]

_WORD: Final = 2**64 - 1


class DayRow(NamedTuple):
    """The statistics of one group, and of one day if days are kept apart."""

    group: list[GroupValue]
    stats: Stats
    day_start_ns: int = 0


class DayRows(NamedTuple):
    """What the day cells hold for a range of days: rows in order of first appearance, and the days to recount.

    `overflowed` lists the starts of days whose cells are incomplete; `rows` has nothing of them.
    """

    rows: list[DayRow]
    overflowed: list[int]


# What the core says of a running total: the period, and the words of the cell without its name.
_TotalWords: Final = ctypes.c_int64 * (2 + Cell.LINKS + 1 - Cell.COUNT)

_CellWords: Final = ctypes.c_int64 * (Cell.LINKS + 1 - Cell.COUNT)


def period_stats(fold: Fold, account: int, slot: int, time_ns: int) -> tuple[Stats | None, int, int]:
    """Return the running total of the billing period that contains `time_ns`, and that period's [start, end)."""
    found = _TotalWords()  # one for each call, because threads read totals, too
    has_cell = core.running_total(
        fold.state.arrays.native.address, fold.schemas.arrays.native.address, slot, account, time_ns, found
    )
    start, end, *words = found
    if has_cell:
        fired = words[-1] and fired_thresholds(words[-1])
        return stats_of(aggregation(fold.schemas, slot), words[:-1], fired), start, end
    copy = copies_of(fold, 2 * slot + 1, signed(account), np.array([start]), 16, is_whole=False)
    return (None if copy is None else cell_stats(fold.schemas, slot, copy.cells[0])), start, end


def month_stats(fold: Fold, account: int, slot: int, start_ns: int) -> Stats | None:
    """Return the cell of an account's own month; None where there is none. Raises DamagedError."""
    return period_cell_stats(fold, account, slot, start_ns + OWN_MONTH)


def period_cell_stats(fold: Fold, account: int, slot: int, start: int) -> Stats | None:
    """Return a period's cell, given the start that it has; None where there is none. Raises DamagedError."""
    found = _CellWords()
    state = fold.state.arrays.native.address
    status = core.period_cell(state, slot, account, start, found)
    if status < 0:
        raise fold.state.spilled.damaged(-1)
    if not status:
        return None
    *words, links = found[:]
    return stats_of(aggregation(fold.schemas, slot), words, links and fired_thresholds(links))


class RunningAmount(NamedTuple):
    """What cells have of an account's amount in a billing period."""

    start_ns: int
    end_ns: int
    opening: int  # the amount at the period's start
    changes: Changes  # that are timed in the period
    last_ns: int  # the time of the latest change
    alert_flags: int
    earlier_events: int  # the number of the changes that make up `opening`


_AmountWords: Final = ctypes.c_int64 * (5 + Cell.LINKS + 1 - Cell.COUNT)


def running_amount(fold: Fold, account: int, slot: int, time_ns: int, *, carries_over: bool) -> RunningAmount:
    """Return an account's amount in the billing period that contains `time_ns`. Raises DamagedError."""
    found = _AmountWords()
    state, schemas = fold.state.arrays.native.address, fold.schemas.arrays.native.address
    if not core.running_amount(state, schemas, slot, account, time_ns, carries_over, found):
        raise fold.state.spilled.damaged(-1)
    start, end, opening_lo, opening_hi, earlier, count, lo, hi, first, second, third, last_ns, _, links = (
        found[:]
    )
    changes = Changes(count, hi << 64 | lo & _WORD, moment_of(first, second, third))
    opening = opening_hi << 64 | opening_lo & _WORD
    return RunningAmount(start, end, opening, changes, last_ns, links and fired_thresholds(links), earlier)


def day_rows(
    fold: Fold,
    account: int,
    slot: int,
    day_start_from: int,
    day_start_to: int,
    selection: Ints | None = None,
    group_by: list[int] | None = None,
    *,
    per_day: bool = False,
) -> DayRows:
    """Merge the day cells of the days that begin in [day_start_from, day_start_to).

    Both bounds are starts of days of the metric's zone. `selection` comes from `Dimensions.selection`, `group_by` has positions
    of dimensions in the order of the rows' groups. COUNT_UNIQUE has no day cells.
    """
    counted = aggregation(fold.schemas, slot)
    assert not counted.counts_distinct, "sets have no day cells"
    combos = fold.dimensions.arrays.combos
    wanted = NO_SELECTION if selection is None else selection
    room, days = 256, 64
    while True:
        found = np.empty(room, dtype=np.int64)
        overflowed = np.empty(days, dtype=np.int64)
        counts = np.empty(2, dtype=np.int64)
        core.collect_days(
            fold.state.arrays.native, fold.schemas.arrays.native, combos, account, slot, day_start_from, day_start_to,
            wanted, len(wanted), found, room, overflowed, days, counts,
        )  # fmt: skip
        n, n_overflowed = counts.tolist()
        if n <= room and n_overflowed <= days:
            break
        room, days = max(n, room), max(n_overflowed, days)
    state = fold.state.arrays
    bad_days = overflowed[:n_overflowed].tolist()
    if fold.state.spilled.files:
        state, found, bad_days = _with_spilled_days(
            fold, signed(account), slot, day_start_from, day_start_to, wanted, found[:n], bad_days
        )
        n = len(found)
    if n == 0:
        return DayRows([], bad_days)
    dimensions = np.array(group_by or [], dtype=np.int64)
    merged = np.empty((n, Merged.WORDS), dtype=np.int64)
    groups = group_table(n)
    count = core.merge_days(
        state.native,
        combos,
        found,
        n,
        dimensions,
        len(dimensions),
        per_day,
        counted.is_over_time,
        groups,
        len(groups),
        merged,
    )
    rows = []
    for row in merged[:count].tolist():
        combo = int(state.cells[row[Merged.ROW], Cell.KEY]) >> 32
        group = fold.dimensions.group(combo, group_by) if group_by else []
        rows.append(DayRow(group, stats_of(counted, row[Merged.COUNT :]), row[Merged.DAY]))
    return DayRows(rows, bad_days)


def _with_spilled_days(
    fold: Fold,
    account: int,
    slot: int,
    first: int,
    end: int,
    selection: Ints,
    found: Ints,
    overflowed: list[int],
) -> tuple[StateArrays, Ints, list[int]]:
    """Return in one array the cells that `collect_days` found in memory and the same days' cells from files."""
    copy = copies_of(fold, 2 * slot, account, fold.schemas.day_starts(slot, first, end), 128)
    if copy is None:
        return fold.state.arrays, found, overflowed
    rows = scan_days(fold, copy, slot, first, end, selection)
    bad = sorted({int(copy.cells[-1 - row, Cell.START]) for row in rows if row < 0})
    cells = copy.cells[rows[rows >= 0]]
    if bad:
        cells = cells[~np.isin(cells[:, Cell.START], bad)]
    cells = np.concatenate([fold.state.arrays.cells[found], cells])
    cells = cells[np.argsort(cells[:, Cell.START], kind="stable")]
    return fold.state.arrays.replace(cells=cells), np.arange(len(cells)), sorted([*overflowed, *bad])
