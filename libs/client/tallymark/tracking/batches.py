"""Stores a batch of a queue's entries, however long that takes, and finds those that the server refuses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from itertools import filterfalse
from typing import Final

from tallymark.answers.entitlements import without_index
from tallymark.connections.calls import some_at_once
from tallymark.connections.gateways import backoff_seconds
from tallymark.events.calls import AsyncIngestCalls
from tallymark.tracking.entries import Entry, Errand, Settlement, Tracked
from tallymark.tracking.refusals import NOT_ALLOWED, Refusal, is_refusal, refusal_of
from tallymark_protocol.errors import (
    CURABLE_REASONS,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    Reason,
    TallymarkError,
    UnavailableError,
    outcome_text,
)
from tallymark_protocol.messages import IngestCheck, IngestChecked
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.refunds import TAKE_ID_PREFIX

_log = logging.getLogger("tallymark")


_ATTEMPT_S: Final = 10.0
_ERRANDS_AT_ONCE: Final = 16
# Parts of the time for which the cluster remembers ids, from when an event was tracked. The rest is for
# requests on their way.
_BEGUN_BY: Final = 6 / 7  # no attempt begins later: 30 of the default 35 days
_ENDED_BY: Final = 13 / 14  # no attempt goes on for longer


class AsyncErrandCalls(AsyncIngestCalls):
    """A client that can carry out the errands of its queue."""

    async def _run_errand(self, errand: Errand, timeout: float | None) -> None:
        """Make the call that an errand stands for. Raises as that call."""
        raise NotImplementedError


class Batches:
    """Stores the batches of one client.

    Args:
        client: makes the calls.
        wall_ns: returns the machine's time.
        gives_up: whether the first failure is raised, for a caller who waits.

    Attributes:
        error: why the last attempt failed; None if it didn't.
    """

    def __init__(
        self, client: AsyncErrandCalls, wall_ns: Callable[[], int], *, gives_up: bool = False
    ) -> None:
        self._gives_up = gives_up
        self._client = client
        self._wall_ns = wall_ns
        self.error: Exception | None = None

    async def store(self, entries: list[Entry]) -> list[Refusal]:
        """Return once each entry is stored or refused.

        The events go first, because a refund follows its take. A block's late usage goes last, because it
        follows the block's end.
        """
        refused: list[Refusal] = []
        if events := [one for one in entries if isinstance(one, Tracked)]:
            refused += await self.persist(lambda: self._store_events(events))
        if len(events) < len(entries):
            errands = [one for one in entries if not isinstance(one, Tracked)]
            for group in (filterfalse(_is_late_usage, errands), filter(_is_late_usage, errands)):
                for some in await some_at_once(map(self._persist_errand, group), _ERRANDS_AT_ONCE):
                    refused += some
        return refused

    async def persist[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Make attempts until one raises no TallymarkError."""
        failures = 0
        while True:
            try:
                found = await attempt()
            except TallymarkError as error:
                if self._gives_up:
                    raise
                self.note_failure(error)
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, self._client._rng))
            else:
                self.error = None
                return found

    def note_failure(self, error: Exception) -> None:
        """Log the first failure in a row."""
        if self.error is None:
            _log.warning("tracked events wait, and the client keeps trying: %s", error)
        self.error = error

    async def _in_time[E: Entry](self, entries: list[E]) -> tuple[list[E], list[Refusal], int]:
        """Return the entries that may still be sent, the others' refusals, and the attempt's deadline."""
        topology = await self._client._topology(_ATTEMPT_S)
        if topology.has_test_clock:  # it forgets ids by its own time, and a test may move the machine's, too
            return entries, [], TIME_END_NS
        window_ns = topology.dedup_window_ns
        oldest_ns = self._wall_ns() - int(window_ns * _BEGUN_BY)
        fresh = [one for one in entries if one.tracked_ns > oldest_ns]
        end_ns = min((one.tracked_ns for one in fresh), default=0) + int(window_ns * _ENDED_BY)
        return fresh, [_too_old(one, window_ns) for one in entries if one.tracked_ns <= oldest_ns], end_ns

    def _timeout(self, end_ns: int) -> float:
        if (left_s := (end_ns - self._wall_ns()) / SECOND_NS) <= 0:
            raise UnavailableError(
                "the server is too slow for its dedup_window_seconds", code=ErrorCode.TIMEOUT
            )
        return min(left_s, _ATTEMPT_S)

    async def _check_key(self, events: Iterable[Tracked]) -> list[str]:
        """Return for each event why the key doesn't cover it, or "".

        A key that may store nothing raises, so its entries wait.
        """
        asked = IngestCheck([(one.account, one.metric) for one in events])
        checked = await self._client._call_new(asked, IngestChecked, _ATTEMPT_S)
        return checked.refusals

    async def _store_events(self, events: list[Tracked]) -> list[Refusal]:
        fresh, refused, end_ns = await self._in_time(events)
        if self._client._gateways.has_test_clock:
            fresh = [one.without_own_time() for one in fresh]
        return refused + await self._attempt(fresh, end_ns)

    async def _attempt(self, events: list[Tracked], end_ns: int) -> list[Refusal]:
        if not events:
            return []
        try:
            receipt = await self._client._store_by_ids([one.event() for one in events], self._timeout(end_ns))
        except InvalidRequestError as error:
            return await self._attempt_in_parts(events, end_ns, error)
        if receipt.ok:
            return []
        refused = [
            Refusal(
                events[one.index],
                one.reason,
                without_index(one.message),
                is_curable=one.reason in CURABLE_REASONS,
            )
            for one in receipt.rejected
        ]
        for conflict in receipt.conflicts:
            event = events[conflict.index]
            if not (isinstance(event.id, str) and event.id.startswith(TAKE_ID_PREFIX)):
                refused.append(Refusal(event, Reason.CONFLICT, outcome_text(Reason.CONFLICT)))
        return refused

    async def _attempt_in_parts(
        self, events: list[Tracked], end_ns: int, error: InvalidRequestError
    ) -> list[Refusal]:
        """Find the events for which the server has refused a whole request."""
        checked = list(zip(events, await self._check_key(events), strict=True))
        if uncovered := [Refusal(one, NOT_ALLOWED, why, is_curable=True) for one, why in checked if why]:
            return uncovered + await self._attempt([one for one, why in checked if not why], end_ns)
        if len(events) == 1:
            return [refusal_of(events[0], error)]
        half = len(events) // 2
        return await self._attempt(events[:half], end_ns) + await self._attempt(events[half:], end_ns)

    async def _persist_errand(self, errand: Errand) -> list[Refusal]:
        return await self.persist(lambda: self._attempt_errand(errand))

    async def _attempt_errand(self, errand: Errand) -> list[Refusal]:
        fresh, refused, end_ns = await self._in_time([errand])
        try:
            if fresh:
                await self._client._run_errand(errand, self._timeout(end_ns))
        except TallymarkError as error:
            if not is_refusal(error):
                raise
            if isinstance(error, NotAllowedError):
                await self._check_key([])
            return [refusal_of(errand, error)]
        return refused


def _is_late_usage(errand: Errand) -> bool:
    return isinstance(errand, Settlement) and bool(errand.after)


def _too_old(entry: Entry, window_ns: int) -> Refusal:
    message = (
        f"the event has waited too long for a server that remembers ids for {window_ns // SECOND_NS} seconds "
        "(dedup_window_seconds), and may be stored already: look for it before you send it again"
    )
    return Refusal(entry, "too_old", message)
