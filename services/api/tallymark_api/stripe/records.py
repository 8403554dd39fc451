"""The coordinator's keys for following Stripe.

stripe/owner                      the instance that talks to Stripe; attached to its lease
stripe/report                     `Report`; attached to the same lease
stripe/signals/<kind>/<id>        a subject that waits to be fetched; the owner deletes it afterwards
stripe/signals/all                a comparison that somebody asked for
stripe/progress                   `Progress`
stripe/purchases/<day>/<id>       `Purchase`, by the day and the id of its checkout; kept while the checkout can be granted

No record has an account's name, so an erasure needn't change any.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from tallymark_api.stripe.signals import Subject

OWNER: Final = b"stripe/owner"
REPORT: Final = b"stripe/report"
SIGNALS: Final = b"stripe/signals/"
COMPARISON: Final = SIGNALS + b"all"
PROGRESS: Final = b"stripe/progress"
DAY_S: Final = 86_400

Cause = Literal[
    "no_account", "no_customer", "unknown_price", "plan_conflict", "not_at_stripe", "erased", "refused"
]


class Mismatch(msgspec.Struct, frozen=True):
    """A difference from Stripe that a person has to resolve."""

    cause: Cause
    detail: str  # what differs, and what to do
    stripe_id: str = ""  # of the customer, the checkout or the payment
    account_id: int | None = None


class Report(msgspec.Struct, frozen=True):
    """What the owner knows."""

    compared_ns: int = 0  # when the last complete comparison began; 0: this owner has completed none
    error: str = ""  # why signals or the comparison wait; "" if they don't
    mismatch_count: int = 0
    mismatches: list[Mismatch] = []  # the first ones


class Progress(msgspec.Struct, frozen=True):
    """What outlasts an owner."""

    since_s: int  # when Stripe was first followed: a comparison grants no earlier checkout
    kept_day: int  # the first day that may have purchases, counted from the Unix epoch


class Credit(msgspec.Struct, frozen=True, array_like=True):
    """One grant of a purchase."""

    price: str
    feature: str
    amount: int  # a stored integer, before refunds
    expires_ns: int | None


class Purchase(msgspec.Struct, frozen=True, array_like=True):
    """What a checkout grants. It is stored before the first grant, so a changed pack or customer can't grant again."""

    account_id: int
    credits: list[Credit]


def signal_key(subject: Subject) -> bytes:
    """Return the key of a signal."""
    return SIGNALS + f"{subject.kind}/{subject.id}".encode()


def subject_in(key: bytes) -> Subject:
    """Return the subject of a signal's key."""
    kind, _, name = key.removeprefix(SIGNALS).decode().partition("/")
    return Subject(kind, name)


def purchases_prefix(day: int) -> bytes:
    """Return the prefix of the purchases whose checkouts were created on a day."""
    return b"stripe/purchases/%d/" % day
