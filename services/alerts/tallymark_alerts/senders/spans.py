"""Computes the time spans that a sender scans for usage to report. Pure.

An hour is reported once it is over. Whole days in the metric's time zone are cheap to compare, because the
stores keep daily totals. The current day is counted from raw events, so it is scanned separately.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tallymark_protocol.definitions.senders import oldest_billable, oldest_reportable
from tallymark_protocol.periods.boundaries import day_of, hour_of
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import ZoneTable

# After the end of an hour, so that most of its events are there: what comes later makes a report of its own.
DELAY_NS: Final = 120 * SECOND_NS


class ScanSpan(NamedTuple):
    """A span to scan."""

    span: Period
    is_expired: bool = False  # whether its usage is too old to be sent
    is_day: bool = False  # whether it lies within one day
    is_piece: bool = False  # whether it is a day of a longer span that can't be read as a whole
    is_old: bool = False  # whether its usage is too old for Stripe, but may be deferred

    @property
    def is_recent(self) -> bool:
        """Whether the span's usage is recent enough for reports to carry its own time."""
        return not self.is_expired and not self.is_old

    @property
    def key(self) -> tuple[bool, int]:
        """A key that stays the same from run to run while the span's bounds move. Not for expired spans."""
        return self.is_day, self.span.start_ns if self.is_piece else -self.is_old


def scan_spans(start_ns: int, now_ns: int, zone: ZoneTable, *, next_invoice_ns: int = 0) -> list[ScanSpan]:
    """Return the spans from a sender's start to the end of the last hour that is over."""
    end_ns = hour_of(now_ns - DELAY_NS, zone).start_ns
    oldest_ns = oldest_reportable(now_ns, zone)
    billable_ns = max(start_ns, oldest_billable(now_ns, zone, next_invoice_ns=next_invoice_ns))
    today_ns = day_of(end_ns, zone).start_ns
    found = [
        ScanSpan(Period(start_ns, billable_ns), is_expired=True),
        ScanSpan(Period(billable_ns, max(oldest_ns, billable_ns)), is_old=True),
        ScanSpan(Period(max(start_ns, oldest_ns), max(today_ns, start_ns))),
        ScanSpan(Period(max(start_ns, today_ns), max(end_ns, start_ns)), is_day=True),
    ]
    return [scan for scan in found if scan.span.start_ns < scan.span.end_ns]
