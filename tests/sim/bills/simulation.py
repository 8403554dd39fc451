"""The profile `bills`: random histories of pairs of accounts, while months pass and stores fail, against a
model of the whole bill.

BILL-1  a bill that has ended is the model's, until it is closed
BILL-2  a closed bill never changes, and its lines are the statements
BILL-3  a closed line and its adjustments add up to the model's line
BILL-4  the SDK, HTTP and the export have the same figures, and each adjustment is on one bill, unless a
        sender has it
BILL-5  a sender's reports and the adjustments that it hasn't settled add up to the model's usage
BILL-6  what is left of the grants and of a trial's overage, and the open debt, are the model's
BILL-7  a bill's plan lines and their adjustments add up to the model's, with their seats, dates and features,
        and so do the debt that the bill has incurred and paid
BILL-8  each row of a split of spend is the cost of the model's events, and a bill's rows add up to its line
        with its adjustments
BILL-9  each month of a balance's history adds up, continues the month before, has the model's usage and
        balance, and never changes once it is closed
BILL-10 each calendar month's roll-forward adds up, continues the month before, has the model's money with its
        corrections, and never changes once it is final
BILL-11 each part of an adjustment has one carrier: what a sender has settled is what its endpoint has got for
        closed bills, and exports with those parts add up to the model's usage
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
from collections import Counter
from fractions import Fraction
from typing import Any

import msgspec

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Bill,
    Cap,
    DimensionFilter,
    EventSource,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
)
from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import report_log_schema
from tallymark_alerts.senders.runs.reporter import Reporter
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_protocol.periods.zones import UTC
from tallymark_protocol.rules.carriers import payable_of, sender_of
from tallymark_runtime.cluster.records import SENDERS, metric_key, metric_of
from tallymark_runtime.system.tasks import stop_tasks

from ..calls import simulation as calls
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.coordination import SimCoordinator
from ..world.loop import MILLISECOND, SECOND, SimulationError
from .balances import BalanceCheck
from .calendars import DAY, HOUR, MINUTE, TICK, Span
from .histories import History, done
from .model import COPY, COUNT, DEFAULT_PLAN, FEATURE, METRICS, MODELS, OTHERWISE, Drawn, Lowering, Rates
from .plan_lines import expected_plan_lines, found_plan_lines
from .plan_steps import COMMITMENTS, GROUPS, draw_version, plan_of
from .rates import draw_rates, draws_of
from .readers import (
    Figures,
    Receiver,
    add_adjustment,
    all_adjustments,
    by_http,
    compare,
    exported,
    of_bills,
    plan_overage_left,
)
from .roll_forward import RollForwardCheck
from .rounds import FAILOVERS, RoundSimulation
from .spend import SpendCheck
from .timelines import Version

_SENDER_ID = "snd_0123456789abcdef"
_START = from_ns(EPOCH_NS) - 20 * DAY  # of all usage
_FOLLOW_S = 7  # three polls of moved credits
_BACKFILL_ROUND, _ERASURE_ROUND = 1, 3


class Options(calls.Options, kw_only=True):
    """The options of a run."""

    count: int = 5  # of histories
    rounds: int = 6  # some weeks apart
    steps: int = 5  # of a history in each round
    plans: bool = True  # whether accounts subscribe
    trials: bool = False  # whether all subscribers stay in trials, and not only a few
    debt: bool = True  # whether the feature carries debt, most of the time
    commitments: bool = True  # whether some plans have yearly allowances
    spend: bool = True  # whether rates of all kinds change and are dated back, and spend is checked
    balances: bool = True  # whether grants have marks, and histories and roll-forwards are checked
    priorities: bool = True  # whether grants have priorities, and expire together
    sender: bool = True  # whether a sender reports the metric "sum", which takes a quarter of the time
    outages: bool = False  # whether bills are closed while that sender is refused, absent, killed or at work
    metrics: tuple[str, ...] = METRICS  # the feature needs only "sum", which makes a run much quicker


# Options that make a run quicker.
ONLY_BILLS = {"commitments": False, "spend": False, "balances": False, "priorities": False}
OUTAGES = Options(outages=True, count=4, plans=False, debt=False, metrics=("sum",), **ONLY_BILLS)


class BillSimulation(RoundSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        kinds = options.kinds or (FAILOVERS if seed % 2 and options.faults else ())
        super().__init__(seed, msgspec.structs.replace(options, kinds=kinds))
        self._rates = [(from_ns(EPOCH_NS), self._draw_rates())]
        self._histories = [
            History(number, self._new_rng(), self._rates, _START, options.metrics, self.trace)
            for number in range(options.count)
        ]
        self._metrics = list(options.metrics)
        self._numbers: dict[str, str] = {}  # of the accounts, by name
        self._closed: dict[
            tuple[str, dt.datetime], Figures
        ] = {}  # the lines of each bill, when it was first seen closed
        self._closed_plans: dict[tuple[str, dt.datetime], Figures] = {}
        self._receiver = Receiver()
        # By identifier: the least and the most of a report that may change a closed bill. They differ only if
        # the report's hour has the bill's end.
        self._late_reports: dict[str, tuple[int, int]] = {}
        self._plans: dict[str, Version] = {}  # the current versions
        self._default = self.rng.choice((0, 30, 80)) if options.plans else 0
        self._counts = Counter[str]()
        self._balances = BalanceCheck(self._numbers, self._counts)
        self._roll_forwards = RollForwardCheck(self._numbers, _START, self._counts)
        self._debt_switches: list[dt.datetime] = []
        for history in self._histories:
            history.has_debt, history.facts.debt_switches = options.debt, self._debt_switches
            history.has_spend, history.has_marks = options.spend, options.balances
            history.has_priorities = options.priorities

    def figures(self) -> Counter[str]:
        """Return how much has happened."""
        counts = sum((one.counts for one in self._histories), self._counts)
        return counts + Counter(histories=len(self._histories), reports=len(self._receiver.reports))

    def _run(self) -> None:
        self.cluster.start()
        self._pass(dt.timedelta(minutes=20))
        self._work(self._prepare())
        for number in range(self.options.rounds):
            self.faults.plan(self.world.now_ns + SECOND, 400 * MILLISECOND, start_ns=self.world.now_ns)
            self.world.after(2 * SECOND, self._mend)
            self._work(self._round(number))
            self._pass(self.rng.choice((2, 9, 16, 25)) * DAY + 2 * HOUR)  # no month ends during a round
        for days in (0, 33):  # the second closing settles what the first has left
            self._pass(days * DAY + 2 * HOUR)
            self._work(self._close_all())
        self._work(self._check_bills())
        self._work(self._check_ways())

    def _pass(self, time: dt.timedelta) -> None:
        super()._pass(time)
        # Closed bills and settled adjustments are then read from files, or from memory, depending on the
        # leader.
        for process in self.processes.values():
            if self.rng.random() < 0.7:
                process.checkpoint()
        for history in self._histories:
            history.set_round(self._client, self._now)

    # ------------------------------------------------------------ steps for all accounts

    def _draw_rates(self) -> Rates:
        if self.options.spend:
            return draw_rates(self.rng, has_count=COUNT in self.options.metrics and self.rng.random() < 0.7)
        return {model: self.rng.randint(1, 4) for model in MODELS}

    def _feature(self) -> Feature:
        caps = [Cap("weekly", 30, "week", where={"model": "large"})] * self.options.plans
        draws = draws_of(self._rates[-1][1])
        return Feature(FEATURE, draws, caps=caps, carry_debt=bool(len(self._debt_switches) % 2) or None)

    async def _create(self, code: str, aggregation: str, **more: Any) -> None:
        keys = ["model"] * (code in {"sum", "max", "time_sum"})
        if self.options.spend and code in {"sum", COUNT}:
            keys = ["model", "member"]
        schema = MetricSchema(
            code=code,
            agg_type=AggType[aggregation.upper()],
            period_type=PeriodType.CALENDAR,
            filters=[DimensionFilter(key=key) for key in keys],
            **more,
        )
        await done(self._client.metrics.create, schema)

    async def _prepare(self) -> None:
        client = self._client
        self._rates[0] = self._now, self._rates[0][1]
        for code in self.options.metrics:
            await self._create(code, code, **({"time_unit": "hour"} if code == "time_sum" else {}))
        if self.options.debt and self.rng.random() < 0.7:
            self._debt_switches.append(self._now)
        await client.features.create(self._feature())
        if self._default:  # a partition's first version of a feature holds for all earlier time
            for account in (one for history in self._histories for one in history.facts.accounts):
                await client.entitlement(account, FEATURE)
            await client.plans.create(Plan(DEFAULT_PLAN, {FEATURE: Allowance(self._default)}, default=True))
        for code in GROUPS if self.options.plans else ():
            if self.options.commitments or code not in COMMITMENTS:
                self._plans[code] = draw_version(self.rng, code, 1)
                await client.plans.create(plan_of(self._plans[code]))
        await client.metrics.create(report_log_schema(_SENDER_ID, await client.metrics.get("sum")))
        coordinator = SimCoordinator(self.etcd, "auditor", self.cluster.auditor.loop)
        self._sender = Sender(
            kind="cloudevents", url="", secret="", metric_code="sum",
            metric_uid=metric_of(await coordinator.get(metric_key("sum"))).uid,
            event_name="usage", name="", account_ids=[], accounts=[], decimals=None, is_count=False,
            ledger_uid=1, cluster_id="",
            start_ns=to_ns(_START.replace(hour=0) - 40 * DAY), created_at_ns=EPOCH_NS,
        )  # fmt: skip
        if self.options.sender:
            await coordinator.put(SENDERS + _SENDER_ID.encode(), msgspec.msgpack.encode(self._sender))
        for history in self._histories:
            for account in history.facts.accounts:
                self._numbers[account] = str(await client.account_number(account, registers=True))
            history.facts.default = self._default
            await history.prepare(self._plans)
            for subscriber in history.subscribers.values():
                subscriber.games_trials |= self.options.trials

    async def _change_plan(self) -> None:
        """Make a new version of a plan, and perhaps migrate the subscribers."""
        client, rng = self._client, self.rng
        code = rng.choice(sorted(self._plans))
        version = self._plans[code] = draw_version(rng, code, self._plans[code].number + 1)
        await done(client.plans.update, plan_of(version))
        if when := rng.choice((None, "now", "now", "month_end")):
            self._counts["migrated"] += (await done(client.plans.migrate, code, when=when)).accounts
            self.trace("finance", "migrates to %s %s", version, when)
            for history in self._histories:
                for subscriber in history.subscribers.values():
                    subscriber.migrate(version, when)

    async def _change_rates(self) -> None:
        """Change the rates from now on, and perhaps lower them from an earlier instant on."""
        rng, rates, options = self.rng, self._draw_rates(), dict[str, Any]()
        keeps_draws = COUNT in rates or COUNT not in self._rates[-1][1]
        self._rates.append((self._now, rates))
        self._counts["new_rates"] += 1
        if self.options.spend and keeps_draws and rng.random() < 0.5:
            events = [one.time for history in self._histories for one in history.facts.drawing()]
            time = rng.choice([_START, *events])
            since = options["since"] = rng.choice(
                (time, time + TICK, time.replace(hour=0, minute=0, second=0))
            )
            self._counts["lowered_rates"] += 1
            chosen = list(rates)
            # Without `only`, an update that keeps some of the rates may be refused.
            if rates.items() & self._rates[-2][1].items() or rng.random() < 0.5:
                chosen = rng.sample(chosen, rng.randint(1, len(chosen)))
                names = {COUNT: "count:all", OTHERWISE: "otherwise" if draws_of(rates)[0].by else "sum:all"}
                options["only"] = [names.get(key, key) for key in chosen]
                self._counts["chosen_rates"] += 1
            for history in self._histories:
                accounts = history.facts.accounts[: 2 - history.is_erased]
                history.facts.lowerings.append(Lowering((since, self._now), rates, accounts, chosen))
        self.trace("finance", "changes the rates to %s at %s, %s", rates, self._now, options)
        await done(self._client.features.update, self._feature(), **options)

    async def _round(self, number: int) -> None:
        client, rng = self._client, self.rng
        if number == _BACKFILL_ROUND:
            await self._create(COPY, "sum", source=EventSource(metric="sum"))
            await done(client.backfill, COPY)
            self._metrics.append(COPY)
        if number == _ERASURE_ROUND:
            for history in self._histories:
                # The revert of a correction from before the backfill needs another one, which an erasure
                # rules out.
                history.undoable[:] = [one for one in history.undoable if one[0] != "sum" or not one[2]]
                if history.will_be_erased:
                    await history.erase()
        if number and rng.random() < (0.7 if self.options.spend else 0.3):
            await self._change_rates()
        if number and self.options.debt and rng.random() < (0.1 if len(self._debt_switches) % 2 else 0.7):
            self._debt_switches.append(self._now)
            await done(client.features.update, self._feature())

        if number and self._plans:
            await self._change_plan()

        async def steps(history: History) -> None:
            for _ in range(self.options.steps):
                await history.step(may_join=number >= _BACKFILL_ROUND)
            if number == self.options.rounds - 1 and not history.is_erased:
                for subscriber in history.subscribers.values():
                    await subscriber.deliver()
            history.note_refills()

        await asyncio.gather(*map(steps, self._histories))
        await self._settle()
        await self._check_bills()
        await self._close_some()
        if self.options.outages:
            await self._close_in_an_outage()

    async def _close_some(self) -> None:
        for name in self._ended_months():
            if self.rng.random() < 0.5:
                await self._close(name, self._histories)
            elif not (history := self.rng.choice(self._histories)).is_erased:
                await self._close(name, [history], self.rng.choice(history.facts.accounts))

    async def _close_in_an_outage(self) -> None:
        """Change closed bills, and let a bill or a credit note compete with the sender for the changes."""
        rng, kind = self.rng, self.rng.choice(("refused", "absent", "killed", "at work"))
        self.trace("the sender", "is %s", kind)
        self._counts[f"sender_{kind}"] += 1
        for history in self._histories:
            await history.send_late()
        if kind == "refused":
            self._receiver.refuses = True
            await done(self._reporter().run, Corrections(1))
            self._receiver.refuses = False
            await self._check_carriers()
        run = asyncio.create_task(self._report() if kind in {"killed", "at work"} else asyncio.sleep(0))
        await asyncio.sleep(rng.uniform(0, 0.3))
        if kind == "killed":
            await stop_tasks(run)
        for one in await done(self._client.adjustments.list, "sum"):
            with contextlib.suppress(AlreadyExistsError):  # the sender has come first
                if rng.random() < 0.5:
                    await done(self._client.adjustments.settle, "sum", one.id, credit_note="CN")
        await self._close_some()
        if kind != "killed":
            await run
        if kind == "killed" or rng.random() < 0.5:  # the endpoint forgets an open report within a day
            await self._report()
            await self._check_carriers()

    async def _settle(self) -> None:
        """Wait until moved credits have followed and no operation runs, and have the sender report."""
        client = self._client
        if any(one.facts.moves for one in self._histories):
            await asyncio.sleep(_FOLLOW_S)  # no balance shows whether expired credits have followed
        while True:
            try:
                await self._check_left()
                await self._check_trials()
                if not [one async for one in client.operations.list(running=True) if one.kind != "erase"]:
                    break
            except SimulationError:
                self._counts["waits"] += 1
                if self._counts["waits"] > 100:
                    raise
            await asyncio.sleep(1)
        if self.options.sender:
            await self._report()
            await self._check_carriers()

    def _reporter(self) -> Reporter:
        usage, clock = ClusterUsage(_SENDER_ID, self._sender, self._client), self.cluster.auditor._clock
        return Reporter(_SENDER_ID, self._sender, UTC, usage, self, None, clock, self._new_rng())

    async def _report(self) -> None:
        while (await done(self._reporter().run, Corrections(1))).accounts_behind:
            pass  # a new process compares all hours

    async def send(self, report: Report) -> Answer:
        """Pass a report on to the endpoint, and note whether it changes a closed bill."""
        answer = await self._receiver.send(report)
        if answer.verdict is Verdict.TAKEN:
            account = next(
                name for name, number in self._numbers.items() if number == report.identifier.split(".")[2]
            )
            history = next(one for one in self._histories if account in one.facts.accounts)
            ends = from_ns(report.hour.start_ns), from_ns(report.hour.end_ns) - TICK
            amounts = [report.amount * history.is_closed(account, time) for time in ends]
            self._late_reports.setdefault(report.identifier, (min(amounts), max(amounts)))
        return answer

    async def _check_carriers(self) -> None:
        settled = [one for _, one in await all_adjustments(self._client, ["sum"]) if sender_of(one)]
        for history in self._histories:
            numbers = {self._numbers[account] for account in history.facts.accounts}
            claimed = sum(payable_of(one) for one in settled if str(one.change.account_id) in numbers)
            sent = [bounds for name, bounds in self._late_reports.items() if name.split(".")[2] in numbers]
            if not sum(low for low, _ in sent) <= claimed <= sum(high for _, high in sent):
                raise SimulationError(
                    f"BILL-11: {history.facts.accounts} have {claimed} settled, and {sent} reported"
                )

    def _ended_months(self) -> list[str]:
        return sorted(
            {
                history.facts.name(account, month)
                for history in self._histories
                for account in history.facts.accounts
                for month in history.months(account)
                if month not in history.closed[account]
            }
        )

    async def _close(self, name: str, histories: list[History], account: str | None = None) -> None:
        if account is not None and name not in {
            histories[0].facts.name(account, one) for one in histories[0].months(account)
        }:
            return
        found = await done(self._client.close_bills, name, account=account)
        self.trace("finance", "closes %s of %s: %s", name, account, found)
        if found.unanswered:
            raise SimulationError(f"BILL-1: {found}")
        self._counts["closings"] += 1
        if account is None:
            self._roll_forwards.note_closing(name, self._now)
        for history in histories:
            for one in history.facts.accounts if account is None else [account]:
                history.note_closing(one, name)

    async def _close_all(self) -> None:
        await self._check_bills()
        for name in self._ended_months():
            await self._close(name, self._histories)

    # ------------------------------------------------------------ checks

    async def _check_left(self) -> None:
        for history in self._histories:
            for account in history.facts.accounts[: 2 - history.is_erased]:
                found = await done(self._client.entitlement, account, FEATURE)
                if found.debt != (owed := len(history.facts.replay(self._now + MINUTE).debts[account].units)):
                    raise SimulationError(f"BILL-6: {account} owes {found.debt}, not {owed}")
                if (left := found.left) != (expected := history.facts.left(account, self._now + MINUTE)):
                    raise SimulationError(f"BILL-6: {account} has {left} left, not {expected}")
                used = history.facts.used(account, self._now + MINUTE)
                # The period of a subscriber needn't be its billing month.
                if account not in history.subscribers and found.period_used != used:
                    raise SimulationError(f"BILL-6: {account} has used {found.period_used}, not {used}")

    async def _check_trials(self) -> None:
        for history in self._histories:
            replay = history.facts.replay(now := self._now + MINUTE)
            for account in history.facts.accounts[: 2 - history.is_erased]:
                if (expected := replay.trial_overage_left(account, now)) is None:
                    continue
                self._counts["limited_trial"] += 1
                if (left := await plan_overage_left(self._client, account)) != expected:
                    raise SimulationError(
                        f"BILL-6: the trial of {account} may go {left} over, not {expected}"
                    )

    def _expected(self, history: History, drawn: list[Drawn], account: str, month: Span) -> Figures:
        found, number = Figures(), self._numbers[account]
        for metric in self._metrics:
            found.add(number, metric, month[1], history.facts.total(account, metric, month))
        for own, (start, end) in history.facts.billed(account, month):
            for one in drawn:
                if one.account == own and start <= one.time < end:
                    found.add(number, "included", month[1], one.included)
                    found.add(number, "over", month[1], one.over)
        return found

    async def _bills(self, period: Any, account: int | None = None) -> list[Bill]:
        async def read() -> list[Bill]:
            return [one async for one in self._client.bills(period, account=account)]

        return await done(read)

    async def _check_bills(self) -> None:
        """Compare all bills that have ended with the model, and so spend and the histories of balances."""
        adjusted: dict[tuple[str, dt.datetime], Figures] = {}
        for subject, one in await all_adjustments(self._client, self._metrics):
            add_adjustment(
                adjusted.setdefault((str(one.change.account_id), from_ns(one.change.end_ns)), Figures()),
                subject,
                one,
            )
        found = await self._bills((_START, self._now + 35 * DAY))  # open adjustments are on running bills too
        bills = {(str(one.account_id), one.period.end): one for one in found}
        plan_lines = found_plan_lines(found)
        used: dict[tuple[str, Span], int] = {}
        for history in self._histories:
            drawn = history.facts.replay().drawn
            for account in history.facts.accounts:
                for month in history.months(account):
                    key, is_closed = (self._numbers[account], month[1]), month in history.closed[account]
                    bill = bills.get(key)
                    lines = of_bills([] if bill is None else [bill], with_adjustments=False)
                    if bill is not None and (bill.state, bill.period.start) != (
                        "closed" if is_closed else "ended",
                        month[0],
                    ):
                        raise SimulationError(f"BILL-1: {account} has {bill} for {month}")
                    if is_closed and self._closed.setdefault(key, Figures(lines)) != lines:
                        raise SimulationError(
                            f"BILL-2: the closed bill {key} of {account} was {self._closed[key]}, and is "
                            f"{lines}"
                        )
                    for entry, amount in adjusted.get(key, {}).items():
                        lines.add(*entry, amount)
                    compare(
                        "BILL-3" if is_closed else "BILL-1",
                        account,
                        lines,
                        self._expected(history, drawn, account, month),
                    )
                    plans = found_plan_lines([msgspec.structs.replace(bill, adjustments=[])] if bill else [])
                    if is_closed:
                        compare("BILL-2", account, plans[key], self._closed_plans.setdefault(key, plans[key]))
                    expected = expected_plan_lines(history.facts, drawn, self._numbers, account, month)
                    compare("BILL-7", account, plan_lines[key], expected)
                    used[key[0], month] = sum(
                        lines.get((key[0], one, key[1]), 0) for one in ("included", "over")
                    )
        if self.options.spend:
            spend = SpendCheck(self._client, self._histories, self._numbers, self.rng, self._counts)
            for (number, month), amount in used.items():
                await spend.check_bill(number, month, amount)
            await spend.check_others(3 * len(self._histories))
        if self.options.balances:
            await self._balances.check(self._client, self._histories)
            await self._roll_forwards.check(self._client, self._histories)

    async def _check_ways(self) -> None:
        """Compare the sums of all closed bills with the model, by each way out."""
        client, expected, adjustments = (
            self._client,
            Figures(),
            await all_adjustments(self._client, self._metrics),
        )
        names = set()
        for history in self._histories:
            drawn = history.facts.replay().drawn
            for account in history.facts.accounts:
                for month in history.months(account):
                    expected |= self._expected(history, drawn, account, month)
                    names.add(history.facts.name(account, month))
            self._counts["debt_payments"] += sum(one.debt_paid > 0 for one in drawn)
            self._counts["debts_reopened"] += sum(one.debt_paid < 0 for one in drawn)
            self._counts["debts_moved"] += sum(map(bool, history.facts.replay().moved_debts))
            await self._check_statements(history)
            if self.options.sender:
                self._check_reports(history, adjustments)
        reported = Figures()
        for subject, one in adjustments:
            self._counts[f"settled_by_{one.settlement and one.settlement.way}"] += 1
            if one.settlement is None or one.settlement.way != "bill":
                add_adjustment(expected, subject, one, -1)
            if sender_of(one):
                add_adjustment(reported, subject, one)
        ways = {"the SDK": Figures(), "HTTP": Figures(), "the export": Figures()}
        for name in sorted(names):
            found = (
                of_bills([one for one in await self._bills(name) if one.state == "closed"]),
                await done(by_http, client, name, self._numbers),
                await done(exported, client, name),
            )
            for total, figures in zip(ways.values(), found, strict=True):
                for entry, amount in figures.items():
                    total.add(*entry, amount * (entry[2] <= self._now))
        # HTTP has the running bills too, on which open adjustments stand.
        running = of_bills(
            [one for name in sorted(names) for one in await self._bills(name) if one.state != "closed"]
        )
        for entry, amount in running.items():
            ways["HTTP"].add(*entry, -amount * (entry[2] <= self._now))
        for way, figures in ways.items():
            compare("BILL-4", way, figures, expected)
        has_reported = bool(reported)
        for name in sorted(names) if has_reported else ():
            for entry, amount in (await done(exported, client, name, has_reported=True)).items():
                reported.add(*entry, -amount * (entry[2] <= self._now))
        for entry, amount in expected.items() if has_reported else ():
            reported.add(*entry, amount)
        compare("BILL-11", "the difference to the export with reported adjustments", reported, Figures())
        if late := [one for _, one in adjustments if one.settlement is None]:
            raise SimulationError(f"BILL-4: no bill has {late}")

    async def _check_statements(self, history: History) -> None:
        account = self.rng.choice(history.facts.accounts)
        month = self.rng.choice(history.months(account)[:-1])
        number, name = self._numbers[account], history.facts.name(account, month)
        is_unique = [history.facts.name(account, one) for one in history.months(account)].count(name) == 1
        for metric in self._metrics:
            statement = await done(self._client.statement, int(number), metric, name if is_unique else month)
            total = Fraction(statement.total or 0, 10 ** statement.document["decimals"])
            if total != self._closed[number, month[1]].get((number, metric, month[1]), 0):
                raise SimulationError(f"BILL-2: the statement of {account} is {statement.text}")

    def _check_reports(self, history: History, adjustments: list[tuple[str, Any]]) -> None:
        numbers = {int(self._numbers[account]) for account in history.facts.accounts}
        figures = Figures()
        for subject, one in adjustments:
            if (
                subject == "sum"
                and one.change.account_id in numbers
                and (one.settlement is None or one.settlement.way != "sender")
            ):
                add_adjustment(figures, subject, one)
        found = sum(figures.values()) + sum(self._receiver.received[number] for number in numbers)
        if found != (expected := sum(one.value for one in history.facts.counting("sum"))):
            raise SimulationError(
                f"BILL-5: reports and adjustments of {history.facts.accounts} are {found}, not {expected}: "
                f"{figures}"
            )


PROFILE = Profile("bills", BillSimulation, Options)
