"""Moves a test clock forward, and stops wherever work is due on the way (ADR 46)."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark_framing.shields import shield
from tallymark_ingest.clock_watchers import ClockWatchers
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import ClockAdvance, ClockTime
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.rules.clock_times import target_ns
from tallymark_runtime.cluster.clock_record import put_clock, read_clock
from tallymark_runtime.server.audited_changes import AuditedCoordinator
from tallymark_runtime.system.clock import TestClock

DueWork = Callable[[bool], Awaitable[int]]
"""Does everything that is due in all roles, and returns when more is due. Its argument says whether this is the last stop."""

NO_TEST_CLOCK: Final = (
    "this server has no test clock: start one with `tallymark dev --test-clock` on a new data folder"
)
_STEP_NS_MIN: Final = 60 * SECOND_NS
_STOP_S: Final = 120.0  # for the work at one stop


class ClockAdvances:
    """Answers `ClockAdvance`.

    Attributes:
        watchers: the clients that hear of each move.
        due_work: None until all roles run.
    """

    def __init__(self, clock: TestClock, coordinator: AuditedCoordinator) -> None:
        self.watchers = ClockWatchers(clock)
        self.due_work: DueWork | None = None
        self._clock = clock
        self._coordinator = coordinator
        self._turn = asyncio.Lock()
        self._moving: asyncio.Task[str] | None = None  # goes on if its caller gives up

    async def advance(self, call: ClockAdvance) -> ClockTime:
        """Move the clock, unless an earlier attempt at the call has.

        Raises:
            InvalidRequestError: the clock can't move to that time.
            UnavailableError: the clock has moved, but some of the due work has failed.
        """
        async with self._turn:
            if (work := self.due_work) is None:
                raise UnavailableError("the server is starting")
            failure = "" if self._moving is None else await shield(self._moving)
            if await self._coordinator.earlier_entry() is None:
                now_ns = self._clock.now_ns()
                offset_ns = self._clock.offset_ns + target_ns(call, now_ns) - now_ns
                # The task has the call's context for the audit log's entry.
                self._moving = asyncio.create_task(self._store_and_move(offset_ns, work))
                failure = await shield(self._moving)
        if failure:
            raise UnavailableError(
                f"the test clock is at {rfc3339(self._clock.now_ns())}, but {failure}", retriable=False
            )
        return ClockTime(self._clock.now_ns())

    async def _store_and_move(self, offset_ns: int, work: DueWork) -> str:
        """Return why some of the work has failed; "" if none has."""
        # The last stop is stored first: after a crash the clock must not be behind the log.
        try:
            record = await read_clock(self._coordinator)
            if record is None:
                raise InvalidRequestError(NO_TEST_CLOCK)
            await self._coordinator.txn([], [put_clock(msgspec.structs.replace(record, offset_ns=offset_ns))])
        except TallymarkError as error:
            return f"it can't be moved: {error.message}"
        return await asyncio.create_task(self._move(offset_ns, work), context=contextvars.Context())

    async def _move(self, offset_ns: int, work: DueWork) -> str:
        clock, failure = self._clock, ""
        while True:
            await self.watchers.announce()
            is_last = clock.offset_ns == offset_ns
            try:
                async with asyncio.timeout(_STOP_S):
                    next_ns = await work(is_last)
            except (TallymarkError, TimeoutError) as error:
                cause = getattr(error, "message", "it took too long")
                failure = failure or f"the work that was due at {rfc3339(clock.now_ns())} has failed: {cause}"
                next_ns = clock.machine.now_ns() + offset_ns
            if is_last:
                return failure
            step_ns = max(next_ns - clock.now_ns(), _STEP_NS_MIN)
            clock.offset_ns = min(clock.offset_ns + step_ns, offset_ns)

    async def close(self) -> None:
        """End a move, and all watches."""
        self.watchers.close()
        if self._moving is not None:
            self._moving.cancel()
            await asyncio.gather(self._moving, return_exceptions=True)
