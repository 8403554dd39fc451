"""Corrections and reverts while everything fails, among late events, single voids, sealing, archiving,
spilling and a backup.

Each metric gets one correction or revert after the other; callers repeat each until one of them has an
answer. Periods are days. The day before yesterday is sealed from the start, and yesterday becomes sealed
during the run. These have to hold:

FIX-1  every total, group, list and ranking of an open day is that of a plain count over the events that
       should count
FIX-2  a sealed total stays, and with its adjustments it is that count; unless it is a sum, that holds for the
       month's line
FIX-3  an account has used as much of a feature as its events that count
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import msgspec

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    OperationType,
    PeriodType,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.boundaries import DAY_NS, Period, month_of
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.periods.zones import UTC
from tallymark_store.corrections.work import CorrectionRun
from tallymark_store.wal import WalConfig

from ..calls.backups import Operator, restored_cluster
from ..calls.cluster import Cluster
from ..calls.correction_calls import ALWAYS
from ..calls.simulation import CallSimulation, Options
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError
from .model import Fix, Usage, counted, total_of

METRICS = {"sum": AggType.SUM, "latest": AggType.LATEST, "set": AggType.COUNT_UNIQUE, "spent": AggType.SUM}
SECOND_METRICS = {"max": AggType.MAX, "count": AggType.COUNT}  # count the events of "sum"
TODAY_NS = EPOCH_NS // DAY_NS * DAY_NS
DAYS = [Period(TODAY_NS + day * DAY_NS, TODAY_NS + (day + 1) * DAY_NS) for day in (-2, -1, 0)]
_MONTH = month_of(TODAY_NS, UTC)
_MONTH_NAME = f"{from_ns(TODAY_NS):%Y-%m}"
# Of the feature that "spent" draws on; that metric has events of today alone, and is never sealed.
INCLUDED = 10**6
DEATHS_IN_AMENDMENTS = Options(stores=3, kinds=("kill",))
_LENGTH_NS = 4 * SECOND
_STEPS, _CALLS, _ACCOUNTS = 5, 100, 3
TIMEOUT_S = 30.0

Deed = Callable[[AsyncClient, float], Awaitable[Any]]


class _Hasty(random.Random):
    """Draws how long threads take.

    A correction has a hundred such pieces of work, so few of them take long.
    """

    def choice(self, seq: Any) -> Any:
        return super().choice(seq) if self.random() < 0.1 else seq[0]


class CorrectionSimulation(CallSimulation):
    """One run. Call `run` once.

    Attributes:
        steps: by metric its corrections and reverts, in their order, each with whether it is the revert.
        adjustments: how many there were in the end.
    """

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.steps: dict[str, list[tuple[Fix, bool]]] = {code: [] for code in METRICS}
        self.adjustments = 0
        self._accounts = [f"customer {number}" if seed % 2 else 500 + number for number in range(_ACCOUNTS)]
        self._sent: dict[str, Event] = {}  # by id
        self._voided: list[Event] = []  # that callers have tried to void
        self._sealed: dict[tuple[Any, str], Any] = {}  # the totals of the day that is sealed from the start
        self._of_months: dict[
            str, tuple[AggType, list[Usage]]
        ] = {}  # the metrics that aren't sums, as last checked
        self._busy = set(METRICS)
        self._deaths_left = 2 if self.options.kinds == DEATHS_IN_AMENDMENTS.kinds else 0
        self._awaits_seal = bool(self._deaths_left) and seed % 2 == 1
        self._sealed_ns = 0  # when yesterday is sealed, by the world's clock
        self._unlisted: set[int] = set()  # numbers of accounts that the checks of lists pass over
        self._attempts: list[Callable[[], bool]] = []  # each says whether it is over
        self._configure(self.cluster)

    def _configure(self, cluster: Cluster) -> None:
        """Have the stores archive events soon and drop them from their logs; in some seeds they spill
        cells.
        """
        for process in cluster.processes.values():
            process._archive_rng = _Hasty(self.rng.getrandbits(64))
            process.config = msgspec.structs.replace(
                process.config,
                recycle=True,
                wal=WalConfig(segment_bytes=16 * 1024),
                checkpoint_interval_s=0.5,
                archive="on",
                archive_events=40,
                archive_interval_s=0.5,
                memory_bytes=int(self.seed % 3 == 0),
            )

    def _run(self) -> None:
        replace = CorrectionRun._store_replacements

        async def replace_or_die(work: CorrectionRun, reader: Any, step: Any, events: list[Any]) -> None:
            """Have a leader die between a committed step and its amended events, a moment that drawn faults
            rarely meet.

            In some seeds the leader is only so slow that the seal comes in between.
            """
            if self._awaits_seal and any(
                DAYS[1].start_ns <= held.event.event_time_ns < TODAY_NS for held in events
            ):
                await asyncio.sleep(max(self._sealed_ns - self.world.now_ns, 0) / SECOND + 0.2)
            if events and self._deaths_left and self._busy:
                self._deaths_left -= 1
                await work._wait_folded()
                self.world.after(0, self._kill, work._store)
                await asyncio.sleep(0.01)
            await replace(work, reader, step, events)

        with mock.patch.object(CorrectionRun, "_store_replacements", replace_or_die):
            self._correct_among_faults()

    def _kill(self, store: object) -> None:
        for process in self.processes.values():
            if process.store is store:
                process.crash("killed before amended events", is_power_lost=False)
                self.faults._restart_later(process)

    def _correct_among_faults(self) -> None:
        world, rng, cluster = self.world, self.rng, self.cluster
        cluster.start()
        self._go(cluster.is_serving, "started")
        self._do(cluster, self._prepare(cluster.auditor.client))
        began_ns, end_ns = world.now_ns, world.now_ns + _LENGTH_NS
        for code in METRICS:
            world.at(began_ns + rng.randrange(SECOND), self._next_step, code)
        self._plan_calls(began_ns, end_ns)
        if self.options.faults:
            self.faults.plan(end_ns, rng.choice((300, 800)) * MILLISECOND, start_ns=began_ns)
            self.role_faults.plan(began_ns, end_ns, rng.choice((0, 1, 3, 6)))
        if rng.random() < 0.4 if self.options.backup is None else self.options.backup:
            self.operator = cluster.add_role(Operator, "operator")
            world.at(rng.randint(began_ns, end_ns), self.operator.start)
        world.run(end_ns)
        self._raise_defect()
        self.faults.heal()
        self.role_faults.heal()
        self._go(lambda: not self._busy, "through with the corrections")
        self._go(lambda: all(is_over() for is_over in self._attempts) and self._is_at_rest(), "at rest")
        self._do(cluster, self._check(cluster.auditor.client, self.steps))
        self._check_months(cluster)
        if self.operator is not None and self.operator.ended_ns:
            cluster.crash()
            self.cluster = cluster = restored_cluster(self, self.operator.target, cluster.partition_count)
            self._configure(cluster)
            cluster.start()
            self._go(cluster.is_restored, "restored")
            self._do(cluster, self._check_restored(cluster.auditor.client))
            self._check_months(cluster)

    # ------------------------------------------------------------ calls

    async def _prepare(self, client: AsyncClient) -> None:
        dimensions = [DimensionFilter(key="region"), DimensionFilter(key="plan", values=["old", "new"])]
        schemas = [
            MetricSchema(
                code=code,
                agg_type=agg,
                period_type=PeriodType.DAY,
                filters=dimensions,
                source=EventSource(metric="sum") if code in SECOND_METRICS else None,
            )
            for code, agg in (METRICS | SECOND_METRICS).items()
        ]
        for schema in schemas:
            await client.metrics.create(schema, timeout=TIMEOUT_S)
        await client.features.create(
            Feature("credits", [Draw("spent")], default=Allowance(INCLUDED, every="month")),
            timeout=TIMEOUT_S,
        )
        for account in self._accounts:  # so that the feature applies to the events from before its creation
            await client.grant(account, "credits", 0, starts_at=TODAY_NS, id="early", timeout=TIMEOUT_S)
        events = [self._event(code) for code in METRICS for _ in range(20)]
        for code in ("sum", "latest"):
            load = await client.loads.create(code, "file", timeout=TIMEOUT_S)
            events += [msgspec.structs.replace(self._event(code), metric_code=load.code) for _ in range(8)]
            await client.loads.apply(code, "file", timeout=TIMEOUT_S)
        assert (await client.ingest(events, timeout=TIMEOUT_S)).ok
        grace_seconds = (EPOCH_NS + self.world.now_ns - TODAY_NS) // SECOND + self.rng.choice((2, 3))
        self._sealed_ns = TODAY_NS + grace_seconds * SECOND - EPOCH_NS
        for schema in schemas:
            if schema.code != "spent":
                await client.metrics.update(
                    msgspec.structs.replace(schema, grace_seconds=grace_seconds), timeout=TIMEOUT_S
                )
                for account in self._accounts:
                    self._sealed[account, schema.code] = (
                        await client.query(account, schema.code, DAYS[0], timeout=TIMEOUT_S)
                    ).total

    def _plan_calls(self, began_ns: int, end_ns: int) -> None:
        for _ in range(_CALLS):
            self.world.at(self.rng.randint(began_ns, end_ns), lambda: self._begin(self._draw_call()))

    def _event(self, code: str) -> Event:
        """Return a new event, whose time no other event has."""
        rng, number = self.rng, len(self._sent)
        day = DAYS[2] if code == "spent" else rng.choice(DAYS)
        operation = (
            rng.choice((OperationType.ADD, OperationType.ADD, OperationType.REMOVE))
            if code == "set"
            else OperationType.NONE
        )
        event = Event(
            rng.choice(self._accounts),
            code,
            rng.randint(1, 4 if code == "set" else 50),
            day.start_ns + rng.randrange(3_600) * SECOND + number,
            {"plan": "old", "region": rng.choice(("eu", "us"))},
            operation,
            id=f"{rng.choice('ab')}{number}",
        )
        self._sent[str(event.id)] = event
        return event

    def _draw_call(self) -> Deed:
        if self.rng.random() < 0.9:
            event = self._event(self.rng.choice(list(METRICS)))
            return lambda client, seconds: client.ingest(event, timeout=seconds)
        event = self.rng.choice(self._voidable())
        self._voided.append(event)
        return lambda client, seconds: _void(client, event, seconds)

    def _voidable(self) -> list[Event]:
        return [one for one in self._sent.values() if one.timestamp >= TODAY_NS]

    def _next_step(self, code: str) -> None:
        steps, rng = self.steps[code], self.rng
        in_force = [fix for fix, _ in steps if (fix, True) not in steps and fix.until]
        if len(steps) >= _STEPS:
            self._busy.remove(code)
            return
        if in_force and rng.random() < 0.4:
            steps.append((rng.choice(in_force), True))
            self._insist(
                lambda client, seconds, step=steps[-1]: self._make(client, *step, seconds),
                lambda: self._pause(code),
            )
            return
        fix = _draw_fix(rng, code, f"fix {len(steps)}", self._accounts)
        if self._awaits_seal and code == "sum" and not steps:
            fix = Fix(code, fix.name, DAYS[1], {"account": None, "factor": 2})

        async def look(client: AsyncClient, seconds: float) -> None:
            terms = (await client.corrections.preview(code, fix.period, **fix.options, timeout=seconds)).terms
            fix.terms = fix.terms or terms  # of two callers, the first one's preview holds

        def apply() -> None:
            steps.append((fix, False))
            self._insist(
                lambda client, seconds: self._make(client, fix, False, seconds), lambda: self._pause(code)
            )

        self._insist(look, lambda: self.world.after(rng.choice((1, 200)) * MILLISECOND, apply))

    async def _make(self, client: AsyncClient, fix: Fix, is_revert: bool, seconds: float) -> None:
        if is_revert:
            await client.corrections.revert(fix.code, fix.name, timeout=seconds)
        elif fix.until:
            await client.corrections.apply(fix.terms, fix.name, timeout=seconds)

    def _pause(self, code: str) -> None:
        self.world.after(self.rng.randint(1, 600) * MILLISECOND, self._next_step, code)

    def _insist(self, deed: Deed, then: Callable[[], object]) -> None:
        """Have one or two callers try a call; again, until one has an answer."""
        answers: list[bool] = []

        async def answered(client: AsyncClient, seconds: float) -> None:
            await deed(client, seconds)
            answers.append(True)

        attempts = [self._begin(answered) for _ in range(self.rng.choice((1, 1, 2)))]

        def look() -> None:
            if not all(is_over() for is_over in attempts):
                self.world.after(10 * MILLISECOND, look)
            elif answers:
                then()
            else:
                self.world.after(20 * MILLISECOND, self._insist, deed, then)

        look()

    def _begin(self, deed: Deed) -> Callable[[], bool]:
        """Have some caller make a call, with little patience or much.

        Return a function that says whether the call is over.
        """
        caller, seconds = self.rng.choice(self.cluster.callers), self.rng.choice((0.05, 0.5, 1.5, 1.5))
        loop, ended = caller.loop, list[bool]()
        if loop is None or not caller.is_serving:
            return lambda: True

        async def call() -> None:
            try:
                await deed(caller.client, seconds)
            except TallymarkError as error:
                if error.code == ErrorCode.INTERNAL or not (
                    error.retriable or isinstance(error, UnavailableError)
                ):
                    self.found("a call failed", error)
            ended.append(True)

        loop.post(lambda: loop.create_task(call()))
        self._attempts.append(lambda: bool(ended) or caller.loop is not loop)
        return self._attempts[-1]

    # ------------------------------------------------------------ checks

    async def _check_restored(self, client: AsyncClient) -> None:
        """A backup has the corrections of its moment. Nobody repeats the calls that were under way then."""
        steps: dict[str, list[tuple[Fix, bool]]] = {}
        for code in METRICS:
            known = {one.name: one for one in await client.corrections.list(code, timeout=TIMEOUT_S)}
            steps[code] = [
                (fix, is_revert)
                for fix, is_revert in self.steps[code]
                if fix.name in known and (known[fix.name].reverted_at or not is_revert)
            ]
        await self._check(client, steps)

    async def _check(self, client: AsyncClient, steps: dict[str, list[tuple[Fix, bool]]]) -> None:
        voided = {str(event.id) for event in self._voided if await _void(client, event, TIMEOUT_S)}
        for code, agg in METRICS.items():
            stored = [one for account in self._accounts for one in await self._stored(client, account, code)]
            counting = [one for one in counted(stored, steps[code]) if one.event.id not in voided]
            await self._check_metric(client, code, agg, counting)
            for second, other in SECOND_METRICS.items() if code == "sum" else ():
                await self._check_metric(client, second, other, [one for one in counting if not one.load])
            for account in self._accounts if code == "spent" else ():
                used = INCLUDED - (await client.entitlement(account, "credits", timeout=TIMEOUT_S)).left
                _expect(
                    "FIX-3",
                    f"the use of {account}",
                    used,
                    sum(one.event.value for one in counting if one.account == account),
                )

    async def _stored(self, client: AsyncClient, account: Any, code: str) -> list[Usage]:
        """Return the events that callers have sent for an account, as far as they are stored."""
        events = client.list_events(
            account, 0, ALWAYS.end_ns, metric_code=code, corrected=True, timeout=TIMEOUT_S
        )
        return [
            Usage(account, self._sent[event.id], event.partition, event.offset, event.load)
            async for event in events
            if event.id in self._sent
        ]

    async def _check_metric(
        self, client: AsyncClient, code: str, agg: AggType, counting: list[Usage]
    ) -> None:
        adjustments = await client.adjustments.list(code, timeout=TIMEOUT_S)
        self.adjustments += len(adjustments)
        is_sum = agg in {AggType.SUM, AggType.COUNT}
        if not is_sum:
            self._of_months[code] = agg, counting
            _expect("FIX-2", f"the adjustments of {code} in a running month", adjustments, [])
        for day in DAYS:
            events = {
                account: [
                    one.event
                    for one in counting
                    if one.account == account and day.start_ns <= one.event.timestamp < day.end_ns
                ]
                for account in self._accounts
            }
            for account, own in events.items():
                what = f"{code} of {account} in {day}"
                found = (await client.query(account, code, day, alone=True, timeout=TIMEOUT_S)).total
                if day == DAYS[0] and code != "spent":
                    _expect("FIX-2", f"the sealed {what}", found, self._sealed[account, code])
                changes = [
                    one.change
                    for one in adjustments
                    if (one.change.account, one.change.period) == (str(account), day)
                ]
                adjusted = (found or 0) + sum(change.difference for change in changes)
                if is_sum or day == DAYS[2]:
                    _expect("FIX-1" if day == DAYS[2] else "FIX-2", what, adjusted, total_of(agg, own) or 0)
            if day == DAYS[2]:
                await self._check_reads(
                    client, code, agg, {account: own for account, own in events.items() if own}
                )

    def _check_months(self, cluster: Cluster) -> None:
        """Let the month end and be sealed, and compare the lines whose adjustments have waited for that."""
        if not self._of_months:
            return
        for clock in (
            *(one.clock for one in cluster.processes.values()),
            *(one._clock for one in cluster.roles),
        ):
            clock.jump(_MONTH.end_ns - TODAY_NS + 2 * DAY_NS)
        self._do(cluster, self._check_lines(cluster.auditor.client))

    async def _check_lines(self, client: AsyncClient) -> None:
        await client.close_bills(_MONTH_NAME, timeout=TIMEOUT_S)
        for code, (agg, counting) in self._of_months.items():
            self.adjustments += len(await client.adjustments.list(code, timeout=TIMEOUT_S))
            found = [await self._adjusted_line(client, account, code) for account in self._accounts]
            possible = [
                [
                    total_of(agg, [one.event for one in counting if payer_of(one) == account]) or 0
                    for account in self._accounts
                ]
                for payer_of in self._possible_payers()
            ]
            if found not in possible:
                raise SimulationError(f"FIX-2: the month's {code}: {found}, and none of {possible}")

    def _possible_payers(self) -> list[Callable[[Usage], Any]]:
        """Return the ways in which events may be divided among the accounts' bills."""
        return [lambda usage: usage.account]

    async def _adjusted_line(self, client: AsyncClient, account: Any, code: str) -> Any:
        """Return the month's line of a metric, plus its adjustments."""
        bill = await client.bill(account, _MONTH_NAME, timeout=TIMEOUT_S)
        adjustments = await client.adjustments.list(code, account=account, timeout=TIMEOUT_S)
        lines = [line.total or 0 for line in bill.usage if line.metric_code == code]
        return sum(lines) + sum(one.change.difference for one in adjustments)

    async def _check_reads(
        self, client: AsyncClient, code: str, agg: AggType, events: dict[Any, list[Event]]
    ) -> None:
        """Compare today's reads from period cells, from day cells and from raw events."""
        wanted = sorted((str(account), total_of(agg, own), len(own)) for account, own in events.items())
        for period in (DAYS[2], Period(TODAY_NS, TODAY_NS + 3_601 * SECOND)):
            listed = [row async for row in client.list_totals(code, period, timeout=TIMEOUT_S)]
            for name, rows in (
                ("list", listed),
                ("ranking", await client.top_accounts(code, period, timeout=TIMEOUT_S)),
            ):
                _expect(
                    "FIX-1",
                    f"the {name} of {code} in {period}",
                    sorted(
                        (row.account, row.value.total, row.value.count)
                        for row in rows
                        if row.account_id not in self._unlisted
                    ),
                    wanted,
                )
            for account, own in events.items():
                rows = await client.breakdown(
                    account, code, period, group_by=["region", "plan"], timeout=TIMEOUT_S
                )
                groups = {tuple(sorted(event.properties.items())) for event in own}
                _expect(
                    "FIX-1",
                    f"the groups of {code} of {account} in {period}",
                    {tuple(sorted(row.group.items())): row.value.total for row in rows},
                    {
                        group: total_of(agg, [event for event in own if event.properties == dict(group)])
                        for group in groups
                    },
                )

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this simulation does."""
        steps = [step for own in self.steps.values() for step in own]
        return Counter(
            corrections=sum(bool(fix.until) and not is_revert for fix, is_revert in steps),
            reverts=sum(is_revert for _, is_revert in steps),
            adjustments=self.adjustments,
        )


def _expect(rule: str, what: str, found: Any, wanted: Any) -> None:
    if found != wanted:
        raise SimulationError(f"{rule}: {what}: {found}, not {wanted}")


def _draw_fix(rng: random.Random, code: str, name: str, accounts: list[Any]) -> Fix:
    options: dict[str, Any] = {"account": rng.choice((None, None, *accounts))}
    options |= rng.choice(({}, {"where": {"region": "eu"}}, {"id_prefix": "a"}, {"load": ""}))
    if code in {"sum", "latest"} and rng.random() < 0.15:
        options["load"] = "file"
    period = rng.choice(
        (*DAYS, ALWAYS, ALWAYS, Period(TODAY_NS - DAY_NS + 1_800 * SECOND, TODAY_NS + 1_800 * SECOND))
    )
    kind = rng.random()
    if kind < 0.15:
        options["properties"], period = {"plan": "new"}, DAYS[2]
    elif kind < 0.5 and code != "set":
        options |= rng.choice(({"factor": 2}, {"value": rng.randint(1, 50)}))
    return Fix(code, name, period, options)


async def _void(client: AsyncClient, event: Event, seconds: float) -> bool:
    """Void an event; return False where it isn't stored, or belongs to a load."""
    try:
        await client.void(event.account_id, event.metric_code, id=event.id, timeout=seconds)
    except NotFoundError:
        return False
    except InvalidRequestError as error:
        if "belongs to the load" not in error.message:
            raise
        return False
    return True


PROFILE = Profile("corrections", CorrectionSimulation, Options)
