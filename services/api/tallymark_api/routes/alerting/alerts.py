"""`GET /v1/alerts`: lists raised alerts, page by page."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from tallymark_api import limits
from tallymark_api.requests import cursors
from tallymark_api.requests.periods import listed_range
from tallymark_api.requests.route import Answer, ApiContext, Call, Routes
from tallymark_api.routes.metering.event_lists import CURSOR, READING, is_short_page, shown_decimals
from tallymark_documents import values
from tallymark_documents.alerts import alert_out
from tallymark_documents.periods import PeriodParams
from tallymark_documents.usage import Alerts
from tallymark_protocol.periods.instants import rfc3339


class AlertParams(PeriodParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/alerts`."""

    account: str | None = None
    metric: str | None = None
    cursor: Annotated[str, CURSOR] = ""
    limit: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX)] = 1_000
    whole: values.Whole = "false"


ROUTES = Routes()


@ROUTES.add("GET", "/v1/alerts", {200: Alerts}, READING, params=AlertParams, is_short=is_short_page)
async def list_alerts(context: ApiContext, call: Call) -> Answer:
    """Read alerts.

    Returns the alerts raised in the period (default: all time). Each account's alerts are in the order they
    were raised. A page may be empty and still have `more`.
    """
    params: AlertParams = call.params
    account = values.account_or_all(params.account)
    period = await listed_range(context.client, params, params.metric, account)
    page = await context.client.list_alerts(
        account,
        since=cursors.unpacked(params.cursor, dict[int, int]) or {},
        metric_code=params.metric,
        start=None if period is None else rfc3339(period.start_ns),
        end=None if period is None else rfc3339(period.end_ns),
        limit=params.limit,
    )
    decimals = await shown_decimals(context, params.whole, {alert.metric_code for alert in page})
    return Answer(
        200, Alerts([alert_out(alert, decimals) for alert in page], cursors.packed(page.next), page.more)
    )
