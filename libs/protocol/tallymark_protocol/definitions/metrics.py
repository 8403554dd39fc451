"""Validation and encoding of metric schemas.

`validate` checks a schema, and `check_update` checks a change to a schema. A valid schema becomes a
`MetricRecord`, which adds the metric's identity, its version and its time zone's transitions, so a reader
needs no time zone database or other lookup. The coordinator stores these records, the log carries them, and
replicas use only these records to fold events.

Schemas and records are always transmitted in the encoding defined here, never as plain structs: a threshold's
value can need 128 bits and MessagePack integers have 64, so the value is encoded as 16 bytes, signed,
little-endian. Equal schemas have equal encodings, so the bytes can be compared and hashed directly. The order
of dimensions, dimension values and thresholds is part of a schema, because totals refer to positions in those
lists.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterable

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.display_names import check_display_name
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, RemoteProtocolError
from tallymark_protocol.model import (
    OTLP_PREFIX,
    TIME_UNITS,
    AggType,
    AlertThreshold,
    DimensionFilter,
    EventSource,
    MetricSchema,
    PeriodType,
    TimeUnit,
    UniqueType,
)
from tallymark_protocol.periods.boundaries import BILLING_CYCLE_DAY_MAX
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable, transitions

_ANOTHER_METRIC = "For values with more decimals create another metric, and load or send the usage there"
_PATH = re.compile(r"\$(?:\.[^.\[\]\s]{1,128}){1,8}")
_CODE = re.compile(limits.METRIC_CODE_PATTERN, re.ASCII)


class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Events that count for a metric although they are another, hidden metric's: a load, or voided events."""

    uid: int  # of the hidden metric
    name: str  # of the load; "" for voided events
    subtracts: bool = False
    # Only in a log: the ranges of event time in which the part counts, as start, end, start, end. A period
    # keeps the parts that counted when it was sealed.
    spans: list[int] = []
    # Only in a log whose accounts have billing days, and seal their months at other times: when the part
    # began to count, ended, began again, and so on. Each is the time by which periods were sealed then, or ~
    # a bound of `spans`. Empty: `spans` holds for all accounts.
    switches: list[int] = []


class MetricRecord(msgspec.Struct, frozen=True):
    """A metric as the coordinator stores it and the log carries it."""

    # the create revision of the metric's key: a code that is deleted and created again is another metric
    uid: int
    version: int  # starts at 1 and rises by 1 with every change
    schema: MetricSchema
    zone: ZoneTable
    deleted: bool = False
    # Only in a log, in a record that brings new clock changes to the partition: the first instant (ns) that
    # no earlier event of the partition can have as its time. Days and periods that begin later follow `zone`.
    zone_from_ns: int | None = None
    parts: list[Part] = []  # by uid, those that count


# ---------------------------------------------------------------- rules


def validate(schema: MetricSchema, *, check_zone: bool = True) -> None:
    """Check all rules for schemas.

    Args:
        schema: the schema as the caller built it; its fields may hold anything.
        check_zone: also look up the time zone. The SDK leaves that to the server, which has the data.

    Raises:
        InvalidRequestError: the schema breaks a rule; the message names the field.
    """
    _check_types(schema)
    _check_values(schema, check_zone=check_zone)


def _check_values(schema: MetricSchema, *, check_zone: bool) -> None:
    """Check the rules for a schema whose fields have the right types."""
    check_metric_code(schema.code)
    check_display_name(schema.name, f"the metric {schema.code!r}")
    _check_text(schema.description, "description", limits.DESCRIPTION_BYTES_MAX, empty=True)
    _check_text(schema.time_zone, "time_zone", limits.TIME_ZONE_BYTES_MAX)
    _check_dimensions(schema.filters)
    _check_thresholds(schema.thresholds)
    if not 1 <= schema.billing_cycle_day <= BILLING_CYCLE_DAY_MAX:
        raise _invalid(
            f"billing_cycle_day must be 1 to {BILLING_CYCLE_DAY_MAX}, not {schema.billing_cycle_day}"
        )
    if schema.billing_cycle_day != 1 and schema.period_type is not PeriodType.CALENDAR:
        raise _invalid(f"billing_cycle_day is for period_type CALENDAR, not {schema.period_type.name}")
    if schema.unique_type is not UniqueType.UINT64 and not schema.aggregation.counts_distinct:
        raise _invalid(f"unique_type is for agg_type COUNT_UNIQUE, not {schema.agg_type.name}")
    _check_over_time(schema)
    if schema.grace_seconds is not None:
        if schema.period_type is PeriodType.LIFETIME:
            raise _invalid("grace_seconds can't be set with period_type LIFETIME, which never ends")
        if not 0 <= schema.grace_seconds <= limits.GRACE_SECONDS_MAX:
            raise _invalid(
                f"grace_seconds must be 0 to {limits.GRACE_SECONDS_MAX}, not {schema.grace_seconds}"
            )
    if schema.retain_raw_days is not None and not 1 <= schema.retain_raw_days <= limits.RETAIN_RAW_DAYS_MAX:
        raise _invalid(
            f"retain_raw_days must be 1 to {limits.RETAIN_RAW_DAYS_MAX}, or None, not "
            f"{schema.retain_raw_days}"
        )
    if schema.decimals is not None:
        if schema.aggregation.counts_distinct:
            raise _invalid("decimals can't be set with agg_type COUNT_UNIQUE, whose values are ids")
        if not 0 <= schema.decimals <= limits.DECIMALS_MAX:
            raise _invalid(f"decimals must be 0 to {limits.DECIMALS_MAX}, or None, not {schema.decimals}")
    if schema.source is not None:
        _check_source(schema.source, schema)
    size = len(canonical(schema))
    if size > limits.SCHEMA_BYTES_MAX:
        raise _invalid(f"the schema has {size} bytes encoded, more than {limits.SCHEMA_BYTES_MAX}")
    if check_zone:
        transitions(schema.time_zone)


def _check_over_time(schema: MetricSchema) -> None:
    if schema.agg_type is AggType.TIME_SUM and schema.time_unit is None:
        raise _invalid(f"a TIME_SUM needs a time_unit: one of {', '.join(TIME_UNITS)}")
    if schema.agg_type is not AggType.TIME_SUM and schema.time_unit is not None:
        raise _invalid(f"time_unit is for agg_type TIME_SUM, not {schema.agg_type.name}")
    if schema.ends_with_period and not schema.aggregation.is_over_time:
        raise _invalid(
            f"ends_with_period is for agg_type TIME_SUM and TIME_AVERAGE, not {schema.agg_type.name}"
        )
    if schema.period_type is PeriodType.LIFETIME and schema.agg_type is AggType.TIME_AVERAGE:
        raise _invalid("a TIME_AVERAGE needs billing periods with a start: period_type LIFETIME has none")
    if schema.period_type is PeriodType.LIFETIME and schema.ends_with_period:
        raise _invalid("ends_with_period can't be set with period_type LIFETIME, which never ends")


def _check_source(source: EventSource, schema: MetricSchema) -> None:
    if source == EventSource():
        return  # no events but the metric's own: an update takes the source away
    if source.metric:
        check_metric_code(source.metric)
        if source.metric == schema.code:
            raise _invalid("a metric can't be its own source: name another metric")
        if source.type or source.value is not None or source.dimensions or source.account or source.where:
            raise _invalid(
                "a source that names a metric can't have a type, value or dimensions: the events are counted "
                "unchanged"
            )
        return
    _check_text(source.type, "the type of a source", limits.SOURCE_TYPE_BYTES_MAX)
    if source.value is None and schema.aggregation.has_values:
        raise _invalid(f"a source needs the path of the value, as agg_type is {schema.agg_type.name}")
    if source.account and not source.type.startswith(OTLP_PREFIX):
        raise _invalid(
            f"a CloudEvent's account is its subject: only a type that begins with {OTLP_PREFIX} can have an "
            "account path"
        )
    if source.account and not schema.aggregation.has_values:
        raise _invalid(
            "an OpenTelemetry data point represents many events: use the sum aggregation to count its value"
        )
    if source.where and not source.account:
        raise _invalid("only an OpenTelemetry source with an account path can have `where`")
    if len(source.where) > limits.DIMENSIONS_MAX:
        raise _invalid(f"a source's `where` has at most {limits.DIMENSIONS_MAX} paths")
    for path, texts in source.where.items():
        if not 0 < len(texts) <= limits.SOURCE_WHERE_VALUES_MAX:
            raise _invalid(f"`where` needs 1 to {limits.SOURCE_WHERE_VALUES_MAX} values for {path!r:.80}")
        for text in texts:
            _check_text(text, "a value of a source's `where`", limits.PROPERTY_VALUE_BYTES_MAX)
    if len(source.dimensions) > limits.SOURCE_DIMENSIONS_MAX:
        raise _invalid(f"a source has at most {limits.SOURCE_DIMENSIONS_MAX} dimensions")
    for key, path in (
        ("value", source.value or "$.x"),
        ("account", source.account or "$.x"),
        *source.dimensions.items(),
        *(("where", path) for path in source.where),
    ):
        _check_text(key, "a source's dimension", limits.PROPERTY_KEY_BYTES_MAX)
        if not _PATH.fullmatch(path):
            raise _invalid(
                f"{path!r:.80} is not a valid path: write $ and keys of the event's data, such as "
                "$.usage.tokens"
            )


def check_metric_code(code: str) -> None:
    """Check a metric code.

    Raises:
        InvalidRequestError: the code isn't 1 to 64 of the allowed characters.
    """
    if not isinstance(code, str) or not _CODE.fullmatch(code):
        raise _invalid(f"code {code!r:.100} must be 1 to 64 characters of a-z A-Z 0-9 _ . : -")


def check_update(old: MetricSchema, new: MetricSchema) -> None:
    """Check a change of a metric's schema.

    Thresholds may be added or retired, dimension values added, and a grace time set once.

    Additions go to the end, because totals refer to positions. The name, the description and
    `retain_raw_days` are free to change, because no total depends on them. `new` must have passed `validate`.

    Raises:
        InvalidRequestError: the change isn't allowed; the message names the field.
    """
    for field in (
        "code",
        "agg_type",
        "period_type",
        "billing_cycle_day",
        "time_zone",
        "unique_type",
        "time_unit",
        "ends_with_period",
    ):
        if getattr(old, field) != getattr(new, field):
            raise _invalid(f"{field} of a metric can't change: {_shown(old, field)} to {_shown(new, field)}")
    if old.grace_seconds not in {None, new.grace_seconds}:
        raise _invalid(
            f"grace_seconds can be set once: it is already {old.grace_seconds}, and sealed periods depend on "
            "it"
        )
    if old.decimals not in {None, new.decimals}:
        raise _invalid(
            f"decimals can be set once: it is already {old.decimals}, and stored values depend on it. "
            f"{_ANOTHER_METRIC}"
        )
    if old.scaled not in {None, new.decimals} and new.decimals is not None and old.decimals is None:
        stored = f"have {old.scaled} decimals already" if old.scaled else "are whole units"
        raise _invalid(
            f"with {new.decimals} decimals, stored values would mean something else: they {stored}. "
            f"{_ANOTHER_METRIC}"
        )
    if [dimension.key for dimension in old.filters] != [dimension.key for dimension in new.filters]:
        raise _invalid("the dimensions of a metric can't change, nor their order")
    for before, after in zip(old.filters, new.filters, strict=True):
        _check_dimension_update(before.key, list(before.values), list(after.values))
    check_thresholds_update(old.thresholds, new.thresholds)


def check_thresholds_update(old: list[AlertThreshold], new: list[AlertThreshold]) -> None:
    """Check that a metric's thresholds keep their positions and their terms, but for retiring.

    Raises InvalidRequestError.
    """
    by_code = {threshold.code: threshold for threshold in new}
    for threshold in old:
        if threshold.code not in by_code:
            raise _invalid(f"threshold {threshold.code!r} can't be removed: retire it")
        if by_code[threshold.code] not in {threshold, msgspec.structs.replace(threshold, retired=True)}:
            raise _invalid(f"threshold {threshold.code!r} can't change: add one under another code")
    if [threshold.code for threshold in new[: len(old)]] != [threshold.code for threshold in old]:
        raise _invalid("thresholds keep their order: add new ones at the end")


def _check_dimension_update(key: str, before: list[str], after: list[str]) -> None:
    if before == after:
        return
    name = f"dimension {key!r}"
    if not before:
        raise _invalid(f"{name} takes any value: it can't be narrowed to a list")
    if not after:
        raise _invalid(f"{name} has declared values: it can't be opened to any value")
    kept = set(after)
    for value in before:
        if value not in kept:
            raise _invalid(f"{name}: value {value!r:.100} can't be removed")
    if after[: len(before)] != before:
        raise _invalid(f"{name}: values keep their order: add new ones at the end")


def _check_types(schema: MetricSchema) -> None:
    if not isinstance(schema, MetricSchema):
        raise _invalid(f"a metric's schema must be a MetricSchema, not {type(schema).__name__}")
    # Structs accept any field values. Converting the contents strictly finds wrong types and says where they
    # are, but lets a dict pass for a struct, and a number for an enum's member.
    for field, kind in (("agg_type", AggType), ("period_type", PeriodType), ("unique_type", UniqueType)):
        value = getattr(schema, field)
        if not isinstance(value, kind):
            raise _invalid(f"{field} must be one of {kind.__name__}, not {value!r:.40}")
    if schema.time_unit not in (None, *TIME_UNITS):
        raise _invalid(f"time_unit must be one of {', '.join(TIME_UNITS)}, not {schema.time_unit!r:.40}")
    for field, item in (("filters", DimensionFilter), ("thresholds", AlertThreshold)):
        entries = getattr(schema, field)
        for entry in entries if isinstance(entries, list) else ():
            if not isinstance(entry, item):
                raise _invalid(f"{field} holds {item.__name__}, not {type(entry).__name__}")
    try:
        msgspec.convert(msgspec.to_builtins(schema), MetricSchema)
    except (msgspec.ValidationError, TypeError, ValueError, OverflowError) as error:
        raise _invalid(f"the schema has a field of the wrong type: {error!s:.300}") from None


def _check_text(text: str, name: str, bytes_max: int, *, empty: bool = False) -> None:
    if not text and not empty:
        raise _invalid(f"{name} must not be empty")
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise _invalid(f"{name} {text!r:.100} has a lone surrogate, which UTF-8 can't encode") from None
    if size > bytes_max:
        raise _invalid(f"{name} {text!r:.100} has {size} bytes, more than {bytes_max}")


def _check_unique(items: Iterable[str], name: str) -> None:
    seen: set[str] = set()
    for item in items:
        if item in seen:
            raise _invalid(f"{name} {item!r:.100} is given twice")
        seen.add(item)


def _check_dimensions(dimensions: list[DimensionFilter]) -> None:
    if len(dimensions) > limits.DIMENSIONS_MAX:
        raise _invalid(f"filters has {len(dimensions)} dimensions, more than {limits.DIMENSIONS_MAX}")
    for index, dimension in enumerate(dimensions):
        name = f"filters[{index}]"
        _check_text(dimension.key, f"{name}.key", limits.PROPERTY_KEY_BYTES_MAX)
        if len(dimension.values) > limits.DIMENSION_VALUES_MAX:
            raise _invalid(
                f"{name} has {len(dimension.values)} values, more than {limits.DIMENSION_VALUES_MAX}"
            )
        for value in dimension.values:
            # The empty string is a valid value, and differs from a missing property.
            _check_text(value, f"{name} value", limits.PROPERTY_VALUE_BYTES_MAX, empty=True)
        _check_unique(dimension.values, f"{name} value")
    _check_unique((dimension.key for dimension in dimensions), "filters: the key")


def _check_thresholds(thresholds: list[AlertThreshold]) -> None:
    active = sum(not threshold.retired for threshold in thresholds)
    if active > limits.THRESHOLDS_MAX:
        raise _invalid(f"thresholds has {active} entries, more than {limits.THRESHOLDS_MAX}: retire some")
    if len(thresholds) > limits.THRESHOLD_POSITIONS_MAX:
        raise _invalid(
            f"thresholds has {len(thresholds)} entries with the retired ones, more than "
            f"{limits.THRESHOLD_POSITIONS_MAX}"
        )
    for index, threshold in enumerate(thresholds):
        name = f"thresholds[{index}]"
        _check_text(threshold.code, f"{name}.code", limits.THRESHOLD_CODE_BYTES_MAX)
        if not 1 <= threshold.value <= limits.THRESHOLD_VALUE_MAX:
            raise _invalid(f"{name} ({threshold.code!r}): its value must be from 1 to 2^63-1")
    _check_unique((threshold.code for threshold in thresholds), "thresholds: the code")


def _shown(schema: MetricSchema, field: str) -> str:
    value = getattr(schema, field)
    return value.name if isinstance(value, AggType | PeriodType | UniqueType) else str(value)


def _invalid(message: str) -> InvalidRequestError:
    return InvalidRequestError(message, code=ErrorCode.INVALID_SCHEMA)


# ---------------------------------------------------------------- records


def make_record(uid: int, schema: MetricSchema) -> MetricRecord:
    """Make the first version of a metric: validate its schema and look its zone up.

    Raises:
        InvalidRequestError: the schema breaks a rule.
    """
    assert uid >= 0, "a uid is a create revision"
    validate(schema, check_zone=False)
    return MetricRecord(uid=uid, version=1, schema=schema, zone=transitions(schema.time_zone))


def update_zone(record: MetricRecord, zone: ZoneTable) -> MetricRecord:
    """Make the next version of a metric with other clock changes of its time zone."""
    assert zone.name == record.schema.time_zone, "a metric keeps its time zone"
    return msgspec.structs.replace(record, version=record.version + 1, zone=zone)


def update_record(record: MetricRecord, schema: MetricSchema) -> MetricRecord:
    """Make the next version of a metric with a changed schema; its zone's transitions stay.

    Raises:
        InvalidRequestError: the schema breaks a rule, or the change isn't allowed.
    """
    validate(schema, check_zone=False)
    check_update(record.schema, schema)
    return msgspec.structs.replace(record, version=record.version + 1, schema=schema, zone_from_ns=None)


# ---------------------------------------------------------------- bytes

# Structs are MessagePack maps with keys in the order of declaration. A field that a later version adds must
# be left out of the bytes while it has its default (msgspec.UNSET does that), or every schema would compare
# as changed. Unknown fields are refused, because they say something about counting that this version can't
# do.


class _WireThreshold(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    code: str
    value: bytes  # 16 bytes, two's complement, least significant first
    recurring: bool
    retired: bool = False


class _WireDimension(msgspec.Struct, forbid_unknown_fields=True):
    key: str
    values: list[str]


class _WireSchema(msgspec.Struct, forbid_unknown_fields=True):
    code: str
    agg_type: AggType
    filters: list[_WireDimension]
    thresholds: list[_WireThreshold]
    period_type: PeriodType
    billing_cycle_day: int
    time_zone: str
    unique_type: UniqueType
    grace_seconds: int | None
    description: str
    retain_raw_days: int | msgspec.UnsetType = msgspec.UNSET
    time_unit: TimeUnit | msgspec.UnsetType = msgspec.UNSET
    ends_with_period: bool | msgspec.UnsetType = msgspec.UNSET
    name: str | msgspec.UnsetType = msgspec.UNSET


class _WireRecord(msgspec.Struct, forbid_unknown_fields=True):
    uid: int
    version: int
    deleted: bool
    schema: _WireSchema
    zone: ZoneTable
    zone_from_ns: int | msgspec.UnsetType = msgspec.UNSET
    parts: list[Part] | msgspec.UnsetType = msgspec.UNSET


_encoder = msgspec.msgpack.Encoder()
_record_decoder = msgspec.msgpack.Decoder(_WireRecord)

_VALUE_BYTES = 16


def canonical(schema: MetricSchema) -> bytes:
    """Return the bytes of a valid schema as logs have it. They are equal only for equal schemas.

    `decimals` and `source` are no part of it: no total depends on them, and the coordinator keeps them beside
    the record.
    """
    return _encoder.encode(_to_wire(schema))


def encode_record(record: MetricRecord) -> bytes:
    """Return the bytes of a record."""
    wire = _WireRecord(
        uid=record.uid,
        version=record.version,
        deleted=record.deleted,
        schema=_to_wire(record.schema),
        zone=record.zone,
        zone_from_ns=msgspec.UNSET if record.zone_from_ns is None else record.zone_from_ns,
        parts=record.parts or msgspec.UNSET,
    )
    return _encoder.encode(wire)


def decode_record(data: bytes, *, uid_min: int = 0) -> MetricRecord:
    """Return the record that bytes hold, complete and consistent.

    `uid_min` is below 0 if the uid in the bytes is only a part of the final one.

    Raises:
        RemoteProtocolError: the bytes aren't those of a valid record.
    """
    try:
        wire = _record_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"not a metric record: {error!s:.200}") from error
    if wire.uid < uid_min or wire.version < 1:
        raise RemoteProtocolError(f"a metric record can't have uid {wire.uid} and version {wire.version}")
    problem = wire.zone.problem()
    if problem:
        raise RemoteProtocolError(f"not a metric record: {problem}")
    schema = _from_wire(wire.schema)
    if wire.zone.name != schema.time_zone:
        raise RemoteProtocolError(
            f"a metric of zone {schema.time_zone!r} carries the zone {wire.zone.name!r}"
        )
    zone_from_ns = None if wire.zone_from_ns is msgspec.UNSET else wire.zone_from_ns
    if zone_from_ns is not None and not 0 < zone_from_ns <= TIME_END_NS:
        raise RemoteProtocolError(f"a metric's time zone transitions can't start at {zone_from_ns} ns")
    parts = [] if wire.parts is msgspec.UNSET else wire.parts
    _check_parts(parts)
    return MetricRecord(
        uid=wire.uid,
        version=wire.version,
        schema=schema,
        zone=wire.zone,
        deleted=wire.deleted,
        zone_from_ns=zone_from_ns,
        parts=parts,
    )


@functools.lru_cache(maxsize=256)
def shared_record(data: bytes, uid_min: int = 0) -> MetricRecord:
    """Return the result of `decode_record`. All partitions and catalogs share it, so don't change it."""
    return decode_record(data, uid_min=uid_min)


def _check_parts(parts: list[Part]) -> None:
    """Check that parts are in the order of their uids, and the ranges of each in that of time.

    Raises RemoteProtocolError.
    """
    if len(parts) > limits.PARTS_KNOWN_MAX or any(
        before.uid >= part.uid for before, part in itertools.pairwise(parts)
    ):
        raise RemoteProtocolError("a metric has too many parts, or they are out of order")
    for part in parts:
        spans = part.spans
        is_rising = all(before < after for before, after in itertools.pairwise(spans))
        if len(spans) % 2 or not is_rising or (spans and not 0 <= spans[0] < spans[-1] <= TIME_END_NS):
            raise RemoteProtocolError(
                f"the part {part.uid} of a metric has invalid time ranges: {spans!s:.100}"
            )


def _to_wire(schema: MetricSchema) -> _WireSchema:
    return _WireSchema(
        code=schema.code,
        agg_type=schema.agg_type,
        filters=[_WireDimension(key=item.key, values=list(item.values)) for item in schema.filters],
        thresholds=[
            _WireThreshold(
                code=item.code,
                value=item.value.to_bytes(_VALUE_BYTES, "little", signed=True),
                recurring=item.recurring,
                retired=item.retired,
            )
            for item in schema.thresholds
        ],
        period_type=schema.period_type,
        billing_cycle_day=schema.billing_cycle_day,
        time_zone=schema.time_zone,
        unique_type=schema.unique_type,
        grace_seconds=schema.grace_seconds,
        description=schema.description,
        retain_raw_days=msgspec.UNSET if schema.retain_raw_days is None else schema.retain_raw_days,
        time_unit=schema.time_unit or msgspec.UNSET,
        ends_with_period=schema.ends_with_period or msgspec.UNSET,
        name=schema.name or msgspec.UNSET,
    )


def _from_wire(wire: _WireSchema) -> MetricSchema:
    if any(len(item.value) != _VALUE_BYTES for item in wire.thresholds):
        raise RemoteProtocolError(f"a threshold's value has {_VALUE_BYTES} bytes")
    schema = MetricSchema(
        code=wire.code,
        agg_type=wire.agg_type,
        filters=[DimensionFilter(key=item.key, values=item.values) for item in wire.filters],
        thresholds=[
            AlertThreshold(
                code=item.code,
                value=int.from_bytes(item.value, "little", signed=True),
                recurring=item.recurring,
                retired=item.retired,
            )
            for item in wire.thresholds
        ],
        period_type=wire.period_type,
        billing_cycle_day=wire.billing_cycle_day,
        time_zone=wire.time_zone,
        unique_type=wire.unique_type,
        grace_seconds=wire.grace_seconds,
        description=wire.description,
        retain_raw_days=None if wire.retain_raw_days is msgspec.UNSET else wire.retain_raw_days,
        time_unit=None if wire.time_unit is msgspec.UNSET else wire.time_unit,
        ends_with_period=wire.ends_with_period is True,
        name=wire.name or "",
    )
    try:
        _check_values(schema, check_zone=False)  # the decoder has checked the types
    except InvalidRequestError as error:
        raise RemoteProtocolError(f"not a valid metric schema: {error.message}") from error
    return schema
