"""DAMAGE-1: while no replica has one month's file intact, the calls that don't need that file succeed."""

from __future__ import annotations

import asyncio
import datetime as dt
import random
from collections.abc import Awaitable, Callable
from typing import Any, Final

from tallymark import Bill
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.values.identifiers import partition_of
from tallymark_store.fold.files.cell_months import OWN_MONTHS_END, decode_month_key
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.effects import Role

from ..bills.calendars import DAY
from ..bills.histories import done
from ..world.file_damage import FileDamage, kind_of
from ..world.loop import SimulationError
from . import contents
from .audit import Audit
from .customers import SUM, Business, Customer

_ANSWER_S: Final = 30.0  # the longest time for the spared calls, including an election and a snapshot
_SILENCE_S: Final = 1.0  # longer than the two heartbeats for which a leader counts on a follower
_NEAR: Final = 2  # a billing month overlaps two calendar months, so nearer months may share a file


def _months_of_old_files(partition: Partition, business: Business) -> dict[str, int]:
    """Return the month numbers of a replica's files of long ended months, by the files' names."""
    months = {one.name: one.month for one in partition.fold.month_records.files}
    for one in partition.fold.state.spilled.files:
        _, start_ns, _ = decode_month_key(one.month)
        months[one.name] = month_number(max(start_ns + 2**63 if start_ns < OWN_MONTHS_END else start_ns, 0))
    return {
        name: months[name] for name in sorted(contents.old_files(partition, business.began, business.now))
    }


class SparedCalls:
    """Damages the same month on all replicas of a cluster at rest, and makes calls. Call `run` once."""

    def __init__(
        self, simulation: Any, rng: random.Random, business: Business, customers: list[Customer], audit: Audit
    ) -> None:
        self._s = simulation
        self._rng = rng
        self._business = business
        self._customers = customers
        self._audit = audit
        self._files: FileDamage = simulation.faults.files
        self._month = 0  # the number of the damaged month
        self._bills: dict[str, list[Bill]] = {}  # of the other months, as they were before the damage

    def run(self, work: Callable[[Awaitable[Any]], Any], kind: str = "", way: str = "") -> None:
        """Make the checks, and let the operator put the files back.

        `work` runs a coroutine to its end. The kind of the files and the way of damage are drawn by default.
        """
        rng, simulation = self._rng, self._s
        self._replace_rotten_disks(work)
        customer = rng.choice([one for one in self._customers if not one.is_erased])
        number = partition_of(customer.number, simulation.partition_count)
        files = {
            process: _months_of_old_files(process.store.partitions[number], self._business)
            for process in simulation.processes.values()
        }
        choices = {(kind_of(name), month) for months in files.values() for name, month in months.items()}
        kinds = sorted({other for other, _ in choices if kind in {"", other}})
        if not kinds:
            return
        kind = rng.choice(kinds)
        self._month = rng.choice(sorted(month for other, month in choices if other == kind))
        work(self._read_other_bills())
        victim = rng.choice(list(files))
        is_wiped = len(files) > 1 and simulation.faults.may_damage(victim)
        is_stopped = rng.random() < 0.5
        if is_wiped and not is_stopped:
            # A leader that has just heard from the victim may discard a damaged replica, and so lose a second
            # one. The victim therefore falls silent first.
            victim.crash("before its disk is lost", is_power_lost=True)
            work(asyncio.sleep(_SILENCE_S))
        for process, months in files.items():
            if is_stopped:
                process.crash("before a file is damaged", is_power_lost=False)
            for name in self._files.intact_files(process, number):
                if (kind_of(name), months.get(name)) == (kind, self._month):
                    self._files.damage(process, number, name, way=way, is_held=True)
            simulation.restart(process)
        if is_wiped:
            simulation.faults.wipe(victim)
            self._business.counts["refills_despite_damage"] += 1
        work(self._make_calls(customer))
        self._business.counts[f"calls_spared_by_{kind}"] += 1

    def _replace_rotten_disks(self, work: Callable[[Awaitable[Any]], Any]) -> None:
        """Refill each store whose log has a flipped bit that the store hasn't noticed.

        A leader may discard a replica with a damaged file, to rebuild it. With a rotten log on a second
        store, only one of three replicas would be left, and DAMAGE-1 needs a majority.
        """
        for process in self._s.processes.values():
            # `may_damage` comes first, because it clears `is_tainted` of the stores that have recovered.
            if process.rotten_segments and self._s.faults.may_damage(process) and process.is_tainted:
                self._s.faults.wipe(process)
                work(self._expect_answers(self._wait_refilled()))
                self._business.counts["rotten_disks_replaced"] += 1

    def _is_far(self, time: dt.datetime) -> bool:
        return abs(month_number(to_ns(time)) - self._month) >= _NEAR

    async def _read_other_bills(self) -> None:
        closed = sorted({one.name_of(month) for one in self._customers for month in one.closed})
        starts = {name: dt.datetime.fromisoformat(f"{name}-01T00:00Z") for name in closed}
        kept = self._business.kept.start
        names = [name for name in closed if starts[name] >= kept and self._is_far(starts[name])]
        for name in self._rng.sample(names, min(len(names), 4)):
            self._bills[name] = await done(self._audit.bills, name)

    async def _make_calls(self, customer: Customer) -> None:
        await self._expect_answers(self._compare_other_bills())
        if customer.ends is None:
            await self._expect_answers(customer.use_today(takes=True))
        needing = asyncio.ensure_future(self._need_the_month(customer))
        await asyncio.sleep(1)
        await self._expect_answers(self._use_other_months(customer))
        await self._expect_answers(self._wait_refilled())
        self._files.release()
        await needing

    async def _expect_answers(self, calls: Awaitable[None]) -> None:
        try:
            async with asyncio.timeout(_ANSWER_S):
                await calls
        except (TimeoutError, TallymarkError) as error:
            raise SimulationError(f"DAMAGE-1: {calls.__name__} needs no damaged file: {error!r}") from error

    async def _compare_other_bills(self) -> None:
        for name, earlier in self._bills.items():
            found = await done(self._audit.bills, name)
            if [one for one in found if one.state == "closed"] != [
                one for one in earlier if one.state == "closed"
            ]:
                raise SimulationError(f"DAMAGE-2: the bills of {name} were {earlier}, and are {found}")

    async def _need_the_month(self, customer: Customer) -> None:
        """Make calls that are answered correctly, or else refused until the files are back."""
        near = [month for month in customer.months() if not self._is_far(month[0])]
        if self._rng.random() < 0.5:
            await self._audit.check_bills(map(customer.name_of, near))
            for month in near:
                await self._audit.check_month(customer, month)
        await asyncio.gather(*(customer.send_late(month) for month in near))

    async def _use_other_months(self, customer: Customer) -> None:
        client = self._business.client
        for one in self._customers:
            if one.ends is None:
                # After a late event, the account's balance depends on the damaged month.
                await one.use_today(takes=one is not customer)
        for month in customer.months():
            if self._is_far(month[0]) and month[0] >= self._business.kept.start + 31 * DAY:
                found = (await done(client.query, customer.number, SUM, month)).total or 0
                if found != (expected := customer.facts.total(customer.name, SUM, month)):
                    raise SimulationError(f"DAMAGE-2: {customer.word} has {found} in {month}, not {expected}")

    async def _wait_refilled(self) -> None:
        while not self._is_refilled():  # noqa: ASYNC110 - no store tells of this
            await asyncio.sleep(0.25)

    def _is_refilled(self) -> bool:
        simulation = self._s
        return all(
            process.store is not None
            and (replica := process.store.replicas.get(number)) is not None
            and replica.role is not Role.DAMAGED
            and replica.copy_id in simulation.member_copy_ids(number)
            for process in simulation.processes.values()
            for number in range(simulation.partition_count)
        )
