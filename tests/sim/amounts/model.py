"""Totals by a plain count with exact fractions, change by change.

Calendars come from `zoneinfo`, and no code of the product counts.
"""

from __future__ import annotations

import datetime as dt
import functools
from collections.abc import Iterable, Iterator
from fractions import Fraction
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from tallymark import AggType, Event, MetricSchema, PeriodType, Totals

SECOND = 10**9
_SECONDS = {"second": 1, "minute": 60, "hour": 3_600, "day": 86_400}


class Counted(NamedTuple):
    """A total, in the scale of stored values."""

    total: Fraction | None  # rounded to six decimals
    events: int
    amount: int | None = None
    has_held: bool = False  # whether the total over time differs from 0 before it is rounded


@functools.lru_cache(maxsize=1 << 16)  # each range goes through the same starts of days
def bounds_of(time_ns: int, unit: str, zone: str) -> tuple[int, int]:
    """Return the calendar day or month of an instant."""
    date = dt.datetime.fromtimestamp(time_ns // SECOND, ZoneInfo(zone)).date()
    first = date if unit == "calendar_day" else date.replace(day=1)
    after = first + dt.timedelta(1) if unit == "calendar_day" else (first + dt.timedelta(32)).replace(day=1)
    start, end = (
        int(dt.datetime.combine(one, dt.time(), ZoneInfo(zone)).timestamp()) for one in (first, after)
    )
    return start * SECOND, end * SECOND


def period_of(schema: MetricSchema, time_ns: int) -> tuple[int, int]:
    """Return the billing period of an instant, for a metric with days or with months from the first on."""
    unit = {PeriodType.DAY: "calendar_day", PeriodType.CALENDAR: "calendar_month"}[schema.period_type]
    return bounds_of(time_ns, unit, schema.time_zone)


def _units(schema: MetricSchema, start_ns: int, end_ns: int) -> Iterator[Fraction]:
    if schema.time_unit in _SECONDS:
        yield Fraction(end_ns - start_ns, _SECONDS[schema.time_unit] * SECOND)
        return
    while start_ns < end_ns:
        low, high = bounds_of(start_ns, str(schema.time_unit), schema.time_zone)
        yield Fraction(min(high, end_ns) - start_ns, high - low)
        start_ns = high


def count(schema: MetricSchema, events: Iterable[Event], start_ns: int, end_ns: int, now_ns: int) -> Counted:
    """Return the total of a range that has begun."""
    timed: list[Any] = [(event.timestamp, event.value) for event in events]
    values = [value for time_ns, value in timed if start_ns <= time_ns < end_ns]
    if schema.agg_type is AggType.MIN:
        return Counted(Fraction(min(values)) if values else None, len(values))
    if schema.agg_type is AggType.AVERAGE:
        return Counted(round(Fraction(sum(values), len(values)), 6) if values else None, len(values))
    total, amount, until_ns, last_ns = Fraction(0), 0, min(end_ns, now_ns), min(end_ns - 1, now_ns)
    for time_ns, value in timed:
        ends_ns = period_of(schema, time_ns)[1] if schema.ends_with_period else 2**63
        amount += value * (time_ns <= last_ns < ends_ns)
        low, high = max(time_ns, start_ns), min(ends_ns, until_ns)
        if low < high and schema.agg_type is AggType.TIME_SUM:
            total += value * sum(_units(schema, low, high))
        elif low < high:
            total += value * Fraction(high - low, until_ns - start_ns)
    return Counted(round(total, 6), len(values), amount, total != 0)


def as_counted(totals: Totals) -> Counted:
    """Return an answer of a metric without decimals as `count` has it."""
    amount: Any = totals.amount
    has_held = totals.held is not None and bool(totals.held.dividend or totals.held.amount_ns)
    return Counted(None if totals.total is None else Fraction(totals.total), totals.count, amount, has_held)


def now_of(totals: Totals, start_ns: int, otherwise: int) -> int:
    """Return up to which instant a store has counted an answer."""
    return start_ns + totals.held.length_ns if totals.held and totals.held.length_ns else otherwise
