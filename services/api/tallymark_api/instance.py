"""Runs an API instance: opens the listening socket and starts the HTTP server behind it.

The HTTP library takes longer to import than all the rest of a server, so an instance can defer the import
until the first client connects. The operating system queues connections in the meantime.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import socket
from typing import TYPE_CHECKING, Any

from tallymark_api.config import ApiConfig, has_waiting_takes
from tallymark_api.counters import ApiCounters
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.cluster.move_switch import STAYING, Moving
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.network.listeners import is_inherited, listen
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import started, stop_tasks

if TYPE_CHECKING:
    from tallymark_api.server.probes import Probes
    from tallymark_api.service import ApiService

_log = logging.getLogger(__name__)


class ApiInstance:
    """An instance that serves. Made by `serve`.

    Attributes:
        address: "host:port" it listens on.
        counters: for telemetry.
    """

    def __init__(
        self,
        config: ApiConfig,
        coordinator: Coordinator,
        clock: Clock,
        guard: Guard = OPEN,
        moving: Moving = STAYING,
        probes: Probes | None = None,
    ) -> None:
        self.address = ""
        self.counters = ApiCounters()
        self._config = config
        self._coordinator = coordinator
        self._clock = clock
        self._guard = guard
        self._moving = moving
        self._probes = probes
        self._socket: socket.socket | None = None  # until the HTTP server has it
        self._service: ApiService | None = None
        self._loading: asyncio.Task[None] | None = None

    @property
    def connection_count(self) -> int:
        """The number of connections."""
        return 0 if self._service is None else self._service.connection_count

    @property
    def pending_bytes(self) -> int:
        """The size of the requests in progress whose bodies have arrived."""
        return 0 if self._service is None else self._service.pending_bytes

    def problem(self) -> str:
        """Return why the instance can't serve; "" while it can."""
        if self._service is not None:
            return self._service.problem()
        return "" if self._loading is None else "it is being loaded"

    async def start(self) -> None:
        """Listen. Raises OSError where that isn't possible."""
        self._socket, self.address = await listen(self._config.listen)
        if self._config.waits and not has_waiting_takes(self._config):
            asyncio.get_running_loop().add_reader(self._socket, self._on_caller)
        else:
            await self._load(self._socket)

    def accept(self, *, is_shared: bool = False) -> None:
        """Take connections, if the config `is_held`. `is_shared`: other processes take some of them."""
        assert self._service is not None, "a held instance doesn't wait for its first caller"
        assert self._socket is not None, "the socket is handed over once"
        self._service.accept(self._socket, is_shared=is_shared)
        self._socket = None

    async def catch_up(self) -> None:
        """Wait until Stripe's events have had their effect, for a test clock. Raises UnavailableError."""
        if self._service is not None and self._service.stripe is not None:
            await self._service.stripe.catch_up()

    def _on_caller(self) -> None:
        assert self._socket is not None, "the loop watches the socket until it is handed over"
        asyncio.get_running_loop().remove_reader(self._socket)
        self._loading = asyncio.get_running_loop().create_task(self._load(self._socket))

    async def _load(self, listening: socket.socket) -> None:
        try:
            module: Any = await asyncio.to_thread(importlib.import_module, "tallymark_api.service")
            service: ApiService = module.ApiService(
                self._config,
                self._coordinator,
                self._clock,
                self.counters,
                self._guard,
                self._moving,
                self._probes,
            )
            self._service = service
            await service.start()
            if not self._config.is_held:
                self.accept(is_shared=is_inherited(self._config.listen))
        except Exception:
            _log.exception("the HTTP API can't start")
            listening.close()  # callers see that nobody listens, and don't wait
            self._socket = None
            if not self._config.waits:
                raise

    async def close(self) -> None:
        """Finish the requests in progress, then stop. Call it once."""
        await stop_tasks(self._loading)
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
        if self._service is not None:
            await self._service.close()


async def serve(
    config: ApiConfig,
    coordinator: Coordinator,
    clock: Clock,
    guard: Guard = OPEN,
    moving: Moving = STAYING,
    probes: Probes | None = None,
) -> ApiInstance:
    """Start an instance; close it at the end.

    Raises:
        OSError: the instance can't listen on the address.
    """
    return await started(ApiInstance(config, coordinator, clock, guard, moving, probes))
