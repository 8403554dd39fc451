"""The messages of OTLP in its two encodings. Their modules are loaded with the first request, because most servers get none."""

from __future__ import annotations

import base64
import importlib
import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_api.body_values import json_values, protobuf_messages
from tallymark_api.problems import Problem, ProblemError, problem

PROTOBUF: Final = "application/x-protobuf"
JSON: Final = "application/json"
# The codes of google.rpc.Status, by HTTP status. Any other status is INVALID_ARGUMENT.
_CODES: Final = {401: 16, 403: 7, 404: 5, 405: 12, 408: 4, 413: 8, 429: 8, 500: 13, 503: 14}
_INVALID_ARGUMENT: Final = 3


def media_of(headers: Mapping[str, str]) -> str:
    """Return the encoding of a request, which is also that of its answer."""
    return PROTOBUF if "protobuf" in headers.get("Content-Type", "").lower() else JSON


class Signal(NamedTuple):
    """A kind of telemetry."""

    name: str  # as in the names of its messages
    rejected: str  # the field of an answer with the number of refused points

    def values_in(self, body: bytes, headers: Mapping[str, str]) -> int:
        """Return the number of values in a body. Raises ProblemError."""
        if media_of(headers) == JSON:
            return json_values(body)
        count = protobuf_messages(body, self._type("Request").DESCRIPTOR)
        if count is None:
            raise self._malformed("it is no protobuf, or is nested too deeply")
        return count

    def request(self, body: bytes, media: str) -> Any:
        """Return the message in a body. Raises ProblemError."""
        from google.protobuf import message

        kind = self._type("Request")
        try:
            if media == JSON:
                msgspec.json.decode(body, type=_Nothing)  # it refuses all but objects
                # Through its bytes, so that the bounds of protobuf on depth and texts hold.
                arguments = json.loads(body, object_pairs_hook=_arguments)
                try:
                    body = kind(**arguments).SerializeToString()
                except ValueError:  # perhaps for an unknown field that has the name of another message's
                    body = kind(**_known(arguments, kind.DESCRIPTOR)).SerializeToString()
            return kind.FromString(body)
        except (message.Error, ValueError, TypeError, OverflowError, RecursionError) as error:
            raise self._malformed(str(error)) from None

    def answer(self, media: str, rejected: int = 0, reason: str = "") -> bytes:
        """Return the body of an answer. A reason without refused points is a warning."""
        from google.protobuf import json_format

        found = self._type("Response")()
        if reason:
            setattr(found.partial_success, self.rejected, rejected)
            found.partial_success.error_message = reason
        body: bytes = (
            found.SerializeToString() if media == PROTOBUF else json_format.MessageToJson(found).encode()
        )
        return body

    def _type(self, kind: str) -> Any:
        name = self.name.lower()
        module = importlib.import_module(f"opentelemetry.proto.collector.{name}.v1.{name}_service_pb2")
        return getattr(module, f"Export{self.name}Service{kind}")

    def _malformed(self, cause: str) -> ProblemError:
        return problem(400, "malformed", f"the body is no export of {self.name.lower()}: {cause:.300}")


METRICS: Final = Signal("Metrics", "rejected_data_points")
TRACES: Final = Signal("Trace", "rejected_spans")


def status_of(found: Problem, headers: Mapping[str, str]) -> tuple[str, bytes]:
    """Return the media type and the body of an error as OTLP has it: a `google.rpc.Status` in the request's encoding."""
    code = _CODES.get(found.status, _INVALID_ARGUMENT)
    if media_of(headers) == JSON:
        return JSON, msgspec.json.encode({"code": code, "message": found.detail})
    # A partial success has the same two fields as a status, which would need a package of its own.
    status = METRICS._type("Response")().partial_success
    status.rejected_data_points, status.error_message = code, found.detail
    return PROTOBUF, status.SerializeToString()


class _Nothing(msgspec.Struct):
    """An object whose entries are skipped."""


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
    """Return a float, which JSON may have as text. The `sum` of a metric is a message, and stays."""
    return float(given) if isinstance(given, str) else given


def _same(given: Any) -> Any:
    return given


_READERS: Final[dict[Callable[[Any], Any], str]] = {
    _same: "resourceMetrics resourceSpans resource scopeMetrics scopeSpans scope name version metrics spans gauge histogram "
    "exponentialHistogram summary dataPoints isMonotonic attributes key value stringValue boolValue "
    "arrayValue kvlistValue values",
    _whole: "aggregationTemporality intValue asInt count flags startTimeUnixNano timeUnixNano endTimeUnixNano",
    _double: "doubleValue asDouble sum",
    bytes.fromhex: "traceId spanId parentSpanId",
    lambda text: base64.b64decode(text + "==", altchars=b"-_"): "bytesValue",
}
# The fields that usage needs, by their names in JSON and in protobuf.
_FIELDS: Final = {
    spelling: (field, read)
    for read, names in _READERS.items()
    for name in names.split()
    for field in [re.sub("[A-Z]", r"_\g<0>", name).lower()]
    for spelling in (name, field)
}


def _arguments(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return an object of JSON as the arguments of its message. Protobuf's `ParseDict` takes twenty times as long."""
    arguments = {}
    for name, given in entries:
        if name in _FIELDS and given is not None:
            field, read = _FIELDS[name]
            arguments[field] = read(given)
    return arguments


def _known(arguments: Any, descriptor: Any) -> Any:
    """Return the arguments of a message, or a list of them, without the fields that its type lacks."""
    if isinstance(arguments, list):
        return [_known(one, descriptor) for one in arguments]
    if descriptor is None or not isinstance(arguments, dict):
        return arguments
    fields = descriptor.fields_by_name
    return {name: _known(one, fields[name].message_type) for name, one in arguments.items() if name in fields}
