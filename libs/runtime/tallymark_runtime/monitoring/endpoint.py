"""The HTTP endpoint for monitoring: `/metrics`, `/healthz`, `/readyz`.

This module owns the sockets; `telemetry` and `readiness` produce the responses. Requests are parsed by h11, a
strict sans-I/O HTTP/1.1 library. Everything is limited: connections by `admission`, as those of an anonymous
caller, one request per connection of a few kilobytes without a body, and one deadline for reading, responding
and closing. A malformed or slow client therefore costs no more than one small object for a few seconds.

    GET /metrics    200  telemetry, in the Prometheus text format
    GET /healthz    200 while the process is alive, else 503 with the reason: restart it
    GET /readyz     200 while the process is ready, else 503 with the reason: send it no traffic

The endpoint runs on the role's event loop, so if the loop is stuck, the endpoint stops responding along with
the role. It requires no key: listen on an address that only the monitoring system can reach.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Final, cast

import h11

from tallymark_runtime.admission.callers import TELEMETRY_CALLERS
from tallymark_runtime.admission.connections import Admission, AdmittedConnection
from tallymark_runtime.admission.listener import Listener
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.monitoring.telemetry import CONTENT_TYPE, Telemetry

_log = logging.getLogger(__name__)

REQUEST_BYTES_MAX: Final = 8 * 1024
# Of data behind the request, which is read so that closing doesn't reset the connection.
DISCARDED_BYTES_MAX: Final = 256 * 1024
DEADLINE_S: Final = 10.0  # of a connection, from its first byte to its end
_TEXT: Final = "text/plain; charset=utf-8"
_REASONS: Final = {
    200: b"OK",
    400: b"Bad Request",
    404: b"Not Found",
    405: b"Method Not Allowed",
    431: b"Request Header Fields Too Large",
    500: b"Internal Server Error",
    503: b"Service Unavailable",
}


class Endpoint:
    """The endpoint; `start` it, `close` it.

    Args:
        telemetry: answers /metrics.
        readiness: answers the other two.
        deadline_s: of a connection.
        admission: of the process; None: the endpoint has its own.

    Attributes:
        address: "host:port" it listens on.
        connections: the open ones.
    """

    def __init__(
        self,
        telemetry: Telemetry,
        readiness: Readiness,
        *,
        deadline_s: float = DEADLINE_S,
        admission: Admission | None = None,
    ) -> None:
        self.address = ""
        self.connections: set[_Connection] = set()
        self.deadline_s = deadline_s
        self._admission = admission or Admission()
        self._telemetry = telemetry
        self._readiness = readiness
        self._listener: Listener | None = None

    async def start(self, address: str, context: ssl.SSLContext | None = None) -> str:
        """Listen on "host:port" (port 0 takes a free one), encrypted by `context`; return it with the real port.

        Raises:
            OSError: the endpoint can't listen on the address.
        """
        loop = asyncio.get_running_loop()
        self._listener = Listener(
            self._admission, lambda: _Connection(self, loop), context, lambda: TELEMETRY_CALLERS
        )
        self.address = await self._listener.start(address)
        return self.address

    async def close(self) -> None:
        """Stop listening and cut the open connections."""
        if self._listener is not None:
            self._listener.close()
        for connection in list(self.connections):
            connection.abort()
        await asyncio.sleep(0)  # transports close their sockets in the loop's next iteration

    def answer(self, path: bytes) -> tuple[int, str, bytes]:
        """Return the answer to a GET of `path`: status, content type, body."""
        routes: dict[bytes, Callable[[], tuple[int, str, bytes]]] = {
            b"/metrics": lambda: (200, CONTENT_TYPE, self._telemetry.text()),
            b"/healthz": lambda: _health(self._readiness.failures(), "alive"),
            b"/readyz": lambda: _health(self._readiness.problems(), "ready"),
        }
        route = routes.get(path)
        if route is None:
            return 404, _TEXT, b"there are /metrics, /healthz and /readyz\n"
        try:
            return route()
        except Exception:
            # An error here must not look like a machine that can't be reached.
            _log.exception("a request for %r could not be answered", path)
            return 500, _TEXT, b"internal error\n"


def _health(problems: list[str], good: str) -> tuple[int, str, bytes]:
    lines = problems or [good]
    text = "".join(line.replace("\n", " ") + "\n" for line in lines)
    return 503 if problems else 200, _TEXT, text.encode("utf-8", "backslashreplace")


class _Connection(asyncio.Protocol):
    """One connection: one request, one answer, the end."""

    is_working = False  # a probe or a scrape that is cut comes again

    def __init__(self, endpoint: Endpoint, loop: asyncio.AbstractEventLoop) -> None:
        self._endpoint = endpoint
        self._loop = loop
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        self._transport: AdmittedConnection | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._answering: asyncio.Task[None] | None = None
        self._received = 0
        self._answered = False
        self._has_eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: connected."""
        self._transport = cast("AdmittedConnection", transport)
        endpoint = self._endpoint
        endpoint.connections.add(self)
        self._deadline = self._loop.call_later(endpoint.deadline_s, self.abort)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """Asyncio: the connection is gone."""
        self._endpoint.connections.discard(self)
        if self._deadline is not None:
            self._deadline.cancel()
        if self._answering is not None:
            self._answering.cancel()

    def data_received(self, data: bytes) -> None:
        """Asyncio: bytes came."""
        self._received += len(data)
        if self._answered or self._answering is not None:
            if self._received > DISCARDED_BYTES_MAX:
                self.abort()
            return
        if self._received > REQUEST_BYTES_MAX:
            self._answer(431, _TEXT, b"the request is too long\n")
            return
        try:
            self._http.receive_data(data)
            event = self._http.next_event()
        except h11.RemoteProtocolError as error:
            status = error.error_status_hint
            self._answer(status if status in _REASONS else 400, _TEXT, b"this is no request of HTTP/1.1\n")
            return
        if isinstance(event, h11.Request):
            self._on_request(event)
        assert self._transport is not None, "bytes came"
        self._transport.count_buffers(self._received)

    def eof_received(self) -> bool:
        """Asyncio: the other side sends no more, and may still read its answer.

        The transport closes after that.
        """
        self._has_eof = True
        return self._answering is not None and not self._answered

    def evict(self, reason: str) -> None:  # noqa: ARG002
        """Cut the connection, to make room for others."""
        self.abort()

    def abort(self) -> None:
        """Cut the connection."""
        if self._transport is not None:
            self._transport.abort()

    def _on_request(self, request: h11.Request) -> None:
        if request.method not in {b"GET", b"HEAD"}:
            self._answer(405, _TEXT, b"only GET and HEAD are answered\n")
            return
        path = request.target.partition(b"?")[0]
        assert self._transport is not None, "a request has a connection"
        self._transport.is_new = path != b"/metrics"  # probes come before scrapes, which take longer
        self._answering = self._transport.create_task(
            self._answer_get(path, with_body=request.method == b"GET")
        )

    async def _answer_get(self, path: bytes, *, with_body: bool) -> None:
        self._answer(*self._endpoint.answer(path), with_body=with_body)

    def _answer(self, status: int, content_type: str, body: bytes, *, with_body: bool = True) -> None:
        """Send the only answer, then the end of the stream.

        The other side closes the connection, or the deadline does.
        """
        assert self._transport is not None, "an answer has a connection"
        assert not self._answered, "there is one answer"
        self._answered = True
        headers = [
            ("Content-Type", content_type),
            ("Content-Length", str(len(body))),
            ("Cache-Control", "no-store"),
            ("Connection", "close"),
        ]
        if status == 405:
            headers.append(("Allow", "GET, HEAD"))
        head = self._http.send(h11.Response(status_code=status, headers=headers, reason=_REASONS[status]))
        assert head is not None, "a response has a head"
        self._transport.write(head + body if with_body else head)
        # Not close(): with bytes of the request still unread that would reset the connection, and the answer
        # might be lost with it.
        if self._transport.can_write_eof() and not self._has_eof:
            self._transport.write_eof()
        else:
            self._transport.close()
