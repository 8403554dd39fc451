"""Parses OTLP's JSON encoding into a protobuf message.

Protobuf's own `ParseDict` is about twenty times slower.
"""

from __future__ import annotations

import base64
import functools
from collections.abc import Callable
from typing import Any, Final

import msgspec

from tallymark_api.otlp.points import bounded, check_item_count

# The fields that lead from a request to its points and spans.
_CONTAINERS: Final = frozenset(
    {"resource_metrics", "scope_metrics", "metrics", "data_points", "resource_spans", "scope_spans", "spans"}
    | {"gauge", "sum", "histogram", "exponential_histogram", "summary"}
)
# The fields that usage needs. The decoder skips all others without making objects of them.
_NEEDED: Final = (
    _CONTAINERS
    | {"resource", "scope", "name", "version", "aggregation_temporality", "is_monotonic"}
    | {"as_int", "as_double", "count", "flags", "trace_id", "span_id", "parent_span_id"}
    | {"time_unix_nano", "start_time_unix_nano", "end_time_unix_nano", "attributes", "key", "value", "values"}
    | {f"{kind}_value" for kind in ("string", "bool", "int", "double", "bytes", "array", "kvlist")}
)


def read_into(request: Any, body: bytes) -> None:
    """Fill an empty request from a body. Raises ProblemError, ValueError, TypeError and RecursionError.

    The request is filled item by item, because one call for all of it would hold the interpreter's lock for
    too long.
    """
    decoded = _decoder(request.DESCRIPTOR).decode(body)
    check_item_count(_count(decoded))
    _fill(request, decoded)


def _count(decoded: Any) -> int:
    count = 0
    for name in decoded.containers:
        if isinstance(inner := getattr(decoded, name), list):
            count += len(inner) + (sum(map(_count, inner)) if inner and inner[0].containers else 0)
        elif inner is not None:
            count += _count(inner)
    return count


def _fill(message: Any, decoded: Any) -> None:
    containers = [
        (name, inner) for name in decoded.containers if (inner := getattr(decoded, name)) is not None
    ]
    for name, _ in containers:
        setattr(decoded, name, None)
    bounded(getattr(decoded, "attributes", None) or ())
    message.MergeFrom(type(message)(**msgspec.to_builtins(decoded, builtin_types=(bytes,))))
    for name, inner in containers:
        field = getattr(message, name)
        if isinstance(inner, list):
            inner.reverse()
            while inner:  # each item is freed when it is read
                _fill(field.add(), inner.pop())
        else:
            field.SetInParent()
            _fill(field, inner)


@functools.cache
def _decoder(descriptor: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(_struct(descriptor, {}))


def _struct(descriptor: Any, made: dict[Any, Any]) -> Any:
    """Return the struct for a type of message.

    It accepts a field by its name in JSON, and by its name in protobuf.
    """
    if descriptor in made:
        return made[descriptor]
    fields = [field for field in descriptor.fields if field.name in _NEEDED]
    converted = [
        (field.json_name, field.name, read)
        for field in fields
        if (read := _reader(field)) is not None or field.json_name != field.name
    ]

    def convert(self: Any) -> None:
        for json_name, name, read in converted:
            given = getattr(self, json_name)
            if given is not None:
                setattr(self, json_name, None)
            elif read is None or (given := getattr(self, name)) is None:
                continue
            setattr(self, name, given if read is None else read(given))

    containers = [field.name for field in fields if field.name in _CONTAINERS and field.message_type]
    spellings = {name: field for field in fields for name in (field.name, field.json_name)}
    struct = made[descriptor] = msgspec.defstruct(
        descriptor.name,
        [(name, Any, None) for name in spellings],
        namespace={"containers": containers} | ({"__post_init__": convert} if converted else {}),
        omit_defaults=True,
        gc=False,
    )
    # Only now, because a value may contain values.
    for name, field in spellings.items():
        if field.message_type is not None:
            inner = _struct(field.message_type, made)
            hint: Any = list[inner] if field.is_repeated else inner  # type: ignore[valid-type]
            struct.__annotations__[name] = hint | None
    return struct


def _reader(field: Any) -> Callable[[Any], Any] | None:
    """Return the function that converts a field's value; None if it needs none."""
    if field.type == field.TYPE_BYTES:
        return bytes.fromhex if field.name.endswith("_id") else _base64
    if field.type == field.TYPE_DOUBLE:
        return _double
    return None if field.type in {field.TYPE_MESSAGE, field.TYPE_STRING, field.TYPE_BOOL} else _whole


def _base64(text: str) -> bytes:
    return base64.b64decode(text + "==", altchars=b"-_")


def _whole(given: Any) -> Any:
    """Return a whole number, which JSON may have as text. Anything else stays, and its message refuses it."""
    try:
        number = float(given) if isinstance(given, str) and not given.lstrip("-").isdecimal() else given
        return (
            int(number) if type(number) is str or (type(number) is float and number.is_integer()) else number
        )
    except ValueError:
        return given


def _double(given: Any) -> Any:
    """Return a float, which JSON may have as text."""
    return float(given) if isinstance(given, str) else given
