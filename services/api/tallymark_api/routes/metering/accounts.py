"""`/v1/accounts` and `/v1/billing`: account names and billing days."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError
from tallymark_api import limits
from tallymark_api.requests.cursors import decoded, encoded
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Permit, Routes, always
from tallymark_api.requests.scopes import account_in_body, asked_accounts, named_account, nothing
from tallymark_api.routes.metering.changes import Search
from tallymark_documents import values
from tallymark_documents.accounts import BillingDocument, billing_document
from tallymark_documents.usage import Account, Accounts, NamedAccount
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.name_search import name_test

_SEARCHED_MAX: Final = 100_000  # names that one request searches


class AccountParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/accounts`."""

    prefix: str = ""
    search: Search = ""
    cursor: str = ""  # The cursor from the previous page.
    limit: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX)] = 1_000


class NewBilling(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The day on which an account's billing months start, and its time zone."""

    account: Account
    day: int  # 1 to 31. A shorter month uses its last day.
    time_zone: str
    since: str | None = None  # The date from which the first billing day applies. Default: now.


class BillingParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/billing`."""

    account: str | None = None  # Optional with a customer token.
    at: str | None = None  # An instant within the billing month to return (RFC 3339). Default: now.


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/accounts",
    {200: Accounts},
    Permit((Right.READ,)),
    params=AccountParams,
    is_short=lambda call: call.params.limit <= limits.SHORT_PAGE,
)
async def list_accounts(context: ApiContext, call: Call) -> Answer:
    """List accounts with names."""
    params: AccountParams = call.params
    # The page of a search may be short, or empty, though more pages follow.
    is_wanted, size = name_test(params.search), limits.SHORT_PAGE if params.search else params.limit
    accounts: list[NamedAccount] = []
    after = _name_of(params.cursor)
    for _ in range(_SEARCHED_MAX // limits.SHORT_PAGE):
        found = await context.client.accounts.page(prefix=params.prefix, after=after, limit=size)
        accounts += [
            NamedAccount(item.account, str(item.account_id)) for item in found if is_wanted(item.account)
        ]
        if len(accounts) >= params.limit:
            after = accounts[params.limit - 1].account
            break
        if len(found) < size:
            return Answer(200, Accounts(accounts, None))
        after = found[-1].account
    return Answer(200, Accounts(accounts[: params.limit], encoded(after.encode())))


@ROUTES.add("DELETE", "/v1/accounts/{account}", {200: NamedAccount}, MANAGING)
async def forget_account(context: ApiContext, call: Call) -> Answer:
    """Forget an account's name.

    The account's usage remains under its number.
    """
    found = await context.client.accounts.forget(call.path["account"])
    return Answer(
        200,
        NamedAccount(found.account, str(found.account_id), lacks_backup=found.lacks_backup or msgspec.UNSET),
    )


def _name_of(cursor: str) -> str:
    try:
        return decoded(cursor).decode()
    except UnicodeDecodeError:
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None


@ROUTES.add(
    "PUT",
    "/v1/billing",
    {200: BillingDocument},
    Permit((Right.CREDIT,), account_in_body),
    body=NewBilling,
    finishes=True,
)
async def set_billing(context: ApiContext, call: Call) -> Answer:
    """Set an account's billing day.

    The first billing day takes effect immediately. A change takes effect when the current billing month ends.
    """
    wanted: NewBilling = call.document
    found = await context.client.accounts.set_billing(
        values.account(wanted.account), day=wanted.day, time_zone=wanted.time_zone, since=wanted.since
    )
    return Answer(200, billing_document(found))


@ROUTES.add(
    "GET",
    "/v1/billing",
    {200: BillingDocument},
    Permit((Right.READ, Right.CREDIT), asked_accounts, nothing, for_customers=True),
    params=BillingParams,
    is_short=always,
)
async def get_billing(context: ApiContext, call: Call) -> Answer:
    """Read an account's billing month."""
    found = await context.client.accounts.billing(named_account(call), at=call.params.at)
    return Answer(200, billing_document(found))
