"""The payment of a grant: its price, its time, Stripe's id, and the money that went back. Pure.

An event that makes or changes a grant has these facts in its properties. A change keeps those that it omits.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import Instant, instant_of_argument, rfc3339, to_ns
from tallymark_protocol.values.money import currency_of, to_minor
from tallymark_protocol.values.units import is_currency

_STRIPE_ID: Final = re.compile(r"pi_[A-Za-z0-9_-]{1,117}")


class Returned(NamedTuple):
    """How much of a charge has gone back to the customer, in its currency's smallest unit."""

    refunded: int = 0
    lost: int = 0  # in disputes
    charged: int = 0  # the whole charge, with tax and with what else it has paid for
    # The prices of the charge's grants that come before this one. With it, the grants' parts of a refund
    # are rounded so that they add up.
    earlier: int = 0

    def paid_part(self, bought: int) -> int:
        """Return how many of some credits the rest of the charge pays for, rounded down."""
        if not self.charged:
            return bought
        return bought * max(self.charged - self.refunded - self.lost, 0) // self.charged


class Payment(NamedTuple):
    """What is known of a grant's payment. None means unknown, or in a change that the value stays."""

    price: int | None = None  # in the currency's smallest unit, for the amount with which the grant was made
    currency: str | None = None  # is set with the price
    paid_ns: int | None = None
    stripe_id: str | None = None  # of the PaymentIntent; `hashed` once the account is erased
    recharge_ns: int | None = None  # when the recharge was opened that the payment is for
    returned: Returned | None = None

    def changed_by(self, change: Payment) -> Payment:
        """Return the payment after a change."""
        return Payment._make(old if new is None else new for old, new in zip(self, change, strict=True))


def payment_of_arguments(
    price: int | Decimal | None, currency: str | None, paid_at: Instant | None, stripe_id: str | None
) -> Payment | None:
    """Return the payment that a call describes; None if it describes none. Raises InvalidRequestError."""
    if (price is None) != (currency is None):
        raise InvalidRequestError("give price together with currency, such as price=10, currency='USD'")
    if stripe_id is not None and not (isinstance(stripe_id, str) and is_stripe_id(stripe_id)):
        raise InvalidRequestError(
            f"stripe_id must be the id of a PaymentIntent, which starts with pi_, not {stripe_id!r:.40}"
        )
    code = None if currency is None else currency_of(currency)
    minor = None if price is None or code is None else to_minor(price, code)
    found = Payment(minor, code, None if paid_at is None else instant_of_argument(paid_at), stripe_id)
    return None if found == Payment() else found


def is_stripe_id(text: str) -> bool:
    """Return whether a text has the form of a PaymentIntent's id."""
    return _STRIPE_ID.fullmatch(text) is not None


def hashed(stripe_id: str) -> str:
    """Return what an erasure keeps of Stripe's id: a refund finds it, but it leads to no customer."""
    if not is_stripe_id(stripe_id):
        return stripe_id
    return hashlib.blake2b(stripe_id.encode(), digest_size=16).hexdigest()


def properties_of(payment: Payment) -> dict[str, str]:
    """Return the properties of an event that sets a payment."""
    texts = {
        "price": payment.price,
        "currency": payment.currency,
        "paid_at": None if payment.paid_ns is None else rfc3339(payment.paid_ns),
        "stripe_id": payment.stripe_id,
        "recharge": payment.recharge_ns,
        "returned": payment.returned and "/".join(map(str, payment.returned)),
    }
    return {key: str(text) for key, text in texts.items() if text is not None}


def payment_in(properties: Mapping[str, str]) -> Payment:
    """Return the payment that an event sets. Raises ValueError or InvalidRequestError if it is invalid."""
    price, currency, paid_at, stripe_id, recharge, returned = map(
        properties.get, ("price", "currency", "paid_at", "stripe_id", "recharge", "returned")
    )
    if (price is None) != (currency is None) or (currency is not None and not is_currency(currency)):
        raise ValueError("invalid currency")
    if stripe_id is not None and not is_stripe_id(stripe_id):
        raise ValueError("invalid id")
    if returned is not None and returned.count("/") != len(Returned._fields) - 1:
        raise ValueError("invalid refund")
    return Payment(
        None if price is None else _number(price, limits.MONEY_MAX),
        currency,
        None if paid_at is None else to_ns(paid_at),
        stripe_id,
        None if recharge is None else _number(recharge, limits.VALUE_MAX),
        None
        if returned is None
        else Returned(*(_number(one, limits.VALUE_MAX) for one in returned.split("/"))),
    )


def _number(text: str, most: int) -> int:
    if not text.isascii() or not text.isdecimal() or int(text) > most:
        raise ValueError(text)
    return int(text)
