"""Limits the rate of responses to readers under load. Pure.

Every response costs the same, however many alerts it carries. If more responses are due in a second than the
rate allows, the rest wait for their turn, and carry more alerts by then. Below the rate no response waits.
"""

from __future__ import annotations


class Pacer:
    """A bucket of `burst` answers that fills at `rate` a second.

    Args:
        rate: answers a second.
        burst: answers that may go out at once.
        now: seconds, by any steady clock; later calls use the same one.
    """

    __slots__ = ("_burst", "_filled", "_level", "_rate")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        assert rate > 0, "the rate is above 0"
        assert burst >= 1, "the bucket has room for an answer"
        self._rate = rate
        self._burst = burst
        self._level = burst
        self._filled = now

    def take(self, now: float) -> bool:
        """Return whether an answer may go out now, and count it as sent if so."""
        self._level = min(self._level + max(now - self._filled, 0.0) * self._rate, self._burst)
        self._filled = now
        if self._level < 1:
            return False
        self._level -= 1
        return True

    def wait_s(self) -> float:
        """Return how long after the last `take` the next answer may go out."""
        return max(1 - self._level, 0.0) / self._rate
