"""A client's HTTP/1.1 connection: runs its requests one after another, writes their responses, and applies flow control."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Awaitable, Callable, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, cast

import msgspec
from multidict import CIMultiDict

from tallymark_api import limits
from tallymark_api.server.request import Request
from tallymark_api.server.request_parser import RequestParser
from tallymark_documents.problems import problem

_UNDER_WAY: Final = math.inf
_PARSED_BYTES: Final = 16 * 1024  # at once, which bounds the number of pipelined requests that wait
_UNREAD_BYTES_MAX: Final = 64 * 1024  # of a body; beyond it the socket isn't read
_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus
}

Handler = Callable[["HttpConnection", Request], Awaitable[None]]


def header_lines(headers: Mapping[str, str]) -> bytes:
    """Return the headers of a response as they are sent. No value may come from a request unchecked."""
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode()


class HttpConnection(asyncio.Protocol):
    """A client's connection.

    Args:
        handle: answers a request with `respond`, or with `begin` and `write`. It raises nothing.
        connections: the open connections, which this one joins and leaves.
        now_ns: returns the time.

    Attributes:
        connected: whether the connection is open.
        quiet_since: when the connection was made, or its last request answered, on the loop's clock; infinity while a request
            is in progress.
        task: that of the request in progress. It is cancelled when the client disconnects, unless the request `finishes`.
    """

    def __init__(self, handle: Handler, connections: set[HttpConnection], now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._handle = handle
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._parser = RequestParser()
        self._unparsed = b""
        self._request: Request | None = None
        self._is_paused = False  # whether reading is paused
        self._drained: asyncio.Future[None] | None = None  # while the transport's write buffer is full
        self.connected = False
        self.quiet_since = self._loop.time()
        self.task: asyncio.Task[None] | None = None

    # ------------------------------------------------------------ asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Join the open connections, unless there are too many."""
        self._transport = cast("asyncio.Transport", transport)
        if len(self._connections) >= limits.CONNECTIONS_MAX:
            self._transport.abort()
            return
        self.connected = True
        self._connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """End the request in progress: its client may send it again, or another one, which it must not disturb."""
        self.connected = False
        self._parser.stop("the client has disconnected")
        self._parser.requests.clear()
        self.resume_writing()
        if self.task is None or self._request is None:
            self._connections.discard(self)
            return
        self.task.add_done_callback(lambda _: self._connections.discard(self))
        if not (self._request.finishes and self._request.is_complete):
            self.task.cancel()

    def data_received(self, data: bytes) -> None:
        """Parse requests."""
        self._unparsed += data
        self._advance()

    def pause_writing(self) -> None:
        """Make writers wait."""
        self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """Let writers continue."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None

    # ------------------------------------------------------------ requests

    def _advance(self) -> None:
        """Parse until a request has to wait for an earlier one, and start a request if none is in progress."""
        parser = self._parser
        while True:
            if parser.requests and self._request is None:
                self._start()
            if parser.requests or not self._unparsed:
                break
            data, self._unparsed = self._unparsed[:_PARSED_BYTES], self._unparsed[_PARSED_BYTES:]
            parser.feed(data)
        if parser.fault and self._request is None:
            self._refuse(parser.fault)
        if self._is_paused or parser.requests or parser.incomplete is not None:
            self.control_flow()

    def control_flow(self) -> None:
        """Pause reading while requests wait or a body isn't read, and resume it afterwards."""
        incomplete = self._parser.incomplete
        is_full = bool(self._parser.requests) or (
            incomplete is not None and len(incomplete.unread or b"") > _UNREAD_BYTES_MAX
        )
        if is_full != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_full
            if is_full:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _start(self) -> None:
        self._request = self._parser.requests.popleft()
        self.quiet_since = _UNDER_WAY
        self.task = self._loop.create_task(self._serve(self._request))

    async def _serve(self, request: Request) -> None:
        try:
            await self._handle(self, request)
            if not request.is_complete or self._drained is not None:
                await self._finish(request)
        except BaseException:
            self.abort()
            raise
        self.quiet_since = self._loop.time()
        if not request.keeps_alive or not self.connected:
            self._transport.close()
            return
        self._request = self.task = None
        self._advance()

    async def _finish(self, request: Request) -> None:
        """Wait until the client reads the response. Discard the rest of a refused body, or its sender would get a reset."""
        request.unread = None
        self.control_flow()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.LINGER_SECONDS):
                while not request.is_complete and not request.fault:
                    await request.arrival()
        request.keeps_alive &= request.is_complete
        try:
            async with asyncio.timeout(limits.STALL_SECONDS):
                if self._drained is not None:
                    await self._drained
        except TimeoutError:
            self.abort()

    def _refuse(self, fault: str) -> None:
        """Answer bytes that are no request. They are the client's fault, and don't fill this server's log."""
        request = Request("GET", "/", CIMultiDict(), is_http_1_0=False, keeps_alive=False)
        found = problem(400, "malformed", f"this isn't a valid HTTP request: {fault:.200}").problem
        headers = header_lines({"Content-Type": "application/problem+json"})
        self.respond(request, 400, headers, msgspec.json.encode(found) + b"\n")
        self.close()

    # ------------------------------------------------------------ responses

    def invite_body(self, request: Request) -> None:
        """Ask for a body whose client waits to be asked. curl does so above 1 MB, and sends it after a second anyway."""
        if request.expects_invitation and not request.is_complete and self.connected:
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.expects_invitation = False

    def respond(self, request: Request, status: int, headers: bytes, body: bytes = b"") -> None:
        """Send a whole response; `headers` are from `header_lines`."""
        head = _head(request, status, headers, len(body), self._now_ns())
        if self.connected:
            self._transport.write(head if request.method == "HEAD" else head + body)

    def begin(self, request: Request, status: int, headers: bytes, length: int) -> None:
        """Send the head of a response whose body follows through `write`."""
        if self.connected:
            self._transport.write(_head(request, status, headers, length, self._now_ns()))

    async def write(self, piece: bytes) -> None:
        """Send a piece of a body, and wait while the client is behind. Raises ConnectionError."""
        if not self.connected:
            raise ConnectionResetError("the client has disconnected")
        self._transport.write(piece)
        if self._drained is not None:
            await self._drained

    def close(self) -> None:
        """Close the connection, after the response to the request in progress if there is one."""
        if self._request is not None:
            self._request.keeps_alive = False
        else:
            self.connected = False
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and drop what isn't sent yet."""
        self.connected = False
        self._transport.abort()


def _head(request: Request, status: int, headers: bytes, length: int, now_ns: int) -> bytes:
    if request.expects_invitation and not request.is_complete:
        request.keeps_alive = False  # the client may send another request in place of the body
    if not request.keeps_alive:
        headers += b"Connection: close\r\n"
    elif request.is_http_1_0:
        headers += b"Connection: keep-alive\r\n"
    if status != 204:
        headers += b"Content-Length: %d\r\n" % length
    return b"%b%b%b\r\n" % (_STATUS_LINES[status], headers, _date_line(now_ns // 10**9))


@functools.lru_cache(maxsize=1)
def _date_line(seconds: int) -> bytes:
    return f"Date: {formatdate(seconds, usegmt=True)}\r\n".encode()
