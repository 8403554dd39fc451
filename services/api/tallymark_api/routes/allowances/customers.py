"""`GET /v1/customers` and `GET /v1/entitlements/least`: lists of the accounts of a feature."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from tallymark import Customer
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_api.routes.metering.changes import Search
from tallymark_documents.entitlements import EntitlementDocument, entitlement_document
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Timestamp
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.limits import CUSTOMERS_PAGE_MAX
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.permissions import Right
from tallymark_protocol.rules.customers import ORDERS, REFUSAL_DAYS

# An account's running month and the month before it end within so long of now.
_REACH_NS: Final = 32 * 86_400 * 10**9
_FLAGS: Final = {"true": True, "false": False, None: None}

Flag = Literal["true", "false"] | None


class CustomerParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/customers`."""

    feature: str
    order: Annotated[
        str,
        Meta(
            description=f"One of {', '.join(ORDERS)}. `share`, `used` and `amount` sort by the figures of "
            "the running period. "
            "With a `-` before the order, the largest comes first."
        ),
    ] = "-share"
    search: Search = ""
    plan: str = ""  # Only accounts on this base plan.
    # The least fraction used in the running period, such as 0.8.
    min_share: Annotated[str, Meta(pattern="^\\d{1,9}(\\.\\d+)?$")] = "0"
    has_overage: Flag = None
    was_refused: Annotated[Flag, Meta(description=f"In the last {REFUSAL_DAYS} days.")] = None
    runs_out_before: str | None = None  # Only accounts that have run out, or will before this instant.
    allowed: Flag = None  # As in an entitlement.
    used_since: str | None = None  # Only accounts with usage in a billing month that ends after this instant.
    # Whether the account runs out within 30 days, or was refused or had overage in the last 30.
    outgrown: Flag = None
    limit: Annotated[int, Meta(ge=0, le=CUSTOMERS_PAGE_MAX)] = 100
    cursor: str = ""  # From the previous page.


class CustomerDocument(EntitlementDocument, frozen=True, kw_only=True):
    """An account's entitlement, with its plan and its refusals."""

    plan: str | None  # The code of the base plan, or of the default plan.
    plan_name: str
    share: float | None  # `total_used` / `amount`, with earlier months. Null if `amount` is unlimited or 0.
    period_share: float | None  # The fraction used: `period_used` / `period_amount`. Null as for `share`.
    refusals: Annotated[int, Meta(description=f"In the last {REFUSAL_DAYS} days.")]
    last_refused_at: Timestamp | None


class CustomerDocuments(msgspec.Struct, frozen=True):
    """A page of a feature's customers."""

    rows: list[CustomerDocument]
    total: int  # The number of accounts that meet the filters, on all pages.
    cursor: str | None  # Fetches the next page; null on the last page.


class LeastParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/entitlements/least`."""

    feature: str
    search: Search = ""
    limit: Annotated[int, Meta(ge=0, le=limits.PAGE_MAX)] = 100


class LeastLeft(msgspec.Struct, frozen=True):
    """Accounts with their entitlements, ordered by the amount left, the smallest first."""

    rows: list[EntitlementDocument]
    accounts: int  # The total number of accounts, regardless of `limit`.
    refused: int  # The number of accounts that would be refused now.


_READING: Final = Permit((Right.READ,), metrics=lambda call: [grants_metric(call.params.feature)])
ROUTES = Routes()


@ROUTES.add("GET", "/v1/customers", {200: CustomerDocuments}, _READING, params=CustomerParams)
async def list_customers(context: ApiContext, call: Call) -> Answer:
    """List the customers of a feature.

    Lists each account that has, or has used, the feature.
    """
    params: CustomerParams = call.params
    decimals = await decimals_of(context, params.feature)
    page = await context.client.customers(
        params.feature,
        order=params.order,
        search=params.search,
        plan=params.plan or None,
        min_share=float(params.min_share) or None,
        has_overage=_FLAGS[params.has_overage],
        was_refused=_FLAGS[params.was_refused],
        runs_out_before=params.runs_out_before,
        allowed=_FLAGS[params.allowed],
        used_since=params.used_since,
        outgrown=_FLAGS[params.outgrown],
        limit=params.limit,
        cursor=params.cursor or None,
    )
    rows = [_customer_document(context, params.feature, one, decimals) for one in page.rows]
    return Answer(200, CustomerDocuments(rows, page.total, page.cursor))


def _customer_document(
    context: ApiContext, feature: str, found: Customer, decimals: int | None
) -> CustomerDocument:
    unit = context.metrics.unit_name(feature)
    entitlement = entitlement_document(found.account, feature, found.entitlement, decimals, unit)
    return convert(CustomerDocument, found, **msgspec.structs.asdict(entitlement))


@ROUTES.add("GET", "/v1/entitlements/least", {200: LeastLeft}, _READING, params=LeastParams)
async def least_left(context: ApiContext, call: Call) -> Answer:
    """List the accounts that have the least left of a feature.

    Considers only accounts that used the feature in their current or previous billing month.
    """
    params: LeastParams = call.params
    decimals = await decimals_of(context, params.feature)
    recent = partial(
        context.client.customers,
        params.feature,
        search=params.search,
        used_since=from_ns(context.now_ns() - _REACH_NS),
    )
    page, refused = await recent(order="left", limit=params.limit), await recent(allowed=False, limit=0)
    unit = context.metrics.unit_name(params.feature)
    rows = [
        entitlement_document(one.account, params.feature, one.entitlement, decimals, unit)
        for one in page.rows
    ]
    return Answer(200, LeastLeft(rows, page.total, refused.total))
