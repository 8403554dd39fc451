"""Helpers for the life of tasks and services: starting, stopping, and waiting with a time limit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Protocol


class Service(Protocol):
    """An object that runs from `start` to `close`."""

    async def start(self) -> None:
        """Begin to run."""
        ...

    async def close(self) -> None:
        """Stop, also after a failed start."""
        ...


async def started[S: Service](service: S) -> S:
    """Start a service and return it. If the start fails or is cancelled, close the service."""
    try:
        await service.start()
    except BaseException:
        await service.close()
        raise
    return service


async def stop_tasks(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel tasks and wait until they have ended, ignoring their errors. None stands for no task."""
    present = [task for task in tasks if task is not None]
    for task in present:
        task.cancel()
    await asyncio.gather(*present, return_exceptions=True)


async def wait_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until an event is set, at most for `timeout_s` (None: no limit). Return False after a timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


class Interruptions:
    """Blocks of code that another task can end early."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Timeout, None] = {}

    @contextlib.asynccontextmanager
    async def block(self) -> AsyncIterator[None]:
        """Run a block. After `interrupt`, the block is cancelled, and its task goes on behind it."""
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._running[timeout] = None
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
        finally:
            self._running.pop(timeout, None)

    def interrupt(self) -> None:
        """End the blocks that are running."""
        running, self._running = self._running, {}
        for timeout in running:
            timeout.reschedule(0)


def drop_tracebacks(error: BaseException) -> None:
    """Free what the functions held through which an error, or its causes, have passed.

    A function that holds the error's future forms a cycle with its traceback, and a server seldom collects
    those. Call this once the error is answered.
    """
    waiting: list[BaseException | None] = [error]
    while waiting:
        one = waiting.pop()
        if one is not None and one.__traceback__ is not None:
            one.__traceback__ = None
            waiting += one.__cause__, one.__context__
