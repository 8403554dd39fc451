"""The number of values in a body, counted before it is decoded. Pure.

Two or three bytes can stand for an object that takes a hundred bytes of memory and a microsecond of work. So each route bounds the values
of its body as well as the bytes.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, Final

from tallymark_api import limits
from tallymark_api.problems import problem
from tallymark_core.library import core

_PROTOBUF_FIELDS: Final = 32  # as in tallymark_core.h


def json_values(body: bytes, _headers: Mapping[str, str] | None = None) -> int:
    """Return the number of values in JSON, or in lines of JSON. An empty array or object counts twice."""
    return core.json_values(body, len(body))


def check_event_values(event: bytes) -> None:
    """Refuse the JSON of an event that has too many values to be decoded in one step. Raises ProblemError."""
    if len(event) > limits.EVENT_VALUES_MAX and json_values(event) > limits.EVENT_VALUES_MAX:
        raise problem(
            413, "too_large", f"an event has over {limits.EVENT_VALUES_MAX} values: send what counts alone"
        )


def protobuf_messages(body: bytes, descriptor: Any) -> int | None:
    """Return the number of messages in one of a type, itself included; None if the bytes are no such message."""
    count = core.protobuf_messages(body, len(body), _field_types(descriptor))
    return None if count < 0 else count


@functools.cache
def _field_types(root: Any) -> bytes:
    """Return the table of `tm_protobuf_messages` for a type of message."""
    types, table = [root], bytearray()
    for descriptor in types:  # the list grows meanwhile
        row = bytearray(_PROTOBUF_FIELDS)
        for field in descriptor.fields:
            if field.message_type is not None:
                if field.message_type not in types:
                    types.append(field.message_type)
                row[field.number] = types.index(field.message_type)
        table += row
    return bytes(table)
