"""Parses the query parameters that select a period: `period`, `from`, `to` and `billing_day`."""

from __future__ import annotations

import datetime as dt
import re
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError, Period, local_period
from tallymark.answers.results import PeriodLike
from tallymark_protocol.periods.boundaries import date_in_month
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.names import PERIOD_NAMES, PeriodKind, PeriodSpec, clock_ns_of, named_period
from tallymark_protocol.periods.zones import TIME_END_NS

OWN: Final = "own"
_CLOCK: Final = re.compile(r"\d{4}-\d\d-\d\d(?:[Tt ]\d\d:\d\d(?::\d\d)?)?", re.ASCII)  # no offset follows
_FIRST_DATE: Final = dt.date(1970, 1, 1)
_LAST_DATE: Final = dt.date(2262, 1, 1)

BOUND: Final = "A timestamp. A date or a time without a UTC offset is read in the metric's time zone."
_PERIOD: Final = (
    "The `current` or the `last` billing period, `month`, `last-month`, `all`, or a month such as 2026-11."
)


class RangeParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A period by its name, or by its bounds."""

    period: Annotated[str | None, Meta(description=_PERIOD)] = None
    start: Annotated[
        str | None, Meta(description=f"The start of the range (inclusive), instead of `period`. {BOUND}")
    ] = msgspec.field(name="from", default=None)
    end: str | None = msgspec.field(name="to", default=None)  # The end of the range (exclusive).

    @property
    def has_period(self) -> bool:
        """Whether any parameter names a period."""
        return (self.period, self.start, self.end) != (None, None, None)


class PeriodParams(RangeParams, frozen=True, kw_only=True):
    """A period whose months may begin on a billing day."""

    # Months begin on this day, 1 to 31, or on the account's `own` billing day, as in exports. 2026-11 is then
    # the month that ends in November.
    billing_day: str | None = None


def period_of(params: RangeParams, latest: dt.date | None = None) -> PeriodLike:
    """Return the period that a name or bounds mean; without both, the current billing period.

    A period without an end ends with `latest`, excluded, or never.

    Raises:
        InvalidRequestError: the parameters mean no period.
    """
    name = params.period
    if params.start is not None or params.end is not None:
        if name is not None:
            raise InvalidRequestError("give a period, or from and to, not both")
        return _range(params.start, params.end, latest)
    if name == "all":
        return _range(None, None, latest)
    named = named_period("current" if name is None else name)
    if named is None:
        raise InvalidRequestError(
            f"period {name!r:.40} must be one of {', '.join((*PERIOD_NAMES, 'all'))}, or a month such as "
            "2026-11"
        )
    return named


def month_ending_in(year: int, month: int, day: int) -> PeriodSpec:
    """Return the month from a billing day on whose last instant lies in a calendar month."""
    ending = 12 * year + month - (day != 1)
    return local_period(date_in_month(ending - 1, day), date_in_month(ending, day))


def _range(start: str | None, end: str | None, latest: dt.date | None) -> PeriodLike:
    if start is not None and _CLOCK.fullmatch(start):
        if end is None or _CLOCK.fullmatch(end):
            return local_period(start, end or max((latest or _LAST_DATE).isoformat(), start))
        return PeriodSpec(PeriodKind.LOCAL_RANGE, start_clock_ns=clock_ns_of(start), end_ns=to_ns(end))
    if end is not None and _CLOCK.fullmatch(end):
        if start is None:
            return local_period(_FIRST_DATE, end)
        return PeriodSpec(PeriodKind.LOCAL_RANGE, start_ns=to_ns(start), end_clock_ns=clock_ns_of(end))
    instant = 0 if start is None else start
    if end is not None:
        return Period.between(instant, end)
    start_ns = to_ns(instant)
    if latest is None or start_ns >= clock_ns_of(latest):
        return Period(start_ns, TIME_END_NS if latest is None else start_ns)
    return PeriodSpec(PeriodKind.LOCAL_RANGE, start_ns=start_ns, end_clock_ns=clock_ns_of(latest))
