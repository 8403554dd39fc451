"""The working state of a replay: grants with their history, counters of windows, and sums of months."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec

from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.rules.rollover import Carried

_until_of: Final = itemgetter(0)


class Terms(NamedTuple):
    """The amount, overage limit and expiry that a grant has at some time."""

    amount: int  # may be UNLIMITED; NOTHING if there is no default allowance
    overage_max: int
    expires_ns: int


class WindowCounter(msgspec.Struct):
    """The usage of one window of a grant, as a replay counts it."""

    start_ns: int
    end_ns: int
    used: int = 0
    beyond: int = 0  # the overage
    amount: int | None = None  # set only for a window that ended before the opening balance was saved
    # False if the window is older than those in the opening balance. `used` is then an upper bound.
    is_remembered: bool = True
    carried: Carried = ()  # the rollover into a plan grant's window
    inherited: int = 0  # the part of `used` that a plan grant took over from the grants that it replaces


class ReplayGrant(msgspec.Struct):
    """A grant, or the default allowance, with its history and the windows that a replay has opened so far."""

    offset: int  # the offset of the event that created the grant, a plan grant's key, or DEFAULT_OFFSET
    every: int  # encodes how often the grant resets, as in the core's `tm_grant`
    starts_ns: int
    terms: list[tuple[int, Terms]]  # in time order, each with the instant until which those terms applied
    counters: list[WindowCounter] = []
    rule: int = 0  # for the default allowance, the `DefaultAllowance.rule` that its counters follow
    plan: PlanGrant | None = None
    latest_end_ns: int = 0  # the latest end among `counters`
    priority: int = 0  # as in the core's `tm_grant`

    @property
    def is_trial(self) -> bool:
        """Whether the grant is that of a plan on trial."""
        return self.plan is not None and self.plan.is_trial

    def terms_at(self, time_ns: int) -> Terms:
        """Return the terms at an instant."""
        return self.terms[bisect_right(self.terms, time_ns, key=_until_of)][1]

    def set_amount(self, since_ns: int, until_ns: int, amount: int) -> None:
        """Replace the amount within `[since_ns, until_ns)`. Some terms must end at `until_ns`."""
        split = sorted((dict(reversed(self.terms)) | {since_ns: self.terms_at(since_ns - 1)}).items())
        self.terms = [
            (end_ns, one._replace(amount=amount) if since_ns < end_ns <= until_ns else one)
            for end_ns, one in split
        ]

    def add(self, counter: WindowCounter) -> None:
        """Add the counter of a new window."""
        self.counters.append(counter)
        self.latest_end_ns = max(self.latest_end_ns, counter.end_ns)

    def amount_in(self, counter: WindowCounter, time_ns: int) -> int:
        """Return the amount of a window at `time_ns`, which lies in the window."""
        if self.plan is not None:
            return self.plan.amount_at(time_ns, counter.start_ns, counter.carried)
        return self.terms_at(time_ns).amount if counter.amount is None else counter.amount


def is_payable(grants: Iterable[ReplayGrant], time_ns: int) -> bool:
    """Return whether overage at `time_ns` is payable: a grant in force has a soft limit, and is no trial."""
    return any(one.terms_at(time_ns).overage_max and not one.is_trial for one in grants)


def has_trial(grants: Iterable[ReplayGrant]) -> bool:
    """Return whether one of the grants in force is a trial's, so that unpaid overage is no debt."""
    return any(one.is_trial for one in grants)


class MonthSums(msgspec.Struct):
    """The running sums of one billing month during a replay."""

    end_ns: int
    included: int = 0
    over: int = 0
    hard: int = 0
    prepaid: int = 0  # the part of the opening balance's `included` that one-time grants covered
    debt_incurred: int = 0
    debt_paid: int = 0
