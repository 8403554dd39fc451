"""Lago-compatible routes for billable metrics.

Each setting in Lago's manual either works as in Lago, or is refused with advice on what to do instead.
Silently ignoring a setting would change totals.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from tallymark import (
    AggType,
    DimensionFilter,
    EventSource,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    UniqueType,
)
from tallymark_api.compat.backfills import DECIMALS, with_events
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics, metric_in_path, nothing
from tallymark_api.routes.metering.metrics import created, delete_metric
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.permissions import Right
from tallymark_runtime.auth.delegation import with_right_to_read

_RECURRING: Final = frozenset({AggType.SUM, AggType.COUNT_UNIQUE, AggType.TIME_AVERAGE})  # in Lago as well
_CUSTOM: Final = "custom_agg"  # stands for the aggregations that Lago lacks
_LONG_AGO: Final = "1970-01-01T00:00:00Z"


def _name_of(kind: AggType) -> str:
    """Return Lago's name of an aggregation."""
    match kind:
        case AggType.COUNT | AggType.SUM | AggType.MAX | AggType.LATEST:
            return f"{kind.name.lower()}_agg"
        case AggType.COUNT_UNIQUE:
            return "unique_count_agg"
        case AggType.TIME_AVERAGE:
            return "weighted_sum_agg"
        case AggType.MIN | AggType.AVERAGE | AggType.TIME_SUM:
            return _CUSTOM


_AGGREGATIONS: Final = {_name_of(kind): kind for kind in AggType if _name_of(kind) != _CUSTOM}


class LagoFilter(msgspec.Struct, frozen=True):
    """A property that usage can be filtered by."""

    key: str
    values: list[str] = []


class LagoMetric(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A billable metric to create."""

    code: str
    aggregation_type: str
    name: str | None = None
    description: str | None = None
    field_name: str | None = None
    filters: list[LagoFilter] | None = None
    recurring: bool | None = None
    weighted_interval: str | None = None  # says something of weighted sums alone
    rounding_precision: int | None = None  # says something of rounded totals alone, which are refused
    rounding_function: str | None = None
    expression: str | None = None
    group: dict[str, Any] | None = None


def schema_of(metric: LagoMetric) -> MetricSchema:
    """Return a billable metric as a metric. Raises InvalidRequestError."""
    kind = _AGGREGATIONS.get(metric.aggregation_type)
    if kind is None:
        raise InvalidRequestError(
            f"aggregation_type {metric.aggregation_type!r:.40} is none of {', '.join(_AGGREGATIONS)}: "
            "compute the value before you send it, and use sum_agg"
        )
    if metric.recurring and kind not in _RECURRING:
        raise InvalidRequestError(
            "recurring is for sum_agg, unique_count_agg and weighted_sum_agg: leave it out"
        )
    if kind is AggType.TIME_AVERAGE and metric.weighted_interval != "seconds":
        raise InvalidRequestError("a weighted_sum_agg needs the weighted_interval seconds")
    if metric.rounding_function:
        raise InvalidRequestError(
            "totals have all their decimals: leave rounding_function out, and round the units where you make "
            "the invoice"
        )
    if metric.expression:
        raise InvalidRequestError(
            "values aren't computed from an expression: send the result as a property of the event, and name "
            "that as field_name"
        )
    if metric.group:
        raise InvalidRequestError("group isn't known: list the properties as filters, each with its values")
    filters = metric.filters or []
    aggregation = aggregation_of(kind)
    return MetricSchema(
        code=metric.code,
        agg_type=kind,
        filters=[DimensionFilter(key=item.key, values=item.values) for item in filters],
        # The total of a recurring metric goes on from one billing period to the next.
        period_type=PeriodType.LIFETIME
        if metric.recurring and not aggregation.is_over_time
        else PeriodType.CALENDAR,
        ends_with_period=aggregation.is_over_time and not metric.recurring,
        unique_type=UniqueType.STRING if aggregation.counts_distinct else UniqueType.UINT64,
        decimals=DECIMALS if aggregation.has_units else None,
        description=metric.description or metric.name or "",
        source=EventSource(
            type=metric.code,
            value=_path("field_name", metric.field_name) if aggregation.has_values else None,
            dimensions={item.key: _path("the key of a filter", item.key) for item in filters},
        ),
    )


def _path(what: str, name: str | None) -> str:
    """Return the path of a property.

    Lago's have no parts, so a dot would lead to another value than Lago's.
    """
    if not name:
        raise InvalidRequestError(f"{what} must name a property of the events")
    if "." in name:
        raise InvalidRequestError(
            f"{what} {name!r:.60} has a dot: send the property under a name without dots"
        )
    return f"$.{name}"


def document_of(schema: MetricSchema) -> dict[str, Any]:
    """Return a metric as Lago describes it."""
    source = schema.source
    return {
        "lago_id": schema.code,
        "name": schema.description or schema.code,
        "code": schema.code,
        "description": schema.description,
        "recurring": schema.period_type is PeriodType.LIFETIME or schema.carries_over,
        "aggregation_type": _name_of(schema.agg_type),
        "weighted_interval": "seconds" if schema.agg_type is AggType.TIME_AVERAGE else None,
        "field_name": source.value.removeprefix("$.") if source is not None and source.value else None,
        "created_at": _LONG_AGO,
        "filters": [{"key": item.key, "values": list(item.values)} for item in schema.filters],
    }


def _wanted(call: Call) -> LagoMetric:
    try:
        return msgspec.convert(call.document.get("billable_metric"), LagoMetric)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"the billable_metric is invalid: {error!s:.300}") from None


class _Paging(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Which billable metrics are listed. Without `per_page` all are on the first page."""

    page: int = 1
    per_page: int | None = None


_METRICS: Final = "/api/v1/billable_metrics"
_USERS: Final = (Right.READ, Right.MANAGE, Right.ADMIN)
ROUTES = Routes()


@ROUTES.add("GET", _METRICS, {200: None}, Permit(_USERS, nothing, covered_metrics), takes_query=True)
async def listed(context: ApiContext, call: Call) -> Answer:
    """Return a page of billable metrics."""
    try:
        paging = msgspec.convert(dict(call.params), _Paging, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"the query parameters are invalid: {error!s:.200}") from None
    found = [document_of(schema) for schema in await covered(context, call)]
    size = max(1, len(found) if paging.per_page is None else paging.per_page)
    page, pages = max(1, paging.page), max(1, -(-len(found) // size))
    meta = {
        "current_page": page,
        "next_page": page + 1 if page < pages else None,
        "prev_page": page - 1 if page > 1 else None,
        "total_pages": pages,
        "total_count": len(found),
    }
    return Answer(200, {"billable_metrics": found[(page - 1) * size : page * size], "meta": meta})


async def covered(context: ApiContext, call: Call) -> list[MetricSchema]:
    """Return the metrics that the caller's key covers, without those that features keep their grants in."""
    codes = call.permissions.metrics
    found = await context.client.metrics.list()
    return [schema for schema in found if (codes is None or schema.code in codes) and not schema.is_internal]


@ROUTES.add(
    "POST",
    _METRICS,
    {200: None},
    Permit((Right.MANAGE,), metrics=lambda call: [_wanted(call).code]),
    body=dict[str, Any],
)
async def create(context: ApiContext, call: Call) -> Answer:
    """Create a billable metric; the same one again is no error."""
    schema = schema_of(_wanted(call))
    is_new = await context.metrics.lookup(schema.code) is None
    with with_right_to_read():
        lacks_events = is_new and call.permissions.metrics is None and await with_events(context, schema)
    if lacks_events:
        # Lago would count them.
        raise InvalidRequestError(
            f"another metric already has events with the code {schema.code!r}, and this metric would lack "
            "them: to count only new events, create it with POST /v1/metrics and a `source`"
        )
    schema, _ = await created(context, call, schema)
    return Answer(200, {"billable_metric": document_of(schema)})


@ROUTES.add("GET", f"{_METRICS}/{{code}}", {200: None}, Permit(_USERS, nothing, metric_in_path))
async def get(context: ApiContext, call: Call) -> Answer:
    """Return a billable metric."""
    code = call.path["code"]
    schema = await context.client.metrics.get(code)
    return Answer(200, {"billable_metric": document_of(schema)})


@ROUTES.add("DELETE", f"{_METRICS}/{{code}}", {200: None}, Permit((Right.MANAGE,), metrics=metric_in_path))
async def delete(context: ApiContext, call: Call) -> Answer:
    """Delete a billable metric, and return it."""
    code = call.path["code"]
    schema = await context.client.metrics.get(code)
    await delete_metric(context, call)
    return Answer(200, {"billable_metric": document_of(schema)})
