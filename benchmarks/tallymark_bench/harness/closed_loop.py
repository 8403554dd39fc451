"""Runs callers in closed loops, and records the latency of their calls."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import msgspec

from tallymark_runtime.system.loops import new_event_loop

Call = Callable[[int], Awaitable[int]]  # gets its number, and returns how many events it stored

WARM_SECONDS = 1.0  # not counted


class Load(msgspec.Struct):
    """The events, calls and times of a load."""

    calls: int
    events: int
    seconds: float
    p50_ms: float
    p99_ms: float

    @property
    def events_per_second(self) -> float:
        """The rate of events."""
        return self.events / self.seconds

    @property
    def calls_per_second(self) -> float:
        """The rate of calls."""
        return self.calls / self.seconds


def run_with_uvloop[T](main: Coroutine[Any, Any, T]) -> T:
    """Do as `asyncio.run`, with uvloop if it is installed."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(main)


def percentile(sorted_values: list[float], fraction: float) -> float:
    """Return the value below which a fraction of the values lies; 0 if there are no values."""
    if not sorted_values:
        return 0.0
    return sorted_values[min(len(sorted_values) - 1, int(fraction * len(sorted_values)))]


async def closed_loop(
    call: Call, *, callers: int, seconds: float, warm_seconds: float = WARM_SECONDS
) -> Load:
    """Let `callers` call `call(number)` for `seconds`, each again as soon as it has its answer.

    Calls that begin in the first `warm_seconds` are not counted.
    """
    (load,) = await alternating_loop([call], callers=callers, seconds=seconds, warm_seconds=warm_seconds)
    return load


async def alternating_loop(
    calls: Sequence[Call], *, callers: int, seconds: float, warm_seconds: float = WARM_SECONDS
) -> list[Load]:
    """Do as `closed_loop`, but let each caller make different calls in turn.

    Return the load of each of `calls`.
    """
    clock = time.perf_counter
    counted_from = clock() + warm_seconds
    until = counted_from + seconds
    times: list[list[float]] = [[] for _ in calls]
    events = [0] * len(calls)
    number = 0
    last = counted_from

    async def caller() -> None:
        nonlocal number, last
        for index, call in itertools.cycle(enumerate(calls)):
            begun = clock()
            if begun >= until:
                return
            number += 1
            stored = await call(number)
            ended = clock()
            if begun >= counted_from:
                times[index].append(ended - begun)
                events[index] += stored
                last = max(last, ended)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return [
        Load(
            calls=len(taken),
            events=stored,
            seconds=max(last - counted_from, 1e-9),
            p50_ms=percentile(taken, 0.50) * 1e3,
            p99_ms=percentile(taken, 0.99) * 1e3,
        )
        for taken, stored in zip(map(sorted, times), events, strict=True)
    ]


def time_calls(
    call: Callable[[str], object], accounts: Sequence[str], seconds: float, pause_s: float
) -> list[int]:
    """Make a blocking call for the accounts in turn. Return the nanoseconds of each call."""
    clock, times = time.perf_counter_ns, list[int]()
    end = clock() + seconds * 1e9
    while clock() < end or len(times) < len(accounts):
        account = accounts[len(times) % len(accounts)]
        began = clock()
        call(account)
        times.append(clock() - began)
        if pause_s:
            time.sleep(pause_s)
    return times
