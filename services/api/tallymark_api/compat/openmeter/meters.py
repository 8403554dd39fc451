"""`/api/v1/meters`: exposes metrics that count CloudEvents as OpenMeter meters.

Each meter setting in OpenMeter's manual either works as in OpenMeter, or is refused with advice on what to do
instead. Silently ignoring a setting would change totals. The only exception is `metadata`, which is
descriptive text and isn't stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

import msgspec

from tallymark import (
    AggType,
    DimensionFilter,
    EventSource,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    UniqueType,
)
from tallymark_api.compat.backfills import DECIMALS, fill, source_of, with_history
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics, nothing
from tallymark_api.routes.metering.metrics import created, delete_metric
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.permissions import Right
from tallymark_runtime.auth.delegation import with_right_to_read

_LONG_AGO: Final = "1970-01-01T00:00:00Z"  # nobody notes when a metric was made


def _name_of(kind: AggType) -> str:
    """Return OpenMeter's name of an aggregation; "" where OpenMeter has none."""
    match kind:
        case AggType.COUNT | AggType.SUM | AggType.MAX | AggType.MIN | AggType.LATEST:
            return kind.name
        case AggType.COUNT_UNIQUE:
            return "UNIQUE_COUNT"
        case AggType.AVERAGE:
            return "AVG"
        case AggType.TIME_SUM | AggType.TIME_AVERAGE:
            return ""


_AGGREGATIONS: Final = {_name_of(kind): kind for kind in AggType if _name_of(kind)}


class NewMeter(msgspec.Struct, frozen=True, rename="camel", kw_only=True, forbid_unknown_fields=True):
    """A meter to create."""

    slug: str
    event_type: str
    aggregation: str
    value_property: str | None = None
    group_by: dict[str, str] | None = None
    description: str | None = None
    name: str | None = None
    event_from: str | None = None
    metadata: dict[str, str] | None = None


class MeterChange(msgspec.Struct, frozen=True, rename="camel", kw_only=True, forbid_unknown_fields=True):
    """The fields of a meter that can be changed."""

    group_by: dict[str, str] | None = None
    description: str | None = None
    name: str | None = None
    metadata: dict[str, str] | None = None


class Meter(msgspec.Struct, frozen=True, rename="camel", kw_only=True):
    """A meter."""

    id: str
    slug: str
    name: str
    description: str
    aggregation: str
    event_type: str
    value_property: str | msgspec.UnsetType = msgspec.UNSET
    group_by: dict[str, str]
    created_at: str = _LONG_AGO
    updated_at: str = _LONG_AGO


def meter_of(schema: MetricSchema, counted: MetricSchema | None = None) -> Meter | None:
    """Return a metric as a meter; None if it counts no CloudEvents, or OpenMeter lacks its aggregation.

    Args:
        schema: the metric's.
        counted: that of the metric whose events it counts, if there is one.
    """
    source = source_of(schema, counted)
    if source is None or not source.type or not _name_of(schema.agg_type):
        return None
    return Meter(
        id=schema.code,
        slug=schema.code,
        name=schema.description or schema.code,
        description=schema.description,
        aggregation=_name_of(schema.agg_type),
        event_type=source.type,
        value_property=source.value or msgspec.UNSET,
        group_by=source.dimensions,
    )


def schema_of(meter: NewMeter) -> MetricSchema:
    """Return a meter as a metric.

    Raises:
        InvalidRequestError: there is no such meter here; the message says what to do instead.
    """
    kind = _AGGREGATIONS.get(meter.aggregation)
    if kind is None:
        raise InvalidRequestError(
            f"the aggregation {meter.aggregation!r:.40} is none of {', '.join(_AGGREGATIONS)}"
        )
    if meter.event_from is not None:
        raise InvalidRequestError(
            "a meter counts events of any time: leave eventFrom out, and ask for usage `from` that time on"
        )
    groups = meter.group_by or {}
    if "subject" in groups:
        raise InvalidRequestError("each meter is grouped by `subject` already: give this group another name")
    if any("*" in path for path in (meter.value_property or "", *groups.values())):
        raise InvalidRequestError(
            "a path must select a single value: write $ and keys of the event's data, such as "
            "$.usage.tokens, without *"
        )
    aggregation = aggregation_of(kind)
    return MetricSchema(
        code=meter.slug,
        agg_type=kind,
        filters=[DimensionFilter(key=key) for key in groups],
        period_type=PeriodType.CALENDAR,
        unique_type=UniqueType.STRING if aggregation.counts_distinct else UniqueType.UINT64,
        decimals=DECIMALS if aggregation.has_units else None,
        description=meter.description or meter.name or "",
        source=EventSource(
            type=meter.event_type,
            value=meter.value_property if aggregation.has_values else None,
            dimensions=groups,
        ),
    )


async def found_meter(context: ApiContext, code: str) -> tuple[MetricSchema, Meter]:
    """Return a meter with its metric. Raises NotFoundError."""
    schema = await context.client.metrics.get(code)
    counted = None
    if schema.source is not None and schema.source.metric:
        counted = await context.client.metrics.get(schema.source.metric)
    meter = meter_of(schema, counted)
    if meter is None:
        raise NotFoundError(f"the metric {code!r:.80} counts no CloudEvents: give it a `source`")
    return schema, meter


class _Listing(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """Which meters are listed. Without `pageSize` all are on the first page."""

    page: int = 1
    page_size: int | None = None
    order: Literal["ASC"] = "ASC"
    order_by: Literal["key"] = "key"
    include_deleted: Literal["false"] = "false"


_ONE: Final = "/api/v1/meters/{meter}"
_USERS: Final = (Right.READ, Right.MANAGE, Right.ADMIN)
_CHANGING: Final = Permit((Right.MANAGE,), metrics=lambda call: [call.path["meter"]])
ROUTES = Routes()


@ROUTES.add("GET", "/api/v1/meters", {200: None}, Permit(_USERS, nothing, covered_metrics), takes_query=True)
async def listed(context: ApiContext, call: Call) -> Answer:
    """Return the meters that the caller's key covers."""
    try:
        listing = msgspec.convert(dict(call.params), _Listing, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(
            "meters are always ordered by slug, and deleted meters aren't listed: leave the parameter out "
            f"({error!s:.200})"
        ) from None
    covered = call.permissions.metrics
    found = await context.client.metrics.list()
    meters = _meters([schema for schema in found if covered is None or schema.code in covered], found)
    size = max(1, len(meters) if listing.page_size is None else listing.page_size)
    first = (max(1, listing.page) - 1) * size
    return Answer(200, meters[first : first + size])


@ROUTES.add(
    "POST",
    "/api/v1/meters",
    {201: None},
    Permit((Right.MANAGE,), metrics=lambda call: [call.document.slug]),
    body=NewMeter,
    finishes=True,
)
async def create(context: ApiContext, call: Call) -> Answer:
    """Create a meter, which also counts earlier events; the same one again is no error."""
    schema = schema_of(call.document)
    wanted = meter_of(schema)
    if wanted is None:
        raise InvalidRequestError("a meter needs an eventType")
    try:
        known, meter = await found_meter(context, schema.code)
    except NotFoundError:
        if call.permissions.metrics is None:  # no other key can make a metric that counts a type
            with with_right_to_read():
                schema = await with_history(context, schema)
    else:
        if meter == wanted:
            await fill(context, known)
            return Answer(201, meter)
    schema, _ = await created(context, call, schema)
    await fill(context, schema)
    return Answer(201, wanted)


def _meters(schemas: list[MetricSchema], every: list[MetricSchema]) -> list[Meter]:
    by_code: Mapping[str, MetricSchema] = {schema.code: schema for schema in every}
    meters = [
        meter_of(schema, by_code.get(schema.source.metric)) for schema in schemas if schema.source is not None
    ]
    return [meter for meter in meters if meter is not None]


@ROUTES.add("GET", _ONE, {200: None}, Permit(_USERS, nothing, lambda call: [call.path["meter"]]))
async def get(context: ApiContext, call: Call) -> Answer:
    """Return a meter."""
    return Answer(200, (await found_meter(context, call.path["meter"]))[1])


@ROUTES.add("PUT", _ONE, {200: None}, _CHANGING, body=MeterChange)
async def change(context: ApiContext, call: Call) -> Answer:
    """Change a meter's description."""
    wanted: MeterChange = call.document
    code = call.path["meter"]
    _, meter = await found_meter(context, code)
    if wanted.group_by is not None and wanted.group_by != meter.group_by:
        raise InvalidRequestError("the groups of a meter can't be changed: create another meter")
    text = wanted.description or wanted.name

    def described(schema: MetricSchema) -> MetricSchema:
        return msgspec.structs.replace(schema, description=text or schema.description)

    await context.client.metrics.edit(code, described)
    return Answer(200, (await found_meter(context, code))[1])


@ROUTES.add("DELETE", _ONE, {204: None}, _CHANGING)
async def delete(context: ApiContext, call: Call) -> Answer:
    """Delete a meter."""
    return await delete_metric(context, msgspec.structs.replace(call, path={"code": call.path["meter"]}))
