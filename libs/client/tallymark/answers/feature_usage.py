"""The months of accounts, what was used of features in them, and refusals."""

from __future__ import annotations

import datetime as dt

import msgspec

from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import BillingResult, RefusalsResult
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import from_ns


class Billing(msgspec.Struct, frozen=True, kw_only=True):
    """An account's own month."""

    day: int  # on which the month begins; in a shorter month the last day
    time_zone: str
    period: Period  # the month
    next_day: (
        int  # as it was set last, as `next_time_zone`: a change holds from the end of the running month on
    )
    next_time_zone: str


class FeatureUsage(msgspec.Struct, frozen=True, kw_only=True):
    """What an account has used of a feature in one of its months: `included` and `over` add up to `used`."""

    account_id: int
    account: str  # the name, or the number as text for an account without a name
    feature: str
    period: Period
    used: int
    included: int  # what grants and the default allowance have covered
    over: int


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """A take or a reservation for which too little was left."""

    at: dt.datetime
    amount: int  # of the feature
    left: int
    over: int  # the account's overage then: a soft limit refuses at its highest overage
    is_reservation: bool


class Refusals(msgspec.Struct, frozen=True, kw_only=True):
    """An account's refusals of a feature."""

    feature: str
    count: int  # of all from `since` on
    since: dt.datetime  # earlier refusals aren't known
    last: list[Refusal]  # the newest first


def billing_of(result: BillingResult) -> Billing:
    """Read the answer about an account that has a billing day."""
    return Billing(
        day=result.day,
        time_zone=result.zone,
        period=Period(result.start_ns, result.end_ns),
        next_day=result.next_day,
        next_time_zone=result.next_zone,
    )


def refusals_of(result: RefusalsResult) -> Refusals:
    """Read an account's refusals."""
    last = [
        Refusal(
            at=from_ns(row.time_ns),
            amount=row.amount,
            left=row.left,
            over=row.over,
            is_reservation=row.is_reservation,
        )
        for row in result.last
    ]
    return Refusals(feature=result.feature, count=result.count, since=from_ns(result.since_ns), last=last)


def is_unknown_call(error: InvalidRequestError) -> bool:
    """Return whether an error is an older server's answer to a call that it doesn't know."""
    return error.code == ErrorCode.MALFORMED
