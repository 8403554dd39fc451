"""Encoders for the sections of a chunk: columns, tables, the body that has them, and the header (`seal`).

This module writes the sections of `layout` as a client sends them, each column from a whole list at once.
`events` decides which events go into which chunk, and reports invalid events. On an invalid entry, a function
here raises one of the exceptions in `GIVE_UP`, without identifying the entry.
"""

from __future__ import annotations

import re
import struct
import sys
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from operator import add
from types import MappingProxyType
from typing import Any, Final

import google_crc32c
import msgspec

from tallymark_protocol import limits
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import OperationType
from tallymark_protocol.periods.boundaries import to_ns
from tallymark_protocol.periods.instants import COARSE_TIMES_END, coarse_unit
from tallymark_protocol.values.identifiers import (
    TAG_BYTES,
    TAG_INT,
    TAG_STR,
    check_account_id,
    encode_event_id,
    encode_text,
    int_length,
)

_CODE = re.compile(limits.METRIC_CODE_PATTERN)
_INTS: Final = {int}
_TEXTS: Final = {str}
_NONES: Final = {type(None)}
_TEXT_TAG: Final = chr(TAG_STR)
# A chunk's header in two parts: magic and checksum, and what the checksum covers.
_SEAL: Final = struct.Struct("<II")
_COVERED: Final = struct.Struct("<" + lay.CHUNK_HEADER.format.removeprefix(_SEAL.format))
NO_NUMBERS: Final[Mapping[str, int]] = MappingProxyType({})
_OPERATION_TYPES: Final = {int, OperationType}
_OPERATION_MAX = max(OperationType)
_UNSIGNED_MIN = 2**63
_UNSIGNED_MAX = 2**64 - 1
_BIG_ENDIAN = sys.byteorder == "big"
# The exceptions that a bad event causes in the quick path. `chunk` then looks for the event and its fault.
GIVE_UP = (InvalidRequestError, TypeError, ValueError, OverflowError, AttributeError)

Ids = tuple[bytes, bytes]
"""The column of event ids: the end of each id, and the ids."""


class Body(msgspec.Struct, frozen=True, gc=False):
    """A chunk without its identity; `seal` completes it."""

    event_count: int
    encodings: int
    metric_count: int
    metric_bytes: int
    property_count: int
    property_bytes: int
    id_bytes: int
    text_bytes: int
    content: bytes  # the sections
    indices: Sequence[int]  # the caller's indices of the chunk's events, in order

    @property
    def chunk_bytes(self) -> int:
        """The size of the sealed chunk."""
        return lay.CHUNK_HEADER_BYTES + len(self.content)

    def accounts(self) -> Sequence[int]:
        """Return the account id of each event, or a single one if all are equal."""
        start = 4 * self.metric_count + self.metric_bytes + 4 * self.property_count + self.property_bytes
        plain = self.encodings >> 4 * lay.COLUMN_ACCOUNT & 15 == lay.PLAIN
        column = array("Q")
        column.frombytes(self.content[start : start + 8 * (self.event_count if plain else 1)])
        if _BIG_ENDIAN:
            column.byteswap()
        return column


class TooLarge(Exception):
    """The events don't fit into one chunk. `split` handles it."""


# ---------------------------------------------------------------- sealing


def seal(body: Body, *, producer_id: int, sequence: int, first_sent_ns: int, flags: int = 0) -> bytes:
    """Return the chunk's bytes. Keep them: a retry must send the same bytes.

    Args:
        body: the events.
        producer_id: the sender's random identity, 0 to 2^64-1.
        sequence: a number that this producer has used for no other chunk, 0 to 2^64-1.
        first_sent_ns: when the chunk is sent for the first time, by the server's clock.
        flags: `layout.FLAG_ASYNC`, `layout.FLAG_TOGETHER` or 0.
    """
    content = body.content
    covered = _COVERED.pack(
        lay.CHUNK_HEADER_BYTES + len(content),
        body.event_count,
        producer_id,
        sequence,
        first_sent_ns,
        body.encodings,
        flags,
        body.metric_count,
        body.metric_bytes,
        body.property_count,
        body.property_bytes,
        body.id_bytes,
        body.text_bytes,
        0,
    )
    checksum = google_crc32c.extend(google_crc32c.value(covered), content)
    return _SEAL.pack(lay.CHUNK_MAGIC, checksum) + covered + content


# ---------------------------------------------------------------- single columns, of lists


def packed(kind: str, numbers: Sequence[int]) -> bytes:
    """Return numbers of a kind of `struct` as the wire has them. OverflowError: a number is out of range."""
    try:
        return struct.pack(f"<{len(numbers)}{kind}", *numbers)
    except struct.error:
        raise OverflowError from None


def _is_constant(column: list[Any]) -> bool:
    """Return whether all entries are equal; the last entry mostly shows that they aren't."""
    return column[0] == column[-1] and column.count(column[0]) == len(column)


def whole(value: Any) -> int:
    """Return a whole number as an int; raise TypeError for anything else, also for a bool."""
    if isinstance(value, bool):
        raise TypeError
    return int(value.__index__())


def account_column(accounts: list[Any], numbers: Mapping[str, int] = NO_NUMBERS) -> tuple[int, bytes]:
    """Encode accounts: numbers, or names whose numbers are in `numbers`.

    Like every function for a column it returns the encoding and the section.
    """
    if set(map(type, accounts)) != _INTS:
        try:
            accounts = [*map(numbers.__getitem__, accounts)]  # the quick way, for names alone
        except KeyError, TypeError:
            accounts = [
                numbers[account] if account in numbers else check_account_id(account) for account in accounts
            ]
    constant = _is_constant(accounts)
    return (lay.CONSTANT, packed("Q", accounts[:1])) if constant else (lay.PLAIN, packed("Q", accounts))


def number_column(numbers: list[int], default: int) -> tuple[int, bytes]:
    """Encode i64 numbers; a column that has only `default` is absent.

    OverflowError: a number is out of range.
    """
    first = numbers[0]
    if not _is_constant(numbers):
        return lay.PLAIN, packed("q", numbers)
    if first == default:
        return lay.ABSENT, b""
    return lay.CONSTANT, packed("q", (first,))


def value_columns(values: list[Any]) -> tuple[int, bytes, list[bytes] | None]:
    """Encode the value column. Return the texts, too, if a value needs one."""
    if set(map(type, values)) == _INTS:
        try:
            return *number_column(values, 1), None
        except OverflowError:
            pass  # perhaps u64 values of a COUNT_UNIQUE metric
    numbers = []
    texts = []
    for value in values:
        if isinstance(value, str):
            numbers.append(0)
            texts.append(encode_text(value))
            continue
        number = whole(value)
        if _UNSIGNED_MIN <= number <= _UNSIGNED_MAX:
            numbers.append(0)
            texts.append(b"\x02" + number.to_bytes(8, "little"))
        else:
            numbers.append(number)
            texts.append(b"")
    return *number_column(numbers, 1), texts if any(texts) else None


def time_column(times: list[Any]) -> tuple[int, bytes]:
    """Encode event times: nanoseconds, aware datetimes, or None."""
    if times.count(None) == len(times):
        return lay.ABSENT, b""
    if set(map(type, times)) != _INTS:
        if any(map(coarse_unit, times)):
            raise ValueError
        times = [lay.TIME_ABSENT if time is None else to_ns(time) for time in times]
    elif (least := min(times)) < COARSE_TIMES_END:
        if least < 0:
            raise OverflowError  # also keeps TIME_ABSENT from being sent as a time
        if any(map(coarse_unit, times)):
            raise ValueError
    return number_column(times, lay.TIME_ABSENT)


def operation_column(operations: list[Any]) -> tuple[int, bytes]:
    """Encode operations."""
    if not set(map(type, operations)) <= _OPERATION_TYPES:
        operations = [whole(operation) for operation in operations]
    if operations.count(OperationType.NONE) == len(operations):
        return lay.ABSENT, b""
    column = bytes(operations)  # ValueError: outside 0..255
    if max(column) > _OPERATION_MAX:
        raise OverflowError
    if column.count(column[0]) != len(column):
        return lay.PLAIN, column
    return lay.CONSTANT, column[:1]


def identifier(event_id: Any) -> bytes:
    """Encode an event id; None gives empty bytes."""
    if type(event_id) is str:
        encoded = b"\x01" + event_id.encode()
        if not 1 < len(encoded) <= limits.EVENT_ID_BYTES_MAX:
            raise ValueError
        return encoded
    return b"" if event_id is None else encode_event_id(event_id)


def id_column(ids: list[Any]) -> Ids | None:
    """Encode event ids, of which any may be None; return None if all are.

    Texts in ASCII, and numbers of one length, are encoded without a step of Python for each.
    """
    kinds = set(map(type, ids))
    if kinds == _NONES:
        return None
    if kinds == _TEXTS:
        text, lengths = _TEXT_TAG.join(["", *ids]), [*map(len, ids)]
        if text.isascii() and min(lengths) > 0 and max(lengths) < limits.EVENT_ID_BYTES_MAX:
            return packed(
                "I", [*map(add, accumulate(lengths), range(1, len(ids) + 1), strict=True)]
            ), text.encode()
    elif kinds == _INTS and 0 <= (least := min(ids)) <= (greatest := max(ids)) <= limits.VALUE_MAX:
        length = int_length(least)
        if length == int_length(greatest):
            return _equal_ids(TAG_INT, packed("q", ids), length, stride=8)
    encoded = [*map(identifier, ids)]
    return ends(encoded), b"".join(encoded)


def id_column_of_rows(rows: Any) -> Ids:
    """Encode event ids that are the rows of a numpy array of bytes."""
    length = rows.shape[1]
    return _equal_ids(TAG_BYTES, rows.tobytes(), length, stride=length)


def _equal_ids(tag: int, contents: bytes, length: int, *, stride: int) -> Ids:
    """Encode ids of one kind and length, whose contents begin `stride` bytes apart."""
    width = length + 1
    encoded = bytearray((tag,)) * (len(contents) // stride * width)
    for index in range(length):
        encoded[index + 1 :: width] = contents[index::stride]
    return packed("I", range(width, len(encoded) + 1, width)), bytes(encoded)


def ends(entries: Iterable[bytes]) -> bytes:
    """Encode the ends of a table's entries."""
    return packed("I", [*accumulate(map(len, entries))])


def property_set(items: Iterable[tuple[Any, Any]]) -> bytes:
    """Encode a property set canonically.

    TypeError: a key or value is no str; ValueError: one is out of bounds.
    """
    encoded = sorted([(str.encode(key), str.encode(value)) for key, value in items])
    parts: list[bytes] = []
    for key, value in encoded:
        if not 1 <= len(key) <= limits.PROPERTY_KEY_BYTES_MAX or len(value) > limits.PROPERTY_VALUE_BYTES_MAX:
            raise ValueError
        parts += (len(key).to_bytes(1, "little"), key, len(value).to_bytes(2, "little"), value)
    result = b"".join(parts)
    if len(result) > limits.PROPERTIES_BYTES_MAX:
        raise OverflowError
    return result


def property_column(
    rows: list[Any], items_of: Callable[[Any], Iterable[tuple[Any, Any]]] = lambda row: row
) -> tuple[int, bytes, list[bytes]]:
    """Encode the properties column. Return the table's entries as well.

    A row is any value that differs between different property sets. Each row is hashed, so it should have few
    parts. `items_of` returns a row's items, and is called once for each different row.
    """
    table: dict[bytes, int] = {b"": 0}
    numbers: dict[Any, int] = dict.fromkeys(rows, 0)
    for row in numbers:
        # Two rows with the same items in another order are one set.
        numbers[row] = table.setdefault(property_set(items_of(row)), len(table))
    entries = list(table)[1:]
    if len(numbers) == 1:
        return (lay.CONSTANT, packed("I", (1,)), entries) if entries else (lay.ABSENT, b"", [])
    return lay.PLAIN, packed("I", [*map(numbers.__getitem__, rows)]), entries


def check_code(code: Any) -> bytes:
    """Return a metric code's bytes. ValueError: it isn't a valid code."""
    if not isinstance(code, str) or _CODE.fullmatch(code) is None:
        raise ValueError
    return code.encode()


def assemble(
    indices: Sequence[int],
    codes: list[bytes],
    property_table: list[bytes],
    columns: tuple[tuple[int, bytes], ...],
    ids: Ids | None,
    texts: list[bytes] | None,
) -> Body:
    """Join the sections of a chunk: tables, the six columns up to properties, ids and texts (None: absent).

    Raises:
        TooLarge: the sections don't fit into one chunk.
    """
    code_bytes = b"".join(codes)
    property_bytes = b"".join(property_table)
    parts = [ends(codes), code_bytes]
    if property_table:
        parts += (ends(property_table), property_bytes)
    encodings = 0
    for number, (encoding, section) in enumerate(columns):
        encodings |= encoding << 4 * number
        parts.append(section)
    id_length = text_length = 0
    if ids is not None:
        encodings |= lay.PLAIN << 4 * lay.COLUMN_ID
        parts += ids
        id_length = len(ids[1])
    if texts is not None:
        encodings |= lay.PLAIN << 4 * lay.COLUMN_TEXT
        parts += (ends(texts), *texts)
        text_length = sum(map(len, texts))
    content = b"".join(parts)
    if lay.CHUNK_HEADER_BYTES + len(content) > limits.REQUEST_BYTES_MAX:
        raise TooLarge
    return Body(
        len(indices),
        encodings,
        len(codes),
        len(code_bytes),
        len(property_table),
        len(property_bytes),
        id_length,
        text_length,
        content,
        indices,
    )


def split(build: Callable[[Any, Any], Body], events: Any, indices: Sequence[int]) -> list[Body]:
    """Build one body if the events fit, else split them by halves, in order."""
    count = len(indices)
    if not count:
        return []
    if count <= limits.REQUEST_EVENTS_MAX:
        try:
            return [build(events, indices)]
        except TooLarge:
            assert count > 1, "a single event fits into a chunk"
    half = (count + 1) // 2
    return [
        *split(build, events[:half], indices[:half]),
        *split(build, events[half:], indices[half:]),
    ]
