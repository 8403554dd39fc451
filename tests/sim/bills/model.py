"""The whole bill as a function of facts, in plain Python. It knows nothing of the engine, nor in which order the facts became known."""

from __future__ import annotations

import calendar
import datetime as dt
from collections import Counter
from dataclasses import dataclass, field
from fractions import Fraction
from functools import partial
from itertools import pairwise
from zoneinfo import ZoneInfo

from .plan_model import NEVER, TICK, Pool, Span, Term, pools_of, term_at

FIRST = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
FEATURE = "credits"  # draws on the metric `sum`, at a rate for each model
COPY = "copy"  # counts the events of `sum` that are in no load
METRICS = ("count", "sum", "max", "min", "latest", "average", "count_unique", "time_sum", "time_average")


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


@dataclass
class Grant:
    """A grant with a soft limit."""

    account: str
    amount: int
    starts: dt.datetime
    expires: dt.datetime = NEVER
    every: str | None = None


@dataclass
class Move:
    """A join or a separation."""

    time: dt.datetime
    since: dt.datetime  # the usage that it concerns
    is_join: bool
    grants: list[int] = field(default_factory=list)  # the positions of those that a join has moved


@dataclass
class Facts:
    """What is known of two accounts, of which the second may be joined into the first."""

    accounts: tuple[str, str]
    rates: list[
        tuple[dt.datetime, dict[str, int]]
    ]  # from an instant on; the first entry is the feature's creation
    billing: dict[str, tuple[int, str]] = field(default_factory=dict)  # the day and the zone
    events: list[Usage] = field(default_factory=list)
    grants: list[Grant] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    terms: dict[tuple[str, str], list[Term]] = field(default_factory=dict)  # by account and group of plans
    default: int = (
        0  # the monthly amount of the default plan, from the feature's creation on; 0: there is none
    )

    def month(self, account: str, time: dt.datetime) -> Span:
        """Return the account's month that has an instant."""
        day, name = self.billing.get(account, (1, "UTC"))

        def beginning(number: int) -> dt.datetime:
            year, month = divmod(number, 12)
            last = calendar.monthrange(year, month + 1)[1]
            return dt.datetime(year, month + 1, min(day, last), tzinfo=ZoneInfo(name)).astimezone(dt.UTC)

        number = time.year * 12 + time.month
        while beginning(number) > time:
            number -= 1
        return beginning(number), beginning(number + 1)

    def name(self, account: str, month: Span) -> str:
        """Return the name of a month."""
        zone = ZoneInfo(self.billing.get(account, (1, "UTC"))[1])
        return f"{(month[1] - dt.timedelta(seconds=1)).astimezone(zone):%Y-%m}"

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

    def feature(self, account: str, month: Span) -> tuple[int, int]:
        """Return what is included and over on a bill. An account's month counts where its last instant does."""
        included = over = 0
        for one, cost, beyond in self.replay(NEVER)[0]:
            last = self.month(one.account, one.time)[1] - dt.timedelta(seconds=1)
            if month[0] <= last < month[1] and self.payer(one.account, last) == account:
                included, over = included + cost - beyond, over + beyond
        return included, over

    def left(self, account: str, now: dt.datetime) -> int:
        """Return what an account has left."""
        replay = self.replay(now)[1]
        return sum(replay.left(place, now) for place in replay.usable(account, now))

    def pools(self, account: str) -> list[Pool]:
        """Return what an account's subscriptions include."""
        return [
            pool
            for (own, group), terms in self.terms.items()
            if own == account
            for pool in pools_of(group, terms)
        ]

    def plans(self, account: str, time: dt.datetime) -> set[tuple[str, int, int]]:
        """Return an account's subscriptions of an instant, each with its version and its quantity."""
        found = (term_at(terms, time) for (own, _), terms in self.terms.items() if own == account)
        return {(one.version.plan, one.version.number, one.quantity) for one in found if one.version}

    def replay(self, now: dt.datetime) -> tuple[list[tuple[Usage, int, int]], Replay]:
        """Return each event with its cost and its overage, and the grants after all of them."""
        replay, found = Replay(self), []
        for step in sorted([*self.counting("sum"), *self.moves], key=lambda one: one.time):
            if step.time > now:
                break
            if isinstance(step, Move):
                replay.move(step)
            elif step.time >= min(
                [
                    self.rates[0][0],
                    *(one.starts for one in self.grants if one.account == step.account),
                    *(one.starts for one in self.pools(step.account)),
                ]
            ):
                rates = next(
                    (rates for since, rates in reversed(self.rates) if since <= step.time), self.rates[0][1]
                )
                cost = max(step.value, 0) * rates[step.model]
                found.append((step, cost, replay.draw(step.account, step.time, cost)))
        return found, replay


class Replay:
    """Grants, while events draw on them in the order of time."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._grants = dict(enumerate(Grant(**vars(one)) for one in facts.grants))
        self._used: dict[tuple[int, dt.datetime], int] = {}  # by grant and end of its window
        self._moved: list[int] = []
        self._draws: list[tuple[int, dt.datetime, int]] = []  # a grant, a time and an amount
        self._pools: dict[int, Pool] = {}
        self._defaults: dict[str, int] = {}  # by account, the place of its default allowance
        for account in facts.accounts:
            for pool in facts.pools(account):
                self._pools[place := len(self._grants)] = pool
                self._grants[place] = Grant(account, 0, pool.starts, pool.expires, "month")
            if facts.default:
                self._defaults[account] = len(self._grants)
                self._grants[len(self._grants)] = Grant(
                    account, facts.default, facts.rates[0][0], every="month"
                )

    def _end(self, place: int, time: dt.datetime) -> dt.datetime:
        grant = self._grants[place]
        if grant.every == "month":
            return min(self._facts.month(grant.account, time)[1], grant.expires)
        return grant.expires

    def usable(self, account: str, time: dt.datetime) -> list[int]:
        """Return an account's grants of an instant: what is gone soonest, and then the oldest, first."""
        own = [
            place
            for place, one in self._grants.items()
            if one.account == account and one.starts <= time < one.expires
        ]
        default, add_ons = (
            self._defaults.get(account),
            [place for place, pool in self._pools.items() if pool.group],
        )
        if any(self._grants[place].every and place not in {default, *add_ons} for place in own):
            own = [place for place in own if place != default]
        return sorted(own, key=lambda place: (self._end(place, time), self._seniority(place)))

    def _seniority(self, place: int) -> tuple[int, str, dt.datetime]:
        grant = self._grants[place]
        if place in self._pools:
            return 1, self._pools[place].group, FIRST
        return (0 if place in self._defaults.values() else 2), "", grant.starts if grant.every else FIRST

    def _drawn(self, places: list[int], span: Span) -> int:
        return sum(
            amount for place, time, amount in self._draws if place in places and span[0] <= time < span[1]
        )

    def _used_of_pool(self, place: int, month: Span) -> int:
        """Return what is used of a pool in a month, with the usage that the pool has kept."""
        pool, account, replaced = self._pools[place], self._grants[place].account, []
        if month[0] < pool.starts:
            replaced = [
                other
                for other, one in self._pools.items()
                if (self._grants[other].account, one.group) == (account, pool.group)
            ]
            if not pool.group and self._defaults.get(account) in self.usable(account, pool.starts - TICK):
                replaced.append(self._defaults[account])
        return self._drawn([place], month) + self._drawn(replaced, (month[0], pool.starts))

    def left(self, place: int, time: dt.datetime) -> int:
        """Return what a grant has left."""
        return sum(amount for _, amount in self._parts(place, time))

    def _parts(self, place: int, time: dt.datetime) -> list[tuple[dt.datetime, int]]:
        """Return what a grant has left, by when it would expire."""
        end = self._end(place, time)
        if (pool := self._pools.get(place)) is None:
            return [(end, max(self._grants[place].amount - self._used.get((place, end), 0), 0))]
        month_of = partial(self._facts.month, self._grants[place].account)
        used, default = partial(self._used_of_pool, place), 0 if pool.group else self._facts.default
        units, parts = Counter(pool.units(month_of(time), time, month_of, used, default)), []
        for months in range(max(units, default=0) + 1):
            parts.append((end, units[months]))
            end = month_of(end)[1]
        return parts

    def draw(self, account: str, time: dt.datetime, cost: int) -> int:
        """Draw a cost from what expires first, and return what no grant has covered."""
        parts = [(*part, place) for place in self.usable(account, time) for part in self._parts(place, time)]
        for _, left, place in sorted(parts, key=lambda part: part[0]):
            share, key = min(cost, left), (place, self._end(place, time))
            self._used[key] = self._used.get(key, 0) + share
            self._draws.append((place, time, share))
            cost -= share
        return cost

    def move(self, move: Move) -> None:
        """Move what is left of some grants to the other account."""
        for place in move.grants if move.is_join else list(self._moved):
            grant, new = self._grants[place], -1 - len(self._moved)
            account = self._facts.accounts[not move.is_join]
            self._grants[new] = Grant(account, self.left(place, move.time), move.time, grant.expires)
            self._moved.append(new)
            grant.amount = 0


def _hours(start: dt.datetime, end: dt.datetime) -> Fraction:
    return Fraction((end - start) // dt.timedelta(seconds=1), 3_600)


def _rounded(exact: Fraction) -> Fraction:
    return Fraction(round(exact * 10**6), 10**6)
