"""Busy polling: keeps a server's event loop awake briefly while requests arrive in quick succession.

A sleeping CPU takes tens of microseconds to wake up, which in a virtual machine is longer than reading a
running total. After a turn, the loop therefore polls for the next request without sleeping, for a short
**window**. It polls only if the previous request also arrived within the window. A server with occasional
requests sleeps immediately, like an idle server.

Between two polls the loop yields the CPU to other threads. A thread that keeps the CPU delays the next
request, which would have woken a sleeping loop immediately. After such a delay, polling **rests** for a
while. The measurements are in docs/internals/adr/0026-a-busy-server-stays-awake.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

REST_FACTOR: Final = 50  # a rest is so many times as long as the processor was lost


class Polling:
    """Keeps a loop from sleeping; see the module's docstring.

    A `write_turns.Turn` tells it of the loop's work.

    Args:
        loop: the server's.
        window_ns: how long after a turn the loop polls for the next request.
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
