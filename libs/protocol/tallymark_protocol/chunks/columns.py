"""Encodes one metric's events, given as lists or numpy arrays, into the chunk format of `layout`.

A numpy column is validated by its minimum and maximum, never element by element. The module doesn't import
numpy: any column with a `dtype` is treated as a numpy array. If an event is invalid, `events` encodes the
events one by one and reports it.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.invalid_events import scale_hint, shown
from tallymark_protocol.chunks.sections import (
    NO_NUMBERS,
    Body,
    account_column,
    assemble,
    check_code,
    id_column,
    id_column_of_rows,
    operation_column,
    property_column,
    property_set,
    time_column,
    value_columns,
)
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import Event, OperationType, PropertySets
from tallymark_protocol.periods.instants import COARSE_TIMES, COARSE_TIMES_END

_UNSIGNED_MAX = 2**64 - 1


class Columns(msgspec.Struct, eq=False):
    """Columns of equal length, each a list, an integer array with a `dtype`, or one value for all events."""

    code: str
    count: int
    accounts: Any
    values: Any
    times: Any
    operations: Any
    ids: Any
    properties: dict[str, Any] | PropertySets

    def __getitem__(self, part: slice) -> Columns:
        """Cut all columns alike. `split` calls it with slices."""
        return Columns(
            self.code,
            len(range(self.count)[part]),
            _cut(self.accounts, part),
            _cut(self.values, part),
            _cut(self.times, part),
            _cut(self.operations, part),
            _cut(self.ids, part),
            PropertySets(self.properties.numbers[part], self.properties.sets)
            if isinstance(self.properties, PropertySets)
            else {key: _cut(column, part) for key, column in self.properties.items()},
        )


def columns_of(
    metric_code: str,
    account_ids: Any,
    values: Any,
    timestamps_ns: Any,
    ids: Any,
    properties: dict[str, Any] | PropertySets | None,
    operations: Any,
) -> Columns | None:
    """Check the columns of `chunk.prepare_columns`, and bring them into one form; None: they are empty.

    Raises as that function does.
    """
    try:
        check_code(metric_code)
    except ValueError:
        raise InvalidRequestError(
            f"a metric code is 1 to 64 characters of a-z A-Z 0-9 _ . : -, not {shown(metric_code)}"
        ) from None
    named = {
        "account_ids": _column("account_ids", account_ids),
        "values": _column("values", values),
        "timestamps_ns": _column("timestamps_ns", timestamps_ns),
        "ids": ids if _has_equal_ids(ids) else _column("ids", ids),
        "operations": _column("operations", operations),
    }
    lengths = {name: len(column) for name, column in named.items() if _is_column(column)}
    by_key: dict[str, Any] | PropertySets
    if isinstance(properties, PropertySets):
        by_key = properties
        lengths["properties"] = len(properties.numbers)
        if len(properties.numbers) and not 0 <= properties.numbers.min() <= properties.numbers.max() <= len(
            properties.sets
        ):
            raise InvalidRequestError(
                f"properties has numbers outside 0 to {len(properties.sets)}, the number of its sets"
            )
    else:
        by_key = {key: _column(f"properties[{key!r}]", column) for key, column in (properties or {}).items()}
        lengths.update(
            (f"properties[{key!r}]", len(column)) for key, column in by_key.items() if _is_column(column)
        )
    if len(set(lengths.values())) > 1:
        listed = ", ".join(f"{name} has {length}" for name, length in lengths.items())
        raise InvalidRequestError(f"columns differ in length: {listed}")
    count = next(iter(lengths.values()), 1)
    if count == 0:
        return None
    if count > 1 and named["ids"] is not None and not _is_column(named["ids"]):
        raise InvalidRequestError(
            "one id for several events would make all but the first duplicates: pass a list"
        )
    return Columns(
        metric_code,
        count,
        named["account_ids"],
        named["values"],
        named["timestamps_ns"],
        named["operations"],
        named["ids"] if _has_equal_ids(ids) else _listed(named["ids"], count),
        by_key
        if isinstance(by_key, PropertySets)
        else {key: column.tolist() if hasattr(column, "dtype") else column for key, column in by_key.items()},
    )


def column_body(columns: Columns, indices: Sequence[int], numbers: Mapping[str, int] = NO_NUMBERS) -> Body:
    """Encode columns that fit into a chunk. Raises one of `GIVE_UP` at a bad event."""
    count = columns.count
    value_encoding, values, texts = _integers(columns.values, "<i8", count)
    time_encoding, times = lay.ABSENT, b""
    if columns.times is not None:
        time_encoding, times, _ = _integers(columns.times, "<i8", count, is_time=True)
    account_encoding, accounts, _ = _integers(columns.accounts, "<u8", count, numbers=numbers)
    operation_encoding, operations = lay.ABSENT, b""
    if columns.operations is not None:
        operation_encoding, operations = operation_column(_listed(columns.operations, count))
    property_encoding, properties, property_table = _properties_of(columns)
    ids = columns.ids
    if ids is not None:
        ids = id_column_of_rows(ids) if _has_equal_ids(ids) else id_column(ids)
    return assemble(
        indices,
        [columns.code.encode()],
        property_table,
        (
            (account_encoding, accounts),
            (lay.ABSENT, b""),
            (value_encoding, values),
            (time_encoding, times),
            (operation_encoding, operations),
            (property_encoding, properties),
        ),
        ids,
        texts,
    )


def _integers(
    column: Any, kind: str, count: int, *, is_time: bool = False, numbers: Mapping[str, int] = NO_NUMBERS
) -> tuple[int, bytes, list[bytes] | None]:
    """Encode a column of numbers; `kind` is its numpy type on the wire."""
    if not hasattr(column, "dtype"):
        # A column of one value has one entry to check and encode.
        entries = column if isinstance(column, list) else [column]
        if kind == "<u8":
            return *account_column(entries, numbers), None
        if is_time:
            return *time_column(entries), None
        encoding, section, texts = value_columns(entries)
        return encoding, section, texts * count if texts is not None and len(entries) < count else texts
    least, greatest = int(column.min()), int(column.max())
    if kind == "<u8" or is_time:
        if least < 0 or (is_time and greatest > limits.VALUE_MAX):
            raise OverflowError
        if (
            is_time
            and least < COARSE_TIMES_END
            and any(
                ((column >= coarse.start) & (column < coarse.stop)).any() for coarse in COARSE_TIMES.values()
            )
        ):
            raise ValueError
    elif greatest > limits.VALUE_MAX:
        return value_columns(column.tolist())
    if least != greatest:
        return lay.PLAIN, column.astype(kind).tobytes(), None
    if kind == "<i8" and not is_time and least == 1:
        return lay.ABSENT, b"", None
    return lay.CONSTANT, (least & _UNSIGNED_MAX).to_bytes(8, "little"), None


def _properties_of(columns: Columns) -> tuple[int, bytes, list[bytes]]:
    if isinstance(columns.properties, PropertySets):
        numbers, sets = columns.properties
        if len(sets) <= columns.count:
            table = [property_set(entry.items()) for entry in sets]
            if b"" not in table and len(set(table)) == len(table):
                return lay.PLAIN, numbers.astype("<u4").tobytes(), table
        return property_column(numbers.tolist(), lambda number: sets[number - 1].items() if number else ())
    keys = list(columns.properties)
    several = [column for column in columns.properties.values() if isinstance(column, list)]
    if not several:
        single = [(key, value) for key, value in columns.properties.items() if value is not None]
        return property_column([tuple(single)])
    full = [
        column if isinstance(column, list) else [column] * columns.count
        for column in columns.properties.values()
    ]
    return property_column(
        list(zip(*full, strict=True)),
        lambda row: [(key, value) for key, value in zip(keys, row, strict=True) if value is not None],
    )


def events_of(columns: Columns) -> list[Event]:
    """Return the events of columns."""
    count = columns.count
    accounts = _listed(columns.accounts, count)
    values = _listed(columns.values, count)
    times = _listed(columns.times, count) or [None] * count
    operations = _listed(columns.operations, count) or [OperationType.NONE] * count
    ids = columns.ids
    if _has_equal_ids(ids):
        ids = [row.tobytes() for row in ids]
    elif ids is None:
        ids = [None] * count
    properties: list[dict[str, str]]
    if isinstance(columns.properties, PropertySets):
        numbers, sets = columns.properties
        properties = [dict(sets[number - 1]) if number else {} for number in numbers.tolist()]
    else:
        by_key = {key: _listed(column, count) or [None] * count for key, column in columns.properties.items()}
        properties = [
            {key: column[i] for key, column in by_key.items() if column[i] is not None} for i in range(count)
        ]
    return [
        Event(
            accounts[i],
            columns.code,
            values[i],
            times[i],
            properties[i],
            operations[i],
            None,
            ids[i],
        )
        for i in range(count)
    ]


def _listed(column: Any, count: int) -> Any:
    """Return a column as a list of plain Python values; None stays None (an absent column)."""
    if column is None or isinstance(column, list):
        return column
    return column.tolist() if hasattr(column, "dtype") else [column] * count


def _cut(column: Any, part: slice) -> Any:
    return column[part] if _is_column(column) else column


def _has_equal_ids(ids: Any) -> bool:
    """Return whether ids are the rows of an array of bytes."""
    kind = getattr(ids, "dtype", None)
    return (
        kind is not None
        and kind == "uint8"
        and ids.ndim == 2
        and 0 < ids.shape[1] < limits.EVENT_ID_BYTES_MAX
    )


def _is_column(column: Any) -> bool:
    return isinstance(column, list) or hasattr(column, "dtype")


def _column(name: str, value: Any) -> Any:
    """Bring an argument into one of the three forms of `Columns`."""
    if value is None or isinstance(value, (list, str, bytes)):
        return value
    if hasattr(value, "to_numpy"):
        value = value.to_numpy()
    kind = getattr(getattr(value, "dtype", None), "kind", None)
    if kind is not None:
        if value.ndim > 1:
            raise InvalidRequestError(f"{name} must have one dimension, not {value.ndim}")
        if kind == "S":
            raise InvalidRequestError(
                f"{name}: arrays of bytes lose zeros at the end of a value; pass a list, or for ids rows of "
                "uint8"
            )
        if kind not in "iuOUT" or not value.ndim:
            return _checked_kind(name, kind, value)
        # A masked array's list has None for each masked value.
        return value if kind in "iu" and len(value) and not hasattr(value, "mask") else value.tolist()
    if isinstance(value, (array, memoryview)):
        form = value.typecode if isinstance(value, array) else value.format
        if form in {"f", "d", "?"}:
            _checked_kind(name, "b" if form == "?" else "f", value)
        return value.tolist()
    if isinstance(value, float):
        return _checked_kind(name, "f", value)
    if hasattr(value, "__index__") or not isinstance(value, Iterable):
        return value
    return list(value)


def _checked_kind(name: str, kind: str, value: Any) -> Any:
    """Refuse types that an integer column can't have, with a hint; unwrap a numpy scalar."""
    if kind == "f":
        hint = f": {scale_hint('value')}" if name == "values" else ""
        raise InvalidRequestError(f"{name} must hold whole numbers, not floats{hint}")
    if kind == "M":
        raise InvalidRequestError(
            f"{name} must hold whole nanoseconds: use .astype('datetime64[ns]').astype('int64')"
        )
    if kind not in "iuOUT":
        raise InvalidRequestError(f"{name} can't hold values of type {getattr(value, 'dtype', 'bool')}")
    return value.item()
