"""The profile `stores`: replicated stores and their coordinator, with clients, faults and checkers.

The first phase tests safety: for some virtual seconds clients write and read while faults happen, and all
invariants are checked after every turn. Then all faults end, and the cluster has to be alive: writes succeed,
all calls are answered, and copies become equal. At the end the ledger, the log and the totals are compared.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

import msgspec

from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.assignments import Assignment, assignment_key
from tallymark_runtime.cluster.records import Leader, leader_key
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_store.archive import merge_policy, partition_archive, retention, uploader
from tallymark_store.config import StoreConfig
from tallymark_store.engine.store import Store
from tallymark_store.replication.effects import Role
from tallymark_store.wal import WalConfig

from ..profile import BaseOptions, Profile, reported
from ..world.clock import EPOCH_NS, SimClock
from ..world.coordination import Etcd
from ..world.faults import DAMAGE_FILE, Faults, draw_kinds
from ..world.logs import logged_defects
from ..world.loop import MILLISECOND, SECOND, SimulationError, World
from ..world.members import Members
from ..world.network import Network, Weather
from ..world.process import Process, work_of
from ..world.trace import Trace
from .alerts import SCHEMAS, Alerts
from .checkers import Checkers
from .clients import Clients, Connection, Ledger, Part
from .features import create_feature
from .logbook import SEATS
from .losses import Losses
from .metrics import Metrics
from .names import Names, short_hashes
from .parts import Parts
from .readers import Readers
from .subscribers import DONE_NS, Subscribers

LEASE_S = 2.0
LIVE_NS = 8 * SECOND  # the longest time from healing to an answered new write: twice the lease, and starts
DAY_NS = SECOND  # the retention of raw events, in runs with one
RETAINED = ("m0", SEATS)  # metrics with a retention, in some runs
REST_NS = 40 * SECOND  # the longest time until the cluster is at rest
DAMAGE_FRACTION = 0.6  # the fraction of seeds that damage files, of those whose stores need files
LOSS_FRACTION = 0.4  # the fraction of seeds that give up raw events, of those whose stores have an archive


class Options(BaseOptions, kw_only=True):
    """The options of a run. Everything else is drawn from the seed."""

    kinds: tuple[str, ...] | None = None  # the kinds of faults; None: drawn
    safety_ns: int = 7 * SECOND
    nodes: int = 0  # 0: drawn
    partitions: int = 0  # 0: drawn
    is_destructive: bool = False
    chunks: int = 36
    reads: int = 18
    mean_ms: int = 0  # the mean time between faults; 0: drawn
    recycle: bool | None = None  # whether stores drop their log below checkpoints; None: drawn
    # Whether metrics have a retention of raw events; None: drawn; needs `recycle`.
    retains: bool | None = None
    remote: bool | None = None  # whether archives have remote storage; None: drawn; needs `recycle`
    spills: bool | None = None  # whether stores have no memory for data that can be on disk; None: drawn
    histories: bool = False  # whether leaders begin new histories, as after restores
    renews: bool | None = None  # whether metrics are deleted and created again; None: drawn
    parts: bool | None = None  # whether a metric has parts; None: drawn
    # Whether stores give up raw events; None: drawn, unless `kinds` are given; needs `recycle`.
    loses: bool | None = None


class Simulation(Members):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        self.seed = seed
        self.options = options
        rng = random.Random(seed)
        self.rng = rng
        self.world = World()
        self.trace = Trace(self.world)
        self.network = Network(self.world, random.Random(rng.getrandbits(64)), self.trace)
        self.etcd = Etcd(self.world, self.network, random.Random(rng.getrandbits(64)), self.trace)
        self.metrics_revision = 0  # the revision of the last change of a metric
        self.metrics = Metrics(self, random.Random(seed ^ 0x3E7C))  # has its own generator, see below
        self.partition_count = options.partitions or rng.choice((1, 2, 2, 3))
        count = options.nodes or rng.choice((3, 3, 3, 4, 5))
        factor = 5 if count == 5 and rng.random() < 0.4 else min(count, 3)
        self.ledger = Ledger()
        self.processes: dict[str, Process] = {}
        self._defect: BaseException | None = None
        names = [f"s{i}" for i in range(1, count + 1)]
        self.checkers = Checkers(
            self.world,
            random.Random(rng.getrandbits(64)),
            self.trace,
            self.ledger,
            self.processes,
            self.partition_count,
        )
        config = StoreConfig(
            node_id="",
            partition_count=self.partition_count,
            replication_factor=factor,
            lease_ttl_s=LEASE_S,
            wal=WalConfig(segment_bytes=rng.choice((16, 64, 256)) * 1024),
            checkpoint_interval_s=rng.choice((1.5, 600.0, 600.0)),
        )
        # These have their own generator, so that the rest of a seed's run is the same with and without them.
        recycle_rng = random.Random(seed ^ 0x5EED)
        does_recycle = recycle_rng.random() < 0.4 if options.recycle is None else options.recycle
        if does_recycle:
            config = msgspec.structs.replace(
                config,
                recycle=True,
                wal=WalConfig(segment_bytes=recycle_rng.choice((4, 8, 16)) * 1024),
                checkpoint_interval_s=recycle_rng.choice((0.2, 0.5, 1.5)),
                archive="on",
                archive_events=recycle_rng.choice((20, 100, 400)),
                archive_interval_s=recycle_rng.choice((0.3, 1.0)),
            )
        retain_rng = random.Random(seed ^ 0xDA75)
        self.retains = does_recycle and (
            retain_rng.random() < 0.5 if options.retains is None else options.retains
        )
        remote_rng = random.Random(seed ^ 0x403E)
        self.remote = MemoryTarget()
        failing_remote = remote_rng.choice((0.0, 0.02, 0.2))
        self.has_remote = does_recycle and (
            remote_rng.random() < 0.5 if options.remote is None else options.remote
        )
        if self.has_remote:
            cache_bytes = remote_rng.choice((0, 10_000, 2**30))
            config = msgspec.structs.replace(config, archive_url="home", archive_cache_bytes=cache_bytes)
        spill_rng = random.Random(seed ^ 0xD15C)
        does_spill = spill_rng.random() < 0.4 if options.spills is None else options.spills
        if does_spill:
            interval_s = spill_rng.choice((0.2, 0.5, 1.5))
            config = msgspec.structs.replace(config, memory_bytes=1, checkpoint_interval_s=interval_s)
        is_drawn = options.kinds is None and random.Random(seed ^ 0x1054).random() < LOSS_FRACTION
        self._loses = does_recycle and (is_drawn if options.loses is None else options.loses)
        if self._loses:  # only events that have left the log can be lost
            config = msgspec.structs.replace(
                config, wal=WalConfig(segment_bytes=4 * 1024), checkpoint_interval_s=0.2, archive_events=20
            )
        for name in names:
            clock = SimClock(
                self.world,
                drift_ppm=rng.choice((0, 0, rng.randint(-20_000, 20_000))),
                offset_ns=rng.randint(-300, 300) * MILLISECOND,
            )
            self.processes[name] = Process(
                name,
                self.world,
                self.network,
                self.etcd,
                random.Random(rng.getrandbits(64)),
                self.trace,
                config=config,
                clock=clock,
                on_turn=self._turn,
                on_recovered=self.checkers.recovered,
                on_defect=self._found,
                archive_rng=random.Random(recycle_rng.getrandbits(64)) if does_recycle else None,
                remote=self.remote,
            )
            if options.histories:
                self.processes[name].history_rng = random.Random(f"{seed} {name}")
            self.processes[name].failing_remote = failing_remote
            self.processes[name].remote_rng = random.Random(remote_rng.getrandbits(64))
        for process in self.processes.values():
            process.peers = self.processes
        fault_rng = random.Random(rng.getrandbits(64))
        kinds = draw_kinds(rng) if options.kinds is None else options.kinds
        has_files = does_recycle or does_spill
        if options.kinds is None and has_files and random.Random(seed ^ 0xF11E).random() < DAMAGE_FRACTION:
            kinds += (DAMAGE_FILE,)
        self.faults = Faults(self, fault_rng, kinds=kinds, is_destructive=options.is_destructive)
        for model in self.checkers.models:
            model.may_refuse = partial(
                self.faults.files.was_damaged, model.partition, "ids", "cells", "dimensions"
            )
        self.weather = Weather(
            loss=rng.choice((0.0, 0.0, 0.01, 0.05)),
            doubled=rng.choice((0.0, 0.0, 0.02, 0.1)),
            slow=rng.choice((0.0, 0.01, 0.05)),
        )
        self.slow_syncs = rng.choice((0.0, 0.0, 0.02, 0.1))
        self.network.weather = self.weather
        for process in self.processes.values():
            process.slow_syncs = self.slow_syncs
        self._holders = ["" for _ in range(self.partition_count)]
        self._held_before = ["" for _ in range(self.partition_count)]
        self._belief_rng = random.Random(rng.getrandbits(64))
        self.clients = Clients(
            self.world,
            self.network,
            random.Random(rng.getrandbits(64)),
            self.trace,
            self.ledger,
            partition_count=self.partition_count,
            targets=names,
            deliver=self._deliver,
            believed=self._believed,
            on_answer=self._answered,
            now_ns=lambda: EPOCH_NS + self.world.now_ns,
            metrics_revision=lambda: self.metrics_revision,
            uid_of=self.metrics.uid,
            is_async=rng.choice((0.0, 0.0, 0.0, 0.2)),
        )
        self.readers = Readers(self, random.Random(rng.getrandbits(64)))
        self.live_ms = 0
        self.alerts = Alerts(self, random.Random(rng.getrandbits(64)))
        self.subscribers = Subscribers(self, random.Random(rng.getrandbits(64)))
        self.names = Names(self, random.Random(seed ^ 0x4A3E))  # has its own generator, as above
        self.parts = Parts(self, random.Random(seed ^ 0x9A27))  # has its own generator, as above
        self.losses = Losses(self, random.Random(seed ^ 0x1055))  # has its own generator, as above
        self.checkers.on_sample = self._sample

    # ------------------------------------------------------------ services for the parts

    def _deliver(self, name: str, connection: Connection, frame: Frame) -> None:
        self.processes[name].take_append(connection, frame)

    def _believed(self, partition: int) -> str:
        if self._belief_rng.random() < 0.15:
            return self._held_before[partition]
        return self._holders[partition]

    def key_changed(self, key: bytes, value: bytes | None) -> None:
        """Take a change of a coordinator's key."""
        for number in range(self.partition_count):
            if key == leader_key(number):
                self._held_before[number] = self._holders[number]
                self._holders[number] = (
                    "" if value is None else msgspec.msgpack.decode(value, type=Leader).node_id
                )
                self.trace(
                    "etcd",
                    "partition %d: the leader key is held by %s",
                    number,
                    self._holders[number] or "nobody",
                )

    def restart(self, process: Process) -> None:
        """Start a process that is down."""
        if not process.is_up:
            process.start()

    def _turn(self, process: Process, store: Store | None) -> None:
        if store is not None and self.checkers.after_turn(process, store):
            self.alerts.after_turn(process, store)
        if process.ended:
            process.ended = False
            self.world.after(1, self._end, process, process.life)

    def _sample(self, process: Process, number: int) -> None:
        with self.faults.files.skipping_damaged():
            self.checkers.compare_digest(process, number)
        with self.faults.files.skipping_damaged():
            self.parts.check(process, number)

    def _end(self, process: Process, life: int) -> None:
        if process.life == life and process.is_up:
            process.crash("it has ended", is_power_lost=False)
            self.world.after(self.rng.randint(20, 1_000) * MILLISECOND, self.restart, process)

    @property
    def defect(self) -> BaseException | None:
        """The first defect found by a part that could not raise it. The run ends with it."""
        return self._defect

    @defect.setter
    def defect(self, error: BaseException) -> None:
        self._defect = error
        self.world.is_halted = True

    def _found(self, what: str, error: BaseException | None) -> None:
        if self.defect is None:
            defect = SimulationError(f"{what}: {type(error).__name__}: {error}")
            defect.__cause__ = error
            self.defect = defect

    def _answered(self, part: Part) -> None:
        self.checkers.answered(part)
        if not part.is_async:
            self.metrics.check(part)

    # ------------------------------------------------------------ running

    def run(self) -> Counter[str]:
        """Run to the end, and return what has happened.

        Raises:
            Failure: an invariant was violated.
        """
        try:
            # Archived files have few events, so that many are merged and some are full. With remote storage
            # they are smaller still.
            base_rows, rows_max = (10, 60) if self.has_remote else (40, 360)
            with (
                reported(self),
                mock.patch.multiple(merge_policy, FAN_IN=3, BASE_ROWS=base_rows, ROWS_MAX=rows_max),
                mock.patch.object(retention, "DAY_NS", DAY_NS),
                mock.patch.object(partition_archive, "RULES_NS", DAY_NS // 4),
                mock.patch.object(uploader, "POLL_S", 0.1),
                short_hashes(),
                logged_defects(self._found),
            ):
                self._run()
        finally:
            self.subscribers.end()
            for process in self.processes.values():
                if process.is_up:
                    process.crash("the simulation ends", is_power_lost=False)
        happened = Counter(
            acknowledged=self.ledger.acknowledged,
            commits=self.checkers.commits,
            epochs=sum(len(epochs) for epochs in self.checkers.leaderships),
            ms_from_healing_to_writes=self.live_ms,
        )
        return (
            happened
            + work_of(self.processes.values())
            + Counter(self.faults.counts)
            + self.faults.files.counts
            + self.losses.counts
        )

    def _run(self) -> None:
        rng, world, options = self.rng, self.world, self.options
        for schema in SCHEMAS:
            if self.retains and schema.code in RETAINED:
                schema = msgspec.structs.replace(schema, retain_raw_days=1)
            self.metrics.create(schema)
        create_feature(self)
        self.parts.plan(options.safety_ns, is_wanted=options.parts)
        for process in self.processes.values():
            world.after(rng.randint(0, 200) * MILLISECOND, self.restart, process)
        mean_ms = rng.choice((200, 500, 1_200))
        self.faults.plan(options.safety_ns, (options.mean_ms or mean_ms) * MILLISECOND)
        if self._loses:
            self.losses.plan(options.safety_ns)
        for _ in range(options.chunks):
            world.at(rng.randint(300 * MILLISECOND, options.safety_ns), self.clients.send, rng.randrange(3))
        for _ in range(options.chunks // 4):
            world.at(rng.randint(SECOND, options.safety_ns), self.clients.repeat)
        self.readers.plan(options.safety_ns, options.reads)
        self.names.plan(options.safety_ns, options.reads)
        self.alerts.plan(options.safety_ns)
        self.metrics.plan(options.safety_ns, is_wanted=options.renews)
        self.subscribers.plan(options.safety_ns, is_disturbed=bool(self.faults.kinds))
        self._go(options.safety_ns, None)
        self.faults.heal()
        self.subscribers.heal()
        healed_ns = world.now_ns
        fresh: list[Part] = []
        while {part.partition for part in fresh} != set(range(self.partition_count)):
            fresh += self.clients.send(rng.randrange(3)).parts.values()
        alive = self._go(healed_ns + LIVE_NS, lambda: all(part.outcome is not None for part in fresh))
        self.live_ms = (world.now_ns - healed_ns) // MILLISECOND
        if options.is_destructive:
            self._go(healed_ns + LIVE_NS, None)
            return
        if not alive:
            waiting = [part for part in fresh if part.outcome is None]
            raise SimulationError(f"LIVE-1: {LIVE_NS / 1e9} s after healing {waiting} have no answer")
        self.clients.is_calm = True
        self._wait_mended(healed_ns + REST_NS)
        if not self._go(healed_ns + REST_NS, self._is_at_rest):
            raise SimulationError(f"LIVE-1: not at rest {REST_NS / 1e9} s after healing: {self._unrest()}")
        while self._go(world.now_ns + 300 * MILLISECOND, None) or self._unrest():
            if not self._go(
                healed_ns + REST_NS, self._is_at_rest
            ):  # a member was still being added or removed
                raise SimulationError(
                    f"LIVE-1: not at rest {REST_NS / 1e9} s after healing: {self._unrest()}"
                )
        self.losses.check()
        self.checkers.at_rest(list(self._copies()), salt=rng.getrandbits(62))
        self.alerts.at_rest(list(self._copies()))
        self.parts.at_rest(list(self._copies()))
        self.readers.check_totals()
        self._go(world.now_ns + 5 * SECOND, self.readers.is_done)
        if not self._go(world.now_ns + DONE_NS, self.subscribers.is_done):
            raise SimulationError(f"ALERT-1: {DONE_NS / 1e9} s after that {self.subscribers.unfinished()}")
        if not self.readers.is_done():
            raise SimulationError("LIVE-1: reads were not answered after healing")
        if self.ledger.acknowledged < self.ledger.asked:
            raise SimulationError("not everything was answered")

    def _wait_mended(self, until_ns: int) -> None:
        """Check DAMAGE-3 and DAMAGE-5: no file stays damaged, and no replica takes itself for damaged."""
        files = self.faults.files
        while left := list(files.unmended()):
            if self.world.now_ns >= until_ns:
                raise SimulationError("; ".join(left))
            files.verify_now()
            self._go(self.world.now_ns + 500 * MILLISECOND, None)

    def _go(self, until_ns: int, condition: Any) -> bool:
        found = self.world.run(until_ns, condition)
        if self.defect is not None:
            raise self.defect
        return found

    def _copies(self) -> Iterator[tuple[Process, int]]:
        """Yield all members' copies."""
        for number in range(self.partition_count):
            for member in self.members(number):
                yield self.processes[member.node_id], number

    def _is_at_rest(self) -> bool:
        if self.world.events % 50:
            return False
        return not self._unrest()

    def _unrest(self) -> str:
        """Return why the cluster is not at rest; "" if it is."""
        if pending := self.ledger.pending():
            return f"{pending} have no answer"
        if damage := next(self.faults.files.unmended(), ""):
            return damage
        for number in range(self.partition_count):
            end = self.checkers.ends[number]
            members = self.members(number)
            if not members:
                return f"nobody knows the members of partition {number}"
            wish = self.etcd.state.get(assignment_key(number))
            wished = set() if wish is None else set(msgspec.msgpack.decode(wish.value, type=Assignment).nodes)
            if wished != {member.node_id for member in members}:
                return f"partition {number} is held by {members}, and shall be held by {sorted(wished)}"
            leaders = 0
            for member in members:
                process = self.processes[member.node_id]
                if process.store is None:
                    return f"{process} is down"
                replica = process.store.replicas.get(number)
                partition = process.store.partitions.get(number)
                if replica is None or partition is None or replica.copy_id != member.copy_id:
                    return f"{process} has another copy of partition {number}"
                if partition.applied != end or replica.high_watermark != end or replica.log.log_end != end:
                    return (
                        f"{process} partition {number} has applied {partition.applied}, committed "
                        f"{replica.high_watermark}, written {replica.log.log_end} of {end}; it is "
                        f"{replica.role.value}"
                    )
                parts = None if process.node is None else process.node.parts
                archiver = None if parts is None else parts.archiver
                if archiver is not None and number in archiver.archives.awaited:
                    return f"{process} has a snapshot of partition {number} whose archive is not in force yet"
                leaders += replica.role is Role.LEADER
            if leaders != 1:
                return f"partition {number} has {leaders} leaders"
        return ""


PROFILE = Profile("stores", Simulation, Options)
