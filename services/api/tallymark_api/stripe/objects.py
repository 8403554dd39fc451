"""The fields of Stripe's objects that are read, in the API version of Stripe's library. Pure.

Times are seconds since the Unix epoch. See https://docs.stripe.com/api/subscriptions/object and
https://docs.stripe.com/api/checkout/sessions/object.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec

FAILED_REFUND: Final = ("failed", "canceled")  # the statuses of a refund that has paid nothing back
STOPPED: Final = ("unpaid", "canceled")  # of a subscription whose invoices Stripe retries no more
RECHARGE_KEY: Final = "tallymark_recharge"  # in a payment's metadata
_CLOSED: Final = frozenset({"won", "lost", "warning_closed", "prevented"})  # states of a dispute


class Page[T](msgspec.Struct, frozen=True):
    """A part of a list."""

    data: list[T]
    has_more: bool


class Recurring(msgspec.Struct, frozen=True):
    """How a price recurs."""

    interval: str
    usage_type: str
    meter: str | None = None  # its id


class Meter(msgspec.Struct, frozen=True):
    """A billing meter."""

    event_name: str


class Price(msgspec.Struct, frozen=True):
    """A price."""

    id: str
    lookup_key: str | None = None
    recurring: Recurring | None = None  # None: it is paid once

    @property
    def is_metered(self) -> bool:
        """Whether Stripe bills the price by reported usage, instead of by a quantity."""
        return self.recurring is not None and self.recurring.usage_type == "metered"


class SubscriptionItem(msgspec.Struct, frozen=True):
    """One price of a subscription, with its billing period."""

    id: str
    price: Price
    current_period_start: int
    current_period_end: int
    quantity: int | None = None
    created: int = 0


class AnchorConfig(msgspec.Struct, frozen=True):
    """The day on which periods begin, also where the anchor's month is too short for it."""

    day_of_month: int


class PauseCollection(msgspec.Struct, frozen=True):
    """What becomes of invoices while their collection is paused."""

    behavior: str


class Subscription(msgspec.Struct, frozen=True):
    """A subscription."""

    id: str
    customer: str
    created: int
    status: str
    items: Page[SubscriptionItem]
    billing_cycle_anchor: int
    cancel_at_period_end: bool
    billing_cycle_anchor_config: AnchorConfig | None = None
    cancel_at: int | None = None
    trial_end: int | None = None
    ended_at: int | None = None
    pause_collection: PauseCollection | None = None
    schedule: str | None = None

    @property
    def period_start(self) -> int:
        """The latest start of an item's current period."""
        return max((item.current_period_start for item in self.items.data), default=self.created)


class LinePeriod(msgspec.Struct, frozen=True):
    """The time that a line is for."""

    start: int
    end: int


class PriceDetails(msgspec.Struct, frozen=True):
    """The price of a line."""

    price: str


class Pricing(msgspec.Struct, frozen=True):
    """How a line is priced."""

    price_details: PriceDetails | None = None


class InvoiceLine(msgspec.Struct, frozen=True):
    """A line of an invoice. A negative amount is a credit."""

    amount: int
    period: LinePeriod
    pricing: Pricing | None = None
    id: str = ""
    quantity: int | None = None  # without its decimals
    quantity_decimal: Decimal | None = None

    @property
    def price(self) -> str | None:
        """The id of the line's price."""
        return self.pricing.price_details.price if self.pricing and self.pricing.price_details else None

    @property
    def units(self) -> Decimal:
        """The exact quantity."""
        exact = self.quantity_decimal
        return exact if exact is not None and exact.is_finite() else Decimal(self.quantity or 0)


class SubscriptionDetails(msgspec.Struct, frozen=True):
    """The subscription that has made an invoice."""

    subscription: str


class InvoiceParent(msgspec.Struct, frozen=True):
    """What has made an invoice."""

    subscription_details: SubscriptionDetails | None = None


class StatusTransitions(msgspec.Struct, frozen=True):
    """When an invoice got its statuses."""

    marked_uncollectible_at: int | None = None
    voided_at: int | None = None
    paid_at: int | None = None


class Invoice(msgspec.Struct, frozen=True):
    """An invoice."""

    id: str
    created: int
    period_end: int
    status: str | None = None
    billing_reason: str | None = None
    lines: Page[InvoiceLine] = Page([], has_more=False)  # the first ones
    customer: str | None = None
    parent: InvoiceParent | None = None
    status_transitions: StatusTransitions = StatusTransitions()
    automatically_finalizes_at: int | None = None  # of a draft; None: it stays one until somebody acts

    @property
    def subscription(self) -> str | None:
        """The id of its subscription, if it has one."""
        details = self.parent.subscription_details if self.parent else None
        return details.subscription if details else None

    @property
    def given_up_s(self) -> int | None:
        """When it was first marked uncollectible, or voided."""
        return self.status_transitions.marked_uncollectible_at or self.status_transitions.voided_at

    @property
    def start_s(self) -> int:
        """From when it is its subscription's latest invoice. Stripe renews some time after a period's end."""
        return (
            min(self.created, self.period_end)
            if self.billing_reason == "subscription_cycle"
            else self.created
        )


class PhaseItem(msgspec.Struct, frozen=True):
    """One price of a phase."""

    price: str
    quantity: int | None = None  # None for a metered price


class Phase(msgspec.Struct, frozen=True):
    """The prices that a schedule gives its subscription for some time."""

    start_date: int
    end_date: int
    items: list[PhaseItem]


class SubscriptionSchedule(msgspec.Struct, frozen=True):
    """A subscription's past and coming phases."""

    status: str
    phases: list[Phase]


class MethodDetails(msgspec.Struct, frozen=True):
    """How a charge was paid."""

    type: str


class Charge(msgspec.Struct, frozen=True, omit_defaults=True):
    """A charge, in the currency's smallest unit."""

    amount: int
    amount_refunded: int
    created: int = 0
    disputed: bool = False
    payment_method_details: MethodDetails | None = None

    @property
    def is_refunded(self) -> bool:
        """Whether the whole charge was refunded."""
        return 0 < self.amount <= self.amount_refunded


class PaymentError(msgspec.Struct, frozen=True):
    """Why a payment's last attempt has failed."""

    type: str


class PaymentIntent(msgspec.Struct, frozen=True):
    """A payment, with `latest_charge` expanded."""

    id: str
    status: str
    currency: str
    latest_charge: Charge | None = None
    last_payment_error: PaymentError | None = None
    metadata: dict[str, str] = {}

    @property
    def charge(self) -> Charge:
        """The last attempt; a charge of 0 if there was none."""
        return self.latest_charge or Charge(0, 0)

    @property
    def paid_s(self) -> int | None:
        """When a card has paid. None for other methods: a bank debit succeeds days after its charge."""
        method = self.charge.payment_method_details
        return self.charge.created if method and method.type in {"card", "link"} else None

    @property
    def has_failed(self) -> bool:
        """Whether no money will come, unless somebody makes another attempt."""
        return self.status == "canceled" or (
            self.status == "requires_payment_method" and bool(self.last_payment_error)
        )

    @property
    def recharge(self) -> str:
        """The id of the recharge that the payment is for; empty if it is for none."""
        return self.metadata.get(RECHARGE_KEY, "")


class PaidWith(msgspec.Struct, frozen=True):
    """What has paid an invoice."""

    payment_intent: str | None = None


class InvoicePayment(msgspec.Struct, frozen=True):
    """A payment of an invoice."""

    id: str
    status: str
    payment: PaidWith


class LineItem(msgspec.Struct, frozen=True):
    """One price of a checkout."""

    id: str
    amount_total: int  # after discounts, and with tax
    amount_tax: int
    currency: str
    price: Price | None = None
    quantity: int | None = None

    @property
    def net(self) -> int:
        """What was paid for the line, without tax."""
        return max(self.amount_total - self.amount_tax, 0)


class Checkout(msgspec.Struct, frozen=True):
    """A Checkout Session, with `line_items` and `payment_intent` expanded."""

    id: str
    created: int
    payment_status: str
    status: str | None = None
    customer: str | None = None  # None for a guest
    client_reference_id: str | None = None
    line_items: Page[LineItem] | None = None
    payment_intent: PaymentIntent | None = None
    subscription: str | None = None  # the subscription that it began
    invoice: str | None = None  # that subscription's first invoice

    @property
    def lines(self) -> list[LineItem]:
        """The line items."""
        return self.line_items.data if self.line_items else []

    @property
    def packs(self) -> list[LineItem]:
        """The line items that are paid once."""
        return [one for one in self.lines if one.price and not one.price.recurring and one.quantity]

    @property
    def prices(self) -> list[Price]:
        """The prices of the line items."""
        return [one.price for one in self.lines if one.price]

    @property
    def charge(self) -> Charge:
        """The charge; one of 0 if the checkout has none of its own."""
        return self.payment_intent.charge if self.payment_intent else Charge(0, 0)

    @property
    def is_paid(self) -> bool:
        """Whether the money has arrived. With a bank debit, that is days after the checkout is complete."""
        return self.status == "complete" and self.payment_status in {"paid", "no_payment_required"}


class Dispute(msgspec.Struct, frozen=True):
    """A dispute or an inquiry. Its amount may be a part of the charge, or more than the charge."""

    id: str
    created: int
    amount: int
    status: str
    charge: str
    payment_intent: str | None = None

    @property
    def payment(self) -> str:
        """The id of the payment intent, or else of the charge."""
        return self.payment_intent or self.charge

    @property
    def is_open(self) -> bool:
        """Whether the bank has yet to decide."""
        return self.status not in _CLOSED

    @property
    def is_lost(self) -> bool:
        """Whether the customer keeps the money."""
        return self.status == "lost"


class Refund(msgspec.Struct, frozen=True):
    """A refund."""

    id: str
    created: int
    amount: int
    status: str | None = None
    payment_intent: str | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the money has stayed with the business, or has come back to it."""
        return self.status in FAILED_REFUND


class EventData(msgspec.Struct, frozen=True):
    """An object after an event, and the former values of its changed fields.

    Both have the event's API version.
    """

    object: dict[str, Any]
    previous_attributes: dict[str, Any] | None = None


class Event(msgspec.Struct, frozen=True):
    """A snapshot event."""

    type: str
    data: EventData
    id: str = ""
    created: int = 0
