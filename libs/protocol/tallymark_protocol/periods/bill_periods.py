"""Computes the periods of an account's bills, and the time range of each bill line. Pure.

From an account's first billing day on, its bills and all their lines cover its billing months. Before that
day, or without a billing day, a bill covers a calendar month, and each line covers those periods of its
metric that end in that month: zero, one or two.
"""

from __future__ import annotations

import datetime as dt
from functools import cache, partial
from typing import Final, NamedTuple

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import MARGIN_NS, AccountMonths, Base
from tallymark_protocol.periods.boundaries import DAY_NS, date_of, month_of, resolve
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.names import PeriodKind, PeriodSpec, local_period
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable

FIRST_MONTH: Final = 1970 * 12
LAST_MONTH: Final = 2261 * 12 + 10
_FIRST_DAY: Final = dt.date(1970, 1, 1)
# A month begins at most this much earlier in any time zone than in UTC.
ZONE_AHEAD_MAX_NS: Final = 14 * 3_600 * SECOND_NS
_CALENDAR: Final[Base] = partial(month_of, zone=UTC)


class BillPeriod(NamedTuple):
    """The period of a bill."""

    month: int  # its name
    start_ns: int
    end_ns: int
    is_own: bool  # whether it goes by a billing day
    is_bounded: bool  # whether no line ends later: a billing day has ended the period


def month_number(time_ns: int, zone: ZoneTable = UTC) -> int:
    """Return the calendar month that has an instant."""
    date = _FIRST_DAY + dt.timedelta(days=date_of(min(max(time_ns, 0), TIME_END_NS - 1), zone) // DAY_NS)
    return date.year * 12 + date.month - 1


def month_name(month: int) -> str:
    """Return a month as people write it: 2026-11."""
    return f"{month // 12}-{month % 12 + 1:02}"


def month_spec(month: int) -> PeriodSpec:
    """Return a month as a question names it. Raises InvalidRequestError."""
    if not FIRST_MONTH <= month <= LAST_MONTH:
        raise InvalidRequestError("bills exist only for the years 1970 to 2261")
    return local_period(*(dt.date(one // 12, one % 12 + 1, 1) for one in (month, month + 1)))


@cache
def month_bounds(month: int) -> Period:
    """Return a calendar month in UTC."""
    return resolve(month_spec(month), 0, PeriodType.CALENDAR, 1, UTC)


def named_month(spec: PeriodSpec, now_ns: int, zone: ZoneTable = UTC) -> int | None:
    """Return the month that a period names, as 2026-11 and last-month do; None for any other period."""
    if spec.kind is PeriodKind.LAST_MONTH:
        return month_number(now_ns, zone) - 1
    if spec.kind is not PeriodKind.LOCAL_RANGE or spec.start_clock_ns is None:
        return None
    month = min(month_number(spec.start_clock_ns), LAST_MONTH)
    return month if spec == month_spec(month) else None


def bill_periods(months: AccountMonths, spec: PeriodSpec, now_ns: int) -> list[BillPeriod]:
    """Return the periods of the bills that a period stands for; see `AccountMonths.named`."""
    return [_bill_period(months, one) for one in months.named(spec, now_ns, UTC)]


def bill_at(months: AccountMonths, time_ns: int) -> BillPeriod:
    """Return the period of the bill that has an instant."""
    return _bill_period(months, months.month_at(min(max(time_ns, 0), TIME_END_NS - 1), _CALENDAR))


def _bill_period(months: AccountMonths, period: Period) -> BillPeriod:
    billing = months.billing_at(period.start_ns)
    is_own = billing is not None
    month = _last_month(months, period)
    # Names never fall, as in `AccountMonths.named`.
    if billing is not None and 0 < period.start_ns == billing.from_ns:
        month = max(month, _last_month(months, months.month_at(period.start_ns - 1, _CALENDAR)))
    return BillPeriod(
        month, period.start_ns, period.end_ns, is_own, months.billing_at(period.end_ns) is not None
    )


def _last_month(months: AccountMonths, period: Period) -> int:
    return month_number(months.last_date(period, UTC))


def line_ranges(months: AccountMonths, bill: BillPeriod, base: Base, zone: ZoneTable) -> list[Period]:
    """Return the ranges of a bill's lines for a metric or feature with the periods `base`, in `zone`."""
    if bill.is_own:
        return [Period(bill.start_ns, bill.end_ns)]
    found = []
    time_ns = max(bill.start_ns - MARGIN_NS, 0)
    end_ns = bill.end_ns if bill.is_bounded else min(bill.end_ns + MARGIN_NS, TIME_END_NS)
    while time_ns < end_ns and months.billing_at(time_ns) is None:
        period = months.before_billings(base(time_ns))
        month = month_number(period.end_ns - 1, zone)
        # The last bill before the first billing day has all that is left.
        if month == bill.month or (month > bill.month and bill.is_bounded):
            found.append(period)
        time_ns = period.end_ns
    return found
