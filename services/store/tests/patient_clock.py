"""A clock for stores that share one event loop: it stands still while the loop is held up."""

from __future__ import annotations

import asyncio

from tallymark_runtime.system.clock import RealClock

BEAT_S = 0.02
LATE_NS = 100_000_000  # so much of a hold-up counts


class PatientClock:
    """The machine's clocks, without hold-ups of the loop in the monotonic time.

    On a busy machine a loop with several stores can stand still for longer than their leases last. No store
    could renew its lease in that time, and the coordinator's twin would end all of them. So the time of
    leases stops, too. A beat on the loop shows that the loop runs. Call `start` on the loop; the clock goes
    on as the machine's until then.
    """

    def __init__(self) -> None:
        self._clock = RealClock()
        self._held_ns = 0  # the time of all hold-ups
        # The machine's time at which the clock stops, unless the next beat comes; 0: never.
        self._limit_ns = 0
        self._timer: asyncio.TimerHandle | None = None

    def now_ns(self) -> int:
        return self._clock.now_ns()

    def monotonic_ns(self) -> int:
        now_ns = self._clock.monotonic_ns()
        return (min(now_ns, self._limit_ns) if self._limit_ns else now_ns) - self._held_ns

    def start(self) -> None:
        """Begin to beat."""
        if self._timer is None:
            self._beat()

    def stop(self) -> None:
        """Stop beating. The clock goes on."""
        if self._timer is not None:
            self._timer.cancel()
            self._held_ns, self._limit_ns = self._held_until(self._clock.monotonic_ns()), 0
            self._timer = None

    def _held_until(self, now_ns: int) -> int:
        return self._held_ns + (max(0, now_ns - self._limit_ns) if self._limit_ns else 0)

    def _beat(self) -> None:
        now_ns = self._clock.monotonic_ns()
        self._held_ns = self._held_until(now_ns)
        self._limit_ns = now_ns + int(BEAT_S * 1e9) + LATE_NS
        self._timer = asyncio.get_running_loop().call_later(BEAT_S, self._beat)
