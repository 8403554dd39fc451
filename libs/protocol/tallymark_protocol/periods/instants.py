"""Parses instants (datetimes, nanoseconds, RFC 3339 text), and defines `Period`, the interval between two.

Every input is converted exactly to integer nanoseconds since the Unix epoch (UTC), or raises an error that
says what to pass instead. `boundaries` computes days and months in time zones.
"""

from __future__ import annotations

import datetime as dt
import functools
import operator
import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, overload

import msgspec

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.zones import TIME_END_NS

Instant = dt.datetime | int | str
"""An aware datetime, whole nanoseconds since the Unix epoch, or RFC 3339 text with an offset."""

SECOND_NS = 10**9
DAY_S = 86_400

# Ranges of whole numbers that are a time from 2015 to 2040 in a coarser unit, by that unit. As nanoseconds
# all of them lie in January 1970, for which nobody asks.
COARSE_TIMES: Final = {
    unit: range(1_420_070_400 * per_second, 2_208_988_800 * per_second)
    for unit, per_second in (("seconds", 1), ("milliseconds", 1_000), ("microseconds", 1_000_000))
}
COARSE_TIMES_END: Final = COARSE_TIMES["microseconds"].stop

_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MICROSECOND = dt.timedelta(microseconds=1)
_TIME_START_NS = -(2**63)


class _PeriodMeta(msgspec.StructMeta):
    """A metaclass that lets `Period` take datetimes, by name or position, while its fields stay integers."""

    def __call__(
        cls,  # noqa: N805  # the first argument of a metaclass's method is a class
        start_ns: Any = msgspec.UNSET,
        end_ns: Any = msgspec.UNSET,
        *,
        start: Any = msgspec.UNSET,
        end: Any = msgspec.UNSET,
    ) -> Any:
        # Programs make periods without an end and never use them; a query with such a period fails.
        if (
            type(start_ns) is int
            and (type(end_ns) is int or end_ns is None)
            and start is end is msgspec.UNSET
        ):
            return _construct(cls, start_ns, end_ns)
        if (start_ns is msgspec.UNSET) == (start is msgspec.UNSET) or (end_ns is msgspec.UNSET) == (
            end is msgspec.UNSET
        ):
            raise TypeError("a Period takes a start and an end, each once: Period(start=…, end=…)")
        period = checked_range(
            instant_of_argument(start if start_ns is msgspec.UNSET else start_ns),
            instant_of_argument(end if end_ns is msgspec.UNSET else end_ns),
        )
        return _construct(cls, period.start_ns, period.end_ns)


_construct: Final[Any] = msgspec.StructMeta.__call__


class Period(msgspec.Struct, frozen=True, tag="period", metaclass=_PeriodMeta):
    """A half-open time interval `[start, end)`, created as `Period(start, end)` or `Period(start=…, end=…)`.

    Each bound is a timezone-aware datetime, integer nanoseconds since the Unix epoch, or RFC 3339 text with
    an offset. Read the bounds as nanoseconds from `start_ns` and `end_ns`, or as datetimes from `start` and
    `end`.

    Raises:
        InvalidRequestError: a datetime has no time zone, a bound isn't a valid instant, or the end is before
            the start.
    """

    start_ns: int  # the inclusive start, in nanoseconds since the Unix epoch
    end_ns: int  # the exclusive end, in nanoseconds; TIME_END_NS if the period never ends

    if TYPE_CHECKING:

        @overload
        def __init__(self, start_ns: Instant, end_ns: Instant) -> None: ...
        @overload
        def __init__(self, *, start: Instant, end: Instant) -> None: ...
        def __init__(self, *bounds: Any, **named: Any) -> None: ...

    @classmethod
    def between(cls, start: Instant, end: Instant) -> Period:
        """Return the period from `start` (inclusive) to `end` (exclusive).

        Raises:
            InvalidRequestError: a bound isn't a valid instant, or the end is before the start.
        """
        return checked_range(instant_of_argument(start), instant_of_argument(end))

    @property
    def start(self) -> dt.datetime:
        """The inclusive start as a UTC datetime, truncated to microseconds."""
        return from_ns(self.start_ns)

    @property
    def end(self) -> dt.datetime | None:
        """The exclusive end as a UTC datetime, truncated to microseconds. None if the period never ends."""
        return None if self.end_ns == TIME_END_NS else from_ns(self.end_ns)

    def __contains__(self, time_ns: int) -> bool:
        return self.start_ns <= time_ns < self.end_ns


period_of_ns: Final[Callable[[int, int], Period]] = partial(_construct, Period)
"""Makes a period of a start and an end in whole nanoseconds, as messages have them."""


def checked_range(start_ns: int, end_ns: int) -> Period:
    """Make a period of two instants in nanoseconds.

    Raises:
        InvalidRequestError: the end lies before the start, or a bound is beyond 64 bits.
    """
    if start_ns < _TIME_START_NS:
        raise InvalidRequestError(f"the range's start {start_ns} ns is out of bounds")
    if end_ns > TIME_END_NS:
        raise InvalidRequestError(f"the range's end {end_ns} ns is out of bounds")
    if end_ns < start_ns:
        raise InvalidRequestError(
            f"the range's end {from_ns(end_ns).isoformat()} lies before its start "
            f"{from_ns(start_ns).isoformat()}"
        )
    return Period(start_ns, end_ns)


# RFC 3339, with up to nine decimals: datetime.fromisoformat would silently drop those beyond the sixth.
_TIMESTAMP = re.compile(
    r"(\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?([Zz]|[+-]\d\d:\d\d)?", re.ASCII
)


def to_ns(value: Instant) -> int:
    """Turn an instant into nanoseconds since the Unix epoch, exactly.

    Args:
        value: an aware datetime, whole nanoseconds, or RFC 3339 text with an offset (`2026-03-01T00:00:00Z`).

    Raises:
        InvalidRequestError: naive, of another type, or outside 1970-01-01 to 2262-04-11 (0 to 2^63-1).
    """
    if isinstance(value, dt.datetime):
        return _bounded(_datetime_ns(value), value)
    if isinstance(value, str):
        match = _TIMESTAMP.fullmatch(value)
        if match is None:
            raise InvalidRequestError(f"time {value!r:.100} isn't of the form 2026-03-01T00:00:00Z")
        seconds, fraction, offset = match.groups()
        if offset is None:
            raise InvalidRequestError(f"time {value!r} has no offset: end it with Z or +hh:mm")
        try:
            moment = dt.datetime.fromisoformat(seconds.upper() + offset.upper())
        except ValueError as error:
            raise InvalidRequestError(f"time {value!r}: {error}") from error
        return _bounded(_datetime_ns(moment) + int((fraction or "0").ljust(9, "0")), value)
    if isinstance(value, bool):
        raise InvalidRequestError(f"time {value!r} is not a valid instant")
    if isinstance(value, dt.date):
        raise InvalidRequestError(
            f"time {value} is a date, whose start depends on the time zone: pass an aware datetime, "
            "or local_period(start, end) for dates in the metric's zone"
        )
    try:
        return _bounded(int(operator.index(value)), value)
    except TypeError:
        raise InvalidRequestError(
            f"time {value!r:.100} must be an aware datetime or whole nanoseconds, not {type(value).__name__}"
        ) from None


def coarse_unit(time: Any) -> str:
    """Return the unit that a number seems to be in, if it isn't nanoseconds; "" for any other time."""
    if not hasattr(time, "__index__"):
        return ""
    time = time.__index__()  # a range looks through all of its numbers for one that is no int
    if time < COARSE_TIMES_END:
        for unit, times in COARSE_TIMES.items():
            if time in times:
                return unit
    return ""


def instant_of_argument(value: Instant) -> int:
    """Turn an instant from a program into nanoseconds, as `to_ns` does, and refuse numbers of another unit.

    Raises:
        InvalidRequestError: the value is no instant, or a number that seems to be in seconds, milli- or
            microseconds.
    """
    time_ns = to_ns(value)
    if unit := coarse_unit(value):
        raise InvalidRequestError(
            f"time {value} seems to be in {unit}: pass nanoseconds, or an aware datetime"
        )
    return time_ns


def from_ns(time_ns: int) -> dt.datetime:
    """Turn nanoseconds since the Unix epoch into an aware datetime in UTC, cut to microseconds."""
    return _EPOCH + _MICROSECOND * (time_ns // 1_000)  # to make another `timedelta` takes twice as long


def rfc3339(time_ns: int) -> str:
    """Return an instant in RFC 3339, in UTC, with as many decimals as it needs."""
    seconds, fraction = divmod(time_ns, SECOND_NS)
    return _second_text(seconds) + (f".{fraction:09d}".rstrip("0") if fraction else "") + "Z"


@functools.lru_cache(maxsize=256)  # the bounds of periods recur in every response
def _second_text(seconds: int) -> str:
    return (_EPOCH + dt.timedelta(seconds=seconds)).isoformat()[:19]  # `strftime` takes ten times as long


def _datetime_ns(value: dt.datetime) -> int:
    if value.utcoffset() is None:
        raise InvalidRequestError(
            f"time {value.isoformat()} has no time zone: pass an aware datetime, such as "
            f"datetime({value.year}, {value.month}, {value.day}, tzinfo=timezone.utc)"
        )
    # A pandas.Timestamp also has nanoseconds.
    return since_epoch_ns(value - _EPOCH) + int(getattr(value, "nanosecond", 0))


def since_epoch_ns(since: dt.timedelta) -> int:
    """Turn a timedelta into nanoseconds, exactly."""
    return (since.days * DAY_S + since.seconds) * SECOND_NS + since.microseconds * 1_000


def _bounded(time_ns: int, value: object) -> int:
    if not 0 <= time_ns <= TIME_END_NS:
        # Python refuses to print ints of very many digits.
        shown = str(value) if time_ns.bit_length() <= 128 else "given"
        raise InvalidRequestError(f"time {shown} is outside 1970-01-01 to 2262-04-11")
    return time_ns
