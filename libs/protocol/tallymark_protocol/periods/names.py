"""Named periods, such as "this month", which the server turns into an interval for each metric and moment.

A question carries a period as a `PeriodSpec`; `periods.resolve` turns it into an interval with the metric's own table
of clock changes. One struct carries all kinds:

    kind                                        further fields
    range                                       start_ns, end_ns: instants
    current_month, last_month                   none
    current_period, current_billing_period,
    last_billing_period                         none: the metric's own billing period
    local_range                                 start_clock_ns, end_clock_ns: readings of the metric's clocks; or
                                                start_ns, end_ns for a bound that was given as an instant
    current_cycle, last_cycle                   cycle_day: months from that day, whatever the metric's billing period
    current_window                              window_ns: windows of that length, counted from 1970

A server refuses a kind that it doesn't know. Months from the caller's cycle day are therefore a kind of their own: an
older server would ignore a new field beside `current_billing_period` and answer for another period.
"""

from __future__ import annotations

import datetime as dt
import enum
import re
from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import Period, since_epoch_ns
from tallymark_protocol.periods.zones import TIME_END_NS

CYCLE_DAY_MAX: Final = 31  # for a question; a metric's own cycle day is one that every month has

_CLOCK_START: Final = dt.datetime(1970, 1, 1)  # noqa: DTZ001  # a reading of a clock, so without a time zone


class PeriodKind(enum.StrEnum):
    """The meaning of a `PeriodSpec`, resolved in the metric's zone at the server's time."""

    RANGE = "range"  # the spec's own start and end
    CURRENT_MONTH = "current_month"  # calendar months, from day 1, whatever the metric's periods
    LAST_MONTH = "last_month"
    CURRENT_PERIOD = "current_period"  # the metric's billing period
    CURRENT_BILLING_PERIOD = "current_billing_period"  # the same
    LAST_BILLING_PERIOD = "last_billing_period"
    LOCAL_RANGE = "local_range"  # from one reading of the metric's clocks to another
    CURRENT_CYCLE = "current_cycle"  # months from the spec's cycle day
    LAST_CYCLE = "last_cycle"
    CURRENT_WINDOW = "current_window"  # windows of the spec's length


NEWER_KINDS: Final = frozenset(
    {PeriodKind.LOCAL_RANGE, PeriodKind.CURRENT_CYCLE, PeriodKind.LAST_CYCLE, PeriodKind.CURRENT_WINDOW}
)
"""The kinds that servers of the first version refuse as malformed."""


OWN_KINDS: Final = frozenset(
    {PeriodKind.CURRENT_PERIOD, PeriodKind.CURRENT_BILLING_PERIOD, PeriodKind.LAST_BILLING_PERIOD}
)
"""The kinds that mean an account's own month, where the account has a billing day."""

MONTH: Final = re.compile(r"([0-9]{4})-([0-9]{2})")
_NAMED: Final = {
    "current": PeriodKind.CURRENT_BILLING_PERIOD,
    "last": PeriodKind.LAST_BILLING_PERIOD,
    "month": PeriodKind.CURRENT_MONTH,
    "last-month": PeriodKind.LAST_MONTH,
}
PERIOD_NAMES: Final = tuple(_NAMED)


class PeriodSpec(msgspec.Struct, frozen=True, tag="named", omit_defaults=True):
    """A named period. Its bounds depend on metric and time, so the server works them out."""

    kind: PeriodKind
    start_ns: int | None = None
    end_ns: int | None = None
    # Readings of the metric's clocks, counted from 1970-01-01 00:00 on the clock.
    start_clock_ns: int | None = None
    end_clock_ns: int | None = None
    cycle_day: int | None = None  # 1 to 31; in shorter months the last day
    window_ns: int | None = None


def current_month() -> PeriodSpec:
    """Name the current calendar month, from its first day, in the metric's time zone."""
    return PeriodSpec(PeriodKind.CURRENT_MONTH)


def last_month() -> PeriodSpec:
    """Name the last calendar month, in the metric's time zone."""
    return PeriodSpec(PeriodKind.LAST_MONTH)


def current_period(length: dt.timedelta | None = None) -> PeriodSpec:
    """Name the metric's current billing period; with a length, the current window of that length.

    Windows follow each other without a gap from 1970-01-01 00:00 UTC on, for every metric and in every time zone.
    Each is exactly `length` long, whatever clocks do. So `current_period(timedelta(days=30))` is the billing period
    of a metric with `PeriodType.FIXED_30_DAYS`, which is the default: its total grows from 0, and begins anew after
    30 days. For the last 30 days pass `(now - timedelta(days=30), now)`.

    Raises:
        InvalidRequestError: the length isn't a timedelta above 0.
    """
    if length is None:
        return PeriodSpec(PeriodKind.CURRENT_PERIOD)
    if not isinstance(length, dt.timedelta):
        raise InvalidRequestError(
            f"the length of a period is a timedelta, such as timedelta(days=30), not {length!r:.40}"
        )
    window_ns = since_epoch_ns(length)
    if window_ns <= 0:
        raise InvalidRequestError(f"the length of a period must be above 0, not {length}")
    return PeriodSpec(PeriodKind.CURRENT_WINDOW, window_ns=min(window_ns, TIME_END_NS))


def current_billing_period(cycle_day: int | None = None) -> PeriodSpec:
    """Name the metric's current billing period; with a day, the current month from that day on.

    `current_billing_period(15)` goes from the 15th to the next 15th, at midnight in the metric's time zone, whatever
    the metric's own billing period. Use it where each customer has a billing day of its own. The day is 1 to 31; in a
    shorter month the period begins on that month's last day.

    Raises:
        InvalidRequestError: the day is not 1 to 31.
    """
    if cycle_day is None:
        return PeriodSpec(PeriodKind.CURRENT_BILLING_PERIOD)
    return PeriodSpec(PeriodKind.CURRENT_CYCLE, cycle_day=check_billing_day(cycle_day))


def last_billing_period(cycle_day: int | None = None) -> PeriodSpec:
    """Name the billing period before `current_billing_period(cycle_day)`.

    Raises:
        InvalidRequestError: the day is not 1 to 31.
    """
    if cycle_day is None:
        return PeriodSpec(PeriodKind.LAST_BILLING_PERIOD)
    return PeriodSpec(PeriodKind.LAST_CYCLE, cycle_day=check_billing_day(cycle_day))


def local_period(start: dt.date | str, end: dt.date | str) -> PeriodSpec:
    """Name the period between two readings of the clocks in the metric's time zone, the end excluded.

    `local_period("2026-12-01", "2027-01-01")` is December for a metric of any zone. The server uses the clock changes
    that it keeps the metric's totals by, so this machine's time zone data doesn't matter.

    Args:
        start: a date, a datetime without a time zone, or either as ISO 8601 text. A time that the clocks skip means
            the first instant after it; a time that they show twice means the first of the two.
        end: as `start`.

    Raises:
        InvalidRequestError: a bound has another type or a time zone, or the end lies before the start.
    """
    start_ns, end_ns = clock_ns_of(start), clock_ns_of(end)
    if end_ns < start_ns:
        raise InvalidRequestError(f"the period's end {end} lies before its start {start}")
    return PeriodSpec(PeriodKind.LOCAL_RANGE, start_clock_ns=start_ns, end_clock_ns=end_ns)


def named_period(name: str) -> PeriodSpec | None:
    """Return the period that people call current, last, month, last-month or 2026-11; None for other text."""
    match = MONTH.fullmatch(name)
    if match is None or not 1 <= int(match[2]) <= 12 or not 1970 <= int(match[1]) <= 2261:
        kind = _NAMED.get(name)
        return None if kind is None else PeriodSpec(kind)
    year, month = int(match[1]), int(match[2])
    return local_period(dt.date(year, month, 1), dt.date(year + month // 12, month % 12 + 1, 1))


def to_spec(period: Period | PeriodSpec) -> PeriodSpec:
    """Return a period as messages carry it: a `PeriodSpec`."""
    if isinstance(period, PeriodSpec):
        return period
    return PeriodSpec(PeriodKind.RANGE, period.start_ns, period.end_ns)


def check_billing_day(day: int) -> int:
    """Return a billing day. Raises InvalidRequestError where it is none."""
    if type(day) is not int or not 1 <= day <= CYCLE_DAY_MAX:
        raise InvalidRequestError(
            f"a billing day must be a whole number from 1 to {CYCLE_DAY_MAX}, not {day!r:.40}"
        )
    return day


def clock_ns_of(value: dt.date | str) -> int:
    """Return a reading of a clock as nanoseconds since 1970-01-01 00:00 on that clock. Raises InvalidRequestError."""
    shown = value
    if isinstance(value, str):
        try:
            shown = dt.datetime.fromisoformat(value)
        except ValueError:
            raise InvalidRequestError(
                f"{value!r:.60} isn't a date: write 2026-12-01, or 2026-12-01T10:00"
            ) from None
    if not isinstance(shown, dt.date):
        raise InvalidRequestError(f"{value!r:.60} must be a date, not of type {type(value).__name__}")
    if not isinstance(shown, dt.datetime):
        shown = dt.datetime(shown.year, shown.month, shown.day)  # noqa: DTZ001  # a reading of a clock has no zone
    if shown.tzinfo is not None:
        raise InvalidRequestError(f"{value} has a time zone of its own: pass such instants as (start, end)")
    clock_ns = since_epoch_ns(shown - _CLOCK_START)
    if not 0 <= clock_ns <= TIME_END_NS:
        raise InvalidRequestError(f"{value} is outside 1970-01-01 to 2262-04-11")
    return clock_ns
