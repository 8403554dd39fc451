"""The JSON documents for an account's use of a feature: its entitlement, billing months, takes and refusals."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import (
    Entitlement,
    Estimate,
    FeatureUsage,
    Refusals,
    Taken,
)
from tallymark_documents import values
from tallymark_documents.amounts import UnitName
from tallymark_documents.periods import interval
from tallymark_documents.usage import Interval
from tallymark_protocol.model import Limit
from tallymark_protocol.periods.instants import rfc3339, to_ns

_SLOW_PACE: Final = 100  # stored values a day


class EstimateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What happens if an account goes on at its recent pace."""

    per_day: str  # The average usage on the last complete days.
    runs_out_at: str | None  # Null: the grants last, are unlimited, or have run out already.
    month_total: str  # The usage, with overage, at which the account's billing month will end.
    month_ends_at: str
    days: int  # How many days the pace rests on.
    has_run_out: bool  # Whether nothing is left, or takes are refused with less than a day's usage left.


class EntitlementDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What an account may use of a feature now. `left` is null if usage is unlimited."""

    account: str
    feature: str
    allowed: bool
    left: str | None
    used: str
    held: str  # The amount held by reservations, which `left` excludes.
    overage: str  # Usage that no grant covered.
    resets_at: str | None  # When an allowance next resets or starts; null: never.
    as_of: str
    limit: Limit
    max_overage: str | None
    rolled_over: str  # The amount that earlier months have carried into this month.
    unit: UnitName
    name: str  # The feature's name for display; empty if it has none.
    is_switch: bool  # Whether no metric draws on the feature.
    amount: str | None  # What the active grants give in their windows; null: unlimited.
    total_used: str  # `used` plus `overage`: what a bill calls used.
    estimate: EstimateDocument | None  # Null while there is too little recent usage to go by.


def entitlement_document(
    account: str, feature: str, found: Entitlement, decimals: int | None, unit: str | None
) -> EntitlementDocument:
    """Return an entitlement as documents have it."""
    return EntitlementDocument(
        account=account,
        feature=feature,
        allowed=found.allowed,
        left=values.shown_amount(found.left, decimals),
        used=values.shown(found.used, decimals),
        held=values.shown(found.held, decimals),
        overage=values.shown(found.overage, decimals),
        resets_at=values.shown_instant(found.resets_at),
        as_of=rfc3339(to_ns(found.as_of)),
        limit=found.limit,
        max_overage=values.shown_amount(found.max_overage, decimals),
        rolled_over=values.shown(found.rolled_over, decimals),
        unit=unit,
        name=found.name,
        is_switch=found.is_switch,
        amount=values.shown_amount(found.amount, decimals),
        total_used=values.shown(found.total_used, decimals),
        estimate=None if found.estimate is None else _estimate_document(found.estimate, decimals),
    )


def _estimate_document(found: Estimate, decimals: int | None) -> EstimateDocument:
    # A slow pace gets two more decimals, so that three events a week aren't 0 a day.
    more = 2 if found.per_day < _SLOW_PACE else 0
    return EstimateDocument(
        per_day=values.shown(round(found.per_day * 10**more), (decimals or 0) + more),
        runs_out_at=values.shown_instant(found.runs_out_at),
        month_total=values.shown(found.month_total, decimals),
        month_ends_at=rfc3339(to_ns(found.month_ends_at)),
        days=found.days,
        has_run_out=found.has_run_out,
    )


class MonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one billing month. `included` and `over` add up to `used`."""

    period: Interval
    used: str
    included: str  # The usage that grants covered.
    over: str


class RefusalDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A take or reservation that was refused because too little was left."""

    at: str
    amount: str
    left: str
    over: str
    is_reservation: bool
    cap: str | None  # The code of the cap that refused it.
    cap_left: str | None  # What was left of that cap, if it refused for lack of room.
    cap_value: str | None  # The member, or other value, for which that cap counts.


class RefusalDayDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The refusals of one UTC day that have the same cause."""

    first_at: str
    last_at: str
    count: int
    cap: str | None  # The cap that refused them. Null: the balance was too low.
    cap_value: str | None  # The member, or other value, of the last one.


class RefusalDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """An account's latest refusals for a feature, the newest first, and their total count."""

    feature: str
    count: int
    since: str  # Refusals before this time aren't known.
    last: list[RefusalDocument]
    days: list[RefusalDayDocument]  # The latest counts, the newest first.


def month_document(month: FeatureUsage, decimals: int | None) -> MonthDocument:
    """Return the document of a billing month."""
    used, included, over = (
        values.shown(amount, decimals) for amount in (month.used, month.included, month.over)
    )
    return MonthDocument(period=interval(month.period), used=used, included=included, over=over)


def refusals_document(found: Refusals, decimals: int | None) -> RefusalDocuments:
    """Return the document of an account's refusals."""
    last = [
        RefusalDocument(
            at=rfc3339(to_ns(one.at)),
            amount=values.shown(one.amount, decimals),
            left=values.shown(one.left, decimals),
            over=values.shown(one.over, decimals),
            is_reservation=one.is_reservation,
            cap=one.cap,
            cap_value=one.cap_value,
            cap_left=values.shown_amount(one.cap_left, decimals),
        )
        for one in found.last
    ]
    days = [
        RefusalDayDocument(
            first_at=rfc3339(to_ns(one.first_at)),
            last_at=rfc3339(to_ns(one.last_at)),
            count=one.count,
            cap=one.cap,
            cap_value=one.cap_value,
        )
        for one in found.days
    ]
    return RefusalDocuments(
        feature=found.feature, count=found.count, since=rfc3339(to_ns(found.since)), last=last, days=days
    )


_LEFT = Annotated[
    str | None, Meta(description="The balance after this request, whatever the caps allow. Null: unlimited.")
]


_CAP = Annotated[str | None, Meta(description="The code of the cap that refused the request.")]


_CAP_LEFT = Annotated[
    str | None, Meta(description="What is left of that cap in its window, if it refused for lack of room.")
]


_RETRY_AFTER = Annotated[
    int | None,
    Meta(description="After how many seconds a refused request may find room. Null: waiting won't help."),
]


class TakeAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the event is stored."""

    allowed: bool
    left: _LEFT
    resets_at: str | None  # When an allowance next resets or starts; null: never.
    reason: str | None  # `limit_reached`, or `no_feature` if the metric doesn't draw on a feature.
    over: str  # The account's overage in the current window, after this request.
    cap: _CAP
    cap_left: _CAP_LEFT
    message: str  # Why the request was refused, as a sentence.
    retry_after: _RETRY_AFTER


class ReservationAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the amount is reserved."""

    allowed: bool
    left: _LEFT
    expires_at: str | None
    cap: _CAP = None
    cap_left: _CAP_LEFT = None
    message: str = ""
    retry_after: _RETRY_AFTER = None


def take_answer(found: Taken, decimals: int | None) -> TakeAnswer:
    """Return the document of a take."""
    return TakeAnswer(
        allowed=found.allowed,
        left=values.shown_amount(found.left, decimals),
        resets_at=values.shown_instant(found.resets_at),
        reason=None if found.reason is None else found.reason.name.lower(),
        over=values.shown(found.over, decimals),
        cap=found.cap,
        cap_left=values.shown_amount(found.cap_left, decimals),
        message=found.message,
        retry_after=found.retry_after,
    )
