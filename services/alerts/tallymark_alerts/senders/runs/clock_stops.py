"""Says when a test clock has to stop for a sender's next run (ADR 46). Pure.

A sender runs every minute, but few runs have anything to do. New events arrive before a move, so a run after
their hour reports them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.spans import DELAY_NS
from tallymark_protocol.periods.boundaries import DAY_NS, hour_of
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import ZoneTable

_RETRY_NS_MIN: Final = 300 * SECOND_NS
# For events that arrive during a move; far less than the age at which usage expires.
_IDLE_NS: Final = 7 * DAY_NS


class ClockStops:
    """The stops of one sender, whose hours are those of a zone."""

    def __init__(self, sender: Sender, zone: ZoneTable) -> None:
        self._sender = sender
        self._zone = zone
        self._move_began_ns = 0
        self._failing_since_ns = 0

    def next_ns(
        self, now_ns: int, *, is_first: bool, is_failing: bool, period_ends: Callable[[Period], list[int]]
    ) -> int:
        """Return the time of the next run.

        Args:
            now_ns: the time of the last run.
            is_first: whether the move begins now.
            is_failing: whether reports wait for an endpoint that has failed.
            period_ends: returns when billing periods end within a span.
        """
        if is_first:
            self._move_began_ns = now_ns
        is_over_time, hour = self._sender.is_over_time, hour_of(now_ns - DELAY_NS, self._zone)
        # An invoice of Stripe waits only an hour for the usage of its period.
        if hour.start_ns <= self._move_began_ns or (is_over_time and self._sender.kind == "stripe"):
            found_ns = min([hour.end_ns, *period_ends(Period(now_ns - DELAY_NS, hour.end_ns))]) + DELAY_NS
        else:
            found_ns = hour.start_ns + DELAY_NS + (DAY_NS if is_over_time else _IDLE_NS)
        self._failing_since_ns = (self._failing_since_ns or now_ns) if is_failing else 0
        if is_failing:
            pause_ns = min(max((now_ns - self._failing_since_ns) // 2, _RETRY_NS_MIN), DAY_NS)
            found_ns = min(found_ns, now_ns + pause_ns)
        return found_ns
