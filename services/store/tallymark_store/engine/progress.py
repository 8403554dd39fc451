"""Lets coroutines wait for a store's next sync, commit or change of leadership."""

from __future__ import annotations

import asyncio

from tallymark_protocol.errors import UnavailableError


class Progress:
    """A condition variable for the state of the log, and a count of each partition's ended leaderships.

    Args:
        stopped: is set when the log has failed.

    Attributes:
        waiters: a future for each coroutine in `wait`. The write path calls `notify` only if there are any.
    """

    def __init__(self, stopped: asyncio.Event) -> None:
        self.waiters: list[asyncio.Future[None]] = []
        self._stopped = stopped
        self._loop = asyncio.get_running_loop()
        self._generations: dict[int, int] = {}  # by partition

    def notify(self) -> None:
        """Wake the coroutines in `wait`."""
        waiting, self.waiters = self.waiters, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def wait(self) -> None:
        """Wait for the next sync, commit, or change of leadership.

        Raises:
            UnavailableError: the log has failed.
        """
        if self._stopped.is_set():
            raise UnavailableError("the log has failed")
        future = self._loop.create_future()
        self.waiters.append(future)
        await future

    def generation(self, number: int) -> int:
        """Return a counter that rises whenever this store stops leading a partition, or discards its replica.

        A caller compares the counter before and after an `await`. If it has changed, the caller's uncommitted
        records may have been truncated.
        """
        return self._generations.get(number, 0)

    def end_generation(self, number: int) -> None:
        """Increment a partition's generation."""
        self._generations[number] = self.generation(number) + 1
