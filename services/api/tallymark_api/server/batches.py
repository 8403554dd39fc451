"""Serves the plain requests of one caller in batches: no task, future or call for each request (ADR 72).

Requests that arrive in one turn of the loop are read together in the next turn, where each distinct head is
checked once. Their items go to the cluster in one call for each partition. While such a call is under way,
further items of its kind and partition wait for it, at most `WAIT_S_MAX`, because a call costs as much as
twenty items.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from tallymark_api.counters import ApiCounters
from tallymark_api.requests.plain import Merger, PlainRequest
from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.limits import BATCHED_CALLS_MAX
from tallymark_protocol.permissions import Permissions
from tallymark_runtime.admission.callers import CallerId
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.http.known_heads import Head

WAIT_S_MAX: Final = 0.01
_READ_MAX: Final = 2 * BATCHED_CALLS_MAX  # requests in one turn of the loop; each has a few kilobytes at most


class Admission(Protocol):
    """The verdict that the requests of a head are plain, and the way to serve them."""

    @property
    def permissions(self) -> Permissions:
        """What their merged calls are held to."""

    def read(self, request: PlainRequest) -> object:
        """Return a request's merger, or its result if that needs no call; None if the request isn't plain."""

    def answer(self, request: PlainRequest, outcome: object) -> None:
        """Respond to a request, given its result or its error. Raises nothing."""


class Batches:
    """The plain requests of one caller that are in progress. Their time counts for the caller's time slice.

    Args:
        caller: of all requests.
        admit: checks a head; None: its requests take the executor's way.
        quota: of the requests in progress.
        counters: of the instance.
        on_idle: is called when no request is left.
    """

    def __init__(
        self,
        caller: CallerId,
        admit: Callable[[Head], Admission | None],
        quota: Quota,
        counters: ApiCounters,
        on_idle: Callable[[], object],
    ) -> None:
        self._caller = caller
        self._admit = admit
        self._quota = quota
        self._counters = counters
        self._on_idle = on_idle
        self._loop = asyncio.get_running_loop()
        self._unread: deque[PlainRequest] = deque()
        self._is_scheduled = False  # whether `_read` will run
        self._unsent: dict[Merger, list[PlainRequest]] = {}
        self._awaited: dict[Merger, list[PlainRequest]] = {}  # the calls for which later items wait
        self._timer: asyncio.TimerHandle | None = None  # ends the waits
        self._calls: set[asyncio.Task[None]] = set()

    def add(self, request: PlainRequest) -> None:
        """Serve a request, with the others of this turn of the loop."""
        self._unread.append(request)
        if not self._is_scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._unread[0].connection.admitted.call_soon(self._read)

    def _read(self) -> None:
        """Read the requests that have arrived, and send the calls that needn't wait."""
        unread, unsent, began_s = self._unread, self._unsent, self._loop.time()
        requests = [unread.popleft() for _ in range(min(len(unread), _READ_MAX))]
        payer = requests[0].connection.admitted
        # No key can be revoked while this function runs, so a verdict holds until its end.
        admissions: dict[Head, Admission | None] = {}
        has_room = self._has_room(requests)
        for request in requests:
            if (head := request.head) not in admissions:
                admissions[head] = self._admit(head) if has_room else None
            admission = request.admission = admissions[head]
            found = None if admission is None else admission.read(request)
            if type(found) is tuple:
                if (others := unsent.get(found)) is None:
                    others = unsent[found] = []
                others.append(request)
                if len(others) == BATCHED_CALLS_MAX:
                    self._send(found)
                continue
            if has_room:
                self._release([request])
            if found is None or admission is None:
                _take_executors_way(request)
            else:
                admission.answer(request, found)
        self._is_scheduled = False
        if unread:
            self._schedule()
        payer.charge(self._loop.time() - began_s)
        self._send_due()

    def _has_room(self, requests: list[PlainRequest]) -> bool:
        """Count requests for the caller's quota, unless they are too many: the executor then refuses some."""
        try:
            self._quota.take(self._caller, _size_of(requests), len(requests))
        except BackpressureError:
            return False
        self._counters.under_way += len(requests)
        return True

    def _release(self, requests: list[PlainRequest]) -> None:
        self._quota.release(self._caller, _size_of(requests), len(requests))
        self._counters.under_way -= len(requests)

    def _send_due(self) -> None:
        for merger in [one for one in self._unsent if one not in self._awaited]:
            self._send(merger)
        if self._unsent:
            self._timer = self._timer or self._loop.call_later(WAIT_S_MAX, self._on_timer)
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not (self._calls or self._awaited or self._is_scheduled):
            self._on_idle()

    def _on_timer(self) -> None:
        self._timer = None
        for merger in [*self._unsent]:
            self._send(merger)

    def _send(self, merger: Merger) -> None:
        requests = self._awaited[merger] = self._unsent.pop(merger)
        # The task has no time slice, because a wait for the slice would look like a silent cluster.
        self._calls.add(self._loop.create_task(self._call(merger, requests)))

    async def _call(self, merger: Merger, requests: list[PlainRequest]) -> None:
        function, client, _, *arguments = merger
        outcomes: Sequence[object]
        try:
            with on_behalf_of(requests[0].admission.permissions):
                outcomes = await function(client, requests, *arguments)
            assert len(outcomes) == len(requests), "each request has an outcome"
        except Exception as error:
            outcomes = [error] * len(requests)
        began_s, payer = self._loop.time(), requests[0].connection.admitted
        self._release(requests)
        for request, outcome in zip(requests, outcomes, strict=True):
            if outcome is None:
                _take_executors_way(request)
            else:
                request.admission.answer(request, outcome)
        payer.charge(self._loop.time() - began_s)
        task = asyncio.current_task()
        if len(requests) == 1:
            self._end_call(merger, requests, task)
        else:  # the callers that have just got their responses get a turn in which their next requests arrive
            self._loop.call_soon(self._loop.call_soon, self._end_call, merger, requests, task)

    def _end_call(
        self, merger: Merger, requests: list[PlainRequest], task: asyncio.Task[None] | None
    ) -> None:
        self._calls.discard(task)
        if self._awaited.get(merger) is requests:
            del self._awaited[merger]
        if not self._is_scheduled:
            self._send_due()


def _size_of(requests: list[PlainRequest]) -> int:
    return sum([request.head.held_bytes + len(request.body) for request in requests])


def _take_executors_way(request: PlainRequest) -> None:
    request.connection.go_on(request.head.request_of(request.query, request.values, request.body))
