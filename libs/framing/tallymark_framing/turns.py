"""Bounds by time how long all long work together runs in one turn, or iteration, of the event loop (ADR 73).

A **job** is any work that can take more than a few milliseconds. It consists of steps, such as one account
each, and asks between two steps whether its time is over. The jobs that have yielded divide `TURN_SECONDS`
equally in the next turn, or more if the loop is busy. Jobs that begin in a turn share one deadline. A job
makes at least one step in each turn, so a step must be short.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Final
from weakref import WeakKeyDictionary

# A take needs about four turns. uvloop counts whole milliseconds, so there this means one to two of them.
TURN_SECONDS: Final = 0.0015
# On a busy loop, jobs get half as long as they have waited, up to this many times `TURN_SECONDS`. Otherwise
# requests would starve them.
_BUSY_FACTOR: Final = 3
_SORTED: Final = 5_000  # at once
_ITEMS: Final = 128  # items between two clock checks


class _Budget:
    """What the jobs of one loop share."""

    __slots__ = ("until_s", "yielded")

    def __init__(self) -> None:
        self.until_s: float | None = None  # the running job's deadline; None: no job has asked in this turn
        self.yielded = 0  # the jobs that wait to go on

    def end_turn(self) -> None:
        self.until_s = None


_budgets: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Budget]] = WeakKeyDictionary()


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the clock that times steps. Tests replace this function, because their steps take no time."""
    return loop.time


class Turns:
    """The running loop's time for jobs. All instances on one loop share it, so jobs may nest.

    Without a running loop, as in a thread that drives a coroutine itself, a job never yields.
    """

    __slots__ = ("_budget", "_clock", "_loop")
    _clock: Callable[[], float]
    _loop: asyncio.AbstractEventLoop | None

    def __init__(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self._loop, self._clock, self._budget = None, lambda: 0.0, _Budget()
        else:
            self._loop, self._clock = loop, clock_of(loop)
            self._budget = _budgets.get(loop) or _budgets.setdefault(loop, _Budget())

    def is_over(self) -> bool:
        """Return whether the job should stop for this turn. For code that can't await `step`."""
        until_s = self._budget.until_s
        return self._clock() >= (self._begin(TURN_SECONDS) if until_s is None else until_s)

    async def step(self) -> None:
        """Yield to the event loop if the job's time is over. Call this between steps."""
        if self.is_over():
            await self.pause()

    async def pause(self) -> None:
        """Yield to the event loop in any case: after a step that is sized to fill a turn."""
        if self._loop is None:
            return
        budget, paused_s = self._budget, self._clock()
        budget.yielded += 1
        try:
            await asyncio.sleep(0)
            earned_s = min((self._clock() - paused_s) / 2, _BUSY_FACTOR * TURN_SECONDS)
            self._begin(max(earned_s, TURN_SECONDS) / budget.yielded)
        finally:
            budget.yielded -= 1

    def _begin(self, seconds: float) -> float:
        """Set and return the running job's deadline."""
        budget = self._budget
        if budget.until_s is None and self._loop is not None:
            self._loop.call_soon(budget.end_turn)
        budget.until_s = self._clock() + seconds
        return budget.until_s


async def in_steps[T](steps: Generator[None, None, T]) -> T:
    """Run a generator to its end, and return what it returns."""
    turns = Turns()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            found: T = end.value
            return found
        await turns.step()


def at_once[T](steps: Generator[None, None, T]) -> T:
    """Do as `in_steps`, without yielding to the event loop."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            found: T = end.value
            return found


async def listed[T](items: Iterable[T]) -> list[T]:
    """Return a list of what takes a while to make."""
    turns = Turns()
    found = []
    for item in items:
        found.append(item)
        if not len(found) % _ITEMS:
            await turns.step()
    return found


async def ordered[T](items: Sequence[T]) -> list[T]:
    """Return items in order, as `sorted` does."""
    turns, pieces = Turns(), []
    for at in range(0, len(items), _SORTED):
        pieces.append(sorted(items[at : at + _SORTED]))  # type: ignore[type-var]
        await turns.step()
    return await listed(heapq.merge(*pieces))  # type: ignore[type-var]
