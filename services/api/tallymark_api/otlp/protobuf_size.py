"""Counts the messages in a protobuf body before decoding it, to limit the decoding work. Pure."""

from __future__ import annotations

import functools
from typing import Any, Final

from tallymark_core.library import core

_PROTOBUF_FIELDS: Final = 32  # as in the core's api/uploads.h


def protobuf_messages(body: bytes, descriptor: Any) -> int | None:
    """Count the messages within a message of a type, itself included; None if the bytes aren't one."""
    count = core.count_protobuf_messages(body, len(body), _field_types(descriptor))
    return None if count < 0 else count


@functools.cache
def _field_types(root: Any) -> bytes:
    """Return the table of `tm_count_protobuf_messages` for a type of message."""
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
