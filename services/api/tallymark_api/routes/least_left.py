"""`GET /v1/entitlements/least`: the accounts that have the least left of a feature."""

from __future__ import annotations

import asyncio
import heapq
import math
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import Entitlement
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Route
from tallymark_api.routes.changes import Search, bounded, name_test
from tallymark_api.routes.entitlements import EntitlementDocument, entitlement_document
from tallymark_api.routes.features import decimals_of
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.rules.access import Right

# An account's running month and the month before it end within so long of now.
_REACH_NS: Final = 32 * 86_400 * 10**9
_ASKED_AT_ONCE: Final = 128


class LeastParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/entitlements/least`."""

    feature: str
    search: Search = ""
    limit: Annotated[int, Meta(ge=0, le=limits.PAGE_MAX)] = 100


class LeastLeft(msgspec.Struct, frozen=True):
    """Accounts with their entitlements, ordered by the amount left, the smallest first."""

    rows: list[EntitlementDocument]
    accounts: Annotated[int, Meta(description="The total number of accounts, regardless of `limit`.")]
    refused: Annotated[int, Meta(description="The number of accounts that would be refused now.")]


async def least_left(context: ApiContext, call: Call) -> Answer:
    """Ask what is left to each account that has used a feature lately."""
    params: LeastParams = call.params
    client, now_ns = context.client, context.now_ns()
    decimals = await decimals_of(context, params.feature)
    months = client.list_feature_usage(
        params.feature, (now_ns - _REACH_NS, now_ns + _REACH_NS), timeout=limits.CALL_SECONDS
    )
    numbers = {month.account: month.account_id async for month in bounded(months)}
    # The usage of a joined account is listed under the account that stays, but its limit is its own.
    joins = await client.accounts.joins(timeout=limits.CALL_SECONDS)
    numbers |= {join.account: join.account_id for join in joins if join.is_joined and join.into in numbers}
    names = sorted(filter(name_test(params.search), numbers))
    found: list[Entitlement] = []
    for first in range(0, len(names), _ASKED_AT_ONCE):
        found += await asyncio.gather(
            *(
                client.entitlement(numbers[name], params.feature, timeout=limits.CALL_SECONDS)
                for name in names[first : first + _ASKED_AT_ONCE]
            )
        )
    least = heapq.nsmallest(params.limit, zip(names, found, strict=True), lambda pair: _order(pair[1]))
    rows = [entitlement_document(context, name, params.feature, one, decimals) for name, one in least]
    return Answer(200, LeastLeft(rows, len(found), sum(not one.allowed for one in found)))


def _order(one: Entitlement) -> tuple[float, int]:
    return math.inf if one.left is None else one.left, -one.overage


ROUTES = [
    Route(
        "GET",
        "/v1/entitlements/least",
        "List the accounts that have the least left of a feature",
        least_left,
        {200: LeastLeft},
        Permit((Right.READ,), metrics=lambda call: [grants_metric(call.params.feature)]),
        params=LeastParams,
        description="Considers only accounts that used the feature in their current or previous billing month.",
    )
]
