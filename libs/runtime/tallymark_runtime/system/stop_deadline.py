"""One deadline for the whole stop of a process, which its host kills 5 seconds after the signal (ADR 67).

    until 2.5 s    requests, deliveries and checkpoints under way may finish
    until 4 s      the roles drop what is left of them, write their progress, and close their files
    at 4 s         the process exits, whatever still runs

Everything acknowledged is on disk at any time, so that exit only makes the next start longer. A continuous
backup can `postpone` the exit, because the disk may be deleted after the stop.

The deadline belongs to the process, as its signals do. Without `enforce` there is none.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
from collections.abc import Callable
from typing import Final

from tallymark_runtime.system.clock import RealClock

DRAIN_S: Final = 2.5
EXIT_S: Final = 4.0
POSTPONED_S: Final = 25.0
_CLOSING_S: Final = 0.4  # for closing files and reporting, after the last step
_GRACE_S_MIN: Final = 0.1  # for work that doesn't hang, after other work has used up the time
_EXIT_NOTE: Final = b"stopped without waiting for the work under way; all acknowledged events are on disk\n"

_signals_ns: list[int] = []  # when the signals to stop came, in boot time
_postponed: list[tuple[threading.Event, str]] = []  # the last `postpone`: set once it has ended, and its note


def enforce() -> Callable[[], None]:
    """Give this process a deadline for its stop. Return the function that a signal's handler must call."""
    signalled: queue.SimpleQueue[None] = queue.SimpleQueue()  # its `put` is safe in a signal's handler

    def begin() -> None:
        _signals_ns.append(RealClock.monotonic_ns())
        signalled.put(None)

    def exit_in_time() -> None:
        signalled.get()
        threading.Event().wait(EXIT_S - _elapsed_s())
        notes = [note for ended, note in _postponed if not ended.wait(POSTPONED_S - _elapsed_s())]
        with contextlib.suppress(OSError):
            os.write(2, f"error: {notes[0]}\n".encode() if notes else _EXIT_NOTE)
        os._exit(1 if notes else 0)

    # A thread, because recovery blocks the event loop, and the interpreter's exit waits for other threads.
    threading.Thread(target=exit_in_time, name="stop-deadline", daemon=True).start()
    return begin


def is_stopping() -> bool:
    """Return whether a signal has told this process to stop."""
    return bool(_signals_ns)


def postpone(note: str) -> Callable[[], None]:
    """Postpone the exit until the returned function is called. At `POSTPONED_S` it fails with the note."""
    ended = threading.Event()
    _postponed[:] = [(ended, note)]
    return ended.set


def within_deadline(wanted_s: float) -> float:
    """Return how long to wait for work under way: `wanted_s`, or less if the process must stop sooner."""
    return min(wanted_s, max(DRAIN_S - _elapsed_s(), _GRACE_S_MIN)) if _signals_ns else wanted_s


def before_exit(wanted_s: float) -> float:
    """Return how long to wait for the stop's last step: `wanted_s`, or less if the process exits sooner."""
    return min(wanted_s, max(EXIT_S - _CLOSING_S - _elapsed_s(), 0.0)) if _signals_ns else wanted_s


def _elapsed_s() -> float:
    return (RealClock.monotonic_ns() - _signals_ns[0]) / 1e9
