"""The times at which a test clock starts, and to which it moves (ADR 46). Pure."""

from __future__ import annotations

import datetime as dt
import re
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ClockAdvance
from tallymark_protocol.periods.boundaries import DAY_NS, date_in_month
from tallymark_protocol.periods.instants import from_ns, instant_of_argument, rfc3339, to_ns

ClockInstant = dt.date | str | int
"""An aware datetime, RFC 3339 text, nanoseconds, or a date, which stands for its start in UTC."""

TEST_CLOCK_HEADER: Final = "Tallymark-Test-Clock"  # has the clock's time in each HTTP response

_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
# Periods, windows and grants reach years away from the present, and have to fit between 1970 and 2262.
_EARLIEST_NS: Final = to_ns("2000-01-01T00:00:00Z")
_LATEST_NS: Final = to_ns("2200-01-01T00:00:00Z")


def clock_ns(value: ClockInstant) -> int:
    """Return a time that a test clock can have. Raises InvalidRequestError."""
    if isinstance(value, dt.date) and not isinstance(value, dt.datetime):
        value = value.isoformat()
    if isinstance(value, str) and _DATE.fullmatch(value):
        value += "T00:00:00Z"
    time_ns = instant_of_argument(value)
    if not _EARLIEST_NS <= time_ns < _LATEST_NS:
        raise InvalidRequestError(f"a test clock stays within the years 2000 to 2199, not {rfc3339(time_ns)}")
    return time_ns


def target_ns(call: ClockAdvance, now_ns: int) -> int:
    """Return the time to which a call moves the clock. Raises InvalidRequestError."""
    too_far = InvalidRequestError(
        f"one call moves the test clock by at most {limits.CLOCK_ADVANCE_DAYS_MAX:,} days"
    )
    if call.to_ns is not None and (call.months or call.by_ns):
        raise InvalidRequestError("give either the time to move to, or a duration")
    if call.months < 0 or call.by_ns < 0:
        raise InvalidRequestError("the test clock only moves forward: the duration must not be negative")
    if call.months * 28 > limits.CLOCK_ADVANCE_DAYS_MAX:
        raise too_far
    found_ns = _months_later(now_ns, call.months) + call.by_ns if call.to_ns is None else call.to_ns
    if found_ns < now_ns:
        raise InvalidRequestError(
            f"the test clock only moves forward: it is at {rfc3339(now_ns)}, which is after "
            f"{rfc3339(max(found_ns, 0))}"
        )
    if found_ns - now_ns > limits.CLOCK_ADVANCE_DAYS_MAX * DAY_NS:
        raise too_far
    return clock_ns(found_ns)


def _months_later(time_ns: int, months: int) -> int:
    """Return the same day and time some months later in UTC; in a shorter month, its last day."""
    today = from_ns(time_ns).date()
    later = date_in_month(today.year * 12 + today.month - 1 + months, today.day)
    return time_ns + (later - today).days * DAY_NS
