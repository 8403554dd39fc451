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
from tallymark.tracking.records import Tracked, tracked_of
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    Reason,
    TallymarkError,
    UnavailableError,
    outcome_text,
)
from tallymark_protocol.messages import AccountNumbers, AccountNumbersResult
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import SECOND_NS

_log = logging.getLogger("tallymark")

_ATTEMPT_S: Final = 10.0
# Parts of the time for which the cluster remembers ids, from when an event was tracked. The rest is for requests on their way.
_BEGUN_BY: Final = 6 / 7  # no attempt begins later: 30 of the default 35 days
_ENDED_BY: Final = 13 / 14  # no attempt goes on for longer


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
            try:
                window_ns = await self._client._dedup_window_ns(_ATTEMPT_S)
                oldest_ns = self._wall_ns() - int(window_ns * _BEGUN_BY)
                refused += [_too_old(one, window_ns) for one in waiting if one.tracked_ns <= oldest_ns]
                if waiting := [one for one in waiting if one.tracked_ns > oldest_ns]:
                    end_ns = min(one.tracked_ns for one in waiting) + int(window_ns * _ENDED_BY)
                    refused += await self._attempt([one.event() for one in waiting], end_ns)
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

    async def _attempt(self, events: list[Event], end_ns: int) -> list[RefusedEvent]:
        if (left_s := (end_ns - self._wall_ns()) / SECOND_NS) <= 0:
            raise UnavailableError(
                "the server is too slow for its dedup_window_seconds", code=ErrorCode.TIMEOUT
            )
        try:
            receipt = await self._client._store_by_ids(events, min(left_s, _ATTEMPT_S))
        except InvalidRequestError as error:
            # A key that is wrong or revoked fails here too, and is no fault of the events: they wait.
            await self._client._call(AccountNumbers([], registers=True), AccountNumbersResult, _ATTEMPT_S)
            return await self._attempt_in_parts(events, end_ns, error)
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

    async def _attempt_in_parts(
        self, events: list[Event], end_ns: int, error: InvalidRequestError
    ) -> list[RefusedEvent]:
        """Find the events for which the server has refused a whole request. A key covers accounts and metrics."""
        subjects = list(dict.fromkeys((event.account_id, event.metric_code) for event in events))
        if len(subjects) == 1:
            return [RefusedEvent(event, None, error.message) for event in events]
        first = set(subjects[: len(subjects) // 2])
        refused = []
        for is_first in (True, False):
            refused += await self._attempt(
                [event for event in events if ((event.account_id, event.metric_code) in first) is is_first],
                end_ns,
            )
        return refused


def _too_old(one: Tracked, window_ns: int) -> RefusedEvent:
    message = (
        f"the event has waited too long for a server that remembers ids for {window_ns // SECOND_NS} seconds "
        "(dedup_window_seconds), and may be stored already: look for it before you send it again"
    )
    return RefusedEvent(one.event(), None, message)
