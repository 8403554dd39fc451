"""What one customer was entitled to, and what it owes.

The count knows only Stripe's periods and payments, the price list and the usage.

- Usage is judged by the subscription that Stripe had in its second.
- Each of Stripe's periods has one allowance. A change of plan or seats inside the period changes its size,
  and keeps its usage.
- A first period that ends at a chosen anchor has the fraction of the allowance that its time is of a whole
  period. A change inside it adds the difference for the time that is left. Their sum is rounded down.
- A subscription that is resumed within its paused period goes on with that period's allowance.
- Usage beyond the allowance draws on credit packs. The rest is due if the plan has a metered price for it,
  and the period is no trial.
- Without a subscription that is `trialing`, `active` or `past_due`, nothing is included, and nothing is due.
- Once a period's invoice is paid, its time as `unpaid` counts as `active`. Earlier takes keep their answers.

With the **safe** settings:

- Every change inside a paid period adds only the difference for the time that is left. A pause takes its
  time off the allowance.
- A trial never has more than its first allowance, and allows no overage.
- Other usage that is neither covered nor due is debt.
- What a late or voided event changes in an invoiced period belongs on the next invoice. Stripe also makes
  invoices for an `unpaid` subscription.

A period is **disturbed** if Stripe can't bill all of its usage, however quick a sender is: the period is cut
short, its metered price is swapped, or some of its usage reaches the server too late for any invoice. With
the safe settings, a period that gets the rest of such a period is disturbed too.
"""

from __future__ import annotations

import bisect
import datetime as dt
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from fractions import Fraction
from math import floor
from typing import NamedTuple

from tallymark_node.stand_in.cycles import renewal_before

from .credits import Credits, Payment
from .price_list import METERED, OFFERS, PACK, PRODUCTS, plan_of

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
    amounts: dict[str, Fraction]  # the allowances before they are rounded, by feature
    window: Period  # the period in which these allowances began
    whole_s: int  # the length of a whole period

    def whole(self, feature: str) -> int:
        offer = OFFERS[self.plan]
        return offer.amounts[feature] * (self.seats if offer.per_seat else 1)

    def allowance(self, feature: str) -> int:
        return floor(self.amounts[feature]) * (self.status in _ENTITLING)

    def bills(self, feature: str) -> bool:
        return OFFERS[self.plan].metered == feature and self.status in {"active", "past_due"}

    def has_invoice(self, feature: str) -> bool:
        return OFFERS[self.plan].metered == feature and self.status in {"active", "past_due", "unpaid"}


class Usage(NamedTuple):
    """A tracked event, or a take."""

    time_s: int
    feature: str
    amount: int
    arrived_s: int
    was_allowed: bool | None = None  # None: it was tracked
    id: str = ""
    voided_s: int = 0


class Judged(NamedTuple):
    """What became of a customer's usage of one feature."""

    covered: int  # by allowances, and by credits whose payment stands
    due: Counter[Period]
    unpaid: dict[str, int]  # by cause
    wrong: list[tuple[Usage, int]]  # the takes that got a wrong answer, with what was left


class Billed(NamedTuple):
    """Overage that is on an invoice, or that a sender lists, for `[start_s, end_s)`."""

    feature: str
    start_s: int
    end_s: int
    amount: int
    is_paid: bool = True  # of an invoice


class Count:
    """The history of one customer.

    Attributes:
        usage: in the order of its arrival.
        payments: of credit packs, in order.
        unchecked: by feature, the usage that was served while the server didn't answer.
        adjusted: the changes of closed bills that no sender has reported, each for its bill's period.
        lost: the times of the events whose webhooks were lost.
    """

    def __init__(self, *, is_safe: bool) -> None:
        self._is_safe = is_safe
        self.payments: list[Payment] = []
        self.unchecked = Counter[str]()
        self.usage: list[Usage] = []
        self.adjusted: list[Billed] = []
        self.lost: list[int] = []
        self._states: dict[str, list[State]] = defaultdict(list)  # by product
        self._paid_late: dict[Period, int] = {}  # when the server could first know of the payment

    def note(self, event: dict) -> State:
        """Take in one of Stripe's events about a subscription."""
        subscription = event["data"]["object"]
        licensed, *metered = subscription["items"]["data"]
        shortest, plan = (metered or [licensed])[0], plan_of(licensed["price"]["id"])
        period = Period(subscription["id"], shortest["current_period_start"])
        end_s, anchor_s = shortest["current_period_end"], subscription["billing_cycle_anchor"]
        state = State(
            event["created"],
            subscription["status"],
            plan,
            licensed["quantity"],
            period,
            end_s,
            metered[0]["id"] if metered else "",
            {},
            period,
            end_s - renewal_before(end_s, anchor_s=anchor_s, interval=OFFERS[plan].every),
        )
        states = self._states[OFFERS[plan].product]
        earlier = [one for one in states if (one.period.subscription, one.period_end_s) == (period[0], end_s)]
        window = period
        if earlier and not self._is_safe:  # a trial's change to a yearly allowance starts unused
            earlier = [one for one in earlier if OFFERS[one.plan].every == OFFERS[plan].every]
            window = period._replace(start_s=state.time_s)  # Stripe may have kept the period's start
        amounts = {
            feature: self._amount(feature, state, earlier, is_first=end_s == anchor_s)
            for feature in OFFERS[plan].amounts
        }
        states.append(state._replace(amounts=amounts, window=earlier[0].window if earlier else window))
        return states[-1]

    def note_paid(self, invoice: dict, known_s: int) -> State | None:
        """Take in a paid invoice. If its period was `unpaid`, return the latest state of its product."""
        period = Period(invoice["parent"]["subscription_details"]["subscription"], invoice["created"])
        for states in self._states.values():
            if any((one.period, one.status) == (period, "unpaid") for one in states):
                self._paid_late[period] = known_s
                return states[-1]
        return None

    def _amount(self, feature: str, state: State, earlier: list[State], *, is_first: bool) -> Fraction:
        """Return an allowance before it is rounded, given the earlier states of its period."""
        if state.status == "trialing":
            first = earlier[0] if earlier and self._is_safe else state
            return min(state.whole(feature), first.whole(feature))
        if not self._is_safe and not is_first:
            return state.whole(feature)
        had, had_whole = (earlier[-1].amounts[feature], earlier[-1].whole(feature)) if earlier else (0, 0)
        if earlier and earlier[-1].period != state.period:  # Stripe has credited the time from a pause on
            paused_s = self._states[PRODUCTS[feature]][-1].time_s
            had, had_whole = had - had_whole * Fraction(state.period_end_s - paused_s, state.whole_s), 0
        left_s = state.period_end_s - (state.time_s if earlier else state.period.start_s)
        return max(had + (state.whole(feature) - had_whole) * Fraction(left_s, state.whole_s), 0)

    def served(self, feature: str) -> int:
        """Return all usage of a feature."""
        own = [one for one in self.usage if one.feature == feature]
        return sum(one.amount for one in own if one.was_allowed is not False and not one.voided_s)

    def trial_allowances(self, feature: str) -> int:
        """Return the sum of the allowances with which the customer's trials began."""
        states = reversed(self._states[PRODUCTS[feature]])
        return sum({one.period: one.whole(feature) for one in states if one.status == "trialing"}.values())

    def is_steady(self, time_s: int, margin_s: int) -> bool:
        """Return whether the server must know the subscriptions at a time, and no period is about to end."""
        latest = [states[-1] for states in self._states.values() if states]
        return not any(
            time_s < one.time_s + MAKE_UP_S or time_s <= one.period_end_s < time_s + margin_s
            for one in latest
        )

    def has_had(self, feature: str) -> bool:
        """Return whether the customer has ever subscribed to a plan with a feature."""
        return bool(self._states[PRODUCTS[feature]])

    def differences(self, invoiced: list[Billed], listed: list[Billed], figures: Counter[str]) -> list[str]:
        """Return what is wrong with the takes, the invoices and the lists, and add to the figures."""
        takes = [one.was_allowed for one in self.usage if one.was_allowed is not None]
        figures.update("takes allowed" if one else "takes refused" for one in takes)
        found = []
        for feature in PRODUCTS:
            judged = self.judge(feature)
            for one, left in self._wrong_takes(feature):
                if any(0 <= one.time_s - lost_s < MAKE_UP_S for lost_s in self.lost):
                    figures["takes wrong within 15 minutes of a lost webhook"] += 1
                else:
                    verb = "served" if one.was_allowed else "refused"
                    found.append(f"{shown(one.time_s)}: {verb} {one.amount} {feature}, with {left} left")
            own = [[one for one in each if one.feature == feature] for each in (invoiced, listed)]
            found += self._compare(feature, judged.due, *own, figures)
        return found

    def _wrong_takes(self, feature: str) -> Iterator[tuple[Usage, int]]:
        """Yield the takes that got a wrong answer, given the invoices that were paid by then."""
        for start_s, end_s in itertools.pairwise([0, *sorted({*self._paid_late.values()}), math.inf]):
            wrong = self.judge(feature, paid_s=start_s).wrong
            yield from ((one, left) for one, left in wrong if start_s <= one.time_s < end_s)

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
        lines += [(one.time_s, str(one)) for one in self.payments]
        lines += [(time_s, f"paid from {shown(one.start_s)}") for one, time_s in self._paid_late.items()]
        lines += [
            (one.voided_s, f"  {one.amount} {one.feature} voided") for one in self.usage if one.voided_s
        ]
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

    def judge(self, feature: str, known_s: float = math.inf, paid_s: float = math.inf) -> Judged:
        """Draw the usage of a feature that had arrived by a time, in the order of the events' own times.

        Only the invoices that were paid by that time, and by `paid_s`, count.
        """
        paid = {one for one, time_s in self._paid_late.items() if time_s <= min(known_s, paid_s)}
        used, due, unpaid = Counter[Period](), Counter[Period](), Counter[str]()
        packs, wrong = Credits(), []
        usage = [
            one
            for one in self.usage
            if one.feature == feature and one.arrived_s <= known_s and not 0 < one.voided_s <= known_s
        ]
        for one in sorted([*usage, *self.payments], key=lambda one: one.time_s):
            if isinstance(one, Payment):
                packs.note(one, PACK.get(feature, 0))
                continue
            state = self._state_at(feature, one.time_s)
            if state and state.status == "unpaid" and state.period in paid:
                state = state._replace(status="active")
            left = max(state.allowance(feature) - used[state.window], 0) if state else 0
            is_trial, is_billed = state and state.status == "trialing", state and state.bills(feature)
            is_soft = is_billed or (is_trial and not self._is_safe and OFFERS[state.plan].metered == feature)
            if one.was_allowed not in {None, is_soft or one.amount <= left + packs.left}:
                wrong.append((one, left + packs.left))
            if one.was_allowed is False:
                continue
            if state:
                used[state.window] += min(one.amount, left)
            over = packs.draw(max(one.amount - left, 0))
            if is_billed:
                due[state.period] += over
            elif is_trial or not self._is_safe:
                unpaid["trial_overage" if is_trial else "over_hard_limit"] += over
            else:
                packs.debt += over
        unpaid.update(
            open_debt=packs.debt, disputed_credits=packs.disputed_usage, refunded_credits=packs.refunded_usage
        )
        return Judged(used.total() + packs.paid_usage, due, unpaid, wrong)

    def _cut_short(self, feature: str) -> dict[Period, int]:
        """Return the periods whose metered price has ended before its time, and when that last happened."""
        found = {}
        for former, later in itertools.pairwise(self._states[PRODUCTS[feature]]):
            goes_on = later.status not in {"canceled", "paused"} and (later.period, later.metered_item) == (
                former.period,
                former.metered_item,
            )
            is_billed = former.metered_item and former.status not in {"trialing", "canceled"}
            if is_billed and not goes_on and later.time_s < former.period_end_s:
                found[former.period] = later.time_s
        return found

    def _changes(self, feature: str) -> Iterator[tuple[int, Period, int]]:
        """Yield when the server learnt of each change of a period's due overage, and that change."""
        own, known = [one for one in self.usage if one.feature == feature], Counter[Period]()
        times = {time_s for one in own for time_s in (one.arrived_s, one.voided_s) if time_s}
        for time_s in sorted({*times, *self._paid_late.values()}) if feature in METERED else ():
            former, known = known, self.judge(feature, time_s).due
            for period in sorted({*former, *known}):
                if change := known[period] - former[period]:
                    yield time_s, period, change

    def _expected(self, feature: str, figures: Counter[str]) -> tuple[Counter[Period], set[Period]]:
        """Return what each period's invoice must have, and the disturbed periods."""
        states, cut = self._states[PRODUCTS[feature]], self._cut_short(feature)
        ends = {
            one.period: one.period_end_s for one in states if one.metered_item and one.status != "trialing"
        }
        expected, disturbed = Counter[Period](), set(cut)
        doubtful = Counter[Period]()  # the credits that a disturbed period may have got

        def open_at(time_s: int) -> list[Period]:
            """Return the periods that may get what is too late for its own period, the earliest first."""
            found = [self._state_at(feature, time_s + shift_s) for shift_s in (-GRACE_S, 0)]
            return [one.period for one in found if one and one.has_invoice(feature) and self._is_safe]

        for time_s in cut.values():
            disturbed.update(open_at(time_s))
        for time_s, period, change in self._changes(feature):
            target = period
            if time_s + REPORT_S >= min(ends[period] + GRACE_S, cut.get(period, math.inf)):
                early, late = open_at(time_s - REPORT_S), open_at(time_s + 2 * REPORT_S)
                if early and early[:1] == late[:1] and cut.keys().isdisjoint([period, *early]):
                    target = early[0]
                    figures["changes for the next invoice"] += 1
                else:
                    disturbed.update([period, *early, *late])
                    doubtful.update(dict.fromkeys([*early, *late], min(change, 0)))
            expected[target] += change
        for period, end_s in ends.items():  # a credit waits for usage
            credit = min(expected[period] + doubtful[period], 0)
            after = open_at(cut.get(period, end_s) + GRACE_S) + open_at(end_s + GRACE_S)
            later = [one for one in after if one != period][:1] if credit else []
            (doubtful if period in disturbed else expected).update(dict.fromkeys(later, credit))
            disturbed.update(later if period in disturbed else ())
            expected[period] -= credit
        return expected, disturbed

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
        (expected, disturbed), billed = self._expected(feature, figures), Counter[Period]()
        adjusted = [one for one in self.adjusted if one.feature == feature]
        for one in adjusted:  # a bill has taken a credit that waited for one of the later periods
            states = self._states[PRODUCTS[feature]]
            disturbed.update(state.period for state in states if one.start_s < state.period_end_s)
            if one.amount > 0 and self._is_safe:
                yield f"{shown(one.start_s)}: {one.amount} {feature} left to a bill, and not to Stripe"
        for line in invoiced:
            (period,) = self._periods_in(line)
            billed[period] += line.amount
        for period in sorted({*due, *expected, *billed}, key=lambda one: one.start_s):
            figures["periods disturbed" if period in disturbed else "periods undisturbed"] += 1
            figures["periods with overage"] += bool(due[period])
            if period not in disturbed and billed[period] != expected[period]:
                yield (
                    f"the period from {shown(period.start_s)}: "
                    f"{expected[period]} {feature} due, {billed[period]} invoiced"
                )
        for one in listed:
            # A credit that never finds usage is listed with the usage that it corrects.
            if (one.amount > 0 or (one.amount and not self._is_safe)) and not self._periods_in(
                one
            ) & disturbed:
                yield f"{shown(one.start_s)}: {one.amount} {feature} listed in an undisturbed period"
        totals = {"due": due.total(), "invoiced": billed.total(), "listed": _total(listed)}
        totals["adjusted"] = _total(adjusted)
        figures.update({f"overage {name}": amount for name, amount in totals.items()})
        if totals["due"] != totals["invoiced"] + totals["listed"] + totals["adjusted"]:
            periods = {shown(one.start_s): (due[one], billed[one]) for one in disturbed}
            yield f"{feature} in all: {totals}; due and invoiced in the disturbed periods: {periods}"


def _total(found: Iterable[Billed]) -> int:
    return sum(one.amount for one in found)


def shown(time_s: int) -> str:
    """Return a time in UTC."""
    return f"{dt.datetime.fromtimestamp(time_s, dt.UTC):%Y-%m-%d %H:%M:%S}"
