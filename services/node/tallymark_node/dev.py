"""All roles in one process, with an embedded coordinator.

The roles run the same code as on separate machines. They listen on loopback, but reach each other without sockets, which saves a
tenth of a lone call's time.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from tallymark_alerts import service as alerts
from tallymark_api import instance as api
from tallymark_framing.connecting import join_address
from tallymark_framing.local_connections import reachable_locally
from tallymark_ingest import server as ingest
from tallymark_node.config import ROLES, Settings
from tallymark_node.grpc_endpoint import grpc_served
from tallymark_node.monitor import Monitor, monitored
from tallymark_node.protection import follow_keys, protected, warn_if_open
from tallymark_node.roles import (
    end,
    open_coordinator,
    start_alerts,
    start_api,
    start_gateway,
    start_query,
    store_config,
)
from tallymark_query import service as query
from tallymark_runtime.clock import RealClock, SteadyClock
from tallymark_runtime.coordinator import CoordinatorService
from tallymark_runtime.disk import RealDisk
from tallymark_runtime.loops import polling
from tallymark_runtime.randomness import new_random
from tallymark_store import service as store


class Node:
    """The running roles of this process.

    Attributes:
        address: "host:port" of the gateway, to which SDKs connect.
        query_address: of the query node.
        alerts_address: of the alerts instance.
        api_address: of the HTTP API.
        store_address: of the store.
        failed: when one of these is set, the process must end.
        monitor: the process's telemetry and readiness.
        grpc_address: of gRPC health and administration; "" without them.
    """

    def __init__(
        self,
        gateway: ingest.GatewayServer,
        queries: query.QueryService,
        stores: store.StoreService,
        alerting: alerts.AlertsService,
        http: api.ApiInstance,
        failed: tuple[asyncio.Event, ...],
        monitor: Monitor,
        grpc_address: str = "",
    ) -> None:
        self.monitor = monitor
        self.grpc_address = grpc_address
        self.address = gateway.address
        self.query_address = queries.address
        self.alerts_address = alerting.address
        self.api_address = http.address
        self.store_address = stores.address
        self.failed = failed
        self._store = stores.node.parts


def api_listen(settings: Settings) -> str:
    """Return where the API of `dev` listens: at its port, or at a free one where that is taken."""
    if settings.port and settings.api_port:
        with socket.socket(socket.AF_INET6 if ":" in settings.host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(OSError):
                probe.bind((settings.host, settings.api_port))
                return join_address(settings.host, settings.api_port)
    return join_address(settings.host, 0)


@contextlib.asynccontextmanager
async def running(settings: Settings, report: Callable[[str], None] = lambda _: None) -> AsyncIterator[Node]:
    """Start all roles; stop them at the end, the gateway first.

    Raises:
        TallymarkError, OSError, DiskError: why a role can't start.
    """
    rng = new_random()
    clock = SteadyClock(RealClock(), report)
    data = Path(settings.data_dir)
    coordinator = open_coordinator(settings)
    # All roles but the gateway listen on loopback.
    inner = "127.0.0.1:0"
    alone = msgspec.structs.replace(settings, advertise="", advertise_inside="")
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(reachable_locally(asyncio.get_running_loop()))
        stack.enter_context(polling(settings.poll_us, clock))
        stack.push_async_callback(coordinator.close)
        protection = await stack.enter_async_context(protected(settings, is_alone=True))
        monitor = await stack.enter_async_context(monitored(settings, clock, protection.context))
        monitor.watch_coordinator(coordinator)
        keys = await follow_keys(coordinator, clock)
        stack.push_async_callback(keys.close)
        for_callers, for_nodes = protection.guards(keys, clock)
        for role in ROLES:
            monitor.readiness.starting(role)
        stores = await store.serve(
            store_config(alone, inner),
            RealDisk(data / "store"),
            monitor.counted("store", coordinator),
            clock,
            rng,
            report=report,
            hosted=CoordinatorService(coordinator),
            guard=for_nodes,
        )
        stack.push_async_callback(stores.close)
        monitor.watch_store(stores)
        counted = monitor.counted("query", coordinator)
        queries, query_task = await start_query(alone, counted, clock, rng, inner, for_callers)
        stack.push_async_callback(queries.close)
        monitor.watch_query(queries)
        stack.push_async_callback(end, query_task)
        counted = monitor.counted("alerts", coordinator)
        alerting, alerts_task = await start_alerts(alone, counted, clock, rng, inner, for_callers)
        stack.push_async_callback(alerting.close)
        monitor.watch_alerts(alerting)
        stack.push_async_callback(end, alerts_task)
        listen = join_address(settings.host, settings.port)
        counted = monitor.counted("ingest", coordinator)
        gateway, gateway_task = await start_gateway(settings, counted, clock, rng, listen, for_callers)
        stack.push_async_callback(gateway.close)
        stack.push_async_callback(end, gateway_task)
        stack.push_async_callback(alerting.senders.finish)  # they write through the gateway
        monitor.watch_ingest(gateway)
        counted = monitor.counted("api", coordinator)
        http, http_task = await start_api(
            alone, counted, clock, api_listen(settings), [gateway.address], for_callers, waits=True
        )
        stack.push_async_callback(http.close)
        stack.push_async_callback(end, http_task)
        monitor.watch_api(http)
        grpc = await stack.enter_async_context(grpc_served(settings, monitor.readiness, gateway, for_callers))
        stack.callback(monitor.stopping)
        warn_if_open(keys, gateway.address, report)
        failed = (stores.failed, coordinator.failed)
        yield Node(gateway, queries, stores, alerting, http, failed, monitor, grpc)
