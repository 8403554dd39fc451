"""Decodes individual events of a validated chunk or payload in Python, where only a few are needed."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_ACCOUNT_ENCODING,
    C_EVENTS,
    C_ID_BYTES,
    C_ID_ENDS,
    C_PROPERTY_BYTES,
    C_PROPERTY_ENDS,
    C_TEXT_BYTES,
    C_TEXT_ENDS,
    Bytes,
    Columns,
    parse_properties,
)
from tallymark_protocol.model import Event, OperationType

Ints = npt.NDArray[np.int64]
_Unpack = Callable[[Any, int], tuple[int, ...]]  # reads numbers at a position of an array of bytes

_NUMBER_TAG: Final = 2  # of a number in the text column
_NUMBERS: Final[dict[tuple[int, bool], _Unpack]] = {  # by width, and whether the number is signed
    (struct.calcsize(kind), kind.islower()): struct.Struct(f"<{kind}").unpack_from for kind in "BIQq"
}
_BOUNDS: Final[_Unpack] = struct.Struct("<2I").unpack_from


class SingleEvent(NamedTuple):
    """An event, but for its metric and its time."""

    account: int
    value: int
    properties: bytes  # as a property set
    id: bytes  # in its typed form; empty: none


def positions_of(data: Bytes, columns: Columns, metric: int, verdicts: Bytes | None) -> list[int]:
    """Return the positions of the accepted events of one entry of a payload's metric table."""
    count = int(columns[C_EVENTS])
    chosen = np.full(count, metric == 0)
    if columns[C_ACCOUNT_ENCODING + lay.COLUMN_METRIC] == lay.PLAIN:
        start = int(columns[C_ACCOUNT + lay.COLUMN_METRIC])
        chosen = data[start : start + 2 * count].view("<u2") == metric
    if verdicts is not None:
        chosen &= verdicts == 0
    return np.flatnonzero(chosen).tolist()


def read_event(data: Bytes, columns: Columns, event: int) -> SingleEvent:
    """Return an event of a located payload."""
    properties = _number(data, columns, lay.COLUMN_PROPERTIES, 4, event, absent=0)
    return SingleEvent(
        _number(data, columns, lay.COLUMN_ACCOUNT, 8, event, absent=0),
        _number(data, columns, lay.COLUMN_VALUE, 8, event, absent=1, signed=True),
        _entry(data, columns, C_PROPERTY_ENDS, C_PROPERTY_BYTES, properties - 1) if properties else b"",
        _entry(data, columns, C_ID_ENDS, C_ID_BYTES, event)
        if columns.item(C_ACCOUNT_ENCODING + lay.COLUMN_ID) == lay.PLAIN
        else b"",
    )


def read_whole(data: Bytes, columns: Columns, event: int, metric_code: str, event_id: str) -> Event:
    """Return an event of a located payload as it was sent, but for its id."""
    single, time_ns = read_event(data, columns, event), read_time(data, columns, event)
    text = b""
    if columns[C_ACCOUNT_ENCODING + lay.COLUMN_TEXT] == lay.PLAIN:
        text = _entry(data, columns, C_TEXT_ENDS, C_TEXT_BYTES, event)
    value: int | str = single.value
    if text:
        is_number = text[0] == _NUMBER_TAG
        value = int.from_bytes(text[1:], "little") if is_number else text[1:].decode()
    return Event(
        single.account,
        metric_code,
        value,
        None if time_ns == lay.TIME_ABSENT else time_ns,
        parse_properties(single.properties),
        OperationType(_number(data, columns, lay.COLUMN_OPERATION, 1, event, absent=0)),
        id=event_id,
    )


def read_time(data: Bytes, columns: Columns, event: int) -> int:
    """Return the time of an event of a located payload, as it was sent."""
    absent = lay.TIME_ABSENT
    return _number(data, columns, lay.COLUMN_TIME, 8, event, absent=absent, signed=True)


def metric_numbers(data: Bytes, columns: Columns) -> Ints:
    """Return by event the index of its metric in the payload's table."""
    return _array(data, columns, lay.COLUMN_METRIC, "<u2", 0)


def account_numbers(data: Bytes, columns: Columns) -> npt.NDArray[np.uint64]:
    """Return by event the number of its account."""
    return _array(data, columns, lay.COLUMN_ACCOUNT, "<u8", 0)


def sent_times(data: Bytes, columns: Columns) -> Ints:
    """Return by event its time as it was sent."""
    return _array(data, columns, lay.COLUMN_TIME, "<i8", lay.TIME_ABSENT)


def sent_values(data: Bytes, columns: Columns) -> Ints:
    """Return by event its value."""
    return _array(data, columns, lay.COLUMN_VALUE, "<i8", 1)


def ids_starting_with(data: Bytes, columns: Columns, prefix: bytes) -> npt.NDArray[np.bool_]:
    """Return by event whether its id, in its typed form, begins with `prefix`."""
    found = np.zeros(int(columns[C_EVENTS]), np.bool_)
    if columns[C_ACCOUNT_ENCODING + lay.COLUMN_ID] == lay.PLAIN:
        ends = data[columns[C_ID_ENDS] : columns[C_ID_BYTES]].view("<u4").astype(np.int64)
        lengths = np.diff(ends, prepend=0)
        rows = np.flatnonzero(lengths >= len(prefix))
        heads = data[int(columns[C_ID_BYTES]) + (ends - lengths)[rows, None] + np.arange(len(prefix))]
        found[rows] = (heads == np.frombuffer(prefix, np.uint8)).all(axis=1)
    return found


def property_numbers(data: Bytes, columns: Columns) -> Ints:
    """Return by event the number of its property set; 0: it has none."""
    return _array(data, columns, lay.COLUMN_PROPERTIES, "<u4", 0)


def property_set_at(data: Bytes, columns: Columns, number: int) -> bytes:
    """Return the property set that a number of `property_numbers` names."""
    return _entry(data, columns, C_PROPERTY_ENDS, C_PROPERTY_BYTES, number - 1) if number else b""


def taking_columns(data: Bytes, columns: Columns) -> tuple[list[int], list[int], list[int], list[int]]:
    """Return the accounts, metric indexes, values and times of a payload's events, as they were sent."""
    return (
        account_numbers(data, columns).tolist(),
        metric_numbers(data, columns).tolist(),
        sent_values(data, columns).tolist(),
        sent_times(data, columns).tolist(),
    )


def _array(data: Bytes, columns: Columns, column: int, kind: str, absent: int) -> npt.NDArray[Any]:
    count, encoding = int(columns[C_EVENTS]), columns[C_ACCOUNT_ENCODING + column]
    if encoding == lay.ABSENT:
        return np.full(count, absent, _wide(kind))
    start = int(columns[C_ACCOUNT + column])
    is_plain = encoding == lay.PLAIN
    found = data[start : start + (count if is_plain else 1) * int(kind[2])].view(kind)
    return found.astype(_wide(kind)) if is_plain else np.full(count, found[0], _wide(kind))


def _wide(kind: str) -> str:
    return kind if kind[2] == "8" else "<i8"


def _number(
    data: Bytes, columns: Columns, column: int, width: int, event: int, *, absent: int, signed: bool = False
) -> int:
    encoding = columns.item(C_ACCOUNT_ENCODING + column)
    if encoding == lay.ABSENT:
        return absent
    start = columns.item(C_ACCOUNT + column) + (width * event if encoding == lay.PLAIN else 0)
    return _NUMBERS[width, signed](data, start)[0]


def _entry(data: Bytes, columns: Columns, ends: int, content: int, number: int) -> bytes:
    """Return an entry of a table, given the indexes in `columns` of the table's ends and content."""
    at, base = columns.item(ends), columns.item(content)
    start, end = _BOUNDS(data, at + 4 * number - 4) if number else (0, *_NUMBERS[4, False](data, at))
    return data[base + start : base + end].tobytes()
