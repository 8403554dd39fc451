"""`GET /v1/entitlements`: how much of a feature an account has left."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from tallymark import Entitlement, Estimate
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Route, always, covered_metrics
from tallymark_api.routes.allowances.features import decimals_by_feature, decimals_of
from tallymark_api.routes.allowances.grants import grants_of_call
from tallymark_api.routes.allowances.subscriptions import AccountParams
from tallymark_api.routes.metering.usage import asked_accounts, named_account
from tallymark_documents import values
from tallymark_documents.amounts import UnitName
from tallymark_protocol.model import Limit
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.rules.access import Right, covers_feature

_SLOW_PACE: Final = 100  # stored values a day


class EstimateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What happens if an account goes on at its recent pace."""

    per_day: Annotated[str, Meta(description="The average usage on the last complete days.")]
    runs_out_at: Annotated[
        str | None, Meta(description="Null: the grants last, are unlimited, or have run out already.")
    ]
    month_total: Annotated[
        str, Meta(description="The usage, with overage, at which the account's billing month will end.")
    ]
    month_ends_at: str
    days: Annotated[int, Meta(description="How many days the pace rests on.")]
    has_run_out: Annotated[
        bool,
        Meta(description="Whether nothing is left, or takes are refused with less than a day's usage left."),
    ]


class EntitlementDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What an account may use of a feature now. `left` is null if usage is unlimited."""

    account: str
    feature: str
    allowed: bool
    left: str | None
    used: str
    held: Annotated[str, Meta(description="The amount held by reservations, which `left` excludes.")]
    overage: Annotated[str, Meta(description="Usage that no grant covered.")]
    resets_at: Annotated[
        str | None, Meta(description="When an allowance next resets or starts; null: never.")
    ]
    as_of: str
    limit: Limit
    max_overage: str | None
    rolled_over: Annotated[
        str, Meta(description="The amount that earlier months have carried into this month.")
    ]
    unit: UnitName
    name: Annotated[str, Meta(description="The feature's name for display; empty if it has none.")]
    is_switch: Annotated[bool, Meta(description="Whether no metric draws on the feature.")]
    amount: Annotated[
        str | None, Meta(description="What the active grants give in their windows; null: unlimited.")
    ]
    total_used: Annotated[str, Meta(description="`used` plus `overage`: what a bill calls used.")]
    estimate: Annotated[
        EstimateDocument | None, Meta(description="Null while there is too little recent usage to go by.")
    ]


class EntitlementDocuments(msgspec.Struct, frozen=True):
    """What an account may use of every feature that the key covers, by the feature's code."""

    entitlements: dict[str, EntitlementDocument]


class OwnEntitlementParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/entitlements`."""

    account: Annotated[str | None, Meta(description="Optional with a customer token.")] = None
    feature: str


async def get_entitlement(context: ApiContext, call: Call) -> Answer:
    """Return what an account may use of a feature."""
    params: OwnEntitlementParams = call.params
    account, decimals = named_account(call), await decimals_of(context, params.feature)
    found = await context.client.entitlement(account, params.feature, timeout=limits.CALL_SECONDS)
    name = params.account or own_name(call)
    return Answer(200, entitlement_document(context, name, params.feature, found, decimals))


async def list_entitlements(context: ApiContext, call: Call) -> Answer:
    """Return what an account may use of every feature."""
    found = await context.client.entitlements(named_account(call), timeout=limits.CALL_SECONDS)
    name = call.params.account or own_name(call)
    decimals = await decimals_by_feature(
        context, [code for code in found if covers_feature(call.permissions, code)]
    )
    return Answer(
        200,
        EntitlementDocuments(
            {
                code: entitlement_document(context, name, code, found[code], one)
                for code, one in decimals.items()
            }
        ),
    )


def entitlement_document(
    context: ApiContext, account: str, feature: str, found: Entitlement, decimals: int | None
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
        unit=context.metrics.unit_name(feature),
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


def own_name(call: Call) -> str:
    """Return the account of a customer token, as its holder knows it."""
    [(number, name)] = (call.permissions.accounts or {}).items()
    return name or str(number)


CUSTOMERS_READING = Permit((Right.READ,), asked_accounts, grants_of_call, for_customers=True)
ROUTES = [
    Route(
        "GET",
        "/v1/entitlements",
        "Read an account's entitlement",
        get_entitlement,
        {200: EntitlementDocument},
        CUSTOMERS_READING,
        OwnEntitlementParams,
        is_short=always,
    ),
    Route(
        "GET",
        "/v1/entitlements/all",
        "Read an account's entitlements for all features",
        list_entitlements,
        {200: EntitlementDocuments},
        Permit((Right.READ,), asked_accounts, covered_metrics, for_customers=True),
        AccountParams,
    ),
]
