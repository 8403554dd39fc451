"""The sans-I/O state machine of one connection: parses frames, and enforces who may send which when.

A `Connection` owns framing, the handshake and the connection state. It uses no socket or clock, and decodes
only handshake bodies. Clients, gateways and stores all drive the same class: `receive_data(bytes)` returns
the complete frames, and `send(...)` returns the bytes to write. `data_to_send()` returns the connection's
automatic responses (PONG to a PING, ERROR to a request from a newer protocol version); call it after every
`receive_data`.

These frames change the state, in the same way on both sides; all other frames leave it unchanged::

    state       frame    from     next
    START       HELLO    client   GREETING
    START       ERROR    server   CLOSED      refused before HELLO (too many connections)
    GREETING    WELCOME  server   OPEN
    GREETING    ERROR    server   CLOSED      refused: no common version, ...
    OPEN        GOAWAY   server   DRAINING    no new requests; requests in flight still get responses
    any         anything that isn't allowed   BROKEN

While OPEN, the client sends requests and one-way frames, and the server responds; both may PING. An ERROR
with request id 0 applies to the whole connection and moves it to CLOSED. While DRAINING, the client may send
no requests, but the server still receives requests that crossed its GOAWAY, and must refuse them. Both sides
discard data that arrives while CLOSED.

Memory use is limited by the bytes received and by the frame size limit: an announced length allocates
nothing. Data is copied a constant number of times, however it is fragmented. A server may `screen` large
frames: it then refuses them by their header, and their bodies are discarded as they arrive.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    LocalProtocolError,
    RemoteProtocolError,
    TallymarkError,
    WireError,
    to_wire,
)
from tallymark_protocol.messages import PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, FrameType, Hello, Welcome
from tallymark_protocol.wire.bounds import check_bounds
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import (
    BODY_BYTES_MAX,
    HEADER,
    HEADER_BYTES,
    REQUEST_ID_MAX,
    TIMEOUT_MS_MAX,
    Frame,
    is_request,
    type_name,
)


class Role(enum.Enum):
    """One side of a connection."""

    CLIENT = "client"
    SERVER = "server"


class State(enum.Enum):
    """The state of a connection; see the module's table."""

    START = "start"
    GREETING = "greeting"
    OPEN = "open"
    DRAINING = "draining"
    CLOSED = "closed"
    BROKEN = "broken"


_CLIENT, _SERVER = Role.CLIENT, Role.SERVER
_CLOSED: Final = State.CLOSED
# The length that results where an HTTP answer is read as a header.
_HTTP_LENGTH: Final = HEADER.unpack(b"HTTP/1.1".ljust(HEADER_BYTES))[0]

_TRANSITIONS: Final = {
    (State.START, FrameType.HELLO): State.GREETING,
    (State.START, FrameType.ERROR): State.CLOSED,
    (State.GREETING, FrameType.WELCOME): State.OPEN,
    (State.GREETING, FrameType.ERROR): State.CLOSED,
    (State.OPEN, FrameType.GOAWAY): State.DRAINING,
}

_REQUESTS: Final = frozenset(
    {
        FrameType.INGEST,
        FrameType.TAKE,
        FrameType.LOOK_UP,
        FrameType.APPEND,
        FrameType.APPEND_TAKES,
        FrameType.APPEND_LOOK_UPS,
        FrameType.CALL,
    }
)
_ANSWERS: Final = frozenset(
    {
        FrameType.RECEIPT,
        FrameType.TAKEN,
        FrameType.LOOKED_UP,
        FrameType.APPENDED,
        FrameType.TAKES_APPENDED,
        FrameType.LOOK_UPS_APPENDED,
        FrameType.RESULT,
        FrameType.ERROR,
    }
)
_EITHER: Final = frozenset({FrameType.PING, FrameType.PONG})
_ONE_WAY: Final = frozenset({FrameType.REPLICATE})
_NOTHING: Final[frozenset[FrameType]] = frozenset()

# The types that each side may send in each state.
_MAY_SEND: Final = {
    (_CLIENT, State.START): frozenset({FrameType.HELLO, FrameType.RELAYED}),
    (_SERVER, State.START): frozenset({FrameType.ERROR}),
    (_CLIENT, State.GREETING): _NOTHING,
    (_SERVER, State.GREETING): frozenset({FrameType.WELCOME, FrameType.ERROR}),
    (_CLIENT, State.OPEN): _REQUESTS | _ONE_WAY | _EITHER,
    (_SERVER, State.OPEN): _ANSWERS | _EITHER | {FrameType.GOAWAY},
    (_CLIENT, State.DRAINING): _EITHER,
    (_SERVER, State.DRAINING): _ANSWERS | _EITHER,
}

# Actions for an arriving frame.
_REFUSE, _EXCHANGE, _HANDSHAKE, _GOAWAY, _PING, _DELIVER, _SKIP, _UNKNOWN_REQUEST, _RELAYED = range(9)


def _actions(role: Role, state: State) -> bytes:
    """Return the action for a frame of each of the 256 types that arrives at `role` while in `state`."""
    peer = _SERVER if role is _CLIENT else _CLIENT
    allowed = set(_MAY_SEND.get((peer, state), _NOTHING))
    if role is _SERVER and state is State.DRAINING:
        allowed |= _REQUESTS | _ONE_WAY  # the client sent such frames before it got the GOAWAY
    if role is _CLIENT and state is State.GREETING:
        allowed |= {FrameType.WELCOME, FrameType.ERROR}
    established = state in (State.OPEN, State.DRAINING)
    actions = bytearray(256)
    for number in range(256):
        try:
            kind = FrameType(number)
        except ValueError:
            if established and number != 0:
                asked = role is _SERVER and is_request(number)
                actions[number] = _UNKNOWN_REQUEST if asked else _SKIP
            continue
        if kind not in allowed:
            continue
        if kind is FrameType.RELAYED:
            actions[number] = _RELAYED
        elif kind in (FrameType.HELLO, FrameType.WELCOME) or not established:
            actions[number] = _HANDSHAKE
        elif kind in _REQUESTS or kind in _ANSWERS:
            actions[number] = _EXCHANGE
        else:
            actions[number] = {
                FrameType.GOAWAY: _GOAWAY,
                FrameType.PING: _PING,
                FrameType.PONG: _DELIVER,
                FrameType.REPLICATE: _DELIVER,
            }[kind]
    return bytes(actions)


# Whether a side may send a type: no; yes; yes, with a request id; yes, and the state changes.
_NO, _YES, _WITH_ID, _AND_CHANGE = range(4)


def _sendable(role: Role, state: State) -> bytes:
    table = bytearray(256)
    for kind in _MAY_SEND.get((role, state), _NOTHING):
        if (state, kind) in _TRANSITIONS:
            table[kind] = _AND_CHANGE
        elif (kind in _REQUESTS or kind in _ANSWERS) and kind is not FrameType.ERROR:
            table[kind] = _WITH_ID
        else:
            table[kind] = _YES
    return bytes(table)


_ACTIONS: Final = {(role, state): _actions(role, state) for role in Role for state in State}
_SENDABLE: Final = {(role, state): _sendable(role, state) for role in Role for state in State}
_HANDSHAKE_LIMITS: Final = tuple(min(limits.HANDSHAKE_BYTES_MAX, most) for most in BODY_BYTES_MAX)
_SMALL_LIMITS: Final = tuple(min(limits.SMALL_FRAME_BYTES, most) for most in BODY_BYTES_MAX)
# A tuple, because a set would call the enum's Python `__hash__` for each membership test.
_ENDED: Final[tuple[State, ...]] = (State.CLOSED, State.BROKEN)
# The buffer of incomplete frames keeps its memory up to this size; a larger buffer is freed when its frame is
# complete.
_KEEP_BUFFER_BYTES: Final = 64 * 1024


class Connection:
    """The protocol's state on one side of one connection. See the module's docstring.

    Attributes:
        role: this side.
        state: the connection's state.
        hello: on a server, the client's introduction; None before it comes.
        welcome: the server's answer, with the version and the features that both sides have; None until then.
        refusal: the error that closed the connection, sent or received.
        buffer: the bytes of the one frame that is incomplete; begins with its header.
        output: the connection's own answers that `data_to_send` has not returned yet.
        strange: on a server, the client's first bytes if they aren't a HELLO. The client may speak another
            protocol.
        is_relayed: on a server, whether RELAYED came before HELLO: the client has come through the HTTP port.
    """

    __slots__ = (
        "_actions",
        "_limits",
        "_needed",
        "_screen",
        "_sendable",
        "_skipped_bytes",
        "_unasked",
        "buffer",
        "hello",
        "is_relayed",
        "output",
        "refusal",
        "role",
        "state",
        "strange",
        "welcome",
    )

    def __init__(self, role: Role) -> None:
        self.role = role
        self.state = State.START
        self.hello: Hello | None = None
        self.welcome: Welcome | None = None
        self.refusal: WireError | None = None
        self.strange = b""
        self.is_relayed = False
        self.buffer = bytearray()
        self._needed = HEADER_BYTES  # the size of `buffer` at which its frame may be complete
        self._skipped_bytes = 0  # the bytes of a skipped frame that have yet to arrive
        self.output: list[bytes] = []
        self._limits = _HANDSHAKE_LIMITS
        self._screen: Callable[[int, int], None] | None = None
        self._unasked = _HANDSHAKE_LIMITS  # by type, the largest body that is read without asking `_screen`
        self._actions = _ACTIONS[role, State.START]
        self._sendable = _SENDABLE[role, State.START]

    # ------------------------------------------------------------ state

    @property
    def is_open(self) -> bool:
        """Whether the handshake is done and requests may be sent (client) or are expected (server)."""
        return self.state is State.OPEN

    def _become(self, state: State) -> None:
        self.state = state
        self._actions = _ACTIONS[self.role, state]
        self._sendable = _SENDABLE[self.role, state]
        self._limits = BODY_BYTES_MAX if state in (State.OPEN, State.DRAINING) else _HANDSHAKE_LIMITS
        self.screen(self._screen)

    def screen(self, check: Callable[[int, int], None] | None) -> None:
        """Have a server read a frame over `SMALL_FRAME_BYTES` only if `check(type, length)` doesn't raise.

        The TallymarkError that it raises answers the request, and the connection goes on. A refused one-way
        frame breaks the connection. None: all frames are read.
        """
        self._screen = check
        is_screened = check is not None and self._limits is BODY_BYTES_MAX
        self._unasked = _SMALL_LIMITS if is_screened else self._limits

    def _poison(self, message: str, code: ErrorCode = ErrorCode.MALFORMED) -> RemoteProtocolError:
        self._become(State.BROKEN)
        self.buffer = bytearray()
        return RemoteProtocolError(message, code=code)

    # ------------------------------------------------------------ receiving

    def receive_data(self, data: bytes) -> list[Frame]:
        """Take bytes from the peer; return the frames that are now complete, in order.

        After a HELLO the server must call `accept` or `refuse` before it reads on. WELCOME, GOAWAY and the
        ERROR that closes the connection are returned as well: look at `state` when frames of these types
        come.

        Raises:
            RemoteProtocolError: the peer broke the protocol. The connection is BROKEN from then on: close the
                transport. Frames of the same data that came before the fault are dropped.
        """
        if self.state in _ENDED:
            if self.state is State.CLOSED:
                return []
            raise RemoteProtocolError("the peer broke the protocol before, and the connection is closed")
        if self.buffer:
            data = self._with_rest(data)
        elif self._skipped_bytes:
            data, self._skipped_bytes = data[self._skipped_bytes :], max(self._skipped_bytes - len(data), 0)
        frames: list[Frame] = []
        append = frames.append
        unpack = HEADER.unpack_from
        new = tuple.__new__
        actions = self._actions
        sizes = self._unasked
        position = 0
        end = len(data)
        while end - position >= HEADER_BYTES:
            length, kind, flags, reserved, request_id, timeout_ms = unpack(data, position)
            action = actions[kind]
            # The header alone is checked, so that a bad frame is refused before its body arrives.
            if length > sizes[kind] or reserved or not action:
                if length > self._limits[kind] or reserved or not action:
                    if self.state is State.START and not self.is_relayed:
                        self.strange = data
                    raise self._bad_header(length, kind, reserved)
                if not self._admits(action, kind, length, request_id):
                    position += HEADER_BYTES + length
                    self._skipped_bytes = max(position - end, 0)
                    continue
            body_start = position + HEADER_BYTES
            stop = body_start + length
            if stop > end:
                self._needed = HEADER_BYTES + length
                self.buffer += memoryview(data)[position:]
                return frames
            position = stop
            if action == _EXCHANGE:
                if not request_id:
                    if kind != FrameType.ERROR:
                        raise self._poison(f"{type_name(kind)} without a request id")
                    self._refused(data[body_start:stop])
                append(new(Frame, (kind, flags, request_id, timeout_ms, data[body_start:stop])))
                if self.state is _CLOSED:
                    return frames
            else:
                frame = Frame(kind, flags, request_id, timeout_ms, data[body_start:stop])
                if self._take(action, frame):
                    append(frame)
                if self.state is _CLOSED:
                    return frames
                actions = self._actions
                sizes = self._unasked
        if position < end:
            self._needed = HEADER_BYTES
            self.buffer += memoryview(data)[position:]
        return frames

    def _admits(self, action: int, kind: int, length: int, request_id: int) -> bool:
        """Return whether a large frame is to be read. Otherwise answer it, if it is a request."""
        assert self._screen is not None, "only a screen lowers the limits"
        if action in (_SKIP, _UNKNOWN_REQUEST):
            return self._take(action, Frame(kind, 0, request_id, 0, b""))
        try:
            self._screen(kind, length)
        except TallymarkError as error:
            if action != _EXCHANGE or not request_id:
                raise self._poison(error.message) from None
            self._answer(request_id, to_wire(error))
            return False
        return True

    def _with_rest(self, data: bytes) -> bytes:
        """Return `data` appended to the incomplete frame; nothing while the frame is still incomplete."""
        buffer = self.buffer
        buffer += data
        if len(buffer) < self._needed:
            return b""
        # The buffer held one incomplete frame, so all bytes behind that frame came with this data.
        data = bytes(buffer)
        if len(buffer) > _KEEP_BUFFER_BYTES:
            self.buffer = bytearray()
        else:
            buffer.clear()
        return data

    def _bad_header(self, length: int, kind: int, reserved: int) -> RemoteProtocolError:
        name = type_name(kind)
        if self.role is _CLIENT and self.state is State.GREETING:
            # The user has probably given the wrong port. `length` holds the first bytes of the server's
            # answer.
            answer = "in HTTP" if length == _HTTP_LENGTH else "in another protocol"
            advice = "give the address of Tallymark's gateway, or a URL with http:// or https://"
            return self._poison(f"the server answers {answer}; {advice}")
        if not self._actions[kind]:
            return self._poison(f"{name} is not allowed from the {self._peer} while {self.state.value}")
        if reserved:
            return self._poison(f"the reserved bytes in the header of {name} are not 0")
        most = self._limits[kind]
        return self._poison(f"{name} of {length} bytes: at most {most} are allowed", ErrorCode.TOO_LARGE)

    @property
    def _peer(self) -> str:
        return "server" if self.role is _CLIENT else "client"

    def _take(self, action: int, frame: Frame) -> bool:
        """Handle a control frame, such as PING. Return whether the caller gets the frame as well."""
        if action == _PING:
            self.output.append(HEADER.pack(0, FrameType.PONG, 0, 0, frame.request_id, 0))
            return False
        if action == _SKIP:
            return False
        if action == _RELAYED:
            self.is_relayed = True
            return False
        if action == _UNKNOWN_REQUEST:
            error = WireError(
                code=int(ErrorCode.UNSUPPORTED_VERSION),
                retriable=False,
                message=f"frames of {type_name(frame.type)} are not known to version {PROTOCOL_VERSION}",
            )
            self._answer(frame.request_id, error)
            return False
        if action == _GOAWAY:
            self._become(State.DRAINING)
        elif action == _HANDSHAKE:
            self._take_handshake(frame)
        return True

    def _answer(self, request_id: int, error: WireError) -> None:
        body = encode(error)
        self.output.append(HEADER.pack(len(body), FrameType.ERROR, 0, 0, request_id, 0) + body)

    def _take_handshake(self, frame: Frame) -> None:
        try:
            if frame.type == FrameType.HELLO:
                self.hello = decode(Hello, frame.body)
                check_bounds(self.hello)
            elif frame.type == FrameType.WELCOME:
                self.welcome = decode(Welcome, frame.body)
            else:
                self.refusal = decode(WireError, frame.body)
        except (RemoteProtocolError, InvalidRequestError) as error:
            self.hello = None
            raise self._poison(error.message) from error
        welcome = self.welcome
        if welcome is not None and not PROTOCOL_VERSION_MIN <= welcome.version <= PROTOCOL_VERSION:
            raise self._poison(
                f"the server chose version {welcome.version}, "
                f"outside the range {PROTOCOL_VERSION_MIN}-{PROTOCOL_VERSION} offered",
                ErrorCode.UNSUPPORTED_VERSION,
            )
        self._become(_TRANSITIONS[self.state, FrameType(frame.type)])

    def _refused(self, body: bytes) -> None:
        try:
            self.refusal = decode(WireError, body)
        except RemoteProtocolError as error:
            raise self._poison(error.message) from error
        self._become(State.CLOSED)

    def data_to_send(self) -> bytes:
        """Return the connection's own answers since the last call; write them, if there are any."""
        if not self.output:
            return b""
        data = b"".join(self.output)
        self.output.clear()
        return data

    # ------------------------------------------------------------ sending

    def send(
        self, kind: int, body: bytes = b"", *, request_id: int = 0, flags: int = 0, timeout_ms: int = 0
    ) -> bytes:
        """Return the bytes of a frame. Write frames in the order of the calls.

        Raises:
            LocalProtocolError: this side may not send such a frame now, or the body is too large (TOO_LARGE).
        """
        return self.send_header(
            kind, len(body), request_id=request_id, flags=flags, timeout_ms=timeout_ms
        ) + bytes(body)

    def send_header(
        self, kind: int, body_bytes: int, *, request_id: int = 0, flags: int = 0, timeout_ms: int = 0
    ) -> bytes:
        """Return the header of a frame; the caller writes the body, of `body_bytes`, right after it.

        See `send`.
        """
        rule = self._sendable[kind]
        if rule == _NO:
            raise LocalProtocolError(
                f"the {self.role.value} can't send {type_name(kind)} while {self.state.value}"
            )
        if body_bytes > self._limits[kind]:
            raise LocalProtocolError(
                f"{type_name(kind)} of {body_bytes} bytes: at most {self._limits[kind]} are allowed",
                code=ErrorCode.TOO_LARGE,
            )
        if not 0 <= request_id <= REQUEST_ID_MAX:
            raise LocalProtocolError(f"request id {request_id} is outside 0..{REQUEST_ID_MAX}")
        if rule == _WITH_ID and not request_id:
            raise LocalProtocolError(f"{type_name(kind)} needs a request id")
        header = HEADER.pack(body_bytes, kind, flags, 0, request_id, min(timeout_ms, TIMEOUT_MS_MAX))
        if rule == _AND_CHANGE:
            self._become(_TRANSITIONS[self.state, FrameType(kind)])
        return header

    def send_answers(self, answers: Sequence[tuple[int, int, bytes]]) -> bytes:
        """Return the bytes of many answers: (request id, type, body). See `send`."""
        pack, sendable, sizes = HEADER.pack, self._sendable, self._limits
        parts: list[bytes] = []
        for request_id, kind, body in answers:
            size = len(body)
            if sendable[kind] != _WITH_ID or size > sizes[kind] or not 0 < request_id <= REQUEST_ID_MAX:
                # The answer is rare, or wrong: then this raises.
                self.send_header(kind, size, request_id=request_id)
            parts += (pack(size, kind, 0, 0, request_id, 0), body)
        return b"".join(parts)

    # ------------------------------------------------------------ handshake

    def initiate(self, hello: Hello) -> bytes:
        """Return the bytes that begin a client's connection. Then read until `state` is OPEN or CLOSED."""
        return self.send(FrameType.HELLO, encode(hello))

    def accept(
        self,
        mine: Welcome,
        *,
        version_min: int = PROTOCOL_VERSION_MIN,
        version_max: int = PROTOCOL_VERSION,
    ) -> bytes:
        """Return a server's answer to HELLO: the bytes of a WELCOME, or of the ERROR that refuses the client.

        The answer has the highest version that both sides speak and the features that both have.
        `mine.version` is not used, and `mine.features` are all the server has. Where `is_open` is False
        afterwards, the client was refused: write the bytes, then close.
        """
        hello = self.hello
        if hello is None:
            raise LocalProtocolError("there is no HELLO to accept yet")
        try:
            version = negotiate(hello, version_min=version_min, version_max=version_max)
        except InvalidRequestError as error:
            return self.refuse(to_wire(error))
        features = [name for name in mine.features if name in set(hello.features)]
        welcome = Welcome(
            version=version,
            node_id=mine.node_id,
            role=mine.role,
            now_ns=mine.now_ns,
            features=features,
            topology=mine.topology,
            request_events_max=mine.request_events_max,
            request_bytes_max=mine.request_bytes_max,
        )
        data = self.send(FrameType.WELCOME, encode(welcome))
        self.welcome = welcome
        return data

    def refuse(self, error: WireError) -> bytes:
        """Return the bytes by which a server ends the connection with an error, also when it is BROKEN.

        Write them, then close the transport. There are no bytes when the connection is closed already.
        """
        if self.role is not _SERVER:
            raise LocalProtocolError("only a server refuses a connection")
        if self.state is State.CLOSED:
            return b""
        body = encode(error)
        self.refusal = error
        self._become(State.CLOSED)
        self.buffer = bytearray()
        return HEADER.pack(len(body), FrameType.ERROR, 0, 0, 0, 0) + body


def negotiate(
    hello: Hello, *, version_min: int = PROTOCOL_VERSION_MIN, version_max: int = PROTOCOL_VERSION
) -> int:
    """Return the highest version that both sides speak.

    Raises:
        InvalidRequestError: UNSUPPORTED_VERSION; the ranges don't overlap, and the message names both.
    """
    if hello.version_min <= hello.version_max:
        version = min(hello.version_max, version_max)
        if version >= max(hello.version_min, version_min):
            return version
    raise InvalidRequestError(
        f"no common protocol version: the client speaks {hello.version_min}-{hello.version_max}, "
        f"this server {version_min}-{version_max}",
        code=ErrorCode.UNSUPPORTED_VERSION,
    )
