"""The points in an export of metrics or of spans. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any, Final, NamedTuple

from tallymark_protocol.model import OTLP_PREFIX

SPAN_TOKENS: Final = f"{OTLP_PREFIX}spans:gen_ai.usage"  # the type of the tokens that spans report
# By type of token, its attributes: that of the semantic conventions, and that of their earlier versions.
_TOKENS: Final = {
    "input": ("gen_ai.usage.input_tokens", "gen_ai.usage.prompt_tokens"),
    "output": ("gen_ai.usage.output_tokens", "gen_ai.usage.completion_tokens"),
}
_DELTA: Final = 1
_NO_VALUE: Final = 1  # a flag of a point
_CUMULATIVE: Final = "its values are cumulative, and only deltas count: export with OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=delta"


class Point(NamedTuple):
    """A measurement."""

    type: str  # as a metric's source names it
    # The attributes of its resource, its scope and its own; `value`, and of a histogram `count`.
    fields: dict[str, Any]
    time_ns: int
    identity: bytes  # the same in each repeat of an export
    fault: str = ""  # why the point can't count


def of_metrics(request: Any) -> Iterator[Point]:
    """Iterate over the points of an `ExportMetricsServiceRequest`."""
    for of_resource in request.resource_metrics:
        for of_scope in of_resource.scope_metrics:
            common = _fields([*of_resource.resource.attributes, *of_scope.scope.attributes])
            scope = of_scope.scope
            origin = _digest(
                *_texts(of_resource.resource.attributes),
                scope.name.encode(),
                scope.version.encode(),
                *_texts(scope.attributes),
            )
            for metric in of_scope.metrics:
                if kind := metric.WhichOneof("data"):
                    yield from _of_metric(
                        OTLP_PREFIX + metric.name, kind, getattr(metric, kind), common, origin
                    )


def _of_metric(name: str, kind: str, data: Any, common: dict[str, Any], origin: bytes) -> Iterator[Point]:
    is_cumulative = kind == "summary" or (kind != "gauge" and data.aggregation_temporality != _DELTA)
    for point in data.data_points:
        if point.flags & _NO_VALUE:
            continue
        if kind in {"sum", "gauge"}:
            field = point.WhichOneof("value")
            numbers = {"value": field and _exact(getattr(point, field))}
        else:
            has_sum = kind == "summary" or point.HasField("sum")
            numbers = {"value": _exact(point.sum) if has_sum else None, "count": point.count}
        content = f"{point.start_time_unix_nano} {point.time_unix_nano} {numbers['value']} {numbers.get('count')}".encode()
        identity = _digest(origin, name.encode(), content, *_texts(point.attributes))
        fields = common | _fields(point.attributes) | numbers
        yield Point(name, fields, point.time_unix_nano, identity, _CUMULATIVE if is_cumulative else "")


def of_spans(request: Any) -> Iterator[Point]:
    """Iterate over the tokens in an `ExportTraceServiceRequest`: a span has a point for each type, as the histogram of tokens has."""
    for of_resource in request.resource_spans:
        for of_scope in of_resource.scope_spans:
            common = _fields([*of_resource.resource.attributes, *of_scope.scope.attributes])
            for span in of_scope.spans:
                own = _fields(span.attributes)
                for kind, names in _TOKENS.items():
                    tokens = next((own[name] for name in names if name in own), None)
                    if tokens is not None:
                        fields = common | own | {"gen_ai.token.type": kind, "value": tokens, "count": 1}
                        identity = _digest(span.trace_id, span.span_id, kind.encode())
                        fault = "" if any(span.trace_id) and any(span.span_id) else "its span has no id"
                        yield Point(SPAN_TOKENS, fields, span.end_time_unix_nano, identity, fault)


def _fields(attributes: Iterable[Any]) -> dict[str, Any]:
    """Return attributes by name, without lists, maps and bytes."""
    return {
        one.key: _exact(getattr(one.value, kind))
        for one in attributes
        if (kind := one.value.WhichOneof("value"))
        in {"string_value", "bool_value", "int_value", "double_value"}
    }


def _exact(value: Any) -> Any:
    """Return a float as a program prints it."""
    return Decimal(repr(value)) if isinstance(value, float) else value


def _texts(attributes: Iterable[Any]) -> list[bytes]:
    return sorted(one.SerializeToString(deterministic=True) for one in attributes)


def _digest(*parts: bytes) -> bytes:
    return hashlib.blake2b(
        b"".join(len(part).to_bytes(4, "little") + part for part in parts), digest_size=16
    ).digest()
