"""Registers names in the background: those of allowed takes, and those that a restore may have lost.

A take doesn't wait for this. If it were cancelled during that wait, its caller would see a refusal although
its event is stored. The exception is the API of a server with `backup_wait`, whose answer must outlast it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import Context
from typing import Final

from tallymark.connections.account_numbers import NameCache

_NAMES_MAX: Final = 100_000  # that wait; an account's next take registers a name that was left out
_ATTEMPTS_MAX: Final = 60
_ATTEMPT_S: Final = 10.0
_PAUSE_S: Final = 1.0


class DeferredNames:
    """The names that one client has yet to register, on one loop."""

    def __init__(self, cache: NameCache) -> None:
        self._cache = cache
        self._waiting: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    def register(self, names: Iterable[str]) -> None:
        """Begin to register names."""
        if len(self._waiting) < _NAMES_MAX:
            self._waiting.update(names)
        if self._waiting and (self._task is None or self._task.done()):
            # The task works for all callers, so it doesn't inherit the context of the first one.
            self._task = asyncio.get_running_loop().create_task(self._run(), context=Context())

    async def _run(self) -> None:
        failures = 0
        while self._waiting and failures < _ATTEMPTS_MAX:
            names = [*self._waiting]
            error = (await self._cache.learn(names, asyncio.get_running_loop().time() + _ATTEMPT_S)).error
            if error is None or not error.retriable:
                self._waiting.difference_update(names)
            else:
                failures += 1
                await asyncio.sleep(_PAUSE_S)

    async def finish(self, timeout: float) -> None:
        """Wait for the registrations, and give up after `timeout` seconds."""
        if self._task is not None and not self._task.done():
            timer = asyncio.get_running_loop().call_later(timeout, self._task.cancel)
            await asyncio.gather(self._task, return_exceptions=True)
            timer.cancel()
