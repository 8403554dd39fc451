"""Thread pools that serve one purpose, and waiting for a thread despite a cancellation."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from tallymark_framing.shields import shield

T = TypeVar("T")


class DedicatedThreads:
    """A thread pool for one purpose, so that up to `count` functions start without queueing."""

    def __init__(self, count: int, name: str) -> None:
        self._executor = ThreadPoolExecutor(count, name)

    async def __call__(self, function: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Run a function in a thread."""
        return await asyncio.get_running_loop().run_in_executor(
            self._executor, partial(function, *args, **named)
        )

    def close(self) -> None:
        """Shut the pool down without waiting for its threads."""
        self._executor.shutdown(wait=False)


async def wait_despite_cancel(running: Awaitable[T], on_cancel: Callable[[], None] = lambda: None) -> T:
    """Wait for a thread's work. A cancellation takes effect only afterwards, as a thread can't be stopped."""
    task: asyncio.Future[T] = asyncio.ensure_future(running)
    try:
        return await shield(task)
    except asyncio.CancelledError:
        on_cancel()
        while not task.done():
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await shield(task)
        raise
