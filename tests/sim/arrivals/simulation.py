"""The profile `arrivals`: several accounts get the same dated calls, payments, refunds and usage, in
different orders and with different delays, while months pass and stores fail.

ORDER-1  all orders of a history give the same billing day, subscriptions, balances and bills
ORDER-2  the first billing month starts with the first subscription, and each event is on the bill of its time
ORDER-3  the bills and the balance of a plain history are those of the model of `tests/sim/bills`
ORDER-4  bills that are closed between the arrivals never change, and with their adjustments have all usage
"""

from __future__ import annotations

import asyncio
import datetime as dt
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import msgspec

from tallymark import AggType, Allowance, Bill, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_protocol.values.identifiers import partition_of

from ..bills.calendars import DAY, HOUR, MINUTE, NEVER
from ..bills.histories import change_since, done
from ..bills.model import DEFAULT_PLAN, FEATURE, OTHERWISE, Facts, Grant, Usage
from ..bills.plan_lines import expected_plan_lines, found_plan_lines
from ..bills.plan_steps import PLANS, Call, draw_version, plan_of
from ..bills.readers import compare
from ..bills.rounds import FAILOVERS, RoundSimulation
from ..calls import simulation as calls
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError
from .expectations import add_history
from .histories import OTHER_METRIC, History, Refund, Step, time_of

_START = from_ns(EPOCH_NS) + 2 * DAY  # of all histories
_ROUNDS, _ROUND_LENGTH = 3, 25 * DAY
_OTHER_FEATURE = "reports"
_OWN_FIELDS = {"account", "account_id", "account_name", "as_of"}  # they name an account, or a place in a log


class Options(calls.Options, kw_only=True):
    """The options of a run."""

    count: int = 5  # of histories
    orders: int = 3  # of each history: in time order, reversed, and random ones
    closes: bool = True  # whether a further account gets a random order, while its bills are closed


QUICK = Options(count=3, closes=False, stores=1, faults=False)


class ArrivalSimulation(RoundSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        kinds = options.kinds or (FAILOVERS if seed % 2 and options.faults else ())
        super().__init__(seed, msgspec.structs.replace(options, kinds=kinds))
        rng, end = self.rng, from_ns(EPOCH_NS) + _ROUNDS * _ROUND_LENGTH
        self._plans = {code: draw_version(rng, code, 1) for codes in PLANS.values() for code in codes}
        self._default, self._has_debt = rng.choice((0, 30, 80)), rng.random() < 0.5
        self._histories = [History(self._new_rng(), _START, end) for _ in range(options.count)]
        self._counts = Counter(histories=options.count)
        self._closed: dict[tuple[str, dt.datetime], Bill] = {}  # by account and end, as they were first seen

    def figures(self) -> Counter[str]:
        """Return how much has happened."""
        return self._counts

    def _run(self) -> None:
        self.cluster.start()
        self._pass(dt.timedelta(minutes=20))
        self._created = self._now
        self._work(self._prepare())
        arrivals = {
            _account(number, order): self._arrivals(history, order)
            for number, history in enumerate(self._histories)
            for order in range(self.options.orders + self.options.closes)
        }
        for number in range(_ROUNDS):
            self._pass(_ROUND_LENGTH + 2 * HOUR)
            self.faults.plan(self.world.now_ns + SECOND, 400 * MILLISECOND, start_ns=self.world.now_ns)
            self.world.after(2 * SECOND, self._mend)
            self._work(self._deliver({account: rounds[number] for account, rounds in arrivals.items()}))
            if self.options.closes:
                self._work(self._close_some())
        self._work(self._check())
        self._pass(35 * DAY + 2 * HOUR)  # the running months end
        self._work(self._check())

    async def _prepare(self) -> None:
        client, rng = self._client, self.rng
        for code in ("sum", OTHER_METRIC):
            schema = MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
            await done(client.metrics.create, schema)
        await client.features.create(Feature(FEATURE, [Draw("sum")], carry_debt=self._has_debt or None))
        default = Allowance(100, rng.choice(("day", "month", "month")))
        await client.features.create(Feature(_OTHER_FEATURE, [Draw(OTHER_METRIC)], default=default))
        # A partition learns of a feature at its first use, and earlier usage incurs no debt.
        for account in {partition_of(one, self.cluster.partition_count): one for one in range(20)}.values():
            await client.entitlement(account, FEATURE)
        if self._default:
            await client.plans.create(Plan(DEFAULT_PLAN, {FEATURE: Allowance(self._default)}, default=True))
        for version in self._plans.values():
            await client.plans.create(plan_of(version, has_caps=False))  # they count events as they arrive

    # ------------------------------------------------------------ arrivals

    def _arrivals(self, history: History, order: int) -> list[list[Step]]:
        """Return what arrives in each round. Order 0 is that of time, and order 1 its reverse."""
        rng, rounds = self.rng, [list[Step]() for _ in range(_ROUNDS)]
        repeatable = [one for one in history.steps if order > 1 and not isinstance(one, Usage)]
        repeated = [one for one in repeatable if rng.random() < 0.15]  # as webhooks are
        steps = [*history.steps, *repeated]
        for step in map(_without_billing_options, steps) if order == self.options.orders else steps:
            earliest = min((time_of(step) - from_ns(EPOCH_NS)) // _ROUND_LENGTH, _ROUNDS - 1)
            rounds[(earliest, -1, rng.randrange(earliest, _ROUNDS))[min(order, 2)]].append(step)
        for steps in rounds if order > 1 else ():
            rng.shuffle(steps)
        return [steps[::-1] for steps in rounds] if order == 1 else rounds

    async def _deliver(self, arrivals: dict[str, list[Step]]) -> None:
        async def deliver(account: str, steps: list[Step]) -> None:
            for step in steps:
                self.trace(account, "gets %s", step)
                self._counts[await self._send(account, step)] += 1

        await asyncio.gather(*(deliver(account, steps) for account, steps in arrivals.items()))

    async def _send(self, account: str, step: Step) -> str:
        """Make a step's call, and return what kind of step it is."""
        client = self._client
        if isinstance(step, Usage):
            receipt = await done(
                client.ingest,
                Event(account, step.metric, step.value, step.time, id=f"{step.id} of {account}"),
            )
            if receipt.n_rejected:
                raise SimulationError(f"ORDER-2: an event is refused: {receipt.rejected}")
            return "events"
        if isinstance(step, Refund):
            await self._send(account, step.grant)  # the server grants a payment's credits before its refund
            grant = replace(step.grant, account=account)
            await change_since(client, grant, step.amount, step.time, f"refund of {grant.id} of {account}")
            return "refunds"
        if isinstance(step, Grant):
            terms = {"starts_at": step.starts, "expires_at": None if step.expires == NEVER else step.expires}
            terms |= {"every": step.every, "limit": "soft" if step.is_soft else "hard", "paid": step.is_paid}
            await done(client.grant, account, FEATURE, step.amount, id=step.id, **terms)
            return "payments" if step.is_paid else "recurring_grants"
        await done(getattr(client, step.name), account, step.fact.plan, when=step.fact.when, **step.options)
        return "restarts" if step.fact.first_month == "new" else step.fact.kind

    async def _close_some(self) -> None:
        for number in range(self.options.count):
            account = _account(number, self.options.orders)
            await done(self._client.account_number, account, registers=True)
            bills = await self._bills(account)
            names = {one.month for one in bills} - {one.month for one in bills if one.period.end > self._now}
            for name in sorted(names)[: self.rng.randint(0, 2)]:
                await done(self._client.close_bills, name, account=account)
            for bill in await self._bills(account):
                if bill.state == "closed":
                    self._closed.setdefault((account, bill.period.end), bill)

    # ------------------------------------------------------------ checks

    async def _check_closed(self, account: str, history: History) -> None:
        bills = await self._bills(account)
        for (own, end), closed in self._closed.items():
            found = next((one for one in bills if one.period.end == end), None)
            if found is None and _is_omitted(closed, bills):
                continue
            if own == account and (found is None or _lines(found) != _lines(closed)):
                raise SimulationError(f"ORDER-4: the closed bill of {account} was {closed}, and is {found}")
        used = sum(one.value for one in history.steps if isinstance(one, Usage) and one.metric == "sum")
        adjustments = [one for bill in bills for one in bill.adjustments]
        total = sum(line.total for one in bills for line in one.usage if line.metric_code == "sum")
        total += sum(one.total for one in adjustments if not one.feature and one.change.metric_code == "sum")
        drawn = sum(line.used for one in bills for line in one.features if line.feature == FEATURE)
        drawn += sum(one.total + one.included for one in adjustments if one.feature == FEATURE)
        if (total, drawn) != (used, used):
            raise SimulationError(f"ORDER-4: {account} has used {used}, and is billed {total} and {drawn}")
        self._counts["adjustments"] += len(adjustments)

    async def _check(self) -> None:
        for number, history in enumerate(self._histories):
            first, *others = (_account(number, order) for order in range(self.options.orders))
            expected = await self._view(first)
            for account in others:
                found = await self._view(account)
                wrong = [
                    f"{name} is {found.get(name)}, not {expected.get(name)}"
                    for name in expected | found
                    if found.get(name) != expected.get(name)
                ]
                if wrong:
                    raise SimulationError(f"ORDER-1: {account} differs from {first}: {'; '.join(wrong[:5])}")
            bills = await self._bills(first)
            _check_periods(first, history, bills)
            if history.is_plain:
                await self._check_with_model(first, history, bills)
            if self.options.closes:
                await self._check_closed(_account(number, self.options.orders), history)

    async def _bills(self, account: str) -> list[Bill]:
        async def read() -> list[Bill]:
            return [one async for one in self._client.bills((_START, self._now + 35 * DAY), account=account)]

        return await done(read)

    async def _view(self, account: str) -> dict[str, Any]:
        """Return all that the SDK shows of an account, without what tells it from other accounts."""
        client = self._client
        found = {
            "the billing day": await done(client.accounts.billing, account),
            "the list of subscriptions": await done(client.subscriptions, account, include_paused=True),
        }
        for feature in (FEATURE, _OTHER_FEATURE):
            found[f"the balance of {feature}"] = await done(client.entitlement, account, feature)
        found |= {f"the bill until {one.period.end}": one for one in await self._bills(account)}
        return dict(_fields("", msgspec.to_builtins(found, enc_hook=str)))

    async def _check_with_model(self, account: str, history: History, bills: list[Bill]) -> None:
        facts = Facts((account,), [(self._created, {OTHERWISE: 1})], default=self._default)
        facts.debt_switches += [self._created] * self._has_debt
        add_history(facts, history, self._plans)
        left, now = (await done(self._client.entitlement, account, FEATURE)).left, self._now + MINUTE
        if left != (expected := facts.left(account, now)):
            raise SimulationError(f"ORDER-3: {account} has {left} left, not {expected}")
        lines, drawn = found_plan_lines(bills), facts.replay().drawn
        for bill in (one for one in bills if history.signup <= one.period.start and one.state == "ended"):
            month, number = facts.month(account, bill.period.start), str(bill.account_id)
            own = [one for one in drawn if month[0] <= one.time < month[1]]
            found = bill.period.start, bill.period.end, [(one.included, one.over) for one in bill.features]
            usage = sum(one.included for one in own), sum(one.over for one in own)
            if found not in [(*month, [usage])] + [(*month, [])] * (usage == (0, 0)):
                raise SimulationError(f"ORDER-3: {account} has the bill {found}, not {month} with {usage}")
            expected = expected_plan_lines(facts, drawn, {account: number}, account, month)
            compare("ORDER-3", account, lines[number, month[1]], expected)
            self._counts["modelled_bills"] += 1


def _account(history: int, order: int) -> str:
    return f"customer {history} in order {order}"


def _without_billing_options(step: Step) -> Step:
    """Return a step without the options that are refused once a closed bill has fixed the billing day."""
    if not isinstance(step, Call) or step.name != "subscribe":
        return step
    return step._replace(options=step.options | {"billing_day": None, "time_zone": None})


def _is_omitted(bill: Bill, bills: list[Bill]) -> bool:
    """Return whether `bills.md` omits a bill: it is empty, and a first subscription's has the same month."""
    is_before = any((one.period.start, one.month) == (bill.period.end, bill.month) for one in bills)
    is_subscribed = not all(one.is_default for one in bill.plans)
    return is_before and not (is_subscribed or bill.usage or bill.features or bill.adjustments)


def _lines(bill: Bill) -> tuple[object, ...]:
    return bill.state, bill.period, [one.total for one in bill.usage], bill.features, bill.plans


def _fields(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the values of a document, each with its path."""
    if not isinstance(value, dict | list | tuple):
        # The default plan's first line starts when the account's partition has learnt of that plan.
        is_plan_start = "/plans/" in path and path.endswith("/start_ns")
        yield path.lstrip("/"), max(value, to_ns(_START)) if is_plan_start else value
        return
    for key, one in value.items() if isinstance(value, dict) else enumerate(value):
        if key not in _OWN_FIELDS:
            yield from _fields(f"{path}/{key}", one)


def _check_periods(account: str, history: History, bills: list[Bill]) -> None:
    if history.signup not in [one.period.start for one in bills]:
        raise SimulationError(f"ORDER-2: no bill of {account} starts at {history.signup}")
    for event in (one for one in history.steps if isinstance(one, Usage)):
        own = [one for one in bills if one.period.start <= event.time < one.period.end]
        totals = [line.total for one in own for line in one.usage if line.metric_code == event.metric]
        expected = [
            sum(
                each.value
                for each in history.steps
                if isinstance(each, Usage)
                and each.metric == event.metric
                and one.period.start <= each.time < one.period.end
            )
            for one in own
        ]
        if len(own) != 1 or totals != expected:
            raise SimulationError(
                f"ORDER-2: the bills of {account} with {event} have {totals}, not {expected}"
            )


PROFILE = Profile("arrivals", ArrivalSimulation, Options)
