"""The bytes of a tracked event, and their framing in an outbox's segments. Pure.

A **payload** is a MessagePack array: the time of the call, then the event's fields. In a segment, each payload is a **record**::

    0      2          6          10
    | mark | length   | CRC-32   | payload

The checksum covers the payload, and starts from that of the segment's name. So an event's text can't pass for a record when
a reader looks for the next mark after damage.
"""

from __future__ import annotations

import struct
import zlib
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from tallymark.answers.entitlements import without_index
from tallymark_protocol import limits
from tallymark_protocol.chunks.invalid_events import problem_of
from tallymark_protocol.chunks.sections import GIVE_UP, check_code, property_set, whole
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import Event, OperationType
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.identifiers import decode_event_id, encode_event_id

PAYLOAD_BYTES_MAX: Final = 2 * limits.PROPERTIES_BYTES_MAX  # above that of any valid event
_MARK: Final = b"\xc1\x01"  # no UTF-8 text has the first byte; the second one is the format's version
_HEADER: Final = struct.Struct("<2sII")
RECORD_BYTES_MAX: Final = _HEADER.size + PAYLOAD_BYTES_MAX
_NO_OPERATION: Final = OperationType.NONE
_ID_BYTES_MAX: Final = limits.EVENT_ID_BYTES_MAX - 1


class Tracked(msgspec.Struct, array_like=True, gc=False):
    """A payload."""

    tracked_ns: int  # by the machine's clock; the event wasn't sent before
    account: int | str
    metric: str
    value: int | str
    time_ns: int
    properties: dict[str, str]
    operation: OperationType
    id: Any  # a text, or the canonical bytes of an id of another type

    def event(self) -> Event:
        """Return the event."""
        event_id = self.id if type(self.id) is str else decode_event_id(self.id)
        return Event(
            self.account, self.metric, self.value, self.time_ns, self.properties, self.operation, id=event_id
        )


_encode: Final = msgspec.msgpack.encode
tracked_of: Final = msgspec.msgpack.Decoder(Tracked).decode


def payload_of(event: Event, tracked_ns: int, time_ns: int, new_id: str) -> bytes:
    """Return an event's payload, with `time_ns` and `new_id` where it has no time or no id.

    Raises:
        InvalidRequestError: no server would accept the event.
    """
    try:
        account, metric, value, event_id = event.account_id, event.metric_code, event.value, event.id
        if (
            type(value) is int
            and 0 <= value <= limits.VALUE_MAX
            and event.timestamp is None
            and event.operation_type is _NO_OPERATION
            and type(properties := event.properties) is dict
            and (
                event_id is None
                or (type(event_id) is str and event_id.isascii() and 0 < len(event_id) <= _ID_BYTES_MAX)
            )
            and _is_plain(account, metric)
        ):
            if properties:
                property_set(properties.items())
            return _encode((tracked_ns, account, metric, value, time_ns, properties, 0, event_id or new_id))
    except GIVE_UP:
        pass  # the complete check names the fault
    return _encode(_checked(event, tracked_ns, time_ns, new_id))


@lru_cache(maxsize=16_384, typed=True)
def _is_plain(account: int | str, metric: str) -> bool:
    """Return whether an account and a metric are valid as they are. Raises one of `GIVE_UP` for some that aren't."""
    check_code(metric)
    if type(account) is str:
        account_of(account)
        return type(metric) is str
    return type(account) is int and 0 <= account <= limits.ACCOUNT_ID_MAX and type(metric) is str


def _checked(event: Event, tracked_ns: int, time_ns: int, new_id: str) -> Tracked:
    """Check any event, and convert its fields to the types of a payload."""
    if not isinstance(event, Event):
        raise InvalidRequestError(f"track takes one Event, not a value of type {type(event).__name__}")
    account, value = event.account_id, event.value
    if isinstance(account, str):
        account_of(account)
    if bad := problem_of(0, event, {account: 0} if isinstance(account, str) else {}):
        raise InvalidRequestError(f"the event is invalid: {without_index(bad.message)}")
    return Tracked(
        tracked_ns,
        _text(account) if isinstance(account, str) else whole(account),
        _text(event.metric_code),
        _text(value) if isinstance(value, str) else whole(value),
        time_ns if event.timestamp is None else to_ns(event.timestamp),
        {_text(key): _text(text) for key, text in event.properties.items()},
        OperationType(whole(event.operation_type)),
        new_id if event.id is None else encode_event_id(event.id),
    )


def _text(text: str) -> str:
    """Return the characters of a `str` of any subclass, such as an enum's member."""
    return str.encode(text).decode()


def seed_of(segment: str) -> int:
    """Return the start of the checksums in the segment with this name."""
    return zlib.crc32(segment.encode(errors="replace"))


def record_of(payload: bytes, seed: int) -> bytes:
    """Return a payload as a record."""
    return _HEADER.pack(_MARK, len(payload), zlib.crc32(payload, seed)) + payload


class Parsed(NamedTuple):
    """The records at the start of some bytes."""

    payloads: list[bytes]
    size: int  # of the bytes that are dealt with
    damaged: int  # of these, the bytes that are neither records nor a torn tail


def parse(data: bytes, seed: int, *, is_end: bool, most: int) -> Parsed:
    """Read up to `most` records.

    Args:
        data: at least `RECORD_BYTES_MAX` bytes, unless the segment ends with them.
        seed: of the segment.
        is_end: whether the segment ends with `data`. The beginning of a record, or zeros, are then a torn tail.
        most: of the records.
    """
    payloads: list[bytes] = []
    at = damaged = 0
    while at < len(data) and len(payloads) < most:
        if (payload := _payload_at(data, at, seed)) is not None:
            payloads.append(payload)
            at += _HEADER.size + len(payload)
            continue
        if not is_end and len(data) - at < RECORD_BYTES_MAX:
            break  # the record may go on behind `data`
        end = len(data) if is_end else len(data) - RECORD_BYTES_MAX + 1
        following = data.find(_MARK, at + 1, end + 1)
        while following >= 0 and _payload_at(data, following, seed) is None:
            following = data.find(_MARK, following + 1, end + 1)
        if following >= 0 or not is_end or not _is_torn(data[at:]):
            damaged += (end if following < 0 else following) - at
        at = end if following < 0 else following
    return Parsed(payloads, at, damaged)


def _payload_at(data: bytes, at: int, seed: int) -> bytes | None:
    start = at + _HEADER.size
    if start > len(data):
        return None
    mark, length, checksum = _HEADER.unpack_from(data, at)
    if mark != _MARK or not 0 < length <= PAYLOAD_BYTES_MAX:
        return None
    payload = data[start : start + length]
    return payload if len(payload) == length and zlib.crc32(payload, seed) == checksum else None


def _is_torn(tail: bytes) -> bool:
    """Return whether bytes are what an unfinished write leaves: the beginning of one record, and perhaps zeros."""
    written = tail.rstrip(b"\0")
    if len(written) < _HEADER.size:
        return _MARK.startswith(written[: len(_MARK)])
    mark, length, _ = _HEADER.unpack_from(written)
    return bool(mark == _MARK and len(written) - _HEADER.size < length <= PAYLOAD_BYTES_MAX)
