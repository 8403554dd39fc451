"""`/v1/joins`: joins and separates accounts. A joined account's usage is billed to another account."""

from __future__ import annotations

import msgspec

from tallymark import Join
from tallymark_api.requests.route import Answer, ApiContext, Call, Need, Permit, Reading, Routes
from tallymark_api.requests.scopes import nothing
from tallymark_documents import values
from tallymark_documents.accounts import JoinOut, join_out
from tallymark_documents.usage import Account
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.permissions import Right, covers_feature


class NewJoin(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Two accounts to join."""

    account: Account
    into: Account  # The account that receives the usage.
    move_credits: bool = True  # Also move the account's remaining credits.


class Separation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An account whose join is undone."""

    account: Account
    move_credits: bool = True  # Move back the remainder of the credits that the join moved.


class JoinsOut(msgspec.Struct, frozen=True):
    """The active joins, and separations whose credits haven't moved back yet."""

    joins: list[JoinOut]


async def _needs(_: ApiContext, call: Call) -> Reading:
    """Return the rights to change what counts, to read what is left of credits, and to move them."""
    return Reading(call.document, [Need((right,)) for right in (Right.MANAGE, Right.READ, Right.CREDIT)])


_JOINING = Permit((Right.MANAGE,), reads=_needs)
ROUTES = Routes()


@ROUTES.add("POST", "/v1/joins", {200: JoinOut}, _JOINING, body=NewJoin, finishes=True)
async def join(context: ApiContext, call: Call) -> Answer:
    """Join an account into another account.

    The account's usage counts for the other account in all periods that aren't sealed. The key needs the
    rights `manage`, `read` and `credit`.
    """
    wanted: NewJoin = call.document
    found = await context.client.accounts.join(
        values.account(wanted.account), into=values.account(wanted.into), move_credits=wanted.move_credits
    )
    return Answer(200, await _document(context, call, found))


@ROUTES.add("POST", "/v1/joins/separate", {200: JoinOut}, _JOINING, body=Separation, finishes=True)
async def separate(context: ApiContext, call: Call) -> Answer:
    """Undo the join of an account.

    Sealed periods stay joined. The key needs the rights `manage`, `read` and `credit`.
    """
    wanted: Separation = call.document
    found = await context.client.accounts.separate(
        values.account(wanted.account), move_credits=wanted.move_credits
    )
    return Answer(200, await _document(context, call, found))


@ROUTES.add("GET", "/v1/joins", {200: JoinsOut}, Permit((Right.READ, Right.MANAGE), metrics=nothing))
async def list_joins(context: ApiContext, call: Call) -> Answer:
    """List joined accounts."""
    found = await context.client.accounts.joins()
    return Answer(200, JoinsOut([await _document(context, call, one) for one in found]))


async def _document(context: ApiContext, call: Call, found: Join) -> JoinOut:
    decimals = {}
    for feature in found.credits or {}:
        if covers_feature(call.permissions, feature):
            schema = await context.metrics.lookup(grants_metric(feature))
            decimals[feature] = None if schema is None else schema.decimals
    return join_out(found, decimals)
