"""A gateway's scheduled billing jobs: hourly adjustments, and closing bills some days after they end.

Every gateway runs these jobs. A redundant run finds nothing to do, and isn't recorded in the audit log.

The coordinator has the month at which the next closing begins, so a cluster that was off catches up. Without
that record, only the two latest months are closed: months from before the setting was turned on stay open.
The record only moves forward, so that a gateway whose clock is behind doesn't make the others catch up on
such months.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from tallymark import AsyncClient, internal
from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_protocol.messages import BillsPage, BillsReview, CloseRequest, ClosingResult
from tallymark_protocol.periods.bill_periods import month_name, month_number
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import decode
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

CLOSING_MONTH: Final = b"closing_month"  # the coordinator's key of a month's number, as text

# The time between two reviews: raw events are still there then, and senders still report the hours.
_REVIEW_S: Final = 3_600.0
_CHECK_S: Final = 60.0  # between two checks whether a day has begun
_CALL_S: Final = 120.0


class BillSchedule:
    """Closes the due bills once a day. Call `start` first, and `close` at the end.

    Args:
        clock: the time.
        coordinator: stores the month from which the next closing goes on.
        connected: returns a client of this cluster.
        close_after_days: how long after its end a bill is closed; 0: bills are closed by hand only.
    """

    def __init__(
        self,
        clock: Clock,
        coordinator: Coordinator,
        connected: Callable[[], Awaitable[AsyncClient]],
        close_after_days: int,
    ) -> None:
        self._clock = clock
        self._coordinator = coordinator
        self._connected = connected
        self._days = close_after_days
        self._done_day = -1  # on which bills were last closed
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Begin the schedule."""
        jobs = [self._review, self._close_bills if self._days else self._forget_month]
        self._tasks = [
            asyncio.get_running_loop().create_task(job(), context=contextvars.Context()) for job in jobs
        ]

    async def close(self) -> None:
        """End the schedule."""
        await stop_tasks(*self._tasks)

    async def review(self) -> None:
        """Create the adjustments that are due. Raises TallymarkError."""
        await internal.query(await self._connected(), BillsReview(), BillsPage, _CALL_S)

    async def close_due_bills(self) -> None:
        """Close the bills that are due, once a day. Raises TallymarkError."""
        day = self._clock.now_ns() // DAY_NS
        if self._days and day != self._done_day:
            client, month = await self._connected(), month_number((day - self._days) * DAY_NS - 1)
            record = await self._coordinator.get(CLOSING_MONTH)
            saved = int(record.value) if record is not None and record.value.isdigit() else None
            # The saved month doesn't advance past a month whose bills need a damaged file, so that month is
            # tried again.
            is_complete = True
            for one in range(month - 1 if saved is None else min(saved, month - 1), month + 1):
                if is_complete and one < month and (saved is None or saved < one):
                    await self._coordinator.put(CLOSING_MONTH, str(one).encode())
                is_complete &= await self._close_month(client, one)
            self._done_day = day

    async def _close_month(self, client: AsyncClient, month: int) -> bool:
        """Close a month's due bills. Return False if a damaged file keeps some of them open."""
        request = CloseRequest(month, days=self._days)
        try:
            status = await internal.run_operation(client.operations, request, _CALL_S)
        except TallymarkError as error:
            if error.code != ErrorCode.PARTITION_DAMAGED:
                raise
            _log.warning("the bills of %s can't be closed at present: %s", month_name(month), error.message)
            return False
        return not any(one.is_damaged for one in decode(ClosingResult, status.result).unanswered)

    def next_closing_ns(self, bill_end_after: Callable[[int], int]) -> int:
        """Return when `close_due_bills` next finds a bill.

        `bill_end_after` returns the first end of any bill after an instant.
        """
        if not self._days:
            return TIME_END_NS
        if self._done_day < 0:
            return 0
        end_ns = bill_end_after((self._done_day - self._days) * DAY_NS)
        return (-(-end_ns // DAY_NS) + self._days) * DAY_NS

    async def _review(self) -> None:
        while True:
            await asyncio.sleep(_REVIEW_S)
            try:
                await self.review()
            except TallymarkError as error:
                _log.info("closed bills can't be reviewed at present: %s", error.message)

    async def _forget_month(self) -> None:
        """Keep the months in which the setting is off from being closed once it is on again."""
        with contextlib.suppress(TallymarkError):  # the next start tries again
            if await self._coordinator.get(CLOSING_MONTH) is not None:
                await self._coordinator.delete(CLOSING_MONTH)

    async def _close_bills(self) -> None:
        pause_s = 1.0
        while True:
            try:
                await self.close_due_bills()
                pause_s = _CHECK_S
            except TallymarkError as error:
                _log.warning("bills can't be closed at present: %s", error.message)
                pause_s = min(2 * pause_s, _REVIEW_S)
            await asyncio.sleep(pause_s)
