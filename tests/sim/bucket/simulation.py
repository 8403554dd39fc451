"""The profile `bucket`: single servers back themselves up to one bucket, fail, and replace each other.

`hosts` has the faults, and `laws` the rules. At the end, new servers restore earlier versions of the bucket.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any, Literal
from unittest import mock

from tallymark_ingest.cluster import keys
from tallymark_node.backup.continuous import copier, full_backups, increments, service
from tallymark_store.config import StoreConfig
from tallymark_store.wal import WalConfig

from ..calls.roles import simulated_clocks
from ..mutation import Patch
from ..profile import BaseOptions, Profile, reported
from ..world.logs import logged_defects
from ..world.loop import SECOND, SimulationError, World
from ..world.network import Network
from ..world.trace import Trace
from ..world.wires import Wires
from . import upkeep
from .bucket import Bucket, Version
from .callers import Application
from .changes import Change, Changes, define
from .deployments import FATES
from .hosts import EPISODES, NAMES, Hosts
from .laws import Laws
from .senders import Endpoint
from .servers import GATEWAY_PORT, Server, Variables, Volume

_SEGMENT_BYTES = 16 * 1024
_BACKLOG_BYTES = 8 * 1024  # in the runs with gaps
_LOG_BYTES_MAX = 9 * _SEGMENT_BYTES  # in those runs: the backlog, two seconds of events, and spare segments
_PAUSES_S = (0.06, 0.3, 0.3, 1.0)  # between an application's calls, on average


class Options(BaseOptions, kw_only=True):
    """The options of a run. None: drawn from the seed."""

    count: int = 5  # of episodes
    episodes: tuple[str, ...] = EPISODES
    fates: tuple[str, ...] = FATES  # of the new instance in the episode `failed_deployment`
    waits: Literal["always", "never", "sometimes"] | None = None  # which starts have `backup_wait`
    gaps: bool | None = None  # whether the log is dropped early, and kept for the bucket only briefly
    parts: bool | None = (
        None  # whether a few events are enough for parts, and a few increments for a full backup
    )
    expiry: bool | None = None  # whether days last seconds
    sender: bool | None = None
    pause_s: float | None = None
    per_folder: int = 8  # increments, and folders of increments
    restores: int = 4  # of earlier increments; a large number restores every increment


class BucketSimulation:
    """One run. Call `run` once.

    Attributes:
        pause_s: between an application's calls, on average; 0: applications make no calls.
        unanswered: the events that applications will send again, perhaps to another server.
    """

    def __init__(self, seed: int, options: Options) -> None:
        self.seed, self.options = seed, options
        self.rng = rng = random.Random(f"bucket {seed}")
        self.world = world = World()
        self.trace = Trace(world)
        self.network = Network(world, self.new_rng(), self.trace)
        self.wires = Wires(world, self.network, self.new_rng())
        self.defect: BaseException | None = None
        modes = {"always": True, "never": False, "sometimes": None}
        self.waits = modes[options.waits or rng.choice(list(modes))]
        self.has_gaps = self._drawn(options.gaps, 0.4)
        self.endpoint = Endpoint(self) if self._drawn(options.sender, 0.4) else None
        self.interval_s = rng.choice((0.2, 1.0))
        self.store_config = StoreConfig(
            node_id="",
            partition_count=rng.choice((1, 2, 3)),
            lease_ttl_s=10.0,
            wal=WalConfig(segment_bytes=_SEGMENT_BYTES),
            checkpoint_interval_s=1.0 if self.has_gaps else rng.choice((3.0, 600.0)),
            archive="on",
            archive_interval_s=1.0 if self.has_gaps else rng.choice((5.0, 300.0)),
            recycle=True,
        )
        self.pause_s = 0.0
        self.unanswered: list[Change] = []
        self.changes = Changes(self.new_rng())
        self.laws = Laws(self)
        self.bucket = Bucket(world)
        self.bucket.on_write, self.bucket.on_increment = self.laws.on_write, self.laws.on_increment
        self._has_expiry = self._drawn(options.expiry, 0.4)
        if self._has_expiry:
            self.bucket.keep_ns = upkeep.DAY_NS
        self.counts = self.bucket.counts
        self.hosts = Hosts(self)
        self._servers: list[Server] = []

    def _drawn(self, option: bool | None, fraction: float) -> bool:
        return self.rng.random() < fraction if option is None else option

    # ------------------------------------------------------------ services for the parts

    def new_rng(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    def new_server(self, host: str, bucket: Bucket, volume: Volume, variables: Variables) -> Server:
        for ended in self._servers:
            ended.free_partitions()
        self._servers.append(Server(self, host, bucket, volume, variables))
        return self._servers[-1]

    def found(self, what: str, error: BaseException | None) -> None:
        """Take notice of a defect. The run ends with the first one."""
        if self.defect is None:
            self.defect = SimulationError(what if error is None else f"{what}: {error!r}")
            self.defect.__cause__ = error
            self.world.is_halted = True

    def wait(self, seconds: float, condition: Callable[[], bool] | None = None) -> bool:
        """Run the world for a time, or until a condition holds. Return whether it does."""
        holds = self.world.run(self.world.now_ns + int(seconds * SECOND), condition)
        if self.defect is not None:
            raise self.defect
        return holds

    def check_log_size(self, server: Server) -> None:
        """Check that an outage of the bucket hasn't filled a server's disk."""
        folder = server.disk.at("wal")
        size = sum(folder.open(name).size() for name in folder.list())
        if self.has_gaps and server.is_serving and not server.variables.waits:
            self.counts["gaps"] += server.backup.copier.has_gap
            if size > _LOG_BYTES_MAX:
                raise SimulationError(f"BUCKET-5: the log of {server} has grown to {size} bytes")

    # ------------------------------------------------------------ running

    def run(self) -> Counter[str]:
        """Run to the end, and return what has happened. Raises Failure."""
        with reported(self), simulated_clocks(), logged_defects(self.found), contextlib.ExitStack() as stack:
            for patch in self._small_bounds():
                stack.enter_context(mock.patch.object(*patch))
            stack.callback(self._end_servers)
            self._run()
        return self.counts + Counter(set_aside=sum(one.directory.has_set_aside for one in self._servers))

    def _small_bounds(self) -> list[Patch]:
        rng = self.rng
        has_parts = self._drawn(self.options.parts, 0.5)
        modules = [module for name, module in sys.modules.items() if name.startswith(increments.__package__)]
        return [
            *(upkeep.SHORT_DAYS if self._has_expiry else ()),
            *(
                (module, "PER_FOLDER", self.options.per_folder)
                for module in modules
                if hasattr(module, "PER_FOLDER")
            ),
            (keys, "secret_bytes", self.new_rng().randbytes),
            (copier, "INLINE_BYTES", 2_000 if has_parts else 1 << 20),
            (copier, "PART_BYTES", 3_000),
            (copier, "_UPLOADS_MAX", 8),
            (service, "BACKLOG_BYTES_MAX", _BACKLOG_BYTES if self.has_gaps else 1 << 30),
            (full_backups, "INCREMENTS_MAX", 8 if self.options.parts else rng.choice((8, 30, 10_000))),
        ]

    def _end_servers(self) -> None:
        for server in self._servers:
            server.crash("the simulation ends", is_power_lost=False)
            server.threads.end_threads()

    def _run(self) -> None:
        hosts, rng, options = self.hosts, self.rng, self.options
        hosts.start_roughly(NAMES[0], Volume())
        self.wait(rng.choice((0.2, 2)) * rng.random())
        self._define(hosts.recover())
        first = len(self.bucket.versions) - 1
        if self.waits:
            hosts.applications[""] = Application(
                self, "app", [f"{one}:{GATEWAY_PORT}" for one in NAMES], None
            )
            hosts.applications[""].begin_work()
        weights = [4 if self.has_gaps and one == "long_outage" else 1 for one in options.episodes]
        for episode in rng.choices(options.episodes, weights, k=options.count):
            self.pause_s = options.pause_s or rng.choice(_PAUSES_S)
            self.wait(3 * rng.random())
            server = hosts.recover()
            self.trace("operator", "next: %s", episode)
            getattr(hosts, episode)(server)
        self._stop_cleanly()
        self._end_servers()
        for application in hosts.applications.values():
            application.kill()
        versions = self.bucket.versions[first:]
        ends_ns = [*(one.since_ns for one in versions[1:]), self.world.now_ns + 1]
        last = len(versions) - 1
        for index in (*sorted(rng.sample(range(last), min(last, options.restores))), last):
            found = self._restore(versions[index], is_last=index == last)
            self.laws.check_restored(versions[index].increment.number, ends_ns[index], found)

    def _define(self, server: Server) -> None:
        async def work(client: Any) -> None:
            await define(client)
            if self.endpoint is not None:
                await self.endpoint.define(client)

        self._do(server, work)
        self._finish(server.loop.create_task(server.backup.copier.wait_copied()))

    def _stop_cleanly(self) -> None:
        """End all faults, let the copy catch up, and stop the server."""
        self.pause_s = _PAUSES_S[-1]
        for server in self.hosts.servers.values():
            self.hosts.heal(server)
        self.wait(2)
        for server in self.hosts.servers.values():
            if server is not self.laws.owner:
                server.crash("it isn't needed", is_power_lost=False)
        self.wait((self.bucket.last_arrival_ns - self.world.now_ns) / SECOND)
        if self.laws.is_owner_asked_to_stop:
            self.laws.owner.crash("a dead server has asked it to stop", is_power_lost=False)
        server = self.hosts.recover()
        if self._has_expiry:
            upkeep.check_upkeep(self, server)
        self.wait(max(server.line.troubled_ns - self.world.now_ns, 0) / SECOND + self.rng.random())
        server.stop()
        self.wait(60, lambda: not server.is_up)
        if not server.has_stopped:
            raise SimulationError(f"BUCKET-1: {server} can't stop cleanly: {server.reports[-1:]}")

    def _restore(self, version: Version, *, is_last: bool) -> set[Change]:
        """Start an empty server on a copy of a version of the bucket, and return the changes that it has."""
        number, variables = (
            version.increment.number,
            Variables(replaces="" if is_last else version.increment.writer),
        )
        server = self.new_server(f"r{number}", Bucket(self.world, version.objects), Volume(), variables)
        self.wait(60, lambda: server.is_serving or not server.is_up)
        if not server.is_serving or any("lacks" in report for report in server.reports):
            raise SimulationError(f"BUCKET-7: increment {number} can't be restored: {server.reports}")
        found = self._do(server, lambda client: self.changes.read(client, is_at_rest=True))
        if is_last and self.endpoint is not None:
            self._finish(server.loop.create_task(self.endpoint.check(server, found)))
        server.crash("it is checked", is_power_lost=False)
        self.counts["restores"] += 1
        return found

    def _do(self, server: Server, work: Callable[[Any], Any]) -> Any:
        """Return the result of some work with a new client."""
        auditor = Application(self, "auditor", [server.address], server)
        self.wait(60, lambda: auditor.is_serving)
        result = self._finish(auditor.loop.create_task(work(auditor.client)))
        auditor.kill()
        return result

    def _finish(self, task: Any) -> Any:
        if not self.wait(120, task.done):
            raise SimulationError("LIVE-1: a healthy server doesn't answer")
        return task.result()


PROFILE = Profile("bucket", BucketSimulation, Options)
