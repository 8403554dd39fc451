"""`GET /v1/spend`: a feature's usage in its unit, by time, account, metric and dimension."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from tallymark.answers.results import filters_of, period_of_argument
from tallymark.reading.spend import read_spend
from tallymark_api import limits
from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.route import Answer, ApiContext, Call, Routes
from tallymark_api.requests.scopes import asked_account
from tallymark_api.routes.allowances.entitlements import CUSTOMERS_READING
from tallymark_documents.periods import RangeParams, period_of
from tallymark_documents.spend import SpendDocument, spend_document, spend_rows
from tallymark_protocol.limits import QUERY_ROWS_MAX, SPEND_TOP_MAX
from tallymark_protocol.messages import QuerySpend


class SpendParams(RangeParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/spend`."""

    feature: str
    account: str | None = None  # If omitted: all accounts.
    group_by: str | None = None  # Comma-separated dimensions, `metric` and `account`.
    by: Literal["day", "month"] | None = None  # A row for each day or month.
    time_zone: str | None = None  # The time zone of the row boundaries for `by`. Default: the feature's.
    limit: Annotated[int, Meta(ge=1, le=QUERY_ROWS_MAX)] | None = None  # The maximum number of rows.
    # For a chart: only so many groups, the largest of the whole range, have their own rows. The others share
    # one row for each day or month.
    top: Annotated[int, Meta(ge=1, le=SPEND_TOP_MAX)] | None = None
    billed: Literal["true", "false"] = "false"  # The period names bills, as in `/v1/bills`.
    # A second range, as `from` and `to`. `limit` then keeps as many rows with the largest changes too.
    compare_from: str | None = None
    compare_to: str | None = None


ROUTES = Routes()


@ROUTES.add("GET", "/v1/spend", {200: SpendDocument}, CUSTOMERS_READING, params=SpendParams, has_filters=True)
async def spend(context: ApiContext, call: Call) -> Answer:
    """Read spend.

    Each event counts at the rate of its own time. `group_by=account&limit=10` is a ranking.
    `filter.KEY=VALUE` counts only events with this dimension value or `metric`, and may be repeated.
    """
    params: SpendParams = call.params
    client, account, covered = context.client, asked_account(call), call.permissions.metrics
    second = RangeParams(start=params.compare_from, end=params.compare_to)
    asked = QuerySpend(
        params.feature,
        period_of_argument(period_of(params)),
        None if account is None else await client.account_number(account),
        group_by=params.group_by.split(",") if params.group_by else [],
        filters=filters_of(call.filters or None),
        unit=params.by,
        zone=params.time_zone or "",
        limit=params.limit,
        is_billed=params.billed == "true",
        covered=None if covered is None else sorted(covered),
        compared=None if second == RangeParams() else period_of_argument(period_of(second)),
        top=params.top,
    )
    found = await read_spend(client, asked, limits.CALL_SECONDS)
    return Answer(200, await with_rows(spend_document(found, []), "rows", spend_rows(found)))
