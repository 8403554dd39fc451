"""`--processes` of `tallymark serve` and `tallymark dev`: runs one server on several cores.

The parent process owns the coordinator and the two listening sockets, and handles no usage. Each worker runs
a store with some of the partitions, a gateway, a query node and the API. All workers accept connections from
the parent's sockets, so connections queue there while no worker is running. The workers form a cluster with
one replica of each partition, and partitions move between workers as they do between any stores.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from tallymark_framing.addresses import join_address, split_address
from tallymark_node.backup.scheduled import service as scheduled
from tallymark_node.config import Settings
from tallymark_node.data_folder import (
    is_put_back,
    missing_stores,
    note_store_count,
    store_count,
    store_folder,
)
from tallymark_node.dev import ProcessSlot, api_listen, check_replication, gateway_socket
from tallymark_node.moved_away import following_move
from tallymark_node.protection import follow_keys, new_secret, protected
from tallymark_node.roles import LEASE_TTL_S, open_coordinator
from tallymark_node.store_names import store_name, with_stored_name
from tallymark_node.supervisor import Worker, WorkerSpec
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    Call,
    ClusterChange,
    ClusterRebalance,
    CoordinatorCall,
    Message,
)
from tallymark_runtime.cluster.clock_record import ONE_PROCESS, check_no_test_clock
from tallymark_runtime.cluster.move_switch import MoveCatalog
from tallymark_runtime.cluster.records import CLUSTER, read_cluster
from tallymark_runtime.coordinator import Coordinator, CoordinatorService
from tallymark_runtime.network.listeners import inherited_address, listen
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase, ServerConnection, welcome_of
from tallymark_runtime.system.clock import RealClock
from tallymark_runtime.system.randomness import new_random
from tallymark_runtime.system.system_calls import processor_count
from tallymark_store import memory_budget
from tallymark_store.engine import histories

_CALL_S: Final = 60.0


class Server(NamedTuple):
    """The running processes."""

    address: str  # of the gateway
    addresses: str  # as the line `ready` has them
    failed: tuple[asyncio.Event, ...]  # when one of these is set, the server must end
    moving: MoveCatalog
    coordinator: Coordinator
    open_api: Callable[[], None]  # lets the workers of `tallymark serve` take the API's connections
    ending: tuple[asyncio.Event, ...] = ()  # as in `dev.Node`


class _CoordinatorHandler(HandlerBase):
    """Answers the workers' calls to the coordinator."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        if isinstance(call, CoordinatorCall):
            return await self._service.on_call(call)
        return await super().on_call(connection, call)


def process_count(settings: Settings) -> int:
    """Return how many processes serve the data directory.

    Raises:
        InvalidRequestError: the setting asks for fewer processes than the directory has stores.
    """
    stores = store_count(Path(settings.data_dir))
    if settings.processes == "auto":
        return max(processor_count(), stores)
    if settings.processes and int(settings.processes) < stores:
        raise InvalidRequestError(
            f"the data in {settings.data_dir} has {stores} stores, and needs as many processes: for fewer, "
            "restore a "
            "backup into a new folder"
        )
    return int(settings.processes or stores)


@contextlib.asynccontextmanager
async def running(
    settings: Settings, count: int, report: Callable[[str], None], api_address: str = ""
) -> AsyncIterator[Server]:
    """Start the coordinator and `count` workers; stop them at the end. `api_address` overrides the settings.

    Raises:
        TallymarkError, OSError, DiskError: why the server can't start.
    """
    _check_folders(Path(settings.data_dir))
    check_replication(settings, count)
    scheduled.check_settings(settings)
    if settings.test_clock:
        raise InvalidRequestError(ONE_PROCESS)
    clock, secret = RealClock(), new_secret()
    async with contextlib.AsyncExitStack() as stack:
        coordinator = open_coordinator(settings)
        stack.push_async_callback(coordinator.close)
        await check_no_test_clock(coordinator)
        settings = await with_stored_name(settings, coordinator)
        protection = await stack.enter_async_context(protected(settings, secret))
        moving = await stack.enter_async_context(following_move(coordinator, Path(settings.data_dir)))
        scheduler = await scheduled.prepare(stack, settings, coordinator, protection.secrets, report)
        keys = await follow_keys(settings, coordinator, clock)
        stack.push_async_callback(keys.close)
        server = FrameServer(
            _CoordinatorHandler(CoordinatorService(coordinator)),
            welcome_of(settings.node_id, "store", clock),
            guard=protection.guards(keys, clock)[1],
        )
        shared = msgspec.structs.replace(
            _portion_of(settings, count),
            coordinator=f"tcp://{await server.start()}",
            partition_count=await _partition_count(settings, count, coordinator, report),
        )
        stack.push_async_callback(server.close, deadline_s=0)
        gateway, address = await gateway_socket(settings)
        stack.enter_context(gateway)
        api = stack.enter_context((await listen(api_address or api_listen(settings, report)))[0])
        _mark_restored(Path(settings.data_dir), count)
        listens = [inherited_address(one.fileno()) for one in (gateway, api)]
        opening, hold = os.pipe()
        stack.callback(os.close, opening)
        holding = stack.enter_context(os.fdopen(hold, "wb"))
        folder = stack.enter_context(tempfile.TemporaryDirectory()) if settings.is_production else ""
        workers = []
        for number in range(1, count + 1):
            # A pipe signals only one process, so each worker has its own.
            lifeline, held = os.pipe()
            stack.callback(os.close, lifeline)
            stack.callback(os.close, held)
            plan = WorkerSpec(
                _settings_of(shared, number), ProcessSlot(number, secret, *listens), lifeline, opening, folder
            )
            workers.append(Worker(plan, (gateway.fileno(), api.fileno(), lifeline, opening), report))
        stack.push_async_callback(_stop, workers)
        addresses, *_ = await asyncio.gather(*(worker.ready for worker in workers))
        note_store_count(Path(settings.data_dir), count)
        await _spread(address)
        scheduled.schedule(stack, scheduler)
        yield Server(
            address,
            f"{addresses} processes={count}",
            (coordinator.failed,),
            moving,
            coordinator,
            holding.close,
        )


def _check_folders(data_dir: Path) -> None:
    """Raise InvalidRequestError for a missing store.

    After a start on a new folder, the store would refuse its real folder as outdated.
    """
    if missing := missing_stores(data_dir):
        raise InvalidRequestError(
            f"the folder {missing[0]} is missing or has no log: put the folder back and start again. If the "
            "folder is lost, restore a backup; or, to abandon its partitions permanently and serve the "
            "others, "
            f"run `mkdir -p {missing[0] / 'wal'}`"
        )


async def _partition_count(
    settings: Settings, count: int, coordinator: Coordinator, report: Callable[[str], None]
) -> int:
    """Return the setting for the workers.

    Unless it is set, each process of a new server gets equally many partitions.
    """
    wanted = settings.partition_count
    is_new = await coordinator.get(CLUSTER) is None
    if is_new and not settings.is_set("partition_count"):
        wanted = count * math.ceil(wanted / count)
    partitions = wanted if is_new else (await read_cluster(coordinator)).partition_count
    if partitions < count:
        report(
            f"only {partitions} of the {count} processes can store usage: `tallymark cluster move` makes "
            "more partitions"
        )
    return wanted


def _portion_of(settings: Settings, count: int) -> Settings:
    """Return the settings with one worker's portion of memory and disk."""

    def portion(size: int) -> int:
        return math.ceil(size / count) if size > 0 else size

    return msgspec.structs.replace(
        settings,
        memory_bytes=portion(memory_budget.limit_bytes_of(settings.memory_bytes) or memory_budget.UNBOUNDED),
        log_bytes_max=portion(settings.log_bytes_max),
        archive_cache_bytes=portion(settings.archive_cache_bytes),
        archive_lag_bytes_max=portion(settings.archive_lag_bytes_max),
        # No other store could take a partition over sooner.
        lease_ttl_seconds=max(settings.lease_ttl_seconds, LEASE_TTL_S),
    )


def _settings_of(settings: Settings, number: int) -> Settings:
    """Return a worker's settings.

    The first worker has the name of a single process, and so takes its data over.
    """
    if number == 1:
        return settings
    host, port = split_address(settings.telemetry) if settings.telemetry else ("", 0)
    return msgspec.structs.replace(
        settings,
        node_id=store_name(settings.node_id, number),
        telemetry=join_address(host, port + number - 1) if port else settings.telemetry,
        grpc="",
    )


def _mark_restored(data_dir: Path, count: int) -> None:
    """Give all stores the empty file by which an operator says that the directory was put back."""
    if is_put_back(data_dir):
        for number in range(2, count + 1):
            if (folder := store_folder(data_dir, number)).is_dir():
                (folder / histories.NAME).write_bytes(b"")


async def _spread(address: str) -> None:
    """Assign equally many partitions to each store. The partitions move while the server serves."""
    gateway = PeerClient(address, rng=new_random(), software="tallymark-dev")
    try:
        await gateway.call(ClusterRebalance(), ClusterChange, timeout_s=_CALL_S)
    finally:
        await gateway.close()


async def _stop(workers: list[Worker]) -> None:
    await asyncio.gather(*(worker.drain() for worker in workers))
    await asyncio.gather(*(worker.end() for worker in workers))
