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
from collections.abc import Iterable, Iterator
from typing import Final

import google_crc32c

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.wal import RecordMeta, Wal
from tallymark_store.wal.format import INTERNAL_KINDS, PAYLOAD_BYTES_MAX, ByteArray

_HEAD: Final = struct.Struct("<IIIB7xqqqqq")
HEADER_BYTES: Final = _HEAD.size
_SYNC_BYTES: Final = 8 * 1024 * 1024  # of the log between two syncs


def pack_record(meta: RecordMeta, payload: bytes | ByteArray) -> bytes:
    """Return a record's header followed by its payload, which must be read-only."""
    return pack_records([(meta, payload)])


def pack_records(records: Iterable[tuple[RecordMeta, bytes | ByteArray]]) -> bytes:
    """Like `pack_record`, for consecutive records. Each payload is copied once."""
    pieces: list[bytes | memoryview] = []
    for meta, payload in records:
        pieces += (_header(meta, payload), payload if isinstance(payload, bytes) else payload.data)
    return b"".join(pieces)


def _header(meta: RecordMeta, payload: bytes | ByteArray) -> bytes:
    head = _HEAD.pack(
        0,
        len(payload),
        meta.count,
        meta.kind,
        meta.epoch,
        meta.base_offset,
        meta.append_ns,
        meta.min_time_ns,
        meta.max_time_ns,
    )[4:]
    crc: int = google_crc32c.extend(google_crc32c.value(head), payload)
    return crc.to_bytes(4, "little") + head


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
        head, payload = data[at + 4 : end - length].tobytes(), data[end - length : end].tobytes()
        if end > len(data) or google_crc32c.extend(google_crc32c.value(head), payload) != crc:
            raise RemoteProtocolError(f"a packed record at byte {at} is damaged")
        meta = RecordMeta(partition, kind, epoch, base, count, append_ns, low, high)
        yield meta, payload
        at = end


def append_packed(wal: Wal, partition: int, data: bytes, *, skip_below: int = 0) -> None:
    """Append packed records to a partition's log, except those below an offset. The caller syncs last.

    Raises:
        RemoteProtocolError: a record is damaged, or doesn't begin at the log's end.
    """
    for meta, payload in unpack_records(partition, memoryview(data)):
        if meta.base_offset < skip_below:
            continue
        if meta.base_offset != wal.log_end(partition):
            raise RemoteProtocolError(
                f"the backup of partition {partition} has a record at offset {meta.base_offset}, but the "
                f"previous record ends at {wal.log_end(partition)}"
            )
        if meta.count == 0 or meta.kind in INTERNAL_KINDS or len(payload) > PAYLOAD_BYTES_MAX:
            raise RemoteProtocolError(f"the backup of partition {partition} has an invalid record")
        wal.append(meta, [payload])
        if wal.buffer_bytes >= _SYNC_BYTES:
            wal.sync_all()
