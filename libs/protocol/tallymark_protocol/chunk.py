"""Writing chunks: a call's events become columns, and the columns become the bytes of `layout`.

This is the client's side of the chunk layout; `payload` reads it. The code is pure and hot. It touches an event no
more often than there are columns, and finds absent and constant columns by `list.count`, which compares identities
first. It checks numpy columns by their least and greatest entry, never one by one, and without importing numpy: a
column that has a `dtype` is a numpy column.

There are two steps. `prepare_events` and `prepare_columns` make **bodies**: chunks without producer, sequence and
time of sending. `seal` puts a header with these before the body, and so fixes the chunk's bytes: a retry sends the
same ones. `encode_events` and `encode_columns` do both steps.

An event that no chunk can hold is left out and reported as a `BadEvent`; a body's `indices` say which of the caller's
events it holds. The quick path assumes that all events are good and gives up at the first bad one; only then is each
event checked on its own. Events that are too large for one chunk are split by halves.
"""

from __future__ import annotations

import datetime as dt
import struct
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from tallymark_protocol import layout as lay
from tallymark_protocol import limits
from tallymark_protocol.chunk_sections import (
    GIVE_UP,
    Body,
    TooLarge,
    account_column,
    assemble,
    check_code,
    id_column,
    id_column_of_rows,
    identifier,
    operation_column,
    packed,
    property_column,
    property_set,
    seal,
    split,
    time_column,
    value_columns,
)
from tallymark_protocol.errors import InvalidRequestError, Reason, sentence
from tallymark_protocol.instants import COARSE_TIMES, COARSE_TIMES_END, coarse_unit
from tallymark_protocol.model import Event, OperationType, PropertySets

__all__ = [
    "BadEvent",
    "Body",
    "Chunk",
    "Encoded",
    "Prepared",
    "encode_columns",
    "encode_events",
    "prepare_columns",
    "prepare_events",
    "seal",
    "with_others_refused",
]

_UNSIGNED_MAX = 2**64 - 1
_TIME_MAX = 2**63 - 1
_SHOWN_CHARACTERS_MAX = 60
_SINGLE = struct.Struct("<Qq")  # account and value of a lone event
_SINGLE_DEFAULT = lay.CONSTANT << 4 * lay.COLUMN_ACCOUNT
_SINGLE_VALUE = _SINGLE_DEFAULT | lay.CONSTANT << 4 * lay.COLUMN_VALUE
_SINGLE_TIME = lay.CONSTANT << 4 * lay.COLUMN_TIME
_SINGLE_ID = lay.PLAIN << 4 * lay.COLUMN_ID
_NO_OPERATION = OperationType.NONE
_FIRST = range(1)
_NO_NUMBERS: Mapping[str, int] = MappingProxyType({})
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


_NONE_UNNAMED: Mapping[int, Event] = MappingProxyType({})


class BadEvent(msgspec.Struct, frozen=True):
    """An event that was left out of the chunks."""

    index: int  # in the caller's events
    reason: Reason
    message: str  # a sentence that begins with "event <index>: "


class Prepared(msgspec.Struct, frozen=True):
    """The bodies made of a call's events, and the events left out."""

    bodies: list[Body]
    bad: list[BadEvent]  # by ascending index
    unnamed: Mapping[int, Event] = _NONE_UNNAMED  # events of accounts whose numbers aren't known, by index


def with_others_refused(bad: Sequence[BadEvent], count: int) -> list[BadEvent]:
    """Return all `count` events of a call as left out, because some are bad and the events stand together."""
    by_index = {one.index: one for one in bad}
    reason = Reason.REFUSED_TOGETHER
    return [
        by_index.get(index) or BadEvent(index, reason, sentence(reason, index=index))
        for index in range(count)
    ]


class Chunk(NamedTuple):
    """A chunk ready to be sent."""

    data: bytes
    sequence: int
    body: Body


class Encoded(NamedTuple):
    """A call's chunks, with sequences from the given one upwards, and the events left out."""

    chunks: list[Chunk]
    bad: list[BadEvent]


# --- both steps in one ------------------------------------------------------------------------------------------


def encode_events(
    events: Sequence[Event], producer_id: int, sequence: int, first_sent_ns: int, flags: int = 0
) -> Encoded:
    """Encode events as chunks. Report events that can't be encoded, and encode the others.

    Raises:
        InvalidRequestError: an element of `events` is no `Event`.
    """
    return _sealed(prepare_events(events), producer_id, sequence, first_sent_ns, flags)


def encode_columns(
    metric_code: str,
    account_ids: Any,
    values: Any = 1,
    timestamps_ns: Any = None,
    ids: Any = None,
    properties: dict[str, Any] | None = None,
    operations: Any = None,
    *,
    producer_id: int,
    sequence: int,
    first_sent_ns: int,
    flags: int = 0,
) -> Encoded:
    """Encode columns of one metric's events as chunks; see `prepare_columns` for what a column may be."""
    prepared = prepare_columns(metric_code, account_ids, values, timestamps_ns, ids, properties, operations)
    return _sealed(prepared, producer_id, sequence, first_sent_ns, flags)


def _sealed(prepared: Prepared, producer_id: int, sequence: int, first_sent_ns: int, flags: int) -> Encoded:
    chunks = [
        Chunk(
            seal(body, producer_id=producer_id, sequence=number, first_sent_ns=first_sent_ns, flags=flags),
            number,
            body,
        )
        for number, body in enumerate(prepared.bodies, sequence)
    ]
    return Encoded(chunks, prepared.bad)


# --- events --------------------------------------------------------------------------------------------------


def prepare_events(events: Sequence[Event], numbers: Mapping[str, int] | None = None) -> Prepared:
    """Make bodies of events.

    `numbers` has the numbers of accounts by name. Events of other names are left out, as `unnamed`; None: no account may
    be a name.

    Bad events are left out: an account id that isn't a whole number of 0..2^64-1; a value that is a bool, a float or
    out of range; a naive or impossible timestamp; and any part that exceeds its limit.

    Raises:
        InvalidRequestError: an element of `events` is no `Event`.
    """
    if not events:
        return Prepared([], [])
    known = _NO_NUMBERS if numbers is None else numbers
    try:
        if len(events) == 1 and (single := _single_body(events[0], known)) is not None:
            return Prepared([single], [])
        return Prepared(split(partial(_event_body, numbers=known), events, range(len(events))), [])
    except GIVE_UP:
        good = []
        bad = []
        unnamed = {}
        for index, event in enumerate(events):
            if numbers is not None and _is_unnamed(event, known):
                unnamed[index] = event
                continue
            problem = _problem(index, event, known)
            if problem is None:
                good.append(index)
            else:
                bad.append(problem)
        if len(good) == len(events):
            raise  # all events are good: this is a defect here, or a lack of memory
        build = partial(_event_body, numbers=known)
        return Prepared(split(build, [events[index] for index in good], good), bad, unnamed)


def _is_unnamed(event: Any, numbers: Mapping[str, int]) -> bool:
    return isinstance(event, Event) and isinstance(event.account_id, str) and event.account_id not in numbers


@lru_cache(maxsize=1_024)
def _code_section(code: str) -> bytes:
    """Return the metric table of a single code."""
    encoded = check_code(code)
    return len(encoded).to_bytes(4, "little") + encoded


def _single_body(event: Event, numbers: Mapping[str, int]) -> Body | None:
    """Encode a single plain event to the same bytes in a fraction of the time. Return None if it isn't plain."""
    account, value, time = event.account_id, event.value, event.timestamp
    if type(account) is str:
        account = numbers.get(account, account)
    if (
        type(account) is not int
        or type(value) is not int
        or (time is not None and (type(time) is not int or not COARSE_TIMES_END <= time <= _TIME_MAX))
        or event.operation_type is not _NO_OPERATION
        or event.properties != {}
    ):
        return None
    try:
        content = _SINGLE.pack(account, value)
    except struct.error:  # a number is out of range, or needs a text
        return None
    table = _code_section(event.metric_code)
    if value == 1:
        encodings, content = _SINGLE_DEFAULT, table + content[:8]
    else:
        encodings, content = _SINGLE_VALUE, table + content
    if time is not None:
        encodings |= _SINGLE_TIME
        content += time.to_bytes(8, "little")
    id_bytes = 0
    if event.id is not None:
        encoded = identifier(event.id)
        id_bytes = len(encoded)
        encodings |= _SINGLE_ID
        content += id_bytes.to_bytes(4, "little") + encoded
    return Body(1, encodings, 1, len(table) - 4, 0, 0, id_bytes, 0, content, _FIRST)


def _event_body(
    events: Sequence[Event], indices: Sequence[int], numbers: Mapping[str, int] = _NO_NUMBERS
) -> Body:
    account_encoding, accounts = account_column([event.account_id for event in events], numbers)
    codes = [event.metric_code for event in events]
    metric_encoding, metrics = lay.ABSENT, b""
    if codes.count(codes[0]) == len(codes):
        code_table = [check_code(codes[0])]
    else:
        distinct = {code: number for number, code in enumerate(dict.fromkeys(codes))}
        if len(distinct) > limits.CHUNK_METRICS_MAX:
            raise TooLarge
        code_table = [check_code(code) for code in distinct]
        metric_encoding, metrics = lay.PLAIN, packed("H", [distinct[code] for code in codes])
    value_encoding, values, texts = value_columns([event.value for event in events])
    time_encoding, times = time_column([event.timestamp for event in events])
    operation_encoding, operations = operation_column([event.operation_type for event in events])
    rows = [event.properties for event in events]
    property_table: list[bytes] = []
    property_encoding, properties = lay.ABSENT, b""
    # Nearly every event has an empty dict. Any other false value is not a property set.
    if rows.count({}) != len(rows):
        items: list[Any] = [tuple(dict.items(row)) for row in rows]
        property_encoding, properties, property_table = property_column(items)
    ids = id_column([event.id for event in events])
    return assemble(
        indices,
        code_table,
        property_table,
        (
            (account_encoding, accounts),
            (metric_encoding, metrics),
            (value_encoding, values),
            (time_encoding, times),
            (operation_encoding, operations),
            (property_encoding, properties),
        ),
        ids,
        texts,
    )


# --- what is wrong with an event -----------------------------------------------------------------------------


def _problem(index: int, event: Any, numbers: Mapping[str, int]) -> BadEvent | None:
    """Return what is wrong with an event, or None. It finds every fault at which `_event_body` gives up."""
    if not isinstance(event, Event):
        raise InvalidRequestError(f"event {index} must be an Event, not of type {type(event).__name__}")
    checks: tuple[tuple[Reason, Callable[[Any], object], Any], ...] = (
        (Reason.INVALID_ACCOUNT, lambda account: account_column([account], numbers), event.account_id),
        (Reason.INVALID_METRIC_CODE, check_code, event.metric_code),
        (Reason.VALUE_OUT_OF_RANGE, lambda value: value_columns([value]), event.value),
        (Reason.INVALID_TIMESTAMP, lambda time: time_column([time]), event.timestamp),
        (Reason.BAD_OPERATION, lambda operation: operation_column([operation]), event.operation_type),
        (Reason.INVALID_PROPERTY, lambda row: property_column([tuple(dict.items(row))]), event.properties),
        (Reason.INVALID_EVENT_ID, identifier, event.id),
    )
    for reason, check, value in checks:
        try:
            check(value)
        except GIVE_UP as error:
            return _explain(index, reason, value, error)
    return None


def _explain(index: int, reason: Reason, value: Any, error: Exception) -> BadEvent:
    detail = _shown(value)
    if reason == Reason.VALUE_OUT_OF_RANGE:
        if isinstance(value, str):
            too_long = len(value.encode("utf-8", "surrogatepass")) >= limits.VALUE_TEXT_BYTES_MAX
            reason = Reason.VALUE_TEXT_TOO_LARGE if too_long else Reason.VALUE_NOT_TEXT
            detail = str(error)
        elif not isinstance(error, OverflowError):
            reason = Reason.VALUE_NOT_NUMBER
            hint = _scaled(detail) if hasattr(value, "__float__") else "pass an int"
            message = f"its value must be a whole number, not {detail} of type {type(value).__name__}: {hint}"
            return BadEvent(index, reason, f"event {index}: {message}")
    elif reason == Reason.INVALID_PROPERTY and isinstance(error, OverflowError):
        reason = Reason.PROPERTIES_TOO_LARGE
    elif reason == Reason.INVALID_TIMESTAMP:
        if _before_epoch(value):
            reason = Reason.TIME_BEFORE_EPOCH
        elif unit := coarse_unit(value):
            message = f"its timestamp {value} seems to be in {unit}: pass nanoseconds, or an aware datetime"
            return BadEvent(index, reason, f"event {index}: {message}")
    return BadEvent(index, reason, sentence(reason, index=index, detail=detail))


def _before_epoch(value: Any) -> bool:
    """Return whether a refused time is an instant before 1970."""
    if isinstance(value, dt.datetime):
        try:
            return value.utcoffset() is not None and value < _EPOCH
        except GIVE_UP:  # a time zone that has no offset for that time
            return False
    return isinstance(value, int) and not isinstance(value, bool) and value < 0


def _shown(value: object) -> str:
    try:
        text = repr(value)
    except Exception:  # the value's own repr fails, as that of an int with very many digits does
        return f"a {type(value).__name__}"
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else text[:_SHOWN_CHARACTERS_MAX] + "…"


# --- columns -------------------------------------------------------------------------------------------------


class _Columns:
    """Columns of equal length, each a list, an integer array with a `dtype`, or one value for all events."""

    __slots__ = ("accounts", "code", "count", "ids", "operations", "properties", "times", "values")

    def __init__(
        self,
        code: str,
        count: int,
        accounts: Any,
        values: Any,
        times: Any,
        operations: Any,
        ids: Any,
        properties: dict[str, Any] | PropertySets,
    ) -> None:
        self.code = code
        self.count = count
        self.accounts = accounts
        self.values = values
        self.times = times
        self.operations = operations
        self.ids = ids
        self.properties = properties

    def __getitem__(self, part: slice) -> _Columns:
        """Cut all columns alike. `split` calls it with slices."""
        return _Columns(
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


def prepare_columns(
    metric_code: str,
    account_ids: Any,
    values: Any = 1,
    timestamps_ns: Any = None,
    ids: Any = None,
    properties: dict[str, Any] | PropertySets | None = None,
    operations: Any = None,
    numbers: Mapping[str, int] | None = None,
) -> Prepared:
    """Make bodies of columns.

    A column is a numpy array of an integer type, an `array.array`, a memoryview, a list or another iterable, or one
    value for all events. All columns have the same length.

    Args:
        metric_code: the metric of all events.
        account_ids: integers, or names.
        values: integers; strings for a COUNT_UNIQUE metric of strings.
        timestamps_ns: nanoseconds since the Unix epoch; None: the time when the event is stored. Lists may hold
            datetimes.
        ids: event ids; None, alone or in a list, means no id. A numpy array of bytes with two dimensions has an id in each
            row.
        properties: by key one string for all events, or a list with a string or None (missing) for each; or the properties'
            sets.
        operations: of `OperationType`.
        numbers: as for `prepare_events`.

    Raises:
        InvalidRequestError: a column has another length, or a type that no event can have.
    """
    try:
        check_code(metric_code)
    except ValueError:
        raise InvalidRequestError(
            f"a metric code is 1 to 64 characters of a-z A-Z 0-9 _ . : -, not {_shown(metric_code)}"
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
        return Prepared([], [])
    if count > 1 and named["ids"] is not None and not _is_column(named["ids"]):
        raise InvalidRequestError(
            "one id for several events would make all but the first duplicates: pass a list"
        )
    columns = _Columns(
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
    try:
        build = _column_body if not numbers else partial(_column_body, numbers=numbers)
        return Prepared(split(build, columns, range(count)), [])
    except GIVE_UP:
        # An event is bad, or of an unknown name: encode the events one by one, which finds it and sends the others.
        return prepare_events(_events(columns), numbers)


def _column_body(columns: _Columns, indices: Sequence[int], numbers: Mapping[str, int] = _NO_NUMBERS) -> Body:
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
    column: Any, kind: str, count: int, *, is_time: bool = False, numbers: Mapping[str, int] = _NO_NUMBERS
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


def _properties_of(columns: _Columns) -> tuple[int, bytes, list[bytes]]:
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


def _events(columns: _Columns) -> list[Event]:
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
    """Bring an argument into one of the three forms of `_Columns`."""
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
                f"{name}: arrays of bytes lose zeros at the end of a value; pass a list"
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


def _scaled(value: str) -> str:
    return f"use scale(), such as scale({value}, 3) for a metric with three decimals"


def _checked_kind(name: str, kind: str, value: Any) -> Any:
    """Refuse types that an integer column can't have, with a hint, and turn a numpy scalar into a plain value."""
    if kind == "f":
        raise InvalidRequestError(f"{name} must hold whole numbers, not floats: {_scaled('value')}")
    if kind == "M":
        raise InvalidRequestError(
            f"{name} must hold whole nanoseconds: use .astype('datetime64[ns]').astype('int64')"
        )
    if kind not in "iuOUT":
        raise InvalidRequestError(f"{name} can't hold values of type {getattr(value, 'dtype', 'bool')}")
    return value.item()
