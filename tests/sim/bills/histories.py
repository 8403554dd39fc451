"""A random history of two accounts: each step is a call of the SDK, and the same change of the model's
facts.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from decimal import Decimal
from typing import Any

from tallymark import AsyncClient, Event, OutcomeUnknownError, TallymarkError
from tallymark.answers.entitlements import granted
from tallymark_protocol.definitions.features import change_event
from tallymark_protocol.periods.instants import to_ns

from ..world.loop import SimulationError
from .calendars import DAY, FIRST, HOUR, MINUTE, NEVER, SECOND, TICK, Anchor, Months, Span
from .commitments import Committer
from .model import MEMBERS, MODELS, Facts, Grant, Move, NewAmount, Usage
from .plan_steps import COMMITMENTS, Subscriber, in_round
from .timelines import Version

ZONES = ("UTC", "Asia/Kolkata", "Pacific/Auckland", "America/Los_Angeles")
_REPORTABLE = 32 * DAY  # a sender reports no older usage


async def done(call: Callable[..., Awaitable[Any]], *args: Any, **options: Any) -> Any:
    """Repeat a call until it is answered."""
    while True:
        try:
            return await call(*args, **options)
        except TallymarkError as error:
            if not error.retriable and not isinstance(error, OutcomeUnknownError):
                raise
            await asyncio.sleep(0.1)


async def change_since(client: AsyncClient, grant: Grant, amount: int, since: dt.datetime, name: str) -> None:
    """Give a grant an amount from an earlier instant on, as the server does for a refund at Stripe."""
    event = change_event(grant.account, "credits", grant.id, amount=amount, since_ns=to_ns(since), id=name)
    granted(await done(client.ingest, event), "credits")


class History:
    """The steps of two accounts. The owner calls `set_round` first.

    Attributes:
        facts: all that has happened.
        closed: by account, the months whose bills are closed.
        is_erased: whether one account is erased, so that nothing more happens.
        counts: of the steps.
        has_debt: whether most grants are small and hard, and some start in the future or are refunded.
        has_spend: whether events have members, and some lie beside a change of rates.
        has_marks: whether grants have labels, and some are paid, most of those with a price.
        has_priorities: whether one-time grants have priorities, and many expire together.
    """

    client: AsyncClient
    now: dt.datetime
    has_debt = has_spend = has_marks = has_priorities = False

    def __init__(
        self,
        number: int,
        rng: random.Random,
        rates: Any,
        start: dt.datetime,
        metrics: Sequence[str],
        trace: Any,
    ) -> None:
        self.facts = Facts((f"payer {number}", f"trial {number}"), rates)
        self.closed: dict[str, list[Span]] = {account: [] for account in self.facts.accounts}
        self.is_erased = False
        self._used_up: list[int] = []  # the positions of the grants that the join has left behind
        self.counts = Counter[str]()
        self.will_be_erased = rng.random() < 0.15
        self.undoable: list[
            tuple[str, str, list[Usage], list[Usage]]
        ] = []  # a metric, a name, the old events and the new
        self.subscribers: dict[str, Subscriber] = {}
        self._rng = rng
        self._start = start
        self._trace = trace
        # The model doesn't know the nanosecond at which an erasure ends amounts.
        metrics = [one for one in metrics if not (self.will_be_erased and one.startswith("time_"))]
        self._metrics = ["sum", "sum", *rng.sample(metrics, min(3, len(metrics)))]
        self._names = (f"{number}.{count}" for count in range(10**6))

    async def prepare(self, plans: dict[str, Version]) -> None:
        """Give the accounts billing days, and recurring grants or some of the plans."""
        rng = self._rng
        for account in self.facts.accounts:
            if rng.random() < 0.5:
                day, zone = rng.choice((1, 9, 17, 31)), rng.choice(ZONES)
                self.facts.billing[account] = Months([(FIRST, Anchor(day, zone))])
                await done(
                    self.client.accounts.set_billing, account, day=day, time_zone=zone, since="2023-10-01"
                )
            if plans and rng.random() < 0.7:
                await self._add_subscriber(account, plans)
            elif rng.random() < 0.8:
                await self._add_grant(
                    Grant(
                        account,
                        rng.randint(50, 400),
                        self.facts.month(account, self._start)[0],
                        every="month",
                    )
                )

    async def _add_subscriber(self, account: str, plans: dict[str, Version]) -> None:
        facts = self.facts
        may_commit = COMMITMENTS[0] in plans and account not in facts.billing
        kind = Committer if may_commit and self._rng.random() < 0.4 else Subscriber
        subscriber = kind(account, facts, self._rng, plans, done, self.counts, self._trace)
        self.subscribers[account] = subscriber
        self.set_round(self.client, self.now)
        if account not in facts.billing or self._rng.random() < 0.7:
            await subscriber.begin(self._start, self._rng.choice(ZONES))

    def set_round(self, client: AsyncClient, now: dt.datetime) -> None:
        """Set the client and the time of the next steps."""
        for one in (self, *self.subscribers.values()):
            one.client, one.now = client, now

    async def step(self, *, may_join: bool) -> None:
        """Make a step, or none."""
        steps = [self._send] * 6 + [
            self._grant,
            self._void,
            self._correct,
            self._load,
            self._undo,
            self._undo,
        ]
        steps += [self._grant, self._grant, self._refund, self._late_refund] * self.has_debt
        steps += [self._mark] * self.has_marks
        step = self._rng.choice(
            steps + [self._move] * may_join + [self._subscribe] * 8 * bool(self.subscribers)
        )
        if not self.is_erased and await step() is not False:
            self.counts[step.__name__.lstrip("_")] += 1

    def note_closing(self, account: str, name: str) -> None:
        """Take notice that an account's bills of a month are closed, if they have ended."""
        self.closed[account] += [
            month
            for month in self.months(account)
            if self.facts.name(account, month) == name and month not in self.closed[account]
        ]

    def months(self, account: str) -> list[Span]:
        """Return an account's months that have ended."""
        found = [self.facts.month(account, self._start)]
        while found[-1][1] <= self.now:
            found.append(self.facts.month(account, found[-1][1]))
        return found[:-1]

    async def erase(self) -> None:
        """Erase the second account."""
        self.is_erased = True
        self.counts["erase"] += 1
        replay, self.facts.erased = self.facts.replay(self.now), self.now
        self.facts.final_amounts, self.facts.final_debts = replay.moved_amounts, replay.moved_debts
        await done(self.client.accounts.erase, self.facts.accounts[1])
        if subscriber := self.subscribers.pop(self.facts.accounts[1], None):
            subscriber.erase()

    # ------------------------------------------------------------ events

    def _time(self, account: str) -> dt.datetime:
        """Return an instant that no other event has: mostly of the last days, sometimes weeks ago, or at the
        edge of a month or a phase.
        """
        rng = self._rng
        while True:
            time = (self.now - rng.choice((3, 3, 20, 70)) * rng.random() * DAY).replace(
                minute=0, second=0, microsecond=0
            )
            if rng.random() < 0.15:
                time = self.facts.month(account, time)[0] - rng.choice((0, 20)) * MINUTE
            time += rng.randrange(600) * SECOND
            edges = [one.starts for phases in self.facts.timelines(account).values() for one in phases]
            if rng.random() < 0.2 and (edges := [one for one in edges if one < self.now][-6:]):
                time = rng.choice(edges).replace(microsecond=0) + rng.choice((-3_600, -1, 0, 3_600)) * SECOND
            if self.has_spend and rng.random() < 0.25:
                edges = [
                    *(one for one, _ in self.facts.rates),
                    *(one.span[0] for one in self.facts.lowerings),
                ]
                time = (
                    rng.choice(edges).replace(microsecond=0)
                    + rng.choice((-1, 0, rng.randint(-9_000, 9_000))) * SECOND
                )
            is_free = not in_round(time) and all(one.time != time for one in self.facts.events)
            if self._start <= time < self.now - HOUR and is_free:
                return time

    def _may_change(self, event: Usage) -> bool:
        """Return whether a change reaches the sender's endpoint or an adjustment: the sender alone says what
        is too old for it.
        """
        is_closed = self.is_closed(event.account, event.time)
        return event.metric != "sum" or event.time > self.now - _REPORTABLE or is_closed

    def is_closed(self, account: str, time: dt.datetime) -> bool:
        """Return whether an account's event of some time is on a closed bill."""
        payer = self.facts.payer(account, time)
        return self.facts.month(payer, time) in self.closed[payer]

    async def send_late(self) -> None:
        """Send a few events of the metric "sum" that closed bills lack."""
        for _ in range(6):
            account = self._rng.choice(self.facts.accounts[: 2 - self.is_erased])
            if self.is_closed(account, time := self._time(account)):
                event = Usage(
                    next(self._names),
                    account,
                    "sum",
                    time,
                    self._rng.randint(-20, 60),
                    MODELS[0],
                    "",
                    False,
                    "",
                )
                self.facts.events.append(event)
                await self._store([event], "sum")
                self._switch("sends late", [], [event])

    def _new_events(self, metric: str, load: str = "") -> list[Usage]:
        rng, found = self._rng, []
        for _ in range(rng.randint(1, 3)):
            account = rng.choice(self.facts.accounts)
            value = rng.randint(1, 4) if metric == "count_unique" else rng.randint(-5, 60)
            event = Usage(
                next(self._names),
                account,
                metric,
                self._time(account),
                value,
                rng.choice(MODELS),
                load,
                False,
                rng.choice((*MEMBERS, "")) if self.has_spend else "",
            )
            if self._may_change(event):
                self.facts.events.append(event)
                found.append(event)
        return found

    async def _store(self, events: list[Usage], code: str) -> None:
        sent = [Event(one.account, code, one.value, one.time, one.properties, id=one.id) for one in events]
        receipt = await done(self.client.ingest, sent)
        if receipt.n_rejected:
            raise SimulationError(f"BILL-0: events are refused: {receipt.rejected}")

    def _switch(self, what: str, old: list[Usage], new: list[Usage]) -> None:
        self._trace(self.facts.accounts[0], "%s: %s for %s", what, new, old)
        for events, counts in ((old, False), (new, True)):
            for event in events:
                event.counts = counts

    async def _send(self) -> None:
        metric = self._rng.choice(self._metrics)
        events = self._new_events(metric)
        await self._store(events, metric)
        self._switch("sends", [], events)

    async def _load(self) -> bool:
        metric, name = self._rng.choice(self._metrics), f"load {next(self._names)}"
        events = [] if metric == "count_unique" else self._new_events(metric, name)  # sets have no loads
        if events:
            version = await done(self.client.loads.create, metric, name, replace=True)
            await self._store(events, version.code)
            await done(self.client.loads.apply, metric, name, version)
            self._switch("loads", [], events)
            self.undoable.append((metric, name, [], events))
        return bool(events)

    # ------------------------------------------------------------ corrections

    def _untouched(self) -> list[Usage]:
        """Return the events that count as they were sent."""
        return [
            one
            for one in self.facts.events
            if one.counts and one.id and not one.load and self._may_change(one)
        ]

    async def _void(self) -> bool:
        if not self._untouched():
            return False
        event = self._rng.choice(self._untouched())
        await done(self.client.void, event.account, event.metric, id=event.id)
        self._switch("voids", [event], [])
        return True

    async def _correct(self) -> bool:
        if not self._untouched():
            return False
        rng, name = self._rng, f"correction {next(self._names)}"
        chosen = rng.choice(self._untouched())
        span = chosen.time - rng.choice((0, 9)) * DAY, chosen.time + rng.choice((HOUR, 9 * DAY))
        old = [
            one
            for one in self.facts.events
            if (one.account, one.metric) == (chosen.account, chosen.metric) and span[0] <= one.time < span[1]
        ]
        if any(one not in self._untouched() for one in old):
            return False
        factor = None if chosen.metric in {"count", "count_unique"} else rng.choice((None, 2))
        preview = await done(
            self.client.corrections.preview, chosen.metric, span, account=chosen.account, factor=factor
        )
        await done(self.client.corrections.apply, preview, name)
        new = [Usage(**vars(one) | {"id": "", "value": one.value * factor}) for one in old] if factor else []
        self.facts.events += new
        self._switch("corrects", old, new)
        self.undoable.append((chosen.metric, name, old, new))
        return True

    async def _undo(self) -> bool:
        found = [one for one in self.undoable if all(map(self._may_change, (*one[2], *one[3])))]
        if not found:
            return False
        metric, name, old, new = chosen = self._rng.choice(found)
        self.undoable.remove(chosen)
        calls = self.client.corrections if old else self.client.loads
        await done(calls.revert, metric, name)
        self._switch("reverts", new, old)
        return True

    # ------------------------------------------------------------ grants and joins

    async def _grant(self) -> None:
        rng, account = self._rng, self._rng.choice(self.facts.accounts)
        starts = self._time(account).replace(minute=15, second=0)
        if self.has_debt and account == self.facts.accounts[0] and rng.random() < 0.2:
            starts += 20 * DAY
        # No two grants are gone at the same instant, so that their age doesn't matter.
        expires = starts + rng.choice((10, 45, 900)) * DAY + (1 + len(self.facts.grants)) * SECOND
        grant = Grant(account, rng.randint(20, 300), starts, expires)
        if self.has_priorities:
            self._give_priority(grant)
        await self._add_grant(grant)

    def _give_priority(self, grant: Grant) -> None:
        """Let most grants expire with another, or never. Their priorities differ, so that no age decides."""
        others = [one for one in self.facts.grants if not one.every and grant.starts < one.expires]
        grant.expires = self._rng.choice([grant.expires, NEVER, *(one.expires for one in others)])
        taken = {one.priority for one in others if one.expires == grant.expires}
        grant.priority = self._rng.choice([one for one in range(101) if one not in taken])

    async def _add_grant(self, grant: Grant) -> None:
        if self.has_debt:
            grant.amount //= self._rng.choice((1, 4, 8))
            grant.is_soft = self._rng.random() < 0.2
        grant.id, expires = next(self._names), None if grant.expires == NEVER else grant.expires
        terms = {"every": grant.every, "starts_at": grant.starts, "expires_at": expires}
        terms["priority"] = grant.priority
        terms["limit"] = "soft" if grant.is_soft else "hard"
        if self.has_marks:
            grant.is_paid = self._rng.random() < 0.5
            terms |= {"paid": grant.is_paid, "label": f"grant {grant.id}"}
            self._note_payment(grant)
            if grant.is_paid and not grant.every and (number := len(self.facts.grants) % 4):
                grant.price, grant.currency = (
                    (7 * grant.amount + 3) * (number - 1),
                    ["USD", "EUR"][number % 2],
                )
                terms |= {"price": Decimal(grant.price) / 100, "currency": grant.currency}
        await done(self.client.grant, grant.account, "credits", grant.amount, id=grant.id, **terms)
        self._trace(grant.account, "gets %s", grant)
        self.facts.grants.append(grant)

    def _note_payment(self, grant: Grant) -> None:
        if grant.is_paid and grant.paid is None and self.now < grant.starts:
            grant.paid = self.now

    async def _refund(self) -> bool:
        """Give a new amount, mostly a lower one, to a one-time grant that no join has moved."""
        facts, rng = self.facts, self._rng
        accounts = facts.accounts[: 1 if facts.moves else 2]
        found = [at for at, one in enumerate(facts.grants) if not one.every and one.account in accounts]
        if not found or any(one.time == self.now for one in facts.moves) or self._has_month_begun():
            return False
        change = NewAmount(self.now, rng.choice(found), rng.choice((0, 0, 15, 60, 350)))
        grant = facts.grants[change.grant]
        await done(self.client.change_grant, grant.account, "credits", grant.id, amount=change.amount)
        self._trace(grant.account, "changes %s to %s", grant, change.amount)
        facts.new_amounts.append(change)
        return True

    async def _late_refund(self) -> bool:
        """Give a one-time grant a new amount from an earlier instant on. A join may have moved it since."""
        facts, rng = self.facts, self._rng
        if not (found := [at for at, one in enumerate(facts.grants) if not one.every]):
            return False
        grant = facts.grants[position := rng.choice(found)]
        time = self._time(grant.account).replace(minute=12) + len(facts.new_amounts) * TICK
        change = NewAmount(max(time, grant.starts + SECOND), position, rng.choice((0, 0, 15, 60, 350)))
        if change.time >= self.now or any(one.time == self.now for one in facts.moves):
            return False
        # The model knows neither a change after the move, nor a move of credits that come back.
        if facts.moves and grant.account == facts.accounts[1]:
            amounts = [grant.amount, *(one.amount for one in facts.new_amounts if one.grant == position)]
            if change.time >= facts.moves[0].time or change.amount > min(amounts):
                return False
        await change_since(self.client, grant, change.amount, change.time, next(self._names))
        self._trace(grant.account, "changes %s to %s from %s", grant, change.amount, change.time)
        kept = [one for one in facts.new_amounts if one.grant != position or one.time < change.time]
        facts.new_amounts[:] = [*kept, change]
        return True

    async def _mark(self) -> bool:
        """Mark a grant as paid, or as not paid, and give it another label."""
        if not self.facts.grants:
            return False
        grant = self._rng.choice(self.facts.grants)
        grant.is_paid = not grant.is_paid
        self._note_payment(grant)
        marks = {"paid": grant.is_paid, "label": f"grant {grant.id} of {self.now:%m-%d}"}
        await done(self.client.change_grant, grant.account, "credits", grant.id, **marks)
        self._trace(grant.account, "marks %s", grant)
        return True

    def _has_month_begun(self) -> bool:
        """Return whether a month has begun in this round. The model times a payment at the round's start."""
        return any(self.facts.month(one, self.now + MINUTE)[0] >= self.now for one in self.facts.accounts)

    async def _subscribe(self) -> None:
        await self.subscribers[self._rng.choice(sorted(self.subscribers))].step(self._start)

    async def _move(self) -> bool:
        facts, (payer, trial) = self.facts, self.facts.accounts
        if len(facts.moves) == 2 or (facts.moves and facts.moves[0].time == self.now):
            return False
        if self.has_debt and self._has_month_begun():
            return False
        since = max([FIRST, *(end for months in self.closed.values() for _, end in months)])
        if facts.billing:
            since = max(since, *(facts.month(account, self.now)[0] for account in facts.accounts))
        move, replay = Move(self.now, since, not facts.moves), facts.replay(self.now)
        if (
            self.has_debt
            and not replay.debts[facts.accounts[move.is_join]].units
            and self._rng.random() < 0.6
        ):
            return False  # wait for debt to move
        left = replay.left(trial, self.now)
        if self.has_debt and any(left.get(at) for at in self._used_up):
            # Refilled credits move within seconds, and pay the payer's debt. A separation would race them.
            return False
        if move.is_join:
            move.grants = [at for at, one in enumerate(facts.grants) if left.get(at) and not one.every]
            self._used_up = [at for at, one in enumerate(facts.grants) if left.get(at) == 0 and not one.every]
            await done(self.client.accounts.join, trial, into=payer)
        else:
            await done(self.client.accounts.separate, trial)
        self._trace(payer, "%s", move)
        facts.moves.append(move)
        return True

    def note_refills(self) -> None:
        """Take notice that used-up grants of a joined account move, if they have something again."""
        facts = self.facts
        if self._used_up and len(facts.moves) == 1 and not self.is_erased:
            left = facts.replay(self.now).left(facts.accounts[1], self.now)
            refilled = [at for at in self._used_up if left.get(at)]
            self._used_up = [at for at in self._used_up if at not in refilled]
            facts.refills.append(Move(self.now, self.now, is_join=True, grants=refilled))
