"""The server side of one connection: passes incoming frames to the handler, and writes the responses.

`frame_server.FrameServer` creates a `ServerConnection` for each client, and holds the limits that all
connections share.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Final, Protocol, overload

from tallymark_framing.addresses import join_address
from tallymark_framing.endpoint import AppendRequest, BodyPiece, FramedProtocol, joined
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    LocalProtocolError,
    NotAllowedError,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
    WireError,
    to_wire,
)
from tallymark_protocol.limits import CALL_BYTES_MAX, CALL_VALUES_MAX, TOKEN_CALL_VALUES_MAX
from tallymark_protocol.messages import Call, FrameType, Message, Welcome
from tallymark_protocol.messages.calls import Callers
from tallymark_protocol.permissions import EVERYTHING, ONLY_NODES, UNKNOWN_KEY
from tallymark_protocol.rules.audit import OPERATION
from tallymark_protocol.wire.bounds import ENTRY_BYTES, UNCHECKED_BYTES, check_bounds, check_values
from tallymark_protocol.wire.codec import decode_call, encode
from tallymark_protocol.wire.connection import Connection, Role, State
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.admission.callers import NODES, OPEN_CALLERS, CallerId, CallerKind
from tallymark_runtime.admission.large_reads import LargeReads
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.auth.access import Access, Caller
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.server.endpoint import PauseReason, ServedEndpoint, Server
from tallymark_runtime.server.other_protocols import FIRST_BYTES, OtherConnection, OtherFactory
from tallymark_runtime.system.tasks import drop_tracebacks

_log = logging.getLogger(__name__)

_OPEN: Final = State.OPEN
_HELLO: Final = int(FrameType.HELLO)
_CALL: Final = int(FrameType.CALL)
_RESULT: Final = int(FrameType.RESULT)
_ERROR: Final = int(FrameType.ERROR)
_PONG: Final = int(FrameType.PONG)
_REPLICATE: Final = int(FrameType.REPLICATE)
_COPY_BYTES: Final = 16 * 1024  # bodies up to this size are joined with their header at once
_CALLER_WRITE_BUFFER_BYTES: Final = 64 * 1024  # unread responses of keys and tokens are counted from here on
_CALL_S: Final = 0.000_25  # charged to the caller for each call, for the work that stores do for it
_PONG_S: Final = 1.0  # between two signs of life while a relayed frame is arriving
_ROLE_NAMES: Final = {
    "ingest": "gateway",
    "store": "store",
    "query": "query node",
    "alerts": "alerts instance",
}

_deadline: Final[ContextVar[float]] = ContextVar("deadline")


@overload
def call_deadline() -> float: ...
@overload
def call_deadline(default: None) -> float | None: ...
def call_deadline(default: float | None = 0.0) -> float | None:
    """Return when the caller of the present call gives up, on the loop's clock. For code that `on_call` runs.

    `default` is the answer outside of a call.
    """
    return _deadline.get(default) if default is None else _deadline.get()


@contextlib.contextmanager
def with_deadline(seconds: float | None) -> Iterator[None]:
    """Give a block of work that no caller waits for the deadline of a call.

    None: the present call's deadline stays.
    """
    token = None if seconds is None else _deadline.set(asyncio.get_running_loop().time() + seconds)
    try:
        yield
    finally:
        if token is not None:
            _deadline.reset(token)


class ServerConnection(ServedEndpoint, FramedProtocol):
    """One client's connection, as a handler sees it.

    Attributes:
        caller: who the client is, for a server that looks at that.
        caller_id: for whom the connection's requests count.
    """

    def __init__(self, server: NativeServer, connection_id: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(
            Connection(Role.SERVER), loop, write_buffer_high_bytes=server.limits.write_buffer_high_bytes
        )
        self.id = connection_id
        self.in_flight = 0
        self._server: NativeServer = server
        self.caller: Caller | None = None
        self.caller_id = OPEN_CALLERS
        self._calls: set[asyncio.Task[None]] = set()
        self._started = loop.time()
        self._pong_at = self._started + _PONG_S
        self._watched = False  # whether the server waits until everything is answered
        # Takes appends of a gateway in this process, once the handler has set it; see `take_now`.
        self.take_append: Callable[[AppendRequest], None] | None = None

    # ------------------------------------------------------------ for handlers

    def respond(self, request_id: int, kind: int, body: BodyPiece, *more: BodyPiece) -> None:
        """Answer a request with a frame of type `kind`; `more` are further parts of its body.

        Parts are not copied: don't change them afterwards. Does nothing when the connection is gone.
        """
        self.in_flight -= 1
        if self._transport is not None:
            size = len(body)
            for part in more:
                size += len(part)
            try:
                header = self.connection.send_header(kind, size, request_id=request_id)
            except LocalProtocolError as error:
                if error.code != ErrorCode.TOO_LARGE:
                    if self.connection.state in (State.CLOSED, State.BROKEN):
                        return  # the connection was refused meanwhile; its requests need no answers
                    raise
                kind, more = _ERROR, ()
                body = encode(
                    WireError(int(ErrorCode.TOO_LARGE), False, f"the answer is too large: {error.message}")
                )
                header = self.connection.send_header(kind, len(body), request_id=request_id)
            if self._pass_frame is not None:
                self._pass_frame(Frame(kind, 0, request_id, 0, joined((body, *more))))
            elif size <= _COPY_BYTES and not more:
                self.write(header + body)
            else:
                self.write(header, body, *more)
        if self._watched or self._parts_bytes > self._write_buffer_high_bytes:
            self._answered()

    def respond_all(self, answers: Sequence[tuple[int, int, bytes]]) -> None:
        """Answer several requests as `respond` does, in one write. Each has (request id, type, body)."""
        if len(answers) > 1 and self._transport is not None and self._pass_frame is None:
            try:
                frames = self.connection.send_answers(answers)
            except LocalProtocolError:
                pass  # `respond` says what is wrong with which answer
            else:
                self.in_flight -= len(answers)
                self.write(frames)
                if self._watched or self._parts_bytes > self._write_buffer_high_bytes:
                    self._answered()
                return
        for request_id, kind, body in answers:
            self.respond(request_id, kind, body)

    def _answered(self) -> None:
        if self._parts_bytes > self._write_buffer_high_bytes:
            self.flush()
            self._check_unread()
        if self._watched and self.in_flight <= 0:
            self._server.on_answered()

    def respond_error(self, request_id: int, error: BaseException | WireError) -> None:
        """Answer a request with an error."""
        wire = error if isinstance(error, WireError) else to_wire(error)
        self.respond(request_id, _ERROR, encode(wire))

    def server_name(self) -> str:
        """Return the server's address as this client reached it, its role and its name, for errors."""
        welcome = self._server.make_welcome()
        kind = " and ".join(_ROLE_NAMES.get(role, role) for role in welcome.role.split("+"))
        where = self._transport.get_extra_info("sockname") if self._transport is not None else None
        address = f"{join_address(*where[:2])}, " if isinstance(where, tuple) else ""
        return f"{address}the {kind} {welcome.node_id!r},"

    @property
    def may_act_as_node(self) -> bool:
        """Whether the client is a node, or can't be told from one because the cluster requires no keys."""
        access = self._server.access
        return not self.connection.is_relayed and (access is None or access.is_open_to(self.caller))

    @property
    def is_of_operation(self) -> bool:
        """Whether the calls are the steps of operations. Reads wait for those, so they wait for no read."""
        hello = self.connection.hello
        return hello is not None and hello.acts_for == OPERATION and self.may_act_as_node

    def pause(self) -> None:
        """Read nothing more from this connection until `resume`."""
        self.hold(PauseReason.HANDLER)

    def resume(self) -> None:
        """Read on."""
        self.release(PauseReason.HANDLER)

    # ------------------------------------------------------------ asyncio's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio: a client connected."""
        super().connection_made(transport)
        self._server.on_connected(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio: the connection is gone."""
        super().connection_lost(exc)
        for task in self._calls:
            task.cancel()
        self._server.on_lost(self)

    def on_partial(self, size: int) -> None:
        """Count the bytes of an incomplete frame."""
        if self._transport is not None:
            is_due = size and self.connection.is_relayed and self.last_received >= self._pong_at
            if is_due and self.connection.is_open:
                # On a slow line the client's PING waits behind this frame, in buffers that it can't see.
                self._pong_at = self.last_received + _PONG_S
                self.write(self.connection.send(FrameType.PONG))
            self._partial_bytes = size
            self.count_buffers(size)

    def evict(self, reason: str) -> None:
        """Tell the client why the connection ends. It may connect again."""
        self._refuse(to_wire(BackpressureError(reason)))
        self.abort_transport()

    # ------------------------------------------------------------ frames

    def on_received(self, frames: list[Frame]) -> None:
        """Dispatch frames to the handler."""
        connection = self.connection
        first = frames[0]
        if first.type == _HELLO:
            self._greet()
            return  # the protocol allows nothing behind HELLO before its answer
        if connection.state is not _OPEN:
            self._refuse_crossed(frames)
            return
        data_plane: list[Frame] = []
        access = self._server.access
        for frame in frames:
            kind = frame[0]
            if kind == _CALL:
                if (self.in_flight or data_plane or frame is not frames[-1]) and self._admitted is not None:
                    self._turn.lone.note_other_caller()  # the client doesn't wait for each answer
                self._dispatch(frame)
            elif kind == _REPLICATE:
                if connection.is_relayed or (access is not None and not access.takes_bundles_of(self.caller)):
                    _log.warning(
                        "closed a connection that isn't from a cluster node", extra={"peer": self.peer_name()}
                    )
                    self.abort_transport()
                    return
                self._server.handler.on_replicate(self, frame)
                if self._transport is None or self._transport.is_closing():
                    return  # the handler has cut the connection
            elif kind != _PONG:
                data_plane.append(frame)
        if data_plane:
            self.in_flight += len(data_plane)
            if access is not None and not access.is_open_to(self.caller):
                data_plane = self._allowed(data_plane, access)
            if data_plane:
                self._server.handler.on_frames(self, data_plane)

    def _allowed(self, frames: list[Frame], access: Access) -> list[Frame]:
        """Return the frames that the client may send; answer the others."""
        found = []
        for frame in frames:
            try:
                access.check_frame(self.caller, frame)
            except TallymarkError as error:
                self.respond_error(frame.request_id, error)
            else:
                found.append(frame)
        return found

    def on_broken(self, error: RemoteProtocolError) -> None:
        """Hand the connection over if it is of another protocol.

        Otherwise send the client the error, then close.
        """
        first = self.connection.strange
        make = self._server.others.get(first[:FIRST_BYTES]) if first else None
        if make is None:
            self._refuse(to_wire(error))
        elif self._server.backup.refusal:
            self.close_transport()
        else:
            self._hand_over(make(self._server, self.id, self._loop), first)

    def _hand_over(self, other: OtherConnection, first: bytes) -> None:
        """Hand the socket to a connection of another protocol, with what the client has sent so far."""
        transport, self._transport = self._transport, None
        assert transport is not None, "bytes came"
        self.count_buffers(0)
        if self._admitted is not None:
            self._admitted.is_new = False  # other protocols show no key
        self._server.replace(other)
        transport.set_protocol(other)
        other.connection_made(transport)
        other.data_received(first)

    def _refuse(self, error: WireError) -> None:
        self.write(self.connection.refuse(error))
        self.close_transport()

    def _greet(self) -> None:
        if refusal := "the server is stopping" if self._server.is_closing else self._server.backup.refusal:
            self._refuse(WireError(int(ErrorCode.CLOSED), True, refusal))
            return
        access, hello = self._server.access, self.connection.hello
        if access is not None and hello is not None:
            self.caller = access.identify(hello.credential, has_certificate=self._has_certificate())
            if self.caller.is_node and self.connection.is_relayed:
                self.caller = Caller(problem=UNKNOWN_KEY)
            self._identify(access)
            if not self.is_connected:
                return  # its caller has too many connections
        self.write(self.connection.accept(self._server.make_welcome()))
        if not self.connection.is_open:
            self.close_transport()
        elif self._server.is_paused:
            self.hold(PauseReason.SERVER)

    def _identify(self, access: Access) -> None:
        """Count the connection for its caller, and hold its frames to the caller's sizes.

        That changes when a key is revoked, or when keys become required.
        """
        self.caller_id = access.caller_id(self.caller)
        self.connection.screen(
            None if self.caller_id is NODES else functools.partial(access.check_large_frame, self.caller)
        )
        if self._admitted is not None:
            self._admitted.is_new = False
            if self.caller_id.kind >= CallerKind.KEY:
                self._admitted.set_write_buffer_limits(
                    min(self._write_buffer_high_bytes, _CALLER_WRITE_BUFFER_BYTES)
                )
            self._admitted.identify(self.caller_id)

    def _has_certificate(self) -> bool:
        """Return whether the client has proved itself by a certificate of the cluster's authority."""
        if self.connection.is_relayed:
            return False  # it would be the API's certificate
        found: Any = self._transport.get_extra_info("ssl_object") if self._transport is not None else None
        return found is not None and bool(found.getpeercert())

    def _refuse_crossed(self, frames: list[Frame]) -> None:
        """Refuse requests that the client sent before it saw the GOAWAY: they had no effect."""
        error = UnavailableError("the server is stopping", code=ErrorCode.CLOSED)
        for frame in frames:
            if frame.type not in (_PONG, _REPLICATE):
                self.in_flight += 1
                self.respond_error(frame.request_id, error)

    # ------------------------------------------------------------ calls

    def _dispatch(self, frame: Frame) -> None:
        self.in_flight += 1
        server = self._server
        timeout_s = server.limits.call_timeout_s
        if frame.timeout_ms:
            timeout_s = min(timeout_s, frame.timeout_ms / 1000)
        deadline = self._loop.time() + timeout_s
        request_id, size = frame.request_id, len(frame.body)
        try:
            if size > TOKEN_CALL_VALUES_MAX and server.access is not None and self.caller_id is not NODES:
                is_token = self.caller_id.kind is CallerKind.TOKEN
                check_values(frame.body, TOKEN_CALL_VALUES_MAX if is_token else CALL_VALUES_MAX)
            call = decode_call(frame.body)
            if self.connection.is_relayed and call.rule is Callers.NODES:
                raise NotAllowedError(ONLY_NODES)
            if server.access is not None:
                server.access.check(self.caller, call)
            if size > UNCHECKED_BYTES and call.rule is not Callers.NODES:
                # The quota counts what the decoded call takes, but has room for any single call.
                size = min(size + ENTRY_BYTES * check_bounds(call), CALL_BYTES_MAX)
            taken = server.handler.on_call_now(self, request_id, call, deadline)
        except Exception as error:
            self._call_failed(request_id, error)
        else:
            if not taken:
                self.run_call(request_id, call, deadline, size)

    def shared_clock(self) -> Callable[[], int] | None:
        """Return the function that reads the server's time, if the server shares it."""
        return self._server.shared_clock

    def answer_now(self, call: Call) -> Message | None:
        """Answer an in-process call that waits for nothing; None: the call has to be sent.

        Raises:
            TallymarkError: what would be answered.
        """
        server = self._server
        if self._held or self.connection.state is not _OPEN:
            return None
        if server.access is not None:
            server.access.check(self.caller, call)
        return server.handler.answer_now(call)

    def take_now(self, request: AppendRequest) -> bool:
        """Give the handler an append from another role of this process. Return False if it has to be sent."""
        take, access = self.take_append, self._server.access
        if take is None or self._held or self.connection.state is not _OPEN:
            return False
        if access is not None and not access.is_open_to(self.caller):
            return False
        take(request)
        return True

    def run_call(self, request_id: int, call: Call, deadline: float, size: int = 0) -> None:
        """Run the handler's `on_call` in a task for a call of `size` bytes, or refuse it if too many run."""
        bounds, caller = self._server.limits, self.caller_id
        if self._transport is None:
            self.respond_error(request_id, UnavailableError("the caller is gone"))  # only counts the answer
            return
        is_node = caller is NODES
        if len(self._calls) >= (bounds.node_calls_max if is_node else bounds.calls_per_connection_max):
            self.respond_error(request_id, BackpressureError("too many calls are in flight"))
            return
        if not is_node:
            try:
                self._server.calls.take(caller, size)
            except BackpressureError as error:
                self.respond_error(request_id, error)
                return
        self.charge(_CALL_S)
        task = (self._admitted or self._loop).create_task(self._run_call(request_id, call, deadline))
        self._calls.add(task)
        task.add_done_callback(
            self._calls.discard if is_node else functools.partial(self._call_done, caller, size)
        )

    def _call_done(self, caller: CallerId, size: int, task: asyncio.Task[None]) -> None:
        self._calls.discard(task)
        self._server.calls.release(caller, size)

    def _call_failed(self, request_id: int, error: Exception) -> None:
        wire = to_wire(error)
        if wire.code == ErrorCode.INTERNAL:
            _log.error("a call failed", exc_info=error, extra={"peer": self.peer_name()})
        elif wire.code == ErrorCode.CLOSED and not wire.retriable:
            # This node has closed its own client. The call may be half done, so its caller must repeat it.
            wire = WireError(wire.code, True, f"the server is stopping: {wire.message}")
        self.respond_error(request_id, wire)
        if wire.code != ErrorCode.INTERNAL:  # the log may still need its traceback
            drop_tracebacks(error)

    async def _run_call(self, request_id: int, call: Call, deadline: float) -> None:
        begun = self._loop.time()
        try:
            _deadline.set(deadline)
            # A frame from this process comes with the context of whichever caller of the API wrote first.
            with on_behalf_of(EVERYTHING):
                async with asyncio.timeout_at(deadline):
                    if call.has_many_rows() and not self.is_of_operation:
                        body = await self._answer_large(call)
                    else:
                        body = encode(await self._server.handler.on_call(self, call))
        except TimeoutError as error:
            drop_tracebacks(error)
            self.respond_error(
                request_id,
                UnavailableError(
                    f"the call took more than {max(deadline - begun, 0.0):.3g} s", code=ErrorCode.TIMEOUT
                ),
            )
        except Exception as error:
            self._call_failed(request_id, error)
        else:
            self.respond(request_id, _RESULT, body)

    async def _answer_large(self, call: Call) -> bytes:
        guard = self._server.large_reads
        async with guard.turn(self.caller_id):
            answer = await self._server.handler.on_call(self, call)
            if call.rule is Callers.NODES:
                await guard.check_passed_on(answer)
            return encode(answer)

    # ------------------------------------------------------------ for the server

    @property
    def is_greeted(self) -> bool:
        """Whether the client has introduced itself, and may send requests."""
        return self.connection.hello is not None

    def sweep(self, now: float) -> None:
        """Close the connection if the client has been silent for too long."""
        bounds = self._server.limits
        if self.connection.state in (State.START, State.GREETING):
            if now - self._started > bounds.handshake_timeout_s:
                self._refuse(WireError(int(ErrorCode.TIMEOUT), True, "no HELLO arrived in time"))
            return
        if self._server.access is not None and self.is_greeted:
            self._identify(self._server.access)
        if self._held:
            # The silence of a connection that isn't read means nothing, unless the client reads nothing
            # either.
            if self._held == PauseReason.WRITE and now - self.last_received > bounds.idle_timeout_s:
                self.abort_transport()
            return
        silent_s = now - self.last_received
        if self.connection.buffer and silent_s > bounds.frame_timeout_s:
            self._refuse(WireError(int(ErrorCode.TIMEOUT), True, "a frame was not completed in time"))
        elif not self.in_flight and silent_s > bounds.idle_timeout_s:
            self.close_transport()

    def go_away(self) -> None:
        """Tell the client to send no more requests."""
        self._watched = True
        if self.connection.state is State.OPEN:
            self.write(self.connection.send(FrameType.GOAWAY))
        elif self.connection.state is not State.DRAINING:
            self.close_transport()


class FrameHandler(Protocol):
    """Executes a server's requests. `HandlerBase` has defaults."""

    def on_frames(self, connection: ServerConnection, frames: list[Frame]) -> None:
        """Take the INGEST and APPEND frames of one read, in order.

        Answer each frame once, now or later, with `connection.respond` or `respond_error`.
        """
        ...

    def on_call_now(self, connection: ServerConnection, request_id: int, call: Call, deadline: float) -> bool:
        """Take a call at once and return True, or return False: `on_call` then gets the call in a task.

        A task is a good part of a small call's cost. A handler that takes the call answers it once, now or
        later, or hands it on with `connection.run_call`. `deadline` is when the caller gives up, on the
        loop's clock. A raised error is the answer.
        """
        ...

    def answer_now(self, call: Call) -> Message | None:
        """Answer a call that waits for nothing; None: `on_call` answers it.

        Roles of the same process may call this directly.
        """
        ...

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Answer a call; a raised error is sent as an ERROR.

        Cancelled when the caller gives up or is gone.
        """
        ...

    def on_replicate(self, connection: ServerConnection, frame: Frame) -> None:
        """Take a one-way frame, which is never answered."""
        ...

    def on_disconnect(self, connection: ServerConnection) -> None:
        """Take notice that a connection is gone: its requests need no answers any more."""
        ...


class NativeServer(Server, Protocol):
    """What a connection of Tallymark's own protocol needs from its server."""

    handler: FrameHandler
    others: dict[bytes, OtherFactory]  # factories for connections of other protocols, by their first bytes
    access: Access | None
    backup: BackupPort
    calls: Quota  # in progress, of all callers but nodes
    large_reads: LargeReads
    is_closing: bool
    make_welcome: Callable[[], Welcome]
    shared_clock: Callable[[], int] | None

    def on_connected(self, connection: ServerConnection) -> None:
        """Know a new connection."""

    def replace(self, connection: ServedEndpoint) -> None:
        """Replace the native connection that has the same id."""
