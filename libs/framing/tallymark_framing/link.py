"""`Link`, the client end of a framed connection: it sends requests and receives responses.

A `Link` matches responses to requests, times requests out, counts what is in flight, and disconnects from a
silent peer. A stopped process, or a host behind a broken network, never closes the connection itself.

A link never resends a request, because only its caller knows whether a retry is safe. A link also never stops
reading. A server that is short of capacity stops reading from its clients, and if both sides stopped, they
would deadlock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from tallymark_framing.endpoint import AppendRequest, BodyPiece, FramedProtocol, joined
from tallymark_framing.shields import shield
from tallymark_protocol.errors import (
    ErrorCode,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
    error_from_wire,
)
from tallymark_protocol.messages import Call, FrameType, Hello, Message
from tallymark_protocol.wire.codec import decode_error
from tallymark_protocol.wire.connection import Connection, Role, State
from tallymark_protocol.wire.frames import FIRST_PAIRED_TYPE, HEADER_BYTES, REQUEST_ID_MAX, Frame, type_name

# An enum takes five times as long to find a member by name as a module does.
_ERROR: Final = int(FrameType.ERROR)
_OPEN, _DRAINING = State.OPEN, State.DRAINING
_SWEEP_STEP_S: Final = 0.005  # the least time between two sweeps of a link
# Links that write early hand over so much without waiting for the loop's next round. The server then works on
# the first requests while the client makes the next. Measured on two cores against one write in each round:
# 18 % more calls with 64 callers, 45 % more with 256. A request is two parts.
_EARLY_PARTS: Final = 16
_EARLY_BYTES: Final = 64 * 1024


class LinkOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a link."""

    in_flight_bytes_max: int = 64 * 1024 * 1024  # of requests without an answer; see `Link.has_capacity`
    requests_max: int = 65_536  # without an answer; see `Link.has_capacity`
    ping_after_s: float = 1.0  # the silence after which a peer that owes an answer is sent a PING
    silence_max_s: float = 3.0  # for the answer to a PING, or until the peer takes more bytes
    pings_always: bool = False  # whether a peer that owes no answer is sent a PING as well
    writes_early: bool = False  # whether requests go out in several writes; see `Link._write_early`


class Waiter(Protocol):
    """Waits for the answer to a request.

    The link calls exactly one of these methods, once; none may raise.
    """

    def answered(self, frame: Frame) -> None:
        """Take the answer: a frame of the type that answers the request."""

    def refused(self, error: TallymarkError) -> None:
        """Take the error that the peer answered."""

    def lost(self, error: TallymarkError) -> None:
        """Take notice that no answer will come. The peer may have executed the request."""


class Reply:
    """A waiter for code that awaits the answer."""

    __slots__ = ("future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[Frame] = loop.create_future()

    def answered(self, frame: Frame) -> None:
        """Give the frame to the code that awaits it."""
        if not self.future.done():  # it is done if it was cancelled
            self.future.set_result(frame)

    def refused(self, error: TallymarkError) -> None:
        """Raise the error where the answer is awaited."""
        if not self.future.done():
            self.future.set_exception(error)

    lost = refused


class LinkOwner:
    """The opener of a link, which hears of the link's end. These methods do nothing."""

    def link_connected(self, link: Link) -> None:
        """Take notice that this link is about to send its HELLO."""

    def link_left(self, link: Link) -> None:
        """Send nothing more over this link: it ends, or the peer drains it.

        May be called twice for one link.
        """

    def link_closed(self, link: Link) -> None:
        """Forget this link: its connection is closed."""


# A request in flight: its waiter, the type of the frame that answers it, its size, when it times out, when it
# was sent (both on the loop's clock). A plain tuple: one is made for every request.
_Pending = tuple[Waiter, int, int, float, float]


class Link(FramedProtocol):
    """The client's end of a connection; see the module's docstring. `addresses.open_link` makes one.

    Attributes:
        address: the peer's "host:port" or URL.
        is_open: whether requests can be sent.
        pending: the requests in flight by request id, in the order in which they were sent.
        in_flight_bytes: their size.
        greeted: done with the handshake.
        fault: why the link has ended, or is ending; None before that.
        closed: done when the connection is gone.
    """

    def __init__(
        self,
        address: str,
        hello: Hello,
        loop: asyncio.AbstractEventLoop,
        *,
        owner: LinkOwner,
        options: LinkOptions,
    ) -> None:
        # A link ignores calls to pause writing. But uvloop writes at once above this limit, and below it only
        # at the end of the loop's round.
        high_bytes = 0 if options.writes_early else 1024 * 1024
        super().__init__(Connection(Role.CLIENT), loop, write_buffer_high_bytes=high_bytes)
        self.address = address
        self.is_open = False
        self.pending: dict[int, _Pending] = {}
        self.in_flight_bytes = 0
        self.greeted: asyncio.Future[None] = loop.create_future()
        self.fault: TallymarkError | None = None
        self.closed: asyncio.Future[None] = loop.create_future()
        self._hello = hello
        self._owner = owner
        self._options = options
        self._next_id = 1
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweep_at = 0.0  # when the sweeper will run, on the loop's clock
        self._pinged: float | None = None  # when a silent peer was sent a PING, or last took bytes after it
        self._unwritten = 0  # bytes that the peer had not taken then
        self._answers: asyncio.Future[None] | None = None  # set by `wait_answers`

    # ------------------------------------------------------------ asyncio's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: connected."""
        super().connection_made(transport)
        self._owner.link_connected(self)
        self.write(self.connection.initiate(self._hello))

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio: the connection is gone."""
        super().connection_lost(exc)
        why = f": {exc}" if exc is not None else ""
        self.fail(UnavailableError(f"the connection to {self.address} was lost{why}", code=ErrorCode.CLOSED))
        if not self.closed.done():
            self.closed.set_result(None)
        self._owner.link_closed(self)

    def on_received(self, frames: list[Frame]) -> None:
        """Match answers to their requests."""
        if self.is_open and self.connection.state is not _OPEN:
            # The frames end with a GOAWAY or a refusal. A waiter that is answered before it may send again at
            # once.
            self.is_open = False
            self._owner.link_left(self)
        self._pinged = None
        pending = self.pending
        for frame in frames:
            kind = frame[0]
            if kind < FIRST_PAIRED_TYPE and not (kind == _ERROR and frame[2]):
                self._on_control(frame)
                continue
            request = pending.pop(frame[2], None)
            if request is None:
                continue  # the request timed out
            waiter, answer, size, _, _ = request
            self.in_flight_bytes -= size
            if kind == answer:
                waiter.answered(frame)
                continue
            try:
                if kind != _ERROR:
                    raise RemoteProtocolError(f"a request was answered by a frame of {type_name(kind)}")
                error = decode_error(frame.body)
            except RemoteProtocolError as fault:
                waiter.lost(self._unanswered(fault))
                self.on_broken(fault)
                break
            waiter.refused(error)
        if self._answers is not None:
            self._tell_answers()
        if not pending and self.connection.state is _DRAINING:
            self.close_transport()

    def on_broken(self, error: RemoteProtocolError) -> None:
        """Cut the connection: the peer broke the protocol."""
        self.fail(error)
        self.abort_transport()

    def _on_control(self, frame: Frame) -> None:
        state = self.connection.state
        if frame.type == FrameType.WELCOME:
            self.is_open = True
            if not self.greeted.done():
                self.greeted.set_result(None)
            if self._options.pings_always:
                self._schedule_sweep(self._loop.time() + self._options.ping_after_s)
        elif state is State.CLOSED:
            refusal = self.connection.refusal
            assert refusal is not None, "an ERROR closed the connection"
            self.fail(error_from_wire(refusal.code, refusal.retriable, refusal.message, refusal.details))
            self.close_transport()
        elif state is State.DRAINING:
            self.is_open = False
            self._owner.link_left(self)

    # ------------------------------------------------------------ requests

    def has_capacity(self, size: int) -> bool:
        """Whether a request of `size` bytes fits the limits in flight. A single request always does."""
        options = self._options
        return not self.pending or (
            len(self.pending) < options.requests_max
            and self.in_flight_bytes + size <= options.in_flight_bytes_max
        )

    async def wait_answers(self) -> None:
        """Wait until a request was answered, or has failed: there may be capacity then."""
        if self._answers is None:
            self._answers = self._loop.create_future()
        await shield(self._answers)

    def _tell_answers(self) -> None:
        if self._answers is not None:
            self._answers.set_result(None)
            self._answers = None

    def request(
        self, waiter: Waiter, kind: int, *parts: BodyPiece, timeout_s: float, is_late_welcome: bool = False
    ) -> None:
        """Send a request over an open link; `waiter` is told later what became of it.

        The peer learns how long its answer is waited for, at least a millisecond. With `is_late_welcome` the
        waiter is told of a later answer, too. Parts are not copied: don't change them before the answer has
        come.

        Raises:
            LocalProtocolError: the body is larger than a frame may be (TOO_LARGE). Nothing was sent.
        """
        assert self.is_open, "a request needs an open link"
        size = 0
        for part in parts:
            size += len(part)
        pending = self.pending
        request_id = self._next_id
        while request_id in pending:
            request_id = request_id % REQUEST_ID_MAX + 1
        timeout_ms = max(1, int(timeout_s * 1000))
        header = self.connection.send_header(kind, size, request_id=request_id, timeout_ms=timeout_ms)
        self._next_id = request_id % REQUEST_ID_MAX + 1
        if self._pass_frame is not None:
            self._pass_frame(Frame(kind, 0, request_id, timeout_ms, joined(parts)))
        elif self._options.writes_early:
            self._write_early(HEADER_BYTES + size, header, *parts)
        else:
            self.write(header, *parts)
        now = self._loop.time()
        deadline = math.inf if is_late_welcome else now + timeout_s
        pending[request_id] = (waiter, kind + 1, size, deadline, now)
        self.in_flight_bytes += size
        if self._sweeper is None or deadline < self._sweep_at:
            self._schedule_sweep(min(deadline, now + self._options.ping_after_s))

    def ask_now(self, call: Call) -> Message | None:
        """Return an in-process server's answer to a call that waits for nothing; None: send the call.

        Raises:
            TallymarkError: what the server answers.
        """
        return None if self._other_end is None or not self.is_open else self._other_end.answer_now(call)

    def peer_clock(self) -> Callable[[], int] | None:
        """Return the function that reads the time of an in-process server; None: go by its WELCOME."""
        return None if self._other_end is None else self._other_end.shared_clock()

    def hand_over(self, request: AppendRequest) -> bool:
        """Give an append to a server in this process; return False where it has to be sent with `request`.

        The answer may come before this returns. It has no time limit: nothing can be lost on the way.
        """
        other = self._other_end
        return other is not None and self.is_open and other.take_now(request)

    def send_one_way(self, kind: int, *parts: BodyPiece) -> None:
        """Send a frame that is never answered, at once. Raises LocalProtocolError as `request` does."""
        header = self.connection.send_header(kind, sum([len(part) for part in parts]))
        if self._pass_frame is not None:
            self._pass_frame(Frame(kind, 0, 0, 0, joined(parts)))
            return
        self.write(header, *parts)
        self.flush()

    def _write_early(self, size: int, *parts: BodyPiece) -> None:
        """Write a request of `size` bytes in all before the loop's next iteration, where that pays.

        A lone caller's request waits for no other. Where several callers send at once, the first request
        would go alone each time, so a request goes alone only while requests have been coming one by one.
        """
        if not self.pending and not self._parts and self._flushed_parts <= 2:
            self._parts = list(parts)
            self._parts_bytes = size
            self.flush()
            return
        self.write(*parts)
        if len(self._parts) >= _EARLY_PARTS or self._parts_bytes >= _EARLY_BYTES:
            self.flush()

    # ------------------------------------------------------------ silence

    def _schedule_sweep(self, at: float) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._sweep_at = at
        self._sweeper = self._loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        """Time out what is due, and look whether the peer is alive. Runs once in a while."""
        now = self._loop.time()
        options = self._options
        late = now - self._sweep_at if self._sweeper is not None else 0.0
        if self._pinged is not None and late > options.silence_max_s / 4:
            # This loop stood still and read nothing, so that time says nothing of the peer. The rounds of a
            # busy loop do count.
            self._pinged += late
        self._sweeper = None
        if self._pinged is not None and self._is_gone(now):
            self.fail(UnavailableError(f"{self.address} has stopped answering", code=ErrorCode.TIMEOUT))
            self.abort_transport()
            return
        pending = self.pending
        due = [(request_id, request) for request_id, request in pending.items() if request[3] <= now]
        for request_id, (waiter, _, size, _, _) in due:
            del pending[request_id]
            self.in_flight_bytes -= size
            waiter.lost(timed_out(self.address))
        # Nothing at all came since a request was sent that has timed out: the peer may be gone.
        is_silent = bool(due) and self.last_received <= max(request[4] for _, request in due)
        wanted = [request[3] for request in pending.values()]
        if pending or (options.pings_always and self.is_open):
            waits_since = next(iter(pending.values()))[4] if pending else self.last_received
            ping_at = max(waits_since, self.last_received) + options.ping_after_s
            is_silent = is_silent or ping_at <= now
            wanted.append(ping_at)
        if is_silent and self._pinged is None:
            self._pinged = now
            if self.connection.state in (State.OPEN, State.DRAINING):
                self.write(self.connection.send(FrameType.PING))
            # The timeout restarts when the PING is sent, because this event loop may have stalled before.
            self._unwritten = self.unwritten_bytes
        if due:
            self._tell_answers()
        if self._pinged is not None:
            wanted.append(now + options.silence_max_s / 4)
        if wanted:
            self._schedule_sweep(max(min(wanted), now + _SWEEP_STEP_S))
        elif self.connection.state is State.DRAINING:
            self.close_transport()

    def _is_gone(self, now: float) -> bool:
        """Whether a peer that was sent a PING is to be given up.

        A peer that takes bytes is alive, and so is a peer that sends some: its PONG may come behind a large
        answer. A peer in this process lives as long as this link.
        """
        assert self._pinged is not None
        if self._other_end is not None:
            return False
        self._pinged = max(self._pinged, self.last_received)
        unwritten = self.unwritten_bytes
        if unwritten < self._unwritten:
            self._pinged = now
        self._unwritten = unwritten
        return now - self._pinged > self._options.silence_max_s

    # ------------------------------------------------------------ the end

    def fail(self, fault: TallymarkError) -> None:
        """Take no more requests, and tell the owner and then every waiter. The first call alone counts.

        Close the transport after it. The owner comes first, so that a waiter that sends again finds another
        link.
        """
        if self.fault is not None:
            return
        self.fault = fault
        self.is_open = False
        if self._sweeper is not None:
            self._sweeper.cancel()
        if not self.greeted.done():
            self.greeted.set_exception(fault)
        self._owner.link_left(self)
        requests = list(self.pending.values())
        self.pending.clear()
        self.in_flight_bytes = 0
        error = self._unanswered(fault)
        for waiter, _, _, _, _ in requests:
            # An exception collects tracebacks where it is raised: each waiter gets its own.
            waiter.lost(
                UnavailableError(
                    error.message, code=error.code, retriable=error.retriable, details=error.details
                )
            )
        self._tell_answers()

    def abort(self, reason: str) -> None:
        """Close at once; `reason` is what those who wait are told."""
        self.fail(UnavailableError(reason, code=ErrorCode.CLOSED))
        self.abort_transport()

    def abandon(self) -> None:
        """Forget the transport without touching it: after a fork it is the parent's."""
        self.is_open = False
        self._transport = None
        self._parts.clear()
        self.pending.clear()

    def _unanswered(self, fault: TallymarkError) -> UnavailableError:
        """Make the error for a request in flight when the connection ended: it may have taken effect.

        The fault that ended the connection was no answer to that request, so the error's code must not look
        like one.
        """
        if isinstance(fault, UnavailableError):
            return fault
        return UnavailableError(
            f"the connection to {self.address} was lost: {fault.message}", code=ErrorCode.CLOSED
        )


def timed_out(address: str) -> UnavailableError:
    """Make the error for an answer that didn't come in time."""
    return UnavailableError(f"no answer from {address} in time", code=ErrorCode.TIMEOUT)
