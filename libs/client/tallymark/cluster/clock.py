"""The client call `advance_clock`, for servers with a test clock."""

from __future__ import annotations

import asyncio
import datetime as dt
from typing import Final

from tallymark.tracking.calls import AsyncTrackCalls
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CallOrder, ClockAdvance, ClockTime
from tallymark_protocol.periods.instants import from_ns, since_epoch_ns
from tallymark_protocol.rules.clock_times import ClockInstant, clock_ns

ADVANCE_SECONDS: Final = 300.0
_TRACKED_S: Final = 2.0  # less than the server waits for a client


class AsyncClockCalls(AsyncTrackCalls):
    """The calls of an `AsyncClient` about a test clock."""

    async def advance_clock(
        self,
        *,
        months: int = 0,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        to: ClockInstant | None = None,
        timeout: float | None = None,
    ) -> dt.datetime:
        """Move a server's test clock forward, and return its time once everything that was due has happened.

        Needs the `admin` right. Connected clients store their tracked events first. Without arguments the
        clock stays, and only the due work is done.

        Args:
            months: calendar months in UTC. One month after January 31 is the last day of February.
            days: of 24 hours.
            hours: added to the other parts.
            minutes: added to the other parts.
            seconds: added to the other parts.
            to: the time to move to, in place of a duration: an aware datetime, RFC 3339 text, or a date for
                its start in UTC.
            timeout: in seconds; None: 300.

        Raises:
            InvalidRequestError: the server has no test clock, or the time lies in its past.
            UnavailableError: no response within the timeout, or some of the due work has failed. The clock
                may have moved.
        """
        call = advance_call(self._next_order(), months, days, hours, minutes, seconds, to)
        return await self._advance(call, timeout)

    async def _advance(self, call: ClockAdvance, timeout: float | None) -> dt.datetime:
        await self._topology(timeout)
        await self._store_tracked()
        found = await self._call_new(call, ClockTime, ADVANCE_SECONDS if timeout is None else timeout)
        return from_ns(found.now_ns)

    async def _store_tracked(self) -> None:
        """Wait a moment for the tracked events, which get the test clock's time when they are stored."""
        if self._tracker is not None and not self._tracker.is_failing:
            await self._tracker.wait_finished(asyncio.get_running_loop().time() + _TRACKED_S)


def advance_call(
    order: CallOrder,
    months: int,
    days: float,
    hours: float,
    minutes: float,
    seconds: float,
    to: ClockInstant | None,
) -> ClockAdvance:
    """Return the message for the arguments of `advance_clock`. Raises InvalidRequestError."""
    try:
        duration = dt.timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
    except (TypeError, ValueError, OverflowError) as error:
        raise InvalidRequestError(f"days, hours, minutes and seconds must be numbers: {error}") from None
    if type(months) is not int:
        raise InvalidRequestError(f"months must be a whole number, not {months!r:.40}")
    return ClockAdvance(
        order,
        _in_64_bits(months),
        _in_64_bits(since_epoch_ns(duration)),
        None if to is None else clock_ns(to),
    )


def _in_64_bits(number: int) -> int:
    """Return the nearest number that a message can hold. The server refuses both ends."""
    return max(-(2**63), min(number, 2**63 - 1))
