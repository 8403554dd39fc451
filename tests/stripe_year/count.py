"""What one customer was entitled to, and what it owes.

The count knows only Stripe's periods, the price list and the usage.

- Usage is judged by the subscription that Stripe had in its second.
- Each of Stripe's periods has one allowance. A change of plan or seats inside the period changes its size,
  and keeps its usage.
- A first period that ends at a chosen anchor has the share of the allowance that its time is of a whole
  period. A change inside it adds the difference for the time that is left. Both are rounded down.
- Usage beyond the allowance is due if the plan has a metered price for it, and the period is no trial.
- Without a subscription that is `trialing`, `active` or `past_due`, nothing is allowed, and nothing is due.

A period is **disturbed** if Stripe can't bill all of its usage, however quick a sender is: the period is cut
short, its metered price is swapped, or some of its usage reaches the server too late for its invoice.
"""

from __future__ import annotations

import bisect
import datetime as dt
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tallymark_node.stand_in.cycles import month_after

from .price_list import OFFERS, PRODUCTS, plan_of

MAKE_UP_S = 15 * 60  # within which a lost webhook is made up for
GRACE_S = 3_600  # after a period's end, until its invoice is finalised
REPORT_S = 60  # that a sender may take to report an event

_ENTITLING = frozenset({"trialing", "active", "past_due"})


class Period(NamedTuple):
    """A period of a subscription."""

    subscription: str
    start_s: int


class State(NamedTuple):
    """A subscription, from the time of one of Stripe's events on."""

    time_s: int
    status: str
    plan: str
    seats: int
    period: Period
    period_end_s: int
    metered_item: str  # its id; "" for none
    prorated: dict[str, int] | None = None  # the allowances of a short first period, by feature

    def whole(self, feature: str) -> int:
        offer = OFFERS[self.plan]
        return offer.amounts[feature] * (self.seats if offer.per_seat else 1)

    def allowance(self, feature: str) -> int:
        return (self.prorated[feature] if self.prorated else self.whole(feature)) * (
            self.status in _ENTITLING
        )

    def bills(self, feature: str) -> bool:
        return OFFERS[self.plan].metered == feature and self.status in {"active", "past_due"}


class Usage(NamedTuple):
    """A tracked event, or a take."""

    time_s: int
    feature: str
    amount: int
    arrived_s: int
    was_allowed: bool | None = None  # None: it was tracked


class Billed(NamedTuple):
    """Overage that is on an invoice, or that a sender lists, for `[start_s, end_s)`."""

    feature: str
    start_s: int
    end_s: int
    amount: int


class Count:
    """The history of one customer.

    Attributes:
        usage: in the order of its arrival.
        lost: the times of the events whose webhooks were lost.
    """

    def __init__(self) -> None:
        self.usage: list[Usage] = []
        self.lost: list[int] = []
        self._states: dict[str, list[State]] = defaultdict(list)  # by product

    def note(self, event: dict) -> State:
        """Take in one of Stripe's events about a subscription."""
        subscription = event["data"]["object"]
        licensed, *metered = subscription["items"]["data"]
        shortest, plan = (metered or [licensed])[0], plan_of(licensed["price"]["id"])
        period = Period(subscription["id"], shortest["current_period_start"])
        state = State(
            event["created"],
            subscription["status"],
            plan,
            licensed["quantity"],
            period,
            shortest["current_period_end"],
            metered[0]["id"] if metered else "",
        )
        states = self._states[OFFERS[plan].product]
        if subscription.get("trial_end") != state.period_end_s == subscription.get("billing_cycle_anchor"):
            former = states[-1] if states and states[-1].period == period else None
            state = state._replace(prorated=_prorated(state, former))
        states.append(state)
        return state

    def has_had(self, feature: str) -> bool:
        """Return whether the customer has ever subscribed to a plan with a feature."""
        return bool(self._states[PRODUCTS[feature]])

    def differences(self, invoiced: list[Billed], listed: list[Billed], figures: Counter[str]) -> list[str]:
        """Return what is wrong with the takes, the invoices and the lists, and add to the figures."""
        due, found = self._judge(figures)
        for feature in sorted({one.feature for one in [*invoiced, *listed]} | set(due)):
            own = [[one for one in each if one.feature == feature] for each in (invoiced, listed)]
            found += self._compare(feature, due[feature], *own, figures)
        return found

    def story(self) -> list[str]:
        """Return the history, for a reader who looks for the cause of a difference."""
        lines = [
            (
                one.time_s,
                f"{one.status} {one.plan} x{one.seats} from {shown(one.period.start_s)} {one.metered_item}",
            )
            for states in self._states.values()
            for one in states
        ]
        lines += [(time_s, "  its webhook is lost") for time_s in self.lost]
        outcomes = {None: "tracked", True: "allowed", False: "refused"}
        lines += [
            (
                one.time_s,
                f"  {one.amount} {one.feature} {outcomes[one.was_allowed]} at {shown(one.arrived_s)}",
            )
            for one in self.usage
        ]
        return [f"{shown(time_s)} {text}" for time_s, text in sorted(lines, key=lambda line: line[0])]

    def _state_at(self, feature: str, time_s: int) -> State | None:
        states = self._states[PRODUCTS[feature]]
        index = bisect.bisect_right(states, time_s, key=lambda one: one.time_s)
        return states[index - 1] if index else None

    def _judge(self, figures: Counter[str]) -> tuple[dict[str, Counter[Period]], list[str]]:
        """Return the overage that is due by feature and period, and the takes that got a wrong answer."""
        used: Counter[tuple[str, Period]] = Counter()
        due: dict[str, Counter[Period]] = defaultdict(Counter)
        wrong = []
        for one in sorted(self.usage, key=lambda one: one.time_s):
            state = self._state_at(one.feature, one.time_s)
            left = max(state.allowance(one.feature) - used[one.feature, state.period], 0) if state else 0
            if one.was_allowed is not None:
                figures["takes allowed" if one.was_allowed else "takes refused"] += 1
                if one.was_allowed != (one.amount <= left):
                    if any(0 <= one.time_s - lost_s < MAKE_UP_S for lost_s in self.lost):
                        figures["takes wrong within 15 minutes of a lost webhook"] += 1
                    else:
                        verb = "served" if one.was_allowed else "refused"
                        wrong.append(
                            f"{shown(one.time_s)}: {verb} {one.amount} {one.feature}, with {left} left"
                        )
            if state and one.was_allowed is not False:
                used[one.feature, state.period] += min(one.amount, left)
                if state.bills(one.feature):
                    due[one.feature][state.period] += max(one.amount - left, 0)
        return due, wrong

    def _disturbed(self, feature: str) -> set[Period]:
        found = set()
        for former, later in itertools.pairwise(self._states[PRODUCTS[feature]]):
            goes_on = later.status != "canceled" and (later.period, later.metered_item) == (
                former.period,
                former.metered_item,
            )
            is_billed = former.metered_item and former.status not in {"trialing", "canceled"}
            if is_billed and not goes_on and later.time_s < former.period_end_s:
                found.add(former.period)
        for one in self.usage:
            state = self._state_at(feature, one.time_s)
            if one.feature == feature and state and one.arrived_s + REPORT_S >= state.period_end_s + GRACE_S:
                found.add(state.period)
        return found

    def _periods_in(self, span: Billed) -> set[Period]:
        states = self._states[PRODUCTS[span.feature]]
        inside = [one for one in states if span.start_s < one.time_s < span.end_s]
        return {one.period for one in [self._state_at(span.feature, span.start_s), *inside] if one}

    def _compare(
        self,
        feature: str,
        due: Counter[Period],
        invoiced: list[Billed],
        listed: list[Billed],
        figures: Counter[str],
    ) -> Iterator[str]:
        disturbed, billed = self._disturbed(feature), Counter[Period]()
        for line in invoiced:
            (period,) = self._periods_in(line)
            billed[period] += line.amount
        for period in sorted({*due, *billed}, key=lambda one: one.start_s):
            figures["periods disturbed" if period in disturbed else "periods undisturbed"] += 1
            figures["periods with overage"] += bool(due[period])
            if period not in disturbed and billed[period] != due[period]:
                yield (
                    f"the period from {shown(period.start_s)}: "
                    f"{due[period]} {feature} due, {billed[period]} invoiced"
                )
        for one in listed:
            if one.amount and not self._periods_in(one) & disturbed:
                yield f"{shown(one.start_s)}: {one.amount} {feature} listed in an undisturbed period"
        totals = {"due": due.total(), "invoiced": billed.total(), "listed": _total(listed)}
        figures.update({f"overage {name}": amount for name, amount in totals.items()})
        if totals["due"] != totals["invoiced"] + totals["listed"]:
            periods = {shown(one.start_s): (due[one], billed[one]) for one in disturbed}
            yield f"{feature} in all: {totals}; due and invoiced in the disturbed periods: {periods}"


def _prorated(state: State, former: State | None) -> dict[str, int]:
    """Return the allowances of a short first period, given the state before in that period."""
    offer, end_s = OFFERS[state.plan], state.period_end_s
    whole_s = end_s - month_after(end_s, -12 if offer.every == "year" else -1)
    found = {}
    for feature in offer.amounts:
        had, had_whole = (former.prorated[feature], former.whole(feature)) if former else (0, 0)
        found[feature] = max(had + (state.whole(feature) - had_whole) * (end_s - state.time_s) // whole_s, 0)
    return found


def _total(found: Iterable[Billed]) -> int:
    return sum(one.amount for one in found)


def shown(time_s: int) -> str:
    """Return a time in UTC."""
    return f"{dt.datetime.fromtimestamp(time_s, dt.UTC):%Y-%m-%d %H:%M:%S}"
