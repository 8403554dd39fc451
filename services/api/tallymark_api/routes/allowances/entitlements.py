"""`GET /v1/entitlements`: how much of a feature an account has left."""

from __future__ import annotations

import msgspec

from tallymark import Entitlement
from tallymark.limits.merged_calls import entitlements, locate
from tallymark_api.requests.plain import Merger, Plain, PlainRequest, Reader, of_items
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes, always
from tallymark_api.requests.scopes import asked_accounts, covered_metrics, named_account
from tallymark_api.routes.allowances.features import decimals_by_feature, decimals_of
from tallymark_api.routes.allowances.grants import grants_of_call
from tallymark_api.routes.allowances.subscriptions import AccountParams
from tallymark_documents import values
from tallymark_documents.entitlements import EntitlementDocument, entitlement_document
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.permissions import Permissions, Right, covers_feature
from tallymark_runtime.http.request import query_of


class EntitlementDocuments(msgspec.Struct, frozen=True):
    """What an account may use of every feature that the key covers, by the feature's code."""

    entitlements: dict[str, EntitlementDocument]


class OwnEntitlementParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/entitlements`."""

    account: str | None = None  # Optional with a customer token.
    feature: str


CUSTOMERS_READING = Permit((Right.READ,), asked_accounts, grants_of_call, for_customers=True)
ROUTES = Routes()
_ask_each = of_items(entitlements)


def _read_plain(context: ApiContext, reader: Reader, request: PlainRequest, _: Permissions) -> Merger | None:
    params, _filters = reader.params(query_of(request.query))
    schema = context.metrics.known(grants_metric(params.feature))
    if schema is None or params.account is None:
        return None
    if (at := locate(context.client, values.account(params.account))) is None:
        return None
    request.item, request.state = at[0], (params.account, params.feature, schema.decimals)
    return _ask_each, context.client, at[1], params.feature


def _document(
    context: ApiContext, found: Entitlement, account: str, feature: str, decimals: int | None
) -> EntitlementDocument:
    return entitlement_document(account, feature, found, decimals, context.metrics.unit_name(feature))


@ROUTES.add(
    "GET",
    "/v1/entitlements",
    {200: EntitlementDocument},
    CUSTOMERS_READING,
    params=OwnEntitlementParams,
    is_short=always,
    plain=Plain(_read_plain, lambda context, request, found: _document(context, found, *request.state)),
)
async def get_entitlement(context: ApiContext, call: Call) -> Answer:
    """Read an account's entitlement."""
    params: OwnEntitlementParams = call.params
    account, decimals = named_account(call), await decimals_of(context, params.feature)
    found = await context.client.entitlement(account, params.feature)
    return Answer(200, _document(context, found, params.account or own_name(call), params.feature, decimals))


@ROUTES.add(
    "GET",
    "/v1/entitlements/all",
    {200: EntitlementDocuments},
    Permit((Right.READ,), asked_accounts, covered_metrics, for_customers=True),
    params=AccountParams,
)
async def list_entitlements(context: ApiContext, call: Call) -> Answer:
    """Read an account's entitlements for all features."""
    found = await context.client.entitlements(named_account(call))
    name = call.params.account or own_name(call)
    decimals = await decimals_by_feature(
        context, [code for code in found if covers_feature(call.permissions, code)]
    )
    documents = {
        code: entitlement_document(name, code, found[code], one, context.metrics.unit_name(code))
        for code, one in decimals.items()
    }
    return Answer(200, EntitlementDocuments(documents))


def own_name(call: Call) -> str:
    """Return the account of a customer token, as its holder knows it."""
    [(number, name)] = (call.permissions.accounts or {}).items()
    return name or str(number)
