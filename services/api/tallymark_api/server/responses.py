"""The headers that all responses have, and the response to a request that has failed."""

from __future__ import annotations

import logging
from typing import Final

import msgspec

from tallymark_api.otlp.messages import PREFIX, status_of
from tallymark_api.requests.route import Answer
from tallymark_documents.problems import ProblemError, headers_of, problem, problem_of
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.http.connection import header_lines
from tallymark_runtime.http.request import Request
from tallymark_runtime.system.tasks import drop_tracebacks

_log = logging.getLogger(__name__)

NOT_STORED: Final = b"Cache-Control: no-store\r\n"
OPEN: Final = b"Tallymark-Open: true\r\n"  # makes the screens warn that others need no key
SECURITY: Final = header_lines(
    {
        "X-Content-Type-Options": "nosniff",
        "Cache-Control": "no-store",
        "Cross-Origin-Resource-Policy": "same-origin",
        "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    }
)


def refusal(error: Exception, request: Request, headers: dict[str, str]) -> Answer:
    """Return the response to a request that has failed, in the format of the request's protocol.

    Add its headers.
    """
    if isinstance(error, ProblemError | TallymarkError):
        found = problem_of(error)
        drop_tracebacks(error)
    else:
        _log.error("a request failed with an internal error", exc_info=error)
        found = problem(500, "internal", "the server failed: its log says why").problem
    headers |= headers_of(found)
    if request.path.startswith(PREFIX):
        media, body = status_of(found, request.headers)
        return Answer(found.status, body, media)
    return Answer(found.status, msgspec.json.encode(found) + b"\n", "application/problem+json")
