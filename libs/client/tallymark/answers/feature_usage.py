"""The result types for billing months, monthly feature usage, and refused takes."""

from __future__ import annotations

import datetime as dt

import msgspec

from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import BillingResult, RefusalsResult
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import from_ns


class Billing(msgspec.Struct, frozen=True, kw_only=True):
    """An account's billing day and time zone, and one of its billing months."""

    day: int  # the day of the month on which the billing month starts; the last day in shorter months
    time_zone: str  # an IANA name
    period: Period  # the billing month
    next_day: int  # the most recently set day; a change takes effect when the current billing month ends
    next_time_zone: str  # the most recently set time zone, which takes effect with `next_day`
    time_of_day: dt.time = dt.time()  # at which the billing month starts, in `time_zone`; an anchor sets it
    next_time_of_day: dt.time = dt.time()  # takes effect with `next_day`


class FeatureUsage(HasAmounts, frozen=True, kw_only=True):
    """An account's usage of a feature in one billing month. Amounts are scaled integers, as in `grant`."""

    account_id: int
    account: str  # the account's name, or its number as text
    feature: str
    period: Period  # the billing month
    used: ScaledInt  # `included` plus `over`
    included: ScaledInt  # the usage that grants and allowances covered
    over: ScaledInt  # the overage


class Refusal(HasAmounts, frozen=True, kw_only=True):
    """A take or a reservation that was refused because the account had too little left."""

    at: dt.datetime
    amount: ScaledInt  # the requested amount of the feature
    left: ScaledInt  # the balance at that time, whatever the caps allowed
    over: ScaledInt  # the account's overage at that time; a soft limit refuses at its overage cap
    cap: str | None = None  # the code of the cap that refused the request
    cap_left: ScaledInt | None = None  # what was left of that cap, if it refused for lack of room
    cap_value: str | None = None  # the member, or other value, for which that cap counts
    is_reservation: bool  # False for a take


class RefusalDay(msgspec.Struct, frozen=True, kw_only=True):
    """The refusals of one UTC day that have the same cause."""

    first_at: dt.datetime
    last_at: dt.datetime
    count: int
    cap: str | None  # the code of the cap that refused them; None if the balance was too low
    cap_value: str | None = None  # as in `Refusal`, of the last one


class Refusals(HasAmounts, frozen=True, kw_only=True):
    """An account's refused takes and reservations for one feature."""

    feature: str
    count: int  # the number of refusals from `since` onwards
    since: dt.datetime  # earlier refusals are unknown
    last: list[Refusal]  # the most recent refusals, newest first
    days: list[RefusalDay] = []  # the most recent counts by day and cap, newest first


def billing_of(result: BillingResult) -> Billing:
    """Read the answer about an account that has a billing day."""
    return Billing(
        day=result.day,
        time_zone=result.zone,
        period=Period(result.start_ns, result.end_ns),
        next_day=result.next_day,
        next_time_zone=result.next_zone,
        time_of_day=from_ns(result.clock_ns).time(),
        next_time_of_day=from_ns(result.next_clock_ns).time(),
    )


def refusals_of(found: RefusalsResult) -> Refusals:
    """Read an account's refusals."""
    last = [
        Refusal(
            at=from_ns(row.time_ns),
            amount=row.amount,
            left=row.left,
            over=row.over,
            cap=row.cap or None,
            cap_left=row.cap_left,
            cap_value=row.cap_value or None,
            is_reservation=row.is_reservation,
        )
        for row in found.last
    ]
    days = [
        RefusalDay(
            first_at=from_ns(row.first_ns),
            last_at=from_ns(row.last_ns),
            count=row.count,
            cap=row.cap or None,
            cap_value=row.cap_value or None,
        )
        for row in found.days
    ]
    result = Refusals(
        feature=found.feature, count=found.count, since=from_ns(found.since_ns), last=last, days=days
    )
    return with_decimals(result, found.decimals)


def is_unknown_call(error: InvalidRequestError) -> bool:
    """Return whether an error is an older server's answer to a call that it doesn't know."""
    return error.code == ErrorCode.MALFORMED
