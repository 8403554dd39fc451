"""Responds to HTTP clients on a port that has no HTTP API, and tells them where to find the API."""

from __future__ import annotations

import json
from typing import Final

from tallymark_runtime.server.other_protocols import OtherConnection

FIRST_BYTES: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"PATC", b"DELE", b"OPTI")

_BODY: Final = json.dumps(
    {
        "title": "This port has no HTTP API",
        "status": 400,
        "code": "invalid_request",
        "detail": "this is the gateway's port, which the SDK and the CLI take as host:port; "
        "the HTTP API is at the api role's address, "
        "which `tallymark dev` prints",
    }
).encode()
_ANSWER: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n" % len(_BODY)
) + _BODY


class HttpGuide(OtherConnection):
    """The connection of an HTTP client.

    The client closes it after the answer; otherwise the server does when it is idle.
    """

    _has_answered = False

    def on_bytes(self, data: bytes) -> None:
        """Answer the first bytes, and drop what follows."""
        if data and not self._has_answered:
            self._has_answered = True
            self.write_answer(_ANSWER)
