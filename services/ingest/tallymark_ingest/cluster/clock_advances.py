"""Moves a test clock forward, and stops wherever work is due on the way (ADR 46)."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec

from tallymark_framing.shields import shield
from tallymark_ingest.cluster.clock_watchers import ClockWatchers
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import ClockAdvance, ClockTime
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.clock_times import target_ns
from tallymark_runtime.cluster.clock_record import ClockRecord, put_clock, read_clock
from tallymark_runtime.server.audited_changes import AuditedCoordinator
from tallymark_runtime.system.clock import TestClock
from tallymark_runtime.system.tasks import stop_tasks


class Stop(NamedTuple):
    """Where in a move the clock stands."""

    is_first: bool
    is_last: bool


DueWork = Callable[[Stop], Awaitable[int]]
"""Does everything that is due in all roles, and returns when more is due.

Raises TimeoutError after `WAIT_S`.
"""

NO_TEST_CLOCK: Final = (
    "this server has no test clock: start one with `tallymark dev --test-clock` on a new data folder"
)
_STEP_NS_MIN: Final = 60 * SECOND_NS
# For work that waits for others, at one stop. A store's own work takes as long as its accounts need.
WAIT_S: Final = 120.0


class ClockAdvances:
    """Answers `ClockAdvance`.

    Attributes:
        watchers: the clients that hear of each step.
    """

    def __init__(
        self, clock: TestClock, coordinator: AuditedCoordinator, is_idle: Callable[[], bool]
    ) -> None:
        self.watchers = ClockWatchers(clock, is_idle)
        self._clock = clock
        self._coordinator = coordinator
        self._due_work: DueWork | None = None  # None until all roles run
        self._turn = asyncio.Lock()
        self._moving: asyncio.Task[str] | None = None  # goes on if its caller gives up

    async def start(self, due_work: DueWork) -> str:
        """Finish a move that the end of a process has interrupted, and accept calls. Return as `_move`."""
        async with self._turn:
            self._due_work, record = due_work, await self._record()
            return "" if record.offset_ns == record.final_offset_ns else await self._move(record, due_work)

    async def advance(self, call: ClockAdvance) -> ClockTime:
        """Move the clock, unless an earlier attempt at the call has.

        Raises:
            InvalidRequestError: the clock can't move to that time.
            UnavailableError: some of the due work has failed.
        """
        async with self._turn:
            if (work := self._due_work) is None:
                raise UnavailableError("the server is starting")
            failure = "" if self._moving is None else await shield(self._moving)
            if await self._coordinator.earlier_entry() is None:
                record, now_ns = await self._record(), self._clock.now_ns()
                final_ns = record.offset_ns + target_ns(call, now_ns) - now_ns
                record = msgspec.structs.replace(record, final_offset_ns=final_ns)
                # The task has the call's context, for the entry in the audit log.
                self._moving = asyncio.create_task(self._move(record, work))
                failure = await shield(self._moving)
        if failure:
            raise UnavailableError(
                f"the test clock is at {rfc3339(self._clock.now_ns())}, but {failure}", retriable=False
            )
        return ClockTime(self._clock.now_ns())

    async def _record(self) -> ClockRecord:
        record = await read_clock(self._coordinator)
        assert record is not None, "the record is never deleted"
        return record

    async def _move(self, record: ClockRecord, work: DueWork) -> str:
        """Move the clock to a record's final offset. Return what has failed; "" if nothing has."""
        failure, step_ns, is_first = "", 0, True
        while True:
            # Each stop is stored first: after a crash the clock must not be behind the log.
            record = msgspec.structs.replace(record, offset_ns=record.offset_ns + step_ns)
            try:
                await self._coordinator.txn([], [put_clock(record)])
            except TallymarkError as error:
                return f"it can't move on: {error.message}"
            await self.watchers.step(step_ns)
            left_ns = record.final_offset_ns - record.offset_ns
            stop = Stop(is_first, is_last=not left_ns)
            next_ns, cause = await asyncio.create_task(self._do(work, stop), context=contextvars.Context())
            if cause and not failure:
                failure = f"the work that was due at {rfc3339(self._clock.now_ns())} has failed: {cause}"
            if stop.is_last:
                return failure
            step_ns, is_first = min(max(next_ns - self._clock.now_ns(), _STEP_NS_MIN), left_ns), False

    async def _do(self, work: DueWork, stop: Stop) -> tuple[int, str]:
        """Return when the clock stops next, and why the work has failed."""
        try:
            return await work(stop), ""
        except TallymarkError as error:
            return self._clock.now_ns() + DAY_NS, error.message
        except TimeoutError:
            return (
                TIME_END_NS,
                f"it took more than {WAIT_S:.0f} s, as with a slow endpoint of a webhook or a sender",
            )

    async def close(self) -> None:
        """End a move, and all watches."""
        self.watchers.close()
        await stop_tasks(self._moving)
