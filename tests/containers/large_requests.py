"""Generates every request that a customer's token or an `ingest` key may make, with large fields.

The requests follow from the declarations of calls and routes, so a new call or field is among them. All other
fields name things that exist, so that a request gets as far into the server as its large field lets it.
"""

import enum
import functools
import itertools
import string
import time
from collections.abc import Callable, Iterator
from types import NoneType, UnionType
from typing import Any, Literal, NamedTuple, Union, get_args, get_origin
from urllib.parse import urlencode

import msgspec
import numpy as np

from tallymark_api.route_table import OTHER_ROUTES, ROUTES
from tallymark_documents.json_size import json_values
from tallymark_protocol import limits
from tallymark_protocol.chunks.events import prepare_columns, seal
from tallymark_protocol.messages import CALLS, Callers, FrameType, QueryCall, Rule
from tallymark_protocol.periods.names import PeriodKind, PeriodSpec
from tallymark_protocol.permissions import Right
from tallymark_protocol.wire.bounds import hints_of, unwrapped
from tallymark_protocol.wire.codec import encode

ACCOUNT, METRIC, FEATURE, DIMENSION = 7, "calls", "ai", "member"
URL_BYTES = 8_000
# With 512 MB, whatever the machine that runs the test has.
BODY_BYTES, BODY_VALUES = 4 * 2**20, 550_000

_SAMPLES = {
    "account": str(ACCOUNT),
    "account_id": ACCOUNT,
    "metric": METRIC,
    "metric_code": METRIC,
    "feature": FEATURE,
    "features": FEATURE,
    "metrics": METRIC,
    "key": DIMENSION,
    "per": DIMENSION,
    "group_by": DIMENSION,
    "every": "day",
    "path": "/v1/chat/completions",
    "specversion": "1.0",
    "by_customer": True,
    "seconds": 60,
}


class Request(NamedTuple):
    """A frame to a role, or a request over HTTP."""

    name: str
    target: str  # the role, or the method and the URL
    body: bytes
    is_beyond: bool = False  # whether the server must refuse it
    frame_type: int = FrameType.CALL


class _Field(NamedTuple):
    path: str
    bound: int | None
    grown: Callable[[int], Any]  # returns the enclosing value, in which the field has a length


@functools.cache
def _words() -> list[str]:
    letters = string.ascii_letters + string.digits
    return ["".join(one) for one in itertools.islice(itertools.product(letters, repeat=4), 1_000_000)]


def _parts(hint) -> tuple[Any, tuple, int | None]:
    """Return a type's class, its arguments and its bound."""
    kind, bound = unwrapped(hint)
    origin = get_origin(kind) or kind
    if origin in (Union, UnionType):
        return Union, tuple(one for one in get_args(kind) if one not in (NoneType, msgspec.UnsetType)), None
    return origin, get_args(kind), bound


def _is_struct(kind) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _sample(hint, name: str):
    """Return an ordinary value for a field."""
    kind, arguments, _ = _parts(hint)
    if kind is Union:
        return _sample(str if name == "account" and str in arguments else arguments[0], name)
    if kind is PeriodSpec:
        return PeriodSpec(PeriodKind.CURRENT_MONTH)
    if _is_struct(kind):
        required = {one.name for one in msgspec.structs.fields(kind) if one.required}
        hints = hints_of(kind).items()
        return kind(**{key: _sample(one, key) for key, one in hints if key in required or key in _SAMPLES})
    if kind is Literal or isinstance(kind, enum.EnumType):
        return next(iter(arguments or kind))
    if kind is tuple:
        return tuple(_sample(one, name) for one in arguments)
    if kind in (list, dict):
        return [_sample(arguments[0], name)] if kind is list else {}
    return _SAMPLES.get(name, {str: "x", bytes: b"x", bool: False}.get(kind, 1))


def _fields(hint, name: str) -> Iterator[_Field]:
    """Yield each list, map and text within a type."""
    kind, arguments, bound = _parts(hint)

    def within(inner, name, wrap, step=""):
        for one in _fields(inner, name):
            yield _Field(step + one.path, one.bound, lambda size, one=one: wrap(one.grown(size)))

    if kind is Union:
        for one in arguments:
            yield from _fields(one, name)
    elif _is_struct(kind):
        base = _sample(kind, name)
        for key, one in hints_of(kind).items():
            wrap = functools.partial(lambda key, value: msgspec.structs.replace(base, **{key: value}), key)
            yield from within(one, key, wrap, f".{key}")
    elif kind is tuple:
        base = _sample(hint, name)
        for at, one in enumerate(arguments):
            yield from within(one, name, lambda value, at=at: (*base[:at], value, *base[at + 1 :]), f"[{at}]")
    elif kind is list:
        entry = _sample(arguments[0], name)
        yield _Field("", bound, lambda size: _words()[:size] if isinstance(entry, str) else [entry] * size)
        yield from within(arguments[0], name, lambda value: [value], "[]")
    elif kind is dict:
        entry, has_words = _sample(arguments[1], name), _parts(arguments[0])[0] is str
        yield _Field(
            "", bound, lambda size: dict.fromkeys(_words()[:size] if has_words else range(size), entry)
        )
        yield from within(arguments[0], name, lambda key: {key: entry}, "[key]")
        yield from within(arguments[1], name, lambda value: {DIMENSION: value}, "[]")
    elif kind in (str, bytes):
        yield _Field("", bound, lambda size: ("x" if kind is str else b"x") * size)
    elif kind is Any:
        yield _Field("", None, lambda size: [{}] * size)


def _largest(field: _Field, measure: Callable[[Any], int], most: int) -> int:
    """Return about the largest length of a field with which a measure of its request stays within `most`."""
    small, large = (measure(field.grown(size)) for size in (300, 400))
    return 300 + (most - small - 16) * 100 // (large - small) if large > small else 2**62


def _values_of(call) -> int:
    def count(value) -> int:
        inner = [*value, *value.values()] if isinstance(value, dict) else value
        return 1 + (sum(map(count, inner)) if isinstance(inner, list) else 0)

    return count(msgspec.msgpack.decode(encode(call)))


def calls(*, is_token: bool) -> Iterator[Request]:
    """Yield the frames: each field at its bound, beyond it, and as large as a frame of the caller allows."""
    frame_bytes = limits.TOKEN_CALL_BYTES_MAX if is_token else limits.CALL_BYTES_MAX
    values_max = limits.TOKEN_CALL_VALUES_MAX if is_token else limits.CALL_VALUES_MAX
    for kind in CALLS:
        rule = kind.rule
        if isinstance(rule, Rule):
            if not (rule.for_customers if is_token else Right.INGEST in rule.rights):
                continue
        elif rule is not Callers.AUTHENTICATED:
            continue
        role = "query" if issubclass(kind, QueryCall) else "ingest"
        yield Request(kind.__name__, role, encode(_sample(kind, "")))
        for field in _fields(kind, ""):
            sent, fitting = (
                _largest(field, lambda call: len(encode(call)), most)
                for most in (limits.CALL_BYTES_MAX, frame_bytes)
            )
            decoded = min(fitting, _largest(field, _values_of, values_max))
            for size in sorted(
                {min(one, sent) for one in (field.bound, field.bound + 1, decoded, fitting, sent)}
            ):
                name = f"{kind.__name__}{field.path} of {size}"
                yield Request(name, role, encode(field.grown(size)), size > field.bound)
    yield from _chunks(is_token=is_token)


def _chunks(*, is_token: bool) -> Iterator[Request]:
    """Yield frames of each type with the most events, the most bytes, and bytes that mean nothing."""
    many = prepare_columns(METRIC, np.full(limits.REQUEST_EVENTS_MAX, ACCOUNT))
    long = prepare_columns(
        METRIC, [ACCOUNT] * 15_000, properties={"k": [one * 256 for one in _words()[:15_000]]}
    )
    kinds = FrameType.INGEST, FrameType.TAKE, FrameType.LOOK_UP, FrameType.APPEND
    for number, kind in enumerate(kinds):
        for name, prepared in ("the most events", many), ("the most bytes", long):
            chunk = seal(
                prepared.bodies[0], producer_id=len(name), sequence=number, first_sent_ns=time.time_ns()
            )
            yield Request(
                f"{kind.name} with {name}", "ingest", chunk, is_token or kind is FrameType.APPEND, kind
            )
        yield Request(f"{kind.name} without events", "ingest", bytes(limits.FRAME_BYTES_MAX), True, kind)


def http_requests(*, is_token: bool) -> Iterator[Request]:
    """Yield the requests of all routes: each field as large as a URL or a body may be, and larger."""
    for route in ROUTES + OTHER_ROUTES:
        if not (route.permit.for_customers if is_token else Right.INGEST in route.permit.rights):
            continue
        name = f"{route.method} {route.path}"
        target = name.format(code=METRIC, meter=METRIC)
        params = msgspec.to_builtins(_sample(route.params, ""))
        query = {key: value for key, value in params.items() if value not in (None, [])}
        ordinary = b"" if route.body is None else msgspec.json.encode(_sample(route.body, ""))
        url = f"{target}?{urlencode(query)}"
        yield Request(name, url, ordinary)
        texts = [one.encode_name for one in msgspec.structs.fields(route.params)]
        # Each file starts a process, so its parameters get one kind of text, and none in a preview.
        is_file = route.values_max is None
        texts = [] if is_file and route.path.endswith("/preview") else texts
        for key in [*texts, *[f"filter.{DIMENSION}"] * route.has_filters]:
            for size in (URL_BYTES - len(url) - len(key), 2 * URL_BYTES):
                for text in ["x" * size, *[",".join(_words()[: size // 5])] * (not is_file)]:
                    grown = f"{target}?{urlencode(query | {key: text}, safe=',')}"
                    yield Request(f"{name} with {key} of {size}", grown, ordinary, size > URL_BYTES)
        if route.body is None:
            continue
        bytes_max, values_max = min(route.bytes_max, BODY_BYTES), min(route.values_max or 2**62, BODY_VALUES)
        for field in _fields(Any if route.body is bytes else route.body, ""):
            fitting = _largest(field, lambda body: len(msgspec.json.encode(body)), bytes_max)
            decoded = _largest(field, lambda body: json_values(msgspec.json.encode(body)), values_max)
            for size in sorted({min(fitting, decoded), fitting, fitting * 21 // 20}):
                body = msgspec.json.encode(field.grown(size))
                yield Request(f"{name} with {field.path} of {size}", url, body, len(body) > bytes_max)
