"""The profile `years`: a small business lives through 8 to 15 months, while its ended months move to files
and its stores fail.

Some seeds also have an erasure, a restore, a move to more partitions, retention, or stores at their memory
limit. BILL-1 to BILL-3, ERASE-2, LOG-2 and the rules for damaged files hold, and:

YEAR-1  totals, levels and balances are the model's, in all months that are kept
YEAR-2  ended months leave the memory of every replica
YEAR-3  a damaged old file is found and replaced, though nobody reads it
YEAR-4  a backup doesn't store an ended month again
YEAR-5  retention deletes only closed months beyond its settings; it refuses reads and changes of them, and
        nothing else
YEAR-6  a repeated grant stays a duplicate
YEAR-7  a store at its memory limit refuses new accounts and values, and nothing else
YEAR-8  `tallymark check data` finds nothing in the folder of an undamaged store
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import random
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final
from unittest import mock

import msgspec

from tallymark import Event, Reason
from tallymark_node.backup import layout
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import ClusterEndRestore, ClusterInfo
from tallymark_protocol.rules.retention import Retention
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_store import memory_budget
from tallymark_store.checkpoints import checkpoint, checkpointer, file_verifier, spiller
from tallymark_store.corrections import ledger_recounts
from tallymark_store.engine.damage import Damage
from tallymark_store.fold.month_records import MonthRecords
from tallymark_store.ledger.recount import recounter as recounts
from tallymark_store.wal import WalConfig

from ..bills.calendars import DAY, HOUR
from ..bills.rounds import RoundSimulation
from ..bills.timelines import Version
from ..calls.backups import restored_cluster
from ..calls.cluster import Cluster
from ..calls.simulation import Options as CallOptions
from ..profile import Profile
from ..world.coordination import SimCoordinator
from ..world.faults import DAMAGE_FILE
from ..world.logs import logged_defects
from ..world.loop import MILLISECOND, SECOND, SimulationError
from ..world.members import Members
from ..world.process import work_of
from . import contents, moves, retention
from .audit import Audit
from .customers import LIFETIME, SUM, Business, Customer
from .faults import MonthFaults, draw_kinds
from .spared_calls import SparedCalls

OCCASIONS: Final = ("erasure", "restore", "move", "retention", "memory_limit")
_AMPLE_BYTES: Final = 2**30
_DAMAGE_FRACTION: Final = 0.6  # of seeds
_FULL_ROUNDS: Final = 3  # at the memory limit
_ROUND_NS: Final = 600 * MILLISECOND  # at least, so that the stores notice the date


class Options(CallOptions, kw_only=True):
    """The options of a run."""

    count: int = 3  # of customers at the start
    months: int = 0  # 0: drawn
    occasions: tuple[str, ...] | None = None  # of OCCASIONS; None: drawn
    closings: float | None = None  # the fraction of rounds that close the ended months; None: drawn
    damages: bool | None = None  # whether damaged files are among the drawn faults; None: drawn
    recycle: bool | None = None  # whether stores drop their log below checkpoints; None: drawn
    # The kind of the files that `spared_calls` damages, and the way. None: drawn, in seeds with damage.
    spared: tuple[str, str] | None = None


class YearSimulation(RoundSimulation, Members):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        rng = random.Random(f"years {seed}")
        drawn = tuple(one for one in OCCASIONS if rng.random() < 0.35)
        occasions = drawn if options.occasions is None else options.occasions
        self._settings = _draw_settings(rng, has_retention="retention" in occasions, recycle=options.recycle)
        super().__init__(
            seed, msgspec.structs.replace(options, stores=options.stores or rng.choice((1, 3, 3)))
        )
        self._steps = _draw_steps(rng, options.months or rng.randint(8, 15))
        # A new cluster has a single store, so moves and restores come late.
        late = rng.choices(range(len(self._steps) // 2, len(self._steps)), k=3)
        self._rounds = {one: rng.choice(late) for one in occasions}
        closings = rng.choice((0.4, 1.0) if "retention" in occasions else (0.0, 0.15, 0.4, 1.0))
        self._closings = closings if options.closings is None else options.closings
        kinds = draw_kinds(rng, has_replicas=len(self.processes) > 1)
        damages = random.Random(f"damage {seed}").random() < _DAMAGE_FRACTION
        if damages if options.damages is None else options.damages:
            kinds += (DAMAGE_FILE,)
        self._kinds = (kinds if options.kinds is None else options.kinds) if options.faults else ()
        self._verifies_often = rng.random() < 0.5  # else calls often meet damage first
        self._verifier_passes: Counter[file_verifier.FileVerifier] = Counter()
        self._counts = Counter[str]()
        plan = Version("pro", 1, rng.randint(40, 120), rng.choice((1, 3, 6)), rng.choice((50, 150, 10**9)))
        self._business = Business(plan, self._now, self._now, self.trace, self._counts, self._explains)
        self._customers: list[Customer] = []
        self._audit = Audit(self._business, self._customers)
        self._backups = MemoryTarget()
        self._limit_bytes = _AMPLE_BYTES  # of the stores' memory
        self._adopt(self.cluster)

    def _store_settings(self) -> dict[str, Any]:
        return self._settings

    def _adopt(self, cluster: Cluster) -> None:
        """Go on with a cluster that doesn't run yet."""
        self.cluster, self.etcd, self.processes = cluster, cluster.etcd, cluster.processes
        self.partition_count = cluster.partition_count
        self.faults = MonthFaults(self, self._new_rng(), self._kinds, self._counts)
        if self.options.spared:
            self.faults.files.watch()
        for process in self.processes.values():
            process.follows_moves = "move" in self._rounds
            process.machine_bytes = 1  # so that the limit holds for a store that has never led
            process.slow_syncs = 0.0
            process.slow_modules = ("tallymark_store.checkpoints.", "tallymark_store.fold.")
            process._archive_rng = self._new_rng() if self.seed % 3 else None

    def _explains(self, message: str) -> bool:
        return self.faults.files.is_named_in(message)

    def figures(self) -> Counter[str]:
        """Return how much has happened."""
        return (
            self._counts
            + self.faults.files.counts
            + Counter(months=(self._now - self._business.began) // (30 * DAY))
        )

    # ------------------------------------------------------------ the run

    def _run(self) -> None:
        with self._watched(), logged_defects(self.found):
            self._live()
            self._rest()
            if DAMAGE_FILE in self._kinds or self.options.spared:
                self._check_spared_calls()
            self._counts["days_deleted"] = int(self._business.kept.daily_start > self._business.began)
            self._counts["months_deleted"] = int(self._business.kept.start > self._business.began)
            self._work(self._check_everything())
            self._check_backups()
            self.cluster.crash()
            contents.check_data(self.cluster)

    def _live(self) -> None:
        self._start(2 * HOUR)
        self._work(self._business.define())
        for _ in range(self.options.count):
            self._work(self._sign_up())
        for number, step in enumerate(self._steps):
            self._pass(step)
            self._round(number)

    @contextlib.contextmanager
    def _watched(self) -> Iterator[None]:
        """Have the stores' background work fit into the rounds, and tell the faults of its steps."""

        def told(kind: str, target: Any, name: str) -> Any:
            original = getattr(target, name)

            def step(*args: Any) -> Any:
                self.faults.on_work(kind)
                return original(*args)

            return mock.patch.object(target, name, step)

        verify_all = file_verifier.FileVerifier.verify_all

        async def counted_pass(verifier: file_verifier.FileVerifier) -> None:
            await verify_all(verifier)
            self._verifier_passes[verifier] += 1

        with (
            mock.patch.object(file_verifier.FileVerifier, "verify_all", counted_pass),
            mock.patch.multiple(
                file_verifier, FIRST_PASS_S=2.0 if self._verifies_often else 900.0, REST_S=8.0
            ),
            mock.patch.multiple(spiller, RETRY_S=1.0, AGING_RETRY_NS=SECOND),
            mock.patch.object(checkpointer, "RETRY_S", 1.0),
            mock.patch.object(ledger_recounts, "_SHED_POLL_S", 0.25),
            mock.patch.object(memory_budget, "unspillable_limit", side_effect=lambda _: self._limit_bytes),
            told("starting_points", recounts, "build_shedding"),
            told("deletions", MonthRecords, "drop_before"),
            told("confirmed_damage", Damage, "confirm"),
        ):
            yield

    def _start(self, time: dt.timedelta) -> None:
        self._set_clocks(time)
        self.cluster.start()
        self._go(self.cluster.is_serving, "started")
        self._business.client, self._business.now = self._client, self._now

    def _pass(self, time: dt.timedelta) -> None:
        super()._pass(time)
        self._business.client, self._business.now = self._client, self._now
        self.trace("clocks", "it is %s", self._now)

    def _round(self, number: int) -> None:
        world, rng = self.world, self.rng
        occasions = {one for one, at in self._rounds.items() if at == number}
        end_ns = world.now_ns + _ROUND_NS
        if self.options.faults:
            self.faults.draw_strikes()
            if occasions or rng.random() < 0.4:
                self.faults.plan(end_ns, 300 * MILLISECOND, start_ns=world.now_ns)
            world.after(2 * SECOND, self._mend)
        if rng.random() < 0.5:
            world.at(rng.randint(world.now_ns, end_ns), rng.choice(list(self.processes.values())).checkpoint)
        if "restore" in occasions:
            self._restore()
        if "memory_limit" in occasions:
            self._fill_memory()
        elif self._business.is_full and number == self._rounds["memory_limit"] + _FULL_ROUNDS:
            self._add_memory()
        calls = self._make_calls(erases="erasure" in occasions)
        (self._move if "move" in occasions else self._work)(calls)
        if "erasure" in occasions:  # it isn't finished while the mover reads the old files
            self._work(self._check_erased())
        self._work(self._check_some())
        world.run(end_ns)
        if "memory_limit" in occasions or (self._business.is_full and rng.random() < 0.3):
            self._check_refusals()
        elif rng.random() < 0.15:
            self._rest()

    def _wait(self, problems: Callable[[], Any], rule: str, *, seconds: int = 60) -> None:
        """Run until a function finds no more problems."""
        for _ in range(4 * seconds):
            if not (found := list(problems())):
                return
            self.world.run(self.world.now_ns + 250 * MILLISECOND)
            self._raise_defect()
        raise SimulationError(f"{rule}: after {seconds} s: {'; '.join(found)}")

    def _rest(self) -> None:
        """End all faults, wait until the replicas are whole, and compare them."""
        self.faults.strikes = {}
        self._mend()
        self.faults.files.release()
        if self._verifies_often:
            self._verifier_passes.clear()
            self._wait(self._unverified_stores, "YEAR-3", seconds=600)
        for _ in range(2):  # a store that is still starting shows only afterwards what it takes for damaged
            self._wait(self._unmended, "YEAR-3")
            self._go(lambda: not self.world.events % 20 and self.cluster.is_at_rest(), "at rest")
        self._check_digests()

    def _unverified_stores(self) -> Iterator[str]:
        """Name the stores with a damaged file whose verifier hasn't ended two passes.

        The first pass may have read the file before the damage. On a slow disk, a pass takes over a minute.
        """
        for process, _ in self.faults.files.present():
            if process.store is None or self._verifier_passes[process.node.parts.verifier] < 2:
                yield f"{process} hasn't verified its files"

    def _unmended(self) -> Iterator[str]:
        """Describe the damage that is left. Where a verifier's next pass is far off, begin it now."""
        if not self._verifies_often:
            self.faults.files.verify_now()
        return self.faults.files.unmended()

    def _check_spared_calls(self) -> None:
        """Check DAMAGE-1 after a checkpoint, because a start stops at a logged event that needs the file."""
        if self._business.is_full:
            self._add_memory()
        for process in self.processes.values():
            process.checkpoint()
        self.world.run(self.world.now_ns + SECOND)
        self._rest()
        SparedCalls(self, self._new_rng(), self._business, self._customers, self._audit).run(
            self._work, *self.options.spared or ()
        )
        self._rest()

    # ------------------------------------------------------------ the business

    def _active(self) -> list[Customer]:
        return [one for one in self._customers if one.ends is None]

    async def _sign_up(self) -> None:
        customer = Customer(len(self._customers), self._business, self._new_rng())
        await customer.sign_up()
        self._customers.append(customer)

    async def _make_calls(self, *, erases: bool) -> None:
        """Make the calls of a round, while the stores notice the date or the mover copies."""
        await asyncio.sleep(self.rng.choice((0, 0.2, 0.4)))
        if "retention" in self._rounds:
            await self._retain()
        await self._do_business()
        if erases:
            await self._erase()

    async def _do_business(self) -> None:
        rng = self.rng
        if rng.random() < 0.2 and not self._business.is_full:
            await self._sign_up()

        async def steps(customer: Customer, *, changes_past: bool, leaves: bool) -> None:
            if customer.ends is None:
                await customer.use()
            if changes_past:
                await customer.change_past()
            if leaves:
                await customer.leave()

        leaving = rng.choice(self._active()) if len(self._active()) > 2 and rng.random() < 0.15 else None
        await asyncio.gather(
            *(
                steps(one, changes_past=rng.random() < 0.5, leaves=one is leaving)
                for one in self._customers
                if not one.is_erased
            )
        )
        if rng.random() < self._closings:
            await self._close()

    def _names(self, *, are_open: bool = False) -> list[str]:
        """Return the names of the calendar months that have ended, as far as a customer's bill has."""
        names = {
            customer.name_of(month)
            for customer in self._customers
            for month in customer.months()
            if not (are_open and month in customer.closed)
        }
        return sorted(name for name in names if name < f"{self._now:%Y-%m}")

    async def _close_month(self, name: str) -> None:
        """Close all bills of a month. Only a damaged file may keep a bill open, until it is repaired."""
        while True:
            found = await self._business.done(self._client.close_bills, name)
            self.trace("finance", "closes %s: %s", name, found)
            if not found.unanswered:
                return
            if not all(map(self._business.explains, found.unanswered.values())):
                raise SimulationError(f"BILL-1: {found}")
            await asyncio.sleep(0.2)

    async def _close(self) -> None:
        names = self._names(are_open=True)
        for name in names:
            await self._close_month(name)
            self._counts["closings"] += 1
            for customer in self._customers:
                customer.closed |= {one for one in customer.months() if customer.name_of(one) == name}
        if names:
            await self._audit.check_bills(names, are_just_closed=True)

    async def _check_some(self) -> None:
        """Check a little, because reads make stores recount and review."""
        rng, audit = self.rng, self._audit
        customer = rng.choice(self._customers)
        await audit.check_present(customer)
        if (months := customer.months()) and rng.random() < 0.5:
            await audit.check_month(customer, rng.choice(months))
        if (names := self._names()) and rng.random() < 0.3:
            await audit.check_bills([rng.choice(names)])
            await audit.check_all_accounts(self._now - rng.randrange(30 * len(names)) * DAY)

    async def _check_everything(self) -> None:
        await self._audit.check_bills(self._names())

        async def check(customer: Customer) -> None:
            for position in range(0 if customer.is_erased else len(customer.facts.grants)):
                await customer.repeat_grant(position)
            await self._audit.check_present(customer)
            for month in customer.months():
                await self._audit.check_month(customer, month)

        await asyncio.gather(*map(check, self._customers))

    # ------------------------------------------------------------ retention

    async def _retain(self) -> None:
        """Have a gateway take its hourly steps, and check how far the horizons have moved."""
        horizons, announced = await self._business.done(retention.move_horizons, self.cluster.gateways[0])
        retention.check_closed(announced, self._settings["retention"], self._now, self._names(are_open=True))
        self._business.kept = retention.kept_by(horizons, announced)
        self.trace("retention", "%s", self._business.kept)

    # ------------------------------------------------------------ an erasure

    async def _erase(self) -> None:
        """Erase the oldest customer."""
        customer = self._customers[0]
        places = contents.places_of(customer.word, self.cluster)
        self._counts["erased_texts"] += any(checkpoint.TEXTS in one for one in places)
        if customer.ends is None:
            await customer.leave()
        customer.is_erased = True
        await self._business.done(self._client.accounts.erase, customer.number)
        self._counts["erasures"] += 1

    async def _check_erased(self) -> None:
        for customer in (one for one in self._customers if one.is_erased):
            while not (
                found := await self._business.done(self._client.accounts.erasure, customer.number)
            ).is_finished:
                self.trace("erasures", "left: %s", found.left)
                await asyncio.sleep(0.3)
            self.faults.files.forget_earlier_files()
            if places := contents.places_of(customer.word, self.cluster):
                raise SimulationError(f"ERASE-2: {places} have words of {customer.word}")

    # ------------------------------------------------------------ the memory limit

    def _set_limit(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        for process in self.processes.values():
            if process.node is not None and process.node.parts is not None:
                process.node.parts.capacity.limit_bytes = limit_bytes

    def _fill_memory(self) -> None:
        self._business.is_full = True
        self._set_limit(1)

    def _add_memory(self) -> None:
        """Raise the limit, and check that a new customer is accepted."""

        def restricted() -> Iterator[str]:
            yield from (
                name for name, one in contents.replicas(self.cluster) if one.epoch and one.restrictions
            )
            for name, process in self.processes.items():  # a store answers calls before its start has ended
                parts = None if process.node is None or process.is_serving else process.node.parts
                if parts is not None and parts.capacity.refused:
                    yield name

        self._set_limit(_AMPLE_BYTES)
        self._wait(restricted, "YEAR-7")
        self._business.is_full = False
        self._work(self._sign_up())

    def _check_refusals(self) -> None:
        """Check that the stores refuse new accounts, by name and by number, and new values."""
        self._rest()

        def unrestricted() -> Iterator[str]:
            for name, one in contents.replicas(self.cluster):
                if one.epoch and not (one.restrictions and one.restrictions.knows_accounts):
                    yield f"{name} doesn't restrict partition {one.partition}"

        self._wait(unrestricted, "YEAR-7")
        events = [Event(account, SUM, 1, self._now - HOUR) for account in ("a newcomer", 7)]
        events += [Event(one.name, SUM, 1, self._now - HOUR, {"member": "new"}) for one in self._active()]
        receipt = self._work(self._business.done(self._client.ingest, events))
        if [one.reason for one in receipt.rejected] != [Reason.MEMORY_FULL] * len(events):
            raise SimulationError(f"YEAR-7: new accounts and values are answered with {receipt}")
        self._counts["newcomers_refused"] += 1

    # ------------------------------------------------------------ backups and moves

    async def _back_up(self) -> layout.Backup:
        auditor = self.cluster.auditor
        coordinator = SimCoordinator(self.etcd, auditor.name, auditor.loop)
        while True:
            try:
                backup_writer = BackupWriter(
                    self._backups, coordinator, self._new_rng(), digests=True, timeout_s=3.0
                )
                summary = await backup_writer.run(auditor._clock.now_ns())
            except TallymarkError as error:
                self.trace("operator", "has no backup: %s", error)
            else:
                if not summary.lacking:
                    return layout.load_manifest(self._backups, summary.number)
                if not self._explains(str(summary.lacking)):
                    raise SimulationError(f"DAMAGE-1: a backup lacks intact files: {summary.lacking}")
                self._counts["backups_lacking_files"] += 1
            await asyncio.sleep(1)

    def _restore(self) -> None:
        self._work(self._back_up())
        self._succeed(restored_cluster(self, self._backups, self.partition_count, settings=self._settings))
        self._work(self._business.done(self._client._call, ClusterEndRestore(), ClusterInfo, None))
        self._counts["restores"] += 1

    def _move(self, calls: Awaitable[None]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            cluster = self._work(moves.move(self, Path(folder), self._settings, calls))
        self._succeed(cluster)
        self._counts["moves"] += 1

    def _succeed(self, cluster: Cluster) -> None:
        """End the cluster, and go on with its successor."""
        self.faults.is_healed = True
        self.cluster.crash()
        self._counts.update(
            work_of(self.processes.values()) + Counter(self.faults.counts) + self.faults.files.counts
        )
        self._adopt(cluster)
        self._start(2 * HOUR)
        self._work(self._check_erased())
        self._work(self._audit.check_bills(self._names()))

    def restart(self, process: Any) -> None:
        """Start a store that is down, unless its cluster has a successor."""
        if process.name in self.processes:
            super().restart(process)

    def _shed(self) -> None:
        """Wait until the ended months have left memory, and the checkpoints list their files."""

        def old_state() -> Iterator[str]:
            for process in self.processes.values():
                process.checkpoint()
            return contents.old_state(self.cluster, self._business.began, self._now)

        self._wait(old_state, "YEAR-2")
        self.world.run(self.world.now_ns + SECOND)  # for merges
        # Only a partition with new records takes a checkpoint.
        accounts = {partition_of(account, self.partition_count): account for account in range(1, 100)}
        events = [Event(account, LIFETIME, 1, self._now - HOUR) for account in accounts.values()]
        self._work(self._business.done(self._client.ingest, events))
        self._rest()
        self._wait(old_state, "YEAR-2")
        self._wait(lambda: contents.deleted_files(self.cluster, self._business.kept), "YEAR-5")
        self.world.run(self.world.now_ns + SECOND)

    def _backup_and_leaders(self) -> tuple[layout.Backup, set[tuple[str, int]]]:
        """Take a backup. Return it, and each store and partition whose leadership lasted throughout."""

        def epochs() -> set[tuple[str, int, int]]:
            return {(store, one.partition, one.epoch) for store, one in contents.replicas(self.cluster)}

        before = epochs()
        backup = self._work(self._back_up())
        return backup, {(store, partition) for store, partition, epoch in before & epochs() if epoch}

    def _check_backups(self) -> None:
        """Check that a backup after a month without late changes shares the older months' files with the last
        backup.
        """
        self._pass(2 * DAY + 2 * HOUR)
        self._shed()
        first, first_leaders = self._backup_and_leaders()
        time = self._now
        self._pass(31 * DAY + 2 * HOUR)
        for customer in self._active():
            self._work(customer.use())
        self._shed()
        second, second_leaders = self._backup_and_leaders()
        for store, partition in contents.replicas(self.cluster):
            if (store, partition.partition) not in first_leaders & second_leaders:
                continue  # each replica has its own files
            names = contents.old_files(partition, self._business.began, time)
            for file in second.partitions[partition.partition].checkpoint_files:
                if file.name in names and file.object not in first.objects:
                    raise SimulationError(
                        f"YEAR-4: the second backup stores {file.object}, of an ended month"
                    )
                self._counts["files_stored_once"] += file.name in names


def _draw_steps(rng: random.Random, months: int) -> list[dt.timedelta]:
    """Return the times between rounds. No month ends during a round."""
    steps: list[dt.timedelta] = []
    while sum(steps, dt.timedelta()) < (months - 1) * 30 * DAY:
        steps.append(rng.choice((9, 16, 25, 33)) * DAY + 2 * HOUR)
    return steps


def _draw_settings(rng: random.Random, *, has_retention: bool, recycle: bool | None) -> dict[str, Any]:
    """Return the stores' settings. Only a store that drops its log sends snapshots."""
    settings: dict[str, Any] = {
        "wal": WalConfig(segment_bytes=32 * 1024),
        "checkpoint_interval_s": rng.choice((1.0, 3.0, 600.0)),
    }
    is_drawn = rng.random() < 0.6
    if is_drawn if recycle is None else recycle:
        settings |= {"archive": "on", "recycle": True, "archive_interval_s": 3.0}
    settings["memory_bytes"] = 1 if rng.random() < 0.15 else _AMPLE_BYTES
    if has_retention:
        # Settings refuse so few months, for the sake of yearly terms. This business has none.
        settings["retention"] = rng.choice(
            (Retention(3, 0), Retention(3, 5), Retention(0, 4), Retention(0, 4))
        )
    return settings


PROFILE = Profile("years", YearSimulation, Options)
