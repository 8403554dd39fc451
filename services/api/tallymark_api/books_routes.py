"""`/v1/billing`, `/v1/feature-usage` and `/v1/refusals`: an account's own months, what it has used in them, and why it was refused."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import Billing, FeatureUsage, Refusals
from tallymark_api import limits, values
from tallymark_api.asking import asked_accounts, named_account
from tallymark_api.documents import Account, Interval
from tallymark_api.entitling import CUSTOMERS_READING, READING, EntitlementParams, decimals_of
from tallymark_api.periods import RangeParams, interval, period_of
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings, always, nothing
from tallymark_protocol.access import Right
from tallymark_protocol.instants import rfc3339, to_ns


class NewBilling(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The day on which an account's months begin, and its time zone."""

    account: Account
    day: Annotated[int, Meta(description="1 to 31; in a shorter month the last day.")]
    time_zone: str
    since: (
        Annotated[str, Meta(description="A date from which on the first billing day holds. Default: now.")]
        | None
    ) = None


class BillingParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/billing`."""

    account: Annotated[str | None, Meta(description="A customer token needn't name its account.")] = None
    at: Annotated[
        str | None, Meta(description="An instant of the month to tell (RFC 3339). Default: now.")
    ] = None


class BillingDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's own month. All fields are null where the account has no billing day."""

    day: int | None = None
    time_zone: str | None = None
    period: Interval | None = None
    next_day: Annotated[
        int | None,
        Meta(description="As it was set last: a change holds from the end of the running month on."),
    ] = None
    next_time_zone: str | None = None


class MonthsParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/feature-usage`. The period stands for the account's months that end in it."""

    account: str
    feature: str


class MonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What an account has used of a feature in one of its months: `included` and `over` add up to `used`."""

    period: Interval
    used: str
    included: Annotated[str, Meta(description="What grants have covered.")]
    over: str


class MonthDocuments(msgspec.Struct, frozen=True):
    """Months of an account, the oldest first."""

    months: list[MonthDocument]


class RefusalDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A take or a reservation for which too little was left."""

    at: str
    amount: str
    left: str
    over: str
    is_reservation: bool


class RefusalDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """An account's last refusals of a feature, the newest first, and the count of all."""

    feature: str
    count: int
    since: Annotated[str, Meta(description="Earlier refusals aren't known.")]
    last: list[RefusalDocument]


async def set_billing(around: Surroundings, call: Call) -> Answer:
    """Give an account a billing day and a time zone."""
    wanted: NewBilling = call.document
    found = await around.client.accounts.set_billing(
        values.account(wanted.account),
        day=wanted.day,
        time_zone=wanted.time_zone,
        since=wanted.since,
        timeout=limits.CALL_SECONDS,
    )
    return Answer(200, _billing_document(found))


async def get_billing(around: Surroundings, call: Call) -> Answer:
    """Return an account's own month."""
    found = await around.client.accounts.billing(
        named_account(call), at=call.params.at, timeout=limits.CALL_SECONDS
    )
    return Answer(200, _billing_document(found))


def _billing_document(found: Billing | None) -> BillingDocument:
    if found is None:
        return BillingDocument()
    return BillingDocument(**msgspec.structs.asdict(found) | {"period": interval(found.period)})


async def list_months(around: Surroundings, call: Call) -> Answer:
    """Return what an account has used of a feature in some months."""
    params: MonthsParams = call.params
    period, decimals = period_of(params), await decimals_of(around, params.feature)
    found = await around.client.feature_usage(
        values.account(params.account), params.feature, period, timeout=limits.CALL_SECONDS
    )
    return Answer(200, MonthDocuments([_month_document(month, decimals) for month in found]))


def _month_document(month: FeatureUsage, decimals: int | None) -> MonthDocument:
    used, included, over = (
        values.shown(amount, decimals) for amount in (month.used, month.included, month.over)
    )
    return MonthDocument(period=interval(month.period), used=used, included=included, over=over)


async def list_refusals(around: Surroundings, call: Call) -> Answer:
    """Return an account's refusals of a feature."""
    params: EntitlementParams = call.params
    found = await around.client.refusals(
        values.account(params.account), params.feature, timeout=limits.CALL_SECONDS
    )
    return Answer(200, await refusal_documents(around, found))


async def refusal_documents(around: Surroundings, found: Refusals) -> RefusalDocuments:
    """Return refusals as documents have them."""
    decimals = await decimals_of(around, found.feature) if found.last else None
    last = [
        RefusalDocument(
            at=rfc3339(to_ns(one.at)),
            amount=values.shown(one.amount, decimals),
            left=values.shown(one.left, decimals),
            over=values.shown(one.over, decimals),
            is_reservation=one.is_reservation,
        )
        for one in found.last
    ]
    return RefusalDocuments(
        feature=found.feature, count=found.count, since=rfc3339(to_ns(found.since)), last=last
    )


ROUTES = [
    Route(
        "PUT",
        "/v1/billing",
        "Give an account months of its own",
        set_billing,
        {200: BillingDocument},
        Permit((Right.CREDIT,), lambda call: [values.account(call.document.account)], lambda _: None),
        body=NewBilling,
        finishes=True,
        description="The first billing day holds at once. A change holds from the end of the running month on.",
    ),
    Route(
        "GET",
        "/v1/billing",
        "Read an account's own month",
        get_billing,
        {200: BillingDocument},
        Permit((Right.READ, Right.CREDIT), asked_accounts, nothing, for_customers=True),
        BillingParams,
        is_short=always,
    ),
    Route(
        "GET",
        "/v1/feature-usage",
        "Read what an account has used of a feature in its months",
        list_months,
        {200: MonthDocuments},
        CUSTOMERS_READING,
        MonthsParams,
    ),
    Route(
        "GET",
        "/v1/refusals",
        "Read why an account was refused",
        list_refusals,
        {200: RefusalDocuments},
        READING,
        EntitlementParams,
        is_short=always,
    ),
]
