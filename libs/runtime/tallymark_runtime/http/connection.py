"""A client's connection: runs its requests in order, writes their responses, and applies flow control."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
from collections.abc import Awaitable, Callable, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple, Protocol, cast

from multidict import CIMultiDict

from tallymark_runtime.admission.callers import CallerKind
from tallymark_runtime.admission.connections import AdmittedConnection
from tallymark_runtime.http import limits
from tallymark_runtime.http.known_heads import REQUEST_BYTES_MAX, Head, KnownHeads
from tallymark_runtime.http.request import Request
from tallymark_runtime.http.request_parser import RequestParser

_UNDER_WAY: Final = math.inf
# The parser gets bytes up to the first blank line between these two positions, so few pipelined requests wait
# parsed.
_PARSED_BYTES_MIN: Final = 512
_PARSED_BYTES_MAX: Final = 16 * 1024
_DATE_S: Final = 0.25
_STATUS_PREFIX: Final = b"HTTP/1.1 "
# One delay for each further byte of the prefix.
_PROBE_DELAYS_S: Final = (0.001, 0.004, 0.02, 0.05, 0.2, 0.5, 2.0, 5.0)
_FIRST_PROBE_DELAY_S: Final = 1.0
_UNREAD_BYTES_MAX: Final = 64 * 1024  # of a body; beyond it the socket isn't read
_COPIED_BYTES_MAX: Final = 64 * 1024  # a longer body isn't copied to join its head
_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus
}
PLAIN_TEXT: Final = b"Content-Type: text/plain; charset=utf-8\r\n"

Handle = Callable[["HttpConnection", Request], Awaitable[None]]


def header_lines(headers: Mapping[str, str]) -> bytes:
    """Return the headers of a response as they are sent. No value may come from a request unchecked."""
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode()


class DateHeader:
    """The `Date` of a server's responses. It reads the wall clock a few times a second at most."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._clock = asyncio.get_running_loop().time
        self._line = b""
        self._until = -math.inf

    def line(self) -> bytes:
        """Return the header's line."""
        if (now := self._clock()) >= self._until:
            self._line = f"Date: {formatdate(self._now_ns() // 10**9, usegmt=True)}\r\n".encode()
            self._until = now + _DATE_S
        return self._line


class Batching(Protocol):
    """Serves requests in batches. The batch ends each request with the connection's `finish` or `go_on`."""

    heads: KnownHeads

    def has_route(self, request: Request) -> bool:
        """Return whether a complete request may go into a batch, as far as its path and its size tell."""

    def add(
        self, connection: HttpConnection, head: Head, query: str, values: list[bytes], body: bytes
    ) -> bool:
        """Put a request into a batch, and return whether that was possible. Nothing is answered yet."""


class Handlers(NamedTuple):
    """What a server's user decides.

    Attributes:
        handle: answers a request with `respond`, or with `begin` and `write`. It raises nothing.
        identify: sets the caller of a request.
        is_urgent: returns whether the first request of an anonymous connection runs before the work of other
            anonymous connections (`AdmittedConnection.is_new`).
        describe_fault: returns the headers and the body of the response to a malformed request, given the
            status and the reason.
        date: returns the header lines that end the head of every response.
        batching: serves some requests without a task; None: every request gets a task.
    """

    handle: Handle
    identify: Callable[[Request], None] = lambda _: None
    is_urgent: Callable[[Request], bool] = lambda _: False
    describe_fault: Callable[[int, str], tuple[bytes, bytes]] = lambda _, fault: (PLAIN_TEXT, fault.encode())
    date: Callable[[], bytes] = bytes
    batching: Batching | None = None


class HttpConnection(asyncio.Protocol):
    """A client's connection.

    Args:
        handlers: answer the requests.
        connections: the open connections, which this connection joins and leaves.

    Attributes:
        admitted: the transport, which charges time to the caller.
        connected: whether the connection is open.
        quiet_since: when the connection was made, or its last request answered, on the loop's clock; infinity
            while a request is in progress.
        task: that of the request in progress. It is cancelled when the client disconnects, unless the request
            `finishes`.
    """

    def __init__(self, handlers: Handlers, connections: set[HttpConnection]) -> None:
        self._handlers = handlers
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._transport: AdmittedConnection
        self.admitted: AdmittedConnection
        self._parser = RequestParser()
        self._unparsed = b""
        self._request: Request | None = None
        self._is_batched = False  # whether that request is in a batch; `_request` then stands in for it
        self._unbatched: asyncio.Future[None] | None = None  # for a wait until `_is_batched` ends
        self._is_paused = False  # whether reading is paused
        self._drained: asyncio.Future[None] | None = None  # while the transport's write buffer is full
        self._input_bytes = 0  # as they are counted for the caller
        self._is_reading_body = False  # whether a handler waits for the request's body, or decompresses it
        self._has_eof = False  # whether the client has shut down its sending side
        self._probe: asyncio.TimerHandle | None = None  # sends the next byte of `_STATUS_PREFIX`
        self._probed_bytes = 0  # of the next response, that are sent already
        self._has_responded = False  # whether the response to the request in progress has begun
        self.connected = False
        self.quiet_since = self._loop.time()
        self.task: asyncio.Task[None] | None = None

    # ------------------------------------------------------------ asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Join the open connections."""
        self.admitted = self._transport = cast("AdmittedConnection", transport)
        self.connected = True
        self._connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """Cancel the request in progress, which must not disturb a retry or the client's next request."""
        self.connected = False
        self._parser.stop("the client has disconnected")
        self._parser.requests.clear()
        self._unparsed = b""
        self._stop_probing()
        self.resume_writing()
        if not self._is_batched:
            self._end_lost()

    def _end_lost(self) -> None:
        if self.task is None or self._request is None:
            self._leave()
            return
        self.task.add_done_callback(lambda _: self._leave())
        if not (self._request.finishes and self._request.is_complete):
            self.task.cancel()

    def _leave(self) -> None:
        self._connections.discard(self)
        self.task = None  # a cancelled task keeps its frames, and with them this connection and its buffers

    def data_received(self, data: bytes) -> None:
        """Parse requests. A request with a known head goes into a batch unparsed."""
        parser, batching = self._parser, self._handlers.batching
        is_next = self._request is None and parser.is_idle and not self._unparsed and self._drained is None
        if is_next and batching is not None and len(data) <= REQUEST_BYTES_MAX:
            if (found := batching.heads.find(data)) is not None:
                head, query, values, body = found
                if head.request.caller_id != self._transport.caller:
                    self._handlers.identify(head.request)
                    self._count_for(head.request)
                if batching.add(self, head, query, values, body):
                    self._request, self._is_batched = head.request, True
                    self.quiet_since, self._has_responded = _UNDER_WAY, False
                else:
                    self._start(head.request_of(query, values, body))
                return
            if data.count(b"\r\n\r\n") == 1:  # else the bytes may have many requests
                parser.feed(data)
                only = parser.requests[0] if parser.is_idle and len(parser.requests) == 1 else None
                self._advance()
                if only is not None and self._is_batched:
                    batching.heads.learn(data, only)
                return
        self._unparsed += data
        self._advance()

    def eof_received(self) -> bool:
        """Answer the requests that have arrived (RFC 9112, 9.6), then close.

        A client that has closed its socket looks the same until it is sent something, and its request must be
        cancelled. Every response begins with the same bytes, so these are sent ahead one by one, until the
        client's machine resets the connection.
        """
        self._has_eof = True
        if self._request is None or not self._request.is_complete:
            return False
        if self._request.finishes or self._request.method in {"GET", "HEAD"}:
            # Neither needs cancelling at once, and a simple client expects its status line in one piece.
            self._probe = self._loop.call_later(_FIRST_PROBE_DELAY_S, self._send_probe)
        else:
            self._send_probe()
        return True

    def _send_probe(self) -> None:
        sent = self._probed_bytes
        if self.connected and not self._has_responded and not self._transport.is_closing():
            self._probed_bytes += 1
            self._transport.write(_STATUS_PREFIX[sent : sent + 1])
            if sent < len(_PROBE_DELAYS_S):
                self._probe = self._loop.call_later(_PROBE_DELAYS_S[sent], self._send_probe)

    def _stop_probing(self) -> None:
        if self._probe is not None:
            self._probe.cancel()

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
        """Parse until a request has to wait for an earlier request, and start one if none is in progress."""
        parser = self._parser
        while True:
            while parser.requests and self._request is None:
                self._start(parser.requests.popleft())
            if parser.requests or not self._unparsed:
                break
            end = self._unparsed.find(b"\r\n\r\n", _PARSED_BYTES_MIN, _PARSED_BYTES_MAX)
            end = _PARSED_BYTES_MAX if end < 0 else end + 4
            data, self._unparsed = self._unparsed[:end], self._unparsed[end:]
            parser.feed(data)
        if self._request is None:
            if parser.fault:
                self._refuse(parser.fault_status, parser.fault)
            elif self._has_eof:
                self.close()
        if self._is_paused or self._input_bytes or parser.requests or parser.incomplete or parser.head_bytes:
            self.control_flow()

    def control_flow(self) -> None:
        """Count what is buffered.

        Pause reading while requests wait or a body isn't read, and resume it afterwards.
        """
        parser, request = self._parser, self._request
        is_full = bool(parser.requests) or (
            parser.incomplete is not None and len(parser.incomplete.unread or b"") > _UNREAD_BYTES_MAX
        )
        if is_full != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_full
            if is_full:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()
        # A request at work counts for its caller's quota instead.
        waiting = [*parser.requests] if request is None or self.is_working else [*parser.requests, request]
        self._input_bytes = len(self._unparsed) + parser.held_bytes
        self._input_bytes += sum(one.held_bytes + len(one.unread or b"") for one in waiting)
        self._transport.count_buffers(self._input_bytes)

    @property
    def is_working(self) -> bool:
        """Whether the client waits for the server."""
        request = self._request
        return (
            request is not None
            and request.is_complete
            and not self._is_reading_body
            and self._drained is None
        )

    def evict(self, reason: str) -> None:
        """Refuse the request whose body is being read, or else cut the connection."""
        request = self._request
        if (
            request is not None
            and self._is_reading_body
            and not (self._parser.requests or self._parser.held_bytes)
        ):
            request.evict(reason)
        else:
            self.abort()

    def _start(self, request: Request) -> None:
        self._request, self.quiet_since, self._has_responded = request, _UNDER_WAY, False
        self._handlers.identify(request)
        self._count_for(request)
        batching = self._handlers.batching
        is_whole = request.is_complete and request.keeps_alive and self._drained is None
        if is_whole and batching is not None and batching.has_route(request):
            head = Head(request)
            if batching.add(self, head, request.raw_query, [], bytes(request.unread or b"")):
                self._request, self._is_batched = head.request, True
                return
        self.task = self._transport.create_task(self._serve(request, self._handlers.handle))

    def _count_for(self, request: Request) -> None:
        """Count the connection for the caller of a request."""
        if request.caller_id is not self._transport.caller:
            self._transport.identify(request.caller_id)
        elif self._transport.is_new and request.caller_id.kind is CallerKind.ANONYMOUS:
            self._transport.is_new = self._handlers.is_urgent(request)

    async def read_body(self, request: Request, check_size: Callable[[int], None]) -> bytes:
        """Wait for a body, and decompress it. `check_size` gets its size so far, as in `Request.read`.

        Raises:
            BodyError, BackpressureError: as `Request.read` does.
        """
        if request.expects_continue and not request.is_complete and self.connected:
            # curl waits for this above 1 MB, and sends the body after a second anyway.
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.expects_continue = False

        def on_progress(size: int) -> None:
            check_size(size)
            self.control_flow()

        self._is_reading_body = True
        try:
            return await request.read(on_progress)
        finally:
            self._is_reading_body = False
            self.control_flow()

    async def _serve(self, request: Request, handle: Handle) -> None:
        try:
            await handle(self, request)
            if self._request is None:  # it has switched protocols
                return
            if not request.is_complete or self._drained is not None:
                await self._finish(request)
        except BaseException:
            self.abort()
            raise
        self._end(request)

    def _end(self, request: Request) -> None:
        """Go on to the next request, or hang up."""
        self.quiet_since = self._loop.time()
        if not request.keeps_alive or not self.connected:
            self._hang_up()
            return
        self._request = self.task = None
        if self._input_bytes or self._has_eof or self._parser.requests or self._parser.fault:
            self._advance()

    async def _finish(self, request: Request) -> None:
        """Wait until the client reads the response.

        Discard the rest of a refused body, or its sender would get a reset.
        """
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

    def _refuse(self, status: int, fault: str) -> None:
        """Answer bytes that are no request. They are the client's fault, and don't fill this server's log."""
        request = Request("GET", "/", CIMultiDict(), is_http_1_0=False, keeps_alive=False)
        self.respond(request, status, *self._handlers.describe_fault(status, fault))
        self.close()

    # ------------------------------------------------------------ requests in batches

    def finish(self, status: int, headers: bytes, body: bytes) -> None:
        """Respond to the request that is in a batch."""
        request = self._request
        assert request is not None, "a request is in a batch"
        self.respond(request, status, headers, body)
        if self._drained is not None or self._unbatched is not None or not self.connected:
            self.go_on(copy.copy(request), _do_nothing)
        else:
            self._is_batched = False
            self._end(request)

    def go_on(self, request: Request, handle: Handle | None = None) -> None:
        """Take the request out of its batch, and have a task answer it: by default, as any other request."""
        stand_in = self._request
        assert stand_in is not None, "a request is in a batch"
        request.keeps_alive, request.finishes = stand_in.keeps_alive, stand_in.finishes
        self._request, self._is_batched = request, False
        if handle is None:
            self._handlers.identify(request)
            self._count_for(request)
        self.task = self._transport.create_task(self._serve(request, handle or self._handlers.handle))
        if not self.connected:
            self._end_lost()
        if self._unbatched is not None and not self._unbatched.done():
            self._unbatched.set_result(None)

    async def wait_answered(self) -> None:
        """Wait until the request in progress has ended, if there is one. Raises what its task raises."""
        if self._is_batched:
            self._unbatched = self._loop.create_future()
            await self._unbatched
        if self.task is not None:
            await self.task

    # ------------------------------------------------------------ responses

    def respond(self, request: Request, status: int, headers: bytes, body: bytes = b"") -> None:
        """Send a whole response; `headers` are from `header_lines`."""
        head = self._unsent_head(request, status, headers, len(body))
        if not self.connected:
            return
        if request.method == "HEAD":
            self._transport.write(head)
        elif len(body) <= _COPIED_BYTES_MAX:
            self._transport.write(head + body)
        else:  # a page, which all its readers share
            self._transport.writelines((head, body))

    def begin(self, request: Request, status: int, headers: bytes, length: int) -> None:
        """Send the head of a response whose body follows through `write`."""
        head = self._unsent_head(request, status, headers, length)
        if self.connected:
            self._transport.write(head)

    def switch_protocols(self, request: Request, headers: bytes) -> AdmittedConnection | None:
        """Respond with status 101, and return the transport, on which the caller sets another protocol.

        Return None, without a response, if the client has sent anything after the request's head.
        """
        parser, transport = self._parser, self._transport
        has_more = self._unparsed or parser.requests or parser.head_bytes or parser.fault or self._has_eof
        if has_more or request.unread or not request.is_complete or self._drained or transport.is_closing():
            request.keeps_alive = False
            return None
        self.control_flow()
        transport.write(_STATUS_LINES[101] + headers + b"\r\n")
        self.connected = transport.is_new = False
        self._request = None
        self._leave()
        return transport

    def _unsent_head(self, request: Request, status: int, headers: bytes, length: int) -> bytes:
        if request.expects_continue and not request.is_complete:
            request.keeps_alive = False  # the client may send another request in place of the body
        if not request.keeps_alive:
            headers += b"Connection: close\r\n"
        elif request.is_http_1_0:
            headers += b"Connection: keep-alive\r\n"
        if status != 204:
            headers += b"Content-Length: %d\r\n" % length
        head = b"%b%b%b\r\n" % (_STATUS_LINES[status], headers, self._handlers.date())
        self._has_responded, self._transport.is_new = True, False
        if self._has_eof:
            self._stop_probing()
            head, self._probed_bytes = head[self._probed_bytes :], 0
        return head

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
            if self._is_batched:  # other connections have the same object
                self._request = copy.copy(self._request)
            self._request.keeps_alive = False
        else:
            self.connected = False
            self._hang_up()

    def _hang_up(self) -> None:
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and drop what isn't sent yet."""
        self.connected = False
        self._transport.abort()


async def _do_nothing(_connection: HttpConnection, _request: Request) -> None:
    """Leave a request that has its response to the connection."""
