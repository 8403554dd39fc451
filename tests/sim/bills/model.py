"""The whole bill as a function of facts, in plain Python.

It knows nothing of the engine, nor in which order the facts became known.
"""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from fractions import Fraction
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from .calendars import DAY, NEVER, TICK, Months, Span
from .debt_model import Debt
from .plan_model import Piece, Pool
from .timelines import ADD_ON, Fact, Phase, Window, phase_at, timeline_of

FEATURE = "credits"  # the metric `sum` draws on it, and at times COUNT
COPY = "copy"  # counts the events of `sum` that are in no load
METRICS = ("count", "sum", "max", "min", "latest", "average", "count_unique", "time_sum", "time_average")
DEFAULT_PLAN = "free"
BASE, SECOND_PRODUCT = "", "voice"  # groups of base plans
MODELS, MEMBERS = ("small", "large"), ("ann", "bob")
COUNT, OTHERWISE = "count", ""
PRIORITY = 50  # of allowances, and of grants without one
Rates = dict[str, int]  # of `sum` by model, or else by member, or else OTHERWISE; and of COUNT


@dataclass
class Usage:
    """An event."""

    id: str
    account: str
    metric: str
    time: dt.datetime
    value: int
    model: str
    load: str = ""
    counts: bool = True
    member: str = ""  # empty: the event lacks the property

    @property
    def properties(self) -> dict[str, str]:
        """The properties as they are sent."""
        return {"model": self.model} | ({"member": self.member} if self.member else {})

    def rate_key(self, rates: Rates) -> str:
        """Return which of some rates applies to the event."""
        if self.metric == COUNT:
            return COUNT
        return next(one for one in (self.model, self.member, OTHERWISE) if one in rates)

    def cost(self, rates: Rates) -> int:
        """Return what the event costs at some rates."""
        if self.metric == COUNT:
            return rates.get(COUNT, 0)
        return max(self.value, 0) * rates[self.rate_key(rates)]


class Lowering(NamedTuple):
    """New rates that also hold for an earlier time, where they are lower."""

    span: Span
    rates: Rates
    accounts: tuple[str, ...]  # those that weren't erased by then
    chosen: list[str]  # the keys of the rates that are dated back


@dataclass
class Grant:
    """A grant."""

    account: str
    amount: int
    starts: dt.datetime
    expires: dt.datetime = NEVER
    every: str | None = None
    price: int = 0  # in cents
    currency: str = ""  # empty: the grant has no price
    paid: dt.datetime | None = None  # when, if that is before its start
    is_soft: bool = True
    id: str = ""
    is_paid: bool = False
    priority: int = PRIORITY


@dataclass
class NewAmount:
    """A one-time grant starts, or a refund or a top-up changes its amount."""

    time: dt.datetime
    grant: int  # its position
    amount: int | None = None  # None: the grant starts


@dataclass
class Move:
    """A join or a separation."""

    time: dt.datetime
    since: dt.datetime  # the usage that it concerns
    is_join: bool
    grants: list[int] = field(default_factory=list)  # the positions of those that a join has moved


@dataclass
class Facts:
    """What is known of one account, or of two, of which the second may be joined into the first."""

    accounts: tuple[str, ...]
    rates: list[tuple[dt.datetime, Rates]]  # from an instant on; the first entry is the feature's creation
    billing: dict[str, Months] = field(default_factory=dict)  # of the accounts that have a billing day
    events: list[Usage] = field(default_factory=list)
    grants: list[Grant] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    refills: list[Move] = field(default_factory=list)  # of grants that were used up at the join
    final_amounts: list[int] = field(default_factory=list)  # of moved grants: none follows an erased account
    final_debts: list[int] = field(default_factory=list)  # likewise, of moved debt
    new_amounts: list[NewAmount] = field(default_factory=list)
    lowerings: list[Lowering] = field(default_factory=list)
    debt_switches: list[dt.datetime] = field(default_factory=list)  # `carry_debt` goes on and off, in turn
    subscriptions: dict[tuple[str, str], list[Fact]] = field(default_factory=dict)  # by account and group
    erased: dt.datetime = NEVER  # when the second account was erased
    default: int = 0  # the monthly amount of the default plan, from the feature's creation on; 0: none
    lasts: dt.timedelta = 260 * DAY  # from the feature's creation to the end of a run
    _timelines: dict[tuple[object, ...], list[Phase]] = field(default_factory=dict)

    def months(self, account: str) -> Months:
        """Return an account's billing months."""
        return self.billing.get(account) or Months()

    def month(self, account: str, time: dt.datetime) -> Span:
        """Return the account's month that has an instant."""
        return self.months(account).span(time)

    def name(self, account: str, month: Span) -> str:
        """Return the name of a month."""
        return self.months(account).name(month)

    def is_erased(self, account: str, time: dt.datetime) -> bool:
        """Return whether an account is erased at an instant, which has ended its grants."""
        return self.erased <= time < NEVER and account == self.accounts[1]

    def default_at(self, time: dt.datetime) -> int:
        """Return the default plan's amount at an instant."""
        return self.default if time >= self.rates[0][0] else 0

    def timelines(self, account: str) -> dict[str, list[Phase]]:
        """Return the timelines of an account's subscriptions, by group."""
        found, months = {}, self.months(account)
        for (own, group), facts in self.subscriptions.items():
            if own == account:
                if (key := (account, group, len(facts), *months.anchors)) not in self._timelines:
                    # An end within a year changes the order in which a yearly allowance is drawn on.
                    until = self.rates[0][0] + self.lasts + 366 * DAY
                    self._timelines[key] = timeline_of(facts, months, until)
                found[group] = self._timelines[key]
        return found

    @property
    def term(self) -> Span:
        """The time in which the second account's usage counts for the first."""
        times = [move.since for move in self.moves] + [NEVER, NEVER]
        return times[0], max(times[:2])

    def payer(self, account: str, time: dt.datetime) -> str:
        """Return whose bill has an account's usage of an instant."""
        return self.accounts[0] if self.term[0] <= time < self.term[1] else account

    def counting(self, metric: str) -> list[Usage]:
        """Return the events that count for a metric, by time."""
        own = [one for one in self.events if one.counts and one.metric == metric.replace(COPY, "sum")]
        return sorted((one for one in own if metric != COPY or not one.load), key=lambda one: one.time)

    def total(self, account: str, metric: str, month: Span) -> Fraction:
        """Return a line's total; 0 where there is none."""
        if metric.startswith("time_"):
            hours = sum(self._held(account, one, month) for one in self.counting(metric))
            return _rounded(hours if metric == "time_sum" else hours / _hours(*month))
        values = [
            one.value
            for one in self.counting(metric)
            if month[0] <= one.time < month[1] and self.payer(one.account, one.time) == account
        ]
        if not values:
            return Fraction(0)
        totals = {"count": len(values), "max": max(values), "min": min(values), "latest": values[-1]}
        totals |= {"average": _rounded(Fraction(sum(values), len(values))), "count_unique": len(set(values))}
        return Fraction(totals.get(metric, sum(values)))

    def _held(self, account: str, change: Usage, month: Span) -> Fraction:
        """Return for how many hours of a month a change counts for an account, times its value."""
        cuts = sorted(
            {month[0], month[1], *(one for one in (change.time, *self.term) if month[0] < one < month[1])}
        )
        return change.value * sum(
            _hours(start, end)
            for start, end in pairwise(cuts)
            if change.time <= start and self.payer(change.account, start) == account
        )

    def billed(self, account: str, month: Span) -> list[tuple[str, Span]]:
        """Return whose months are on a bill, with their features and plans.

        A month counts where its last instant does.
        """
        found = []
        for one in self.accounts:
            own = self.month(one, month[0])
            while own[1] <= month[1]:
                if self.payer(one, own[1] - TICK) == account:
                    found.append((one, own))
                own = self.month(one, own[1])
        return found

    def plan_lines(self, account: str, month: Span) -> list[PlanLine]:
        """Return the parts of an account's own month with the same plan, version, quantity, term and trial
        state.
        """
        found, timelines = [], {BASE: []} | self.timelines(account)
        for group, phases in timelines.items():
            cuts = {*month, self.rates[0][0], *(one.starts for one in phases)}
            for start, end in pairwise(sorted(one for one in cuts if month[0] <= one <= month[1])):
                phase = phase_at(phases, start)
                if (terms := phase.terms) is not None:
                    what = terms.version.plan, terms.version.number, terms.quantity, bool(phase.trial)
                    what += terms.is_yearly, group != ADD_ON and terms.version.amount is not None
                elif group == BASE and self.default_at(start):
                    what = DEFAULT_PLAN, 1, 1, False, False, False
                else:
                    continue
                is_longer = found and found[-1] == PlanLine(group, *what, found[-1].starts, start)
                found.append(PlanLine(group, *what, found.pop().starts if is_longer else start, end))
        return found

    def left(self, account: str, now: dt.datetime) -> int:
        """Return what an account has left."""
        return sum(self.replay(now).left(account, now).values())

    def used(self, account: str, now: dt.datetime) -> int:
        """Return what an account has used in its running billing month."""
        since = self.month(account, now)[0]
        return sum(
            self.cost(one) for one in self.drawing() if one.account == account and since <= one.time <= now
        )

    def cost(self, event: Usage) -> int:
        """Return an event's cost: at the rates of its time, or at lower rates that were dated back."""
        own = next((rates for since, rates in reversed(self.rates) if since <= event.time), self.rates[0][1])
        later = [
            one.rates
            for one in self.lowerings
            if one.span[0] <= event.time < one.span[1]
            and event.account in one.accounts
            and event.rate_key(one.rates) in one.chosen
        ]
        return min(map(event.cost, (own, *later)))

    def drawing(self) -> list[Usage]:
        """Return the events that may cost something: those from when the feature applies to their account."""
        applies = {
            account: min(
                [
                    self.rates[0][0],
                    *(one.starts for one in self.grants if one.account == account),
                    *(
                        one.starts
                        for phases in self.timelines(account).values()
                        for one in phases
                        if one.terms and one.terms.amount is not None
                    ),
                ]
            )
            for account in self.accounts
        }
        return [
            one for one in (*self.counting("sum"), *self.counting(COUNT)) if one.time >= applies[one.account]
        ]

    def replay(self, now: dt.datetime = NEVER) -> Replay:
        """Return the grants and the allowances after all events up to an instant."""
        replay = Replay(self)
        starts = [NewAmount(one.starts, at) for at, one in enumerate(self.grants) if not one.every]
        moves = [*self.moves[:1], *self.refills, *self.moves[1:]]
        for step in sorted([*starts, *self.drawing(), *self.new_amounts, *moves], key=lambda one: one.time):
            if step.time > now:
                break
            if isinstance(step, Move):
                replay.move(step)
            elif isinstance(step, NewAmount):
                replay.set_amount(step)
            else:
                replay.draw(step.account, step.time, self.cost(step))
        return replay


class PlanLine(NamedTuple):
    """A part of a month."""

    group: str
    plan: str
    version: int
    quantity: int
    is_trial: bool
    is_yearly: bool
    replaces_default: bool
    starts: dt.datetime
    ends: dt.datetime


Source = int | str | None  # the position of a grant, the group of a subscription, or the default allowance


class Drawn(NamedTuple):
    """A part of an event's cost."""

    account: str
    time: dt.datetime
    source: Source  # that has covered it, or has the overage
    included: int = 0
    over: int = 0
    over_hard_limit: int = 0
    second_source: Source = None  # has the overage if the default allowance is on no line
    debt_incurred: int = 0
    debt_paid: int = 0


class Replay:
    """Grants and allowances, while events draw on them in the order of time.

    Attributes:
        drawn: all that events have drawn.
        moved_amounts: of the grants that joins and separations have made.
        origins: by the position of each of those grants, that of the grant whose credits it has.
        debts: by account.
        moved_debts: the amounts that the join and the separation have moved.
    """

    def __init__(self, facts: Facts) -> None:
        self.drawn: list[Drawn] = []
        self.moved_amounts = list(facts.final_amounts)
        self.origins: dict[Source, int] = {}
        self.debts = {account: Debt() for account in facts.accounts}
        self.moved_debts = list(facts.final_debts)
        self._facts = facts
        self._grants = dict(enumerate(Grant(**vars(one)) for one in facts.grants))
        self._used: dict[tuple[str, Source, dt.datetime], int] = defaultdict(int)  # by the window's end
        self._moved: list[int] = []
        # By account: the time and the amount of each overage, and whether only the base plan could have it.
        self._overs: dict[str, list[tuple[dt.datetime, int, bool]]] = defaultdict(list)
        self._pools = {
            account: {
                group: Pool(phases, facts.months(account).zone)
                if group == ADD_ON
                else Pool(
                    phases,
                    facts.months(account).zone,
                    partial(self._replaced_default, account),
                    partial(self._default_use, account),
                )
                for group, phases in facts.timelines(account).items()
            }
            for account in facts.accounts
        }

    def _has_base_plan(self, account: str, time: dt.datetime) -> bool:
        timelines = self._facts.timelines(account).items()
        bases = [phase_at(phases, time).terms for group, phases in timelines if group != ADD_ON]
        return any(one and one.amount is not None for one in bases)

    def _has_default(self, account: str, time: dt.datetime) -> bool:
        """Return whether the default allowance is in force: a recurring grant or a base plan replaces it."""
        return (
            bool(self._facts.default_at(time))
            and not self._has_base_plan(account, time)
            and not any(self._grants[one].every for one in self._own_grants(account, time))
        )

    def _replaced_default(self, account: str, time: dt.datetime) -> int:
        """Return the default allowance that a plan replaces: none, if it was replaced already."""
        return self._facts.default * self._has_default(account, time - TICK)

    def _default_use(self, account: str, window: Window, time: dt.datetime) -> int:
        own = (one for one in self.drawn if (one.account, one.source) == (account, None))
        used = sum(one.included for one in own if window.starts <= one.time < time)
        return used if self._has_default(account, time - TICK) else 0

    def _own_grants(self, account: str, time: dt.datetime) -> list[int]:
        return [
            position
            for position, one in self._grants.items()
            if one.account == account
            and one.starts <= time < one.expires
            and not self._facts.is_erased(account, time)
        ]

    def usable(self, account: str, time: dt.datetime) -> dict[Source, list[Piece]]:
        """Return what an account has at an instant: the default allowance, base plans, the add-on, and grants
        by age.
        """
        found: dict[Source, list[Piece]] = {}
        month_end = self._facts.month(account, time)[1]

        def add(source: Source, amount: int, end: dt.datetime) -> None:
            found[source] = [Piece(end, end, max(amount - self._used[account, source, end], 0))]

        if self._has_default(account, time):
            add(None, self._facts.default, month_end)
        for group in (BASE, SECOND_PRODUCT, ADD_ON):
            if pool := self._pools[account].get(group):
                pool.advance(time)
                found |= {group: pool.pieces()} if pool.is_in_force else {}
        for position in sorted(self._own_grants(account, time), key=lambda one: self._grants[one].starts):
            grant = self._grants[position]
            add(position, grant.amount, min(month_end if grant.every else NEVER, grant.expires))
        return found

    def left(self, account: str, time: dt.datetime) -> dict[Source, int]:
        """Return what is left of each source."""
        return {
            source: sum(one.amount for one in pieces) for source, pieces in self.usable(account, time).items()
        }

    def outlasting(self, account: str, end: dt.datetime) -> dict[Source, int]:
        """Return what each source keeps at a month's end: after what expires, and before new allowances."""
        return {
            source: self._pools[account][source].outlasting(end)
            if isinstance(source, str)
            else sum(one.amount for one in pieces if one.expires > end)
            for source, pieces in self.usable(account, end - TICK).items()
        }

    def holder(self, position: int) -> str:
        """Return the account that has a grant's credits."""
        moved = [new for new, origin in self.origins.items() if origin == position]
        return self._grants[moved[-1] if moved else position].account

    def is_paid(self, source: Source) -> bool:
        """Return whether a source is a paid grant."""
        return isinstance(source, int) and self._grants[source].is_paid

    def trial_overage_left(self, account: str, time: dt.datetime) -> int | None:
        """Return how far the trial of an account's base plan may still go over; None without such a limit.

        Also None beside other plans and recurring grants: the model doesn't follow which has the overage.
        """
        sources = self.usable(account, time)
        if not self._has_only_base_plan(sources) or not (phase := self._pools[account][BASE].phase).trial:
            return None
        most = phase.trial.version.trial_overage
        overs = [one for one in self._overs[account] if one[0] >= phase.trial_starts]
        if most and not all(is_alone for _, _, is_alone in overs):
            return None
        return most and max(most - sum(over for _, over, _ in overs), 0)

    def _has_only_base_plan(self, sources: Iterable[Source]) -> bool:
        return [one for one in sources if not isinstance(one, int) or self._grants[one].every] == [BASE]

    def _priority(self, source: Source) -> int:
        return self._grants[source].priority if isinstance(source, int) else PRIORITY

    def draw(self, account: str, time: dt.datetime, cost: int) -> None:
        """Draw a cost on what expires first, and then by priority."""
        usable = self.usable(account, time)
        pieces = [(source, piece) for source, own in usable.items() for piece in own]
        for source, piece in sorted(
            pieces, key=lambda one: (one[1].expires, self._priority(one[0]), one[1].resets)
        ):
            portion = min(cost, piece.amount)
            cost -= portion
            if isinstance(source, str):
                self._pools[account][source].use(portion)
            else:
                self._used[account, source, piece.expires] += portion
            self.drawn.append(Drawn(account, time, source, portion))
        if cost:
            self._overs[account].append((time, cost, self._has_only_base_plan(usable)))
            self._note_overage(account, time, cost, list(usable))

    def _note_overage(self, account: str, time: dt.datetime, cost: int, sources: list[Source]) -> None:
        """Overage goes to one source: first to one that is paid for it, and to a base plan before an add-on
        or a grant.
        """

        def rank(source: Source) -> tuple[bool, int]:
            if isinstance(source, str):
                phase = self._pools[account][source].phase
                return bool(phase.trial) or not phase.terms.is_soft, source == ADD_ON
            return (True, 0) if source is None else (not self._grants[source].is_soft, 2)

        source, second, *_ = *sorted(sources, key=rank), None, None
        hard = cost * rank(source)[0]
        is_trial = any(self._pools[account][one].phase.trial for one in sources if isinstance(one, str))
        is_carried = sum(one <= time for one in self._facts.debt_switches) % 2
        debt = hard if is_carried and not is_trial else 0
        self.debts[account].add(debt)
        self.drawn.append(Drawn(account, time, source, 0, cost, hard, second, debt))

    def set_amount(self, change: NewAmount) -> None:
        """Start or change a one-time grant. Debt that it has paid, and no longer covers, is open again."""
        grant = self._grants[change.grant]
        if change.amount is not None:
            grant.amount, key = change.amount, (grant.account, change.grant, grant.expires)
            reopened = self.debts[grant.account].reopen(change.grant, max(self._used[key] - grant.amount, 0))
            self._used[key] -= reopened
            self.drawn.append(Drawn(grant.account, change.time, change.grant, debt_paid=-reopened))
        self._pay_debt(grant.account, change.time)

    def _pay_debt(self, account: str, time: dt.datetime) -> None:
        """One-time grants pay debt before any usage. No allowance and no recurring grant does."""
        for position in sorted(
            self._own_grants(account, time), key=lambda one: (self._grants[one].expires, self._priority(one))
        ):
            grant = self._grants[position]
            if not grant.every:
                key = account, position, grant.expires
                paid = self.debts[account].pay(position, max(grant.amount - self._used[key], 0))
                self._used[key] += paid
                self.drawn.append(Drawn(account, time, position, debt_paid=paid))

    def _move_debt(self, move: Move) -> None:
        source, target = (self._facts.accounts[one] for one in (move.is_join, not move.is_join))
        self.moved_debts.append(self.debts[source].hand_over(is_join=move.is_join))
        self.debts[target].add(self.moved_debts[not move.is_join], is_brought=move.is_join)
        self._pay_debt(target, move.time)

    def move(self, move: Move) -> None:
        """Move the debt, and what is left of some grants, to the other account."""
        if any(move is one for one in self._facts.moves):
            self._move_debt(move)
        left = self.left(self._facts.accounts[move.is_join], move.time)
        for position in move.grants if move.is_join else list(self._moved):
            grant, new = self._grants[position], -1 - len(self._moved)
            account = self._facts.accounts[not move.is_join]
            if len(self.moved_amounts) == len(self._moved):
                self.moved_amounts.append(left.get(position, 0))
            self._grants[new] = Grant(
                account,
                self.moved_amounts[-1 - new],
                move.time,
                grant.expires,
                is_soft=False,
                is_paid=grant.is_paid,
                priority=grant.priority,
            )
            self._moved.append(new)
            self.origins[new] = self.origins.get(position, position)
            grant.amount = 0
        self._pay_debt(self._facts.accounts[not move.is_join], move.time)


def _hours(start: dt.datetime, end: dt.datetime) -> Fraction:
    return Fraction((end - start) // dt.timedelta(seconds=1), 3_600)


def _rounded(exact: Fraction) -> Fraction:
    return Fraction(round(exact * 10**6), 10**6)
