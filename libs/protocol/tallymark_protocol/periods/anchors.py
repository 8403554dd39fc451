"""Computes the months and years that count from an anchor, forwards and backwards. Pure."""

from __future__ import annotations

import datetime as dt
from typing import Final, NamedTuple

from tallymark_protocol.periods.boundaries import DAY_NS, date_in_month, shown_from_s
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable

_EPOCH: Final = dt.date(1970, 1, 1)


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
        reading_ns = (date_in_month(month, self.day) - _EPOCH).days * DAY_NS + self.clock_ns
        return shown_from_s(reading_ns // SECOND_NS, self.zone) * SECOND_NS + reading_ns % SECOND_NS

    def period_at(self, time_ns: int, months: int = 1) -> Period:
        """Return the period of some months that has an instant."""
        month = Anchor.at(time_ns, self.zone).month
        month -= (month - self.month) % months
        while (start_ns := self.start_in(month)) > time_ns:
            month -= months
        while (end_ns := self.start_in(month + months)) <= time_ns:  # the clocks went back
            start_ns, month = end_ns, month + months
        return Period(start_ns, min(end_ns, TIME_END_NS))
