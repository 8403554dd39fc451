"""Pauses folding while a thread reads all of a partition's totals.

A copy of the state, a digest or a ranking of all accounts must reflect one offset, and takes long enough to
stall the event loop. Copying all totals first would stall it too. A thread therefore does the work while the
partition's fold pauses. Appends, the log and the judge continue; reads wait.

Only one function at a time holds the lock, and it first folds the committed records, so the fold makes
progress however many functions run in a row. A read that waits for one function doesn't also wait for the
next.

The fold's own scan for an erasure is the exception. The function that holds the lock may be waiting for the
erasure's record to be folded, so the scan skips `exclusive`, and may run beside the function.

The threads are dedicated to this work, and no more functions run than there are threads, so a function never
holds totals while it waits for a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.fold import Fold

# The most partitions whose totals are read at once. Each read occupies a processor.
LOCKED_PARTITIONS_MAX: Final = 2


class TotalsLock:
    """Lets one function at a time read a partition's totals in a thread, while the fold pauses."""

    def __init__(self, fold: Callable[[], Fold]) -> None:
        self._fold = fold  # a function, because a partition's fold can be replaced
        self._lock = asyncio.Lock()
        self._released = asyncio.Event()  # is set when the last reading thread has finished
        self._readers = 0  # threads that read the totals now

    @contextlib.asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold the lock during the block. The fold continues until `run` is called."""
        async with self._lock:
            yield

    async def run[T](self, running: Awaitable[T]) -> T:
        """Pause the fold until the awaitable `running` has ended, even if the caller is cancelled.

        Every caller except the fold itself calls this inside `exclusive`.
        """
        self._readers += 1
        self._fold().state.held = True
        self._released.clear()
        try:
            return await wait_despite_cancel(running)
        finally:
            self._readers -= 1
            if not self._readers:
                self._fold().state.held = False
                self._released.set()  # waiting reads resume before the next function starts

    async def wait(self) -> None:
        """Wait until no thread reads the totals. That stays true until the caller's next `await`."""
        while self._fold().state.held:
            await self._released.wait()
