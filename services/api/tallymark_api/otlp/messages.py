"""The messages of OTLP in its two encodings. Their modules are loaded with the first request, because most servers get none."""

from __future__ import annotations

import base64
import importlib
import json
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_api.problems import problem

PROTOBUF: Final = "application/x-protobuf"
JSON: Final = "application/json"
# The JSON of OTLP has these fields in hex, and that of protobuf in base64.
_IDS: Final = frozenset({"traceId", "spanId", "parentSpanId"})


class Signal(NamedTuple):
    """A kind of telemetry."""

    name: str  # as in the names of its messages
    rejected: str  # the field of an answer with the number of refused points

    def request(self, body: bytes, media: str) -> Any:
        """Return the message in a body. Raises ProblemError."""
        from google.protobuf import json_format, message

        found = self._message("Request")
        try:
            if media == PROTOBUF:
                found.ParseFromString(body)
            else:
                msgspec.json.decode(body)  # which refuses halves of characters, at which protobuf fails
                document = json.loads(body, object_hook=_with_binary_ids)
                if not isinstance(document, dict):
                    raise TypeError("it is no object")
                json_format.ParseDict(document, found, ignore_unknown_fields=True)
        except (
            message.DecodeError,
            json_format.ParseError,
            ValueError,
            TypeError,
            OverflowError,
            RecursionError,
        ) as error:
            raise problem(
                400, "malformed", f"the body is no export of {self.name.lower()}: {error!s:.300}"
            ) from None
        return found

    def answer(self, media: str, rejected: int = 0, reason: str = "") -> bytes:
        """Return the body of an answer."""
        from google.protobuf import json_format

        found = self._message("Response")
        if rejected:
            setattr(found.partial_success, self.rejected, rejected)
            found.partial_success.error_message = reason
        body: bytes = (
            found.SerializeToString() if media == PROTOBUF else json_format.MessageToJson(found).encode()
        )
        return body

    def _message(self, kind: str) -> Any:
        name = self.name.lower()
        module = importlib.import_module(f"opentelemetry.proto.collector.{name}.v1.{name}_service_pb2")
        return getattr(module, f"Export{self.name}Service{kind}")()


METRICS: Final = Signal("Metrics", "rejected_data_points")
TRACES: Final = Signal("Trace", "rejected_spans")


def _with_binary_ids(entries: dict[str, Any]) -> dict[str, Any]:
    ids = {
        name: base64.b64encode(bytes.fromhex(entries[name] or "")).decode() for name in _IDS & entries.keys()
    }
    return entries | ids
