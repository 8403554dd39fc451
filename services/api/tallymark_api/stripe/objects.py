"""The fields of Stripe's objects that are read, in the API version of Stripe's library. Pure.

Times are seconds since the Unix epoch. See https://docs.stripe.com/api/subscriptions/object and
https://docs.stripe.com/api/checkout/sessions/object.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar

import msgspec

T = TypeVar("T")


class Page(msgspec.Struct, Generic[T], frozen=True):
    """A part of a list."""

    data: list[T]
    has_more: bool


class Recurring(msgspec.Struct, frozen=True):
    """How a price recurs."""

    interval: str
    usage_type: str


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

    @property
    def period_start(self) -> int:
        """The latest start of an item's current period."""
        return max((item.current_period_start for item in self.items.data), default=self.created)


class Charge(msgspec.Struct, frozen=True):
    """A charge, in the currency's smallest unit."""

    amount: int
    amount_refunded: int


class PaymentIntent(msgspec.Struct, frozen=True):
    """A payment, with `latest_charge` expanded."""

    id: str
    latest_charge: Charge | None = None


class LineItem(msgspec.Struct, frozen=True):
    """One price of a checkout."""

    id: str
    price: Price | None = None
    quantity: int | None = None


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

    @property
    def prices(self) -> list[Price]:
        """The prices of the line items."""
        return [one.price for one in self.line_items.data if one.price] if self.line_items else []

    @property
    def _charge(self) -> Charge | None:
        return None if self.payment_intent is None else self.payment_intent.latest_charge

    @property
    def is_paid(self) -> bool:
        """Whether the money has arrived. With a bank debit, that is days after the checkout is complete."""
        return self.status == "complete" and self.payment_status in {"paid", "no_payment_required"}

    @property
    def refunded(self) -> int:
        """How much of the payment was refunded."""
        charge = self._charge
        return charge.amount_refunded if charge else 0

    @property
    def is_refunded(self) -> bool:
        """Whether the whole payment was refunded."""
        charge = self._charge
        return charge is not None and 0 < charge.amount <= charge.amount_refunded

    def unrefunded(self, amount: int) -> int:
        """Return the part of an amount that the customer still pays for, rounded down."""
        charge = self._charge
        if not charge or not charge.amount_refunded:
            return amount
        return amount * max(charge.amount - charge.amount_refunded, 0) // max(charge.amount, 1)


class Refund(msgspec.Struct, frozen=True):
    """A refund."""

    id: str
    status: str | None = None
    payment_intent: str | None = None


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
