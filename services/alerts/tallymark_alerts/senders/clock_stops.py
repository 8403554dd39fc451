"""Says when a test clock has to stop for a sender's next run (ADR 46). Pure.

A sender runs every minute, but few runs have anything to do. New events arrive before a move, so a run after their hour reports them.
"""

from __future__ import annotations

from typing import Final

from tallymark_alerts.senders.spans import DELAY_NS
from tallymark_protocol.periods.boundaries import DAY_NS, day_of, hour_of
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import ZoneTable

_RETRY_NS_MIN: Final = 300 * SECOND_NS


class ClockStops:
    """The stops of one sender, whose hours are those of a zone."""

    def __init__(self, zone: ZoneTable) -> None:
        self._zone = zone
        self._hourly_until_ns = 0
        self._failing_since_ns = 0

    def next_ns(self, now_ns: int, *, is_first: bool, is_hourly: bool, is_failing: bool) -> int:
        """Return the time of the next run.

        Args:
            now_ns: the time of the last run.
            is_first: whether the move begins now.
            is_hourly: whether the next hour needs a run of its own.
            is_failing: whether reports wait for an endpoint that has failed.
        """
        if is_first:
            self._hourly_until_ns = now_ns
        past_ns = now_ns - DELAY_NS
        hour = hour_of(past_ns, self._zone)
        is_hourly = is_hourly or hour.start_ns <= self._hourly_until_ns
        found_ns = (hour if is_hourly else day_of(past_ns, self._zone)).end_ns + DELAY_NS
        self._failing_since_ns = (self._failing_since_ns or now_ns) if is_failing else 0
        if is_failing:
            pause_ns = min(max((now_ns - self._failing_since_ns) // 2, _RETRY_NS_MIN), DAY_NS)
            found_ns = min(found_ns, now_ns + pause_ns)
        return found_ns
