"""The clock port: wall time for timestamps, and boot time for deadlines.

This is the only module in the project that reads a clock. `RealClock` reads the system clocks, `SteadyClock`
protects servers from wall clock jumps, `TestClock` is the clock that users' tests move, and `ManualClock` is
a fake that advances only on request.

Lease deadlines use boot time, which keeps running while the machine is suspended. With the event loop's
clock, a resumed machine would trust a lease that expired long ago.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Protocol

from tallymark_framing.system_calls import boot_ns


class Clock(Protocol):
    """A source of time."""

    def now_ns(self) -> int:
        """Return wall time: nanoseconds since the Unix epoch. It may jump, also backwards."""
        ...

    def monotonic_ns(self) -> int:
        """Return nanoseconds since some start. They never decrease, and count time asleep."""
        ...


class RealClock:
    """The machine's clocks.

    Servers read them several times for each message, so no function of Python lies in between.
    """

    __slots__ = ()

    now_ns = staticmethod(time.time_ns)
    monotonic_ns = staticmethod(boot_ns)


class SteadyClock:
    """Wall time that does not jump, for the servers' append times and windows.

    This clock follows the wall clock as long as that keeps step with boot time, slewing included. Once the
    two part by more than `STEP_NS`, somebody has set the wall clock, perhaps by mistake. This clock then goes
    on from where it was, at the pace of boot time, until the wall clock comes back or the process is started
    again. Log time never decreases, so a false hour, once stamped, could not be taken back.

    A virtual machine that resumes from a snapshot looks the same: its boot time has stood still, and its host
    sets the wall clock forward. A server that ignored this jump would stamp April's usage with March.

    Args:
        clock: the machine's clocks.
        report: called with a sentence, once for each parting.
        suspension_ns_max: the longest jump forward that is followed, as the end of a suspension. A jump back
            that undoes the last such jump is followed too.
    """

    STEP_NS = 10_000_000_000

    def __init__(
        self, clock: Clock, report: Callable[[str], None] = lambda _: None, suspension_ns_max: int = 0
    ) -> None:
        self.monotonic_ns = clock.monotonic_ns
        self._clock = clock
        self._report = report
        self._wall_ns = clock.now_ns()  # the last answer of `now_ns` ...
        self._boot_ns = clock.monotonic_ns()  # ... and its boot time
        self._parted = False
        self._suspension_ns_max = suspension_ns_max
        self._suspension_ns = 0  # the last jump that was followed, if it went forward

    def now_ns(self) -> int:
        """Return wall time in nanoseconds since the Unix epoch, without its jumps."""
        wall_ns = self._clock.now_ns()
        boot_ns = self._clock.monotonic_ns()
        expected_ns = self._wall_ns + boot_ns - self._boot_ns
        parted = abs(wall_ns - expected_ns) > self.STEP_NS and not self._follow(wall_ns - expected_ns)
        if parted and not self._parted:
            self._report(
                f"the machine's clock jumped by {(wall_ns - expected_ns) / 1e9:+.1f} s; the jump is ignored "
                "until "
                f"the clock is set back or the process restarts"
            )
        self._parted = parted
        self._wall_ns = expected_ns if parted else wall_ns
        self._boot_ns = boot_ns
        return self._wall_ns

    def _follow(self, jump_ns: int) -> bool:
        """Accept a jump if a suspension explains it, and return whether it does."""
        if not -self._suspension_ns - self.STEP_NS <= jump_ns <= self._suspension_ns_max:
            return False
        self._suspension_ns = max(jump_ns, 0)
        self._report(f"the machine's clock jumped by {jump_ns / 1e9:+.1f} s; the server follows it")
        return True


class TestClock:
    """Wall time that runs at the machine's pace, with an offset that tests raise (ADR 46).

    Timeouts and leases go by `monotonic_ns`, which is the machine's.

    Attributes:
        machine: the machine's clock.
        offset_ns: this clock's time minus the machine's.
    """

    __test__ = False  # pytest would collect the class by its name

    def __init__(self, machine: Clock, offset_ns: int) -> None:
        self.machine = machine
        self.offset_ns = offset_ns
        self.monotonic_ns = machine.monotonic_ns

    def now_ns(self) -> int:
        """Return the test's time in nanoseconds since the Unix epoch."""
        return self.machine.now_ns() + self.offset_ns


def machine_clock(clock: Clock) -> Clock:
    """Return the clock for times that other programs compare with their own. It is never a test clock."""
    return clock.machine if isinstance(clock, TestClock) else clock


class ManualClock:
    """A clock that stands still until a test moves it.

    Attributes:
        wall_ns: the answer of `now_ns`; set it to make the wall clock jump.
    """

    __slots__ = ("_monotonic_ns", "wall_ns")

    def __init__(self, wall_ns: int = 1_700_000_000_000_000_000, monotonic_ns: int = 0) -> None:
        self.wall_ns = wall_ns
        self._monotonic_ns = monotonic_ns

    def now_ns(self) -> int:
        """Return wall time in nanoseconds since the Unix epoch."""
        return self.wall_ns

    def monotonic_ns(self) -> int:
        """Return the start plus the nanoseconds moved so far."""
        return self._monotonic_ns

    def advance(self, ns: int) -> None:
        """Move both clocks on by `ns`."""
        assert ns >= 0, "time does not go back; set wall_ns to make the wall clock jump"
        self.wall_ns += ns
        self._monotonic_ns += ns
