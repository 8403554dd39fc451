"""Answers `/healthz`, `/readyz` and `/metrics` on the API's port, which strangers may reach.

Unlike the telemetry port, this port tells why a process isn't healthy only to a caller that may read
telemetry.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from tallymark_documents.problems import ProblemError
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, TallymarkError
from tallymark_protocol.permissions import Permissions, Right, check_right
from tallymark_runtime.http.request import Request
from tallymark_runtime.monitoring.readiness import Readiness

HEALTH_PATHS: Final = frozenset({"/healthz", "/readyz"})
_METRICS_PATH: Final = "/metrics"
_TEXT: Final = "text/plain; charset=utf-8"


class Probes(NamedTuple):
    """What a process tells its host and its monitoring."""

    readiness: Readiness
    # Returns the telemetry of one of the server's processes, from 1 on. None: the port has no `/metrics`.
    telemetry: Callable[[int], Awaitable[bytes]] | None = None

    def answers(self, request: Request) -> bool:
        """Return whether a request is a health check or a scrape."""
        path = request.raw_path
        is_known = path in HEALTH_PATHS or (path == _METRICS_PATH and self.telemetry is not None)
        return is_known and request.method in {"GET", "HEAD"}

    async def answer(
        self, request: Request, permissions_of: Callable[[Request], tuple[Permissions, bytes]]
    ) -> tuple[int, bytes, str]:
        """Return the status, the body and its media type. Raises ProblemError, TallymarkError."""
        if request.raw_path == _METRICS_PATH and self.telemetry is not None:
            from tallymark_runtime.monitoring.telemetry import CONTENT_TYPE  # only a scraped process loads it

            _check_monitors(permissions_of(request)[0])
            process = dict(request.query()).get("process", "1")
            if not re.fullmatch(r"[0-9]{1,4}", process):
                raise InvalidRequestError(f"process must be a number such as 2, not {process!r:.40}")
            return 200, await self.telemetry(int(process)), CONTENT_TYPE
        try:
            permissions, key_digest = permissions_of(request)
            _check_monitors(permissions)
        except ProblemError, TallymarkError:
            key_digest = b""
        return self.health(request.raw_path, tells_why=bool(key_digest))

    def health(self, path: str, *, tells_why: bool = False) -> tuple[int, bytes, str]:
        """Return the answer for one of `HEALTH_PATHS`."""
        if path == "/healthz":
            state, problems = "alive", self.readiness.failures()
        else:
            state, problems = "ready", self.readiness.problems()
        lines = [f"not {state}", *(problems if tells_why else ())] if problems else [state]
        return 503 if problems else 200, "\n".join([*lines, ""]).encode("utf-8", "backslashreplace"), _TEXT


def _check_monitors(permissions: Permissions) -> None:
    """Refuse a caller that may not learn how much traffic all accounts have. Raises NotAllowedError."""
    check_right(permissions, Right.READ)
    if permissions.accounts is not None or permissions.metrics is not None:
        raise NotAllowedError("telemetry needs a key for all accounts and metrics")
