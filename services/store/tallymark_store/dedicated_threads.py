"""Dedicated thread pools, and a helper that waits for a thread even if the caller is cancelled."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tallymark_framing.shields import shield
from tallymark_runtime.system.memory_guard import GUARD


class DedicatedThreads:
    """A thread pool for one purpose, so that up to `count` functions start without queueing."""

    def __init__(self, count: int, name: str) -> None:
        self._executor = ThreadPoolExecutor(count, name)

    async def __call__(self, function: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Run a function in a thread."""

        def run() -> Any:
            GUARD.release_freed()  # checkpoints, merges and spills can't be refused, and overlap
            return function(*args, **named)

        return await asyncio.get_running_loop().run_in_executor(self._executor, run)

    def close(self) -> None:
        """Shut the pool down without waiting for its threads."""
        self._executor.shutdown(wait=False)


async def wait_despite_cancel[T](running: Awaitable[T], on_cancel: Callable[[], None] = lambda: None) -> T:
    """Await work that runs in a thread. Threads can't be stopped, so a cancellation waits for the work."""
    task: asyncio.Future[T] = asyncio.ensure_future(running)
    try:
        return await shield(task)
    except asyncio.CancelledError:
        on_cancel()
        while not task.done():
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await shield(task)
        raise
