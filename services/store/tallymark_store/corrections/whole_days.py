"""Reads the amounts of whole days from day cells instead of raw events, where that is exact (ADR 35).

The usage rows equal those from raw events, except that a row starts at the earliest time at which one of its
events could have drawn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import Cost
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.reads.account_totals import day_rows
from tallymark_store.queries.daily_costs import DailyCosts, days_kept_ns

_AHEAD_NS: Final = limits.TIME_FUTURE_NS_MAX
REACH_NS: Final = 62 * DAY_NS  # cells are used only for this final stretch of a range
_RUNS_MAX: Final = 6  # runs of consecutive days; each gap between two runs costs a scan

ExactDay = tuple[int, int, int]  # its start, the time of its last event, and its amount
# Yields in order the exact days of an account and a slot that start in a range.
DayReader = Callable[[int, int, int, int], Iterator[ExactDay]]


class WholeDay(NamedTuple):
    """The total amount of the events whose event time lies in one day."""

    day: Period
    first_ns: int  # a lower bound on the time at which the events drew on the feature
    last_ns: int  # when the last event drew on the feature
    amount: int


def whole_days(
    fold: Fold, account: int, slot: int, period: Period, read: DayReader, end_at: Callable[[int], int]
) -> list[list[WholeDay]]:
    """Return the runs of consecutive days whose amounts the day cells give exactly.

    Args:
        fold: holds the cells.
        account: the account's number.
        slot: the metric's slot.
        period: the range of times at which the events draw.
        read: reads the days.
        end_at: returns the end of the usage interval that contains an instant.

    Raises:
        DamagedError: a cell file is damaged.
    """
    schemas = fold.schemas
    from_ns = max(period.start_ns + _AHEAD_NS, period.end_ns - REACH_NS, days_kept_ns(fold, slot))
    first, end = (
        schemas.day_of(slot, from_ns - 1)[1],
        schemas.day_of(slot, min(period.end_ns, TIME_END_NS - 1))[0],
    )
    runs: list[list[WholeDay]] = []
    for start_ns, last_ns, amount in read(account, slot, first, end):
        day = Period(*schemas.day_of(slot, start_ns))
        if day.end_ns <= end_at(start_ns - _AHEAD_NS):
            if not runs or runs[-1][-1].day.end_ns != start_ns:
                runs.append([])
            runs[-1].append(WholeDay(day, start_ns - _AHEAD_NS, last_ns, amount))
    return sorted(sorted(runs, key=len)[-_RUNS_MAX:], key=lambda run: run[0].first_ns)


def overage_days(fold: Fold, account: int, slot: int, first_ns: int, end_ns: int) -> Iterator[ExactDay]:
    """Yield the sums of each day's overage events.

    An event with the value 0 creates no usage row. If it is a day's last, the row's last time is unknown.
    """
    for _, stats, start_ns in day_rows(fold, account, slot, first_ns, end_ns, per_day=True).rows:
        amount = int128.from_bytes(stats.sum)
        if stats.min == stats.max == 0 or (amount and stats.last_value):
            yield start_ns, stats.last_event_at or 0, amount


def cost_days(
    costs: DailyCosts, begun_ns: int, account: int, slot: int, first_ns: int, end_ns: int
) -> Iterator[ExactDay]:
    """Yield the costs of the days after `begun_ns`, when the feature's recounts began.

    Whether a usage row has an event that was stored earlier depends on its offset, which cells don't have.
    """
    first_ns = max(first_ns, max(begun_ns, costs.legacy_ns) + _AHEAD_NS + 1)
    for rows in costs.of_account(account, slot, first_ns, end_ns):
        for day in np.split(rows, np.flatnonzero(np.diff(rows[:, Cost.FIRST_NS])) + 1):
            if len(day) and not day[0, Cost.FLAGS]:
                yield day.item(0, Cost.FIRST_NS), day.item(0, Cost.LAST_NS), sum(day[:, Cost.AMOUNT].tolist())
