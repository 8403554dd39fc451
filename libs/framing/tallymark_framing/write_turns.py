"""Coalesces writes by **turn**: all the work that one read causes on an event loop.

A turn begins when bytes arrive, and ends when all the work that they caused is done. Frames written during a
turn, to any connection of the loop, are sent at the end of the turn, without another loop iteration. Frames
written outside a turn are sent in the next loop iteration.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from typing import Protocol
from weakref import WeakKeyDictionary

from tallymark_framing.lone_caller import LoneCaller
from tallymark_framing.polling import Polling


class Flushed(Protocol):
    """A connection that gathers its writes."""

    def flush(self) -> None:
        """Hand what was written to the transport now."""
        ...


class Turn:
    """The present turn of a loop: the connections and callbacks that wait for its end.

    Attributes:
        depth: the number of reads that are being handled; 0 outside of a turn.
        dirty: the connections with frames to flush at the turn's end.
        polling: keeps a server's loop awake between turns; None: the loop sleeps.
        lone: tells whether a server's loop has only one caller.
    """

    __slots__ = ("_late", "_loop", "depth", "dirty", "lone", "polling")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.depth = 0
        self.dirty: list[Flushed] = []
        self.polling: Polling | None = None
        self.lone = LoneCaller()
        self._loop = weakref.ref(loop)  # the turn lives as long as its loop, and must not keep it
        self._late: list[Callable[[], None]] = []

    def defer(self, callback: Callable[[], None]) -> None:
        """Call `callback` at the turn's end, before any flush; outside a turn, in the next iteration."""
        if self.depth:
            self._late.append(callback)
        elif (loop := self._loop()) is not None:
            loop.call_soon(callback)

    def __enter__(self) -> None:
        """Begin a turn, for code that the loop calls and that answers to several connections."""
        self.depth += 1

    def __exit__(self, *_: object) -> None:
        self.depth -= 1
        if not self.depth:
            self.end()

    def end(self) -> None:
        """Run the deferred callbacks, then flush. Only the code that began the turn calls this."""
        late = self._late
        if late:
            self.depth = 1  # what the callbacks write is part of the turn
            for callback in late:  # callbacks that these callbacks defer run as well
                try:
                    callback()
                except Exception as error:  # the connection whose turn it is has no part in this error
                    asyncio.get_running_loop().call_exception_handler(
                        {"message": "a deferred callback failed", "exception": error}
                    )
            late.clear()
            self.depth = 0
        if self.dirty:
            self.flush()
        if self.polling is not None:
            self.polling.turn_ended()

    def flush(self) -> None:
        """Flush this turn's writes now, so that their readers needn't wait for the rest of the turn."""
        for connection in self.dirty:
            connection.flush()
        self.dirty.clear()


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, Turn] = WeakKeyDictionary()


def turn_of(loop: asyncio.AbstractEventLoop) -> Turn:
    """Return the loop's turn: one object for as long as the loop lives."""
    turn = _turns.get(loop)
    if turn is None:
        turn = _turns[loop] = Turn(loop)
    return turn
