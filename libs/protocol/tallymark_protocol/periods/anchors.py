"""Computes the months and years that count from an anchor, forwards and backwards. Pure."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from tallymark_protocol.periods.boundaries import DAY_NS, date_in_month, shown_from_s
from tallymark_protocol.periods.instants import DAY_S, SECOND_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable

_EPOCH: Final = dt.date(1970, 1, 1)

# If a period's remainder is shorter than this, the remainder gets no allowance of its own.
REMAINDER_NS: Final = 3 * DAY_NS


class Anchor(NamedTuple):
    """A reading of a zone's clocks, at which a period begins."""

    month: int  # 12 times the year, plus the zero-based month
    day: int  # 1 to 31; a shorter month uses its last day
    clock_ns: int  # the time of day
    zone: ZoneTable

    @classmethod
    def at(cls, time_ns: int, zone: ZoneTable) -> Anchor:
        """Return what a zone's clocks read at an instant."""
        days, clock_ns = divmod(time_ns + zone.offset_at(time_ns // SECOND_NS) * SECOND_NS, DAY_NS)
        date = _EPOCH + dt.timedelta(days)
        return cls(date.year * 12 + date.month - 1, date.day, clock_ns, zone)

    def start_in(self, month: int) -> int:
        """Return the instant at which the clocks first show the anchor's day and time in a month."""
        clock_s, rest_ns = divmod(self.clock_ns, SECOND_NS)
        return shown_from_s(_midnight_s(month, self.day) + clock_s, self.zone) * SECOND_NS + rest_ns

    def period_at(self, time_ns: int, months: int = 1) -> Period:
        """Return the period of some months that has an instant."""
        return self._numbered_period_at(time_ns, months)[1]

    def months_between(self, start_ns: int, end_ns: int) -> Iterator[Period]:
        """Yield the months from the one that has `start_ns` on, until one reaches `end_ns`."""
        month, period = self._numbered_period_at(start_ns, 1)
        yield period
        while period.end_ns < min(end_ns, TIME_END_NS):
            month += 1
            period = Period(period.end_ns, min(self.start_in(month + 1), TIME_END_NS))
            yield period

    def _numbered_period_at(self, time_ns: int, months: int) -> tuple[int, Period]:
        """Return `period_at`, after the month in which it begins."""
        seconds = time_ns // SECOND_NS
        month = _month_of_day((seconds + self.zone.offset_at(seconds)) // DAY_S)
        month -= (month - self.month) % months
        start_ns = end_ns = self.start_in(month)
        while start_ns > time_ns:
            month -= months
            start_ns, end_ns = self.start_in(month), start_ns
        # The loop's body runs only where the clocks went back.
        while end_ns <= time_ns and (end_ns := self.start_in(month + months)) <= time_ns:
            start_ns, month = end_ns, month + months
        return month, Period(start_ns, min(end_ns, TIME_END_NS))


@lru_cache(maxsize=1_024)
def _month_of_day(day: int) -> int:
    date = _EPOCH + dt.timedelta(day)
    return date.year * 12 + date.month - 1


@lru_cache(maxsize=1_024)
def _midnight_s(month: int, day: int) -> int:
    """Return the reading of a clock at the start of a month's day."""
    return (date_in_month(month, day) - _EPOCH).days * DAY_S
