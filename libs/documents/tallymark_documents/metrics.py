"""Converts between a metric's schema and its document, whose thresholds are in units."""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark import (
    AggType,
    AlertThreshold,
    DimensionFilter,
    EventSource,
    MetricSchema,
    PeriodType,
    UniqueType,
)
from tallymark_documents import values
from tallymark_documents.fields.conversion import convert
from tallymark_documents.usage import Metric, PeriodName, Threshold

_PERIODS: Final[dict[PeriodName, PeriodType]] = {
    "30-days": PeriodType.FIXED_30_DAYS,
    "calendar": PeriodType.CALENDAR,
    "day": PeriodType.DAY,
    "year": PeriodType.YEAR,
    "lifetime": PeriodType.LIFETIME,
}
_PERIOD_NAMES: Final = {kind: name for name, kind in _PERIODS.items()}


def schema_of(metric: Metric) -> MetricSchema:
    """Return a metric's document as a schema.

    Raises InvalidRequestError for thresholds that are no numbers.
    """
    places = None if metric.aggregation == "count" else metric.decimals
    return MetricSchema(
        code=metric.code,
        agg_type=AggType[metric.aggregation.upper()],
        filters=[DimensionFilter(key=item.key, values=item.values) for item in metric.dimensions],
        thresholds=[
            AlertThreshold(
                code=item.code,
                value=values.checked_number(item.value, places, "a threshold's value must be a number"),
                recurring=item.recurring,
                retired=item.retired is True,
            )
            for item in metric.thresholds
        ],
        period_type=_PERIODS[metric.period],
        billing_cycle_day=metric.billing_cycle_day,
        time_zone=metric.time_zone,
        unique_type=UniqueType[metric.unique_type.upper()],
        grace_seconds=metric.grace_seconds,
        description=metric.description,
        retain_raw_days=metric.retain_raw_days,
        decimals=metric.decimals,
        source=None
        if metric.source is None
        else EventSource(
            type=metric.source.type,
            value=metric.source.value,
            dimensions=metric.source.dimensions,
            account=metric.source.account or "",
            where=metric.source.where or {},
            metric=metric.source.metric,
        ),
        time_unit=None if metric.time_unit is msgspec.UNSET else metric.time_unit,
        ends_with_period=metric.ends_with_period is True,
        name=metric.name or "",
    )


def document_of(schema: MetricSchema) -> Metric:
    """Return a schema as a document."""
    return convert(
        Metric,
        schema,
        aggregation=schema.aggregation.name,
        unique_type=schema.unique_type.name.lower(),
        period=_PERIOD_NAMES[schema.period_type],
        thresholds=[
            convert(Threshold, one, value=values.shown(one.value, schema.places)) for one in schema.thresholds
        ],
    )
