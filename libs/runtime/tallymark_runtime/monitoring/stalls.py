"""Measures how late the event loop runs a timer, and names the cause of each stall.

A timer on the loop ticks every `TICK_NS`. A thread wakes when a tick is overdue, and notes which module is
running. The late tick then compares the time that the loop computed, collected garbage and waited for a
processor.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from types import FrameType
from typing import Final, Literal, NamedTuple

from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.system_calls import open_scheduler_figures

TICK_NS: Final = 5_000_000
STALL_NS: Final = 10_000_000  # a tick that is so late is a stall
_SAMPLE_NS: Final = 5_000_000  # the thread samples once a tick is so late

Cause = Literal["computing", "garbage_collection", "no_processor", "interpreter_lock", "system_call"]


class Spent(NamedTuple):
    """Nanoseconds that the loop's thread has spent."""

    computing: int
    collecting: int  # in the garbage collector, which stops all threads
    runnable: int  # waiting for a processor


class Sample(NamedTuple):
    """What the thread saw while a tick was overdue."""

    loop_module: str = ""
    worker_module: str = ""  # of a thread that runs background work
    was_locked_out: bool = True  # whether this thread, too, had to wait for the interpreter's lock


def cause_of(late_ns: int, spent: Spent, sample: Sample) -> tuple[Cause, str]:
    """Return what took most of a stall, and the module responsible if there is one."""
    waiting = late_ns - spent.runnable - max(spent.computing, spent.collecting)
    most = max(waiting, spent.runnable, spent.computing - spent.collecting, spent.collecting)
    if most == spent.collecting:
        return "garbage_collection", ""
    if most == spent.runnable:
        return "no_processor", ""
    if most != waiting:
        return "computing", sample.loop_module
    if sample.worker_module and (sample.was_locked_out or not sample.loop_module):
        return "interpreter_lock", sample.worker_module
    return "system_call", sample.loop_module


class StallWatch:
    """Watches the running loop, within `watching`.

    Attributes:
        lag_ns: how late each tick ran.
        stalls: their number, by cause and module.
        stalled_ns: their duration, by cause and module.
    """

    def __init__(self, clock: Clock) -> None:
        self.lag_ns = Histogram()
        self.stalls: Counter[tuple[Cause, str]] = Counter()
        self.stalled_ns: Counter[tuple[Cause, str]] = Counter()
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due_ns = 0
        self._sampled = (0, Sample())  # with the `_due_ns` that it is of
        self._spent = Spent(0, 0, 0)
        self._collecting_ns = self._collection_began_ns = 0
        self._schedstat: int | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Run the timer and the thread."""
        with contextlib.ExitStack() as ends:
            self._schedstat = open_scheduler_figures()
            if self._schedstat is not None:
                ends.callback(os.close, self._schedstat)
            gc.callbacks.append(self._on_collection)
            ends.callback(gc.callbacks.remove, self._on_collection)
            self._schedule()
            ends.callback(self._cancel)
            stop = threading.Event()
            thread = threading.Thread(
                target=self._sample, args=(threading.get_ident(), stop), name="stalls", daemon=True
            )
            thread.start()
            ends.callback(thread.join)
            ends.callback(stop.set)
            yield

    def _schedule(self) -> None:
        runnable = 0 if self._schedstat is None else int(os.pread(self._schedstat, 100, 0).split()[1])
        self._spent = Spent(time.thread_time_ns(), self._collecting_ns, runnable)
        self._due_ns = self._clock.monotonic_ns() + TICK_NS
        self._timer = self._loop.call_later(TICK_NS / 1e9, self._tick)

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        due_ns, before = self._due_ns, self._spent
        late_ns = max(self._clock.monotonic_ns() - due_ns, 0)
        self._schedule()
        self.lag_ns.observe(late_ns)
        if late_ns >= STALL_NS:
            spent = Spent(*(now - then for now, then in zip(self._spent, before, strict=True)))
            sampled_ns, sample = self._sampled
            key = cause_of(late_ns, spent, sample if sampled_ns == due_ns else _sample_of(None, True))
            self.stalls[key] += 1
            self.stalled_ns[key] += late_ns

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._collection_began_ns = self._clock.monotonic_ns()
        else:
            self._collecting_ns += self._clock.monotonic_ns() - self._collection_began_ns

    def _sample(self, loop_thread: int, stop: threading.Event) -> None:
        while True:
            due_ns = self._due_ns
            wait_ns = max(due_ns + _SAMPLE_NS - self._clock.monotonic_ns(), _SAMPLE_NS)
            wake_ns = self._clock.monotonic_ns() + wait_ns
            if stop.wait(wait_ns / 1e9):
                return
            if self._due_ns == due_ns != self._sampled[0]:
                is_late = self._clock.monotonic_ns() - wake_ns >= _SAMPLE_NS // 2
                self._sampled = due_ns, _sample_of(loop_thread, is_late)


def _sample_of(loop_thread: int | None, was_locked_out: bool) -> Sample:
    frames = sys._current_frames()
    # This frame would form a cycle with `frames`, and keep the arrays of all threads' frames until a full
    # collection.
    del frames[threading.get_ident()]
    own = "" if loop_thread is None else _module_of(frames.pop(loop_thread, None), "asyncio.runners")
    workers = (_module_of(frame, "concurrent.futures.thread") for frame in frames.values())
    return Sample(own, next(filter(None, workers), ""), was_locked_out)


def _module_of(frame: FrameType | None, below: str) -> str:
    """Return the innermost module of Tallymark that a stack has called from a module `below`; "" for none."""
    found = ""
    while frame is not None:
        name: str = frame.f_globals.get("__name__", "")
        if name == below:
            return found
        if not found and name.startswith("tallymark") and name != __name__:
            found = name
        frame = frame.f_back
    return ""
