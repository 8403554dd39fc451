"""One start of a server with `backup_url`, and its volume. The roles start and stop as in `dev.running`."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import random
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec

from tallymark_framing.local_connections import reachable_locally
from tallymark_ingest import server as ingest
from tallymark_node.backup.continuous import questions, start
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_history import cluster_in
from tallymark_node.backup.continuous.service import ContinuousBackup
from tallymark_node.config import Settings
from tallymark_protocol.errors import InvalidRequestError, TallymarkError
from tallymark_query import service as query
from tallymark_runtime.auth.access import Guard
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.coordinator.state import CoordinatorState, Image
from tallymark_runtime.disk import Disk, DiskError, MemoryDisk
from tallymark_runtime.system.tasks import stop_tasks

from ..calls.roles import PORT, ServedStore
from ..world.clock import SimClock
from ..world.disk import Gate, SimDisk
from ..world.loop import MILLISECOND, SECOND
from ..world.threads import ThreadedLoop
from .bucket import CLOCK_ERROR_NS, Bucket, Line

SECRET = "the secret of the simulated cluster"
GATEWAY_PORT, _QUERY_PORT = PORT + 1, PORT + 2
_NODE_ID = "node"


class Volume:
    """A data directory.

    Attributes:
        disk: the store's folder.
        image: the coordinator's file.
        told: the changes that servers on this volume have confirmed to callers, or must have restored.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.disk = MemoryDisk()
        self.image: Image | None = None
        self.told: set[Any] = set()

    def snapshot(self, rng: random.Random) -> Volume:
        """Return a copy that has what a loss of power would leave."""
        made = Volume()
        made.disk, made.image, made.told = copy.deepcopy(self.disk), self.image, set(self.told)
        made.disk.crash(rng)
        return made


class Variables(NamedTuple):
    """The operator's settings for a start."""

    waits: bool = False
    replaces: str = ""
    secret: str = SECRET
    has_mistake: bool = False  # which only the running roles find, as one in a definitions file
    recovery_s: float = 0  # between the claim and the start of the store


class Directory:
    """A volume as a `start.Directory`."""

    def __init__(self, volume: Volume, gate: Gate, on_set_aside: Callable[[], None] = lambda: None) -> None:
        self._on_set_aside = on_set_aside
        self.is_restoring = self.has_set_aside = False
        self._volume = volume
        self._gate = gate

    def has_data(self) -> bool:
        return cluster_in(self.image()) is not None or bool(self._volume.disk.at("wal").list())

    def image(self) -> Image | None:
        return self._volume.image

    def store(self) -> SimDisk:
        return SimDisk(self._volume.disk, self._gate)

    def begin_restore(self) -> SimDisk:
        self.is_restoring = True
        self._work = MemoryDisk()
        return SimDisk(self._work, self._gate)

    def scratch(self) -> contextlib.AbstractContextManager[SimDisk]:
        return contextlib.nullcontext(SimDisk(MemoryDisk(), self._gate))

    def publish(self, image: Image) -> None:
        assert not self.has_data(), "BUCKET-4: a restore overwrites data that wasn't set aside"
        self._gate.pass_change()
        self._volume.disk = self._work
        self._volume.image = image

    async def set_aside(self, *_: Any) -> None:
        self._gate.pass_change()
        self.has_set_aside = True
        self._on_set_aside()
        self._volume.clear()

    def discard_aside(self) -> None:
        self._gate.pass_change()


class _Coordinator(MemoryCoordinator):
    """The embedded coordinator, with its state on a server's volume."""

    is_in_process = True

    def __init__(self, server: Server) -> None:
        super().__init__(server.clock)
        self._server = server
        if server.volume.image is not None:
            self._start(CoordinatorState.restart(server.volume.image))
        server.volume.image = self.image()

    async def _persist(self, image: Image) -> None:
        await asyncio.sleep(self._server.sync_delay_ns() / SECOND)
        self._server.volume.image = image
        await asyncio.sleep(self._server.sync_delay_ns() / SECOND)


class Server(ServedStore):
    """A process with a store, a query node, a gateway and their backup. It has one life.

    Attributes:
        threads: its loop, also after its end.
        has_stopped: whether it has stopped without an error.
        thawed_ns: when it was last frozen.
    """

    loop_type = ThreadedLoop
    backup: ContinuousBackup

    def __init__(self, run: Any, host: str, bucket: Bucket, volume: Volume, variables: Variables) -> None:
        rng = run.new_rng()
        super().__init__(
            host,
            run.world,
            run.network,
            None,
            rng,
            run.trace,
            config=run.store_config,
            clock=SimClock(run.world, offset_ns=rng.randint(-CLOCK_ERROR_NS, CLOCK_ERROR_NS)),
            on_turn=lambda *_: None,
            on_recovered=lambda *_: None,
            on_defect=run.found,
        )
        self.config = msgspec.structs.replace(self.config, node_id=_NODE_ID)
        self.run, self.wires, self.volume, self.variables = run, run.wires, volume, variables
        self.sync_ns = (100_000, rng.choice((400_000, 10 * MILLISECOND)))
        self.line = Line(bucket, self, run.new_rng(), rng.choice((2, 30)) * MILLISECOND)
        self.address = f"{host}:{GATEWAY_PORT}"
        self.has_stopped = False
        self.thawed_ns = -(10**18)
        self.on_serving = self.on_stopped = lambda _: None
        self.start()
        self.threads = self.loop
        self.directory = Directory(volume, self.gate, lambda: run.laws.on_set_aside(self))
        self._local = contextlib.ExitStack()
        self._local.enter_context(reachable_locally(self.loop))

    @property
    def named_writer(self) -> str:
        """The value for `backup_replaces` that its last message gives; "" if no message gives any."""
        return ["", *re.findall(r"TALLYMARK_BACKUP_REPLACES=([\w-]+)", " ".join(self.reports))][-1]

    def stop(self) -> None:
        if self.is_serving:
            self._trace(self.name, "is told to stop")
            self.is_stopping = True
            self.loop.post(self.backup.ending.set)

    def thaw(self) -> None:
        if self.is_frozen:
            self.thawed_ns = self._world.now_ns
        super().thaw()

    def _failed(self, what: str, error: BaseException | None) -> None:
        if what != "a task failed" or not isinstance(error, OSError):  # the task's owner handles that error
            super()._failed(what, error)

    async def _main(self, _: object) -> None:
        try:
            async with contextlib.AsyncExitStack() as stack:
                await self._start_roles(stack)
                self.is_serving = True
                self._trace(self.name, "serves")
                self.on_serving(self)
                await self.backup.ending.wait()
                if not self.is_stopping:
                    self.is_stopping = True
                    self.run.laws.on_given_up(self)
        except (TallymarkError, DiskError, OSError) as error:
            self._report(f"error: {error}")
        else:
            self.has_stopped = True
            self.on_stopped(self)
        self._world.after(0, lambda: self.crash("it has ended", is_power_lost=False))

    def crash(self, why: str, *, is_power_lost: bool) -> None:
        self.disk = self.volume.disk
        super().crash(why, is_power_lost=is_power_lost)
        self._local.close()

    async def _start_roles(self, stack: contextlib.AsyncExitStack) -> None:
        rng, clock, (waits, replaces, secret, _, recovery_s) = self._rng, self.clock, self.variables
        protection = SimpleNamespace(secrets=lambda: [secret])
        starting = start.Start(
            Chain(self.line, asyncio.to_thread),
            self.directory,
            start.Options(waits, replaces, protection.secrets, self.config.wal.segment_bytes),
            rng=rng,
            offload=self._on_disk,
            report=self._report,
            dry_run=self._dry_run,
        )
        stack.push_async_callback(stop_tasks, asyncio.create_task(self._answer(starting)))
        writer = await starting.run()
        await asyncio.sleep(recovery_s)
        self.disk = self.volume.disk
        backup = self.backup = ContinuousBackup(writer, self._on_disk, clock=clock, rng=rng)
        coordinator = _Coordinator(self)
        stack.push_async_callback(coordinator.close)
        await self._serve(msgspec.structs.replace(self._ports(coordinator), hosts_coordinator=True))
        stack.push_async_callback(self._service.close)
        settings = Settings(
            node_id=_NODE_ID, backup_wait=waits, backup_interval_s=self.run.interval_s, backup_keep_days=1
        )
        await stack.enter_async_context(backup.copying(settings, self.node.log_feed, coordinator, protection))
        guard = Guard(backup=backup.port)
        common = {"node_id": _NODE_ID, "partition_count": self.config.partition_count}
        config = query.QueryConfig(**common, listen=f"{self.name}:{_QUERY_PORT}")
        queries = await query.serve(config, coordinator, clock, rng, guard)
        stack.push_async_callback(queries.close)
        config = ingest.ServerConfig(**common, listen=self.address, query=[queries.address])
        stack.push_async_callback((await ingest.serve(config, coordinator, clock, rng, guard)).close)
        stack.callback(backup.copier.begin_stop)
        self._apply_definitions()

    def _apply_definitions(self) -> None:
        if self.variables.has_mistake:
            raise InvalidRequestError("the definitions file has a mistake")

    async def _dry_run(self, copy: Disk, _: Image | None) -> None:
        """Stand in for a start on the copy, which changes it."""
        for name in copy.at("wal").list():
            with contextlib.closing(copy.at("wal").open(name)) as file:
                file.write_sync(0, [b"tried"])
        await asyncio.sleep(self._rng.random() / 2)
        self._apply_definitions()

    async def _answer(self, starting: start.Start) -> None:
        answerer = questions.Answerer(Chain(self.line, asyncio.to_thread), lambda: starting.writer)
        while True:
            await asyncio.sleep(questions.ASK_S)
            await answerer.look()

    async def _on_disk(self, call: Any, *args: Any, **options: Any) -> Any:
        def slowly() -> Any:
            self.threads.block(lambda wake: self._world.after(self.sync_delay_ns(), wake, None))
            return call(*args, **options)

        return await asyncio.to_thread(slowly)
