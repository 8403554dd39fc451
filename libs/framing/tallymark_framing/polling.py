"""Polling: a server's loop stays awake for a moment while requests follow each other closely.

A processor that has gone to sleep takes tens of microseconds to wake up, in a virtual machine more than a running total takes to
read. So after a turn the loop keeps looking for the next request, without sleeping, for a short **window**. It does so only if the
last request came within the window, too: a server with a request now and then sleeps at once, as an idle server does.

Between two looks any other thread may have the processor. A thread that keeps it delays the next request, which would have woken
a sleeping loop at once. So polling **rests** after such a loss. ADR 26 has the measurements.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

REST_FACTOR: Final = 50  # a rest is so many times as long as the processor was lost


class Polling:
    """Keeps a loop from sleeping; see the module's docstring. A `write_turns.Turn` tells it of the loop's work.

    Args:
        loop: the server's.
        window_ns: how long after a turn the loop looks for the next request.
        now_ns: reads a clock that never goes back.
        give_way: lets other threads and processes run, if any are ready to.
    """

    __slots__ = (
        "_give_way",
        "_is_polling",
        "_loop",
        "_now_ns",
        "_pays",
        "_rested_ns",
        "_until_ns",
        "_window_ns",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        window_ns: int,
        now_ns: Callable[[], int],
        give_way: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._window_ns = window_ns
        self._now_ns = now_ns
        self._give_way = give_way
        self._until_ns = 0  # the end of the last turn's window; exclusive
        self._rested_ns = 0  # the end of the last rest
        self._pays = False  # whether the last read came within a window, and after the rest
        self._is_polling = False  # whether `_poll` is about to be called

    def read_begins(self) -> None:
        """Take notice that bytes have come."""
        self._pays = self._rested_ns <= self._now_ns() < self._until_ns

    def turn_ended(self) -> None:
        """Begin a window."""
        self._until_ns = self._now_ns() + self._window_ns
        if self._pays and not self._is_polling:
            self._is_polling = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        began_ns = self._now_ns()
        if began_ns < self._until_ns:
            self._give_way()
            lost_ns = self._now_ns() - began_ns
            if lost_ns <= self._window_ns:
                # A loop with a callback to run looks at its sockets without sleeping.
                self._loop.call_soon(self._poll)
                return
            self._rested_ns = began_ns + REST_FACTOR * lost_ns
        self._is_polling = self._pays = False
