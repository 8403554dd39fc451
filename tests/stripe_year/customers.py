"""Customers that act at random at Stripe, and use the product. They know nothing of the server."""

from __future__ import annotations

import bisect
import random
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from tallymark_node.stand_in.account import Object, StripeAccount
from tallymark_node.stand_in.cycles import DAY_S

from .price_list import INTERVALS, OFFERS, licensed_price, metered_price, plan_of

MONTH_S = 30 * DAY_S
DECISION_S = 2 * MONTH_S  # the mean time between a customer's decisions
USE_S = 6 * DAY_S  # the mean time between its events of one product
PERIOD_MIN_S = 6 * DAY_S  # so that no period begins and ends between two visits of the run
LATE = 0.02  # the fraction of events that reach the server hours or days late
LADDER = ("starter", "pro", "team")


class Use(NamedTuple):
    """An event."""

    sent_s: int
    time_s: int
    account: str
    feature: str
    amount: int


def create_prices(stripe: StripeAccount) -> None:
    """Create the prices of the price list, and their meters."""
    for plan, offer in OFFERS.items():
        for interval in INTERVALS:
            cents = offer.cents * (12 if interval == "year" else 1)
            stripe.price(licensed_price(plan, interval), interval=interval, cents=cents)
        for is_shared in (False, True) if offer.metered else ():
            stripe.price(metered_price(plan, is_shared=is_shared), interval=offer.every, meter=offer.metered)


class Customer:
    """Sets timers at Stripe for a customer's life from `start_s` to `end_s`.

    Attributes:
        decision_times: when it signs up and decides something.
        play_times: when it wants a visit. The run removes them.
    """

    signs_up_within_s = 31 * DAY_S
    only_takes = False  # whether the product asks the server before all of the customer's usage

    def __init__(
        self,
        account: str,
        stripe: StripeAccount,
        rng: random.Random,
        span: range,
        on_use: Callable[[Use], None],
        actions: Counter[str],
    ) -> None:
        self.account, self.id = account, stripe.customer()
        self._stripe, self._rng, self._on_use, self._actions = stripe, rng, on_use, actions
        self._end_s = span.stop
        self._mode = rng.choice(["classic", "flexible"])
        self._shares_price = rng.random() < 0.6
        self._chooses_anchor = rng.random() < 0.15
        self._appetite = rng.uniform(0.6, 1.8)  # its usage, in allowances
        self._subscriptions: dict[str, Object] = {}  # the latest, by product
        signup_s = span.start + rng.randrange(min(self.signs_up_within_s, len(span) // 2))
        self.decision_times = [signup_s, *self._times(signup_s, DECISION_S)]
        self.play_times: list[int] = []
        self._busy_times: list[int] = []  # at which it may use something, in order
        for time_s in self.decision_times:
            self._plan(time_s, self._decide)
        for time_s in () if self.only_takes else self._times(max(signup_s - USE_S, span.start), USE_S):
            self._plan(time_s, self._use)

    def is_busy(self, start_s: int, end_s: int) -> bool:
        """Return whether the customer may use something in `[start_s, end_s)`."""
        return bisect.bisect_left(self._busy_times, start_s) < bisect.bisect_left(self._busy_times, end_s)

    def _plan(self, time_s: int, action: Callable[[], None]) -> None:
        bisect.insort(self._busy_times, time_s)
        self._stripe.set_timer(time_s, action)

    def _times(self, time_s: int, mean_s: int) -> list[int]:
        times = []
        while (time_s := time_s + 1 + int(self._rng.expovariate(1 / mean_s))) < self._end_s:
            times.append(time_s)
        return times

    def _live(self, product: str) -> Object | None:
        found = self._subscriptions.get(product)
        return found if found and not found["ended_at"] else None

    # ------------------------------------------------------------ usage

    def _use(self) -> None:
        """Use each product, and sometimes plan to use it in the seconds around its renewal."""
        for product in ("main", "voice"):
            subscription = self._live(product)
            if subscription or product == "main":
                self._use_product(product)
            if subscription and self._rng.random() < 0.02:
                renewal_s = renewal_of(subscription)
                time_s = renewal_s + self._rng.choice([-600, -1, 0, 1, 600])
                if time_s < self._end_s:
                    self._plan(time_s, lambda product=product: self._use_product(product))

    def _use_product(self, product: str) -> None:
        feature, monthly = ("api", 500) if product == "main" else ("minutes", 600)
        if subscription := self._live(product):
            plan, seats, _ = _terms(subscription)
            monthly = OFFERS[plan].amounts[feature] * seats // (12 if OFFERS[plan].every == "year" else 1)
        amount = self._rng.randint(1, int(2 * self._appetite * monthly * USE_S / MONTH_S))
        now_s = self._stripe.time_s
        self._on_use(Use(now_s + self._delay_s(), now_s, self.account, feature, amount))

    def _delay_s(self) -> int:
        return self._rng.randrange(3 * DAY_S) if self._rng.random() < LATE else 0

    # ------------------------------------------------------------ decisions

    def _decide(self) -> None:
        main = self._live("main")
        if self.id in self._stripe.invoices.declined:
            self._pay()
        elif main is None:
            self._sign_up()
        else:
            weights = {
                self._upgrade: 5,
                self._downgrade: 4,
                self._change_seats: 5,
                self._fail: 4,
                self._toggle_voice: 3,
                self._cancel: 2,
                self._change_interval: 1,
                self._reset_anchor: 1,
            }
            self._rng.choices(list(weights), list(weights.values()))[0](main)
        if self._rng.random() < 0.3:  # so that usage lies in the hour of a change, and on either side of it
            self._use_product("main")

    def _prices(self, plan: str, seats: int, interval: str) -> dict[str, int]:
        offer = OFFERS[plan]
        prices = {licensed_price(plan, interval): seats if offer.per_seat else 1}
        return prices | ({metered_price(plan, is_shared=self._shares_price): 0} if offer.metered else {})

    def _yearly(self, plan: str) -> tuple[str, str]:
        """Return a plan and an interval that are paid yearly.

        Only the flexible mode can bill its overage monthly.
        """
        return plan if self._mode == "flexible" and OFFERS[plan].metered else "annual", "year"

    def _subscribe(self, plan: str, interval: str) -> None:
        prices, trial_days = (
            self._prices(plan, self._rng.randint(1, 6), interval),
            self._rng.choice([0, 0, 0, 7, 14, 30]),
        )
        anchor_s = None
        if self._chooses_anchor:
            anchor_s = (
                self._stripe.time_s + trial_days * DAY_S + self._rng.randrange(PERIOD_MIN_S, 28 * DAY_S)
            )
            self._actions["short first periods"] += 1
        self._subscriptions[OFFERS[plan].product] = self._stripe.subscribe(
            self.id, prices, reference=self.account, trial_days=trial_days, anchor_s=anchor_s, mode=self._mode
        )
        self._actions.update(["trials"] * bool(trial_days) + ["yearly prices"] * (interval == "year"))

    def _change(self, action: str, subscription: Object, plan: str, seats: int, interval: str) -> None:
        self._stripe.release(subscription)
        self._stripe.update(subscription, self._prices(plan, seats, interval))
        self._actions[action] += 1

    def _sign_up(self) -> None:
        self._actions["returns" if self._subscriptions else "signups"] += 1
        plan = self._rng.choice(LADDER)
        self._subscribe(*(self._yearly(plan) if self._rng.random() < 0.2 else (plan, "month")))

    def _upgrade(self, subscription: Object) -> None:
        plan, seats, interval = _terms(subscription)
        if plan in LADDER[:-1]:
            self._change(
                "upgrades", subscription, LADDER[LADDER.index(plan) + 1], self._rng.randint(3, 6), interval
            )
        else:
            self._change("changes of seats", subscription, plan, seats + 1, interval)

    def _downgrade(self, subscription: Object) -> None:
        plan, _, interval = _terms(subscription)
        if subscription["schedule"]:
            self._stripe.release(subscription)
        elif plan != "starter" and not subscription["cancel_at"]:
            lower = "starter" if plan == "pro" else "pro"
            self._stripe.schedule(
                subscription, self._prices(lower, 1, interval if plan == "team" else "month")
            )
            self._actions["scheduled downgrades"] += 1

    def _change_seats(self, subscription: Object) -> None:
        plan, seats, interval = _terms(subscription)
        if OFFERS[plan].per_seat:
            self._change(
                "changes of seats",
                subscription,
                plan,
                max(seats + self._rng.choice([-2, -1, 1, 3]), 1),
                interval,
            )

    def _change_interval(self, subscription: Object) -> None:
        plan, seats, interval = _terms(subscription)
        if interval == "month" and not subscription["cancel_at"]:
            plan, interval = self._yearly(plan)
            self._change("changes to a yearly price", subscription, plan, seats, interval)

    def _reset_anchor(self, subscription: Object) -> None:
        if not subscription["cancel_at"]:
            self._stripe.release(subscription)
            self._stripe.update(subscription, restarts=True)
            self._actions["resets of the anchor"] += 1

    def _fail(self, subscription: Object) -> None:
        """Let payments fail, and pay some time after the next renewal: before or after the last retry."""
        self._stripe.decline(self.id)
        renewal_s = renewal_of(subscription)
        self._stripe.set_timer(renewal_s + self._rng.randrange(45 * DAY_S), self._pay)

    def _pay(self) -> None:
        self._stripe.pay_invoices(self.id)

    def _toggle_voice(self, _: Object) -> None:
        if voice := self._live("voice"):
            self._cancel(voice)
        else:
            self._subscribe("voice", "month")
            self._actions["second products"] += 1

    def _cancel(self, subscription: Object) -> None:
        self._stripe.release(subscription)
        if subscription["cancel_at"]:
            self._stripe.update(subscription, cancel_at_period_end=False)
            return
        ends = {item["current_period_end"] for item in subscription["items"]["data"]}
        if self._rng.random() < 0.3:
            self._stripe.cancel(subscription, invoice_now=self._rng.random() < 0.5)
        elif len(ends) > 1:
            self._stripe.update(subscription, cancel_at=max(ends))
        else:
            self._stripe.update(subscription, cancel_at_period_end=True)
        self._actions["cancellations"] += 1


def renewal_of(subscription: Object) -> int:
    """Return when the next of a subscription's periods ends."""
    return min(item["current_period_end"] for item in subscription["items"]["data"])


def _terms(subscription: Object) -> tuple[str, int, str]:
    """Return a subscription's plan, seats and interval."""
    item = subscription["items"]["data"][0]
    return plan_of(item["price"]["id"]), item["quantity"], item["price"]["recurring"]["interval"]
