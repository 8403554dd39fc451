"""`GET /v1/events`: lists an account's stored events, page by page.

Also has helpers that other list routes share.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from tallymark.history.corrections import voided_among
from tallymark_api import limits
from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.periods import listed_range
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import account_in_query, metric_in_query
from tallymark_documents import values
from tallymark_documents.copied_events import copies_among
from tallymark_documents.events import event_out
from tallymark_documents.periods import PeriodParams
from tallymark_documents.usage import Events
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.permissions import Right

CURSOR = Meta(description="The cursor from the previous page.")


class EventParams(PeriodParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/events`."""

    account: str
    metric: str | None = None
    cursor: Annotated[str, CURSOR] = ""
    limit: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX)] = 1_000
    whole: values.Whole = "false"


def is_short_page(call: Call) -> bool:
    """Return whether the requested page is small enough to skip the queue for large responses."""
    return bool(call.params.limit <= limits.SHORT_PAGE)


# Whoever corrects an event has to find it.
_FINDING = Permit((Right.READ, Right.MANAGE), account_in_query, metric_in_query)
ROUTES = Routes()


@ROUTES.add("GET", "/v1/events", {200: Events}, _FINDING, params=EventParams, is_short=is_short_page)
async def list_events(context: ApiContext, call: Call) -> Answer:
    """Read an account's events.

    Returns the events whose time lies in the period (default: all time), in the order they were stored. For
    the next page, pass the page's `cursor` with the same other parameters.
    """
    params: EventParams = call.params
    account = values.account(params.account)
    period = await listed_range(context.client, params, params.metric, account) or Period(0, TIME_END_NS)
    page = await context.client.page_of_events(
        account,
        rfc3339(period.start_ns),
        rfc3339(period.end_ns),
        metric_code=params.metric,
        cursor=params.cursor,
        limit=params.limit,
        corrected=True,
    )
    decimals = await shown_decimals(context, params.whole, {event.metric_code for event in page})
    voided = await voided_among(context.client, account, page)
    schemas = await context.metrics.derived_metrics({event.metric_code for event in page})
    copies = await copies_among(context.client, page, schemas)
    shown = (
        event_out(event, decimals, is_voided=place in voided, copy_of=copies.get(place, ""))
        for event in page
        for place in [(event.partition, event.offset)]
    )
    return Answer(200, await with_rows(Events([], page.next or None), "events", shown))


async def shown_decimals(context: ApiContext, whole: str, codes: set[str]) -> dict[str, int | None]:
    """Return the decimals with which an answer writes the values of metrics."""
    return {} if whole == "true" else await decimals_of(context, codes)


async def decimals_of(context: ApiContext, codes: set[str]) -> dict[str, int | None]:
    """Return the decimals of metrics; None for metrics that were deleted."""
    found = {}
    for code in codes:
        schema = await context.metrics.lookup(code)
        found[code] = None if schema is None else schema.places
    return found


READING = Permit((Right.READ,), account_in_query, metric_in_query)
