"""Backfills a new meter, because OpenMeter's meters also count events from before their creation.

Tallymark stores only events that some metric counts, and only the fields which that metric needs. A new meter
of a known event type therefore counts all events of an existing metric, or its creation is refused: with only
some of the events its totals would be wrong but look right.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

import msgspec

from tallymark import EventSource, InvalidRequestError, MetricSchema, Period
from tallymark.reading.kept_time import unless_deleted
from tallymark_api.requests.route import ApiContext
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.limits import SOURCE_METRICS_MAX
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.auth.delegation import with_right_to_read

_SETTLED_NS: Final = 10 * 10**9  # the events of the last seconds are still coming in


def source_of(schema: MetricSchema, counted: MetricSchema | None) -> EventSource | None:
    """Return the CloudEvents that a metric counts; None for a metric that counts none.

    Args:
        schema: the metric's.
        counted: that of the metric whose events it counts, if there is one.
    """
    source = schema.source
    if source is None or not source.metric:
        return source
    if counted is None or counted.source is None or not counted.source.type:
        return None
    paths = counted.source.dimensions
    return EventSource(
        type=counted.source.type,
        value=counted.source.value if schema.aggregation.has_values else None,
        dimensions={item.key: paths[item.key] for item in schema.filters if item.key in paths},
    )


async def with_history(context: ApiContext, schema: MetricSchema) -> MetricSchema:
    """Return the schema with which a new metric also counts its type's earlier events, once `fill` has run.

    Raises:
        InvalidRequestError: there are such events, without what the metric needs of them.
    """
    same_type = await with_events(context, schema)
    if not same_type:
        return schema
    months = await _months(context, same_type)
    whole = [
        other
        for other in same_type
        if _has_all(other, schema) and all(_are_equal(months[other.code], found) for found in months.values())
    ]
    for other in whole:
        if len(context.metrics.counting_events_of(other.code)) >= SOURCE_METRICS_MAX:
            continue
        loads = await context.client.loads.list(other.code)
        if all(load.state is not LoadState.APPLIED for load in loads):
            return msgspec.structs.replace(
                schema,
                source=EventSource(metric=other.code),
                decimals=other.decimals if schema.aggregation.has_values else None,
            )
    cause = (
        "some of them came in a load, or too many meters count them"
        if whole
        else "some of them lack fields that it needs"
    )
    raise _refused(schema, f"and it can't: {cause}")


async def with_events(context: ApiContext, schema: MetricSchema) -> list[MetricSchema]:
    """Return the metrics that count the same type as a new one; none if they have no events yet."""
    wanted = schema.source
    assert wanted is not None, "a meter has a type"
    same_type = [
        other
        for other in await context.client.metrics.list()
        if other.source is not None and other.source.type == wanted.type
    ]

    async def has_events(code: str) -> bool:
        read = context.client.breakdown(None, code, ALL_TIME, group_by=())
        if (rows := await unless_deleted(read)) is None:
            raise _refused(schema, "and retention has deleted some of them")
        return any(row.value.count for row in rows)

    return same_type if any([await has_events(other.code) for other in same_type]) else []


_Months = list[Counter[int]]  # how many events a metric has by the start of their month, counted twice


async def _months(context: ApiContext, schemas: list[MetricSchema]) -> dict[str, _Months]:
    """Return how many events each metric has in each month.

    They are counted twice, as events go on coming in.
    """
    period = Period(0, context.now_ns() - _SETTLED_NS)

    async def count(code: str) -> Counter[int]:
        rows = await context.client.breakdown(None, code, period, group_by=(), unit="month", time_zone="UTC")
        return Counter({row.period.start_ns: row.value.count for row in rows if row.period is not None})

    codes = [schema.code for schema in schemas]
    both = [await asyncio.gather(*map(count, codes)) for _ in range(2)]
    return {code: [found[index] for found in both] for index, code in enumerate(codes)}


def _are_equal(one: _Months, other: _Months) -> bool:
    """Return whether two metrics can have had as many events in each month at one moment.

    If so, neither of them has begun later than the other, or has refused events that the other one has.
    """
    return all(
        one[0][month] <= other[1][month] and other[0][month] <= one[1][month] for month in one[1] | other[1]
    )


def _has_all(other: MetricSchema, schema: MetricSchema) -> bool:
    """Return whether a metric's events have all that a new metric needs of them."""
    has, needs = other.source, schema.source
    assert has is not None, "it has the new metric's type"
    assert needs is not None, "a meter has a type"
    if other.aggregation.counts_distinct or schema.aggregation.counts_distinct:
        return False
    if schema.aggregation.has_units and (has.value != needs.value or not other.aggregation.has_units):
        return False
    return needs.dimensions.items() <= has.dimensions.items()


async def fill(context: ApiContext, schema: MetricSchema) -> None:
    """Have a metric count the earlier events of its source, if it doesn't yet.

    A repeated call goes on where one has failed.

    Raises:
        InvalidRequestError: raw events were dropped. The metric is deleted again.
    """
    if schema.source is None or not schema.source.metric:
        return
    loads = await context.client.loads.list(schema.code)
    if any(load.state is not LoadState.STAGED for load in loads):
        return  # somebody may have taken them back since
    try:
        with with_right_to_read():
            await context.client.backfill(schema.code)
    except InvalidRequestError as error:
        await context.client.metrics.delete(schema.code)
        raise _refused(schema, f"and it can't: {error.message}") from error


def _refused(schema: MetricSchema, cause: str) -> InvalidRequestError:
    return InvalidRequestError(
        f"{schema.code!r} would have to count earlier events of its type, {cause}. To count only new events, "
        "create it with POST /v1/metrics and a `source`"
    )


DECIMALS: Final = 9  # of a new meter's values, which OpenMeter has as floats
