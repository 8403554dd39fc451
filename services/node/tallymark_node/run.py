"""Runs one role in its own process, for `tallymark run`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

from tallymark_framing.addresses import join_address
from tallymark_framing.system_calls import IS_LINUX
from tallymark_node.backup.scheduled import service as scheduled
from tallymark_node.config import ROLES, Settings, open_coordinator_of
from tallymark_node.data_folder import check_formats, check_not_restoring, store_folder
from tallymark_node.grpc_endpoint import grpc_served
from tallymark_node.monitor import Monitor, monitored
from tallymark_node.moved_away import following_move
from tallymark_node.protection import Protection, cluster_secrets, follow_keys, protected, warn_if_open
from tallymark_node.roles import RoleStarter, api_config, lease_coordinator, open_coordinator, store_config
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_runtime.cluster.clock_record import ONE_PROCESS, check_no_test_clock
from tallymark_runtime.cluster.move_switch import FencedCoordinator, MoveCatalog
from tallymark_runtime.cluster.records import CLUSTER
from tallymark_runtime.coordinator import Coordinator, CoordinatorService
from tallymark_runtime.coordinator.etcd_versions import warning_of
from tallymark_runtime.coordinator.factory import is_etcd
from tallymark_runtime.disk import RealDisk
from tallymark_runtime.recovery.records import Recovery, last_recovery
from tallymark_runtime.recovery.saved_changes import SavedCoordinator
from tallymark_runtime.system.clock import RealClock, SteadyClock
from tallymark_runtime.system.loops import polling
from tallymark_runtime.system.randomness import new_random
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store import service as store

START_WAIT_S = 60.0  # how long a role waits for the store that embeds the coordinator
START_RETRY_S = 0.2
RECOVERY_POLL_S = 1.0


class Role(NamedTuple):
    """A running role."""

    address: str  # "host:port" by which others reach it
    failed: tuple[asyncio.Event, ...]  # when one of these is set, the process must end
    monitor: Monitor  # the process's telemetry and readiness
    moving: MoveCatalog  # says when the cluster has moved away
    grpc_address: str  # of gRPC health and administration; "" without them
    recovering: asyncio.Event  # set when a recovery of etcd has begun: the role must stop, and start again
    # Says whether the role has failed because etcd has lost its state.
    needs_recovery: Callable[[], bool] = lambda: False


class StoppedEarlyError(Exception):
    """A role was told to stop while it waited for the coordinator."""


@contextlib.asynccontextmanager
async def running(
    role: str,
    settings: Settings,
    report: Callable[[str], None] = lambda _: None,
    stop: asyncio.Event | None = None,
) -> AsyncIterator[Role]:
    """Start one role; stop it at the end.

    Args:
        role: its name.
        settings: of the process.
        report: takes sentences for the operator.
        stop: ends the wait for a coordinator when it is set.

    Raises:
        StoppedEarlyError: `stop` was set during that wait.
        TallymarkError, OSError, DiskError: why the role can't start.
    """
    if role not in ROLES:
        raise InvalidRequestError(f"there is no role {role!r}; there are: {', '.join(ROLES)}")
    if settings.test_clock:
        raise InvalidRequestError(ONE_PROCESS)
    scheduled.check_settings(settings)
    if settings.backup_url and role != "store":
        report(f"the role {role} takes no backups: backup_url has an effect only on stores")
    if not IS_LINUX:
        report("warning: clusters are supported only on Linux; on this system use `tallymark serve`")
    rng, stop = new_random(), stop or asyncio.Event()
    clock = SteadyClock(RealClock(), report)
    listen = join_address(settings.host, settings.port)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(polling(settings.poll_us, clock))
        protection = await stack.enter_async_context(protected(settings))
        monitor = await stack.enter_async_context(
            monitored(settings, clock, protection.context, protection.admission)
        )
        monitor.readiness.starting(role)
        if role == "store":
            check_not_restoring(Path(settings.data_dir))
            check_formats([store_folder(Path(settings.data_dir), 1)])
            embedded = open_coordinator(settings) if settings.coordinator == "embedded" else None
            coordinator = embedded or _remote(settings)
            stack.push_async_callback(coordinator.close)
            checking = asyncio.create_task(_check_etcd(coordinator, settings, report))
            stack.push_async_callback(stop_tasks, checking)
            if embedded is not None:
                monitor.watch_coordinator(embedded)
            moving = await stack.enter_async_context(following_move(coordinator, Path(settings.data_dir)))
            if not is_etcd(settings.coordinator):  # no such data gets into etcd
                await check_no_test_clock(coordinator)
            keys = await follow_keys(settings, coordinator, clock)
            stack.push_async_callback(keys.close)
            _, for_nodes = protection.guards(keys, clock)
            scheduler = None
            if settings.backup_url:
                preparing = scheduled.prepare(stack, settings, coordinator, protection.secrets, report)
                scheduler = await _unless_stopped(preparing, stop)
            starting = store.serve(
                store_config(settings, listen),
                RealDisk(store_folder(Path(settings.data_dir), 1)),
                monitor.counted(role, FencedCoordinator(coordinator)),
                clock,
                rng,
                report=report,
                hosted=None if embedded is None else CoordinatorService(embedded),
                # A thread renews the lease on its own connection: a busy event loop doesn't hold it up.
                lease_coordinator=None
                if embedded is not None
                else lease_coordinator(settings, monitor, protection.identity),
                guard=for_nodes,
                moving=moving,
                secrets=functools.partial(_secrets, protection, cluster_secrets(settings)),
            )
            # With etcd, the start may wait for other stores to take part in a recovery.
            stores = await (_unless_stopped(starting, stop) if is_etcd(settings.coordinator) else starting)
            stack.push_async_callback(stores.close)
            monitor.watch_store(stores)
            scheduled.schedule(stack, scheduler)
            grpc = await stack.enter_async_context(grpc_served(settings, monitor.readiness, guard=for_nodes))
            stack.callback(monitor.stopping)
            await monitor.watch_scheduled_backups(stack, coordinator)
            failed = (stores.failed,) if embedded is None else (stores.failed, embedded.failed)
            yield Role(
                stores.address,
                failed,
                monitor,
                moving,
                grpc,
                await _watch_recovery(stack, coordinator, settings),
                stores.node.needs_recovery,
            )
            return
        coordinator = monitor.counted(role, FencedCoordinator(_remote(settings)))
        if is_etcd(settings.coordinator):
            coordinator = SavedCoordinator(coordinator)
        stack.push_async_callback(coordinator.close)
        await _unless_stopped(
            _wait_coordinator(coordinator, settings, report, may_recover=is_etcd(settings.coordinator)), stop
        )
        if not is_etcd(settings.coordinator):
            await check_no_test_clock(coordinator)
        moving = await stack.enter_async_context(following_move(coordinator))
        keys = await follow_keys(settings, coordinator, clock)
        stack.push_async_callback(keys.close)
        guard, _ = protection.guards(keys, clock)
        starter = RoleStarter(stack, monitor, clock, rng, guard, moving)
        gateway = None
        if role == "query":
            address = (await starter.start_query(settings, coordinator, listen)).address
        elif role == "alerts":
            address = (await starter.start_alerts(settings, coordinator, listen)).address
        elif role == "api":
            address = (await starter.start_api(settings, coordinator, api_config(settings, listen))).address
        else:
            gateway = await starter.start_gateway(settings, coordinator, listen)
            address = gateway.address
        grpc = await stack.enter_async_context(grpc_served(settings, monitor.readiness, gateway, guard))
        stack.callback(monitor.stopping)
        warn_if_open(settings, keys, report, "run `tallymark keys require`")
        yield Role(address, (), monitor, moving, grpc, await _watch_recovery(stack, coordinator, settings))


def _secrets(protection: Protection, at_start: list[str]) -> list[str]:
    """Return the cluster secret that encrypts now, and those that may decrypt a store's copy at its start."""
    return [protection.identity.shown, *at_start] if at_start else []


async def _watch_recovery(
    stack: contextlib.AsyncExitStack, coordinator: Coordinator, settings: Settings
) -> asyncio.Event:
    """Return an event that is set when a recovery begins.

    The role asks, because a watch misses what a restored etcd does.
    """
    recovering = asyncio.Event()

    async def ask(known: Recovery | None) -> None:
        found = known
        while found is None or (found == known and found.is_done):
            await asyncio.sleep(RECOVERY_POLL_S)
            with contextlib.suppress(TallymarkError):
                found = await last_recovery(coordinator)
        recovering.set()

    if is_etcd(settings.coordinator):
        stack.push_async_callback(stop_tasks, asyncio.create_task(ask(await last_recovery(coordinator))))
    return recovering


async def _unless_stopped[T](waiting: Coroutine[Any, Any, T], stop: asyncio.Event) -> T:
    """Run `waiting` to its end. Raises StoppedEarlyError where `stop` is set first."""
    task = asyncio.ensure_future(waiting)
    stopped = asyncio.ensure_future(stop.wait())
    stopped.add_done_callback(lambda _: task.cancel())
    try:
        return await task
    except asyncio.CancelledError:
        if stop.is_set():
            raise StoppedEarlyError from None
        raise
    finally:
        await stop_tasks(stopped)


async def _wait_coordinator(
    coordinator: Coordinator, settings: Settings, report: Callable[[str], None], *, may_recover: bool = False
) -> None:
    """Wait until the coordinator answers and has a cluster; the process that hosts it may be starting, too.

    With `may_recover`, an unfinished recovery is waited for however long it takes.

    Raises:
        UnavailableError: there was no cluster within START_WAIT_S.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_WAIT_S
    told = ""  # what the last report was about
    while True:
        try:
            recovery = await last_recovery(coordinator) if may_recover else None
            if recovery is not None and not recovery.is_done:
                if told != "recovery":
                    report("waiting for the stores to recover etcd's records")
                told, deadline = "recovery", loop.time() + START_WAIT_S
                await asyncio.sleep(START_RETRY_S)
                continue
            if await coordinator.get(CLUSTER) is not None:  # the first store creates it
                if told:
                    report("the cluster exists: starting")
                return
            error = UnavailableError(
                f"no cluster at {settings.coordinator} yet: waiting for its first stores"
            )
            what, text = "cluster", error.message
        except UnavailableError as problem:
            error = problem
            what = "coordinator"
            text = f"waiting for the coordinator at {settings.coordinator}: {error.message}"
        if loop.time() > deadline:
            raise UnavailableError(f"{text}; gave up after {START_WAIT_S:g} s", code=error.code) from error
        if what != told:
            report(text)
            told = what
        await asyncio.sleep(START_RETRY_S)


async def _check_etcd(coordinator: Coordinator, settings: Settings, report: Callable[[str], None]) -> None:
    """Report etcd members whose version has a known defect, or that hide their version from this user."""
    if not is_etcd(settings.coordinator):
        return
    # Late: gRPC takes long to import, and a node without etcd needs none.
    from tallymark_runtime.coordinator.etcd import EtcdCoordinator

    assert isinstance(coordinator, EtcdCoordinator), "the setting names etcd"
    try:
        warning = warning_of(await coordinator.versions())
    except UnavailableError as error:
        warning = "" if error.retriable else error.message  # the store reports itself that etcd is away
    if warning:
        report(warning)


def _remote(settings: Settings) -> Coordinator:
    return open_coordinator_of(settings, new_random())
