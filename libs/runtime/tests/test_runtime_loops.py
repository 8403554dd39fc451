"""Clocks, random generators and event loops."""

import asyncio
import os
import signal

import pytest
import uvloop

from tallymark_runtime.system.clock import ManualClock, RealClock, SteadyClock
from tallymark_runtime.system.loops import new_event_loop, run
from tallymark_runtime.system.randomness import new_random


@pytest.mark.parametrize("clock", [RealClock(), ManualClock()])
def test_clocks_never_go_back(clock):
    """The real and the manual clock give nanoseconds."""
    readings = [clock.monotonic_ns() for _ in range(100)]
    assert readings == sorted(readings)
    assert all(type(reading) is int for reading in readings)
    assert clock.now_ns() > 1_600_000_000 * 10**9


def test_a_manual_clock_moves_only_when_told():
    """Wall time and monotonic time move together. The wall time can also jump alone."""
    clock = ManualClock(wall_ns=100, monotonic_ns=5)
    clock.advance(10)
    assert (clock.now_ns(), clock.monotonic_ns()) == (110, 15)
    clock.wall_ns = 50
    assert (clock.now_ns(), clock.monotonic_ns()) == (50, 15)


def test_two_random_generators_differ():
    """Each has its own seed."""
    assert new_random().getrandbits(128) != new_random().getrandbits(128)


def test_the_event_loop_is_uvloop():
    """Every server has uvloop installed."""
    loop = new_event_loop()
    loop.close()
    assert isinstance(loop, uvloop.Loop)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_asks_main_to_stop(number):
    """`run` returns the result of `main`, and removes its signal handlers."""
    before = signal.getsignal(number)

    async def main(stop):
        os.kill(os.getpid(), number)
        await stop.wait()
        return "stopped"

    assert run(main) == "stopped"
    assert signal.getsignal(number) in (before, signal.SIG_DFL, signal.default_int_handler)
    signal.signal(number, before)


def test_a_second_signal_cancels_main():
    """It is for a user who doesn't want to wait."""

    async def main(stop):
        os.kill(os.getpid(), signal.SIGTERM)
        await stop.wait()
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(asyncio.CancelledError):
        run(main)
    signal.signal(signal.SIGTERM, before)


def test_a_steady_clock_follows_small_corrections_only() -> None:
    """Within ten seconds of the boot clock it is the wall clock.

    After a larger jump it goes on from its last time.
    """
    behind = ManualClock()
    reports: list[str] = []
    clock = SteadyClock(behind, reports.append)
    start = clock.now_ns()
    behind.advance(5 * 10**9)
    behind.wall_ns += 9 * 10**9  # a small correction
    assert clock.now_ns() == start + 14 * 10**9
    behind.wall_ns += 20 * 60 * 10**9
    behind.advance(10**9)
    assert clock.now_ns() == start + 15 * 10**9
    behind.advance(10**9)
    assert clock.now_ns() == start + 16 * 10**9
    assert len(reports) == 1
    assert "+1200.0 s" in reports[0]
    behind.wall_ns -= 20 * 60 * 10**9
    assert clock.now_ns() == start + 16 * 10**9
    behind.wall_ns -= 36 * 86_400 * 10**9
    behind.advance(10**9)
    assert clock.now_ns() == start + 17 * 10**9
    assert len(reports) == 2


def test_a_steady_clock_can_follow_the_end_of_a_suspension() -> None:
    """It also follows the correction of that jump, but no longer jump, and no other jump back."""
    machine, hour = ManualClock(), 3_600 * 10**9
    clock = SteadyClock(machine, suspension_ns_max=24 * hour)
    start = clock.now_ns()
    for hours, expected in ((5, 5), (0, 0), (-1, 0), (25, 0), (24, 24)):
        machine.wall_ns = start + hours * hour
        assert clock.now_ns() == start + expected * hour
