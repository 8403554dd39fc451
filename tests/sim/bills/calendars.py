"""Months and years that count from an anchor, in plain Python."""

from __future__ import annotations

import calendar
import datetime as dt
from dataclasses import dataclass, field
from functools import cache
from zoneinfo import ZoneInfo

FIRST = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
NEVER = dt.datetime(2200, 1, 1, tzinfo=dt.UTC)
TICK, SECOND = dt.timedelta(microseconds=1), dt.timedelta(seconds=1)
DAY, HOUR, MINUTE = dt.timedelta(days=1), dt.timedelta(hours=1), dt.timedelta(minutes=1)
Span = tuple[dt.datetime, dt.datetime]


@dataclass(frozen=True)
class Anchor:
    """What a zone's clocks show when a month begins. `month` is that in which a year begins."""

    day: int = 1
    zone: str = "UTC"
    clock: dt.time = dt.time()
    month: int = field(default=1, compare=False)

    @classmethod
    def at(cls, time: dt.datetime, zone: str) -> Anchor:
        """Return the anchor that has a boundary at an instant."""
        local = time.astimezone(ZoneInfo(zone))
        return cls(local.day, zone, local.time(), local.month)

    def span(self, time: dt.datetime, months: int = 1) -> Span:
        """Return the month, or with 12 months the year, that has an instant."""
        number = time.year * 12 + time.month
        number -= (number - self.month + 1) % months
        while _beginning(self, number) > time:
            number -= months
        return _beginning(self, number), _beginning(self, number + months)


@cache
def _beginning(anchor: Anchor, number: int) -> dt.datetime:
    year, month = divmod(number, 12)
    date = dt.date(year, month + 1, min(anchor.day, calendar.monthrange(year, month + 1)[1]))
    local = dt.datetime.combine(date, anchor.clock, ZoneInfo(anchor.zone))
    found = local.astimezone(dt.UTC)
    is_skipped = found.astimezone(local.tzinfo).time() != anchor.clock  # the clocks went forward
    return found.replace(minute=0, second=0) if is_skipped else found


@dataclass
class Months:
    """An account's billing months: each anchor holds from an instant on, at which a month begins."""

    anchors: list[tuple[dt.datetime, Anchor]] = field(default_factory=lambda: [(FIRST, Anchor())])

    @property
    def zone(self) -> str:
        """The account's time zone."""
        return self.anchors[-1][1].zone

    def span(self, time: dt.datetime) -> Span:
        """Return the month that has an instant."""
        since, anchor = next(one for one in reversed(self.anchors) if one[0] <= time)
        until = min((start for start, _ in self.anchors if start > time), default=NEVER)
        start, end = anchor.span(time)
        if (first := anchor.span(since)[1]) < since + DAY and since > FIRST and start <= first:
            start, end = since, anchor.span(first)[1]  # some hours are no month of their own
        return max(start, since), min(end, until)

    def until(self, time: dt.datetime) -> Months:
        """Return the months as they were at an instant, before later restarts."""
        return Months([one for one in self.anchors if one[0] <= time])

    def is_restart(self, end: dt.datetime) -> bool:
        """Return whether a new billing day has cut short the month that ends at an instant."""
        return self.until(end - TICK).span(end - TICK)[1] > end

    def name(self, month: Span) -> str:
        """Return the name of a month.

        One that ends during the 1st has that of the month before, unless it began that day.
        """
        first, last = (time.astimezone(ZoneInfo(self.zone)).date() for time in (month[0], month[1] - TICK))
        end = month[1].astimezone(ZoneInfo(self.zone)).date()
        return f"{end - DAY if end.day == 1 and first != end else last:%Y-%m}"
