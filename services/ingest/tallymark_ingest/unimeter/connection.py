"""A Unimeter client's connection: reads requests, and sends responses in request order.

Clients pipeline many requests. Requests that store events run concurrently, as do queries. A request of a
different kind waits until all earlier requests are done, so that a query includes the events that were sent
before it. A change to a metric runs alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import socket
from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, Protocol

from tallymark import Alert
from tallymark_ingest.unimeter.layout import Kind, Status, answer_of
from tallymark_ingest.unimeter.requests import Request, Requests
from tallymark_ingest.unimeter.usage import alert_push
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import to_ns
from tallymark_runtime.server.endpoint import PauseReason, Server
from tallymark_runtime.server.other_protocols import OtherConnection

_log = logging.getLogger(__name__)

REQUESTS_MAX: Final = 256  # without an answer; more are not read
QUESTIONS_MAX: Final = 16  # begun, and without an answer: answers can be large
LARGE_BYTES: Final = 1024 * 1024  # of a request that a thread reads


class Sort(enum.Enum):
    """What requests do, and so which of them run side by side."""

    STORE = enum.auto()
    ASK = enum.auto()
    ALONE = enum.auto()


_SORTS: Final = {
    Kind.INGEST_ASYNC: Sort.STORE,
    Kind.INGEST_SYNC: Sort.STORE,
    Kind.METRIC_PUT: Sort.ALONE,
    Kind.METRIC_DELETE: Sort.ALONE,
    Kind.PUSH_ALERTS: Sort.ALONE,  # alerts that were raised before are asked for next
}


class _Slot:
    """A request's position in the order of answers."""

    __slots__ = ("answer", "has_begun", "request", "sort")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.answer: bytes | None = None
        self.has_begun = False
        self.sort = _SORTS.get(request.kind, Sort.ASK)  # type: ignore[call-overload]
        if len(request.payload) > LARGE_BYTES:
            self.sort = Sort.ALONE  # a thread reads it, and a later request would overtake it


class UnimeterConnection(OtherConnection):
    """See the module's docstring."""

    def __init__(
        self, server: Server, connection_id: int, loop: asyncio.AbstractEventLoop, calls: RequestHandler
    ) -> None:
        super().__init__(server, connection_id, loop)
        self._calls = calls
        self._requests = Requests()
        self._slots: deque[_Slot] = deque()  # of all requests without an answer, in order
        self._waiting: deque[_Slot] = deque()  # of these, the requests that haven't begun
        self._begun = 0  # of these, the requests that have begun
        self._running = 0  # of those, the requests that aren't done
        self._running_sort = Sort.ASK
        self._last_offset = 0  # of the alerts that were pushed

    def local_address(self) -> str:
        """Return the "host:port" by which the client has reached this server; "" if that isn't known."""
        name = self._transport.get_extra_info("sockname") if self._transport is not None else None
        if not isinstance(name, tuple) or len(name) < 2:
            return ""
        # A socket for both families shows IPv4 addresses within IPv6 ones. Clients take the last colon for
        # the port's.
        return f"{str(name[0]).removeprefix('::ffff:')}:{name[1]}"

    # ------------------------------------------------------------ requests

    def on_bytes(self, data: bytes) -> None:
        """Take the requests that are complete."""
        self._requests.receive(data)
        self._take()

    def _take(self) -> None:
        """Take requests while there is capacity, and begin what may run now."""
        try:
            while len(self._slots) < REQUESTS_MAX and (request := self._requests.next()) is not None:
                self._add(request)
        except RemoteProtocolError as error:
            _log.warning("closed a connection: %s", error.message, extra={"peer": self.peer_name()})
            self.abort_transport()
            return
        self.count_buffered(self._requests.buffered_bytes)
        if len(self._slots) >= REQUESTS_MAX:
            self.hold(PauseReason.HANDLER)
        elif self._held & PauseReason.HANDLER:
            self.release(PauseReason.HANDLER)
        self._begin()
        self._write_answers()

    def _add(self, request: Request) -> None:
        self.in_flight += 1
        slot = _Slot(request)
        self._slots.append(slot)
        if self.is_leaving or not self._calls.admit(len(request.payload)):
            self._finish(slot, Status.BUSY)
        else:
            self._waiting.append(slot)

    def _begin(self) -> None:
        """Begin the waiting requests that may run beside those that run."""
        while self._waiting and not self._held & PauseReason.WRITE:
            slot = self._waiting[0]
            if self._running and (slot.sort is Sort.ALONE or slot.sort is not self._running_sort):
                return
            if slot.sort is Sort.ASK and self._begun >= QUESTIONS_MAX:
                return
            self._waiting.popleft()
            slot.has_begun = True
            self._begun += 1
            self._running += 1
            self._running_sort = slot.sort
            self._calls.run(self._answer(slot, self._calls.begin(slot.request)))

    async def _answer(self, slot: _Slot, sending: object) -> None:
        status, payload = Status.FAILED, b""
        try:
            # Nobody needs an answer that can't be sent, but events are stored all the same.
            if self._transport is not None or slot.sort is not Sort.ASK:
                status, payload = await self._calls.answer(self, slot.request, sending)
        finally:
            self._running -= 1
            self._calls.leave(len(slot.request.payload))
            self._finish(slot, status, payload)
        self._write_answers()
        self._take()

    def _finish(self, slot: _Slot, status: Status, payload: bytes = b"") -> None:
        slot.answer = answer_of(status, slot.request.request_id, payload)
        slot.request = slot.request._replace(payload=b"")

    def _write_answers(self) -> None:
        """Write the answers up to the first request that has none."""
        while self._slots and (answer := self._slots[0].answer) is not None:
            self._begun -= self._slots.popleft().has_begun
            self.write_answer(answer)
            self.count_answered()

    # ------------------------------------------------------------ alerts

    def listen(self) -> None:
        """Take notice that alerts are pushed from now on.

        The client may stay silent for ever, so the system looks after it.
        """
        self.is_listening = True
        found = self._transport.get_extra_info("socket") if self._transport is not None else None
        if found is not None:
            # macOS refuses options once the client has reset the connection.
            with contextlib.suppress(OSError):
                found.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def push(self, alert: Alert) -> None:
        """Tell the client of a new alert.

        Offsets rise, because the client takes an alert that is below the last one for a repeat.
        """
        self._last_offset = max(self._last_offset + 1, to_ns(alert.triggered_at))
        self.write_answer(alert_push(alert, self._last_offset))

    # ------------------------------------------------------------ the end

    def resume_writing(self) -> None:
        """Asyncio: the client has caught up."""
        super().resume_writing()
        self._take()

    def on_gone(self) -> None:
        """Store what the client has sent, and push no more."""
        self._held = 0
        self._calls.on_disconnect(self)
        self._take()

    def go_away(self) -> None:
        """Refuse the requests that haven't begun: they had no effect."""
        super().go_away()
        waiting, self._waiting = self._waiting, deque()
        for slot in waiting:
            self._calls.leave(len(slot.request.payload))
            self._finish(slot, Status.BUSY)
        self._write_answers()


class RequestHandler(Protocol):
    """Executes the requests of a connection: `calls.UnimeterCalls`."""

    def admit(self, size: int) -> bool:
        """Reserve memory for a request; return False if there is none."""

    def leave(self, size: int) -> None:
        """Release the memory of an admitted request."""

    def begin(self, request: Request) -> Any:
        """Start sending a request's events, in the order of the calls. The result is passed to `answer`."""

    async def answer(
        self, connection: UnimeterConnection, request: Request, sending: Any
    ) -> tuple[Status, bytes]:
        """Return the response to a request."""

    def run(self, work: Coroutine[Any, Any, None]) -> object:
        """Run work in a task."""

    def on_disconnect(self, connection: UnimeterConnection) -> None:
        """Stop pushing alerts to a closed connection."""
