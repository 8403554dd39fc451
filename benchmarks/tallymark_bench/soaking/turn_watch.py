"""Runs the command `tallymark`, and notes the long turns of the server's event loop with what ran in them.

A timer ticks on the loop every millisecond, so two ticks have at most one turn and a millisecond between
them. The time between two ticks is the processor time of the loop's thread, which other programs on the
machine don't lengthen. While a tick is overdue, a signal samples the stack.
"""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import BinaryIO, Final

import msgspec

from tallymark_runtime.system import loops

NOTED_MS: Final = 8.0  # shorter turns aren't noted
_TICK_S: Final = 0.001
_FIRST_SAMPLE_S: Final = 0.003  # after a tick
_SAMPLE_S: Final = 0.001
_COLLECTOR: Final = "garbage collection"
_TOLD_PARTS: Final = 3
_TOLD_FUNCTIONS: Final = 3  # the innermost ones of a part


class LongTurn(msgspec.Struct, frozen=True):
    """A turn of the server's event loop."""

    ended_ns: int  # by the machine's wall clock
    ms: float  # of processor time
    stacks: dict[str, float]  # milliseconds by Tallymark's functions on the stack, outermost first

    def parts(self) -> str:
        """Return what took most of the turn: for each outermost function, its most frequent stack."""
        by_root, deepest = Counter[str](), dict[str, list[str]]()
        for stack, ms in sorted(self.stacks.items(), key=lambda item: -item[1]):
            root, *inner = stack.split(" > ")
            by_root[root] += round(ms * 1e3)
            deepest.setdefault(root, [root, *inner[-_TOLD_FUNCTIONS:]])
        told = by_root.most_common(_TOLD_PARTS)
        return "; ".join(f"{us / 1e3:.0f} ms {' > '.join(deepest[root])}" for root, us in told)


def command(notes: Path) -> Sequence[str]:
    """Return what stands for the word `tallymark` in a command whose long turns go to a file."""
    return sys.executable, "-c", f"from {__name__} import main; main()", str(notes)


def read(notes: Path, start_ns: int, end_ns: int) -> list[LongTurn]:
    """Return the noted turns that ended in a range of time, longest first."""
    turns = msgspec.json.Decoder(LongTurn).decode_lines(notes.read_bytes())
    return sorted((one for one in turns if start_ns <= one.ended_ns < end_ns), key=lambda one: -one.ms)


class _Watch:
    """Watches a loop of the main thread, which is the thread that handles signals."""

    def __init__(self, loop: asyncio.AbstractEventLoop, notes: BinaryIO) -> None:
        self._loop, self._notes = loop, notes
        self._ticked_ns = self._sampled_ns = time.thread_time_ns()
        self._stacks: dict[str, float] = {}
        self._collector_ns = 0  # when the running collection began, by the clock of its thread

    def start(self) -> None:
        signal.signal(signal.SIGALRM, self._sample)
        signal.siginterrupt(signal.SIGALRM, False)
        gc.callbacks.append(self._on_collection)
        self._loop.call_soon(self._tick)

    def _tick(self) -> None:
        signal.setitimer(signal.ITIMER_REAL, _FIRST_SAMPLE_S, _SAMPLE_S)
        ms, stacks, self._stacks = (time.thread_time_ns() - self._ticked_ns) / 1e6, self._stacks, {}
        if ms >= NOTED_MS:
            self._notes.write(msgspec.json.encode(LongTurn(time.time_ns(), ms, stacks)) + b"\n")
        self._ticked_ns = self._sampled_ns = time.thread_time_ns()
        self._loop.call_later(_TICK_S, self._tick)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        names = []
        while frame is not None and (module := frame.f_globals.get("__name__", "")) != "asyncio.runners":
            if module == __name__:  # the signal has interrupted this class
                return
            if module.startswith("tallymark") and not module.endswith(".time_slices"):
                names.append(f"{module.rpartition('.')[2]}.{frame.f_code.co_name}")
            frame = frame.f_back
        self._add(" > ".join(reversed(names)) or "the loop")

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._collector_ns = time.thread_time_ns()
        elif asyncio._get_running_loop() is self._loop:
            spent_ns = time.thread_time_ns() - self._collector_ns
            self._stacks[_COLLECTOR] = self._stacks.get(_COLLECTOR, 0.0) + spent_ns / 1e6
            self._sampled_ns += spent_ns

    def _add(self, stack: str) -> None:
        before_ns, self._sampled_ns = self._sampled_ns, time.thread_time_ns()
        self._stacks[stack] = self._stacks.get(stack, 0.0) + (self._sampled_ns - before_ns) / 1e6


def main() -> None:
    """Run the command. The first argument is the file for the notes, and the others are the command's."""
    new_event_loop = loops.new_event_loop
    with Path(sys.argv.pop(1)).open("ab", buffering=0) as notes:

        def new_watched_loop() -> asyncio.AbstractEventLoop:
            loops.new_event_loop = new_event_loop  # the server's own loop is the first one
            loop = new_event_loop()
            _Watch(loop, notes).start()
            return loop

        loops.new_event_loop = new_watched_loop
        from tallymark_node.main import main as tallymark

        try:
            tallymark()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
