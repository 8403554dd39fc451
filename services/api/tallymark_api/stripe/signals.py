"""Reads from an event which objects to fetch. Pure.

An event has the API version of its endpoint or its creation, so only fields that all versions share are read.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec

from tallymark_api.stripe.objects import FAILED_REFUND, RECHARGE_KEY, STOPPED, Event
from tallymark_protocol.errors import InvalidRequestError

CUSTOMER: Final = "customer"
CHECKOUT: Final = "checkout"
PAYMENT: Final = "payment"  # whose refunds or disputes have changed
RECHARGE: Final = "recharge"  # with the id of its payment
INVOICE: Final = "invoice"  # that was paid, with the id of its customer
DEBTOR: Final = "debtor"  # a customer that may have a further unpaid invoice
SUBSCRIPTION_EVENTS: Final = tuple(
    f"customer.subscription.{one}" for one in ("created", "updated", "deleted")
)
_CHECKOUT_EVENTS: Final = ("checkout.session.completed", "checkout.session.async_payment_succeeded")
_RECHARGE_EVENTS: Final = tuple(
    f"payment_intent.{one}" for one in ("succeeded", "payment_failed", "canceled")
)
_REFUND_EVENTS: Final = ("charge.refunded", "refund.failed", "refund.updated")
_GIVEN_UP_EVENTS: Final = ("invoice.voided", "invoice.marked_uncollectible")
EVENT_TYPES: Final = (
    *SUBSCRIPTION_EVENTS,
    *(f"subscription_schedule.{one}" for one in ("updated", "released")),
    "invoice.paid",
    *_GIVEN_UP_EVENTS,
    *_CHECKOUT_EVENTS,
    *_RECHARGE_EVENTS,
    *_REFUND_EVENTS,
    "charge.dispute.created",
    "charge.dispute.closed",
)
_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,120}")  # it becomes a part of a path, and of a grant's id


class Subject(NamedTuple):
    """Something that is compared as a whole."""

    kind: str
    id: str


def event_in(body: bytes) -> Event:
    """Return the event of a webhook's request. Raises InvalidRequestError if the body is no event."""
    try:
        return msgspec.json.decode(body, type=Event)
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(f"the body is not a snapshot event of Stripe: {error!s:.200}") from None


def is_payment(event: Event) -> bool:
    """Return whether an event says that the money for a checkout or a payment intent has just arrived."""
    if event.type in _CHECKOUT_EVENTS:
        return event.data.object.get("payment_status") != "unpaid"
    return event.type == _RECHARGE_EVENTS[0]


def outcome_in(event: Event) -> tuple[str, str] | None:
    """Return the id and the new status of the dispute that an event closes, or of a refund that fails."""
    name, status = map(event.data.object.get, ("id", "status"))
    has_failed = event.type in _REFUND_EVENTS[1:] and status in FAILED_REFUND
    is_outcome = has_failed or event.type == "charge.dispute.closed"
    return (name, status) if is_outcome and isinstance(name, str) and isinstance(status, str) else None


def subjects_of(event: Event) -> list[Subject]:
    """Return what may have changed according to an event."""
    field = event.data.object.get
    named: list[tuple[str, object]] = []
    if event.type.startswith(("customer.subscription.", "subscription_schedule.")):
        is_stopped = event.type in SUBSCRIPTION_EVENTS and field("status") in STOPPED
        named = [(CUSTOMER, field("customer")), (DEBTOR, is_stopped and field("customer"))]
    elif event.type in _GIVEN_UP_EVENTS:
        named = [(DEBTOR, field("customer"))]
    elif event.type == "invoice.paid":
        named = [(INVOICE, field("customer"))]
    elif event.type in _CHECKOUT_EVENTS:
        named = [(CHECKOUT, field("id")), (CUSTOMER, field("subscription") and field("customer"))]
    elif event.type in _RECHARGE_EVENTS:
        named = [
            (RECHARGE, isinstance(data := field("metadata"), dict) and data.get(RECHARGE_KEY) and field("id"))
        ]
    elif event.type in _REFUND_EVENTS:
        named = [(PAYMENT, field("payment_intent"))]
    elif event.type.startswith("charge.dispute."):
        named = [(PAYMENT, field("payment_intent") or field("charge"))]
    return [Subject(kind, name) for kind, name in named if isinstance(name, str) and _ID.fullmatch(name)]
