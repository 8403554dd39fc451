"""Decodes and encodes OTLP messages as protobuf or JSON.

The protobuf modules are imported on the first request, because most servers never receive OTLP.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_api.otlp.json_encoding import read_into
from tallymark_api.otlp.protobuf_size import protobuf_messages
from tallymark_documents.json_size import json_values
from tallymark_documents.problems import Problem, ProblemError, problem

PREFIX: Final = "/otlp/"  # of the endpoints' paths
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
            raise self._malformed("it isn't valid protobuf, or is nested too deeply")
        return count

    def request(self, body: bytes, media: str) -> Any:
        """Return the message in a body. Raises ProblemError."""
        from google.protobuf import message

        kind = self._type("Request")
        try:
            if media == JSON:
                # Through its bytes, so that the bounds of protobuf on depth and texts hold.
                read_into(request := kind(), body)
                body = request.SerializeToString()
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
        return problem(400, "malformed", f"the body is not an export of {self.name.lower()}: {cause:.300}")


METRICS: Final = Signal("Metrics", "rejected_data_points")
TRACES: Final = Signal("Trace", "rejected_spans")


def status_of(found: Problem, headers: Mapping[str, str]) -> tuple[str, bytes]:
    """Return the media type and body of an OTLP error: a `google.rpc.Status` in the request's encoding."""
    code = _CODES.get(found.status, _INVALID_ARGUMENT)
    if media_of(headers) == JSON:
        return JSON, msgspec.json.encode({"code": code, "message": found.detail})
    # A partial success has the same two fields as a status, which would need a package of its own.
    status = METRICS._type("Response")().partial_success
    status.rejected_data_points, status.error_message = code, found.detail
    return PROTOBUF, status.SerializeToString()
