"""Divides the event loop's time among callers, by deficit round robin (Shreedhar and Varghese, 1995).

In one iteration of the loop, a caller works until it has spent its slice. Its further work waits in a queue.
Each iteration forgives the caller one slice, and runs queued work until the slice is spent again. An
iteration without other work takes microseconds, so a caller that is alone loses no throughput. A caller whose
last step took long waits for many iterations, in which other callers' requests complete.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, Protocol

SLICE_S: Final = 0.004
_UNNOTICED_S: Final = 0.002  # less spent time isn't worth a callback of the loop
_DEBT_S_MAX: Final = 0.5  # a longer time may be a pause of the whole process
# A task that is woken runs in the next iteration, so its time isn't known while the queue is served. It is
# charged this in advance, or about as much as its caller's last long step took.
_WAKING_S: Final = 0.000_25
_FADING: Final = 0.9  # of that estimate, with each task that is woken
_SHARED_ITERATIONS: Final = 32  # in which another caller's request completes

Work = Callable[[], None]


class TimeSlice:
    """One caller's time.

    Attributes:
        length_s: how long the caller may work in one iteration. A caller with queued work gets only
            `SLICE_S` while other callers have requests.
        spent_s: time that the caller has spent, and that no iteration has forgiven.
        is_available: whether `spent_s` is below `length_s`.
        step_s: the estimate for a task's next step.
        queue: functions that continue the caller's work, in the order in which they will run.
        urgent: the same, for work that runs before all of `queue`.
    """

    def __init__(self, length_s: float) -> None:
        self.length_s = length_s
        self.spent_s = 0.0
        self.is_available = True
        self.step_s = _WAKING_S
        self.queue: OrderedDict[Work, None] = OrderedDict()
        self.urgent: OrderedDict[Work, None] = OrderedDict()

    def discard(self, work: Work) -> None:
        """Forget queued work."""
        self.queue.pop(work, None)
        self.urgent.pop(work, None)


class Scheduler:
    """Runs the queued work of callers on the running loop.

    Attributes:
        is_contended: whether a caller had spent its slice in the last iteration.
        last: the slice of the last request.
    """

    def __init__(self) -> None:
        self.is_contended = False
        self._active: dict[TimeSlice, None] = {}  # slices with time to forgive, or with work to run
        self.last: TimeSlice | None = None
        self._shared_iterations = 0  # for which short slices still hold

    def switch_to(self, time_slice: TimeSlice) -> None:
        """Take notice that another caller than the last has begun a request."""
        self.last, self._shared_iterations = time_slice, _SHARED_ITERATIONS

    def charge(self, time_slice: TimeSlice, seconds: float) -> None:
        """Count time that a caller has spent."""
        time_slice.spent_s += seconds
        if time_slice.spent_s >= _UNNOTICED_S:
            time_slice.is_available = time_slice.spent_s < time_slice.length_s
            if time_slice not in self._active:
                self._activate(time_slice)

    def enqueue(self, time_slice: TimeSlice, work: Work, *, is_urgent: bool) -> None:
        """Run work once the slice is available; urgent work runs first. The work must raise nothing."""
        (time_slice.urgent if is_urgent else time_slice.queue)[work] = None
        self._activate(time_slice)

    def _activate(self, time_slice: TimeSlice) -> None:
        if not self._active:
            asyncio.get_running_loop().call_soon(self._run)
        self._active[time_slice] = None

    def _run(self) -> None:
        slices, self._active = self._active, {}
        self._shared_iterations = max(self._shared_iterations - 1, 0)
        for one in slices:
            forgiven_s = SLICE_S if self._shared_iterations and one.queue else one.length_s
            one.spent_s = max(min(one.spent_s, _DEBT_S_MAX) - forgiven_s, 0.0)
            one.is_available = one.spent_s < one.length_s
            while one.is_available and (queue := one.urgent or one.queue):
                work, _ = queue.popitem(last=False)
                work()
            if not one.is_available:
                self._activate(one)
        self.is_contended = not all(one.is_available for one in slices)


class Payer(Protocol):
    """The connection to whose caller a task's time is charged."""

    time_slice: TimeSlice
    scheduler: Scheduler

    def charge(self, seconds: float) -> None:
        """Count time that was spent for the connection."""

    def enqueue(self, work: Work) -> None:
        """Run work once the caller's slice is available."""


class SlicedCoroutine(Coroutine[Any, Any, None]):
    """A coroutine for a task, each of whose steps waits for its caller's slice, and is charged to it."""

    __slots__ = ("_clock", "_coroutine", "_payer", "_turn")

    def __init__(
        self, coroutine: Coroutine[Any, Any, None], payer: Payer, clock: Callable[[], float]
    ) -> None:
        self._coroutine = coroutine
        self._payer = payer
        self._clock = clock
        self._turn: asyncio.Future[None] | None = None  # from the start of a wait to the step after it

    def send(self, value: None) -> Any:
        """Run a step, or return a future that is done when the step may run."""
        if self._turn is not None:
            self._turn = None
        elif not self._payer.time_slice.is_available:
            self._turn = asyncio.get_running_loop().create_future()
            self._payer.enqueue(self._wake)
            return next(self._turn.__await__())
        began = self._clock()
        try:
            return self._coroutine.send(value)
        finally:
            if spent_s := self._clock() - began:
                self._payer.charge(spent_s)
                if spent_s > _UNNOTICED_S:
                    self._payer.time_slice.step_s = min(spent_s, SLICE_S)

    def throw(self, *error: Any) -> Any:
        """Run a step at once: a cancellation must not wait."""
        if self._turn is not None:
            self._turn = None
            self._payer.time_slice.discard(self._wake)
        try:
            return self._coroutine.throw(*error)
        finally:
            del error  # its traceback has this frame, and the cycle would keep the request's buffers

    def close(self) -> None:
        """Close the coroutine."""
        self._coroutine.close()

    def __await__(self) -> Generator[Any]:
        """Refuse to be awaited: only a task calls `send`."""
        raise NotImplementedError

    def _wake(self) -> None:
        if self._turn is not None and not self._turn.done():
            self._turn.set_result(None)
            time_slice = self._payer.time_slice
            self._payer.scheduler.charge(time_slice, time_slice.step_s)
            time_slice.step_s = max(_FADING * time_slice.step_s, _WAKING_S)
