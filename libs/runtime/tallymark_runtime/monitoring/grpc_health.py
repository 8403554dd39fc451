"""A role's gRPC server: `grpc.health.v1.Health`, and any other gRPC services of the role.

This module owns one grpclib server. Health is reported for the whole process under the service name "", and
for each other service that the role names. `Watch` sends the current state and then each change, until the
caller disconnects or the server closes.

This server is not on the data path. A role is SERVING while it is ready for requests. It is NOT_SERVING
before that and as soon as shutdown begins, so load balancers stop routing to it before it exits.

Its connections count as those of an anonymous caller, whatever key their calls show: the little that
administration needs fits.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any, Final, Protocol, cast

from grpclib.const import Handler, Status
from grpclib.events import RecvRequest
from grpclib.events import listen as grpc_listen
from grpclib.exceptions import GRPCError
from grpclib.protocol import H2Protocol
from grpclib.server import Handler as CallHandler
from grpclib.server import Server

from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.admission.callers import GRPC_CALLERS
from tallymark_runtime.admission.connections import Admission, AdmittedConnection
from tallymark_runtime.admission.listener import Listener
from tallymark_runtime.generated.grpc.health.v1 import (
    HealthBase,
    HealthCheckRequest,
    HealthCheckResponse,
    HealthCheckResponseServingStatus,
)
from tallymark_runtime.system.stop_deadline import within_deadline

WHOLE: Final = ""  # the service that stands for the process

_HEALTH_METHODS: Final = "/grpc.health.v1.Health/"
_STREAM_BYTES: Final = 64 * 1024  # what a call costs beside its messages: its headers may be that large
_CALLS_BYTES_MAX: Final = 1024 * 1024  # of one connection: health checks and administration need far less
_CALL_GARBAGE_BYTES: Final = 8 * 1024  # that a cut call leaves beside what was received
_GARBAGE_BYTES_MAX: Final = 12 * 1024 * 1024  # of calls that were cut, after which the collector runs
_SETUP_S: Final = 0.008  # charged for a new connection, which is costly to begin and to end
_CLOSE_S: Final = 5.0  # for calls under way to end, when the server closes


class Service(Protocol):
    """A generated service, with grpclib's mapping of its methods."""

    def __mapping__(self) -> dict[str, Handler]:
        """Return the methods by their paths."""
        ...


class Health(HealthBase):
    """The state of services, as gRPC asks for it.

    Args:
        services: names of services beside "". All begin as not serving.
    """

    def __init__(self, services: Iterable[str] = ()) -> None:
        self._serving = dict.fromkeys((WHOLE, *services), False)
        self._changed = asyncio.Event()  # set, and replaced, at each change
        self._watchers = 0
        self._left = asyncio.Event()  # set, and replaced, whenever a watch ends
        self._closed = False

    def set_serving(self, serving: bool, service: str = WHOLE) -> None:
        """Set whether a service can be used."""
        assert service in self._serving, "named when this was made"
        if not self._closed and self._serving[service] != serving:
            self._serving[service] = serving
            self._wake()

    async def end(self) -> None:
        """Set all services to not serving, and wait until every watch has sent that and ended."""
        self._closed = True
        self._serving = dict.fromkeys(self._serving, False)
        self._wake()
        while self._watchers:
            await self._left.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _status(self, service: str) -> HealthCheckResponseServingStatus:
        serving = self._serving.get(service)
        if serving is None:
            return HealthCheckResponseServingStatus.SERVICE_UNKNOWN
        if serving:
            return HealthCheckResponseServingStatus.SERVING
        return HealthCheckResponseServingStatus.NOT_SERVING

    async def check(self, message: HealthCheckRequest) -> HealthCheckResponse:
        """Answer whether a service can be used now; NOT_FOUND for an unknown service."""
        status = self._status(message.service)
        if status == HealthCheckResponseServingStatus.SERVICE_UNKNOWN:
            raise GRPCError(Status.NOT_FOUND, "no such service")
        return HealthCheckResponse(status=status)

    async def watch(self, message: HealthCheckRequest) -> AsyncIterator[HealthCheckResponse]:
        """Send whether a service can be used now, and each change."""
        self._watchers += 1
        try:
            told: HealthCheckResponseServingStatus | None = None
            while True:
                changed = self._changed
                status = self._status(message.service)
                if status != told:
                    told = status
                    yield HealthCheckResponse(status=status)
                    continue  # the state may have changed while this answer was being sent
                if self._closed:
                    return
                await changed.wait()
        finally:
            self._watchers -= 1
            self._left.set()
            self._left = asyncio.Event()


def _refusal(error: TallymarkError) -> Callable[[Any], Coroutine[Any, Any, None]]:
    async def refuse(_: Any) -> None:
        raise GRPCError(Status.UNAVAILABLE if error.retriable else Status.PERMISSION_DENIED, error.message)

    return refuse


class _Connection(H2Protocol):
    """A connection of grpclib that counts its buffers: grpclib itself reads messages of any size."""

    is_working = False  # a client whose call is cut repeats it
    _admitted: AdmittedConnection

    def __init__(self, plain: H2Protocol, server: _Server) -> None:
        super().__init__(plain.handler, plain.config, plain.h2_config)
        self._server = server
        self._received_bytes = 0
        self._garbage_bytes = _CALL_GARBAGE_BYTES  # that a cut would leave
        self._head_bytes = 0  # received since the last call began, so they may be unfinished headers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._admitted = cast("AdmittedConnection", transport)
        self._server.connections.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.connections.discard(self)
        super().connection_lost(exc)
        # A cut call leaves reference cycles in grpclib, and a server's full collections are rare.
        self._server.garbage_bytes += self._garbage_bytes
        if self._server.garbage_bytes > _GARBAGE_BYTES_MAX:
            self._server.garbage_bytes, clock = 0, asyncio.get_running_loop().time
            began = clock()
            gc.collect()
            self._admitted.charge(clock() - began)

    def data_received(self, data: bytes) -> None:
        started = self.connection.streams_started
        self._admitted.is_new = False
        super().data_received(data)
        self._head_bytes = len(data) + (self._head_bytes if self.connection.streams_started == started else 0)
        sizes = [stream.data_received for stream in self.processor.streams.values()]
        calls_bytes = sum(sizes) + len(sizes) * _STREAM_BYTES
        self._received_bytes += len(data)
        self._garbage_bytes = min(self._received_bytes, calls_bytes) + (len(sizes) + 1) * _CALL_GARBAGE_BYTES
        if calls_bytes > _CALLS_BYTES_MAX or sum(sizes) > _STREAM_BYTES:
            self._admitted.abort()
        self._admitted.count_buffers(self._head_bytes + calls_bytes)

    def evict(self, reason: str) -> None:  # noqa: ARG002
        """Cut the connection, to make room for others."""
        self._admitted.abort()


class _Server(Server):
    """A grpclib server whose connections a `Listener` accepts."""

    def __init__(self, handlers: Sequence[Service]) -> None:
        super().__init__(handlers)
        self.connections: set[_Connection] = set()
        self.garbage_bytes = 0  # of cut calls, since the last collection

    def new_protocol(self) -> H2Protocol:
        """Return the protocol for a new connection."""
        return _Connection(self._protocol_factory(), self)

    async def hang_up(self) -> None:
        """Close all connections, and wait until their calls have ended."""
        connections = list(self.connections)
        for one in connections:
            one.processor.close("the server stops")
        await asyncio.sleep(0)  # transports close their sockets in the loop's next iteration
        for one in connections:
            await cast("CallHandler", one.handler).wait_closed()


class HealthServer:
    """The gRPC server of a role; `start` it, `close` it.

    Args:
        listen: "host:port"; port 0 takes a free one.
        services: names of services with a state of their own, beside the whole process's state.
        handlers: generated services to offer beside health.
        context: encrypts the connections; None: they aren't.
        allows: raises NotAllowedError for a call, other than for health, with this `authorization`.
        admission: of the process; None: the server has its own.
    """

    def __init__(
        self,
        listen: str,
        *,
        services: Iterable[str] = (),
        handlers: Sequence[Service] = (),
        context: ssl.SSLContext | None = None,
        allows: Callable[[str], None] = lambda _: None,
        admission: Admission | None = None,
    ) -> None:
        self._listen = listen
        self._health = Health(services)
        self._server = _Server([self._health, *handlers])
        self._listener = Listener(
            admission or Admission(),
            self._server.new_protocol,
            context,
            lambda: GRPC_CALLERS,
            setup_s=_SETUP_S,
        )
        self._allows = allows
        grpc_listen(self._server, RecvRequest, self._on_request)

    def set_serving(self, serving: bool, service: str = WHOLE) -> None:
        """Set whether the role can be used. At first it can't."""
        self._health.set_serving(serving, service)

    async def start(self) -> str:
        """Listen; return the address with the real port.

        Raises:
            OSError: the server can't listen on the address.
            ValueError: the text is no address.
        """
        return await self._listener.start(self._listen)

    async def _on_request(self, event: RecvRequest) -> None:
        """Refuse a caller without the right."""
        if event.method_name.startswith(_HEALTH_METHODS):
            return
        try:
            self._allows(str(event.metadata.get("authorization", "")))
        except TallymarkError as error:
            event.method_func = _refusal(error)  # type: ignore[assignment]

    async def close(self) -> None:
        """Set all services to not serving, let calls under way end, and close the connections."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_deadline(_CLOSE_S)):
                await self._health.end()
        self._listener.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_deadline(_CLOSE_S)):
                await self._server.hang_up()
