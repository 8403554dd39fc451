"""The JSON documents for an account's billing month, its erasure and its join."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import Billing, Join
from tallymark.cluster.erasures import Erasure as Found
from tallymark_documents import values
from tallymark_documents.periods import interval
from tallymark_documents.usage import Interval
from tallymark_protocol.periods.instants import rfc3339, to_ns


class BillingDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's billing month. All fields are null if the account has no billing day."""

    day: int | None = None
    time_zone: str | None = None
    period: Interval | None = None
    next_day: Annotated[
        int | None,
        Meta(description="The latest setting. A change takes effect when the current billing month ends."),
    ] = None
    next_time_zone: str | None = None
    time_of_day: Annotated[
        str | None,
        Meta(
            description="At which the billing month starts, such as 14:00:00. A subscription's anchor sets it."
        ),
    ] = None
    next_time_of_day: str | None = None


def billing_document(found: Billing | None) -> BillingDocument:
    """Return the document of an account's billing month."""
    if found is None:
        return BillingDocument()
    return BillingDocument(**msgspec.to_builtins(found) | {"period": interval(found.period)})


class Erasure(msgspec.Struct, frozen=True):
    """The erasure of an account."""

    account_id: Annotated[str, Meta(description="The number under which the account's totals are kept.")]
    requested_at: str
    finished_at: Annotated[str | None, Meta(description="When a request found that no data remains.")]
    left: Annotated[list[str], Meta(description="Where data remains; empty in a list of erasures.")]


def erasure_document(found: Found) -> Erasure:
    """Return the document of an erasure."""
    finished = None if found.finished_ns is None else rfc3339(found.finished_ns)
    return Erasure(str(found.account_id), rfc3339(found.requested_ns), finished, list(found.left))


class JoinOut(msgspec.Struct, frozen=True, kw_only=True):
    """An account's latest join."""

    account: str
    account_id: str
    into: str
    into_id: str
    is_joined: Annotated[bool, Meta(description="False if the accounts were separated again.")]
    changed_at: str
    credits: Annotated[
        dict[str, str] | None,
        Meta(
            description="The credits moved, per feature. Null: the request was interrupted and must be retried."
        ),
    ]


def join_out(found: Join, decimals: Mapping[str, int | None]) -> JoinOut:
    """Return the document of a join, with the credits of only those features whose decimals are given."""
    moved = {
        feature: values.shown(amount, decimals[feature])
        for feature, amount in (found.credits or {}).items()
        if feature in decimals
    }
    return JoinOut(
        account=found.account,
        account_id=str(found.account_id),
        into=found.into,
        into_id=str(found.into_id),
        is_joined=found.is_joined,
        changed_at=rfc3339(to_ns(found.changed_at)),
        credits=None if found.credits is None else moved,
    )
