"""Event loop helpers: uvloop if installed, shutdown on SIGTERM and SIGINT, busy polling, and shared tasks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from tallymark_framing.polling import Polling
from tallymark_framing.write_turns import turn_of
from tallymark_runtime.system.clock import Clock

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_POLL_S = 0.001


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Make a uvloop loop, or asyncio's own where uvloop is not installed."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def run[T](
    main: Callable[[asyncio.Event], Coroutine[Any, Any, T]], on_stop: Callable[[], None] = lambda: None
) -> T:
    """Run `main(stop)` to its end on a loop of its own and return what it returns.

    The first SIGTERM or SIGINT sets `stop`: `main` then finishes its work under way and returns. A second
    signal cancels `main`, which raises `asyncio.CancelledError`. The signal's handler calls `on_stop`, even
    while the loop is blocked.
    """
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(_with_signals(main, on_stop))


@contextlib.contextmanager
def polling(window_us: int, clock: Clock) -> Iterator[None]:
    """Have the running loop poll for so long between requests that follow each other closely; 0: never."""
    loop = asyncio.get_running_loop()
    turn = turn_of(loop)
    if window_us:
        turn.polling = Polling(loop, window_us * 1_000, clock.monotonic_ns, os.sched_yield)
    try:
        yield
    finally:
        turn.polling = None


def shared_task[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task for callers that each await it by `shield`.

    The task's error counts as seen: when all callers have given up, asyncio would complain about it.
    """
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    return task


async def poll_until(is_done: Callable[[], bool]) -> None:
    """Wait until a condition holds.

    For a test clock, which waits for background work that signals nobody; the caller bounds the time.
    """
    while not is_done():  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)


async def _with_signals[T](
    main: Callable[[asyncio.Event], Coroutine[Any, Any, T]], on_stop: Callable[[], None]
) -> T:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    task = asyncio.current_task()
    assert task is not None, "runs as a task of the runner"

    def on_signal() -> None:
        if stop.is_set():
            task.cancel()
        stop.set()

    earlier = {number: signal.getsignal(number) for number in _STOP_SIGNALS}
    for number in _STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal)
        # The loop learns of a signal through its wakeup descriptor, whichever handler the signal has.
        signal.signal(number, lambda *_: on_stop())
    try:
        return await main(stop)
    finally:
        for number, handler in earlier.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler)
