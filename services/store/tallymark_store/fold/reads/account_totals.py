"""Reads one account's totals from the cells."""

from __future__ import annotations

import ctypes
import itertools
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Merged
from tallymark_core.library import core
from tallymark_protocol.messages import GroupValue, Row, Stats
from tallymark_protocol.periods.timelines import Changes
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.reads.cell_stats import aggregation, moment_of, stats_of, stats_of_merged
from tallymark_store.fold.reads.day_cells import NO_SELECTION
from tallymark_store.fold.tables.cells import fired_thresholds

Ints = npt.NDArray[np.int64]

_WORD: Final = 2**64 - 1
_GROUPS_FIRST: Final = 64  # the result rows first allocated when day cells are merged; a power of two


class DayRow(NamedTuple):
    """The statistics of one group of dimension values, for one day if the read is per day."""

    group: list[GroupValue]
    stats: Stats
    day_start_ns: int = 0


class DayRows(NamedTuple):
    """The merged day cells of a range of days, in order of first appearance.

    `overflowed` lists the starts of the days with too many combinations for their cells. `rows` excludes
    those days, and the caller must count them from raw events.
    """

    rows: list[DayRow]
    overflowed: list[int]


# The output of `core.running_total`: the period's start and end, then the cell's fields from `Cell.COUNT` on.
_TotalWords: Final = ctypes.c_int64 * (2 + Cell.LINKS + 1 - Cell.COUNT)

_CellWords: Final = ctypes.c_int64 * (Cell.LINKS + 1 - Cell.COUNT)
_CELL: Final = struct.Struct(f"{Cell.LINKS + 1 - Cell.COUNT}q")  # unpacks `_CellWords` faster than ctypes


def period_stats(fold: Fold, account: int, slot: int, time_ns: int) -> tuple[Stats | None, int, int]:
    """Return the total of the billing period that contains `time_ns`, and the period's start and end."""
    found = _TotalWords()  # allocated per call, because threads also read totals
    has_cell = core.running_total(
        fold.state.arrays.native.address, fold.schemas.arrays.native.address, slot, account, time_ns, found
    )
    start, end, *words = found
    if has_cell:
        fired = words[-1] and fired_thresholds(words[-1])
        return stats_of(aggregation(fold.schemas, slot), words[:-1], fired), start, end
    return period_cell_stats(fold, account, slot, start) if fold.state.spilled.files else None, start, end


def month_stats(fold: Fold, account: int, slot: int, start_ns: int) -> Stats | None:
    """Return the statistics of an account's billing month, or None without a cell. Raises DamagedError."""
    return period_cell_stats(fold, account, slot, start_ns + OWN_MONTH)


def period_cell_stats(fold: Fold, account: int, slot: int, start: int) -> Stats | None:
    """Return the statistics of the period cell with this stored start, or None. Raises DamagedError."""
    found = _CellWords()
    state = fold.state.arrays.native.address
    status = core.period_cell(state, slot, account, start, found)
    if status < 0:
        raise fold.state.spilled.damaged()
    if not status:
        return None
    *words, links = _CELL.unpack(found)
    return stats_of(aggregation(fold.schemas, slot), words, links and fired_thresholds(links))


def level_of(fold: Fold, account: int, slot: int) -> tuple[int, int]:
    """Return the sum in an account's level cell, and an upper bound for the times of its changes.

    Without a level cell, return (0, -1).
    """
    found = _CellWords()
    if core.period_cell(fold.state.arrays.native.address, slot, account, LEVEL_START, found) <= 0:
        return 0, -1
    _, lo, hi, _, _, _, last_ns, _, _ = _CELL.unpack(found)
    return hi << 64 | lo & _WORD, last_ns


class RunningAmount(NamedTuple):
    """An account's amount over time in one billing period, as read from the cells."""

    start_ns: int
    end_ns: int
    opening: int  # the amount at the period's start
    changes: Changes  # the changes with an event time in the period
    last_ns: int  # the time of the latest change
    alert_flags: int
    earlier_events: int  # the number of the changes that make up `opening`


_AmountWords: Final = ctypes.c_int64 * (5 + Cell.LINKS + 1 - Cell.COUNT)


def running_amount(fold: Fold, account: int, slot: int, time_ns: int, *, carries_over: bool) -> RunningAmount:
    """Return an account's amount in the billing period that contains `time_ns`. Raises DamagedError."""
    found = _AmountWords()
    state, schemas = fold.state.arrays.native.address, fold.schemas.arrays.native.address
    if not core.read_time_weighted_period(state, schemas, slot, account, time_ns, carries_over, found):
        raise fold.state.spilled.damaged()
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

    Both bounds are starts of days in the metric's zone. `selection` comes from `Dimensions.selection`.
    `group_by` has the indexes of the dimensions, in the order in which each row lists their values.
    COUNT_UNIQUE has no day cells. With `LEVEL_START` for both bounds, the level cells are merged.
    """
    agg = aggregation(fold.schemas, slot)
    assert not agg.counts_distinct, "sets have no day cells"
    starts, dimensions = (day_start_from, day_start_to), group_by or []
    merged = merged_days(fold, account, slot, starts, selection, dimensions, per_day=per_day)
    has_overflowed = merged[:, Merged.COMBINATION] < 0
    overflowed, merged = merged[has_overflowed, Merged.DAY].tolist(), merged[~has_overflowed]
    groups = fold.dimensions.groups(merged[:, Merged.COMBINATION], dimensions)
    return DayRows(
        list(map(DayRow, groups, stats_of_merged(agg, merged), merged[:, Merged.DAY].tolist(), strict=True)),
        overflowed,
    )


def group_rows(
    fold: Fold, account: int, slot: int, starts: tuple[int, int], group_by: list[int]
) -> list[Row] | None:
    """Like `day_rows`, but return unordered `Row`s, or None if any day has overflowed.

    Raises DamagedError.
    """
    merged = merged_days(fold, account, slot, starts, None, group_by, per_day=False)
    combos = merged[:, Merged.COMBINATION]
    if -1 in combos.tolist():
        return None
    stats = stats_of_merged(aggregation(fold.schemas, slot), merged)
    return list(map(Row, stats, itertools.repeat(0), fold.dimensions.groups(combos, group_by)))


def merged_days(
    fold: Fold,
    account: int,
    slot: int,
    starts: tuple[int, int],
    selection: Ints | None,
    group_by: Sequence[int],
    *,
    per_day: bool,
) -> Ints:
    """Merge day cells as `day_rows` does, and return rows of `layouts.Merged`. Raises DamagedError."""
    wanted, dimensions = NO_SELECTION if selection is None else selection, np.array(group_by, np.int64)
    capacity = _GROUPS_FIRST
    while True:
        groups, merged = np.empty(2 * capacity, np.int64), np.empty((capacity, Merged.WORDS), np.int64)
        count = core.merge_days(
            fold.state.arrays.native, fold.schemas.arrays.native, fold.dimensions.arrays.native,
            account, slot,
            *starts, wanted, len(wanted), dimensions, len(dimensions), per_day, groups, merged, capacity,
        )  # fmt: skip
        if count < 0:
            raise fold.damage_of(count)
        if count <= capacity:
            return merged[:count]
        capacity *= 8
