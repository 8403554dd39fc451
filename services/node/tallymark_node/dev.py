"""Runs all roles in one process, either with an embedded coordinator or as a worker of `processes`.

The roles run the same code as on separate machines. They listen on loopback, but call each other without
sockets, which cuts the latency of a single call by a tenth.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from tallymark_api import instance as api
from tallymark_framing.addresses import join_address, split_address
from tallymark_framing.local_connections import reachable_locally
from tallymark_ingest import server as ingest
from tallymark_node import dry_run
from tallymark_node.backup.continuous.service import ContinuousBackup, opened
from tallymark_node.config import ROLES, Settings
from tallymark_node.data_folder import DRY_RUN, holds_store, outbox_folder, store_count, store_folder
from tallymark_node.dev_clock import do_due_work, open_clock
from tallymark_node.grpc_endpoint import grpc_served
from tallymark_node.monitor import Monitor, monitored
from tallymark_node.moved_away import following_move
from tallymark_node.protection import HOSTS_EVERYWHERE, follow_keys, new_secret, protected, warn_if_open
from tallymark_node.roles import RoleStarter, api_config, lease_coordinator, open_coordinator, store_config
from tallymark_node.served_partitions import wait_served
from tallymark_node.store_names import with_stored_name
from tallymark_protocol.errors import InvalidRequestError
from tallymark_query import service as query
from tallymark_runtime.cluster.backup_port import IN_DRY_RUN
from tallymark_runtime.cluster.move_switch import FencedCoordinator, MoveCatalog
from tallymark_runtime.coordinator import Coordinator, CoordinatorService, FileCoordinator
from tallymark_runtime.coordinator.local import write_image
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk, RealDisk
from tallymark_runtime.network.listeners import inherited_address, is_inherited, listen
from tallymark_runtime.system.clock import Clock, RealClock, SteadyClock
from tallymark_runtime.system.loops import polling
from tallymark_runtime.system.randomness import new_random
from tallymark_store import service as store

_INNER = "127.0.0.1:0"  # where a role listens that only this machine needs to reach
_SUSPENSION_NS_MAX = 86_400 * 10**9  # a clock that jumps further ahead is taken to be wrong

# Gets the gateway's address, the coordinator, and where to report, once all partitions are served.
Prepare = Callable[[str, Coordinator, Callable[[str], None]], Awaitable[None]]


class Steps(NamedTuple):
    """What a command adds to a start. A dry run runs these steps too, and reports nothing."""

    # Gets the coordinator before the roles start, and after any restore from `backup_url`.
    check: Callable[[Coordinator], Awaitable[None]] | None = None
    prepare: Prepare | None = None


class ProcessSlot(msgspec.Struct, frozen=True):
    """Which of a server's processes this is, and what it has in common with the others."""

    number: int  # from 1 on; only the first process has the alerts role
    secret: str  # by which the processes know each other
    gateway_listen: str
    api_listen: str


class Node:
    """The running roles of this process.

    Attributes:
        address: "host:port" of the gateway, to which SDKs connect.
        query_address: of the query node.
        alerts_address: of the alerts instance; "" in a worker without one.
        api_address: of the HTTP API.
        store_address: of the store.
        failed: when one of these is set, the process must end.
        monitor: the process's telemetry and readiness.
        moving: says when the cluster has moved away.
        http: the instance of the HTTP API.
        open_api: lets the API of `tallymark serve` take connections.
        coordinator: of the server.
        grpc_address: of gRPC health and administration; "" without them.
        backup: the continuous backup, if there is one.
        ending: when one of these is set, the server must be stopped. Its stop raises the reason.
    """

    def __init__(
        self,
        gateway: ingest.GatewayServer,
        queries: query.QueryService,
        stores: store.StoreService,
        alerts_address: str,
        http: api.ApiInstance,
        failed: tuple[asyncio.Event, ...],
        monitor: Monitor,
        moving: MoveCatalog,
        coordinator: Coordinator,
        grpc_address: str = "",
        backup: ContinuousBackup | None = None,
    ) -> None:
        self.backup = backup
        self.ending = () if backup is None else (backup.ending,)
        self.coordinator = coordinator
        self.open_api = http.accept
        self.monitor = monitor
        self.moving = moving
        self.http = http
        self.grpc_address = grpc_address
        self.address = gateway.address
        self.query_address = queries.address
        self.alerts_address = alerts_address
        self.api_address = http.address
        self.store_address = stores.address
        self.failed = failed
        self._store = stores.node.parts

    def addresses(self, settings: Settings) -> str:
        """Return the addresses as the line `ready` has them."""
        scheme = "https" if settings.tls_cert else "http"
        telemetry = f" telemetry={self.monitor.address}" if self.monitor.address else ""
        grpc = f" grpc={self.grpc_address}" if self.grpc_address else ""
        return (
            f"gateway={self.address} query={self.query_address} store={self.store_address} "
            f"alerts={self.alerts_address} api={scheme}://{self.api_address}{telemetry}{grpc}"
        )


def check_replication(settings: Settings, processes: int) -> None:
    """Raise InvalidRequestError if new partitions would wait for more stores than the server has."""
    is_new = not holds_store(store_folder(Path(settings.data_dir), 1))
    if is_new and settings.replication_factor > processes:
        raise InvalidRequestError(
            f"replication_factor is {settings.replication_factor}, but a single server runs one store in "
            "each "
            f"process, {processes} in all: remove the setting, or start a cluster with `tallymark run`"
        )


def is_free(host: str, port: int) -> bool:
    """Return whether a server could listen on a port."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):
            probe.bind((host, port))
            return True
    return False


def api_listen(settings: Settings, report: Callable[[str], None]) -> str:
    """Return where the API of `dev` listens: at its port, or at a free one where that is taken."""
    # With a free port for the gateway the API takes one as well, unless it was given a port.
    if settings.api_port and (settings.port or settings.is_set("api_port")):
        if is_free(settings.host, settings.api_port):
            return join_address(settings.host, settings.api_port)
        if settings.is_set("api_port"):
            report(f"warning: port {settings.api_port} isn't available, so the API listens on a free port")
    return join_address(settings.host, 0)


def _role_addresses(settings: Settings, offset: int) -> tuple[Settings, str]:
    """Return the settings with the advertised and the listening address of the query or alerts role."""
    if not settings.roles_port:
        return msgspec.structs.replace(settings, advertise="", advertise_inside=""), _INNER
    port = settings.roles_port + offset
    host = split_address(settings.advertise)[0] if settings.advertise else settings.host
    told = join_address("127.0.0.1" if host in HOSTS_EVERYWHERE else host, port)
    inside = join_address(settings.host, port)
    return msgspec.structs.replace(settings, advertise=told, advertise_inside=inside), inside


@contextlib.asynccontextmanager
async def running(
    settings: Settings,
    report: Callable[[str], None] = lambda _: None,
    api_address: str = "",
    steps: Steps = Steps(),  # noqa: B008
) -> AsyncIterator[Node]:
    """Start the coordinator and all roles; stop them at the end. `api_address` overrides the settings.

    The caller runs `steps.prepare` itself.

    Raises:
        TallymarkError, OSError, DiskError: why a role can't start.
    """
    if store_count(Path(settings.data_dir)) > 1:
        raise InvalidRequestError(
            f"the data in {settings.data_dir} has several stores: run `tallymark serve` or `tallymark dev`"
        )
    check_replication(settings, 1)
    slot = ProcessSlot(
        1,
        new_secret(),
        join_address(settings.host, settings.port),
        api_address or api_listen(settings, report),
    )
    async with contextlib.AsyncExitStack() as stack:
        backup = None
        if settings.backup_url:
            backup = await stack.enter_async_context(
                opened(settings, report, partial(_dry_run, settings, steps))
            )
        coordinator = open_coordinator(settings)
        settings = await _checked(settings, coordinator, steps)
        yield await stack.enter_async_context(
            roles_running(settings, slot, coordinator, report, backup=backup)
        )


async def _checked(settings: Settings, coordinator: Coordinator, steps: Steps) -> Settings:
    """Return the settings with the node's stored name. Close the coordinator if it refuses the start."""
    try:
        if steps.check is not None:
            await steps.check(coordinator)
        return await with_stored_name(settings, coordinator)
    except BaseException:
        await coordinator.close()
        raise


async def _dry_run(settings: Settings, steps: Steps, copy: Disk, image: Image | None) -> None:
    """Start and stop all roles on a copy of the data, where no caller finds them, and they send nothing.

    Raises:
        TallymarkError, OSError, DiskError: why the real start would fail.
    """
    await dry_run.check_places(settings)
    folder = Path(settings.data_dir) / DRY_RUN
    settings = dry_run.settings_in(folder, settings)
    if image is not None:
        write_image(folder / "coordinator", image)
    coordinator = FileCoordinator(folder / "coordinator", RealClock())
    settings = await _checked(settings, coordinator, steps)
    slot = ProcessSlot(1, new_secret(), _INNER, _INNER)
    async with roles_running(settings, slot, coordinator, lambda _: None, copy=copy) as node:
        await wait_served(node.address)
        if steps.prepare is not None:
            await steps.prepare(node.address, coordinator, lambda _: None)
    del node
    gc.collect()  # the real start needs the memory


async def gateway_socket(settings: Settings) -> tuple[socket.socket, str]:
    """Listen for the gateway, and return its address too. `serve` takes a free port if its own is taken."""
    try:
        return await listen(join_address(settings.host, settings.port))
    except OSError:
        if not settings.is_production:
            raise
    return await listen(join_address(settings.host, 0))


@contextlib.asynccontextmanager
async def roles_running(
    settings: Settings,
    slot: ProcessSlot,
    coordinator: FileCoordinator | RemoteCoordinator,
    report: Callable[[str], None],
    drained: Callable[[], Awaitable[None]] | None = None,
    *,
    backup: ContinuousBackup | None = None,
    copy: Disk | None = None,
) -> AsyncIterator[Node]:
    """Start all roles; stop them at the end, the gateway first, and close the coordinator.

    Args:
        settings: of this process.
        slot: of this process.
        coordinator: this process's own, or its parent's.
        report: takes sentences for the operator.
        drained: awaited at the end, between the stop of the gateway and the stop of the store.
        backup: copies the store and this process's own coordinator.
        copy: makes this a dry run, in which that folder is the store's.

    Raises:
        TallymarkError, OSError, DiskError: why a role can't start.
    """
    rng = new_random()
    clock: Clock = SteadyClock(RealClock(), report, _SUSPENSION_NS_MAX)
    alone = msgspec.structs.replace(settings, advertise="", advertise_inside="")
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(reachable_locally(asyncio.get_running_loop()))
        stack.enter_context(polling(settings.poll_us, clock))
        stack.push_async_callback(coordinator.close)
        if isinstance(coordinator, FileCoordinator):
            clock = await open_clock(settings, coordinator, clock, report)
        protection = await stack.enter_async_context(protected(settings, slot.secret))
        monitor = await stack.enter_async_context(
            monitored(settings, clock, protection.context, protection.admission)
        )
        hosted: CoordinatorService | RemoteCoordinator
        coordinator_failed: tuple[asyncio.Event, ...]
        if isinstance(coordinator, FileCoordinator):
            monitor.watch_coordinator(coordinator)
            hosted, for_lease, coordinator_failed = (
                CoordinatorService(coordinator),
                None,
                (coordinator.failed,),
            )
        else:
            for_lease = lease_coordinator(settings, monitor, protection.identity)
            hosted, coordinator_failed = coordinator, ()
        moving = await stack.enter_async_context(following_move(coordinator, Path(settings.data_dir)))
        fenced = FencedCoordinator(coordinator)
        keys = await follow_keys(settings, coordinator, clock)
        stack.push_async_callback(keys.close)
        for_callers, for_nodes = protection.guards(keys, clock)
        for role in ROLES:
            if role != "alerts" or slot.number == 1:
                monitor.readiness.starting(role)
        stores = await store.serve(
            store_config(alone, _INNER),
            copy or RealDisk(store_folder(Path(settings.data_dir), slot.number)),
            monitor.counted("store", fenced),
            clock,
            rng,
            report=report,
            hosted=hosted,
            lease_coordinator=for_lease,
            guard=for_nodes,
            moving=moving,
        )
        stack.push_async_callback(stores.close)
        monitor.watch_store(stores, is_worker=not isinstance(coordinator, FileCoordinator))
        if backup is not None:
            assert isinstance(coordinator, FileCoordinator), "only a single process has such a backup"
            await stack.enter_async_context(
                backup.copying(settings, stores.node.log_feed, coordinator, protection)
            )
            for_callers = for_callers._replace(backup=backup.port)
            monitor.watch_backup(backup.port, backup.failure, lambda: backup.full_backups.upkeep.damage_count)
        elif copy is not None:
            for_callers = for_callers._replace(backup=IN_DRY_RUN)
        else:
            await monitor.watch_scheduled_backups(stack, coordinator)
        starter = RoleStarter(stack, monitor, clock, rng, for_callers, moving)
        told, address = _role_addresses(settings, slot.number)
        queries = await starter.start_query(told, monitor.counted("query", fenced), address)
        alerting = None
        if slot.number == 1:
            told, address = _role_addresses(settings, 0)
            alerting = await starter.start_alerts(told, monitor.counted("alerts", fenced), address)
        if drained is not None:
            stack.push_async_callback(drained)
        counted = monitor.counted("ingest", fenced)
        address = slot.gateway_listen
        if settings.is_production and copy is None and not is_inherited(address):
            address = inherited_address((await gateway_socket(settings))[0].detach())
        gateway = await starter.start_gateway(settings, counted, address)
        if alerting is not None:
            stack.push_async_callback(alerting.senders.finish)  # they write through the gateway
        outbox = settings.api_outbox or str(outbox_folder(Path(settings.data_dir)))
        for_api = msgspec.structs.replace(alone, api_outbox=outbox)
        # A test's first request must be as quick as the others, or a middleware's timeout changes its result.
        config = api_config(for_api, slot.api_listen, [gateway.address], waits=gateway.test_clock is None)
        http = await starter.start_api(for_api, monitor.counted("api", fenced), config)
        gateway.api_port = split_address(http.address)[1]
        grpc = await stack.enter_async_context(grpc_served(settings, monitor.readiness, gateway, for_callers))
        stack.callback(monitor.stopping)
        if backup is not None:
            stack.callback(backup.copier.begin_stop)
        if gateway.test_clock is not None and alerting is not None:
            work = partial(do_due_work, clock, stores, gateway, alerting, http)
            if failure := await gateway.test_clock.start(work):
                report(f"warning: the test clock has finished its last move, but {failure}")
        if slot.number == 1:
            warn_if_open(settings, keys, report, "for production, run `tallymark serve`")
        failed = (stores.failed, *coordinator_failed)
        alerts_address = "" if alerting is None else alerting.address
        yield Node(
            gateway, queries, stores, alerts_address, http, failed, monitor, moving, coordinator, grpc, backup
        )
