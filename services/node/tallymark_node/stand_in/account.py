"""An account at Stripe, in memory: its subscriptions, checkouts and refunds, and the events about them.

Objects have a subset of Stripe's fields, which a test holds to the types of Stripe's library. Time moves nothing by itself: no
period renews, and no trial ends. The behaviour follows https://docs.stripe.com/api/pagination,
https://docs.stripe.com/expand, https://docs.stripe.com/billing/subscriptions/webhooks and
https://docs.stripe.com/checkout/fulfillment.
"""

from __future__ import annotations

import calendar
import copy
import datetime as dt
import itertools
from collections.abc import Callable, Mapping
from typing import Any, Final

Object = dict[str, Any]

_UNIT_AMOUNT: Final = 1_000  # of every price, in cents


class StripeAccount:
    """The objects of an account.

    Args:
        now_s: returns the time.
        prefix: distinguishes the ids from those of an earlier run.

    Attributes:
        objects: by their kind and their id, oldest first.
        events: those that weren't delivered yet, oldest first.
    """

    def __init__(self, now_s: Callable[[], int], prefix: str = "") -> None:
        kinds = ("customer", "subscription", "checkout.session", "payment_intent", "charge", "refund")
        self.objects: dict[str, dict[str, Object]] = {kind: {} for kind in kinds}
        self.events: list[Object] = []
        self.now_s = now_s
        self._ids = (f"{prefix}{number:08d}" for number in itertools.count(1))

    def customer(self, customer_id: str = "") -> str:
        """Create a customer, and return its id."""
        customer_id = customer_id or f"cus_{next(self._ids)}"
        self.objects["customer"][customer_id] = {"id": customer_id, "object": "customer"}
        return customer_id

    def subscribe(
        self, customer: str, prices: Mapping[str, int], *, reference: str | None = None, trial_days: int = 0
    ) -> Object:
        """Create a subscription to prices with their quantities; with a `reference`, through a checkout."""
        now_s = self.now_s()
        trial_end = now_s + trial_days * 86_400 if trial_days else None
        made = self._new(
            "subscription",
            "sub",
            customer=customer,
            status="trialing" if trial_days else "active",
            billing_cycle_anchor=trial_end or now_s,
            billing_cycle_anchor_config=None,
            cancel_at=None,
            cancel_at_period_end=False,
            trial_end=trial_end,
        )
        self._set_items(made, prices, now_s, trial_end or _month_after(now_s))
        self._emit("customer.subscription.created", made)
        if reference is not None:
            lines = [self._line(price, quantity, "month") for price, quantity in prices.items()]
            status = "no_payment_required" if trial_days else "paid"
            self._checkout(customer, reference, lines, "subscription", status, subscription=made["id"])
        return made

    def update(
        self,
        subscription: Object,
        prices: Mapping[str, int] | None = None,
        *,
        restarts: bool = False,
        **fields: Any,
    ) -> None:
        """Change a subscription's prices or fields. `restarts` resets its billing cycle anchor, and ends its trial."""
        items, now_s = subscription["items"]["data"], self.now_s()
        period = items[0]["current_period_start"], items[0]["current_period_end"]
        if restarts:
            period, subscription["billing_cycle_anchor"] = (now_s, _month_after(now_s)), now_s
            if subscription["status"] == "trialing":
                subscription |= {"status": "active", "trial_end": now_s}
        self._set_items(
            subscription, prices or {one["price"]["id"]: one["quantity"] for one in items}, *period
        )
        subscription |= fields
        if "cancel_at_period_end" in fields or subscription["cancel_at_period_end"]:
            subscription["cancel_at"] = period[1] if subscription["cancel_at_period_end"] else None
        is_ended = subscription["status"] == "canceled"
        self._emit(f"customer.subscription.{'deleted' if is_ended else 'updated'}", subscription)

    def buy(
        self,
        customer: str | None,
        prices: Mapping[str, int],
        *,
        reference: str | None = None,
        is_delayed: bool = False,
    ) -> Object:
        """Complete a checkout of prices that are paid once. A delayed payment, such as a bank debit, waits for `pay`."""
        charge = self._new(
            "charge", "ch", amount=_UNIT_AMOUNT * sum(prices.values()), amount_refunded=0, customer=customer
        )
        payment = charge["payment_intent"] = self._new("payment_intent", "pi", latest_charge=charge["id"])[
            "id"
        ]
        lines = [self._line(price, quantity, None) for price, quantity in prices.items()]
        status = "unpaid" if is_delayed else "paid"
        return self._checkout(customer, reference, lines, "payment", status, payment_intent=payment)

    def pay(self, checkout: Object) -> None:
        """Let a delayed payment succeed."""
        checkout["payment_status"] = "paid"
        self._emit("checkout.session.async_payment_succeeded", checkout)

    def refund(self, checkout: Object, percent: int = 100) -> None:
        """Refund a part of a checkout's payment, or what is left of it."""
        payment = self.objects["payment_intent"][checkout["payment_intent"]]
        charge = self.objects["charge"][payment["latest_charge"]]
        amount = min(charge["amount"] * percent // 100, charge["amount"] - charge["amount_refunded"])
        charge["amount_refunded"] += amount
        self._new(
            "refund",
            "re",
            amount=amount,
            status="succeeded",
            payment_intent=payment["id"],
            charge=charge["id"],
        )
        self._emit("charge.refunded", charge)

    def shown(self, found: Object, expanded: list[str]) -> Object:
        """Return an object as a response has it: `line_items` only on request, and ids in place of unexpanded objects."""
        shown = {name: value for name, value in found.items() if name != "line_items" or name in expanded}
        for field, kind in (("payment_intent", "payment_intent"), ("latest_charge", "charge")):
            below = [path.partition(".")[2] for path in expanded if path.partition(".")[0] == field]
            if below and shown.get(field):
                shown[field] = self.shown(self.objects[kind][shown[field]], below)
        for field in {"items", "line_items"} & set(shown):
            shown[field] = listed(
                shown[field]["data"][:10], shown[field]["url"], len(shown[field]["data"]) > 10
            )
        return shown

    def _new(self, kind: str, prefix: str, **fields: Any) -> Object:
        made = {"id": f"{prefix}_{next(self._ids)}", "object": kind, "created": self.now_s(), **fields}
        self.objects[kind][made["id"]] = made
        return made

    def _emit(self, kind: str, about: Object) -> None:
        data = {"object": copy.deepcopy(self.shown(about, []))}
        event_id = f"evt_{next(self._ids)}"
        self.events.append(
            {"id": event_id, "object": "event", "created": self.now_s(), "type": kind, "data": data}
        )

    def _set_items(self, subscription: Object, prices: Mapping[str, int], start_s: int, end_s: int) -> None:
        period = {"current_period_start": start_s, "current_period_end": end_s}
        items = [
            {
                **self._line(price, quantity, "month"),
                "id": f"si_{next(self._ids)}",
                "object": "subscription_item",
                **period,
            }
            for price, quantity in prices.items()
        ]
        subscription["items"] = listed(items, f"/v1/subscription_items?subscription={subscription['id']}")

    def _line(self, name: str, quantity: int, interval: str | None) -> Object:
        """Return a line item. A price's name is its id if it starts with `price_`, and else its lookup key."""
        price = {
            "id": name if name.startswith("price_") else f"price_of_{name}",
            "object": "price",
            "lookup_key": None if name.startswith("price_") else name,
            "type": "recurring" if interval else "one_time",
            "recurring": interval and {"interval": interval, "interval_count": 1, "usage_type": "licensed"},
        }
        if name.startswith("price_of_"):
            price["lookup_key"] = name.removeprefix("price_of_")
        return {"id": f"li_{next(self._ids)}", "object": "item", "price": price, "quantity": quantity}

    def _checkout(
        self,
        customer: str | None,
        reference: str | None,
        lines: list[Object],
        mode: str,
        paid: str,
        **links: str,
    ) -> Object:
        fields = {"subscription": None, "payment_intent": None, **links}
        made = self._new(
            "checkout.session", "cs_test", mode=mode, status="complete", payment_status=paid, **fields
        )
        url = f"/v1/checkout/sessions/{made['id']}/line_items"
        made |= {"customer": customer, "client_reference_id": reference, "line_items": listed(lines, url)}
        self._emit("checkout.session.completed", made)
        return made


def listed(data: list[Object], url: str, has_more: bool = False) -> Object:
    """Return a list object."""
    return {"object": "list", "data": data, "has_more": has_more, "url": url}


def _month_after(time_s: int) -> int:
    """Return the same time a month later, or on the last day of a shorter month."""
    time = dt.datetime.fromtimestamp(time_s, dt.UTC)
    year, month = time.year + time.month // 12, time.month % 12 + 1
    return int(
        time.replace(
            year=year, month=month, day=min(time.day, calendar.monthrange(year, month)[1])
        ).timestamp()
    )
