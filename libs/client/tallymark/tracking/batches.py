"""Stores a batch of tracked events, however long that takes, and finds those that the server refuses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from tallymark.answers.entitlements import without_index
from tallymark.connections.gateways import backoff_seconds
from tallymark.events.calls import AsyncIngestCalls
from tallymark.tracking.records import tracked_of
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, Reason, TallymarkError, outcome_text
from tallymark_protocol.messages import AccountNumbers, AccountNumbersResult
from tallymark_protocol.model import Event
from tallymark_protocol.periods.boundaries import DAY_NS

_log = logging.getLogger("tallymark")

AGE_NS_MAX: Final = (
    30 * DAY_NS
)  # of an event that is sent; with a margin below the time for which the server remembers ids
assert AGE_NS_MAX < limits.DEDUP_WINDOW_NS
_ATTEMPT_S: Final = 10.0
_TOO_OLD: Final = f"it was tracked more than {AGE_NS_MAX // DAY_NS} days ago, so the server can't tell whether it is stored already"


class RefusedEvent(msgspec.Struct, frozen=True):
    """A tracked event that the client has stopped sending, because the server doesn't accept it."""

    event: Event  # with its id, and its time in nanoseconds
    reason: (
        Reason | int | None
    )  # as in `Rejection`; None if the key doesn't cover the event, or it is too old
    message: str  # the reason as readable text


class Batches:
    """Stores the batches of one client.

    Attributes:
        error: why the last attempt failed; None if it didn't.
    """

    def __init__(self, client: AsyncIngestCalls, wall_ns: Callable[[], int]) -> None:
        self._client = client
        self._wall_ns = wall_ns
        self.error: Exception | None = None

    async def store(self, payloads: list[bytes]) -> list[RefusedEvent]:
        """Return once each event is stored or refused."""
        waiting, refused, attempt = list(map(tracked_of, payloads)), [], 0
        while True:
            oldest_ns = self._wall_ns() - AGE_NS_MAX
            refused += [
                RefusedEvent(one.event(), None, _TOO_OLD) for one in waiting if one.tracked_ns < oldest_ns
            ]
            waiting = [one for one in waiting if one.tracked_ns >= oldest_ns]
            try:
                refused += await self._attempt([one.event() for one in waiting]) if waiting else []
            except TallymarkError as error:
                self.note_failure(error)
                attempt += 1
                await asyncio.sleep(backoff_seconds(attempt, self._client._rng))
            else:
                self.error = None
                return refused

    def note_failure(self, error: Exception) -> None:
        """Log the first failure in a row."""
        if self.error is None:
            _log.warning("tracked events wait, and the client keeps trying: %s", error)
        self.error = error

    async def _attempt(self, events: list[Event]) -> list[RefusedEvent]:
        try:
            receipt = await self._client._store_by_ids(events, _ATTEMPT_S)
        except InvalidRequestError as error:
            # A key that is wrong or revoked fails here too, and is no fault of the events: they wait.
            await self._client._call(AccountNumbers([], registers=True), AccountNumbersResult, _ATTEMPT_S)
            return await self._attempt_in_parts(events, error)
        if receipt.ok:
            return []
        conflict = outcome_text(Reason.CONFLICT)
        return [
            *(
                RefusedEvent(events[one.index], one.reason, without_index(one.message))
                for one in receipt.rejected
            ),
            *(RefusedEvent(events[one.index], Reason.CONFLICT, conflict) for one in receipt.conflicts),
        ]

    async def _attempt_in_parts(self, events: list[Event], error: InvalidRequestError) -> list[RefusedEvent]:
        """Find the events for which the server has refused a whole request. A key covers accounts and metrics."""
        subjects = list(dict.fromkeys((event.account_id, event.metric_code) for event in events))
        if len(subjects) == 1:
            return [RefusedEvent(event, None, error.message) for event in events]
        first = set(subjects[: len(subjects) // 2])
        refused = []
        for is_first in (True, False):
            refused += await self._attempt(
                [event for event in events if ((event.account_id, event.metric_code) in first) is is_first]
            )
        return refused
