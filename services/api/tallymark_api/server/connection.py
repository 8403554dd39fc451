"""Extends aiohttp's HTTP connection with this API's error format, and tracks how long the connection has been idle."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any, Final

import msgspec
from aiohttp import HttpVersion11, web

from tallymark_api import limits
from tallymark_documents.problems import problem

_UNDER_WAY: Final = math.inf


class HttpConnection(web.RequestHandler):
    """A client's connection.

    Attributes:
        quiet_since: when the connection was made, or its last request answered, on the loop's clock; infinity while a request
            is in progress.
        unfinished: the task of the request in progress. It ends with the connection. None while there is none, or while the request does
            something of which a half must not be left, or that its client wants done without an answer.
    """

    __slots__ = ("quiet_since", "unfinished")

    def __init__(self, server: web.Server) -> None:
        loop = server._loop
        super().__init__(
            server,
            loop=loop,
            keepalive_timeout=limits.IDLE_SECONDS,
            max_line_size=limits.LINE_BYTES_MAX,
            max_field_size=limits.LINE_BYTES_MAX,
            max_headers=limits.HEADERS_MAX,
            lingering_time=limits.LINGER_SECONDS,
        )
        self.quiet_since = loop.time()
        self.unfinished: asyncio.Task[Any] | None = None

    def connection_lost(self, exc: BaseException | None) -> None:
        """Aiohttp: the client has hung up. It may send the request again, or another one, which the old one must not disturb.

        Aiohttp's own `handler_cancellation` would end all requests.
        """
        super().connection_lost(exc)
        if self.unfinished is not None:
            self.unfinished.cancel()

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Aiohttp: an exception came up beside a request. One about the rest of a body is the client's fault, as in `handle_error`."""
        if not isinstance(kw.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **kw)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Aiohttp: answer bytes that are no request. They are the client's fault, and don't fill this server's log."""
        del request, status, message
        cause = str(exc).strip().partition("\n")[0]
        found = problem(400, "malformed", f"this isn't a valid HTTP request: {cause:.200}").problem
        answer = web.Response(
            status=400, body=msgspec.json.encode(found) + b"\n", content_type="application/problem+json"
        )
        answer.force_close()
        return answer


async def invite_body(request: web.BaseRequest) -> None:
    """Have a client send its body that waits to be asked for it: curl does so with more than 1 MB, and sends it after a second anyway."""
    if waits_with_body(request):
        with contextlib.suppress(ConnectionError):  # whoever reads the body learns of it
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # the answer itself begins behind it


def waits_with_body(request: web.BaseRequest) -> bool:
    """Return whether a client waits with its body until it is asked for it."""
    return (
        request.version >= HttpVersion11
        and request.headers.get("Expect", "").lower() == "100-continue"
        and not request.content.at_eof()
    )
