"""The processes behind and in front of the SDK's calls, each over its lives: stores, gateways, query nodes,
callers.

All of them run the production code, and talk over `wires`. Stores exchange their bundles by the network's
datagrams, as in the other profile.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any
from unittest import mock

import msgspec

from tallymark import AsyncClient
from tallymark import client as sdk
from tallymark.connections.gateways import Gateways
from tallymark.tracking.tracker import TrackOptions
from tallymark_ingest import server as ingest
from tallymark_protocol.errors import TallymarkError
from tallymark_query import service as query
from tallymark_runtime.auth.access import OPEN
from tallymark_store import service as store
from tallymark_store.engine.ports import Ports
from tallymark_store.node import StoreNode

from ..world.clock import SimClock
from ..world.coordination import Etcd, SimCoordinator
from ..world.loop import Crash, World
from ..world.process import Process
from ..world.trace import Trace
from ..world.wires import WiredLoop, Wires

PORT = 7001
Report = Callable[[str, BaseException | None], None]


class ServedStore(Process):
    """A store behind its frame server."""

    loop_type = WiredLoop
    wires: Wires  # set by the owner

    _service: store.StoreService

    async def _serve(self, ports: Ports) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, WiredLoop), "a store's loop has wires"
        self.wires.plug_in(self.name, loop)

        def simulated(*, pause_reading: Callable[[bool], None], **_: Any) -> Ports:
            return msgspec.structs.replace(ports, pause_reading=pause_reading)

        with mock.patch.object(store, "Ports", simulated):
            service = store.StoreService(
                msgspec.structs.replace(self.config, listen=f"{self.name}:{PORT}"),
                ports.disk,
                ports.coordinator,
                ports.clock,
                ports.rng,
                ports.report,
                None,
                None,
                OPEN,
                ports.moving,
            )
        self._service = service
        self.node = service.node
        await service.start()

    async def _end(self, node: StoreNode) -> None:
        await self._service.close()

    def crash(self, why: str, *, is_power_lost: bool) -> None:
        """End the life at once, with its connections."""
        loop = self.loop
        super().crash(why, is_power_lost=is_power_lost)
        if isinstance(loop, WiredLoop) and loop.plug is not None:
            loop.plug.pull(is_power_lost=is_power_lost)


class Role:
    """A process without a disk.

    Attributes:
        name: its name in the network.
        life: the number of its starts.
        loop: the present life's; None while the process is down.
        is_serving: whether `_serve` has returned in this life.
    """

    def __init__(
        self,
        name: str,
        world: World,
        wires: Wires,
        etcd: Etcd,
        rng: random.Random,
        trace: Trace,
        on_defect: Report,
        *,
        partition_count: int,
    ) -> None:
        self.name = name
        self.life = 0
        self.loop: WiredLoop | None = None
        self.is_serving = False
        self.partition_count = partition_count
        self._world = world
        self._wires = wires
        self._etcd = etcd
        self._rng = rng
        self._trace = trace
        self._on_defect = on_defect
        self._clock = SimClock(
            world,
            drift_ppm=rng.choice((0, 0, rng.randint(-20_000, 20_000))),
            offset_ns=rng.randint(-300, 300) * 1_000_000,
        )

    def __repr__(self) -> str:
        return self.name

    def start(self) -> None:
        """Start a life, unless the process lives."""
        if self.loop is not None:
            return
        self.life += 1
        self.is_serving = False
        self._trace(self.name, "starts its life %d", self.life)
        self.loop = loop = WiredLoop(
            self._world,
            f"{self.name}.{self.life}",
            monotonic_ns=self._clock.monotonic_ns,
            due_ns=self._clock.due_ns,
            on_error=self._failed,
        )
        self._wires.plug_in(self.name, loop)
        loop.create_task(self._main(SimCoordinator(self._etcd, self.name, loop)))

    async def _main(self, coordinator: SimCoordinator) -> None:
        while True:
            try:
                await self._serve(coordinator, random.Random(self._rng.getrandbits(64)))
                break
            except TallymarkError as error:
                self._trace(self.name, "cannot start: %s", error)
                await asyncio.sleep(0.1)
        self.is_serving = True
        self._trace(self.name, "serves")

    async def _serve(self, coordinator: SimCoordinator, rng: random.Random) -> None:
        """Start what the process is for."""
        raise NotImplementedError

    def kill(self) -> None:
        """End the life at once."""
        loop, self.loop = self.loop, None
        if loop is not None:
            self._trace(self.name, "is killed")
            self.is_serving = False
            loop.kill()
            loop.plug.pull(is_power_lost=False)
            self._world.graveyard.append(dict(vars(self)))

    def freeze(self) -> None:
        """Let nothing of the process run."""
        if self.loop is not None and not self.loop.is_frozen:
            self._trace(self.name, "freezes")
            self.loop.freeze()

    def thaw(self) -> None:
        """Let the process run on."""
        if self.loop is not None and self.loop.is_frozen:
            self._trace(self.name, "goes on")
            self.loop.thaw()

    def _failed(self, what: str, error: BaseException | None) -> None:
        if not isinstance(error, Crash):
            self._on_defect(f"{self.name}: {what}", error)


class Gateway(Role):
    """A gateway. Its owner sets `query`: the query nodes that it tells clients of."""

    query: list[str]
    erasures_kept = 500
    server: ingest.GatewayServer

    async def _serve(self, coordinator: SimCoordinator, rng: random.Random) -> None:
        config = ingest.ServerConfig(
            node_id=self.name,
            partition_count=self.partition_count,
            listen=f"{self.name}:{PORT}",
            query=self.query,
            erasures_kept=self.erasures_kept,
        )
        self.server = await ingest.serve(config, coordinator, self._clock, rng)


class QueryNode(Role):
    """A query node."""

    service: query.QueryService

    async def _serve(self, coordinator: SimCoordinator, rng: random.Random) -> None:
        config = query.QueryConfig(
            node_id=self.name, partition_count=self.partition_count, listen=f"{self.name}:{PORT}"
        )
        self.service = await query.serve(config, coordinator, self._clock, rng)


class Caller(Role):
    """An application with a client of the SDK. Its owner sets `gateways` and `errands`.

    Attributes:
        gateways: the addresses that it is given.
        errands: what it has begun in this life.
    """

    gateways: list[str]
    client: AsyncClient
    errands: list[Any]

    async def _serve(self, coordinator: SimCoordinator, rng: random.Random) -> None:
        self.client = AsyncClient(self.gateways, key="", tls=False, _rng=rng)
        self.client._track_options = TrackOptions(wall_ns=self._clock.now_ns)
        await self.client.connect()

    @property
    def has_promised(self) -> bool:
        """Whether the client still has to store or take back what it has told its caller without an
        answer.
        """
        tracker, refused = self.client._tracker, self.client._unanswered._refused
        return bool(tracker and tracker.finished < tracker.appended) or any(
            not one.is_needed for one in refused
        )


def simulated_clocks() -> Any:
    """Return a context in which clients take the time from their loops, not from the machine."""

    def gateways(*args: Any, **options: Any) -> Gateways:
        loop = asyncio.get_running_loop()
        return Gateways(*args, clock_ns=lambda: round(loop.time() * 1e9), **options)

    return mock.patch.object(sdk, "Gateways", gateways)
