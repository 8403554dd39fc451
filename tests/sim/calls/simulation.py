"""The profile `calls`: calls of the SDK that meet, while everything fails.

Callers, gateways, a query node and stores run the production code over simulated wires. Each script has an
account of its own, and a few calls that meet at one moment. In between processes die, freeze and are cut off.
Then everything heals and comes to rest, and for each account some order of its calls has to explain what the
service says.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import Any
from unittest import mock

from tallymark_protocol.values.identifiers import partition_of
from tallymark_store.ledger.recount import shedding

from ..profile import BaseOptions, Profile, reported
from ..world.faults import Faults
from ..world.loop import MILLISECOND, SECOND, SimulationError, World
from ..world.network import Network, Weather
from ..world.process import Process, work_of
from ..world.trace import Trace
from ..world.wires import Wires
from .audit import FIRST_ACCOUNT, Script, number_of, prepare, read_all
from .backups import Operator, check_moment, restored_cluster
from .cluster import Cluster
from .copying import Copying
from .errands import Errand, draw_attempts
from .orders import UNANSWERED
from .plans import SETTLING_NS, Plans
from .role_faults import RoleFaults
from .roles import Caller, simulated_clocks
from .scripts import API, KINDS, Kind, draw_calls, draw_kinds

STORE_FAULTS = (
    "power", "kill", "kill_in_write", "kill_all", "stop", "freeze", "cut_one_way", "isolate", "cut_from_etcd",
    "slow_disk",
    "sync_error", "etcd_away", "etcd_flaky", "end_lease", "end_lease_at_creation", "kill_at_creation",
    "storm", "checkpoint",
)  # fmt: skip
EARLY_FRACTION = 0.2  # the fraction of seeds with faults from the first moment on
BACKUPS_FRACTION = 0.2  # the fraction of seeds with a backup
COPIES_FRACTION = 0.1  # and with a metric that gets the earlier events of another one
PLANS_EVERY = 5  # one of so many seeds sells plans as well
REST_NS = 40 * SECOND  # the longest time from healing to rest


class Options(BaseOptions, kw_only=True):
    """The options of a run. Everything else is drawn from the seed."""

    scripts: tuple[str, ...] = tuple(KINDS)  # the kinds of scripts
    count: int = 16  # of scripts
    kinds: tuple[str, ...] | None = None  # the kinds of the stores' faults; None: drawn
    stores: int = 0  # 0: drawn
    partitions: int = 0  # 0: drawn
    faults: bool = True  # False: nothing goes wrong
    early: bool | None = None  # whether faults begin with the cluster, and end before the calls; None: drawn
    backup: bool | None = None  # whether a backup is taken meanwhile, and restored; None: drawn
    has_one_moment: bool = False  # whether all partitions of a backup have to be of exactly the same moment
    copies: bool | None = None  # whether a metric gets the earlier events of another one; None: drawn
    names: bool | None = (
        None  # whether accounts have names, whose numbers each client has to learn; None: in odd seeds
    )
    plans: bool | None = None  # whether plans are sold meanwhile; None: in some seeds
    disturbed_ns: int = 3 * SECOND


class CallSimulation:
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        self.seed = seed
        self.options = options
        self.rng = rng = random.Random(f"calls {seed}")
        self.world = world = World()
        self.trace = trace = Trace(world)
        self.network = Network(world, self._new_rng(), trace)
        self.wires = Wires(world, self.network, self._new_rng())
        self.weather = self.network.weather = Weather(slow=rng.choice((0.0, 0.0, 0.02)))
        self.defect: BaseException | None = None
        self.cluster = cluster = Cluster(
            self,
            self._new_rng(),
            partitions=options.partitions or rng.choice((1, 2)),
            stores=options.stores or rng.choice((1, 3)),
            gateways=rng.choice((1, 2)),
            callers=rng.randint(2, 4),
            settings=self._store_settings(),
        )
        self.etcd, self.processes = cluster.etcd, cluster.processes  # for `Faults`
        self.slow_syncs = rng.choice((0.0, 0.0, 0.05))
        for process in self.processes.values():
            process.slow_syncs = self.slow_syncs
        kinds = tuple(rng.sample(STORE_FAULTS, rng.choice((0, 1, 2, 4))))
        if options.kinds is not None or not options.faults:
            kinds = options.kinds or ()
        self.faults = Faults(self, self._new_rng(), kinds=kinds, is_destructive=False)
        self.role_faults = RoleFaults(self, self._new_rng())
        self.scripts: list[Script] = []
        self.operator: Operator | None = None  # takes a backup

    def _store_settings(self) -> dict[str, Any]:
        """Return the settings in which the stores differ from the usual ones."""
        return {}

    def _new_rng(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    # ------------------------------------------------------------ services for the parts

    def key_changed(self, key: bytes, value: bytes | None) -> None:
        """Take a change of a coordinator's key."""

    def restart(self, process: Process) -> None:
        """Start a store that is down."""
        self.cluster.restart(process)

    def found(self, what: str, error: BaseException | None) -> None:
        """Take notice of a defect. The run ends with the first one."""
        if self.defect is None:
            self.defect = SimulationError(f"{what}: {type(error).__name__}: {error}")
            self.defect.__cause__ = error
            self.world.is_halted = True

    # ------------------------------------------------------------ running

    def run(self) -> Counter[str]:
        """Run to the end, and return what has happened.

        Raises:
            Failure: no order of the calls explains what the service has said, or something else went wrong.
        """
        try:
            # Two thirds of the seeds shed the ledger's months as soon as they end, so that most changes reach
            # shed ones.
            age_ns = 0 if self.seed % 3 else shedding.SHED_AGE_NS
            with reported(self), simulated_clocks(), mock.patch.object(shedding, "SHED_AGE_NS", age_ns):
                self._run()
        finally:
            self.cluster.crash()
        restored = int(self.operator is not None and self.operator.ended_ns > 0)
        faults = Counter(self.faults.counts | self.role_faults.counts)
        return self.figures() + Counter(restored=restored) + work_of(self.processes.values()) + faults

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this profile does."""
        deeds = [deed for script in self.scripts for deed in script.deeds]
        answered = [deed for deed in deeds if deed.answer is not UNANSWERED]
        refused = [deed for deed in answered if deed.is_refused]
        return Counter(calls=len(deeds), answered=len(answered), refused=len(refused))

    def _run(self) -> None:
        world, rng, options, cluster = self.world, self.rng, self.options, self.cluster
        mean_ns = rng.choice((300, 800)) * MILLISECOND
        cluster.start()
        if options.faults and (rng.random() < EARLY_FRACTION if options.early is None else options.early):
            self.faults.plan(options.disturbed_ns, mean_ns)
            world.at(options.disturbed_ns, self.faults.mend)
        self._go(cluster.is_serving, "started")
        has_names = self.seed % 2 == 1 if options.names is None else options.names
        self.scripts = [
            self._draw(kind, f"customer {number}" if has_names else FIRST_ACCOUNT + number)
            for number, kind in enumerate(draw_kinds(rng, options.scripts, options.count))
        ]
        client = cluster.auditor.client
        self._do(cluster, prepare(client, self.scripts))
        plans = None
        if self.seed % PLANS_EVERY == 0 if options.plans is None else options.plans:
            plans = Plans(self, random.Random(f"plans {self.seed}"))
            self._do(cluster, plans.prepare(client, options.disturbed_ns // 2))
        began_ns = world.now_ns
        end_ns = began_ns + options.disturbed_ns
        for script in self.scripts:
            at_ns = rng.randint(began_ns, end_ns)
            for errand in script.errands:
                world.at(at_ns + rng.choice((0, 0, 1, 20, 200)) * MILLISECOND, errand.start)
        if options.faults:
            self.faults.plan(end_ns, mean_ns, start_ns=began_ns)
            self.role_faults.plan(began_ns, end_ns, rng.choice((0, 1, 3, 6)))
        if rng.random() < BACKUPS_FRACTION if options.backup is None else options.backup:
            self.operator = cluster.add_role(Operator, "operator")
            world.at(rng.randint(began_ns, end_ns), self.operator.start)
        copying = None
        if rng.random() < COPIES_FRACTION if options.copies is None else options.copies:
            copying = Copying(self, self._new_rng())
            copying.plan(began_ns, end_ns)
        if plans is not None:
            plans.plan(began_ns, end_ns)
        world.run(end_ns)
        self._raise_defect()
        self.faults.heal()
        self.role_faults.heal()
        self._go(self._is_at_rest, "at rest")
        self._do(cluster, read_all(client, self.scripts))
        for script in self.scripts:
            if not script.is_explained():
                raise SimulationError(
                    f"no order of calls explains account {script.account}:\n{script.story()}"
                )
        if copying is not None:
            self._do(cluster, copying.check(client, self.scripts))
        if plans is not None:
            world.run(world.now_ns + SETTLING_NS)
            self._go(self._is_at_rest, "at rest")
            self._do(cluster, plans.check(client))
        if self.operator is not None and self.operator.ended_ns:
            self._restore(self.operator)

    def _restore(self, operator: Operator) -> None:
        """Restore a backup into another cluster, and check that it is of one moment."""
        self.cluster.crash()
        self.cluster = cluster = restored_cluster(self, operator.target, self.cluster.partition_count)
        cluster.start()
        self._go(cluster.is_serving, "started")
        # A change of rates is answered before it is committed (`scripts`), so nobody can say which ones a
        # backup has.
        scripts = [script for script in self.scripts if script.kind.plan is API]
        restored: dict[int | str, dict[str, Any]] = {}

        async def read() -> None:
            for script in scripts:
                restored[script.account] = await script.read(cluster.auditor.client)

        self._do(cluster, read())
        count = 1 if self.options.has_one_moment else cluster.partition_count
        for partition in range(count):
            check_moment(
                [script for script in scripts if partition_of(number_of(script.account), count) == partition],
                restored,
                operator,
            )

    def _draw(self, kind: Kind, account: int | str) -> Script:
        rng = self.rng
        errands = [
            Errand(
                self.world, self.trace, self.found, call, rng.choice(self.cluster.callers), draw_attempts(rng)
            )
            for call in draw_calls(rng, kind, account)
        ]
        return Script(account, kind, errands)

    def orphan(self, caller: Caller) -> None:
        """Have others repeat some calls of a caller that has died."""
        errands, caller.errands = caller.errands, []
        for errand in errands:
            heir = self.rng.choice(self.cluster.callers) if self.rng.random() < 0.6 else None
            errand.orphaned(heir if errand.call.has_identity else None)

    # ------------------------------------------------------------ steps

    def _go(self, condition: Any, what: str) -> None:
        if not self.world.run(self.world.now_ns + REST_NS, condition) and self.defect is None:
            raise SimulationError(f"LIVE-1: not {what} after {REST_NS // SECOND} s")
        self._raise_defect()

    def _raise_defect(self) -> None:
        if self.defect is not None:
            raise self.defect

    def _do(self, cluster: Cluster, work: Any) -> None:
        """Have a cluster's auditor do something."""
        assert cluster.auditor.loop is not None, "the auditor never dies"
        task = cluster.auditor.loop.create_task(work)
        self._go(task.done, "answered")
        task.result()

    def _check_digests(self) -> None:
        """Check that the replicas of a cluster at rest are equal (LOG-2)."""

        def copies(number: int) -> list[Any]:
            stores = (process.store for process in self.cluster.processes.values())
            return [store.partitions[number] for store in stores if store]

        for number in range(self.cluster.partition_count):
            self._go(lambda n=number: all(one.applied == one.log_end for one in copies(n)), "folded")
            states = {(one.applied, one.digest()) for one in copies(number)}
            if len(states) > len({applied for applied, _ in states}):
                raise SimulationError(f"LOG-2: the copies of partition {number} have different digests")

    def _is_at_rest(self) -> bool:
        if self.world.events % 20 or self.wires.under_way:
            return False
        if not all(errand.is_over for script in self.scripts for errand in script.errands):
            return False
        return self.cluster.is_at_rest() and (self.operator is None or self.operator.is_over)


PROFILE = Profile("calls", CallSimulation, Options)
