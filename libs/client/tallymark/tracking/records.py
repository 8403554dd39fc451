"""The framing of payloads in an outbox's files. Pure.

In a file, each payload of `entries` is a **record**::

    0       2          6          10
    | magic | length   | CRC-32   | payload

The checksum covers the payload, and starts from that of the file's name. So an event's text can't pass for a
record when a reader looks for the next magic number after damage.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final, NamedTuple

from tallymark_protocol import limits

PAYLOAD_BYTES_MAX: Final = 2 * limits.PROPERTIES_BYTES_MAX  # above that of any valid event
_MAGIC: Final = b"\xc1\x01"  # no UTF-8 text has the first byte; the second one is the format's version
_HEADER: Final = struct.Struct("<2sII")
RECORD_BYTES_MAX: Final = _HEADER.size + PAYLOAD_BYTES_MAX


def seed_of(segment: str) -> int:
    """Return the start of the checksums in the segment with this name."""
    return zlib.crc32(segment.encode(errors="replace"))


def record_of(payload: bytes, seed: int) -> bytes:
    """Return a payload as a record."""
    return _HEADER.pack(_MAGIC, len(payload), zlib.crc32(payload, seed)) + payload


class Parsed(NamedTuple):
    """The records at the start of some bytes."""

    payloads: list[bytes]
    size: int  # of the bytes that are dealt with
    # of these, the bytes that are no records. An unfinished write looks like a file that was cut short
    damaged: int


def parse(data: bytes, seed: int, *, is_end: bool, most: int) -> Parsed:
    """Read up to `most` records.

    Args:
        data: at least `RECORD_BYTES_MAX` bytes, unless the segment ends with them.
        seed: of the segment.
        is_end: whether the segment ends with `data`.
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
        following = data.find(_MAGIC, at + 1, end + 1)
        while following >= 0 and _payload_at(data, following, seed) is None:
            following = data.find(_MAGIC, following + 1, end + 1)
        damaged += (end if following < 0 else following) - at
        at = end if following < 0 else following
    return Parsed(payloads, at, damaged)


def _payload_at(data: bytes, at: int, seed: int) -> bytes | None:
    start = at + _HEADER.size
    if start > len(data):
        return None
    magic, length, checksum = _HEADER.unpack_from(data, at)
    if magic != _MAGIC or not 0 < length <= PAYLOAD_BYTES_MAX:
        return None
    payload = data[start : start + length]
    return payload if len(payload) == length and zlib.crc32(payload, seed) == checksum else None
