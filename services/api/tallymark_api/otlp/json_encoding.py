"""Parses OTLP's JSON encoding into a protobuf message.

Protobuf's own `ParseDict` is about twenty times slower.
"""

from __future__ import annotations

import base64
import functools
from collections.abc import Callable
from typing import Any, Final

import msgspec

from tallymark_api import limits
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
    # Each item is an object. Counting the items is much cheaper than converting their fields.
    if body.count(b"{") > limits.EVENTS_MAX:
        _count(_decoder(request.DESCRIPTOR, has_values=False).decode(body))
    _fill(request, _decoder(request.DESCRIPTOR, has_values=True).decode(body))


def _count(decoded: Any, count: int = 0) -> int:
    """Add the items within a message to a count. Raises ProblemError as soon as they are too many."""
    for name in decoded.containers:
        if isinstance(inner := getattr(decoded, name), list):
            count += len(inner)
            check_item_count(count)
            for item in inner if inner and inner[0].containers else ():
                count = _count(item, count)
        elif inner is not None:
            count = _count(inner, count)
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
def _decoder(descriptor: Any, *, has_values: bool) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(_struct(descriptor, {}, has_values=has_values))


def _struct(descriptor: Any, made: dict[Any, Any], *, has_values: bool) -> Any:
    """Return the struct for a type of message; without `has_values`, it has only the containers.

    It accepts a field by its name in JSON, and by its name in protobuf.
    """
    if descriptor in made:
        return made[descriptor]
    containers = [
        field.name for field in descriptor.fields if field.name in _CONTAINERS and field.message_type
    ]
    fields = [field for field in descriptor.fields if field.name in (_NEEDED if has_values else containers)]
    spellings = {name: field for field in fields for name in (field.name, field.json_name)}
    steps = [(spelling, field.name, field.json_name, _reader(field)) for spelling, field in spellings.items()]
    converts = any(read is not None or name != json_name for _, name, json_name, read in steps)

    def convert(self: Any) -> None:
        for position, given in enumerate(msgspec.structs.astuple(self)):
            if given is not None:
                spelling, name, json_name, read = steps[position]
                if spelling != name:
                    setattr(self, spelling, None)
                elif read is None or (name != json_name and getattr(self, json_name) is not None):
                    continue  # the name in JSON wins
                setattr(self, name, given if read is None else read(given))

    struct = made[descriptor] = msgspec.defstruct(
        descriptor.name,
        [(name, Any, None) for name in spellings],
        namespace={"containers": containers} | ({"__post_init__": convert} if converts else {}),
        omit_defaults=True,
        gc=False,
    )
    # Only now, because a value may contain values.
    for name, field in spellings.items():
        if field.message_type is not None:
            inner = _struct(field.message_type, made, has_values=has_values)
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
