"""The JSON documents for an account's billing month, its erasure and its join."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from tallymark import Billing, Join
from tallymark.cluster.erasures import Erasure as Found
from tallymark_documents import values
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Interval, Timestamp, interval
from tallymark_protocol.periods.instants import rfc3339


class BillingDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's billing month. All fields are null if the account has no billing day."""

    day: int | None = None
    time_zone: str | None = None
    period: Interval | None = None
    # The latest setting. A change takes effect when the current billing month ends.
    next_day: int | None = None
    next_time_zone: str | None = None
    # At which the billing month starts, such as 14:00:00. A subscription's anchor sets it.
    time_of_day: str | None = None
    next_time_of_day: str | None = None


def billing_document(found: Billing | None) -> BillingDocument:
    """Return the document of an account's billing month."""
    if found is None:
        return BillingDocument()
    return BillingDocument(**msgspec.to_builtins(found) | {"period": interval(found.period)})


class Erasure(msgspec.Struct, frozen=True):
    """The erasure of an account."""

    account_id: str  # The number under which the account's totals are kept.
    requested_at: str
    finished_at: str | None  # When a request found that no data remains.
    left: list[str]  # Where data remains; empty in a list of erasures.
    # Present if the request took effect, but the continuous backup didn't get the change in time.
    lacks_backup: bool | msgspec.UnsetType = msgspec.UNSET


def erasure_document(found: Found) -> Erasure:
    """Return the document of an erasure."""
    finished = None if found.finished_ns is None else rfc3339(found.finished_ns)
    return Erasure(
        str(found.account_id),
        rfc3339(found.requested_ns),
        finished,
        list(found.left),
        lacks_backup=found.lacks_backup or msgspec.UNSET,
    )


class JoinOut(msgspec.Struct, frozen=True, kw_only=True):
    """An account's latest join."""

    account: str
    account_id: str
    into: str
    into_id: str
    is_joined: bool  # False if the accounts were separated again.
    changed_at: Timestamp
    # The credits moved, per feature. Null: the request was interrupted and must be retried.
    credits: dict[str, str] | None


def join_out(found: Join, decimals: Mapping[str, int | None]) -> JoinOut:
    """Return the document of a join, with the credits of only those features whose decimals are given."""
    moved = {
        feature: values.shown(amount, decimals[feature])
        for feature, amount in (found.credits or {}).items()
        if feature in decimals
    }
    numbers = {"account_id": str(found.account_id), "into_id": str(found.into_id)}
    return convert(JoinOut, found, credits=None if found.credits is None else moved, **numbers)
