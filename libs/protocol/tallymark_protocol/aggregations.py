"""The aggregations: how a metric's events become one number, and what follows from that.

Code that treats metrics differently by their aggregation asks `Aggregation`, never a list of its own. Whoever adds an aggregation adds
a member to `AggType` and a case to `aggregation_of`, and `make check` names what is still missing.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable
from typing import Final, Literal, NamedTuple, get_args


class AggType(enum.IntEnum):
    """How a metric's events become one number."""

    COUNT = 0  # the number of events; values are ignored
    SUM = 1
    MAX = 2
    LATEST = 3  # the value with the highest event time; ties go to the later offset
    COUNT_UNIQUE = 4  # distinct values


AggregationName = Literal["count", "sum", "max", "latest", "count_unique"]
AGGREGATION_NAMES: Final[tuple[AggregationName, ...]] = get_args(AggregationName)


class Aggregation(NamedTuple):
    """What tells an aggregation from the others."""

    name: AggregationName  # for people, and in JSON
    # A metric's total from the statistics of its events: their number, sum, greatest and latest value, and the number of distinct
    # values. Without events the last three may be None.
    total: Callable[[int, int, int | None, int | None, int | None], int | None]
    has_values: bool  # an event's value counts, and isn't ignored
    has_units: bool  # values, thresholds and totals are amounts in the metric's units, with its `decimals`
    adds_up: bool  # totals of parts, accounts and days add up to the whole one, so that a part can be subtracted, too
    counts_distinct: bool  # the statistics have a set of values, and no sum
    needs_order: bool  # the total depends on the order of the events


@functools.cache
def aggregation_of(agg_type: AggType) -> Aggregation:
    """Return what tells an aggregation from the others."""
    match agg_type:
        case AggType.COUNT:
            return Aggregation(
                name="count",
                total=lambda count, _sum, _max, _latest, _distinct: count,
                has_values=False,
                has_units=False,
                adds_up=True,
                counts_distinct=False,
                needs_order=False,
            )
        case AggType.SUM:
            return Aggregation(
                name="sum",
                total=lambda _count, sum_, _max, _latest, _distinct: sum_,
                has_values=True,
                has_units=True,
                adds_up=True,
                counts_distinct=False,
                needs_order=False,
            )
        case AggType.MAX:
            return Aggregation(
                name="max",
                total=lambda _count, _sum, max_, _latest, _distinct: max_,
                has_values=True,
                has_units=True,
                adds_up=False,
                counts_distinct=False,
                needs_order=False,
            )
        case AggType.LATEST:
            return Aggregation(
                name="latest",
                total=lambda _count, _sum, _max, latest, _distinct: latest,
                has_values=True,
                has_units=True,
                adds_up=False,
                counts_distinct=False,
                needs_order=True,
            )
        case AggType.COUNT_UNIQUE:
            return Aggregation(
                name="count_unique",
                total=lambda _count, _sum, _max, _latest, distinct: distinct or 0,
                has_values=True,
                has_units=False,
                adds_up=False,
                counts_distinct=True,
                needs_order=True,
            )
