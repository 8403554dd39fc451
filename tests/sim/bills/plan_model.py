"""Plans and rollover in plain Python: what an account's subscriptions include at an instant, given what was drawn before."""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby

NEVER = dt.datetime(2200, 1, 1, tzinfo=dt.UTC)
TICK = dt.timedelta(microseconds=1)
Span = tuple[dt.datetime, dt.datetime]


@dataclass(frozen=True)
class Version:
    """A version of a plan. Its allowance is monthly, and per seat."""

    plan: str
    number: int
    amount: int | None  # None: the plan lacks the feature
    months: int = 0  # for which a rollover lasts; 0: there is none
    cap: int = 10**9


@dataclass(frozen=True)
class Term:
    """An account's plan of one group, from an instant on."""

    starts: dt.datetime
    version: Version | None = None
    quantity: int = 1
    was_scheduled: bool = False
    is_prorated: bool = False
    is_trial: bool = False

    @property
    def amount(self) -> int | None:
        """The monthly amount."""
        return (
            None
            if self.version is None or self.version.amount is None
            else self.version.amount * self.quantity
        )


def term_at(terms: list[Term], time: dt.datetime) -> Term:
    """Return the term of an instant."""
    return next((one for one in reversed(terms) if one.starts <= time), Term(NEVER))


@dataclass
class Pool:
    """The terms of one group that include the feature, one after the other."""

    group: str
    terms: list[Term]
    expires: dt.datetime

    @property
    def starts(self) -> dt.datetime:
        """When the first term starts."""
        return self.terms[0].starts

    def own(self, month: Span, time: dt.datetime, default: int) -> int:
        """Return the month's own amount. `default` is the allowance that the first term replaces."""
        whole = amount = default
        for term in self.terms:
            if term.starts <= time:
                if term.is_prorated and term.starts >= month[0]:
                    amount = max(
                        amount + (term.amount - whole) * (month[1] - term.starts) // (month[1] - month[0]), 0
                    )
                elif term.amount != whole or term.starts < month[0]:
                    amount = term.amount
                whole = term.amount
        return amount

    def units(
        self,
        month: Span,
        time: dt.datetime,
        month_of: Callable[[dt.datetime], Span],
        used: Callable[[Span], int],
        default: int,
    ) -> list[int]:
        """Return for each unit that a month has left how many further months it would last, the fewest first."""
        carried: list[int] = []
        earlier = month_of(self.starts)
        while True:
            instant = time if earlier == month else earlier[1] - TICK
            term = term_at(self.terms, instant)
            units = sorted([*carried, *[term.version.months] * self.own(earlier, instant, default)])
            if term.version.months:
                lapsing = max(len(units) - term.version.cap * term.quantity, 0)
                units[:lapsing] = [0] * lapsing
            units = units[used(earlier) :]
            if earlier == month:
                return units if self.expires > month[1] else [0] * len(units)
            carried, earlier = [one - 1 for one in units if one], month_of(earlier[1])


def pools_of(group: str, terms: list[Term]) -> list[Pool]:
    """Return the pools of one group's terms."""
    parts = [(has, list(some)) for has, some in groupby(terms, lambda one: one.amount is not None)]
    ends = [*(some[0].starts for _, some in parts[1:]), NEVER]
    return [Pool(group, some, end) for (has, some), end in zip(parts, ends, strict=False) if has]
