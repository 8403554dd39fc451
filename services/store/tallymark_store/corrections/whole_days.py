"""Reads the cost of whole days from day cells instead of raw events, where that is exact (ADR 35).

An event costs its value times its rate, or nothing if its value is negative. It draws at the earlier of its
event time and its append time. A day's cells are used only if they prove that none of this can make a
difference. The rows equal those from raw events, except that a row starts at the earliest time at which one
of its events could have drawn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tallymark_core.layouts import Floors
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.reads.account_totals import DayRow, day_rows
from tallymark_store.ledger.features.versions import Usage, UsageSlot, Versions

_AHEAD_NS: Final = limits.TIME_FUTURE_NS_MAX
REACH_NS: Final = 62 * DAY_NS  # cells are used only for this final stretch of a range
_RUNS_MAX: Final = 6  # runs of consecutive days; each gap between two runs costs a scan
_UNDECLARED: Final = 2  # `GroupValue.kind` of the group of all undeclared values

DayAmountFn = Callable[[Period, DayRow], int | None]  # returns None if the day needs its raw events


class WholeDay(NamedTuple):
    """The total amount of the events whose event time lies in one day."""

    day: Period
    first_ns: int  # a lower bound on the time at which the events drew on the feature
    last_ns: int  # when the last event drew on the feature
    amount: int


def whole_days(
    fold: Fold,
    account: int,
    slot: int,
    period: Period,
    dimensions: list[int],
    amount_of: DayAmountFn,
    end_at: Callable[[int], int],
) -> list[list[WholeDay]]:
    """Return the runs of consecutive days whose amounts the day cells give exactly.

    Args:
        fold: holds the cells.
        account: the account's number.
        slot: the metric's slot.
        period: the range of times at which the events draw.
        dimensions: the dimensions by which cells are grouped for `amount_of`.
        amount_of: computes the amount of one group of cells.
        end_at: returns the end of the usage interval that contains an instant.

    Raises:
        DamagedError: a cell file is damaged.
    """
    schemas, floors = fold.schemas, fold.state.floors
    kept_ns = floors.item(slot, Floors.DAYS) if slot < len(floors) else 0
    from_ns = max(period.start_ns + _AHEAD_NS, period.end_ns - REACH_NS, kept_ns)
    first, end = (
        schemas.day_of(slot, from_ns - 1)[1],
        schemas.day_of(slot, min(period.end_ns, TIME_END_NS - 1))[0],
    )
    by_day: defaultdict[int, list[DayRow]] = defaultdict(list)
    for row in day_rows(fold, account, slot, first, end, None, dimensions, per_day=True).rows:
        by_day[row.day_start_ns].append(row)
    runs: list[list[WholeDay]] = []
    for start_ns, rows in sorted(by_day.items()):
        day = Period(*schemas.day_of(slot, start_ns))
        amounts = [amount_of(day, row) for row in rows]
        times = [row.stats.last_event_at or 0 for row, amount in zip(rows, amounts, strict=True) if amount]
        if None not in amounts and day.end_ns <= end_at(start_ns - _AHEAD_NS):
            if not runs or runs[-1][-1].day.end_ns != start_ns:
                runs.append([])
            runs[-1].append(
                WholeDay(day, start_ns - _AHEAD_NS, max(times, default=0), sum(filter(None, amounts)))
            )
    return sorted(sorted(runs, key=len)[-_RUNS_MAX:], key=lambda run: run[0].first_ns)


def overage_amount(_day: Period, row: DayRow) -> int | None:
    """Return the sum of a day's overage events, or None if that needs the raw events.

    An event with the value 0 creates no usage row. If it is a cell's last, the row's last time is unknown.
    """
    stats = row.stats
    if stats.min == stats.max == 0:
        return 0
    return (int128.from_bytes(stats.sum) or None) if stats.last_value else None


class DayCosts:
    """A callable that computes, from a day cell, how much of a feature a slot's events used.

    Attributes:
        dimensions: the indexes of the dimensions that rates depend on.
    """

    def __init__(
        self, fold: Fold, versions: Versions, feature_index: int, slot: int, usage: UsageSlot
    ) -> None:
        self._versions, self._feature_index, self._usage = versions, feature_index, usage
        self._rated_values = versions.values_with_own_rates(usage.metric_uid)
        self.dimensions = [fold.dimensions.dimension(fold.schemas, slot, key) for key in self._rated_values]
        declared, (first, _) = fold.schemas.declared(slot), fold.schemas.offsets_of(slot)
        # By dimension, whether the cell of undeclared values may contain events that have their own rate.
        self._hides_rates = [
            any(declared[dimension].get(value, first + 1) > first for value in values)
            for dimension, values in zip(self.dimensions, self._rated_values.values(), strict=True)
        ]
        self._instants: Sequence[int] = versions.cost_change_points(usage.metric_uid)[0]
        # When recounts began. The cost of an event that was stored earlier depends on its offset, which cells
        # don't have.
        self._begun_ns = max(
            one.append_ns
            for own, one in versions.recount_starts.items()
            if own == feature_index or one.has_opening_balance
        )

    def __call__(self, day: Period, row: DayRow) -> int | None:
        """Return how much of the feature a cell's events used, or None if only the raw events can tell."""
        stats, first_ns = row.stats, day.start_ns - _AHEAD_NS
        if first_ns <= self._begun_ns or any(first_ns < one < day.end_ns for one in self._instants):
            return None
        if any(
            one.kind == _UNDECLARED and hides for one, hides in zip(row.group, self._hides_rates, strict=True)
        ):
            return None
        properties = {
            key: one.value for key, one in zip(self._rated_values, row.group, strict=True) if not one.kind
        }
        usage = self._usage
        unit = Usage(
            usage.metric_uid, usage.source, stats.last_offset, day.start_ns, day.start_ns, 1, properties
        )
        charge = self._versions.charge_of(unit)
        if charge is None or charge.feature_index != self._feature_index:
            return 0
        if not usage.has_values:
            return charge.cost * stats.count
        is_plain = (stats.min or 0) >= 0 and (stats.max or 0) * charge.cost <= limits.VALUE_MAX
        return charge.cost * int128.from_bytes(stats.sum) if is_plain and stats.last_value else None
