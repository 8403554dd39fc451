"""`/v1/feature-usage` and `/v1/refusals`: an account's usage of a feature per billing month, and its latest refusals."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import FeatureUsage, Refusals
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Route, always
from tallymark_api.routes.allowances.entitlements import CUSTOMERS_READING
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_api.routes.allowances.grants import READING, EntitlementParams
from tallymark_documents import values
from tallymark_documents.periods import RangeParams, interval, period_of
from tallymark_documents.usage import Interval
from tallymark_protocol.periods.instants import rfc3339, to_ns


class MonthsParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/feature-usage`.

    The period selects the account's billing months that end in it.
    """

    account: str
    feature: str


class MonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one billing month. `included` and `over` add up to `used`."""

    period: Interval
    used: str
    included: Annotated[str, Meta(description="The usage that grants covered.")]
    over: str


class MonthDocuments(msgspec.Struct, frozen=True):
    """An account's billing months, the oldest first."""

    months: list[MonthDocument]


class RefusalDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A take or reservation that was refused because too little was left."""

    at: str
    amount: str
    left: str
    over: str
    is_reservation: bool
    cap: Annotated[str | None, Meta(description="The code of the cap that refused it.")]
    cap_left: Annotated[
        str | None, Meta(description="What was left of that cap, if it refused for lack of room.")
    ]
    cap_value: Annotated[
        str | None, Meta(description="The member, or other value, for which that cap counts.")
    ]


class RefusalDayDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The refusals of one UTC day that have the same cause."""

    first_at: str
    last_at: str
    count: int
    cap: Annotated[str | None, Meta(description="The cap that refused them. Null: the balance was too low.")]
    cap_value: Annotated[str | None, Meta(description="The member, or other value, of the last one.")]


class RefusalDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """An account's latest refusals for a feature, the newest first, and their total count."""

    feature: str
    count: int
    since: Annotated[str, Meta(description="Refusals before this time aren't known.")]
    last: list[RefusalDocument]
    days: Annotated[list[RefusalDayDocument], Meta(description="The latest counts, the newest first.")]


async def list_months(context: ApiContext, call: Call) -> Answer:
    """Return what an account has used of a feature in some months."""
    params: MonthsParams = call.params
    period, decimals = period_of(params), await decimals_of(context, params.feature)
    found = await context.client.feature_usage(
        values.account(params.account), params.feature, period, timeout=limits.CALL_SECONDS
    )
    return Answer(200, MonthDocuments([_month_document(month, decimals) for month in found]))


def _month_document(month: FeatureUsage, decimals: int | None) -> MonthDocument:
    used, included, over = (
        values.shown(amount, decimals) for amount in (month.used, month.included, month.over)
    )
    return MonthDocument(period=interval(month.period), used=used, included=included, over=over)


async def list_refusals(context: ApiContext, call: Call) -> Answer:
    """Return an account's refusals of a feature."""
    params: EntitlementParams = call.params
    found = await context.client.refusals(
        values.account(params.account), params.feature, timeout=limits.CALL_SECONDS
    )
    return Answer(200, await refusal_documents(context, found))


async def refusal_documents(context: ApiContext, found: Refusals) -> RefusalDocuments:
    """Return refusals as documents have them."""
    decimals = await decimals_of(context, found.feature) if found.last else None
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


ROUTES = [
    Route(
        "GET",
        "/v1/feature-usage",
        "Read an account's monthly usage of a feature",
        list_months,
        {200: MonthDocuments},
        CUSTOMERS_READING,
        MonthsParams,
    ),
    Route(
        "GET",
        "/v1/refusals",
        "List an account's refusals",
        list_refusals,
        {200: RefusalDocuments},
        READING,
        EntitlementParams,
        is_short=always,
    ),
]
