"""`/v1/grants`: create, change and list an account's grants."""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, TypedDict

import msgspec
from msgspec import UNSET, Meta, UnsetType

from tallymark import NotFoundError
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes, always
from tallymark_api.requests.scopes import account_in_body, account_in_query
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_documents import values
from tallymark_documents.amounts import AMOUNT, NUMBER, amount_of, money_of
from tallymark_documents.grants import GrantDocument, grant_document
from tallymark_documents.plans import LIMIT, MAX_OVERAGE
from tallymark_documents.usage import Account
from tallymark_protocol.definitions.features import DEFAULT_PRIORITY, PRIORITY_MAX, grants_metric
from tallymark_protocol.model import Every, Limit
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.identifiers import decode_event_id, event_ids_named

_Price = Annotated[
    Any, NUMBER, Meta(description="The money that was paid for a one-time grant, without tax, such as 9.90.")
]
_Currency = Annotated[str | None, Meta(description="The price's currency, such as USD.")]
_StripeId = Annotated[
    str | None, Meta(description="The id of the PaymentIntent, whose refunds and disputes are then followed.")
]


class NewGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An amount that an account may use: one-time, or recurring every day, month or year from its start."""

    account: Account
    feature: str
    amount: Annotated[Any, AMOUNT]
    id: str  # Only one grant is ever created with this id.
    every: Every | None = None
    starts_at: str | None = None  # RFC 3339. Default: now.
    expires_at: str | None = None  # RFC 3339. Default: never.
    limit: Annotated[Limit, LIMIT] = "hard"
    max_overage: Annotated[Any, AMOUNT, MAX_OVERAGE] = None
    # Whether the customer has bought the amount. Default: only with `price`, `paid_at` or `stripe_id`.
    paid: bool | UnsetType = UNSET
    label: str = ""  # What the customer sees: one line of up to 100 characters.
    price: _Price = None
    currency: _Currency = None
    # RFC 3339. Default with a price: now, or the grant's start if that is earlier.
    paid_at: str | None = None
    stripe_id: _StripeId = None
    # Of grants that expire together, the one with the lowest number is used first. It can't be changed.
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = DEFAULT_PRIORITY


class ChangedGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A change to a grant. Omitted fields keep their values."""

    account: Account
    feature: str
    id: str
    amount: Annotated[Any, AMOUNT] | UnsetType = UNSET
    expires_at: str | UnsetType | None = UNSET  # RFC 3339. Null: never.
    limit: Annotated[Limit, LIMIT] | None = None
    max_overage: Annotated[Any, AMOUNT, MAX_OVERAGE] = None
    paid: bool | None = None
    label: str | None = None  # An empty text removes the label.
    price: _Price = None
    currency: _Currency = None
    paid_at: str | None = None  # RFC 3339.
    stripe_id: _StripeId = None


class GrantMade(msgspec.Struct, frozen=True):
    """A grant that is active, or starts later."""

    granted: bool  # False if an earlier request had made the same grant.


class GrantDocuments(msgspec.Struct, frozen=True):
    """An account's grants of a feature, the oldest first."""

    grants: list[GrantDocument]


class EntitlementParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/grants` and `/v1/refusals`."""

    account: str
    feature: str


def grants_of_call(call: Call) -> list[str]:
    """Return the internal metric that holds the grants of the request's feature."""
    return [grants_metric((call.document or call.params).feature)]


class _Payment(TypedDict):
    """The SDK's arguments for the payment of a grant."""

    price: int | Decimal | None
    currency: str | None
    paid_at: str | None
    stripe_id: str | None


def _payment_in(wanted: NewGrant | ChangedGrant) -> _Payment:
    """Return the payment that a request describes. Raises InvalidRequestError."""
    price = None if wanted.price is None else money_of(wanted.price)
    return _Payment(price=price, currency=wanted.currency, paid_at=wanted.paid_at, stripe_id=wanted.stripe_id)


READING = Permit((Right.READ,), account_in_query, grants_of_call)
CREDITING = Permit((Right.CREDIT,), account_in_body, grants_of_call)
ROUTES = Routes()


@ROUTES.add("GET", "/v1/grants", {200: GrantDocuments}, READING, params=EntitlementParams, is_short=always)
async def list_grants(context: ApiContext, call: Call) -> Answer:
    """List an account's grants."""
    params: EntitlementParams = call.params
    account = values.account(params.account)
    decimals = await decimals_of(context, params.feature)
    found = await context.client.grants(account, params.feature)
    return Answer(200, GrantDocuments([grant_document(grant, decimals) for grant in found]))


@ROUTES.add("POST", "/v1/grants", {201: GrantMade, 200: GrantMade}, CREDITING, body=NewGrant, finishes=True)
async def create_grant(context: ApiContext, call: Call) -> Answer:
    """Create a grant.

    201: the grant was created. 200: an earlier request created the same grant.
    """
    wanted: NewGrant = call.document
    account = values.account(wanted.account)
    decimals = await decimals_of(context, wanted.feature)
    is_new = await context.client.grant(
        account,
        wanted.feature,
        amount_of(wanted.amount, decimals),
        id=wanted.id,
        every=wanted.every,
        starts_at=wanted.starts_at,
        limit=wanted.limit,
        max_overage=amount_of(wanted.max_overage, decimals),
        expires_at=wanted.expires_at,
        paid=None if wanted.paid is UNSET else wanted.paid,
        label=wanted.label,
        priority=wanted.priority,
        **_payment_in(wanted),
    )
    return Answer(201 if is_new else 200, GrantMade(is_new))


@ROUTES.add("PUT", "/v1/grants", {204: None}, CREDITING, body=ChangedGrant, finishes=True)
async def change_grant(context: ApiContext, call: Call) -> Answer:
    """Change a grant.

    Usage so far in the current window stays covered.
    """
    wanted: ChangedGrant = call.document
    account = values.account(wanted.account)
    decimals = await decimals_of(context, wanted.feature)
    amount = UNSET if isinstance(wanted.amount, UnsetType) else amount_of(wanted.amount, decimals)
    change = partial(
        context.client.change_grant,
        account,
        wanted.feature,
        amount=amount,
        limit=wanted.limit,
        max_overage=amount_of(wanted.max_overage, decimals),
        expires_at=wanted.expires_at,
        paid=wanted.paid,
        label=wanted.label,
        **_payment_in(wanted),
    )
    # A list shows every id as text, such as the integer that the SDK gives a grant without an id.
    *first, last = [*map(decode_event_id, event_ids_named(wanted.id))] or [wanted.id]
    for grant_id in first:
        with suppress(NotFoundError):
            await change(grant_id)
            return Answer(204)
    await change(last)
    return Answer(204)
