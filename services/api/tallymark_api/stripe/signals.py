"""Reads from a webhook's event which objects to fetch. Nothing else in an event is trusted: it may be late or repeated. Pure.

Events have the API version of their endpoint, so only fields that all versions share are read.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.errors import InvalidRequestError

CUSTOMER: Final = "customer"
CHECKOUT: Final = "checkout"
PAYMENT: Final = "payment"
_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,120}")  # it becomes a part of a path, and of a grant's id


class Subject(NamedTuple):
    """Something that is compared as a whole."""

    kind: str
    id: str


class _Object(msgspec.Struct):
    id: object = None
    customer: object = None
    subscription: object = None
    payment_intent: object = None


class _Data(msgspec.Struct):
    object: _Object


class _Event(msgspec.Struct):
    type: str
    data: _Data


def subjects_of(body: bytes) -> list[Subject]:
    """Return what may have changed according to an event. Raises InvalidRequestError if the body is no event."""
    try:
        event = msgspec.json.decode(body, type=_Event)
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(f"the body is not a snapshot event of Stripe: {error!s:.200}") from None
    about = event.data.object
    named: list[tuple[str, object]] = []
    if event.type.startswith("customer.subscription."):
        named = [(CUSTOMER, about.customer)]
    elif event.type in {"checkout.session.completed", "checkout.session.async_payment_succeeded"}:
        named = [(CHECKOUT, about.id), (CUSTOMER, about.subscription and about.customer)]
    elif event.type == "charge.refunded":
        named = [(PAYMENT, about.payment_intent)]
    return [Subject(kind, name) for kind, name in named if isinstance(name, str) and _ID.fullmatch(name)]
