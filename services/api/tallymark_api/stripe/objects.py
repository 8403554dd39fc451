"""The fields of Stripe's objects that are read, in the API version of Stripe's library. Pure.

Times are seconds since the Unix epoch. See https://docs.stripe.com/api/subscriptions/object and
https://docs.stripe.com/api/checkout/sessions/object.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

_CLOSED: Final = frozenset({"won", "lost", "warning_closed", "prevented"})  # states of a dispute


class Page[T](msgspec.Struct, frozen=True):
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
    schedule: str | None = None

    @property
    def period_start(self) -> int:
        """The latest start of an item's current period."""
        return max((item.current_period_start for item in self.items.data), default=self.created)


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


class Charge(msgspec.Struct, frozen=True):
    """A charge, in the currency's smallest unit."""

    amount: int
    amount_refunded: int

    def paid_part(self, bought: int, disputed: int = 0) -> int:
        """Return how many of some credits the money pays for that is neither refunded nor disputed.

        The result is rounded down.
        """
        if not self.amount:
            return bought
        return bought * max(self.amount - self.amount_refunded - disputed, 0) // self.amount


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
    def charge(self) -> Charge:
        """The charge; one of 0 if the checkout has none of its own."""
        return (self.payment_intent and self.payment_intent.latest_charge) or Charge(0, 0)

    @property
    def is_paid(self) -> bool:
        """Whether the money has arrived. With a bank debit, that is days after the checkout is complete."""
        return self.status == "complete" and self.payment_status in {"paid", "no_payment_required"}

    @property
    def is_refunded(self) -> bool:
        """Whether the whole payment was refunded."""
        return 0 < self.charge.amount <= self.charge.amount_refunded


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
