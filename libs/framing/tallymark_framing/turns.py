"""Helpers that split long work into steps and yield to the event loop between steps."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Generator, Iterable, Sequence
from typing import Final, TypeVar

T = TypeVar("T")

TURN_SECONDS: Final = 0.004  # how long work runs before it yields to the event loop
_SORTED: Final = 5_000  # at once
_ITEMS: Final = 128  # items between two clock checks


class Turns:
    """Yields to the event loop periodically, because yielding at every step costs more than a short step."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._until = self._loop.time() + TURN_SECONDS

    async def step(self) -> None:
        """Call this between steps."""
        if self._loop.time() >= self._until:
            await asyncio.sleep(0)
            self._until = self._loop.time() + TURN_SECONDS


async def in_steps(steps: Generator[None, None, T]) -> T:
    """Run a generator to its end, and return what it returns."""
    turns = Turns()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            found: T = end.value
            return found
        await turns.step()


async def listed(items: Iterable[T]) -> list[T]:
    """Return a list of what takes a while to make."""
    turns = Turns()
    found = []
    for item in items:
        found.append(item)
        if not len(found) % _ITEMS:
            await turns.step()
    return found


async def ordered(items: Sequence[T]) -> list[T]:
    """Return items in order, as `sorted` does."""
    turns, pieces = Turns(), []
    for at in range(0, len(items), _SORTED):
        pieces.append(sorted(items[at : at + _SORTED]))  # type: ignore[type-var]
        await turns.step()
    return await listed(heapq.merge(*pieces))  # type: ignore[type-var]
