"""Lets concurrent callers share one run of a step that processes everything stored before it starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary


@dataclass
class _Runs:
    """The runs for one key, which are numbered from 1."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    last_started: int = 0
    last_shared: int = 0


class SharedRuns:
    """Runs one step at a time for each key. A key is kept only while it has callers."""

    def __init__(self) -> None:
        self._by_key: WeakValueDictionary[Hashable, _Runs] = WeakValueDictionary()

    async def run(self, key: Hashable, step: Callable[[], Awaitable[bool]]) -> bool:
        """Run a step, unless a run that began after this call has returned True.

        Return True if there was such a run, and otherwise the step's result. Raises the step's errors.
        """
        runs = self._by_key.setdefault(key, _Runs())
        started_before = runs.last_started
        async with runs.lock:
            if runs.last_shared <= started_before:
                runs.last_started += 1
                if await step():
                    runs.last_shared = runs.last_started
            return runs.last_shared > started_before
