"""Tells SDK clients the time of a test clock, and waits until they know it (ADR 46).

A client dates its requests by the server's time, so it has to hear of every move. It keeps one `ClockWatch` open. After each answer
it stores its tracked events, and then calls again, which acknowledges the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import ClockTime, ClockWatch
from tallymark_runtime.server.frame_server import ServerConnection, call_deadline
from tallymark_runtime.stores.requests import less_margin
from tallymark_runtime.system.clock import Clock

PATIENCE_S: Final = 3.0  # for a client's acknowledgement


class ClockWatchers:
    """The clients that watch a gateway's test clock."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._announcement = 1
        self._announced = asyncio.Event()
        self._watchers: set[ServerConnection] = set()
        self._awaited: set[ServerConnection] = set()  # the watchers that have yet to acknowledge
        self._acknowledged = asyncio.Event()
        self._is_closed = False

    async def watch(self, connection: ServerConnection, call: ClockWatch) -> ClockTime:
        """Answer at the next announcement, or before the call's deadline. Raises UnavailableError."""
        began_ns = self._clock.monotonic_ns()
        self._watchers.add(connection)
        if call.seen == self._announcement and not self._is_closed:
            self._stop_awaiting(connection)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(less_margin(call_deadline() - asyncio.get_running_loop().time())):
                    await self._announced.wait()
        if self._is_closed:
            raise UnavailableError("the server is stopping", code=ErrorCode.CLOSED)
        waited_ns = self._clock.monotonic_ns() - began_ns
        return ClockTime(self._clock.now_ns(), self._announcement, waited_ns)

    async def announce(self) -> None:
        """Tell all watchers the time. A watcher that doesn't acknowledge it soon isn't waited for until it calls again."""
        self._announcement += 1
        announced, self._announced = self._announced, asyncio.Event()
        announced.set()
        self._awaited = set(self._watchers)
        self._acknowledged.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                if self._awaited:
                    await self._acknowledged.wait()
        self._watchers -= self._awaited

    def forget(self, connection: ServerConnection) -> None:
        """Note that a connection has ended."""
        self._watchers.discard(connection)
        self._stop_awaiting(connection)

    def close(self) -> None:
        """End all open calls."""
        self._is_closed = True
        self._announced.set()

    def _stop_awaiting(self, connection: ServerConnection) -> None:
        self._awaited.discard(connection)
        if not self._awaited:
            self._acknowledged.set()
