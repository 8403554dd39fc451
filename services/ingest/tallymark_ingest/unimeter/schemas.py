"""Converts between metric schemas and Unimeter's encoding of metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_ingest.unimeter.layout import (
    COUNT,
    DIMENSION,
    DIMENSIONS_MAX,
    METRIC,
    NAME_BYTES,
    PERIOD,
    THRESHOLD,
    THRESHOLDS,
    UNSIGNED_MAX,
    VALUES_MAX,
    field_of,
    text_of,
)
from tallymark_protocol.arithmetic.aggregations import FIRST_AGGREGATIONS
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType

_PERIODS: Final = {0: PeriodType.FIXED_30_DAYS, 1: PeriodType.CALENDAR, 2: PeriodType.DAY}
_PERIOD_NUMBERS: Final = {kind: number for number, kind in _PERIODS.items()}
_WEEK: Final = 3


class Put(NamedTuple):
    """A metric that a client wants."""

    schema: MetricSchema
    has_period: bool  # older clients leave it out


def put_of(payload: bytes) -> Put:
    """Read the payload of a metric put.

    Raises:
        InvalidRequestError: the payload is too short, or asks for what no metric here can be.
    """
    start = METRIC.size
    if len(payload) < start:
        raise InvalidRequestError(f"a metric of {len(payload)} bytes is too short")
    code, aggregation, _, dimension_count, _ = METRIC.unpack_from(payload)
    if aggregation >= FIRST_AGGREGATIONS:
        raise InvalidRequestError(f"aggregation {aggregation} isn't known")
    dimensions = []
    for _ in range(dimension_count):
        key, value_count, values = _part(DIMENSION, payload, start)
        start += DIMENSION.size
        fields = [values[start : start + NAME_BYTES] for start in range(0, len(values), NAME_BYTES)]
        # Texts that were cut may have become equal.
        declared = dict.fromkeys(map(text_of, fields[:value_count]))
        dimensions.append(DimensionFilter(key=text_of(key), values=list(declared)))
    thresholds = []
    if start < len(payload):
        (threshold_count,) = _part(THRESHOLDS, payload, start)
        start += THRESHOLDS.size
        for _ in range(threshold_count):
            code_field, value, recurring = _part(THRESHOLD, payload, start)
            start += THRESHOLD.size
            thresholds.append(
                AlertThreshold(code=text_of(code_field), value=value, recurring=bool(recurring))
            )
    has_period = start < len(payload)
    kind, cycle_day = _part(PERIOD, payload, start) if has_period else (0, 0)
    if kind == _WEEK:
        raise InvalidRequestError("there are no billing periods of a week: use months, days or 30 days")
    if kind not in _PERIODS:
        raise InvalidRequestError(f"period type {kind} isn't known")
    schema = MetricSchema(
        code=text_of(code),
        agg_type=AggType(aggregation),
        filters=dimensions,
        thresholds=thresholds,
        period_type=_PERIODS[kind],
        billing_cycle_day=(cycle_day or 1) if kind == _PERIOD_NUMBERS[PeriodType.CALENDAR] else 1,
    )
    return Put(schema, has_period)


def _part(part: Struct, payload: bytes, start: int) -> tuple[Any, ...]:
    if start + part.size > len(payload):
        raise InvalidRequestError(f"a metric of {len(payload)} bytes is shorter than its declared length")
    return part.unpack_from(payload, start)


def merged(old: MetricSchema, put: Put) -> MetricSchema:
    """Return an existing metric with what a put adds: dimension values and thresholds.

    What Unimeter's clients don't know about a metric stays as it is, and so do values and thresholds that the
    put lacks.

    Raises:
        InvalidRequestError: the put asks for a change that no metric allows.
    """
    new = put.schema
    if new.agg_type is not old.agg_type:
        raise InvalidRequestError(
            f"metric {old.code} is a {old.agg_type.name} already, and can't become a {new.agg_type.name}"
        )
    period = old.period_type, old.billing_cycle_day
    if put.has_period and (new.period_type, new.billing_cycle_day) != period:
        raise InvalidRequestError(f"the billing period of metric {old.code} can't change")
    values = {dimension.key: dimension.values for dimension in new.filters}
    added = values.keys() - {dimension.key for dimension in old.filters}
    if added:
        raise InvalidRequestError(f"metric {old.code} can't get another dimension: {min(added)!r:.80}")
    filters = [
        # An empty list stands for all values.
        dimension
        if not dimension.values
        else DimensionFilter(
            key=dimension.key, values=_union(dimension.values, values.get(dimension.key, []))
        )
        for dimension in old.filters
    ]
    codes = {threshold.code: threshold for threshold in old.thresholds}
    for threshold in new.thresholds:
        if codes.setdefault(threshold.code, threshold) != threshold:
            raise InvalidRequestError(
                f"threshold {threshold.code!r:.80} of metric {old.code} can't change: add one under another "
                "code"
            )
    return msgspec.structs.replace(old, filters=filters, thresholds=list(codes.values()))


def _union(old: list[str], new: list[str]) -> list[str]:
    return list(dict.fromkeys([*old, *new]))


def list_of(schemas: Iterable[MetricSchema], *, counted: bool) -> bytes:
    """Return the answer to a metric list: bare records, or whole ones behind their number (`counted`)."""
    # Unimeter's clients know no other aggregations.
    schemas = [schema for schema in schemas if schema.agg_type < FIRST_AGGREGATIONS]
    if not counted:
        return b"".join(_head_of(schema) for schema in schemas)
    records = [_record_of(schema) for schema in schemas]
    return COUNT.pack(len(records)) + b"".join(records)


def _head_of(schema: MetricSchema, dimension_count: int = 0) -> bytes:
    return METRIC.pack(schema.code.encode(), schema.agg_type, 0, dimension_count, b"")


def _record_of(schema: MetricSchema) -> bytes:
    """Return a metric as a put has it, with as many dimensions and values as that holds."""
    dimensions = schema.filters[:DIMENSIONS_MAX]
    parts = [_head_of(schema, len(dimensions))]
    for dimension in dimensions:
        values = dimension.values[:VALUES_MAX]
        fields = b"".join(field_of(value, NAME_BYTES) for value in values)
        parts.append(DIMENSION.pack(field_of(dimension.key, NAME_BYTES), len(values), fields))
    parts.append(THRESHOLDS.pack(len(schema.thresholds)))
    for threshold in schema.thresholds:
        code = field_of(threshold.code, NAME_BYTES)
        parts.append(THRESHOLD.pack(code, min(threshold.value, UNSIGNED_MAX), threshold.recurring))
    # Years and lifetimes have no number.
    parts.append(PERIOD.pack(_PERIOD_NUMBERS.get(schema.period_type, 0), schema.billing_cycle_day))
    return b"".join(parts)
