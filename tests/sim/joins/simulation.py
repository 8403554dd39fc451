"""Joins and separations while everything fails, among late events, voids, takes, statements, archiving and a
backup.

Each **family** of three accounts gets one change after the other; callers repeat a change until one of them
has an answer. Metrics have days as periods. The day before yesterday is sealed from the start, and yesterday
becomes sealed during the run. These have to hold:

JOIN-1  every total, list, ranking and sum is that of a plain count over the stored events that aren't voided
JOIN-2  the first question after a change goes by the change
JOIN-3  a sealed day keeps the joins of the moment of its sealing, and a statement stays the same text
JOIN-4  what accounts have left and what they have taken add up to what they were granted, also after takes
        are voided or amended. A joined account has nothing left
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec

from tallymark import (
    AggType,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    TallymarkError,
)
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_store.wal import WalConfig

from ..calls.backups import Operator, restored_cluster
from ..calls.cluster import Cluster
from ..calls.correction_calls import ALWAYS
from ..calls.simulation import CallSimulation, Options
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError

SEALED = {"sum": AggType.SUM, "max": AggType.MAX, "latest": AggType.LATEST, "set": AggType.COUNT_UNIQUE}
# Sums without a grace time: of events, of the first ones alone, of takes.
OPEN, FIXED, SPENT = (
    "open",
    "fixed",
    "spent",
)
METRICS = SEALED | {OPEN: AggType.SUM}
FEATURE = "credits"
GRANTS = (40, 7)  # of each account
TODAY_NS = EPOCH_NS // DAY_NS * DAY_NS
DAYS = [Period(TODAY_NS + day * DAY_NS, TODAY_NS + (day + 1) * DAY_NS) for day in (-2, -1, 0)]
_LENGTH_NS = 4 * SECOND  # of the disturbed time
_SKEW_NS = SECOND  # more than the clocks of stores differ from the world's
_FAMILIES, _CHANGES, _CALLS, _CORRECTED = 2, 7, 120, 6
_POLLS_S = 5.0  # within which moved credits follow a correction
_TIMEOUT_S = 30.0

Into = dict[Any, Any]  # by joined account, the account that stays
Deed = Callable[[AsyncClient, float], Awaitable[Any]]


class State(NamedTuple):
    """Joins of a family, and when they may have been in force."""

    into: Into
    first_ns: int
    last_ns: int = 2**63


class Family:
    """Three accounts, and the joins that they have gone through."""

    def __init__(self, simulation: JoinSimulation, accounts: list[Any], rng: random.Random) -> None:
        self.accounts = accounts
        self.states = [State({}, 0)]
        self.is_over = False
        self._s = simulation
        self._rng = rng

    def fixed(self, account: Any) -> int:
        """Return the value of an account's only event of FIXED."""
        return 10 ** self.accounts.index(account)

    def change(self) -> None:
        """Draw the next change, and have callers make it.

        A join that would make a chain has to be refused.
        """
        into, rng = self.states[-1].into, self._rng
        if len(self.states) > _CHANGES:
            self.is_over = True
            return
        account, other = rng.sample(self.accounts, 2)
        if account in into:
            wanted, other = {one: stays for one, stays in into.items() if one != account}, into[account]
        else:
            wanted = into if other in into or account in into.values() else into | {account: other}

        async def make(client: AsyncClient, seconds: float) -> None:
            if account in into:
                await client.accounts.separate(account, timeout=seconds)
            elif wanted is not into:
                await client.accounts.join(account, into=other, timeout=seconds)
            else:
                try:
                    await client.accounts.join(account, into=other, timeout=seconds)
                except InvalidRequestError:
                    return
                raise SimulationError(f"{account} was joined into {other}, beside {into}")
            found = (await client.query_realtime(other, FIXED, timeout=seconds)).total
            if found != sum(self.fixed(one) for one in self.accounts if wanted.get(one, one) == other):
                raise SimulationError(f"JOIN-2: {other} has {found} after the change to {wanted}")

        self.states.append(State(wanted, self._s.world.now_ns))
        if self._s.options.faults and rng.random() < 0.2:  # the query node hears of the change late
            pair = "etcd", self._s.cluster.query.name
            self._s.network.cut(*pair)
            self._s.world.after(rng.randint(50, 500) * MILLISECOND, self._s.network.mend, *pair)
        self._insist(make)

    def _insist(self, make: Deed) -> None:
        """Have one or two callers try a change; again, until one has an answer."""
        simulation, rng = self._s, self._rng
        attempts = [simulation.begin(make) for _ in range(rng.choice((1, 1, 2)))]

        def look() -> None:
            if not all(attempt.is_over for attempt in attempts):
                simulation.world.after(10 * MILLISECOND, look)
            elif not any(attempt.is_answered for attempt in attempts):
                simulation.world.after(20 * MILLISECOND, self._insist, make)
            else:
                self.states[-2] = self.states[-2]._replace(last_ns=simulation.world.now_ns)
                simulation.world.after(rng.randint(1, 1_200) * MILLISECOND, self.change)

        look()

    def between(self, start_ns: int, end_ns: int) -> list[Into]:
        """Return the joins that may have been in force at some moment of a time."""
        return [state.into for state in self.states if state.first_ns <= end_ns and start_ns <= state.last_ns]


class Attempt:
    """A call of a caller, who may die meanwhile."""

    def __init__(self, caller: Any) -> None:
        self.is_answered = False
        self.has_ended = caller.loop is None or not caller.is_serving
        self._caller = caller
        self._loop = caller.loop

    @property
    def is_over(self) -> bool:
        """Whether the caller does nothing more for the call."""
        return self.has_ended or self._caller.loop is not self._loop


class JoinSimulation(CallSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        rng = self.rng
        _let_archive(self.cluster)
        accounts = [f"customer {number}" if seed % 2 else 500 + number for number in range(3 * _FAMILIES)]
        self.families = [
            Family(self, accounts[at : at + 3], self._new_rng()) for at in range(0, len(accounts), 3)
        ]
        self.has_backup = rng.random() < 0.4 if self.options.backup is None else self.options.backup
        self._accounts = accounts
        self._attempts: list[Attempt] = []
        self._sent: dict[str, Event] = {}  # by id
        self._stored: set[str] = set()  # the ids that callers were told are stored
        self._voided: set[str] = set()  # likewise
        self._doubted: set[str] = set()  # the ids that callers have tried to void
        self._statements: dict[tuple[Any, str, Period], set[str]] = {}
        self._takes: list[tuple[Any, str, int]] = []  # account, id and value
        self._given_back = 0  # takes that were corrected
        self._sealed_ns = 0  # when yesterday is sealed
        self._sealed_joins = 0

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this profile does."""
        return Counter(
            changes=sum(
                a.into != b.into
                for one in self.families
                for a, b in zip(one.states, one.states[1:], strict=False)
            ),
            statements=len(self._statements),
            voids=len(self._voided),
            given_back=self._given_back,
            # Families whose joins of yesterday are others than those at the end.
            sealed_joins=self._sealed_joins,
        )

    def _run(self) -> None:
        world, rng, cluster = self.world, self.rng, self.cluster
        cluster.start()
        self._go(cluster.is_serving, "started")
        self._do(cluster, self._prepare(cluster.auditor.client))
        began_ns = world.now_ns
        end_ns = began_ns + _LENGTH_NS
        for family in self.families:
            world.at(began_ns + rng.randrange(SECOND), family.change)
        for _ in range(_CALLS):
            world.at(rng.randint(began_ns, end_ns), lambda: self.begin(self._draw_call()))
        if self.options.faults:
            self.faults.plan(end_ns, rng.choice((300, 800)) * MILLISECOND, start_ns=began_ns)
            self.role_faults.plan(began_ns, end_ns, rng.choice((0, 1, 3, 6)))
        if self.has_backup:
            self.operator = cluster.add_role(Operator, "operator")
            world.at(rng.randint(began_ns, end_ns), self.operator.start)
        world.run(end_ns)
        self._raise_defect()
        self.faults.heal()
        self.role_faults.heal()
        self._go(lambda: all(family.is_over for family in self.families), "through with the changes")
        self._go(lambda: all(one.is_over for one in self._attempts) and self._is_at_rest(), "at rest")
        self._do(cluster, self._correct_takes(cluster.auditor.client))
        self._do(cluster, self._check_at_rest(cluster.auditor.client))
        if self.operator is not None and self.operator.ended_ns:
            cluster.crash()
            self.cluster = cluster = restored_cluster(self, self.operator.target, cluster.partition_count)
            _let_archive(cluster)
            cluster.start()
            self._go(cluster.is_restored, "restored")
            self._do(cluster, self._check_restored(cluster.auditor.client, self.operator))

    # ------------------------------------------------------------ calls

    async def _prepare(self, client: AsyncClient) -> None:
        schemas = [
            MetricSchema(code=code, agg_type=agg, period_type=PeriodType.DAY)
            for code, agg in (METRICS | {FIXED: AggType.SUM, SPENT: AggType.SUM}).items()
        ]
        for schema in schemas:
            await client.metrics.create(schema, timeout=_TIMEOUT_S)
        await client.features.create(Feature(FEATURE, [Draw(SPENT)]), timeout=_TIMEOUT_S)
        events = [
            self._event(account, code, day) for account in self._accounts for code in METRICS for day in DAYS
        ]
        self._stored |= set(self._sent)
        events += [
            Event(one, FIXED, family.fixed(one)) for family in self.families for one in family.accounts
        ]
        assert (await client.ingest(events, timeout=_TIMEOUT_S)).ok
        for account in self._accounts:
            for amount in GRANTS:
                await client.grant(account, FEATURE, amount, id=f"paid {amount}", timeout=_TIMEOUT_S)
        self._sealed_ns = (self.world.now_ns // SECOND + self.rng.choice((2, 3))) * SECOND
        grace_seconds = (EPOCH_NS + self._sealed_ns - TODAY_NS) // SECOND
        for schema in schemas[: len(SEALED)]:
            await client.metrics.update(
                msgspec.structs.replace(schema, grace_seconds=grace_seconds), timeout=_TIMEOUT_S
            )

    def _event(self, account: Any, code: str, day: Period) -> Event:
        """Return a new event, whose time no other event has."""
        number = len(self._sent)
        time_ns = day.start_ns + self.rng.randrange(3_600) * SECOND + number
        event = self._sent[str(number)] = Event(
            account, code, self.rng.randint(1, 9), time_ns, id=str(number)
        )
        return event

    def _draw_call(self) -> Deed:
        rng = self.rng
        kind, account = rng.random(), rng.choice(self._accounts)
        if kind < 0.45:
            event = self._event(account, rng.choice(list(METRICS)), rng.choice(DAYS))
            return lambda client, seconds: self._ingest(client, event, seconds)
        if kind < 0.6:
            event = rng.choice(
                [one for one in self._sent.values() if METRICS[one.metric_code] is AggType.SUM]
            )
            return lambda client, seconds: self._void(client, event, seconds)
        if kind < 0.75:
            value, name = rng.randint(1, 9), f"take {len(self._takes)}"
            self._takes.append((account, name, value))
            return lambda client, seconds: client.take(account, SPENT, value, id=name, timeout=seconds)
        key = account, rng.choice(list(SEALED)), rng.choice((DAYS[0], DAYS[1], DAYS[1]))
        return lambda client, seconds: self._state(client, key, seconds)

    async def _ingest(self, client: AsyncClient, event: Event, seconds: float) -> None:
        if (await client.ingest(event, timeout=seconds)).ok:
            self._stored.add(str(event.id))

    async def _void(self, client: AsyncClient, event: Event, seconds: float) -> None:
        self._doubted.add(str(event.id))
        try:
            await client.void(event.account_id, event.metric_code, id=event.id, timeout=seconds)
        except InvalidRequestError, NotFoundError:
            return  # the event's day is sealed, or the event isn't stored
        self._voided.add(str(event.id))

    async def _correct_takes(self, client: AsyncClient) -> None:
        """Void or amend some takes, whose credits may have moved many times since, and let the gateways
        poll.
        """
        for account, name, value in self.rng.sample(self._takes, min(len(self._takes), _CORRECTED)):
            with contextlib.suppress(NotFoundError):  # the take was refused or lost
                if self.rng.random() < 0.7:
                    await client.void(account, SPENT, id=name, timeout=_TIMEOUT_S)
                else:
                    await client.amend(account, SPENT, id=name, value=value // 2, timeout=_TIMEOUT_S)
                self._given_back += 1
        await asyncio.sleep(_POLLS_S)

    async def _state(self, client: AsyncClient, key: tuple[Any, str, Period], seconds: float) -> None:
        try:
            text = (await client.statement(*key, timeout=seconds)).text
        except InvalidRequestError as error:
            if "is sealed from" in error.message:
                return
            raise
        texts = self._statements.setdefault(key, set())
        texts.add(text)
        if len(texts) > 1:
            raise SimulationError(f"JOIN-3: the statement of {key} has changed: {sorted(texts)}")

    def begin(self, deed: Deed) -> Attempt:
        """Have some caller make a call, with little patience or much."""
        caller, seconds = self.rng.choice(self.cluster.callers), self.rng.choice((0.05, 0.5, 1.5, 1.5))
        cancel_s = self.rng.choice((0.003, 0.01, 0.03)) if self.rng.random() < 0.2 else None
        attempt = Attempt(caller)

        async def call() -> None:
            try:
                async with asyncio.timeout(cancel_s):
                    await deed(caller.client, seconds)
                attempt.is_answered = True
            except TimeoutError:
                pass
            except (SimulationError, InvalidRequestError, NotFoundError) as error:
                self.found("a call failed", error)
            except TallymarkError as error:
                if error.code == ErrorCode.INTERNAL:
                    self.found("a call failed", error)
            attempt.has_ended = True

        if not attempt.has_ended:
            self._attempts.append(attempt)
            caller.loop.post(lambda loop=caller.loop: loop.create_task(call()))
        return attempt

    # ------------------------------------------------------------ checks

    async def _check_at_rest(self, client: AsyncClient) -> None:
        into = {one: stays for family in self.families for one, stays in family.states[-1].into.items()}
        if await self._joins(client) != into:
            raise SimulationError(f"the joins are {await self._joins(client)}, not {into}")
        stored, voided = await self._events(client)
        if not (self._stored <= stored and self._voided <= voided <= self._doubted):
            raise SimulationError("events are missing, or are voided though nobody has asked for that")
        around = self._sealed_ns - _SKEW_NS, self._sealed_ns + _SKEW_NS
        await self._check(
            client, stored - voided, into, [family.between(*around) for family in self.families]
        )
        for key in list(self._statements):
            await self._state(client, key, _TIMEOUT_S)

    async def _check_restored(self, client: AsyncClient, operator: Operator) -> None:
        """A backup has the joins of its moment.

        Nobody repeats the changes whose credits were on their way.
        """
        into = await self._joins(client)
        for family in self.families:
            own = {one: stays for one, stays in into.items() if one in family.accounts}
            if own not in family.between(operator.began_ns, operator.ended_ns):
                raise SimulationError(f"the backup has the joins {own}, which are not of its moment")
        stored, voided = await self._events(client)
        around = (
            min(self._sealed_ns - _SKEW_NS, operator.began_ns),
            min(self._sealed_ns + _SKEW_NS, operator.ended_ns),
        )
        await self._check(
            client, stored - voided, into, [family.between(*around) for family in self.families]
        )

    async def _joins(self, client: AsyncClient) -> Into:
        accounts = {str(account): account for account in self._accounts}
        return {
            accounts[one.account]: accounts[one.into]
            for one in await client.accounts.joins(timeout=_TIMEOUT_S)
        }

    async def _events(self, client: AsyncClient) -> tuple[set[str], set[str]]:
        """Return the ids of the stored events, and of the voided ones: callers that gave up don't know
        them.
        """
        stored, voided = set(), set()
        for account in self._accounts:
            for code in METRICS:
                events = client.list_events(account, 0, ALWAYS.end_ns, metric_code=code, timeout=_TIMEOUT_S)
                ids = {event.offset: str(event.id) async for event in events}
                stored |= set(ids.values())
                voided |= {
                    ids[one.event.offset]
                    async for one in client.list_voided(account, code, timeout=_TIMEOUT_S)
                }
        return stored, voided

    async def _check(self, client: AsyncClient, ids: set[str], into: Into, sealed: list[list[Into]]) -> None:
        """Compare all reads with a count. `sealed` has for each family the joins that yesterday may have."""
        events = sorted((self._sent[one] for one in ids), key=lambda event: event.timestamp)
        yesterday: Into = {}
        for family, allowed in zip(self.families, sealed, strict=True):
            fitting = [state for state in allowed if await self._fits(client, events, family, state)]
            if not fitting:
                raise SimulationError(f"JOIN-3: the totals of yesterday go by none of the joins {allowed}")
            yesterday |= fitting[0]
            self._sealed_joins += fitting[0] != {one: into[one] for one in family.accounts if one in into}
        for code in METRICS:
            for period in (*DAYS, ALWAYS):
                joins = [{}, yesterday, into] if code in SEALED else [into] * 3
                await self._check_reads(client, code, period, _counted(events, code, period, joins))
        await self._check_credits(client, into)

    async def _fits(self, client: AsyncClient, events: list[Event], family: Family, state: Into) -> bool:
        """Return whether yesterday goes by some joins.

        Each account has an event there that can't be voided.
        """
        counted = _counted(events, "max", DAYS[1], [state] * 3)
        found = [await client.query(one, "max", DAYS[1], timeout=_TIMEOUT_S) for one in family.accounts]
        return [one.count for one in found] == [len(counted.get(one, ())) for one in family.accounts]

    async def _check_reads(
        self, client: AsyncClient, code: str, period: Period, values: dict[Any, list[int]]
    ) -> None:
        total = _TOTALS[METRICS[code]]
        wanted = sorted((str(account), total(own), len(own)) for account, own in values.items())
        each = [
            (str(one), await client.query(one, code, period, timeout=_TIMEOUT_S)) for one in self._accounts
        ]
        reads = {
            "totals": [(account, found.total, found.count) for account, found in each if found.count],
            "the list": [
                (row.account, row.value.total, row.value.count)
                async for row in client.list_totals(code, period, timeout=_TIMEOUT_S)
            ],
            "the ranking": [
                (row.account, row.value.total, row.value.count)
                for row in await client.top_accounts(code, period, timeout=_TIMEOUT_S)
            ],
        }
        for name, found in reads.items():
            if sorted(found) != wanted:
                raise SimulationError(f"JOIN-1: {name} of {code} in {period}: {sorted(found)}, not {wanted}")
        whole = await client.query(None, code, period, timeout=_TIMEOUT_S)
        if (whole.total, whole.value.accounts) != (sum(one[1] for one in wanted), len(wanted)):
            raise SimulationError(f"JOIN-1: the sum of {code} in {period} is {whole.value}, of {wanted}")

    async def _check_credits(self, client: AsyncClient, into: Into) -> None:
        for family in self.families:
            left, taken = {}, 0
            for one in family.accounts:
                left[one] = (await client.entitlement(one, FEATURE, timeout=_TIMEOUT_S)).left
                taken += (await client.query(one, SPENT, ALWAYS, alone=True, timeout=_TIMEOUT_S)).sum
            if sum(left.values()) + taken != 3 * sum(GRANTS) or any(left[one] for one in left if one in into):
                raise SimulationError(
                    f"JOIN-4: with the joins {into} accounts have {left} left, and took {taken}"
                )


def _let_archive(cluster: Cluster) -> None:
    """Have the stores of a cluster that doesn't run yet archive events soon, and drop them from their
    logs.
    """
    for process in cluster.processes.values():
        process.config = msgspec.structs.replace(
            process.config,
            recycle=True,
            wal=WalConfig(segment_bytes=8 * 1024),
            checkpoint_interval_s=0.5,
            archive="on",
            archive_events=40,
            archive_interval_s=0.5,
        )


_TOTALS: dict[AggType, Callable[[list[int]], int]] = {
    AggType.SUM: sum,
    AggType.MAX: max,
    AggType.LATEST: lambda values: values[-1],
    AggType.COUNT_UNIQUE: lambda values: len(set(values)),
}


def _counted(events: list[Any], code: str, period: Period, joins: list[Into]) -> dict[Any, list[int]]:
    """Return by account the values that count for it in a period; `joins` has those of each of DAYS."""
    found: dict[Any, list[int]] = {}
    for event in events:
        if event.metric_code == code and period.start_ns <= event.timestamp < period.end_ns:
            into = joins[(event.timestamp - DAYS[0].start_ns) // DAY_NS]
            found.setdefault(into.get(event.account_id, event.account_id), []).append(event.value)
    return found


PROFILE = Profile("joins", JoinSimulation, Options)
