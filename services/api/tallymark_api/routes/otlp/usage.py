"""Converts the points of an OTLP export into events and levels for the metrics whose source matches them."""

from __future__ import annotations

from collections import Counter
from decimal import Decimal
from typing import Any, Final, NamedTuple

from tallymark import AggType, EventSource, InvalidRequestError, MetricSchema
from tallymark_api.otlp import duplicates, model_calls
from tallymark_api.otlp.model_calls import SPAN_TOKENS, USAGE_PATHS, Children, Span
from tallymark_api.otlp.points import Form, Point, instruments_of, spans_of
from tallymark_api.otlp.warnings import Notes
from tallymark_api.requests.route import ApiContext, Call, Reading
from tallymark_api.routes.metering.events import Reader, SentEvents
from tallymark_api.routes.otlp.levels import Levels
from tallymark_documents import values
from tallymark_documents.problems import RefusedEvent
from tallymark_documents.usage import NewEvent
from tallymark_framing.turns import Turns
from tallymark_protocol.model import OTLP_PREFIX
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS

_AT_ONCE: Final = 500  # events that are read in one step
_MILLISECOND_NS: Final = 10**6
_CUMULATIVE: Final = (
    "its values are cumulative, and only deltas count: export with "
    "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=delta"
)
_UNNAMED: Final = "no metric's source has this type"
_NO_CALL: Final = "spans of agents and tools don't count, because they repeat the tokens of model calls"
_REPEATS_CHILDREN: Final = (
    "these spans don't count, because they repeat the usage of their children: if two instrumentations "
    "report the same calls, choose one with the source's `where` and $.otel.scope.name"
)
_NO_TOKENS: Final = (
    "these model calls report no tokens: they failed, or are streams, which need stream_options with "
    "include_usage"
)
_NO_INTERVAL: Final = (
    "these points count, but cover no time. An observable counter reports its whole value like this after "
    "each start of its process: let its callback subtract the value at the start, or report a gauge to a "
    "metric with the aggregation latest"
)
_NO_INSTANCE: Final = (
    "points that equal earlier points were treated as retries, but may come from another process: give each "
    "process its own service.instance.id, in Node.js with OTEL_NODE_RESOURCE_DETECTORS=all"
)


class Usage(NamedTuple):
    """What an export counts."""

    events: SentEvents
    levels: Levels
    notes: Notes
    children: Children
    warning: str  # for the answer
    anonymous: tuple[str, str] | None  # a type and its metric, whose points another process may have equalled


class _Counted(NamedTuple):
    """The points of a span for a metric."""

    schema: MetricSchema
    points: list[Point]
    subject: tuple[str, str]  # the metric and the account
    usage: int | Decimal  # only to tell whether the span repeats its children


class _NoAccountError(InvalidRequestError):
    """A point that lacks only its account."""


class UsageReader:
    """Reads one export."""

    def __init__(self, context: ApiContext, call: Call) -> None:
        self._context = context
        self._call = call
        self._reader = Reader(context, call, "")
        self._turns = Turns()
        self._counting: dict[str, tuple[list[MetricSchema], set[str]]] = {}
        self._given: list[tuple[int, NewEvent]] = []
        self._refused: list[RefusedEvent] = []
        self._place = 0  # of the current point, among those of `_given` and `_refused`
        self._levels = Levels()
        self._notes = Notes()
        self._children = Children()
        self._warning = ""
        self._anonymous: tuple[str, str] | None = None

    async def of_metrics(self, request: Any) -> Reading:
        """Read an `ExportMetricsServiceRequest`."""
        call, arrived_ns = self._call, self._context.now_ns()
        is_javascript = call.headers.get("User-Agent", "").startswith(duplicates.EXPORTER)
        seen: Counter[bytes] = Counter()
        for instrument in instruments_of(request):
            kind = OTLP_PREFIX + instrument.name
            schemas, wanted = await self._metrics_of(kind)
            if not schemas:
                self._notes.add(kind, None, _UNNAMED, len(instrument.data.data_points))
            accounts = {_source(schema).account for schema in schemas}
            for point in instrument.points(kind, wanted, accounts) if schemas else ():
                # Points are alike where a collector has dropped attributes, and each counts.
                seen[point.identity] += 1
                identifier = f"otlp {point.identity.hex()} {seen[point.identity]}"
                if (
                    point.identity
                    and not point.time_ns % _MILLISECOND_NS
                    and point.at(duplicates.INSTANCE) is None
                ):
                    self._anonymous = kind, schemas[0].code
                    if is_javascript and call.connection is not None:
                        twin = self._context.otlp.twins.number_of(point.identity, call.connection, arrived_ns)
                        identifier += f" twin {twin}" if twin else ""
                for schema in schemas:
                    if _is_chosen(point, schema):
                        self._count(kind, schema, [point], [identifier])
                await self._next_place()
            await self._turns.step()
        return await self._reading()

    async def of_spans(self, request: Any) -> Reading:
        """Read an `ExportTraceServiceRequest`."""
        schemas, wanted = await self._metrics_of(SPAN_TOKENS)
        wanted |= model_calls.ATTRIBUTES
        calls: dict[bytes, tuple[Span, list[_Counted]]] = {}
        for message, origin in spans_of(request):
            span = model_calls.span_of(message, origin, wanted)
            if span is not None and not schemas:
                self._notes.add(SPAN_TOKENS, None, _UNNAMED)
            elif span is not None and not span.whole.identity and span.points:
                await self._refuse_without_id(span, schemas)
            elif span is not None:
                counted = [
                    _counted(span, schema, points)
                    for schema in schemas
                    if (points := self._points_of(span, schema))
                ]
                for one in counted:
                    self._children.add(one.subject, span, one.usage)
                if counted:  # a span counts once
                    calls[span.whole.identity] = span, counted
            await self._turns.step()
        earlier = self._context.otlp.children
        for span, counted in calls.values():  # only now, because a child may come after its parent
            for schema, points, subject, usage in counted:
                if usage and self._children.total(subject, span, earlier) == usage:
                    self._notes.add(SPAN_TOKENS, schema.code, _REPEATS_CHILDREN)
                else:
                    self._count(
                        SPAN_TOKENS, schema, points, [f"otlp {one.identity.hex()} 0" for one in points]
                    )
            await self._next_place()
        return await self._reading()

    async def _refuse_without_id(self, span: Span, schemas: list[MetricSchema]) -> None:
        """Refuse a span whose repeats couldn't be recognised. Its parent then counts the usage."""
        if counting := [schema for schema in schemas if self._points_of(span, schema)]:
            for schema in counting:
                self._refuse(SPAN_TOKENS, schema, "its span has no id")
            await self._next_place()

    def _points_of(self, span: Span, schema: MetricSchema) -> list[Point]:
        """Return the points of a span that a metric counts."""
        source = _source(schema)
        if not span.points:
            if span.is_model_call(source) and _is_chosen(span.whole, schema):
                self._notes.add(SPAN_TOKENS, schema.code, _NO_TOKENS)
            return []
        points = [point for point in span.points_for(source) if _is_chosen(point, schema)]
        if points and not span.is_model_call(source):
            self._notes.add(SPAN_TOKENS, schema.code, _NO_CALL)
            return []
        if (
            points
            and source.value
            and source.value.startswith(USAGE_PATHS)
            and span.whole.at(source.value) is None
        ):
            # A call has only the kinds of tokens that it has used.
            self._notes.add(SPAN_TOKENS, schema.code, f"these spans have nothing at {source.value}")
            return []
        return points

    async def _metrics_of(self, kind: str) -> tuple[list[MetricSchema], set[str]]:
        """Return the metrics that count a type, and the attributes that they read."""
        if kind not in self._counting:
            schemas = await self._context.metrics.counting(kind, is_caught_up=True)
            sources = [_source(schema) for schema in schemas]
            paths = [[one.account, one.value or "", *one.dimensions.values(), *one.where] for one in sources]
            self._counting[kind] = schemas, {path.removeprefix("$.") for some in paths for path in some}
        return self._counting[kind]

    def _count(self, kind: str, schema: MetricSchema, points: list[Point], identifiers: list[str]) -> None:
        """Take the points of one measurement for a metric."""
        source = _source(schema)
        for point, identifier in zip(points, identifiers, strict=True):
            try:
                event = _event(point, schema, identifier)
                if event is not None and point.form is Form.READING and schema.aggregation.is_over_time:
                    self._levels.add(kind, schema, event, point)
                elif event is not None:
                    self._given.append((self._place, event))
                    if point.interval_ns is not None and point.interval_ns < _MILLISECOND_NS:
                        self._notes.add(kind, schema.code, _NO_INTERVAL)
                        self._warning = f"{kind:.200}: {_NO_INTERVAL}"
            except InvalidRequestError as error:
                self._refuse(kind, schema, error.message)
                if isinstance(error, _NoAccountError):
                    self._notes.add(kind, schema.code, error.message, usage=point.at(source.value or ""))

    def _refuse(self, kind: str, schema: MetricSchema, cause: str) -> None:
        self._refused.append(
            RefusedEvent(self._place, "invalid_argument", f"{kind:.200}: {cause}", schema.code)
        )

    async def _next_place(self) -> None:
        self._place += 1
        if self._place >= _AT_ONCE:
            await self._hand_over()
        await self._turns.step()

    async def _hand_over(self) -> None:
        await self._reader.add(self._given, self._refused)
        self._given, self._refused, self._place = [], [], 0

    async def _reading(self) -> Reading:
        await self._hand_over()
        codes = [schema.code for schemas, _ in self._counting.values() for schema in schemas]
        events, needs = self._reader.reading(codes)
        usage = Usage(events, self._levels, self._notes, self._children, self._warning, self._anonymous)
        return Reading(usage, [*needs, *self._levels.needs()])


def warning_of_repeats(usage: Usage) -> str:
    """Note that an export had repeats, and return its warning; "" if no other process can have sent them."""
    if usage.anonymous is None:
        return ""
    usage.notes.add(*usage.anonymous, _NO_INSTANCE)
    return f"{usage.anonymous[0]:.200}: {_NO_INSTANCE}"


def _source(schema: MetricSchema) -> EventSource:
    assert schema.source is not None, "the metric names the point's type"
    return schema.source


def _is_chosen(point: Point, schema: MetricSchema) -> bool:
    """Return whether a point has the attributes that a metric's source asks for."""
    where = _source(schema).where
    return not where or all(
        (found := point.at(path)) is not None and values.property_of(path, found) in texts
        for path, texts in where.items()
    )


def _counted(span: Span, schema: MetricSchema, points: list[Point]) -> _Counted:
    source = _source(schema)
    found = [point.at("$.value" if source.value == "$.count" else source.value or "") for point in points]
    usage = sum(one for one in found if type(one) is int or (type(one) is Decimal and one.is_finite()))
    return _Counted(schema, points, (schema.code, str(span.whole.at(source.account))), usage)


def _event(point: Point, schema: MetricSchema, identifier: str) -> NewEvent | None:
    """Return the event of a point for a metric; None if the point adds nothing.

    Raises InvalidRequestError.
    """
    source = _source(schema)
    if point.form is Form.CUMULATIVE:
        raise InvalidRequestError(_CUMULATIVE)
    if not source.account or source.value is None:
        raise InvalidRequestError(
            f"the source of {schema.code!r} needs `account` and `value`, such as $.customer.id and $.value"
        )
    account, value = point.at(source.account), point.at(source.value)
    if value is None or (isinstance(value, Decimal) and not value.is_finite()):
        raise InvalidRequestError(f"it has no number at {source.value}")
    if value == 0 and schema.agg_type is AggType.SUM:
        return None
    if type(account) not in {str, int}:
        raise _NoAccountError(
            f"it has no attribute {source.account.removeprefix('$.')} with a text or a whole number, which "
            "names the account"
        )
    if not 0 < point.time_ns < TIME_END_NS:
        raise InvalidRequestError("it has no time")
    properties = {
        key: found for key, path in source.dimensions.items() if (found := point.at(path)) is not None
    }
    return NewEvent(str(account), schema.code, value, rfc3339(point.time_ns), identifier, properties)
