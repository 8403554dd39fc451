"""A role's gRPC server: `grpc.health.v1.Health`, and any other gRPC services of the role.

This module owns one grpclib server. Health is reported for the whole process under the service name "", and for each other
service that the role names. `Watch` sends the current state and then each change, until the caller disconnects or the server
closes.

This server is not on the data path. A role is SERVING while it is ready for requests. It is NOT_SERVING before that and as soon
as shutdown begins, so load balancers stop routing to it before it exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any, Final, Protocol

from grpclib.const import Handler, Status
from grpclib.events import RecvRequest
from grpclib.events import listen as grpc_listen
from grpclib.exceptions import GRPCError
from grpclib.protocol import H2Protocol
from grpclib.server import Server

from tallymark_framing.addresses import join_address, split_address
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.generated.grpc.health.v1 import (
    HealthBase,
    HealthCheckRequest,
    HealthCheckResponse,
    HealthCheckResponseServingStatus,
)

WHOLE: Final = ""  # the service that stands for the process

_HEALTH_METHODS: Final = "/grpc.health.v1.Health/"
_WATCHERS_MAX: Final = 256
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
        if self._watchers >= _WATCHERS_MAX:
            raise GRPCError(Status.RESOURCE_EXHAUSTED, f"more than {_WATCHERS_MAX} watchers are connected")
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
        raise GRPCError(Status.PERMISSION_DENIED, error.message)

    return refuse


class _TrackingServer(Server):
    """A grpclib server that knows its port and can close its connections."""

    def __init__(self, handlers: Sequence[Service]) -> None:
        super().__init__(handlers)
        self._protocols: list[H2Protocol] = []

    def _protocol_factory(self) -> H2Protocol:
        protocol = super()._protocol_factory()
        self._protocols = [other for other in self._protocols if not _is_gone(other)]
        self._protocols.append(protocol)
        return protocol

    @property
    def port(self) -> int:
        """The port that the server listens on."""
        assert self._server is not None, "started"
        sockets = getattr(self._server, "sockets")  # noqa: B009 - the base class has no sockets
        return int(sockets[0].getsockname()[1])

    def hang_up(self) -> None:
        """Close all connections."""
        for protocol in self._protocols:
            if hasattr(protocol, "connection"):  # the connection was made
                protocol.connection.close()
        self._protocols = []


def _is_gone(protocol: H2Protocol) -> bool:
    return hasattr(protocol, "connection") and protocol.connection.is_closing()


class HealthServer:
    """The gRPC server of a role; `start` it, `close` it.

    Args:
        listen: "host:port"; port 0 takes a free one.
        services: names of services with a state of their own, beside the whole process's state.
        handlers: generated services to offer beside health.
        context: encrypts the connections; None: they aren't.
        allows: raises NotAllowedError for a call, other than for health, with this `authorization`.
    """

    def __init__(
        self,
        listen: str,
        *,
        services: Iterable[str] = (),
        handlers: Sequence[Service] = (),
        context: ssl.SSLContext | None = None,
        allows: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._listen = listen
        self._health = Health(services)
        self._server = _TrackingServer([self._health, *handlers])
        self._context = context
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
        host, port = split_address(self._listen)
        await self._server.start(host, port, ssl=self._context)
        return join_address(host, self._server.port)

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
            async with asyncio.timeout(_CLOSE_S):
                await self._health.end()
        self._server.close()
        self._server.hang_up()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                await self._server.wait_closed()
