"""Decides when a sender reads from Stripe. Pure.

Stripe limits an account's reads (https://docs.stripe.com/rate-limits).

A sender reads when it has usage. An idle sender that has reported before only looks for changes that drop
reported usage.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol.periods.boundaries import HOUR_NS
from tallymark_protocol.periods.instants import SECOND_NS

BUSY_NS: Final = 900 * SECOND_NS  # between two polls of billing periods while there is usage
_IDLE_NS: Final = HOUR_NS  # between two polls of all idle senders together
_VALIDATED_NS: Final = 4_200 * SECOND_NS  # after a report, within which Stripe lists its rejection
_REJECTIONS_NS_MAX: Final = 1_800 * SECOND_NS  # between two polls of rejections in that time


def idle_pause_ns(idle_ns: int, *, sender_count: int, is_failing: bool) -> int:
    """Return the pause between two polls of billing periods, given how long the sender has been idle."""
    return max(_IDLE_NS * sender_count, idle_ns // 4 if is_failing else 0)


class RejectionPolls:
    """Spaces the polls for rejected reports.

    Most rejections come within seconds, so the pauses double after each hour's reports.
    """

    def __init__(self) -> None:
        self._reported_ns = 0  # when the last report was sent
        self._series_ns = 0  # when the pauses began to grow
        self._polled_ns = 0

    def note_report(self, now_ns: int) -> None:
        """Note that a report was sent, or may have been."""
        self._reported_ns = now_ns
        if now_ns - self._series_ns >= _REJECTIONS_NS_MAX:
            self._series_ns = now_ns

    def note_poll(self, now_ns: int, *, has_found: bool) -> None:
        """Note a poll. After a rejection, more are likely."""
        self._polled_ns = now_ns
        if has_found:
            self._series_ns = now_ns

    def is_due(self, now_ns: int, *, heard_ns: int) -> bool:
        """Return whether to poll, given up to when rejections are known."""
        if heard_ns > self._reported_ns + _VALIDATED_NS:
            return False
        pause_ns = self._polled_ns - self._series_ns
        if self._polled_ns <= self._reported_ns + _VALIDATED_NS:
            pause_ns = min(pause_ns, _REJECTIONS_NS_MAX)
        else:  # Stripe hasn't answered
            pause_ns //= 2
        return now_ns - self._polled_ns >= pause_ns
