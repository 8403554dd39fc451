"""Encodes the events of a call into chunks, in the column format of `layout`.

This is the client side of the chunk format; `payload` reads it. The code is pure and on the hot path. It
visits each event at most once per column, and detects absent and constant columns with `list.count`, which
compares identities first. `columns` encodes input that the caller already passes as columns.

Encoding has two steps. `prepare_events` and `prepare_columns` build **bodies**: chunks without producer id,
sequence number and send time. `seal` prepends a header with those three fields, which fixes the chunk's
bytes: a retry sends the same bytes. `encode_events` and `encode_columns` do both steps.

An event that can't be encoded is left out and reported as a `BadEvent`; a body's `indices` list which of the
caller's events it contains. The fast path assumes that all events are valid and stops at the first invalid
event; only then is each event checked individually. A list of events that is too large for one chunk is split
in half, recursively.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.columns import column_body, columns_of, events_of
from tallymark_protocol.chunks.invalid_events import BadEvent, problem_of, with_others_refused
from tallymark_protocol.chunks.sections import (
    GIVE_UP,
    NO_NUMBERS,
    Body,
    TooLarge,
    account_column,
    assemble,
    check_code,
    id_column,
    identifier,
    operation_column,
    packed,
    property_column,
    seal,
    split,
    time_column,
    value_columns,
)
from tallymark_protocol.model import Event, OperationType, PropertySets
from tallymark_protocol.periods.instants import COARSE_TIMES_END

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

_TIME_MAX = 2**63 - 1
_SINGLE = struct.Struct("<Qq")  # account and value of a lone event
_SINGLE_DEFAULT = lay.CONSTANT << 4 * lay.COLUMN_ACCOUNT
_SINGLE_VALUE = _SINGLE_DEFAULT | lay.CONSTANT << 4 * lay.COLUMN_VALUE
_SINGLE_TIME = lay.CONSTANT << 4 * lay.COLUMN_TIME
_SINGLE_ID = lay.PLAIN << 4 * lay.COLUMN_ID
_NO_OPERATION = OperationType.NONE
_FIRST = range(1)
_NONE_UNNAMED: Mapping[int, Event] = MappingProxyType({})


class Prepared(msgspec.Struct, frozen=True):
    """The bodies made of a call's events, and the events left out."""

    bodies: list[Body]
    bad: list[BadEvent]  # by ascending index
    unnamed: Mapping[int, Event] = _NONE_UNNAMED  # events of accounts whose numbers aren't known, by index


class Chunk(NamedTuple):
    """A chunk ready to be sent."""

    data: bytes
    sequence: int
    body: Body


class Encoded(NamedTuple):
    """A call's chunks, with sequences from the given one upwards, and the events left out."""

    chunks: list[Chunk]
    bad: list[BadEvent]


# ---------------------------------------------------------------- both steps in one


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


# ---------------------------------------------------------------- events


def prepare_events(events: Sequence[Event], numbers: Mapping[str, int] | None = None) -> Prepared:
    """Make bodies of events.

    `numbers` has the numbers of accounts by name. Events of other names are left out, as `unnamed`; None: no
    account may be a name.

    Bad events are left out: an account id that isn't a whole number of 0..2^64-1; a value that is a bool, a
    float or out of range; a naive or impossible timestamp; and any part that exceeds its limit.

    Raises:
        InvalidRequestError: an element of `events` is no `Event`.
    """
    if not events:
        return Prepared([], [])
    known = NO_NUMBERS if numbers is None else numbers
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
            problem = problem_of(index, event, known)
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
    """Encode a single plain event to the same bytes in a fraction of the time.

    Return None if it isn't plain.
    """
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
    events: Sequence[Event], indices: Sequence[int], numbers: Mapping[str, int] = NO_NUMBERS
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


# ---------------------------------------------------------------- columns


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

    A column is a numpy array of an integer type, an `array.array`, a memoryview, a list or another iterable,
    or one value for all events. All columns have the same length.

    Args:
        metric_code: the metric of all events.
        account_ids: integers, or names.
        values: integers; strings for a COUNT_UNIQUE metric of strings.
        timestamps_ns: nanoseconds since the Unix epoch; None: the time when the event is stored. Lists may
            hold datetimes.
        ids: event ids; None, alone or in a list, means no id. A numpy array of bytes with two dimensions has
            an id in each row.
        properties: by key one string for all events, or a list with a string or None (missing) for each; or
            the properties' sets.
        operations: of `OperationType`.
        numbers: as for `prepare_events`.

    Raises:
        InvalidRequestError: a column has another length, or a type that no event can have.
    """
    columns = columns_of(metric_code, account_ids, values, timestamps_ns, ids, properties, operations)
    if columns is None:
        return Prepared([], [])
    try:
        build = column_body if not numbers else partial(column_body, numbers=numbers)
        return Prepared(split(build, columns, range(columns.count)), [])
    except GIVE_UP:
        # An event is bad, or of an unknown name: encode the events one by one, which finds it and sends the
        # others.
        return prepare_events(events_of(columns), numbers)
