"""The aggregation types: how each reduces a metric's events to a total, and the traits of each.

Code that depends on a metric's aggregation reads the traits from `Aggregation`, and never keeps its own list
of types. To add an aggregation, add a member to `AggType` and a case to `aggregation_of` and
`Aggregation.total`; `make check` reports what is missing.
"""

from __future__ import annotations

import enum
import functools
from typing import Final, Literal, NamedTuple, get_args

from tallymark_protocol.arithmetic.quotients import QUOTIENT_DECIMALS, Held, quotient


class AggType(enum.IntEnum):
    """How a metric aggregates its events into a total."""

    COUNT = 0  # the number of events; values are ignored
    SUM = 1  # the sum of the values
    MAX = 2  # the largest value
    LATEST = 3  # the value with the latest event time; on a tie, the event that was stored last
    COUNT_UNIQUE = 4  # the number of distinct values
    MIN = 5  # the smallest value
    AVERAGE = 6  # the mean of the values
    TIME_SUM = 7  # events change a level; the total is level times time, such as gigabyte-hours
    TIME_AVERAGE = 8  # events change a level; the total is the level's time-weighted average


AggregationName = Literal[
    "count", "sum", "max", "latest", "count_unique", "min", "average", "time_sum", "time_average"
]
AGGREGATION_NAMES: Final[tuple[AggregationName, ...]] = get_args(AggregationName)
FIRST_AGGREGATIONS: Final = 5  # so many aggregations are known to every release


class Aggregation(NamedTuple):
    """The traits that distinguish an aggregation from the others."""

    name: AggregationName  # for people, and in JSON
    has_values: bool = True  # an event's value counts, and isn't ignored
    # Values, thresholds and totals are amounts in the metric's units, with its `decimals`.
    has_units: bool = True
    adds_up: bool = False  # a total is the sum of its events, so totals of parts, accounts and days add up
    counts_distinct: bool = False  # the statistics have a set of values, and no sum
    needs_order: bool = False  # the total depends on the order of the events
    is_over_time: bool = False  # an event is a change of an amount, which counts for as long as it holds
    is_average: bool = False
    more_decimals: int = 0  # that a total has beyond those of the values, because it is a quotient

    @property
    def subtracts(self) -> bool:
        """Whether a copy of an event can take the event out of every total."""
        return self.adds_up or self.is_over_time

    def total(
        self,
        count: int,
        sum_: int,
        max_: int | None,
        latest: int | None,
        distinct: int | None,
        min_: int | None = None,
        held: Held | None = None,
    ) -> int | None:
        """Return the total of some events as a whole number, with `more_decimals`.

        Without events the optional statistics may be None.
        """
        total: int | None
        match self.name:
            case "count":
                total = count
            case "sum":
                total = sum_
            case "max":
                total = max_
            case "latest":
                total = latest
            case "count_unique":
                total = distinct or 0
            case "min":
                total = min_
            case "average":
                total = quotient(sum_, count) if count else None
            case "time_sum":
                total = quotient(held.dividend, held.divisor) if held else 0
            case "time_average":
                total = held.average if held else 0
        return total


@functools.cache
def aggregation_of(agg_type: AggType) -> Aggregation:
    """Return what tells an aggregation from the others."""
    match agg_type:
        case AggType.COUNT:
            found = Aggregation("count", has_values=False, has_units=False, adds_up=True)
        case AggType.SUM:
            found = Aggregation("sum", adds_up=True)
        case AggType.MAX:
            found = Aggregation("max")
        case AggType.LATEST:
            found = Aggregation("latest", needs_order=True)
        case AggType.COUNT_UNIQUE:
            found = Aggregation("count_unique", has_units=False, counts_distinct=True, needs_order=True)
        case AggType.MIN:
            found = Aggregation("min")
        case AggType.AVERAGE:
            found = Aggregation("average", is_average=True, more_decimals=QUOTIENT_DECIMALS)
        case AggType.TIME_SUM:
            found = Aggregation("time_sum", is_over_time=True, more_decimals=QUOTIENT_DECIMALS)
        case AggType.TIME_AVERAGE:
            found = Aggregation(
                "time_average", is_over_time=True, is_average=True, more_decimals=QUOTIENT_DECIMALS
            )
    return found
