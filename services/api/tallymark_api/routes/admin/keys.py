"""`/v1/keys`, `/v1/tokens` and `/v1/rights`: keys, customer tokens, and the caller's own rights."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta

from tallymark import NotAllowedError, internal
from tallymark_api.requests.route import (
    ADMINISTERING,
    Answer,
    ApiContext,
    Call,
    Permit,
    Repeats,
    Routes,
    always,
)
from tallymark_api.requests.scopes import account_in_body, covered_metrics, nothing
from tallymark_documents import values
from tallymark_documents.fields.conversion import convert
from tallymark_documents.keys import KeyOut, KeysOut, TokenOut
from tallymark_protocol.limits import TOKEN_SECONDS_MAX
from tallymark_protocol.permissions import Right

if TYPE_CHECKING:
    RightName = str
else:
    RightName = Literal[tuple(right.value for right in Right)]


class NewKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A key to create."""

    name: str
    allow: list[RightName]
    accounts: list[str] = []  # Restrict the key to these accounts; empty: all.
    metrics: list[str] = []  # Restrict the key to these metrics; empty: all.
    expires_in: Annotated[int, Meta(ge=1, le=10**9)] | None = None  # Seconds. Null: never.


class NewToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A customer token to issue."""

    account: str
    expires_in: Annotated[int, Meta(ge=1, le=TOKEN_SECONDS_MAX)] = 3600  # Seconds.
    sets_caps: bool = False  # Whether the customer may set caps. Needs the right `credit`.


class RightsOut(msgspec.Struct, frozen=True, kw_only=True):
    """What the caller's key or customer token allows."""

    allow: list[RightName]
    accounts: list[str] | None  # The only accounts that it covers. Null: all.
    metrics: list[str] | None  # The only metrics that it covers. Null: all.
    is_customer: bool  # Whether it is a customer token.
    sets_caps: bool  # Whether it may set caps; a customer token sets only the customer's own.


class RevokedOut(msgspec.Struct, frozen=True):
    """A revocation that is in force, but that the continuous backup didn't get in time."""

    lacks_backup: bool  # Always true.


ROUTES = Routes()


@ROUTES.add("GET", "/v1/keys", {200: KeysOut}, ADMINISTERING)
async def list_keys(context: ApiContext, _: Call) -> Answer:
    """List keys."""
    found = await context.client.keys.list()
    return Answer(200, KeysOut([convert(KeyOut, key) for key in found], found.required))


@ROUTES.add("POST", "/v1/keys", {201: KeyOut}, ADMINISTERING, body=NewKey)
async def create_key(context: ApiContext, call: Call) -> Answer:
    """Create a key."""
    wanted: NewKey = call.document
    made = await internal.create_key(
        context.client,
        call.seed,
        wanted.name,
        wanted.allow,
        accounts=wanted.accounts,
        metric_codes=wanted.metrics,
        expires_in=wanted.expires_in,
    )
    return Answer(201, convert(KeyOut, made))


@ROUTES.add("DELETE", "/v1/keys/{name}", {204: None, 202: RevokedOut}, ADMINISTERING)
async def revoke_key(context: ApiContext, call: Call) -> Answer:
    """Revoke a key."""
    found = await context.client.keys.revoke(call.path["name"])
    return Answer(202, RevokedOut(True)) if found.lacks_backup else Answer(204)


@ROUTES.add(
    "POST",
    "/v1/tokens",
    {201: TokenOut},
    Permit((Right.READ,), account_in_body, covered_metrics),
    is_short=always,
    repeats=Repeats.HARMLESS,
    body=NewToken,
)
async def issue_token(context: ApiContext, call: Call) -> Answer:
    """Issue a customer token.

    For code that runs on the customer's side, such as a usage page in a browser.
    """
    wanted: NewToken = call.document
    account = values.account(wanted.account)
    if not call.key_digest:
        raise NotAllowedError(
            "a customer token must be issued by a key: send a key with the right `read` as `Authorization: "
            "Bearer tm_…`"
        )
    token = await internal.create_token(
        context.client, call.key_digest, account, expires_in=wanted.expires_in, sets_caps=wanted.sets_caps
    )
    return Answer(201, TokenOut(token))


@ROUTES.add("GET", "/v1/rights", {200: RightsOut}, Permit(tuple(Right), nothing, nothing, for_customers=True))
async def show_rights(_: ApiContext, call: Call) -> Answer:
    """Show the caller's rights.

    Open to every valid key and customer token.
    """
    permissions = call.permissions
    accounts = permissions.accounts
    rights = RightsOut(
        allow=[right.value for right in Right if right in permissions.rights],
        accounts=None if accounts is None else sorted(name or str(one) for one, name in accounts.items()),
        metrics=None if permissions.metrics is None else sorted(permissions.metrics),
        is_customer=permissions.is_customer,
        sets_caps=permissions.sets_caps if permissions.is_customer else Right.CREDIT in permissions.rights,
    )
    return Answer(200, rights)
