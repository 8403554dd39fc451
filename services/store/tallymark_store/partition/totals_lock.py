"""Pauses folding while a thread reads all of a partition's totals.

A copy of the state, a digest or a ranking of all accounts must reflect one offset, and takes long enough to
stall the event loop. Copying all totals first would stall it too. A thread therefore does the work while the
partition's fold pauses. Appends, the log and the judge continue; reads wait.

Only one function at a time holds a partition's totals, and it first folds the committed records, so the fold
makes progress however many functions run in a row. A read that waits for one function doesn't also wait for
the next.

The fold's own scan for an erasure is the exception. The function whose turn it is may be waiting for that
record, so the scan takes no turn, and may run beside the function.

The threads are dedicated to this work, and no more functions run than there are threads, so a function never
holds totals while it waits for a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, TypeVar

from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.fold import Fold

T = TypeVar("T")

LOCKED_PARTITIONS_MAX: Final = 2  # of all partitions at once: each keeps a processor busy


class TotalsLock:
    """The right to hold a partition's totals, for one function after the other."""

    def __init__(self, fold: Callable[[], Fold]) -> None:
        self._fold = fold  # a function, because a partition's fold can be replaced
        self._lock = asyncio.Lock()
        self._released = asyncio.Event()  # of the present hold
        self._readers = 0  # threads that read the totals now

    @contextlib.asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Keep other functions from holding the totals in the block. The fold goes on until `run`."""
        async with self._lock:
            yield

    async def run(self, running: Awaitable[T]) -> T:
        """Hold the totals until `running` has ended, also where the caller is cancelled.

        All but the fold call it inside `taken`.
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
                self._released.set()  # reads that wait come before the next function

    async def wait(self) -> None:
        """Wait until nobody holds the totals; nobody will for the rest of this turn of the loop."""
        while self._fold().state.held:
            await self._released.wait()
