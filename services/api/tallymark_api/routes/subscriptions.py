"""`/v1/subscriptions`: subscribes accounts to plans, cancels, and lists subscriptions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError, Subscription
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Route, always
from tallymark_api.routes.features import decimals_by_feature
from tallymark_api.routes.usage import asked_accounts, named_account
from tallymark_documents import values
from tallymark_documents.plans import (
    PlanAllowanceDocument,
    SubscriptionDocument,
    allowances_of,
    subscription_document,
)
from tallymark_documents.usage import Account
from tallymark_protocol.messages import AfterTrial, FirstMonth
from tallymark_protocol.rules.access import Right

_WHEN = "`now`, `month_end`, or an instant in RFC 3339."


class SubscribeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An account and the plan that it gets."""

    account: Account
    plan: str
    quantity: Annotated[
        int | None, Meta(description="Seats, or add-ons. Default: the account's quantity, or 1.")
    ] = None
    overrides: Annotated[
        dict[str, PlanAllowanceDocument] | None,
        Meta(
            description="By feature, allowances that replace the plan's. Default: they stay if the plan does."
        ),
    ] = None
    when: Annotated[
        str | None, Meta(description=f"{_WHEN} Default: only a downgrade waits for the month's end.")
    ] = None
    first_month: Annotated[
        FirstMonth,
        Meta(description="The whole new allowance, a prorated one, or a new billing month from now."),
    ] = "whole"
    trial_days: int | None = None
    trial_ends_at: str | None = None
    after_trial: Annotated[
        AfterTrial, Meta(description="Whether the account returns to its former plan, or stays.")
    ] = "end"
    ends_at: str | None = None
    version: Annotated[
        int | None, Meta(description="Default: a subscriber's version, or the current one.")
    ] = None
    billing_day: Annotated[
        int | None,
        Meta(description="For a first subscription, or a new month. Default: the day on which it starts."),
    ] = None
    time_zone: Annotated[
        str | None, Meta(description="For an account without a billing day. Default: UTC.")
    ] = None
    source: Annotated[
        str | None, Meta(description="A label for the system that manages the subscription.")
    ] = None


class WithdrawRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The subscriptions whose scheduled changes are withdrawn."""

    account: Account
    plan: Annotated[str | None, Meta(description="Default: all of the account's plans.")] = None


class CancelRequest(WithdrawRequest, frozen=True, kw_only=True):
    """The subscriptions that end."""

    when: Annotated[
        str | None, Meta(description=f"{_WHEN} Default: the end of the month, or of a trial.")
    ] = None


class AccountParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The account that is read."""

    account: Annotated[str | None, Meta(description="Optional with a customer token.")] = None


class SubscriberParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/subscribers`."""

    plan: Annotated[str | None, Meta(description="Default: all plans.")] = None
    cursor: Annotated[str, Meta(description="The `next` value of the previous page.")] = ""


class SubscriptionDocuments(msgspec.Struct, frozen=True):
    """An account's current and scheduled subscriptions, base plans first."""

    subscriptions: list[SubscriptionDocument]


class SubscriberPage(SubscriptionDocuments, frozen=True):
    """A page of subscriptions. It may be empty even if more pages follow."""

    next: Annotated[str | None, Meta(description="The cursor of the next page; null: there is none.")]


async def _documents(context: ApiContext, found: Sequence[Subscription]) -> list[SubscriptionDocument]:
    decimals = await decimals_by_feature(context, {code for one in found for code in one.overrides})
    return [subscription_document(one, decimals) for one in found]


def _arguments(call: Call) -> dict[str, Any]:
    """Return a body as the arguments of the SDK's call."""
    given = msgspec.structs.asdict(call.document)
    return {**given, "account": values.account(given["account"]), "timeout": limits.CALL_SECONDS}


async def subscribe(context: ApiContext, call: Call) -> Answer:
    """Put an account on a plan."""
    arguments = _arguments(call)
    if overrides := arguments["overrides"]:
        arguments["overrides"] = allowances_of(overrides, await decimals_by_feature(context, overrides))
    return Answer(200, (await _documents(context, [await context.client.subscribe(**arguments)]))[0])


async def cancel(context: ApiContext, call: Call) -> Answer:
    """End subscriptions."""
    found = await context.client.cancel(**_arguments(call))
    return Answer(200, SubscriptionDocuments(await _documents(context, found)))


async def withdraw_change(context: ApiContext, call: Call) -> Answer:
    """Withdraw scheduled changes."""
    found = await context.client.withdraw_change(**_arguments(call))
    return Answer(200, SubscriptionDocuments(await _documents(context, found)))


async def list_subscriptions(context: ApiContext, call: Call) -> Answer:
    """Return an account's subscriptions."""
    found = await context.client.subscriptions(named_account(call), timeout=limits.CALL_SECONDS)
    return Answer(200, SubscriptionDocuments(await _documents(context, found)))


async def list_subscribers(context: ApiContext, call: Call) -> Answer:
    """Return a page of all accounts' subscriptions."""
    params: SubscriberParams = call.params
    if params.plan == "":
        raise InvalidRequestError("the plan code is empty: omit it to mean all plans")
    found, cursor = await context.client.plans._page(params.plan, params.cursor, limits.CALL_SECONDS)
    return Answer(200, SubscriberPage(await _documents(context, found), cursor or None))


_CHANGING = Permit((Right.CREDIT,), lambda call: [values.account(call.document.account)])
ROUTES = [
    Route(
        "POST",
        "/v1/subscriptions",
        "Subscribe an account to a plan",
        subscribe,
        {200: SubscriptionDocument},
        _CHANGING,
        body=SubscribeRequest,
        description="The plan replaces other plans of its group. An upgrade takes effect immediately, and a downgrade at the month's end.",
    ),
    Route(
        "POST",
        "/v1/subscriptions/cancel",
        "Cancel subscriptions",
        cancel,
        {200: SubscriptionDocuments},
        _CHANGING,
        body=CancelRequest,
    ),
    Route(
        "POST",
        "/v1/subscriptions/withdraw",
        "Withdraw a scheduled downgrade or cancellation",
        withdraw_change,
        {200: SubscriptionDocuments},
        _CHANGING,
        body=WithdrawRequest,
    ),
    Route(
        "GET",
        "/v1/subscriptions",
        "List an account's subscriptions",
        list_subscriptions,
        {200: SubscriptionDocuments},
        Permit((Right.READ, Right.CREDIT), asked_accounts, for_customers=True),
        AccountParams,
        is_short=always,
    ),
    Route(
        "GET",
        "/v1/subscribers",
        "List the subscriptions of all accounts",
        list_subscribers,
        {200: SubscriberPage},
        Permit((Right.READ,)),
        SubscriberParams,
    ),
]
