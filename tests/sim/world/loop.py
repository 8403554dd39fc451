"""Virtual time: one scheduler for the whole simulation, and an event loop for each simulated process.

`World` keeps a heap of (time, sequence) events. Everything in a simulation runs from it, so one seed is one
history. A process has its own `ProcessLoop`, an asyncio loop without any I/O. Its callbacks run in turns, as
asyncio runs them, each a little later than the call that scheduled it. So a loop that polls without waiting
moves time on and is noticed.

A process can be frozen: nothing of it runs, and its timers fire late. It can be killed: nothing of it ever
runs again, even in the middle of a call. `Crash` is how a port of a dead process ends the running call.
"""

from __future__ import annotations

import asyncio
import itertools
from asyncio import events, format_helpers
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from heapq import heappop, heappush
from typing import Any

from tallymark_ingest.operations.run import TakenOverError
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.disk import DiskError
from tallymark_store.archive.manifest import ArchiveError
from tallymark_store.archive.remote_storage import RemoteStorageError

TURN_NS = 10_000  # how long a turn of a loop takes
MILLISECOND = 1_000_000
SECOND = 1_000_000_000


class Crash(BaseException):
    """The process is dead, and the running call ends here."""


class SimulationError(AssertionError):
    """The simulation found a violated invariant."""


class Timer:
    """A scheduled call that `cancel` can keep from happening.

    Attributes:
        is_over: whether the call has happened, or never will.
    """

    __slots__ = ("is_over",)

    def __init__(self) -> None:
        self.is_over = False

    def cancel(self) -> None:
        """Keep the call from happening."""
        self.is_over = True


# Time, sequence number, call, arguments, timer. Plain tuples are made and compared without Python code.
_Event = tuple[int, int, Callable[..., object], tuple[Any, ...], Timer | None]


class World:
    """The scheduler.

    Attributes:
        now_ns: the time, from 0 on.
        events: how many events have happened.
    """

    def __init__(self, *, events_max: int = 2_000_000) -> None:
        self.now_ns = 0
        self.events = 0
        self.events_max = events_max
        self.is_halted = False  # ends the run at once, because a check has failed
        # The loop that asyncio takes for the running one. It changes only at another loop's turn, as each
        # change is a system call.
        self.running: ProcessLoop | None = None
        self.graveyard: list[Any] = []  # the tasks of dead processes, collected between runs
        self._heap: list[_Event] = []
        # Half of all events are turns, which are scheduled in the order of their times.
        self._turns: deque[_Event] = deque()
        self._sequence = itertools.count()

    def at(self, when_ns: int, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call at a time.

        Calls at the same time happen in the order in which they were scheduled.
        """
        self.after(when_ns - self.now_ns, call, *args)

    def after(self, delay_ns: int, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call after a delay."""
        when_ns = self.now_ns + delay_ns if delay_ns > 0 else self.now_ns
        heappush(self._heap, (when_ns, next(self._sequence), call, args, None))

    def turn(self, call: Callable[[], object]) -> None:
        """Schedule a loop's turn, as `after(TURN_NS, call)` does."""
        self._turns.append((self.now_ns + TURN_NS, next(self._sequence), call, (), None))

    def timer(self, delay_ns: int, call: Callable[..., object], *args: Any) -> Timer:
        """Schedule a call after a delay, and return the means to cancel the call."""
        timer = Timer()
        self.timer_at(self.now_ns + delay_ns, timer, call, *args)
        return timer

    def timer_at(self, when_ns: int, timer: Timer, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call at a time, unless the timer is cancelled by then."""
        timer.is_over = False
        heappush(
            self._heap,
            (max(self.now_ns, when_ns), next(self._sequence), call, args, timer),
        )

    def run(self, until_ns: int, condition: Callable[[], bool] | None = None) -> bool:
        """Run to a time, or until the condition, checked after every event, holds. Return whether it does.

        The run also ends, and returns True, once `is_halted` is set.

        Raises:
            SimulationError: far too many events have happened.
        """
        heap, turns = self._heap, self._turns
        if self.is_halted or (condition is not None and condition()):
            return True
        try:
            while heap or turns:
                is_turn = turns and (not heap or turns[0] < heap[0])
                if (turns if is_turn else heap)[0][0] > until_ns:
                    break
                self.now_ns, _, call, args, timer = turns.popleft() if is_turn else heappop(heap)
                if timer is not None:
                    if timer.is_over:
                        continue
                    timer.is_over = True
                self.events += 1
                if self.events > self.events_max:
                    raise SimulationError(
                        f"{self.events} events at {self.now_ns / 1e9:.3f} s: something never rests"
                    )
                call(*args)
                if self.is_halted or (condition is not None and condition()):
                    return True
        finally:
            if self.running is not None:
                self.running = None
                events._set_running_loop(None)
        self.now_ns = max(self.now_ns, until_ns)
        return condition is not None and condition()


class _Handle(Timer):
    """A call that waits in a loop.

    `context` is None once the call is cancelled: asyncio only ever cancels its handles.
    """

    __slots__ = ("args", "callback", "context")
    __init__ = object.__init__  # a constructor would take as long as all the rest

    args: tuple[Any, ...]
    callback: Any
    context: Context | None

    def cancel(self) -> None:
        """Keep the call from happening."""
        self.is_over = True
        self.context = self.callback = None
        self.args = ()


class ProcessLoop(asyncio.AbstractEventLoop):
    """The event loop of one process life.

    Args:
        world: the scheduler.
        name: the process's name, for messages.
        monotonic_ns: the process's own monotonic clock.
        due_ns: returns the world's time at which that clock will read a time.
        on_error: called with an unhandled exception.
        after_turn: called after each turn.
    """

    def __init__(
        self,
        world: World,
        name: str,
        *,
        monotonic_ns: Callable[[], int],
        due_ns: Callable[[int], int],
        on_error: Callable[[str, BaseException | None], None],
        after_turn: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self.is_alive = True
        self.is_frozen = False
        self.stepping = False  # whether a turn is running
        self._world = world
        self._monotonic_ns = monotonic_ns
        self._due_ns = due_ns
        self._on_error = on_error
        self._after_turn = after_turn
        self._ready: deque[_Handle] = deque()
        self._armed = False
        self._tasks: set[asyncio.Task[Any]] = set()

    # ------------------------------------------------------------ life

    def kill(self) -> None:
        """Let nothing of this process run from now on."""
        self.is_alive = False
        # The process's tasks are neither cancelled nor finished. Keep them from the garbage collector.
        self._world.graveyard.append((list(self._tasks), list(self._ready)))
        self._tasks.clear()
        self._ready.clear()

    def freeze(self) -> None:
        """Freeze the process. Calls that become due wait."""
        self.is_frozen = True

    def thaw(self) -> None:
        """Let the process go on."""
        self.is_frozen = False
        if self._ready:
            self._arm()

    def post(self, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call from outside the process, such as received bytes."""
        self.call_soon(call, *args)

    def _arm(self) -> None:
        if not self._armed:
            self._armed = True
            self._world.turn(self._turn)

    def _turn(self) -> None:
        self._armed = False
        if not self.is_alive or self.is_frozen:
            return
        ready = self._ready
        if self._world.running is not self:
            self._world.running = self
            events._set_running_loop(self)
        self.stepping = True
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                context, callback, args = handle.context, handle.callback, handle.args
                if context is None:
                    continue
                try:  # as `asyncio.Handle._run` does it
                    context.run(callback, *args)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    self._failed(callback, args, error)
                if not self.is_alive:
                    return
        finally:
            self.stepping = False
        if ready:
            self._arm()
        self._after_turn()

    def _failed(self, callback: Callable[..., object], args: tuple[Any, ...], error: BaseException) -> None:
        what = format_helpers._format_callback_source(callback, args)
        self.call_exception_handler({"message": f"Exception in callback {what}", "exception": error})

    # ------------------------------------------------------------ asyncio's interface

    def time(self) -> float:
        return self._monotonic_ns() / 1e9

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        handle = _Handle()
        handle.context = copy_context() if context is None else context
        handle.callback = callback
        handle.args = args
        if self.is_alive:
            self._ready.append(handle)
            if not self._armed and not self.is_frozen:
                self._armed = True
                self._world.turn(self._turn)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Any:
        return self.call_at(self._monotonic_ns() / 1e9 + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Any:
        handle = _Handle()
        handle.context = copy_context() if context is None else context
        handle.callback = callback
        handle.args = args
        if self.is_alive:
            # A microsecond late, so that a rounded time is never early.
            self._world.timer_at(self._due_ns(round(when * 1e9)) + 1_000, handle, self._due, handle)
        return handle

    def _due(self, handle: _Handle) -> None:
        if self.is_alive and handle.context is not None:
            self._ready.append(handle)
            if not self.is_frozen:
                self._arm()

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: Context | None = None,
        **_: Any,
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name or "", context=context)  # asyncio would number it
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if isinstance(error, Crash) and not self.is_alive:
            return
        if isinstance(error, TakenOverError):
            return  # from a task of the runner's task group; unless the runner catches it, its task fails too
        # Report the error now; asyncio would report it when the task is collected, if at all.
        if is_defect(error):
            self._on_error("a task failed", error)

    async def _executed(self, call: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        return call(*args)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Task[Any]:
        return self.create_task(self._executed(func, args))

    get_debug = staticmethod(bool)  # returns False; every future asks, and this runs no Python code

    def is_running(self) -> bool:
        return self.stepping

    def is_closed(self) -> bool:
        return not self.is_alive

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.is_alive:
            self._on_error(str(context.get("message")), context.get("exception"))


# Errors that callers handle. Any other one is a defect.
_HANDLED = (TallymarkError, DiskError, ArchiveError, RemoteStorageError, TimeoutError)


def is_defect(error: BaseException | None) -> bool:
    """Return whether an error is one that no caller handles."""
    return isinstance(error, Exception) and not isinstance(error, _HANDLED)
