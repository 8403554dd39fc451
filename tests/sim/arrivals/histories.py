"""A random history of one customer: dated calls about subscriptions, payments, refunds and usage."""

from __future__ import annotations

import datetime as dt
import random
from dataclasses import replace
from typing import Any, NamedTuple

from ..bills.calendars import DAY, HOUR, NEVER, SECOND, Anchor
from ..bills.histories import ZONES
from ..bills.model import BASE, MODELS, SECOND_PRODUCT, Grant, Usage
from ..bills.plan_steps import PLANS, Call, in_round
from ..bills.timelines import ADD_ON, Fact

OTHER_METRIC = "exports"  # draws on a feature that no plan has


class Refund(NamedTuple):
    """A refund, and the credits that are still paid for after it."""

    time: dt.datetime
    grant: Grant
    amount: int


Step = Call | Grant | Refund | Usage


def time_of(step: Step) -> dt.datetime:
    """Return the instant with which a step is dated."""
    if isinstance(step, Call):
        return step.fact.made
    return step.starts if isinstance(step, Grant) else step.time


class History:
    """What a customer has done between two instants.

    Attributes:
        is_plain: whether the history has only what the model of `tests/sim/bills` knows. The others also have
            usage before the first subscription, recurring grants, `trial_days`, `billing_day`, and calls
            of several groups at one instant.
        zone: of the customer's billing months.
        steps: in the order of time.
    """

    def __init__(self, rng: random.Random, start: dt.datetime, end: dt.datetime) -> None:
        self._rng, self._end, self._used = rng, end, set[dt.datetime]()
        self.is_plain = rng.random() < 0.4
        self.zone = rng.choice(("UTC", *ZONES))
        self._has_anchors = {group: rng.choice((0, 0.4, 1, group == BASE)) for group in PLANS}  # how often
        self._tried = rng.choice(PLANS[BASE])  # the only plan of trials that don't continue
        self._plans: dict[str, str | None] = {}  # by group, the last plan that wasn't cancelled
        self._anchors: dict[str, dt.datetime] = {}  # by group, the last anchor
        self._paused: set[str] = set()
        self._every_call: dict[str, Any] = {}  # options that the application always passes
        self.signup = self._instant(start + DAY, start + (end - start) / 2)
        calls = [self._sign_up()]
        if rng.random() < 0.3 and calls[0].fact.plan != ADD_ON:  # an add-on that is there from the beginning
            calls.append(self._subscription(ADD_ON, self._instant(self.signup, self.signup + HOUR)))
        for time in sorted(self._later(self.signup + HOUR) for _ in range(rng.randint(1, 6))):
            calls += self._calls_at(time)
        self.signup = calls[0].fact.made
        since = self.signup if self.is_plain else start
        grants = [self._grant(number, since) for number in range(rng.randint(0, 3))]
        events = [self._event(number, since, calls) for number in range(rng.randint(3, 10))]
        refunds = [self._refund(one) for one in grants if one.is_paid and rng.random() < 0.5]
        self.steps: list[Step] = sorted([*calls, *grants, *refunds, *events], key=time_of)

    def _instant(self, earliest: dt.datetime, latest: dt.datetime) -> dt.datetime:
        """Return a second that nothing else in the history has."""
        while True:
            time = (
                earliest.replace(microsecond=0) + self._rng.randint(1, (latest - earliest) // SECOND) * SECOND
            )
            if not in_round(time) and time not in self._used:
                self._used.add(time)
                return time

    def _later(self, time: dt.datetime) -> dt.datetime:
        return self._instant(
            time, min(time + self._rng.choice((HOUR, 20 * DAY, 90 * DAY, 90 * DAY)), self._end)
        )

    # ------------------------------------------------------------ subscriptions

    def _sign_up(self) -> Call:
        rng, time, options = self._rng, self.signup, {"time_zone": self.zone}
        group = BASE if self.is_plain else rng.choice((BASE, BASE, BASE, ADD_ON))
        if not self.is_plain and rng.random() < 0.15:
            options["billing_day"] = rng.choice((1, 17, 31))
        self._every_call = options if rng.random() < 0.5 else {}
        is_trial = group == BASE and not self.is_plain and rng.random() < 0.4
        call = self._trial(time) if is_trial else self._subscription(group, time, may_restart=False)
        if self.is_plain and not call.fact.anchor:  # the model's first month is a whole one
            midnight = replace(Anchor.at(time, self.zone), clock=dt.time()).span(time)[0]
            call = call._replace(fact=replace(call.fact, made=midnight, when=midnight))
        return call._replace(options=call.options | options)

    def _calls_at(self, time: dt.datetime) -> list[Call]:
        rng = self._rng
        group = rng.choice((BASE, BASE, BASE, SECOND_PRODUCT, ADD_ON))
        if not self.is_plain and group != ADD_ON and rng.random() < 0.15:  # a checkout with two items
            return [self._subscription(group, time), self._subscription(ADD_ON, time)]
        plan, kinds = self._plans.get(group), ["subscribe"] * 3 + ["trial"] * (group == BASE)
        kinds += ["change", "cancel", "pause"] if plan else []
        match kind := "resume" if group in self._paused and rng.random() < 0.7 else rng.choice(kinds):
            case "subscribe":
                return [self._subscription(group, time)]
            case "trial":
                return [self._trial(time)]
            case "change":
                fact = Fact("quantity", time, time, plan, quantity=rng.randint(1, 4), first_month=None)
                return [Call("change_subscription", fact, {"quantity": fact.quantity})]
        self._paused = self._paused | {group} if kind == "pause" else self._paused - {group}
        self._plans[group] = None if kind == "cancel" else plan
        fact = Fact("cancellation" if kind == "cancel" else kind, time, time, rng.choice((plan, plan, None)))
        return [Call(kind, fact, {})]

    def _subscription(self, group: str, time: dt.datetime, *, may_restart: bool = True) -> Call:
        rng = self._rng
        plan = self._plans[group] = rng.choice([one for one in PLANS[group] if one != self._tried])
        self._paused.discard(group)
        fact = Fact("plan", time, time, plan, quantity=rng.choice((None, 1, 2, 3)), first_month=None)
        options: dict[str, Any] = {}
        if rng.random() < self._has_anchors[group]:
            anchor = options["anchor"] = rng.choice((time, time, self._anchors.get(group, self.signup)))
            self._anchors[group] = anchor
            fact = replace(fact, anchor=Anchor.at(anchor, self.zone))
        if may_restart and rng.random() < 0.5 and options.get("anchor") == time:
            fact = replace(fact, first_month="new")
        elif rng.random() < 0.3:
            fact = replace(fact, first_month=rng.choice(("whole", "prorated")))
        if rng.random() < 0.15:
            fact = replace(fact, term=rng.choice(("month", "year")))
        if rng.random() < 0.1:
            fact = replace(fact, ends=self._instant(time + DAY, time + 70 * DAY))
        options |= {"quantity": fact.quantity, "first_month": fact.first_month}
        return Call("subscribe", fact, options | {"term": fact.term, "ends_at": fact.ends} | self._every_call)

    def _trial(self, time: dt.datetime) -> Call:
        rng = self._rng
        plan = self._plans[BASE] = rng.choice(PLANS[BASE])
        self._paused.discard(BASE)
        ends = self._instant(time + DAY, time + 30 * DAY)
        fact = Fact("trial", time, time, plan, ends=ends, continues=plan != self._tried, first_month=None)
        # Whether a trial of the plan that the account pays for is refused would depend on the order.
        has_days = fact.continues and not self.is_plain and rng.random() < 0.7
        options = {"trial_days": rng.choice((14, 14, 30))} if has_days else {"trial_ends_at": ends}
        options["after_trial"] = "continue" if fact.continues else "end"
        return Call("subscribe", fact, options | self._every_call)

    # ------------------------------------------------------------ credits and usage

    def _grant(self, number: int, since: dt.datetime) -> Grant:
        """Return a payment for credits, or at times a recurring grant."""
        rng, time = self._rng, self._instant(since, self._end)
        if not self.is_plain and rng.random() < 0.2:
            return Grant(
                "", rng.randint(10, 80), time, every=rng.choice(("day", "month")), id=f"grant {number}"
            )
        expires = rng.choice((NEVER, self._instant(time + DAY, time + 60 * DAY)))
        return Grant(
            "", rng.randint(20, 200), time, expires, is_soft=False, id=f"payment {number}", is_paid=True
        )

    def _refund(self, grant: Grant) -> Refund:
        return Refund(self._later(grant.starts), grant, self._rng.choice((0, grant.amount // 3)))

    def _event(self, number: int, since: dt.datetime, calls: list[Call]) -> Usage:
        rng, near = self._rng, self._rng.choice(calls).fact.made
        reach = rng.choice((3 * HOUR, 10 * DAY, 90 * DAY))
        time = self._instant(max(near - reach, since), min(near + reach, self._end))
        metric = "sum" if self.is_plain or rng.random() < 0.7 else OTHER_METRIC
        return Usage(f"event {number}", "", metric, time, rng.randint(1, 120), MODELS[0])
