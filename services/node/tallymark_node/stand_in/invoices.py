"""The invoices of subscriptions: their lines, their finalisation, and the attempts to collect them.

From https://docs.stripe.com/billing/subscriptions/usage-based/configure-grace-period: the invoice of a
period's end, or of a schedule's transition, is a draft for an hour, and bills the period's meter events that
arrive until then. Any other invoice bills only the events that have arrived when it is created. A later event
is accepted, and is on no invoice. A negative sum is billed as 0.

See also https://docs.stripe.com/billing/revenue-recovery/smart-retries and
https://docs.stripe.com/billing/subscriptions/pause-payment. Taxes are left out. An invoice with a
negative total credits the customer's balance, which pays the next invoices
(https://docs.stripe.com/billing/customer/balance).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Final, Literal, NamedTuple

from tallymark_node.stand_in.cycles import DAY_S, HOUR_S
from tallymark_node.stand_in.meters import Meters
from tallymark_node.stand_in.objects import Object, Objects, listed
from tallymark_node.stand_in.prices import is_metered
from tallymark_node.stand_in.prorations import cost_of

# By the `behavior` of a paused collection: an invoice's status, the type of its event, and its time's field.
_UNCOLLECTED: Final = {
    "void": ("void", "invoice.voided", "voided_at"),
    "mark_uncollectible": ("uncollectible", "invoice.marked_uncollectible", "marked_uncollectible_at"),
}


class BilledUsage(NamedTuple):
    """A metered line of an invoice, for `[start_s, end_s)`."""

    event_name: str  # of the meter
    start_s: int
    end_s: int
    quantity: int | Decimal
    invoice: Object


class Invoices:
    """Creates and collects invoices.

    Args:
        stored: the account's objects.
        meters: the source of metered quantities.
        on_attempt: called with an invoice after each attempt to collect it, and when it is given up.

    Attributes:
        grace_s: for how long the invoice of a period's end or of a transition is a draft.
        retry_days: the days between a failed attempt and the next one.
        declined: the customers whose payments fail.
        usage: by customer, the metered lines whose quantity is final, including those of void invoices.
    """

    def __init__(self, stored: Objects, meters: Meters, on_attempt: Callable[[Object], None]) -> None:
        self.grace_s = HOUR_S
        self.retry_days = (3, 5, 7)
        self.declined: set[str] = set()
        self.usage: dict[str, list[BilledUsage]] = defaultdict(list)
        self._stored = stored
        self._meters = meters
        self._on_attempt = on_attempt
        # Lines for the next invoice, by subscription.
        self._pending: dict[str, list[Object]] = defaultdict(list)
        self._balances: dict[str, int] = {}  # by customer; a credit is negative
        self._held: set[str] = set()  # the ids of drafts that stay drafts after their grace period

    def line(self, item: Object, start_s: int, end_s: int, part: Fraction = Fraction(1)) -> Object:
        """Return the line for a period of a subscription's item.

        A metered line gets its quantity when it is counted. A licensed line is a proration if it bills
        only a `part` of the price.
        """
        quantity = item.get("quantity")
        details = {"subscription_item": item["id"], "proration": part != 1}
        return {
            "id": self._stored.new_id("il"),
            "object": "line_item",
            "period": {"start": start_s, "end": end_s},
            "pricing": {"type": "price_details", "price_details": {"price": item["price"]["id"]}},
            "quantity": quantity,
            "amount": cost_of(item, part) if quantity else 0,
            "parent": {"type": "subscription_item_details", "subscription_item_details": details},
        }

    def add_pending(self, subscription: Object, line: Object) -> None:
        """Create an invoice item for the subscription's next invoice. A metered line is counted now."""
        if line["quantity"] is None:
            self._count(subscription["customer"], line)
        self._pending[subscription["id"]].append(line)
        item = {name: line[name] for name in ("amount", "period", "pricing", "quantity")}
        item["quantity_decimal"] = line.get("quantity_decimal", str(line["quantity"]))
        item |= {"id": self._stored.new_id("ii"), "object": "invoiceitem", "date": self._stored.time_s}
        item |= {"customer": subscription["customer"], "parent": _parent(subscription)}
        item["proration"] = line["parent"]["subscription_item_details"]["proration"]
        self._stored.emit("invoiceitem.created", item)

    def create(self, subscription: Object, reason: str, lines: list[Object]) -> Object:
        """Create a subscription's latest invoice as a draft.

        The caller passes it to `issue` after the subscription's event.
        """
        made = self._stored.new(
            "invoice",
            "in",
            customer=subscription["customer"],
            parent=_parent(subscription),
            billing_reason=reason,
            period_end=self._stored.time_s,
            automatically_finalizes_at=None,
            status="draft",
            status_transitions=dict.fromkeys(
                ("finalized_at", "marked_uncollectible_at", "paid_at", "voided_at")
            ),
            attempt_count=0,
            next_payment_attempt=None,
            total=0,
            amount_due=0,
        )
        pending = self._pending.pop(subscription["id"], [])
        made["lines"] = listed(pending + lines, f"/v1/invoices/{made['id']}/lines")
        subscription["latest_invoice"] = made["id"]
        return made

    def issue(self, invoice: Object, *, is_transition: bool = False) -> None:
        """Finalise a new invoice: after the grace period at a period's end or a transition, or else now."""
        if is_transition or invoice["billing_reason"] == "subscription_cycle":
            invoice["automatically_finalizes_at"] = self._stored.time_s + self.grace_s
        self._stored.emit("invoice.created", invoice)
        pause = self.subscription_of(invoice)["pause_collection"]
        if closes_s := invoice["automatically_finalizes_at"]:
            self._stored.set_timer(closes_s, lambda: self._close(invoice, pause))
        else:
            self._close(invoice, pause)

    def pay_all(self, customer: str) -> None:
        """Let a customer's payments succeed, and pay its open and uncollectible invoices, and held drafts."""
        self.declined.discard(customer)
        for invoice in self.of(customer):
            self.pay(invoice)

    def pay(self, invoice: Object) -> None:
        """Try to collect an invoice, if it is open, uncollectible or a held draft."""
        if invoice["id"] in self._held:
            self._held.remove(invoice["id"])
            self._finalise(invoice)
        if invoice["status"] in {"open", "uncollectible"}:
            self._collect(invoice)

    def of(self, customer: str) -> list[Object]:
        """Return a customer's invoices, the oldest first."""
        return [one for one in self._stored.objects["invoice"].values() if one["customer"] == customer]

    def give_up(self, invoice: Object, how: Literal["void", "mark_uncollectible"]) -> None:
        """Void an open invoice, or write it off."""
        self._leave_uncollected(invoice, how)
        self._on_attempt(invoice)

    def _leave_uncollected(self, invoice: Object, how: str) -> None:
        status, kind, time_field = _UNCOLLECTED[how]
        invoice |= {"status": status, "next_payment_attempt": None}
        invoice["status_transitions"][time_field] = self._stored.time_s
        self._stored.emit(kind, invoice)

    def subscription_of(self, invoice: Object) -> Object:
        """Return an invoice's subscription."""
        return self._stored.objects["subscription"][invoice["parent"]["subscription_details"]["subscription"]]

    def _price_of(self, line: Object) -> Object:
        return self._stored.objects["price"][line["pricing"]["price_details"]["price"]]

    def _count(self, customer: str, line: Object) -> None:
        meter, period = self._price_of(line)["recurring"]["meter"], line["period"]
        total = max(self._meters.total(customer, meter, period["start"], period["end"]), 0)
        line |= {"quantity": int(total), "quantity_decimal": str(total), "amount": int(total)}

    def _close(self, invoice: Object, pause: Object | None) -> None:
        """Fix an invoice's quantities, and do with it what its subscription's state demands.

        `pause` is the `pause_collection` at the invoice's creation: resuming affects only later invoices.
        """
        invoice["automatically_finalizes_at"] = None
        for line in invoice["lines"]["data"]:
            price = self._price_of(line)
            if is_metered(price) and price["recurring"]["meter"]:
                if line["quantity"] is None:
                    self._count(invoice["customer"], line)
                self._note_usage(invoice, line, price["recurring"]["meter"])
        invoice["total"] = invoice["amount_due"] = sum(line["amount"] for line in invoice["lines"]["data"])
        subscription = self.subscription_of(invoice)
        behavior = (pause or subscription["pause_collection"] or {}).get("behavior")
        if behavior == "keep_as_draft" or subscription["status"] == "unpaid":
            self._held.add(invoice["id"])
            return
        self._finalise(invoice)
        if behavior:
            self._leave_uncollected(invoice, behavior)
        else:
            self._collect(invoice)

    def _note_usage(self, invoice: Object, line: Object, meter: str) -> None:
        name, period = self._stored.objects["billing.meter"][meter]["event_name"], line["period"]
        text = line["quantity_decimal"]
        quantity = Decimal(text) if "." in text else int(text)
        self.usage[invoice["customer"]].append(
            BilledUsage(name, period["start"], period["end"], quantity, invoice)
        )

    def _finalise(self, invoice: Object) -> None:
        owed = invoice["total"] + self._balances.get(invoice["customer"], 0)
        invoice["amount_due"], self._balances[invoice["customer"]] = max(owed, 0), min(owed, 0)
        invoice["status"], invoice["status_transitions"]["finalized_at"] = "open", self._stored.time_s
        self._stored.emit("invoice.finalized", invoice)

    def _collect(self, invoice: Object) -> None:
        invoice["attempt_count"] += 1
        invoice["next_payment_attempt"] = None
        if invoice["amount_due"] and invoice["customer"] in self.declined:
            waits = self.retry_days[invoice["attempt_count"] - 1 :]
            if waits and invoice["billing_reason"] != "subscription_create":
                invoice["next_payment_attempt"] = self._stored.time_s + waits[0] * DAY_S
                self._stored.set_timer(invoice["next_payment_attempt"], lambda: self._retry(invoice))
            self._stored.emit("invoice.payment_failed", invoice)
        else:
            invoice["status"], invoice["status_transitions"]["paid_at"] = "paid", self._stored.time_s
            if invoice["amount_due"]:
                payment = charge(self._stored, invoice["customer"], invoice["amount_due"])
                link = {"type": "payment_intent", "payment_intent": payment["id"]}
                self._stored.new(
                    "invoice_payment", "inpay", invoice=invoice["id"], payment=link, status="paid"
                )
            self._stored.emit("invoice.paid", invoice)
        self._on_attempt(invoice)

    def _retry(self, invoice: Object) -> None:
        if invoice["status"] == "open" and self.subscription_of(invoice)["status"] != "canceled":
            self._collect(invoice)


def _parent(subscription: Object) -> Object:
    return {"type": "subscription_details", "subscription_details": {"subscription": subscription["id"]}}


def charge(stored: Objects, customer: str | None, amount: int, method: str = "card") -> Object:
    """Create a charge that has succeeded, and return its payment intent."""
    made = stored.new("charge", "ch", amount=amount, amount_refunded=0, customer=customer, disputed=False)
    made |= {"status": "succeeded", "payment_method_details": {"type": method}}
    payment = stored.new("payment_intent", "pi", latest_charge=made["id"], customer=customer, currency="usd")
    payment |= {"amount": amount, "status": "succeeded", "last_payment_error": None, "metadata": {}}
    made["payment_intent"] = payment["id"]
    return payment
