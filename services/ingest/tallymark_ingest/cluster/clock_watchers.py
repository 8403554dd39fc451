"""Tells SDK clients the time of a test clock, and waits until they know it (ADR 46).

A client dates its requests by the server's time, and a store refuses a chunk that seems old. So a client
hears of each step before the clock takes it. It keeps one `ClockWatch` open. After each answer it stores its
tracked events, adopts the announced time, and calls again, which acknowledges the answer. Chunks with the new
date wait at the gateway until the clock has caught up with them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from tallymark_ingest.ingestion.split import first_sent_ns
from tallymark_protocol.chunks.layout import CHUNK_HEADER_BYTES
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import ClockTime, ClockWatch
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.server.frame_server import ServerConnection, call_deadline
from tallymark_runtime.stores.requests import less_margin
from tallymark_runtime.system.clock import TestClock
from tallymark_runtime.system.loops import poll_until
from tallymark_runtime.system.tasks import wait_event

PATIENCE_S: Final = 3.0  # for a client's acknowledgement
_DATED_AHEAD_NS: Final = 60 * SECOND_NS  # by which a chunk's date may be ahead of the clock without harm
_HELD_MAX: Final = 1_024  # reads; a client has few chunks in flight


class ClockWatchers:
    """The clients that watch a gateway's test clock.

    Args:
        clock: the test clock.
        is_idle: returns whether the gateway has no chunk in flight.

    Attributes:
        step_ns: by how much the announced time is ahead of the clock.
    """

    def __init__(self, clock: TestClock, is_idle: Callable[[], bool]) -> None:
        self.step_ns = 0
        self._is_idle = is_idle
        self._held: list[Callable[[], None]] = []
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
            await wait_event(
                self._announced, less_margin(call_deadline() - asyncio.get_running_loop().time())
            )
        if self._is_closed:
            raise UnavailableError("the server is stopping", code=ErrorCode.CLOSED)
        waited_ns = self._clock.monotonic_ns() - began_ns
        return ClockTime(self._clock.now_ns() + self.step_ns, self._announcement, waited_ns)

    async def step(self, step_ns: int) -> None:
        """Announce a later time, and give it to the clock.

        A watcher that doesn't acknowledge it soon isn't waited for until it calls again.
        """
        self.step_ns = step_ns
        self._announcement += 1
        announced, self._announced = self._announced, asyncio.Event()
        announced.set()
        self._awaited = set(self._watchers)
        self._acknowledged.clear()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    if self._awaited:
                        await self._acknowledged.wait()
            self._watchers -= self._awaited
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    await poll_until(lambda: not step_ns or self._is_idle())
        finally:
            self._clock.offset_ns += step_ns
            self.step_ns, held, self._held = 0, self._held, []
            for take in held:
                take()

    def hold_early(self, frames: list[Frame], take: Callable[[list[Frame]], None]) -> list[Frame]:
        """Return the frames whose chunks can be stored now.

        Give those with the announced date to `take` after the step. Stored before the step, such a chunk
        would be forgotten by the step, while its retry still seemed recent.
        """
        latest_ns = self._clock.now_ns() + _DATED_AHEAD_NS
        for number, frame in enumerate(frames):
            is_early = len(frame.body) >= CHUNK_HEADER_BYTES and first_sent_ns(frame.body) > latest_ns
            if is_early and len(self._held) < _HELD_MAX:
                self._held.append(partial(take, frames[number:]))
                return frames[:number]
        return frames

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
