"""Limits a process's connections and the bytes that they buffer, for all callers and for each caller.

`AdmittedConnection` stands between a socket's transport and the protocol that serves it, as TLS does. It
counts the connection for its caller from the moment it is accepted, and passes data on within the caller's
time slice. The protocol tells it who the caller is, and how many bytes of unfinished requests it buffers.

Over a limit, the connection that has made no progress for the longest time is evicted, and not the new
connection: an idle connection costs its client nothing, so refusing new ones would give the server to whoever
came first.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, NamedTuple, Protocol, cast
from weakref import WeakValueDictionary

from tallymark_framing.write_turns import turn_of
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.admission.time_slices import SLICE_S, Scheduler, SlicedCoroutine, TimeSlice, Work
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_runtime.system.process import open_files_max
from tallymark_runtime.system.system_calls import has_unread_bytes, release_memory

_log = logging.getLogger(__name__)

KEY_SLICE_S: Final = 6 * SLICE_S  # the requests of a busy application fit, and so needn't wait
# Charged for each byte of a large read: the loop has received and decrypted it unmeasured.
_BYTE_S: Final = 4e-9
# Passed on at once. A connection's first read precedes its key's time slice, so it must be short.
_FIRST_READ_BYTES_MAX: Final = 1024
_READ_BYTES_MAX: Final = 8 * 1024
_KEY_READ_BYTES_MAX: Final = 64 * 1024
_NEW_BYTES_MAX: Final = 32 * 1024  # a connection that has sent more is no longer new
_RELEASED_BYTES_MIN: Final = 24 * MIB  # of buffers, after which their memory goes back to the system
_RELEASE_DELAY_S: Final = 0.1  # for the requests of these connections to end
_CANDIDATES_MAX: Final = 32  # connections that one eviction examines
# When all callers together have too much, the caller with the highest product of use and weight loses.
_WEIGHTS: Final = {
    CallerKind.NODE: 0,
    CallerKind.OPEN: 1,
    CallerKind.KEY: 1,
    CallerKind.TOKEN: 8,
    CallerKind.ANONYMOUS: 8,
}
_NOBODY: Final = asyncio.Protocol()  # ignores what a transport reports
_PASSED_ON: Final = (
    "abort",
    "can_write_eof",
    "close",
    "get_extra_info",
    "get_write_buffer_size",
    "is_closing",
    "set_write_buffer_limits",
    "write",
    "write_eof",
    "writelines",
)


class Limit(NamedTuple):
    """How much of a resource all callers together may have, and one caller of each kind."""

    total: int
    key: int
    token: int
    anonymous: int

    def of(self, kind: CallerKind) -> int:
        """Return the limit for one caller."""
        by_kind = {
            CallerKind.KEY: self.key,
            CallerKind.TOKEN: self.token,
            CallerKind.ANONYMOUS: self.anonymous,
        }
        return by_kind.get(kind, self.total)


# Every connection is anonymous until it shows a key, and an application may open a thousand at once.
CONNECTIONS: Final = Limit(
    total=by_memory(2_048, 16_384), key=by_memory(1_536, 12_288), token=256, anonymous=2_048
)
# A key's limit holds the largest request.
BUFFER_BYTES: Final = Limit(
    total=by_memory(40 * MIB, 384 * MIB),
    key=by_memory(24 * MIB, 128 * MIB),
    token=by_memory(8 * MIB, 32 * MIB),
    anonymous=by_memory(8 * MIB, 32 * MIB),
)


def connection_limit(open_files: int) -> Limit:
    """Return the limit that leaves half of a process's files to its store, its peers and its webhooks."""
    total = min(CONNECTIONS.total, open_files // 2)
    most = total * 3 // 4
    return Limit(total, most, min(CONNECTIONS.token, total // 8), min(CONNECTIONS.anonymous, most))


class ServedProtocol(Protocol):
    """What admission needs from a protocol, beside asyncio's callbacks."""

    @property
    def is_working(self) -> bool:
        """Whether the client waits for the server, so that its silence is no stall."""

    def evict(self, reason: str) -> None:
        """Free the connection's buffers at once, and tell the client why if that is possible."""


class _Usage(TimeSlice):
    """What one caller uses.

    Attributes:
        connections: the caller's connections, the stalest first.
        buffering: those of them that buffer bytes, in the same order.
        buffer_bytes: what they buffer.
        suspended: while the caller is suspended, its connections on which data waits; otherwise None.
        is_limited: whether the caller is held to time slices.
        is_identified: whether the caller is one party. Among the anonymous, a few bytes are no progress:
            otherwise a connection would outlast a new connection that is about to show a key.
    """

    def __init__(self, caller: CallerId, connections_max: int, buffer_bytes_max: int) -> None:
        super().__init__(KEY_SLICE_S if caller.kind is CallerKind.KEY else SLICE_S)
        self.caller = caller
        self.connections_max = connections_max
        self.buffer_bytes_max = buffer_bytes_max
        self.connections: OrderedDict[AdmittedConnection, None] = OrderedDict()
        self.buffering: OrderedDict[AdmittedConnection, None] = OrderedDict()
        self.buffer_bytes = 0
        self.suspended: dict[AdmittedConnection, None] | None = None
        self.is_limited = caller.kind >= CallerKind.KEY
        self.is_identified = caller.kind is not CallerKind.ANONYMOUS
        self.read_bytes_max = _READ_BYTES_MAX if caller.kind >= CallerKind.TOKEN else _KEY_READ_BYTES_MAX


class Admission:
    """The connections of one process.

    Attributes:
        connection_count: of all ports.
        buffer_bytes: of unfinished requests and unread responses.
        evictions: by the kind of their caller, the connections that were evicted since the start.
        scheduler: divides the loop's time.
    """

    def __init__(self, connections: Limit | None = None, buffer_bytes: Limit = BUFFER_BYTES) -> None:
        self.connection_limit = connections or connection_limit(open_files_max())
        self.connection_count = 0
        self.buffer_bytes = 0
        self.evictions = dict.fromkeys(CallerKind, 0)
        self.scheduler = Scheduler()
        self._buffer_limit = buffer_bytes
        self._peak_bytes = 0  # of `buffer_bytes`, since memory was released
        # A caller is known while it has connections, owes time or is suspended.
        self._usages: WeakValueDictionary[CallerId, _Usage] = WeakValueDictionary()
        self._suspended: dict[CallerId, _Usage] = {}

    def suspend(self, caller: CallerId) -> None:
        """Read nothing more from a key or a token until `resume`."""
        usage = self._suspended[caller] = self._usage_of(caller)
        usage.suspended = usage.suspended or {}

    def resume(self, caller: CallerId) -> None:
        """Read from a suspended caller again."""
        usage = self._suspended.pop(caller)
        waiting, usage.suspended = usage.suspended or {}, None
        for connection in waiting:
            connection._deliver_later()

    def _usage_of(self, caller: CallerId) -> _Usage:
        usage = self._usages.get(caller)
        if usage is None:
            limits = self.connection_limit.of(caller.kind), self._buffer_limit.of(caller.kind)
            usage = self._usages[caller] = _Usage(caller, *limits)
        return usage

    def _limit_connections(self, usage: _Usage) -> None:
        """Evict a connection if a caller's new one is too much."""
        if self.connection_count > self.connection_limit.total:
            owner, usage = "the server", self._heaviest(lambda one: len(one.connections))
        elif len(usage.connections) > usage.connections_max:
            owner = "this caller"
        else:
            return
        self.evictions[usage.caller.kind] += 1
        _stalest(usage.connections)._close_for(f"{owner} has too many connections")

    def _limit_buffers(self, usage: _Usage) -> None:
        """Evict connections while a caller's buffers, or those of all callers, are too large."""
        self._peak_bytes = max(self._peak_bytes, self.buffer_bytes)
        while True:
            if usage.buffer_bytes > usage.buffer_bytes_max:
                owner, loser = "this caller", usage
            elif self.buffer_bytes > self._buffer_limit.total:
                owner, loser = "the server", self._heaviest(lambda one: one.buffer_bytes)
            else:
                return
            self.evictions[loser.caller.kind] += 1
            reason = f"{owner} has too many bytes in unfinished requests and unread responses"
            least = loser.buffer_bytes // len(loser.buffering) // 2  # a much smaller request isn't the cause
            next(one for one in loser.buffering if one._buffer_bytes >= least)._free_buffers_for(reason)

    def _release_memory(self) -> None:
        """Give the memory of large buffers back once they have gone: the C library would keep it."""
        if self._peak_bytes >= max(_RELEASED_BYTES_MIN, 8 * self.buffer_bytes):
            self._peak_bytes = 0
            asyncio.get_running_loop().call_later(_RELEASE_DELAY_S, release_memory)

    def _heaviest(self, use: Callable[[_Usage], int]) -> _Usage:
        users: Iterable[_Usage] = filter(use, self._usages.values())
        return max(users, key=lambda usage: use(usage) * _WEIGHTS[usage.caller.kind])


def _stalest(connections: OrderedDict[AdmittedConnection, None]) -> AdmittedConnection:
    """Return the first connection that doesn't wait for the server, or else the newest."""
    newest = next(reversed(connections))
    for connection in list(itertools.islice(connections, _CANDIDATES_MAX)):
        if not connection._is_working:
            return connection
        connections.move_to_end(connection)
    return newest


class AdmittedConnection(asyncio.Protocol, asyncio.Transport):
    """An accepted connection: the protocol of its socket, and the transport of the protocol that serves it.

    Attributes:
        caller: for whom the connection counts.
        is_new: whether the connection may be about to show a key, or a signature. Its work then runs before
            that of other anonymous connections. The protocol clears this once it knows better, and before any
            costly work.
        eviction: why the connection was evicted; "" if it wasn't.
        handshake: the task that sets the connection up, with TLS if the port has it. An eviction cancels it.
        time_slice: the caller's.
        port: the same object for all connections of one listener.
        message_bytes: of an incomplete WebSocket message, which the protocol hasn't seen yet.
    """

    def __init__(
        self, admission: Admission, new_protocol: Callable[[], asyncio.Protocol], caller: CallerId
    ) -> None:
        self.caller = caller
        self.eviction = ""
        self.is_new = True
        self.handshake: asyncio.Task[Any] | None = None
        self.scheduler = admission.scheduler
        self._admission = admission
        self._loop = asyncio.get_running_loop()
        self._clock = self._loop.time
        self._lone = turn_of(self._loop).lone
        self.port: object = new_protocol
        self.message_bytes = 0
        self._new_protocol = new_protocol
        self._protocol: Any = _NOBODY  # a `ServedProtocol` from the handshake to the end
        self._socket: asyncio.Transport | None = None  # None until the handshake is done
        self._usage = admission._usage_of(caller)
        self.time_slice: TimeSlice = self._usage
        self._is_counted = True  # False once the connection is evicted or gone
        self._input_bytes = 0  # that the protocol buffers
        self._buffer_bytes = 0  # as they are counted for the caller
        self._undelivered = b""  # has arrived, and waits for the caller's time slice or for the protocol
        self._delivered_bytes = 0  # of those that have waited, or came in large reads
        self._has_eof = False  # whether the end of the input waits behind `_undelivered`
        self._is_paused = False  # whether the protocol has paused reading
        self._is_socket_paused = False

    def admit(self) -> None:
        """Count the connection. That may evict another connection, or this one."""
        self._usage.connections[self] = None
        self._admission.connection_count += 1
        self._admission._limit_connections(self._usage)

    def has_input(self) -> bool:
        """Return whether bytes wait in the socket."""
        found = None if self._socket is None or self.is_closing() else self.get_extra_info("socket")
        return found is not None and has_unread_bytes(found.fileno())

    # ------------------------------------------------------------ for the protocol

    @property
    def admitted(self) -> AdmittedConnection:
        """This connection. A transport on top of it, such as a WebSocket, has the same attribute."""
        return self

    def identify(self, caller: CallerId) -> None:
        """Count the connection for another caller from now on."""
        if caller == self.caller or not self._is_counted:
            return
        self._leave()
        self.caller, self._is_counted = caller, True
        self.time_slice = self._usage = self._admission._usage_of(caller)
        if self._undelivered:
            self._deliver_later()
        self.admit()
        self.count_buffers(self._input_bytes)

    def count_buffers(self, input_bytes: int | None = None) -> None:
        """Count the bytes of unfinished requests and unread responses. That may evict this connection."""
        if input_bytes is not None:
            self._input_bytes = input_bytes
        if not self._is_counted or self._socket is None:
            return
        size = self._input_bytes + self.message_bytes + len(self._undelivered)
        size += self._socket.get_write_buffer_size()
        if size != self._buffer_bytes:
            self._set_buffer_bytes(size)
            self._admission._limit_buffers(self._usage)

    def put_back_rest(self, data: bytes) -> bytes:
        """Return as much of decoded data as one read may have. The protocol's next reads bring the rest."""
        most = self._usage.read_bytes_max
        if len(data) <= most or not self._usage.is_limited:
            return data
        self._undelivered = data[most:] + self._undelivered
        self._deliver_later()
        return data[:most]

    def create_task(self, request: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a request in a task, within the caller's time slices."""
        if self._usage.is_limited:
            if self.scheduler.last is not self._usage:
                self.scheduler.switch_to(self._usage)
            request = SlicedCoroutine(request, self, self._clock)
        return self._loop.create_task(request)

    def call_soon(self, work: Work) -> None:
        """Run the work of some requests within the caller's time slices. The work must call `charge`."""
        usage = self._usage
        if usage.is_limited and self.scheduler.last is not usage:
            self.scheduler.switch_to(usage)
        if usage.is_available:
            self._loop.call_soon(work)
        else:
            self.enqueue(work)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Let another protocol read from now on."""
        self._protocol = protocol

    def pause_reading(self) -> None:
        """Pass no data on until `resume_reading`."""
        self._is_paused = True
        self._control_flow()

    def resume_reading(self) -> None:
        """Pass data on again."""
        self._is_paused = False
        if self._undelivered:
            self._deliver_later()
        self._control_flow()

    # ------------------------------------------------------------ asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Give the protocol this connection as its transport. Writes go to the socket directly."""
        self._socket = cast("asyncio.Transport", transport)
        self.handshake = None
        for name in _PASSED_ON:
            setattr(self, name, getattr(transport, name))
        self._protocol = self._new_protocol()
        self._protocol.connection_made(self)
        if self.eviction:
            self._close_for(self.eviction)

    def data_received(self, data: bytes) -> None:
        """Pass data on, now or in the caller's next time slice."""
        usage, lone = self._usage, self._lone
        if lone.reader is not self:
            lone.switch_to(self)
        lone.read_s = began = self._clock()
        if usage.is_identified and self._is_counted:
            usage.connections.move_to_end(self)
            if self._buffer_bytes:
                usage.buffering.move_to_end(self)
        if self._undelivered or (
            usage.is_limited
            and (len(data) > _FIRST_READ_BYTES_MAX or not usage.is_available or usage.suspended is not None)
        ):
            self._undelivered += data
            self._deliver()
            return
        self._protocol.data_received(data)
        if spent_s := self._clock() - began:
            self.charge(spent_s)

    def eof_received(self) -> bool | None:
        """Pass the end of the input on, after all data."""
        # TLS closes the connection now, whatever this returns.
        if self.get_extra_info("ssl_object") is not None:
            while self._undelivered and not self._is_paused and self.caller.kind is CallerKind.KEY:
                data, self._undelivered = self._undelivered, b""
                self._protocol.data_received(data)  # some programs send events, and wait for no answer
            return False
        self._has_eof = bool(self._undelivered)
        return self._has_eof or cast("bool | None", self._protocol.eof_received())

    def pause_writing(self) -> None:
        """Count what the client hasn't read."""
        self._protocol.pause_writing()
        self.count_buffers()

    def resume_writing(self) -> None:
        """Count what the client has read."""
        self.count_buffers()
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop counting the connection, and break the reference cycle that would keep its buffers."""
        self._leave()
        self._lone.forget(self)
        protocol, self._protocol, self._undelivered = self._protocol, _NOBODY, b""
        protocol.connection_lost(exc)
        self._admission._release_memory()

    # ------------------------------------------------------------ time

    def _deliver(self) -> None:
        """Pass data on while the caller has time, and leave the rest for its next slice."""
        was_new = self.is_new
        while self._undelivered and not self._is_paused:
            usage = self._usage
            has_lost_turn = was_new and not self.is_new  # it was the turn of a new connection
            if not usage.is_available or usage.suspended is not None or has_lost_turn:
                self._deliver_later()
                break
            most = usage.read_bytes_max if self._delivered_bytes else _FIRST_READ_BYTES_MAX
            data, self._undelivered = self._undelivered[:most], self._undelivered[most:]
            self._delivered_bytes += len(data)
            self.is_new &= self._delivered_bytes <= _NEW_BYTES_MAX
            began = self._clock()
            self._protocol.data_received(data)
            self.charge(self._clock() - began + len(data) * _BYTE_S)
            if self._undelivered and self.is_closing():
                self._undelivered = b""
        if self._undelivered or self._is_socket_paused:
            self._control_flow()
            self.count_buffers()
        if self._has_eof and not self._undelivered and not self.eof_received():
            self.close()

    def charge(self, seconds: float) -> None:
        """Count time that was spent for the connection."""
        if self._usage.is_limited:
            self.scheduler.charge(self._usage, seconds)

    def enqueue(self, work: Work) -> None:
        """Run work in the caller's next slice."""
        self.scheduler.enqueue(self._usage, work, is_urgent=self.is_new and not self._usage.is_identified)

    async def wait_turn(self, seconds: float) -> None:
        """Wait until the caller may spend so much time, and charge it."""
        turn = asyncio.Event()

        def begin() -> None:
            self.scheduler.switch_to(self._usage)
            self.charge(seconds)
            turn.set()

        self.scheduler.enqueue(self._usage, begin, is_urgent=False)
        try:
            await turn.wait()
        finally:
            self._usage.discard(begin)

    def _deliver_later(self) -> None:
        if not self._is_counted:
            return
        if self._usage.suspended is not None:
            self._usage.suspended[self] = None
        else:
            self.enqueue(self._deliver_queued)

    def _deliver_queued(self) -> None:
        if self.is_closing():  # a protocol expects no data after it has closed its transport
            self._undelivered = b""
        try:
            self._deliver()
        except Exception:  # as a transport does when its protocol fails
            _log.exception("a connection failed with an internal error")
            self.abort()

    def _control_flow(self) -> None:
        # Pausing costs system calls, and the sender of a short request mostly waits for its answer.
        is_full = self._is_paused or len(self._undelivered) > _FIRST_READ_BYTES_MAX
        if is_full != self._is_socket_paused and self._socket is not None and not self.is_closing():
            self._is_socket_paused = is_full
            if is_full:
                self._socket.pause_reading()
            else:
                self._socket.resume_reading()

    # ------------------------------------------------------------ eviction

    @property
    def _is_working(self) -> bool:
        """Whether the client waits for work that is worth finishing, which a known stranger's isn't."""
        is_wanted = self._socket is not None and (self._usage.is_identified or self.is_new)
        return is_wanted and cast("ServedProtocol", self._protocol).is_working

    def _close_for(self, reason: str) -> None:
        self._leave()
        self.eviction, self._undelivered = reason, b""
        if self._socket is not None:
            cast("ServedProtocol", self._protocol).evict(reason)
            self.abort()
        elif self.handshake is not None:
            self.handshake.cancel()

    def _free_buffers_for(self, reason: str) -> None:
        """Have the protocol drop its unfinished request. A connection with other buffers is closed."""
        if self._undelivered or self.message_bytes or self.get_write_buffer_size():
            self._close_for(reason)
            return
        self._input_bytes = 0
        self._set_buffer_bytes(0)
        cast("ServedProtocol", self._protocol).evict(reason)

    def _set_buffer_bytes(self, size: int) -> None:
        usage, growth = self._usage, size - self._buffer_bytes
        self._buffer_bytes = size
        usage.buffer_bytes += growth
        self._admission.buffer_bytes += growth
        if size:
            usage.buffering[self] = None
        else:
            usage.buffering.pop(self, None)

    def _leave(self) -> None:
        if self._is_counted:
            self._is_counted = False
            self._set_buffer_bytes(0)
            del self._usage.connections[self]
            self._usage.discard(self._deliver_queued)
            (self._usage.suspended or {}).pop(self, None)
            self._admission.connection_count -= 1
