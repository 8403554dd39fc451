"""`GET /v1/usage`: totals, breakdowns, series and rankings."""

from __future__ import annotations

import asyncio
import datetime as dt
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError, NotFoundError
from tallymark.limits.merged_calls import locate, running_totals
from tallymark_api import limits
from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.periods import billed_period
from tallymark_api.requests.plain import Merger, Plain, PlainRequest, Reader, of_items
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import asked_account, asked_accounts, metric_in_query
from tallymark_documents import values
from tallymark_documents.fields.kinds import interval
from tallymark_documents.periods import PeriodParams, period_of
from tallymark_documents.totals import usage_document, usage_row
from tallymark_documents.usage import Usage
from tallymark_documents.values import shown_group
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.permissions import Permissions, Right
from tallymark_runtime.http.request import query_of

_AHEAD: Final = dt.timedelta(days=3)  # no event is timed so far ahead, by the clocks of any time zone
_CURRENT: Final = period_of(PeriodParams())


class UsageParams(PeriodParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/usage`."""

    metric: str
    account: str | None = None  # If omitted: the total of all accounts, and the largest accounts.
    group_by: str | None = None  # Comma-separated dimensions. Returns a row for each value.
    by: Literal["minute", "hour", "day", "month"] | None = None  # A row for each minute, hour, day or month.
    time_zone: str | None = None  # The time zone of the row boundaries for `by`. Default: the metric's.
    limit: Annotated[int, Meta(ge=0, le=limits.PAGE_MAX)] = 100  # The maximum number of accounts.
    whole: values.Whole = "false"
    # Count the events that were sent to the account itself, ignoring joins.
    alone: Literal["true", "false"] = "false"


ROUTES = Routes()
_ask_each: Final = of_items(running_totals)


def _read_plain(context: ApiContext, reader: Reader, request: PlainRequest, _: Permissions) -> Merger | None:
    """Read a request for an account's running total, without further parameters."""
    query = query_of(request.query)
    params, _filters = reader.params(query)
    if len(query) != 2 or params.account is None:
        return None
    if (at := locate(context.client, values.account(params.account))) is None:
        return None
    request.item, request.state = at[0], (params.metric, params.account)
    return _ask_each, context.client, at[1], params.metric


@ROUTES.add(
    "GET",
    "/v1/usage",
    {200: Usage},
    Permit((Right.READ,), asked_accounts, metric_in_query, for_customers=True),
    params=UsageParams,
    is_short=lambda call: not call.params.by and not call.params.group_by,
    has_filters=True,
    plain=Plain(_read_plain, lambda _, request, found: usage_document(found, *request.state)),
)
async def usage(context: ApiContext, call: Call) -> Answer:
    """Read usage.

    Counts exactly the events whose time lies in the period (default: the current billing period).
    `filter.KEY=VALUE` counts only events with this dimension value, and may be repeated.
    """
    params: UsageParams = call.params
    is_open = params.period == "all" or (params.start is None) != (params.end is None)
    has_open_series = is_open and params.by is not None
    latest = _latest(context.now_ns(), params.by) if has_open_series else None
    if params.time_zone is not None and params.by is None:
        raise InvalidRequestError("time_zone sets the row boundaries of a series: give it together with by")
    filters, alone = call.filters or None, params.alone == "true"
    client = context.client
    account = asked_account(call)
    is_current = params.billing_day is None and not params.has_period
    period = _CURRENT if is_current else await billed_period(client, params, params.metric, account, latest)
    named = msgspec.UNSET if params.account is None else params.account
    schema = None
    if params.whole == "true":
        schema = await context.metrics.lookup(params.metric)
        if schema is None:
            raise NotFoundError(f"there is no metric {params.metric!r:.80}")

    if params.group_by:
        keys = params.group_by.split(",")
        groups = await client.breakdown(
            account,
            params.metric,
            period,
            group_by=keys,
            unit=params.by,
            time_zone=params.time_zone,
            filters=filters,
            alone=alone,
        )
        rows = (
            usage_row(
                item.value,
                schema,
                group={key: shown_group(item.group[key]) for key in keys},
                period=msgspec.UNSET if item.period is None else interval(item.period),
            )
            for item in groups
        )
        return Answer(200, await with_rows(Usage(metric=params.metric, account=named, rows=[]), "rows", rows))
    if params.by:
        series = await client.series(
            account,
            params.metric,
            period,
            unit=params.by,
            time_zone=params.time_zone,
            filters=filters,
            alone=alone,
        )
        used = [number for number, (_, item) in enumerate(series) if item.has_usage or not has_open_series]
        found_series = series[used[0] : used[-1] + 1] if used else []
        rows = (usage_row(item, schema, period=interval(bounds)) for bounds, item in found_series)
        return Answer(200, await with_rows(Usage(metric=params.metric, account=named, rows=[]), "rows", rows))
    if account is not None and period == _CURRENT and not filters and not alone:
        asked = client.query_realtime(account, params.metric)  # the same total, without a plan of buckets
    else:
        asked = client.query(account, params.metric, period, filters=filters, alone=alone)
    largest = []
    if account is None and params.limit and not alone:
        best = client.top_accounts(params.metric, period, limit=params.limit, filters=filters)
        found, ranking = await asyncio.gather(asked, best)
        largest = [usage_row(item.value, schema, account=item.account) for item in ranking]
    else:
        found = await asked
    rows_of_all = largest if account is None else None
    return Answer(200, usage_document(found, params.metric, named, schema, rows_of_all))


def _latest(now_ns: int, unit: str | None) -> dt.date:
    """Return a date after all events, on which a minute, hour, day or month ends in every time zone."""
    day = (from_ns(now_ns) + _AHEAD).date()
    return day if unit != "month" else (day.replace(day=1) + dt.timedelta(days=31)).replace(day=1)
