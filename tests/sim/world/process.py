"""One store as a process that lives, dies and starts again: the real node between simulated ports.

A process's disk, name and clock rate survive its death. Everything else belongs to one life: the loop, the
gate before the disk, the connection to the coordinator, the `StoreNode`.
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final

import msgspec

from tallymark_protocol.errors import ErrorCode, RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.move_switch import FencedCoordinator, MoveCatalog
from tallymark_runtime.disk import BytesLike, DiskError, MemoryDisk
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_store.config import StoreConfig
from tallymark_store.engine.histories import Histories
from tallymark_store.engine.ports import Ports
from tallymark_store.engine.store import Store
from tallymark_store.fold.rules import BeginHistory
from tallymark_store.node import StoreNode
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import Position
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.pages import Loadable

from .clock import SimClock
from .coordination import Etcd, SimCoordinator
from .disk import Gate, SimDisk, SimWalThreads
from .loop import MILLISECOND, Crash, ProcessLoop, World
from .network import Network
from .remote_storage import SimTarget
from .trace import Trace

_SLOW: Final = (
    "tallymark_store.archive.",
    "tallymark_store.corrections.recounts",
    "tallymark_store.corrections.work",
    "tallymark_store.fold.",
    "tallymark_store.queries.reads",
    "tallymark_store.queries.stepped_reads",
    "tallymark_store.wal.pages",
)  # the modules whose work takes long


class ChanceHistories(Histories):
    """Begins a new history with most leaderships."""

    def __init__(self, *args: Any, chance: random.Random, **options: Any) -> None:
        super().__init__(*args, **options)
        self._chance = chance

    def next(self, partition: Partition, *, now_ns: int, **_: Any) -> BeginHistory | None:
        if self._chance.random() < 0.3:
            return None
        return BeginHistory(self._chance.getrandbits(63) | 1, now_ns, partition.epoch)


class Process:
    """A store's process.

    A subclass may serve it differently: `_serve` and `_end` are its beginning and its end.

    Attributes:
        name: its node id, and its name in the network.
        disk: the disk, which survives the process.
        life: the number of its starts.
        node: the present life's node; None while the process is down.
        is_serving: whether `start` has returned in this life.
        durable_ends: by partition the end of the log after the last synced group.
        is_tainted: whether bits on its disk were damaged or lost since it was last seen undamaged.
        recorded_end: the end up to which the log's own groups call it durable; bad bytes below are damage.
    """

    loop_type: type[ProcessLoop] = ProcessLoop

    def __init__(
        self,
        name: str,
        world: World,
        network: Network,
        etcd: Etcd,
        rng: random.Random,
        trace: Trace,
        *,
        config: StoreConfig,
        clock: SimClock,
        on_turn: Callable[[Process, Store | None], None],
        on_recovered: Callable[[Process, Any], None],
        on_defect: Callable[[str, BaseException | None], None],
        archive_rng: random.Random | None = None,
        remote: MemoryTarget | None = None,
    ) -> None:
        self.name = name
        self.disk = MemoryDisk()
        self.clock = clock
        self.config = msgspec.structs.replace(config, node_id=name)
        self.peers: dict[str, Process] = {}
        self.life = 0
        self.node: StoreNode | None = None
        self.loop: ProcessLoop | None = None
        self.coordinator: SimCoordinator | None = None
        self.gate = Gate()
        self.is_serving = False
        self.is_stopping = False
        self.is_tainted = False
        self.rotten_segments: set[str] = set()  # the paths of the log's files in which a bit was flipped
        self.wiped = 0  # how often its disk was lost
        self.recorded_end = Position(0, 0)  # the durable end by the last group on disk
        self.ended = False  # whether the process has ended by itself, and must be restarted
        self.durable_ends: dict[int, int] = {}
        # By partition, while a truncation isn't synced: its group, and the log's end that it has left.
        self._truncations: dict[int, tuple[int, int]] = {}
        self._buried: list[Partition] = []  # the partitions of the last life
        self._copies_begin: dict[
            int, int
        ] = {}  # by partition: the log's group in which the present copy began
        self.lost_ends: dict[int, int] = {}  # `durable_ends` of a lost or rotted disk ...
        self.lost_ns = 0  # ... and the time of the loss
        self.sync_ns = (100_000, 400_000)
        self.slow_syncs = 0.0
        self.reports: list[str] = []
        # Counts of all ended lives.
        self.recycled_bytes = 0  # dropped bytes of the log
        self.installed = 0  # installed snapshots
        self.bundles = 0  # sent to other stores
        self.archived = 0  # archived events
        self.merges = 0  # merges of archived files
        self.spilled = 0  # units of cells, and alert records, that left memory
        self.dropped = 0  # events dropped after their retention
        self.uploaded = 0  # archived bytes that were copied to remote storage
        self.remote = remote or MemoryTarget()  # the archive's remote storage, if the run has one
        self.failing_remote = 0.0  # the fraction of calls to remote storage that fail
        self.remote_rng = random.Random(0)  # draws the failing calls
        # Draws the leaderships that begin a new history; None: none does.
        self.history_rng: random.Random | None = None
        self.on_name: Callable[[Process, str, str], object] = lambda *_: None  # as in `Gate`
        self.slow_modules = _SLOW
        self.follows_moves = False  # whether the store closes for the switch of a move
        self.machine_bytes = 0  # the size of its machine's memory; 0: unknown
        self._archive_rng = archive_rng
        self._page_checks = 0
        self._verifying: asyncio.Task[None] | None = None
        self._world = world
        self._network = network
        self._etcd = etcd
        self._rng = rng
        self._trace = trace
        self._on_turn = on_turn
        self._on_recovered = on_recovered
        self._on_defect = on_defect

    def __repr__(self) -> str:
        return self.name

    @property
    def is_up(self) -> bool:
        """Whether the process runs or is frozen."""
        return self.loop is not None

    @property
    def is_frozen(self) -> bool:
        return self.loop is not None and self.loop.is_frozen

    @property
    def store(self) -> Store | None:
        """The driver of the present life, while it runs and its log is undamaged."""
        node = self.node
        if node is None or not self.is_serving or node.failed.is_set():
            return None
        return None if node.parts is None else node.parts.store

    # ------------------------------------------------------------ life

    def start(self) -> None:
        """Start a life."""
        assert self.loop is None
        self.free_partitions()
        self.life += 1
        self.is_serving = self.is_stopping = self.ended = False
        self._trace(self.name, "starts its life %d", self.life)
        self.gate = gate = Gate()
        gate.on_crash = lambda: self.crash("in the middle of a change on its disk", is_power_lost=True)
        gate.on_name = lambda *names: gate.is_open and self.on_name(self, *names)
        self.loop = loop = self.loop_type(
            self._world,
            f"{self.name}.{self.life}",
            monotonic_ns=self.clock.monotonic_ns,
            due_ns=self.clock.due_ns,
            on_error=self._failed,
            after_turn=self._after_turn,
        )
        self.coordinator = SimCoordinator(self._etcd, self.name, loop)
        loop.create_task(self._main(self.coordinator))

    def free_partitions(self) -> None:
        """Free the address space of the ended lives."""
        for partition in self._buried:
            del partition.fold, partition.judged
        self._buried = []

    async def _main(self, coordinator: SimCoordinator) -> None:
        try:
            ports = self._ports(coordinator)
            if self.follows_moves:
                moving = MoveCatalog(coordinator)
                await moving.start()
                ports = msgspec.structs.replace(
                    ports, coordinator=FencedCoordinator(coordinator), moving=moving
                )
            await self._serve(ports)
        except (TallymarkError, DiskError) as error:
            self._trace(self.name, "cannot start: %s", error)
            self.ended = True
            return
        self.is_serving = True
        self._trace(self.name, "serves")

    async def _serve(self, ports: Ports) -> None:
        """Start the node, and set `node` before that."""
        self.node = StoreNode(self.config, ports)
        await self.node.start(f"{self.name}:1")

    async def _end(self, node: StoreNode) -> None:
        """End the node gracefully."""
        await node.hand_over()
        await node.take_last_checkpoints()
        await node.close()

    def _ports(self, coordinator: SimCoordinator) -> Ports:
        gate = self.gate
        histories = Histories
        if self.history_rng is not None:
            histories = functools.partial(ChanceHistories, chance=self.history_rng)
        return Ports(
            disk=SimDisk(self.disk, self.gate),
            coordinator=coordinator,
            clock=self.clock,
            rng=random.Random(self._rng.getrandbits(64)),
            transport=self,
            report=self._report,
            threads=self._threads,
            offload=self._offload,
            dedicated_offload=self._offload,
            check_pages=self._check_pages,
            open_remote=lambda _: SimTarget(self.remote, gate, self.remote_rng, self.failing_remote),
            histories=histories,
            machine_memory=lambda: (0, self.machine_bytes),
        )

    def _threads(self, wal: Any, **callbacks: Any) -> SimWalThreads:
        # Recovery has synced and marked the whole log.
        self._on_recovered(self, wal)
        ends = {number: index.log_end for number, index in wal.partitions.items()}
        for number, end in self.durable_ends.items():
            index = wal.partitions.get(number)
            is_damaged = wal.unproven if index is None else index.damaged
            if is_damaged and ends.get(number, 0) < end:  # the copy has acknowledged more than is left of it
                self.lost_ends[number] = max(end, self.lost_ends.get(number, 0))
                self.lost_ns = self._world.now_ns
        self.durable_ends = ends
        self._copies_begin, self._truncations = {}, {}
        self._watch_truncations(wal)
        return SimWalThreads(wal, process=self, **callbacks)

    def _watch_truncations(self, wal: Any) -> None:
        def truncate(number: int, new_end: int, **options: int) -> None:
            type(wal).truncate(wal, number, new_end, **options)
            end = min(new_end, self._truncations.get(number, (0, new_end))[1])
            self._truncations[number] = wal.partitions[number].cut_group, end
            self._trace(self.name, "truncates partition %d to %d", number, new_end)

        wal.truncate = truncate

    def kept_end(self, number: int, end: int) -> int:
        """Return a durable end without the records that were truncated since: others have their offsets."""
        return min(end, self._truncations.get(number, (0, end))[1])

    def _report(self, sentence: str) -> None:
        self.reports.append(sentence)
        self._trace(self.name, "reports: %s", sentence)

    def crash(self, why: str, *, is_power_lost: bool) -> None:
        """End the life at once. If power is lost, too, each unsynced write is lost, torn or kept."""
        if self.loop is None:
            return
        self._trace(self.name, "dies%s: %s", " with its machine" if is_power_lost else "", why)
        self.loop.kill()
        self.loop = None
        self.gate.is_open = False
        self._world.graveyard.append((self.node, self.coordinator))
        parts = None if self.node is None else self.node.parts
        if parts is not None:
            self.recycled_bytes += parts.checkpointer.recycled_bytes
            self.installed += parts.snapshots.installed
            if parts.archiver is not None:
                self.archived += parts.archiver.counters.events_archived
                self.merges += parts.archiver.counters.merges
                self.dropped += parts.archiver.counters.events_dropped
                if parts.archiver.uploader is not None:
                    self.uploaded += parts.archiver.uploader.sent_bytes
            self.spilled += parts.spilling.spilled_groups + parts.spilling.spilled_alerts
            # Partitions reserve much address space, which a run with many lives would use up. They go with
            # the next life: the call in which the process dies may still look at them on its way out.
            self._buried += parts.store.partitions.values()
        self.node = self.coordinator = None
        self.is_serving = False
        if is_power_lost:
            self.disk.crash(self._rng, lose_all=self._rng.random() < 0.3)
        else:
            self.disk._memory.locks.clear()

    def stop(self) -> None:
        """End the life gracefully."""
        if self.loop is None or self.node is None or self.is_stopping or not self.is_serving:
            return
        self.is_stopping = True
        self._trace(self.name, "is told to stop")
        loop, node = self.loop, self.node

        async def close() -> None:
            try:
                await self._end(node)
            except (TallymarkError, DiskError) as error:
                self._trace(self.name, "has stopped with an error: %s", error)
            else:
                self._trace(self.name, "has stopped")
            self.ended = True  # a process ends with its main coroutine, also after an error

        loop.post(lambda: loop.create_task(close()))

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

    def _after_turn(self) -> None:
        store, node = self.store, self.node
        # A failed node has no store. Most turns end with a store, and need no second check.
        if store is None and not self.ended and node is not None and node.failed.is_set():
            self._trace(self.name, "has failed by its own word")
            self.ended = True
        self._on_turn(self, store)

    def _failed(self, what: str, error: BaseException | None) -> None:
        if isinstance(error, Crash):
            return
        self._on_defect(f"{self.name}: {what}", error)

    # ------------------------------------------------------------ ports

    def later(self, delay_ns: int, call: Callable[..., object], *args: Any) -> None:
        """Let one of this life's threads call a function later."""
        loop = self.loop

        def due() -> None:
            if loop is not None and loop.is_alive:
                loop.post(call, *args)

        self._world.after(delay_ns, due)

    def sync_delay_ns(self) -> int:
        """Return how long the next sync takes."""
        low, high = self.sync_ns
        if self.slow_syncs and self._rng.random() < self.slow_syncs:
            return self._rng.randint(50 * MILLISECOND, 1_500 * MILLISECOND)
        return self._rng.randint(low, high)

    def begin_copy(self, number: int, group: int) -> None:
        """Note that a partition's new copy begins in a group of the log.

        Older groups say nothing about it.
        """
        self._copies_begin[number] = group
        self.durable_ends[number] = 0

    def durable(self, group: Any, recorded_end: Position) -> None:
        """Note that a group is on disk. The group has the end up to which the log was durable before it."""
        for number, end in group.log_ends.items():
            if group.number >= self._copies_begin.get(number, 0):
                self.durable_ends[number] = end
            if number in self._truncations and group.number >= self._truncations[number][0]:
                del self._truncations[number]
        self.recorded_end = recorded_end

    def checkpoint(self) -> object:
        """Have the node take a checkpoint now."""
        if self.loop is None or self.node is None or self.node.parts is None:
            return False
        loop, checkpointer = self.loop, self.node.parts.checkpointer

        async def take() -> None:
            try:
                await checkpointer.take()
            except TallymarkError as error:
                self._trace(self.name, "no checkpoint: %s", error)

        loop.post(lambda: loop.create_task(take()))
        return None

    def verify_files(self) -> None:
        """Have the node verify all its files now, unless it is still doing so."""
        if self._verifying is None or self._verifying.done() or self._verifying.get_loop() is not self.loop:
            self._verifying = self.loop.create_task(self.node.parts.verifier.verify_all())

    def _check_pages(self, pages: Loadable) -> None:
        """Find the pages of every second check not loaded."""
        if len(pages):
            self._page_checks += 1
            if self._page_checks % 2:
                raise WouldWaitError(pages.load)

    async def _offload(self, call: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Run a thread's work: of archive and totals after a delay, so that much happens in between; all else
        at once.
        """
        rng = self._archive_rng
        if rng is None or not call.__module__.startswith(self.slow_modules):
            return call(*args, **options)
        await asyncio.sleep(rng.choice((0.0, 0.002, 0.02, 0.1)))
        result = call(*args, **options)
        await asyncio.sleep(rng.choice((0.0, 0.001, 0.01)))
        return result

    def send(self, node_id: str, parts: Sequence[BytesLike]) -> bool:
        """Send a bundle, as the transport does."""
        if self.loop is None:
            return False
        target = self.peers.get(node_id)
        if target is None or target is self:
            return False
        data = b"".join(bytes(part) for part in parts)
        self.bundles += 1
        self._network.send(self.name, node_id, target.take_bundle, self.name, data)
        return True

    def take_bundle(self, sender: str, data: bytes) -> None:
        """Take a bundle from another node."""
        if self.loop is not None:
            self.loop.post(self._on_bundle, self.node, sender, data)

    def _on_bundle(self, node: StoreNode | None, sender: str, data: bytes) -> None:
        if node is None or node.parts is None:
            return
        try:
            node.on_bundle(sender, data)
        except RemoteProtocolError as error:
            self._on_defect(f"{self.name} does not understand {sender}", error)

    def take_append(self, connection: Any, frame: Frame) -> None:
        """Take a gateway's request."""
        if self.loop is None or not self.is_serving or self.is_stopping:
            refusal = UnavailableError("the store is not ready", code=ErrorCode.CLOSED)
            connection.respond_error(frame.request_id, refusal)
        else:
            self.loop.post(self._on_append, self.node, connection, frame)

    @staticmethod
    def _on_append(node: StoreNode, connection: Any, frame: Frame) -> None:
        if node.parts is None or node.failed.is_set():
            connection.respond_error(frame.request_id, UnavailableError("the store is not ready"))
        else:
            node.parts.store.appends.on_append(connection, frame)

    def call(
        self, call: Any, answer: Callable[[Any, BaseException | None], None], caller: Hashable = None
    ) -> None:
        """Call the node. `answer(result, error)` is called once, if the node lives."""
        if self.loop is None or self.node is None or not self.is_serving:
            answer(None, UnavailableError("the store is not ready", code=ErrorCode.CLOSED))
            return
        loop, node = self.loop, self.node

        async def ask() -> None:
            try:
                result = await node.call(call, caller)
            except TallymarkError as error:
                answer(None, error)
            else:
                answer(result, None)

        loop.post(lambda: loop.create_task(ask()))


def work_of(processes: Iterable[Process]) -> Counter[str]:
    """Return how much background work some stores have done in all their lives."""
    names = ("recycled_bytes", "installed", "archived", "merges", "spilled", "dropped", "uploaded")
    return sum((Counter({name: getattr(one, name) for name in names}) for one in processes), Counter[str]())
