"""A semaphore whose free slots go to the caller that holds the fewest."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable


class FairSemaphore[C]:
    """Slots for long work. Call `release` once for each `acquire` that has returned.

    Args:
        slots: how many there are.
        may_start: returns whether a caller that holds so many slots may get more. Call `grant` when that
            may have changed.
    """

    def __init__(self, slots: int, may_start: Callable[[C, int], bool]) -> None:
        self._free = slots
        self._may_start = may_start
        self._held: Counter[C] = Counter()
        # By caller, the slots that each of its requests waits for. The caller served last comes last.
        self._waiting: dict[C, OrderedDict[asyncio.Future[None], int]] = {}

    async def acquire(self, caller: C, slots: int = 1) -> None:
        """Wait for slots."""
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(caller, OrderedDict())[granted] = slots
        self.grant()
        try:
            await granted
        except asyncio.CancelledError:
            if granted in self._waiting.get(caller, ()):
                self._dequeue(caller, granted)
                self.grant()
            else:
                self.release(caller, slots)
            raise

    def release(self, caller: C, slots: int = 1) -> None:
        """Give slots back."""
        self._free += slots
        self._held[caller] -= slots
        if not self._held[caller]:
            del self._held[caller]
        self.grant()

    def grant(self) -> None:
        """Give the free slots to waiting requests. No request overtakes one that needs more slots."""
        while self._free:
            able = [caller for caller in self._waiting if self._may_start(caller, self._held[caller])]
            if not able:
                return
            caller = min(able, key=self._held.__getitem__)
            granted, slots = next(iter(self._waiting[caller].items()))
            if slots > self._free:
                return
            self._dequeue(caller, granted)
            if caller in self._waiting:
                self._waiting[caller] = self._waiting.pop(caller)
            self._free -= slots
            self._held[caller] += slots
            if not granted.done():
                granted.set_result(None)

    def _dequeue(self, caller: C, granted: asyncio.Future[None]) -> None:
        del self._waiting[caller][granted]
        if not self._waiting[caller]:
            del self._waiting[caller]
