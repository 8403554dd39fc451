"""The store process: a `StoreNode` behind real sockets.

The socket is bound first, because its address is announced to other stores. Until the store is ready, it
accepts only messages from other stores and calls to the coordinator, if this process hosts it.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import logging
import os
import random
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_framing.identity import identity_of
from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_protocol.messages import (
    Call,
    CoordinatorCall,
    FrameType,
    Message,
    StoreRealtime,
    StoreRealtimeEach,
)
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.cluster.catalog import NodeCatalog
from tallymark_runtime.cluster.move_switch import STAYING, Moving
from tallymark_runtime.coordinator import Coordinator, CoordinatorService
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.disk import Disk
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase, ServerConnection, welcome_of
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import machine_memory
from tallymark_runtime.system.memory_guard import GUARD
from tallymark_runtime.system.process import set_crowded
from tallymark_runtime.system.tasks import started
from tallymark_store.config import StoreConfig
from tallymark_store.dedicated_threads import DedicatedThreads
from tallymark_store.engine.ports import Ports
from tallymark_store.node import StoreNode
from tallymark_store.replication.links import Peers
from tallymark_store.wal import WalThreads

__all__ = ["StoreConfig", "StoreService", "serve"]

_log = logging.getLogger(__name__)

EXTRA_THREADS: Final = 4  # threads for blocking disk operations, in addition to one per processor
RECOVERY_THREADS_MAX: Final = 8  # startup threads, at most one per processor; each loads one partition

_APPENDS = frozenset({int(FrameType.APPEND), int(FrameType.APPEND_TAKES), int(FrameType.APPEND_LOOK_UPS)})


class StoreService(HandlerBase):
    """A running store with its listening socket. `serve` creates it.

    Attributes:
        address: "host:port" by which others reach it.
        node: the store itself.
        peers: the links to other stores.
        failed: set when the process must end, because its log cannot be trusted any more.
    """

    def __init__(
        self,
        config: StoreConfig,
        disk: Disk,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        report: Callable[[str], None],
        hosted: CoordinatorService | RemoteCoordinator | None,
        lease_coordinator: Callable[[], Coordinator] | None,
        guard: Guard,
        moving: Moving,
        secrets: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self.address = ""
        self._config = config
        self._hosted = hosted
        self._server = FrameServer(self, welcome_of(config.node_id, "store", clock), guard=guard)
        self._nodes = NodeCatalog(coordinator)
        self._gateways: dict[ServerConnection, None] = {}  # the connections that have sent appends, in order
        self._is_paused = False
        self.peers = Peers(config.node_id, lambda node_id: self._nodes.address("store", node_id), rng)
        self._threads = DedicatedThreads((os.cpu_count() or 1) + EXTRA_THREADS, "store")
        ports = Ports(
            disk=disk,
            coordinator=coordinator,
            clock=clock,
            rng=rng,
            transport=self.peers,
            report=report,
            pause_reading=self._pause_reading,
            lease_coordinator=lease_coordinator,
            mark=identity_of(asyncio.get_running_loop()).mark,
            recovery_threads=min(os.cpu_count() or 1, RECOVERY_THREADS_MAX),
            hosts_coordinator=hosted is not None,
            # A store that hosts the coordinator has no peers that expect its heartbeats, so its event loop
            # may block on small syncs.
            threads=functools.partial(WalThreads, syncs_small=hosted is not None),
            offload=self._threads,
            machine_memory=machine_memory,
            on_spilling_behind=GUARD.set_spilling_behind,
            on_crowded=set_crowded,
            moving=moving,
            secrets=secrets,
        )
        self.node = StoreNode(config, ports)
        self.failed = self.node.failed

    # ------------------------------------------------------------ start and stop

    async def start(self) -> None:
        """Listen, then start the node."""
        if self._config.archive:
            # The import is slow, so it is done before the store listens.
            importlib.import_module("tallymark_store.archive.archiver")
        bound = await self._server.start(self._config.listen)
        self.address = self._config.advertise or bound
        await self._nodes.start()
        await self.node.start(self.address)

    async def close(self) -> None:
        """Hand the leaderships over, take checkpoints, finish the running requests, sync the log, and stop.

        Call it once.
        """
        await self.node.hand_over()
        await self.node.take_last_checkpoints()
        await self._server.close()
        await self.node.close()
        self._threads.close()
        await self.peers.close()
        await self._nodes.close()

    def _pause_reading(self, paused: bool) -> None:
        """Pause or resume reading from the gateways.

        Other stores are never paused, because the backlog can't shrink without their acknowledgements.
        """
        self._is_paused = paused
        for connection in self._gateways:
            if paused:
                connection.pause()
            else:
                connection.resume()

    # ------------------------------------------------------------ requests

    def on_frames(self, connection: ServerConnection, frames: list[Frame]) -> None:
        """Handle a gateway's append frames."""
        if connection not in self._gateways:
            self._gateways[connection] = None
            if self._is_paused:
                connection.pause()
        parts = None if self.failed.is_set() else self.node.parts
        if parts is not None:
            # A gateway in this process calls the store directly from now on, without frames.
            connection.take_append = parts.store.appends.append
        for frame in frames:
            if frame.type not in _APPENDS:
                connection.respond_error(
                    frame.request_id,
                    UnavailableError("a store accepts only appends: send chunks to a gateway"),
                )
            elif parts is None:
                connection.respond_error(frame.request_id, UnavailableError("the store is not ready"))
            else:
                parts.store.appends.on_append(connection, frame)

    def on_replicate(self, connection: ServerConnection, frame: Frame) -> None:
        """Handle a bundle of replication messages from another store."""
        try:
            self.node.on_bundle("", frame.body)
        except RemoteProtocolError as error:
            _log.warning(
                "closed a store's connection: %s", error.message, extra={"peer": connection.peer_name()}
            )
            connection.abort_transport()

    def on_disconnect(self, connection: ServerConnection) -> None:
        """Forget the connection."""
        self._gateways.pop(connection, None)

    def answer_now(self, call: Call) -> Message | None:
        """Answer a read of running totals if that needs no waiting; otherwise return None."""
        parts = self.node.parts
        if parts is None:
            return None
        if type(call) is StoreRealtime:
            return parts.calls.reads.answer_now(call)
        return parts.calls.reads.answer_each_now(call) if type(call) is StoreRealtimeEach else None

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Answer reads, status, and calls to the coordinator if this process hosts it."""
        if isinstance(call, CoordinatorCall):
            if self._hosted is None:
                raise UnavailableError("this store hosts no coordinator", retriable=False)
            return await self._hosted.on_call(call)
        answer = await self.node.call(call, connection)
        return await super().on_call(connection, call) if answer is None else answer


async def serve(
    config: StoreConfig,
    disk: Disk,
    coordinator: Coordinator,
    clock: Clock,
    rng: random.Random,
    *,
    report: Callable[[str], None],
    hosted: CoordinatorService | RemoteCoordinator | None = None,
    lease_coordinator: Callable[[], Coordinator] | None = None,
    guard: Guard = OPEN,
    moving: Moving = STAYING,
    secrets: Callable[[], Sequence[str]] = tuple,
) -> StoreService:
    """Start a store. The caller closes it.

    Args:
        config: settings.
        disk: the store's folder.
        coordinator: the cluster's coordinator.
        clock: supplies append times and deadlines.
        rng: generates ids and salts.
        report: shows the operator a message, such as a warning or progress.
        hosted: answers calls to the coordinator, where this process or its parent hosts it.
        lease_coordinator: opens a separate connection on which a thread renews the lease. With None the event
            loop renews it.
        guard: authenticates and authorizes callers.
        moving: says when the cluster is closed for a move.
        secrets: returns the cluster secrets, for the store's copy of the coordinator's records.

    Raises:
        OSError: the address cannot be listened on.
        DiskError: the data directory cannot be used.
        UnavailableError: another store has this node's name, or its data cannot be used.
    """
    return await started(
        StoreService(
            config, disk, coordinator, clock, rng, report, hosted, lease_coordinator, guard, moving, secrets
        )
    )
