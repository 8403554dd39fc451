"""`GET /v1/events` and `GET /v1/alerts`: what was stored, and which totals have reached thresholds, page by page."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from tallymark import Alert, StoredEvent
from tallymark.history.corrections import voided_among
from tallymark_api import limits, values
from tallymark_api.copied_events import copies_among
from tallymark_api.cursors import positions_of, text_of_positions
from tallymark_api.documents import AlertOut, Alerts, EventOut, Events
from tallymark_api.long_answers import with_rows
from tallymark_api.periods import PeriodParams, interval, listed_range
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings
from tallymark_protocol.access import Right
from tallymark_protocol.instants import rfc3339, to_ns
from tallymark_protocol.periods import Period
from tallymark_protocol.zones import TIME_END_NS

_CURSOR = Meta(description="Of the page before.")


class EventParams(PeriodParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/events`."""

    account: str
    metric: str | None = None
    cursor: Annotated[str, _CURSOR] = ""
    limit: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX)] = 1_000
    whole: values.Whole = "false"


async def list_events(around: Surroundings, call: Call) -> Answer:
    """Return a page of an account's events, in the order of storing."""
    params: EventParams = call.params
    account = values.account(params.account)
    period = await listed_range(around.client, params, params.metric, account) or Period(0, TIME_END_NS)
    page = await around.client.page_of_events(
        account,
        rfc3339(period.start_ns),
        rfc3339(period.end_ns),
        metric_code=params.metric,
        cursor=params.cursor,
        limit=params.limit,
        corrected=True,
        timeout=limits.CALL_SECONDS,
    )
    decimals = await _decimals(around, params, {event.metric_code for event in page})
    voided = await voided_among(around.client, account, page, timeout=limits.CALL_SECONDS)
    schemas = await around.metrics.second_metrics({event.metric_code for event in page})
    copies = await copies_among(around.client, page, schemas, timeout=limits.CALL_SECONDS)
    shown = (
        event_out(event, decimals, is_voided=place in voided, copy_of=copies.get(place, ""))
        for event in page
        for place in [(event.partition, event.offset)]
    )
    return Answer(200, await with_rows(Events([], page.next or None), "events", shown))


def event_out(
    event: StoredEvent, decimals: dict[str, int | None], *, is_voided: bool = False, copy_of: str = ""
) -> EventOut:
    """Return an event as documents have it."""
    value: Any = event.value
    return EventOut(
        account=event.account,
        metric=event.metric_code,
        value=value if isinstance(value, str) else values.shown(value, decimals.get(event.metric_code)),
        time=rfc3339(event.timestamp_ns),
        stored_at=rfc3339(event.stored_at_ns),
        id=None if event.id is None else event.id_text,
        properties=event.properties,
        operation=event.operation_type.name.lower(),
        place=f"{event.partition}:{event.offset}",
        load=event.load or msgspec.UNSET,
        voided=is_voided or msgspec.UNSET,
        copy_of=copy_of or msgspec.UNSET,
        correction=event.correction or msgspec.UNSET,
    )


class AlertParams(PeriodParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/alerts`."""

    account: str | None = None
    metric: str | None = None
    cursor: Annotated[str, _CURSOR] = ""
    limit: Annotated[int, Meta(ge=1, le=limits.PAGE_MAX)] = 1_000
    whole: values.Whole = "false"


async def list_alerts(around: Surroundings, call: Call) -> Answer:
    """Return a page of alerts."""
    params: AlertParams = call.params
    account = None if params.account is None else values.account(params.account)
    period = await listed_range(around.client, params, params.metric, account)
    page = await around.client.list_alerts(
        account,
        since=positions_of(params.cursor),
        metric_code=params.metric,
        start=None if period is None else rfc3339(period.start_ns),
        end=None if period is None else rfc3339(period.end_ns),
        limit=params.limit,
        timeout=limits.CALL_SECONDS,
    )
    decimals = await _decimals(around, params, {alert.metric_code for alert in page})
    return Answer(
        200, Alerts([alert_out(alert, decimals) for alert in page], text_of_positions(page.next), page.more)
    )


def alert_out(alert: Alert, decimals: dict[str, int | None]) -> AlertOut:
    """Return an alert as documents have it."""
    places = decimals.get(alert.metric_code)
    of_feature: dict[str, Any] = {}
    if alert.feature is not None:
        amounts = {"used": alert.used, "included": alert.included, "left": alert.left}
        of_feature = {"feature": alert.feature} | {
            name: values.shown_amount(amount, places) for name, amount in amounts.items()
        }
    return AlertOut(
        id=alert.id,
        account=alert.account,
        metric=alert.metric_code,
        threshold=alert.threshold_code,
        threshold_value=values.shown(alert.threshold_value, places),
        value=values.shown(alert.value_at_cross, places),
        period=interval(alert.period),
        triggered_at=rfc3339(to_ns(alert.triggered_at)),
        **of_feature,
    )


async def _decimals(
    around: Surroundings, params: EventParams | AlertParams, codes: set[str]
) -> dict[str, int | None]:
    """Return the decimals with which an answer writes the values of metrics."""
    return {} if params.whole == "true" else await decimals_of(around, codes)


async def decimals_of(around: Surroundings, codes: set[str]) -> dict[str, int | None]:
    """Return the decimals of metrics; None for metrics that were deleted."""
    found = {}
    for code in codes:
        schema = await around.metrics.lookup(code)
        found[code] = None if schema is None else schema.places
    return found


def _account(call: Call) -> list[int | str] | None:
    return None if call.params.account is None else [values.account(call.params.account)]


def _metric(call: Call) -> list[str] | None:
    return None if call.params.metric is None else [call.params.metric]


def _is_short(call: Call) -> bool:
    return bool(call.params.limit <= limits.SHORT_PAGE)


READING = Permit((Right.READ,), _account, _metric)
_FINDING = Permit((Right.READ, Right.MANAGE), _account, _metric)  # whoever corrects an event has to find it
ROUTES = [
    Route(
        "GET",
        "/v1/events",
        "Read an account's events",
        list_events,
        {200: Events},
        _FINDING,
        params=EventParams,
        is_short=_is_short,
        description="The events timed in the period, by default all, in the order of storing. To go on, pass the page's `cursor`, and the other parameters again.",
    ),
    Route(
        "GET",
        "/v1/alerts",
        "Read alerts",
        list_alerts,
        {200: Alerts},
        READING,
        params=AlertParams,
        is_short=_is_short,
        description="The alerts raised in the period, by default all; each account's in the order of raising. A page may be empty and still have `more`.",
    ),
]
