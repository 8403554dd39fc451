"""Extracts the data points from a metrics export, and the spans with token counts from a traces export. Pure.

The work is linear in the size of an export: a resource is read once for all its scopes, and a scope once for
all its points.
"""

from __future__ import annotations

import enum
import functools
import hashlib
from collections.abc import Collection, Container, Generator, Iterable, Iterator
from decimal import Decimal
from typing import Any, Final, NamedTuple

from tallymark_api import limits
from tallymark_documents.problems import problem
from tallymark_protocol.limits import PROPERTY_VALUE_BYTES_MAX

_DELTA: Final = 1
_NO_VALUE: Final = 1  # a flag of a point
_SCALARS: Final = frozenset({"string_value", "bool_value", "int_value", "double_value"})


class Origin:
    """The resource and the scope of points. They are read when the first point needs them."""

    def __init__(self, resource: _Resource, scope: Any) -> None:
        self._resource = resource
        self._scope = scope

    def get(self, name: str) -> Any:
        """Return an attribute of the scope, or else of the resource; None if neither has it."""
        found = self._fields.get(name)
        return self._resource.fields.get(name) if found is None else found

    @functools.cached_property
    def _fields(self) -> dict[str, Any]:
        return {"otel.scope.name": _value(self._scope.name), **fields_of(self._scope.attributes)}

    @functools.cached_property
    def digest(self) -> bytes:
        """The same for equal resources and scopes."""
        scope, hasher = self._scope, self._resource.hasher.copy()
        hasher.update(_joined([scope.name.encode(), scope.version.encode(), *_texts(scope.attributes)]))
        return hasher.digest()


class _Resource:
    def __init__(self, resource: Any) -> None:
        self._attributes = resource.attributes

    @functools.cached_property
    def fields(self) -> dict[str, Any]:
        return fields_of(self._attributes)

    @functools.cached_property
    def hasher(self) -> hashlib.blake2b:
        return hashlib.blake2b(_joined(_texts(self._attributes)), digest_size=16)


class Form(enum.Enum):
    """What the value of a point means."""

    DELTA = enum.auto()  # usage since the last export
    READING = enum.auto()  # a gauge's level
    CUMULATIVE = enum.auto()  # usage since the process began


class Point(NamedTuple):
    """A measurement: a point of a metric, or a span."""

    fields: dict[str, Any]  # its own attributes that metrics ask for; `value`, and of a histogram `count`
    origin: Origin
    time_ns: int
    identity: bytes  # the same in each repeat of an export
    form: Form = Form.DELTA
    series: bytes = b""  # of a reading: the same for equal attributes
    interval_ns: int | None = None  # of a monotonic counter: the time that its value covers

    def at(self, path: str) -> Any:
        """Return the attribute at a source's path; None if there is none."""
        name = path.removeprefix("$.")
        found = self.fields.get(name)
        return self.origin.get(name) if found is None else found


class Instrument(NamedTuple):
    """The points of one name in one scope."""

    name: str
    kind: str  # as the field of the message is named
    data: Any
    origin: Origin

    def points(self, type_name: str, wanted: Container[str], accounts: Collection[str]) -> Iterator[Point]:
        """Iterate over the points, with the `wanted` attributes.

        `type_name` is the instrument's name as a source has it. A point that has nothing at any path in
        `accounts` can't count, and gets no identity, which is most of the work.
        """
        kind, data = self.kind, self.data
        is_delta = kind not in {"gauge", "summary"} and data.aggregation_temporality == _DELTA
        form = Form.READING if kind == "gauge" else Form.DELTA if is_delta else Form.CUMULATIVE
        is_counter = kind == "sum" and data.is_monotonic
        origin, names = self.origin, [path.removeprefix("$.") for path in accounts]
        for point in data.data_points:
            if point.flags & _NO_VALUE:
                continue
            if kind in {"sum", "gauge"}:
                field = point.WhichOneof("value")
                numbers = {"value": field and _value(getattr(point, field))}
            else:
                has_sum = kind == "summary" or point.HasField("sum")
                numbers = {"value": _value(point.sum) if has_sum else None, "count": point.count}
            start_ns, time_ns, attributes = point.start_time_unix_nano, point.time_unix_nano, point.attributes
            interval_ns = time_ns - start_ns if is_counter and start_ns else None
            fields = fields_of(attributes, wanted) | numbers
            identity = series = b""
            for name in names:
                if fields.get(name) is not None or origin.get(name) is not None:
                    content = f"{start_ns} {time_ns} {numbers['value']} {numbers.get('count')}".encode()
                    texts = _texts(attributes)
                    identity = digest(origin.digest, type_name.encode(), content, *texts)
                    series = digest(*texts) if form is Form.READING else b""
                    break
            yield Point(fields, origin, time_ns, identity, form, series, interval_ns)


def check_item_count(count: int) -> None:
    """Raise ProblemError if an export has too many resources, scopes, instruments, points and spans."""
    if count > limits.EVENTS_MAX:
        detail = f"the export has over {limits.EVENTS_MAX} points, spans and scopes: export smaller batches"
        raise problem(413, "too_large", detail)


def counted(request: Any, *, is_metrics: bool) -> Generator[None]:
    """Count the resources, scopes, instruments, points and spans of an export, in steps.

    Raises ProblemError if they are too many.
    """
    count = 0

    def taken(items: Any) -> Any:
        nonlocal count
        count += len(items)
        check_item_count(count)
        return items

    for resource in taken(request.resource_metrics if is_metrics else request.resource_spans):
        for scope in taken(resource.scope_metrics if is_metrics else resource.scope_spans):
            items = taken(scope.metrics if is_metrics else scope.spans)
            for metric in items if is_metrics else ():
                if kind := metric.WhichOneof("data"):
                    taken(getattr(metric, kind).data_points)
                yield
            yield
        yield


def instruments_of(request: Any) -> Iterator[Instrument]:
    """Iterate over the instruments of an `ExportMetricsServiceRequest`."""
    for of_resource in request.resource_metrics:
        resource = _Resource(of_resource.resource)
        for of_scope in of_resource.scope_metrics:
            origin = Origin(resource, of_scope.scope)
            for metric in of_scope.metrics:
                if kind := metric.WhichOneof("data"):
                    yield Instrument(metric.name, kind, getattr(metric, kind), origin)


def spans_of(request: Any) -> Iterator[tuple[Any, Origin]]:
    """Iterate over the spans of an `ExportTraceServiceRequest`."""
    for of_resource in request.resource_spans:
        resource = _Resource(of_resource.resource)
        for of_scope in of_resource.scope_spans:
            origin = Origin(resource, of_scope.scope)
            for span in of_scope.spans:
                yield span, origin


def fields_of(attributes: Any, wanted: Container[str] | None = None) -> dict[str, Any]:
    """Return attributes by name, without lists, maps and bytes. Raises ProblemError if they are too many."""
    if not attributes:
        return {}
    return {
        one.key: _value(getattr(one.value, kind))
        for one in bounded(attributes)
        if (wanted is None or one.key in wanted) and (kind := one.value.WhichOneof("value")) in _SCALARS
    }


def bounded(attributes: Any) -> Any:
    """Return the attributes of an item. Raises ProblemError if they are too many."""
    if len(attributes) > limits.OTLP_ATTRIBUTES_MAX:
        raise problem(
            413,
            "too_large",
            f"an item has over {limits.OTLP_ATTRIBUTES_MAX} attributes: set OTEL_ATTRIBUTE_COUNT_LIMIT",
        )
    return attributes


def _value(value: Any) -> Any:
    """Return a float as a program prints it.

    A text that no event can have is cut, and stays too long: many points may share it.
    """
    if isinstance(value, str):
        return value[: PROPERTY_VALUE_BYTES_MAX + 1]
    return Decimal(repr(value)) if isinstance(value, float) else value


def _texts(attributes: Any) -> list[bytes]:
    if not attributes:
        return []
    return sorted([one.SerializeToString(deterministic=True) for one in bounded(attributes)])


def _joined(parts: Iterable[bytes]) -> bytes:
    return b"".join([len(part).to_bytes(4, "little") + part for part in parts])


def digest(*parts: bytes) -> bytes:
    """Return 16 bytes that stand for the parts."""
    return hashlib.blake2b(_joined(parts), digest_size=16).digest()
