"""The last requests with events that this instance has refused. Many of their events never reach the log, so the log can't tell."""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from tallymark_api.problems import Problem
from tallymark_protocol.instants import rfc3339

_KEPT_MAX: Final = 50
_KEPT_NS: Final = 15 * 60 * 10**9  # short, because a sentence may quote a person's data
_STATUSES: Final = frozenset({400, 404, 413, 422})  # the request's own faults
_DETAIL_MAX: Final = 500  # characters


class RefusedRequest(msgspec.Struct, frozen=True):
    """A request of which some events, or all, were refused."""

    at: str
    path: str
    status: int
    detail: str


class RefusedRequests:
    """Keeps the last refused requests in memory."""

    def __init__(self) -> None:
        self._kept: deque[tuple[int, RefusedRequest]] = deque(maxlen=_KEPT_MAX)

    def note(self, now_ns: int, path: str, problem: Problem) -> None:
        """Keep the answer to a request, if the request was at fault."""
        if problem.status in _STATUSES:
            self._kept.appendleft(
                (now_ns, RefusedRequest(rfc3339(now_ns), path, problem.status, problem.detail[:_DETAIL_MAX]))
            )

    def latest(self, now_ns: int) -> list[RefusedRequest]:
        """Return the requests of the last quarter of an hour, the newest first."""
        while self._kept and self._kept[-1][0] < now_ns - _KEPT_NS:
            self._kept.pop()
        return [request for _, request in self._kept]
