"""Remembers the latest requests and events that this instance refused before they reached the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_documents.problems import Problem, RefusedEvent
from tallymark_protocol.periods.instants import rfc3339

_KEPT_MAX: Final = 50
_KEPT_NS: Final = 15 * 60 * 10**9  # short, because a sentence may quote a person's data
_STATUSES: Final = frozenset({400, 404, 413, 422})  # the request's own faults
_EVENTS_MAX: Final = 10  # that are kept of one request
_DETAIL_MAX: Final = 500  # characters


class RefusedRequest(msgspec.Struct, frozen=True):
    """A refused request, or a refused event of a request."""

    at: str
    path: str
    status: int
    detail: str
    metric: str | None = None
    account: str | None = None
    id: str | None = None


class RefusedRequests:
    """Keeps the last refused requests in memory."""

    def __init__(self) -> None:
        self._kept: deque[tuple[int, RefusedRequest]] = deque(maxlen=_KEPT_MAX)

    def note(self, now_ns: int, path: str, problem: Problem) -> None:
        """Keep the answer to a request that was refused as a whole, if the request was at fault."""
        if problem.status in _STATUSES and problem.code != "events_refused":
            self._kept.appendleft(
                (now_ns, RefusedRequest(rfc3339(now_ns), path, problem.status, problem.detail[:_DETAIL_MAX]))
            )

    def note_events(self, now_ns: int, path: str, events: Sequence[RefusedEvent]) -> None:
        """Keep the first refused events of a request."""
        more = f"; {len(events) - _EVENTS_MAX} more are refused" if len(events) > _EVENTS_MAX else ""
        for number, event in enumerate(events[:_EVENTS_MAX], 1):
            detail = event.detail[:_DETAIL_MAX] + (more if number == _EVENTS_MAX else "")
            metric = event.metric and event.metric[:_DETAIL_MAX]
            found = RefusedRequest(
                rfc3339(now_ns), path, 422, detail, metric, event.account or None, event.id or None
            )
            self._kept.appendleft((now_ns, found))

    def latest(self, now_ns: int) -> list[RefusedRequest]:
        """Return the requests of the last quarter of an hour, the newest first."""
        while self._kept and self._kept[-1][0] < now_ns - _KEPT_NS:
            self._kept.pop()
        return [request for _, request in self._kept]
