"""The background thread whose event loop runs a blocking client's calls."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, cast

from tallymark import hosts
from tallymark.connections.calls import closed
from tallymark_protocol.errors import InvalidRequestError


class _Call[T]:
    """A coroutine that another thread waits for. All methods run on the loop, where no interrupts come.

    A future of `concurrent.futures` won't do: an interrupt at the wrong moment would leave its lock held, and
    the loop waiting for that lock.

    Attributes:
        ended: is released once, at the end.
        answer: the coroutine's result.
        error: the coroutine's exception.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, T],
        unheard: Callable[[T], None] | None,
    ) -> None:
        self.answer: T | None = None
        self.error: BaseException | None = None
        self.ended = hosts.new_latch()
        self._loop = loop
        self._work = work
        self._unheard = unheard
        self._task: asyncio.Task[T] | None = None
        self._is_left = False
        self._is_over = False

    def begin(self) -> None:
        """Start it."""
        self._task = self._loop.create_task(self._work)
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.error = closed()
        else:
            self.error = task.exception()
            if self.error is None:
                self.answer = task.result()
        self._is_over = True
        self.ended.release()
        if self._is_left:
            self._keep()

    def leave(self) -> None:
        """Cancel the coroutine, because nobody waits for it any more."""
        self._is_left = True
        if self._task is None:
            self._work.close()
        elif self._is_over:
            self._keep()
        else:
            self._task.cancel()  # if the task has just ended, `_end` follows

    def _keep(self) -> None:
        if self._unheard is not None and self.error is None:
            self._unheard(cast("T", self.answer))


class LoopThread:
    """A daemon thread that runs an event loop until it is stopped."""

    def __init__(self) -> None:
        # Guards the field below. Reentrant, because a signal handler may close the client in the middle of a
        # call. A forked child doesn't use its copy, which a thread of the parent may have held.
        self._lock = threading.RLock()
        self._stopped = False  # whether the loop was told to stop, and would never run a new coroutine
        started, self._ended = hosts.new_lock(), hosts.new_lock()
        started.acquire()
        self._ended.acquire()
        self._error: Exception | None = None
        hosts.start_thread(lambda: self._run(started))
        started.acquire()
        if self._error is not None:
            raise self._error

    def _run(self, started: threading.Lock) -> None:
        try:
            self.loop = hosts.new_loop()  # here, because gevent binds the loop's selector to its thread
        except Exception as error:  # no descriptor is left, or a test forbids sockets
            self._error = error
            return
        finally:
            started.release()
        try:
            self._serve()
        finally:
            self._ended.release()

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        # A thread that still waits for one of these tasks would wait for ever.
        left = asyncio.all_tasks(self.loop)
        for task in left:
            task.cancel()
        self.loop.run_until_complete(asyncio.gather(*left, return_exceptions=True))
        self.loop.close()

    def run[T](self, work: Coroutine[Any, Any, T], *, unheard: Callable[[T], None] | None = None) -> T:
        """Run a coroutine on the loop and wait for it. An interrupt cancels it.

        If the coroutine has already returned, `unheard` is called on the loop with its result.
        """
        if hosts.running_loop() is self.loop:
            work.close()
            raise InvalidRequestError("a blocking call on the client's own thread would wait for itself")
        call = _Call(self.loop, work, unheard)
        try:
            with self._lock:
                if self._stopped or sys.is_finalizing():  # Python has stopped all daemon threads then
                    work.close()
                    raise closed()
                try:
                    self.loop.call_soon_threadsafe(call.begin)
                except RuntimeError:  # a signal handler has just closed the client
                    work.close()
                    raise closed() from None
            call.ended.acquire()
            if call.error is None:
                return cast("T", call.answer)
        except BaseException:
            # Ctrl-C, for example. The call's chunks stay resolvable, as after any cancellation.
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self.loop.call_soon_threadsafe(call.leave)
            raise
        try:
            raise call.error
        finally:
            del call  # breaks a reference cycle: traceback, call, error

    def stop(self) -> None:
        """Stop the loop, and wait for the thread."""
        with self._lock:
            self._stopped = True
            self.loop.call_soon_threadsafe(self.loop.stop)
        self._ended.acquire()
