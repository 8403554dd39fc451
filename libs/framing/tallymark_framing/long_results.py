"""Decodes responses with many rows in pieces, yielding to the event loop between pieces."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from tallymark_framing.turns import listed
from tallymark_protocol.messages import QueryResult, Row, TotalsResult
from tallymark_protocol.wire.codec import decode

LONG_BYTES: Final = 128 * 1024  # of an answer's body; a shorter one is decoded at once
_PIECE: Final = 500  # rows that are decoded at once
_ARRAY: Final = b"\xdc"  # MessagePack: what begins an array of up to 65,535 entries; their number follows


def _with_raw_rows(kind: type[msgspec.Struct]) -> type[msgspec.Struct]:
    fields: list[Any] = [
        (field.name, list[msgspec.Raw] if field.name == "rows" else field.type, *_defaults(field))
        for field in msgspec.structs.fields(kind)
    ]
    return msgspec.defstruct(kind.__name__, fields, array_like=True, frozen=True)


def _defaults(field: msgspec.structs.FieldInfo) -> tuple[Any, ...]:
    if field.default_factory is not msgspec.NODEFAULT:
        return (msgspec.field(default_factory=field.default_factory),)
    return () if field.default is msgspec.NODEFAULT else (field.default,)


_RAW: Final[dict[type, Any]] = {kind: _with_raw_rows(kind) for kind in (TotalsResult, QueryResult)}


async def decode_in_turns[T](kind: type[T], body: bytes) -> T:
    """Decode an answer. Raises what `decode` raises."""
    raw = _RAW.get(kind) if len(body) > LONG_BYTES else None
    if raw is None:
        return decode(kind, body)
    found = decode(raw, body)
    fields = {name: getattr(found, name) for name in found.__struct_fields__}
    return kind(**fields | {"rows": await listed(_rows(found.rows))})


def _rows(rows: list[msgspec.Raw]) -> Iterator[Row]:
    for begin in range(0, len(rows), _PIECE):
        piece = rows[begin : begin + _PIECE]
        yield from decode(list[Row], b"".join((_ARRAY, len(piece).to_bytes(2, "big"), *piece)))
