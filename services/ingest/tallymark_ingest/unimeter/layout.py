"""The wire format of Unimeter's protocol: structures, constants and strings.

A request is a 16-byte header and a payload; a response is a 12-byte header and a payload. All integers are
little-endian::

    request  0  u32  magic                   response  0  u8   status; for a push, its type
             4  u8   version, 1                        1  3 bytes 0
             5  u8   type (`Kind`)                     4  u32  request id; 0: a push
             6  u16  partition, not used here          8  u32  payload length
             8  u32  payload length
            12  u32  request id

Strings are UTF-8 in fixed-width fields, and end at the first zero byte. Clients may truncate a long string in
the middle of a character.
"""

from __future__ import annotations

import codecs
import enum
import struct
from typing import Final

FIRST_BYTES: Final = bytes.fromhex("01eeffc0")  # of each request: the magic 0xC0FFEE01
VERSION: Final = 1

REQUEST: Final = struct.Struct("<4sBBHII")
ANSWER: Final = struct.Struct("<B3xII")

INGEST_HEAD: Final = struct.Struct("<II")  # events, properties of all events
ROW_BYTES: Final = 96  # of an event, and of a property
INGESTED: Final = struct.Struct("<IIQ")  # stored, duplicates, last offset

METRIC: Final = struct.Struct("<64sBBBx64s")  # code, aggregation, "recurring", dimensions, field name
DIMENSION: Final = struct.Struct("<32sB3x256s")  # key, values, values of 32 bytes each
THRESHOLDS: Final = struct.Struct("<B7x")
THRESHOLD: Final = struct.Struct("<32sQB7x")  # code, value, whether it recurs
PERIOD: Final = struct.Struct("<BB6x")  # type, cycle day
VALUES_MAX: Final = 8  # of a dimension
DIMENSIONS_MAX: Final = 4  # in records for clients, and of a breakdown

USAGE: Final = struct.Struct("<Qqq64sB7x")  # account, start, end, code, filters or keys
CURRENT_USAGE: Final = struct.Struct("<Q64s")
TOTALS: Final = struct.Struct("<QQQQQqQ")  # sum (low, high), count, max, last value, last time, flags
GROUP: Final = struct.Struct("<B7x128s128s")  # keys, then four keys and four values
EVENTS: Final = struct.Struct("<Qqq")  # account, since, until, both included
EVENT: Final = struct.Struct("<QqQ64sQB7x")  # offset, time, account, code, value, operation
ALERTS: Final = struct.Struct("<QQ")  # account or 0, since
ALERT: Final = struct.Struct("<QQ64s32sQq8x")  # offset, account, metric, threshold, value, time
COUNT: Final = struct.Struct("<I4x")  # before the records of a list
PUSH_TAIL: Final = struct.Struct("<B7x")  # node id

CODE_BYTES: Final = 64
NAME_BYTES: Final = 32
ADDRESS_BYTES: Final = 24
LEADERS: Final = 256

UNSIGNED_MAX: Final = 2**64 - 1


class Kind(enum.IntEnum):
    """The types of requests and pushes."""

    INGEST_ASYNC = 0x00
    INGEST_SYNC = 0x01
    PARTITION_MAP = 0x10
    METRIC_PUT = 0x20
    METRIC_DELETE = 0x21
    METRIC_LIST = 0x22
    USAGE = 0x30
    CURRENT_USAGE = 0x31
    EVENTS = 0x32
    ALERTS = 0x33
    PUSH_ALERTS = 0x34
    ALERT_PUSH = 0x35  # to clients
    BREAKDOWN = 0x36


class Status(enum.IntEnum):
    """The statuses that are sent. Others make clients report success, or break them."""

    OK = 0
    DUPLICATES = 1  # all events were stored before
    FAILED = 2
    PARTLY = 3  # some events are stored, others are refused
    BUSY = 6  # the client may repeat the request: no event counts twice


def text_of(field: bytes) -> str:
    """Return a field's text, without a last character that was cut."""
    # The input is not final: the field may end within a character.
    return codecs.utf_8_decode(field.partition(b"\0")[0], "replace", False)[0]


def field_of(text: str, width: int) -> bytes:
    """Return a text as a field with a zero byte at its end. A long text is cut between two characters."""
    encoded = text.encode("utf-8", "replace")
    if len(encoded) >= width:
        encoded = encoded[: width - 1].decode("utf-8", "ignore").encode()
    return encoded.ljust(width, b"\0")


def answer_of(status: int, request_id: int, payload: bytes = b"") -> bytes:
    """Return the bytes of an answer, or of a push."""
    return ANSWER.pack(status, request_id, len(payload)) + payload
