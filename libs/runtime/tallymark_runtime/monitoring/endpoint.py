"""The HTTP endpoint for monitoring: `/metrics`, `/healthz`, `/readyz`.

`telemetry` and `readiness` produce the responses. The port is an anonymous caller of its own in `admission`,
and each connection gets one response (`http.probe_connection`).

    GET /metrics    200  telemetry, in the Prometheus text format
    GET /healthz    200 while the process is alive, else 503 with the reason: restart it
    GET /readyz     200 while the process is ready, else 503 with the reason: send it no traffic

The endpoint runs on the role's event loop, so if the loop is stuck, the endpoint stops responding along with
the role. It requires no key: listen on an address that only the monitoring system can reach.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import ssl
from typing import Final

from tallymark_runtime.admission.callers import TELEMETRY_CALLERS
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.http.connection import PLAIN_TEXT, Handlers, HttpConnection, header_lines
from tallymark_runtime.http.probe_connection import ProbeConnection
from tallymark_runtime.http.request import Request
from tallymark_runtime.http.server import HttpServer
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.monitoring.telemetry import CONTENT_TYPE, Telemetry

_log = logging.getLogger(__name__)

DEADLINE_S: Final = 10.0  # of a connection, from its start to its end
_NOT_STORED: Final = b"Cache-Control: no-store\r\n"
_TEXT: Final = PLAIN_TEXT + _NOT_STORED
_TELEMETRY: Final = header_lines({"Content-Type": CONTENT_TYPE}) + _NOT_STORED
_WRONG_METHOD: Final = (_TEXT + b"Allow: GET, HEAD\r\n", b"only GET and HEAD are answered\n")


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
        self.connections: set[HttpConnection] = set()
        self._deadline_s = deadline_s
        self._admission = admission or Admission()
        self._telemetry = telemetry
        self._readiness = readiness
        self._server: HttpServer | None = None

    async def start(self, address: str, context: ssl.SSLContext | None = None) -> str:
        """Listen on "host:port", with TLS if there is a `context`. Return the address with the real port.

        Raises:
            OSError: the endpoint can't listen on the address.
        """
        handlers = Handlers(
            self._handle,
            _identify,
            is_urgent=lambda request: request.raw_path != "/metrics",  # probes come before the slower scrapes
            describe_fault=_describe_fault,
        )
        new_connection = functools.partial(ProbeConnection, deadline_s=self._deadline_s)
        self._server = HttpServer(
            handlers, self._admission, context, lambda: TELEMETRY_CALLERS, new_connection
        )
        self.connections = self._server.connections
        self.address = await self._server.start(address)
        return self.address

    async def close(self) -> None:
        """Stop listening and cut the open connections."""
        for connection in list(self.connections):
            connection.abort()
        if self._server is not None:
            await self._server.shut_down(0.0)
        await asyncio.sleep(0)  # transports close their sockets in the loop's next iteration

    async def _handle(self, connection: HttpConnection, request: Request) -> None:
        try:
            response = await self._response_to(request)
        except Exception:
            # An error here must not look like a machine that can't be reached.
            _log.exception("a request for %r could not be answered", request.raw_path)
            response = 500, _TEXT, b"internal error\n"
        connection.respond(request, *response)

    async def _response_to(self, request: Request) -> tuple[int, bytes, bytes]:
        """Return the status, the header lines and the body."""
        if request.method not in {"GET", "HEAD"}:
            return 405, *_WRONG_METHOD
        match request.raw_path:
            case "/metrics":
                return 200, _TELEMETRY, await self._telemetry.text()
            case "/healthz":
                return _health(self._readiness.failures(), "alive")
            case "/readyz":
                return _health(self._readiness.problems(), "ready")
        return 404, _TEXT, b"there are /metrics, /healthz and /readyz\n"


def _identify(request: Request) -> None:
    request.caller_id = TELEMETRY_CALLERS


def _describe_fault(status: int, _fault: str) -> tuple[bytes, bytes]:
    if status == 405:
        return _WRONG_METHOD
    return _TEXT, b"the request is too long\n" if status == 431 else b"this is no request of HTTP/1.1\n"


def _health(problems: list[str], good: str) -> tuple[int, bytes, bytes]:
    lines = problems or [good]
    text = "".join(line.replace("\n", " ") + "\n" for line in lines)
    return 503 if problems else 200, _TEXT, text.encode("utf-8", "backslashreplace")
