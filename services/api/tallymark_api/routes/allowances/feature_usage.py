"""`/v1/feature-usage` and `/v1/refusals`: an account's monthly usage of a feature, and latest refusals."""

from __future__ import annotations

import msgspec

from tallymark import Refusals
from tallymark_api.requests.route import Answer, ApiContext, Call, Routes, always
from tallymark_api.routes.allowances.entitlements import CUSTOMERS_READING
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_api.routes.allowances.grants import READING, EntitlementParams
from tallymark_documents import values
from tallymark_documents.entitlements import MonthDocument, RefusalDocuments
from tallymark_documents.fields.conversion import convert
from tallymark_documents.periods import RangeParams, period_of


class MonthsParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/feature-usage`.

    The period selects the account's billing months that end in it.
    """

    account: str
    feature: str


class MonthDocuments(msgspec.Struct, frozen=True):
    """An account's billing months, the oldest first."""

    months: list[MonthDocument]


ROUTES = Routes()


@ROUTES.add("GET", "/v1/feature-usage", {200: MonthDocuments}, CUSTOMERS_READING, params=MonthsParams)
async def list_months(context: ApiContext, call: Call) -> Answer:
    """Read an account's monthly usage of a feature."""
    params: MonthsParams = call.params
    period, decimals = period_of(params), await decimals_of(context, params.feature)
    found = await context.client.feature_usage(values.account(params.account), params.feature, period)
    return Answer(200, MonthDocuments([convert(MonthDocument, month, decimals) for month in found]))


@ROUTES.add(
    "GET", "/v1/refusals", {200: RefusalDocuments}, READING, params=EntitlementParams, is_short=always
)
async def list_refusals(context: ApiContext, call: Call) -> Answer:
    """List an account's refusals."""
    params: EntitlementParams = call.params
    found = await context.client.refusals(values.account(params.account), params.feature)
    return Answer(200, await refusal_documents(context, found))


async def refusal_documents(context: ApiContext, found: Refusals) -> RefusalDocuments:
    """Return refusals as documents have them."""
    return convert(RefusalDocuments, found, await decimals_of(context, found.feature) if found.last else None)
