"""Threads on virtual time, for blocking calls that wait for a network.

A thread is a greenlet that runs in a turn of its process's loop, until it ends or calls `block`. It therefore
freezes and dies with its process, and goes on if its caller is cancelled, as a real thread does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from greenlet import getcurrent, greenlet

from .wires import WiredLoop


class ThreadedLoop(WiredLoop):
    """A loop whose executors run functions that may call `block`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._threads: dict[greenlet, None] = {}

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()

        def run() -> None:
            try:
                settle, outcome = future.set_result, func(*args)
            except Exception as error:
                settle, outcome = future.set_exception, error
            del self._threads[getcurrent()]
            if not future.done():
                settle(outcome)

        thread = greenlet(run)
        self._threads[thread] = None
        self.call_soon(thread.switch)
        return future

    def block(self, begin: Callable[[Callable[[Any], None]], None]) -> Any:
        """Block the calling thread. `begin` gets a function that wakes the thread with this call's result."""
        thread = getcurrent()
        assert thread in self._threads, "a call blocks the event loop"
        begin(lambda result: self.post(thread.switch, result))
        return thread.parent.switch()

    def end_threads(self) -> None:
        """Unwind the threads of a killed process, which the garbage collector can't do."""
        for thread in list(self._threads):
            while thread:
                thread.throw()
