"""The format of log records in a backup: a header, then the payload exactly as it was logged.

::

    0   u32  CRC-32C of [4, end of the payload)     36  i64  append time, ns
    4   u32  length of the payload                  44  i64  lowest event time, ns
    8   u32  offsets taken                          52  i64  highest event time, ns
    12  u8   kind, 7 bytes 0                        60       payload
    20  i64  epoch
    28  i64  base offset
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

import google_crc32c

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.wal import RecordMeta

_HEAD: Final = struct.Struct("<IIIB7xqqqqq")


def pack_record(meta: RecordMeta, payload: bytes) -> bytes:
    """Return a record's header followed by its payload."""
    packed = bytearray(
        _HEAD.pack(
            0,
            len(payload),
            meta.count,
            meta.kind,
            meta.epoch,
            meta.base_offset,
            meta.append_ns,
            meta.min_time_ns,
            meta.max_time_ns,
        )
    )
    packed += payload
    packed[:4] = int(google_crc32c.value(bytes(packed[4:]))).to_bytes(4, "little")
    return bytes(packed)


def unpack_records(partition: int, data: memoryview) -> Iterator[tuple[RecordMeta, bytes]]:
    """Yield the records of a run of packed records.

    Raises:
        RemoteProtocolError: a record is truncated or damaged.
    """
    at = 0
    while at < len(data):
        if len(data) - at < _HEAD.size:
            raise RemoteProtocolError("a packed record is truncated")
        crc, length, count, kind, epoch, base, append_ns, low, high = _HEAD.unpack_from(data, at)
        end = at + _HEAD.size + length
        if end > len(data) or google_crc32c.value(bytes(data[at + 4 : end])) != crc:
            raise RemoteProtocolError(f"a packed record at byte {at} is damaged")
        meta = RecordMeta(partition, kind, epoch, base, count, append_ns, low, high)
        yield meta, bytes(data[at + _HEAD.size : end])
        at = end
