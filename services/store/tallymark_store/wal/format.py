"""The on-disk format of the write-ahead log: layouts, checksums, and validation of individual structures.

This module handles one structure at a time; `group_scan` handles their sequence. Everything is little-endian.
Every checksum is CRC-32C.

A log is a sequence of **segment** files `wal-<16 digits>.seg`, numbered without gaps. Each is filled with
zeros before it gets its name. The header is written at that time, both at the start and in the last 64 bytes,
so that a single bad spot can't hide which log the segment belongs to. The header is never rewritten::

    0   8s   magic "TMWALSEG"      24  16s  log id, random, the same in all segments of a log
    8   u32  version               40  u64  length of the file
    12  u32  0                     48  12s  0
    16  u64  segment number        60  u32  CRC of [0, 60)

After the header come **groups**, one per sync, aligned to 64 bytes, each directly after the previous group::

    0   u32  magic "TMWG"          32  u64  synced_end: segment
    4   u16  flags                 40  u64  synced_end: position
    6   u16  0                     48  u32  number of records (of entries, in a marker)
    8   u64  group number          52  u32  salted CRC of a marker's table, else 0
    16  u64  own position          56  u32  0
    24  u64  length of the body    60  u32  salted CRC of [0, 60)

Groups are numbered across the whole log, so a missing group is detected. `synced_end` is the position up to
which the log was on disk before this group was written: bad bytes below it are damage, not a torn tail.

The body is either **records**, each at a multiple of 8 bytes from the group's start::

    0   u32  magic "TMWR"          48  i64  append time, ns
    4   u32  partition             56  i64  lowest event time, ns
    8   u64  own position          64  i64  highest event time, ns
    16  u64  sequence              72  u32  offsets taken
    24  u8   kind, 3 bytes 0       76  u32  length of the payload
    28  u32  0                     80  u32  salted CRC of the payload
    32  i64  epoch                 84  u32  salted CRC of [0, 84)
    40  i64  base offset           88       payload, zeros up to a multiple of 8

or, in a group flagged MARKER, the **table** of all partitions in the log::

    0   u32  partition             8   i64  log end offset
    4   u32  flags                 16  u64  next sequence

`sequence` numbers all records of a partition, including truncations and resets. If it has no gap, no record
is missing, whatever happened to the bytes in between. Offsets alone can't show this: a lost truncation
followed by new appends may end where the old log ended.

The payload of an event batch, a record of kind EVENTS, is a prefix added by the leader, followed by the
gateway's bytes::

    0   u32 checksum of the gateway's bytes (its CRC-32C, not salted)
    4   u32 number of events, n
    8   u32 verdict_bytes: n, or 0 when every event is accepted
    12  u32 number of originals
    16  verdicts   u8[verdict_bytes], an `errors.Reason` for each event
        originals  i64[]: for each DUPLICATE and CONFLICT, in order, the offset of the stored event
        the gateway's bytes, to the end

The leader writes the verdicts once, at the first append; the events are never judged again.

The salt is the CRC of the log id and the segment number, and every structure contains its own position. Bytes
from another log, another segment or another position in this segment therefore never appear valid.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c
import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol import limits
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import BytesLike

ByteArray = npt.NDArray[np.uint8]

ALIGN = 64  # groups start at multiples of this
RECORD_ALIGN = 8
VERSION = 1

SEGMENT_MAGIC = b"TMWALSEG"
GROUP_MAGIC = int.from_bytes(b"TMWG", "little")
RECORD_MAGIC = int.from_bytes(b"TMWR", "little")

_SEGMENT = struct.Struct("<8sIIQ16sQ12s")
_GROUP = struct.Struct("<IHHQQQQQIII")
_RECORD = struct.Struct("<IIQQB3sIqqqqqIII")
_ENTRY = struct.Struct("<IIqQ")
_CRC = struct.Struct("<I")
_BATCH = struct.Struct("<IIII")
SEGMENT_HEADER_BYTES = 64
GROUP_HEADER_BYTES = 64
RECORD_HEADER_BYTES = 88
ENTRY_BYTES = 24
BATCH_PREFIX_BYTES = 16  # the fixed header before the verdicts and originals
LOG_ID_BYTES = 16

assert _SEGMENT.size + 4 == SEGMENT_HEADER_BYTES
assert _GROUP.size + 4 == GROUP_HEADER_BYTES
assert _RECORD.size + 4 == RECORD_HEADER_BYTES
assert _ENTRY.size == ENTRY_BYTES

FLAG_MARKER = 1  # the body is the table of partitions
FLAG_COMPLETE = 2  # the table names every partition that was ever in the log
ENTRY_DAMAGED = 1  # the replica is known to be damaged, so the entry's numbers are unreliable

PAYLOAD_BYTES_MAX = limits.APPEND_BYTES_MAX + 4 * 1024 * 1024  # leaves space for verdicts and headers
SEGMENT_BYTES_DEFAULT = 64 * 1024 * 1024
GROUP_BYTES_MAX = 16 * 1024 * 1024  # a group of this size accepts no further record


class RecordKind(enum.IntEnum):
    """The kinds of record. The log itself interprets only TRUNCATION and RESET, which use no offset."""

    EVENTS = 1
    SCHEMA = 2
    EPOCH_START = 3
    MEMBERSHIP = 4
    TRUNCATION = 5  # truncates the partition's log at `base_offset`
    RESET = 6  # discards the replica's records; its log restarts empty at `base_offset`
    RULES = 7  # later events are judged and folded by another rules version
    NAMES = 8  # accounts get names, or lose them
    FEATURE = 9  # defines or changes a feature, on which later events draw
    LEDGER = 10  # a change of the ledger that is no event, such as an account's billing day
    CORRECTION = 11  # voids or restores events, or settles adjustments
    THRESHOLDS = 12  # totals of an amount over time have reached thresholds


_NO_OFFSETS: npt.NDArray[np.int64] = np.zeros(0, dtype=np.int64)
_NO_OFFSETS.setflags(write=False)
INTERNAL_KINDS = frozenset((RecordKind.TRUNCATION, RecordKind.RESET))


class Position(NamedTuple):
    """A byte position in the log. Positions compare in log order."""

    segment: int
    position: int  # bytes from the segment's start


class RecordMeta(msgspec.Struct, frozen=True, gc=False):
    """A record's metadata: everything but its payload."""

    partition: int
    kind: int  # a `RecordKind`, or a kind of a later release
    epoch: int
    base_offset: int  # the record's first offset
    count: int  # the record covers the offsets [base_offset, base_offset + count)
    append_ns: int
    min_time_ns: int = 0  # the earliest event time; the log stores it without using it
    max_time_ns: int = 0


class RecordHeader(NamedTuple):
    """A record's header, parsed and verified."""

    meta: RecordMeta
    sequence: int
    payload_bytes: int
    payload_crc: int


class GroupHeader(NamedTuple):
    """A group's header, parsed and verified."""

    number: int
    flags: int
    position: int
    body_bytes: int
    synced_end: Position
    entries: int  # the number of records, or of entries in a marker's table
    table_crc: int

    @property
    def end(self) -> int:
        """Where the next group begins, if it is in the same segment."""
        return align(self.position + GROUP_HEADER_BYTES + self.body_bytes)


class MarkerEntry(NamedTuple):
    """One partition's entry in a marker's table."""

    partition: int
    flags: int
    log_end: int
    next_sequence: int


def align(position: int) -> int:
    """Return the first aligned position for a group at or after `position`."""
    return (position + ALIGN - 1) & -ALIGN


def padding(length: int) -> int:
    """Return how many zeros follow a payload of that length."""
    return -length & (RECORD_ALIGN - 1)


def record_bytes(payload_bytes: int) -> int:
    """Return the bytes that a record takes in its group, with header and padding."""
    return RECORD_HEADER_BYTES + payload_bytes + padding(payload_bytes)


def marker_bytes(partition_count: int) -> int:
    """Return the most bytes that a marker takes, including its alignment."""
    return ALIGN + GROUP_HEADER_BYTES + align(ENTRY_BYTES * partition_count)


def segment_name(segment: int) -> str:
    """Return the file name of a segment."""
    return f"wal-{segment:016d}.seg"


def segment_number(name: str) -> int | None:
    """Return the segment number in a file name, or None if the file is no segment."""
    digits = name[4:-4]
    if name.startswith("wal-") and name.endswith(".seg") and len(digits) == 16 and digits.isdecimal():
        return int(digits)
    return None


def salt_of(log_id: bytes, segment: int) -> int:
    """Return the initial value of all checksums in a segment."""
    return int(google_crc32c.value(log_id + segment.to_bytes(8, "little")))


def crc_of_parts(salt: int, parts: Sequence[BytesLike]) -> int:
    """Return the salted checksum of the concatenated parts."""
    crc = salt
    for part in parts:
        is_taken = isinstance(part, bytes | np.ndarray)  # other buffer types need a numpy view, not a copy
        crc = google_crc32c.extend(crc, part if is_taken else np.frombuffer(part, np.uint8))
    return int(crc)


def pack_segment_header(log_id: bytes, segment: int, size: int) -> bytes:
    """Encode a segment's header."""
    head = _SEGMENT.pack(SEGMENT_MAGIC, VERSION, 0, segment, log_id, size, bytes(12))
    return head + _CRC.pack(google_crc32c.value(head))


class SegmentHeader(NamedTuple):
    """A segment's header, parsed and verified."""

    version: int
    segment: int
    log_id: bytes
    size: int


def parse_segment_header(data: ByteArray) -> SegmentHeader | None:
    """Return the header at the start of `data`, or None if it isn't intact."""
    if len(data) < SEGMENT_HEADER_BYTES:
        return None
    head = data[:SEGMENT_HEADER_BYTES].tobytes()
    if not head.startswith(SEGMENT_MAGIC) or google_crc32c.value(head[:60]) != _CRC.unpack_from(head, 60)[0]:
        return None
    _, version, _, segment, log_id, size, _ = _SEGMENT.unpack_from(head)
    return SegmentHeader(version, segment, log_id, size)


def pack_group_header(
    salt: int,
    *,
    number: int,
    flags: int,
    position: int,
    body_bytes: int,
    synced_end: Position,
    entries: int,
    table_crc: int,
) -> bytes:
    """Encode a group's header."""
    head = _GROUP.pack(
        GROUP_MAGIC, flags, 0, number, position, body_bytes, *synced_end, entries, table_crc, 0
    )
    return head + _CRC.pack(google_crc32c.extend(salt, head))


def parse_group_header(salt: int, data: ByteArray, position: int) -> GroupHeader | None:
    """Return the header of the group at `position` of a segment, or None if it isn't intact."""
    head = data[position : position + GROUP_HEADER_BYTES].tobytes()
    if len(head) < GROUP_HEADER_BYTES or _CRC.unpack_from(head)[0] != GROUP_MAGIC:
        return None
    if google_crc32c.extend(salt, head[:60]) != _CRC.unpack_from(head, 60)[0]:
        return None
    _, flags, _, number, own, body_bytes, segment, synced, entries, table_crc, _ = _GROUP.unpack_from(head)
    if own != position:
        return None
    return GroupHeader(number, flags, own, body_bytes, Position(segment, synced), entries, table_crc)


def pack_record_header(
    salt: int, meta: RecordMeta, position: int, sequence: int, payload_bytes: int, payload_crc: int
) -> bytes:
    """Encode a record's header."""
    head = _RECORD.pack(
        RECORD_MAGIC,
        meta.partition,
        position,
        sequence,
        meta.kind,
        b"",
        0,
        meta.epoch,
        meta.base_offset,
        meta.append_ns,
        meta.min_time_ns,
        meta.max_time_ns,
        meta.count,
        payload_bytes,
        payload_crc,
    )
    return head + _CRC.pack(google_crc32c.extend(salt, head))


def parse_record_header(salt: int, data: ByteArray, position: int, *, own: int) -> RecordHeader | None:
    """Return the record header at `position` of `data`, or None if it isn't intact.

    `own` is the header's position in the segment, of which `data` may be only a part.
    """
    head = data[position : position + RECORD_HEADER_BYTES].tobytes()
    if len(head) < RECORD_HEADER_BYTES:
        return None
    if google_crc32c.extend(salt, head[:84]) != _CRC.unpack_from(head, 84)[0]:
        return None
    (
        magic,
        partition,
        stored,
        sequence,
        kind,
        _,
        _,
        epoch,
        base_offset,
        append_ns,
        min_time_ns,
        max_time_ns,
        count,
        payload_bytes,
        payload_crc,
    ) = _RECORD.unpack_from(head)
    if magic != RECORD_MAGIC or stored != own:
        return None
    meta = RecordMeta(partition, kind, epoch, base_offset, count, append_ns, min_time_ns, max_time_ns)
    return RecordHeader(meta, sequence, payload_bytes, payload_crc)


def pack_marker(entries: Sequence[MarkerEntry]) -> bytes:
    """Encode a marker's table."""
    return b"".join(_ENTRY.pack(*entry) for entry in entries)


def parse_marker(salt: int, data: ByteArray, header: GroupHeader) -> list[MarkerEntry] | None:
    """Return a marker's table; None if its bytes are bad."""
    start = header.position + GROUP_HEADER_BYTES
    table = data[start : start + header.body_bytes].tobytes()
    if len(table) != header.entries * ENTRY_BYTES or google_crc32c.extend(salt, table) != header.table_crc:
        return None
    return [MarkerEntry(*values) for values in _ENTRY.iter_unpack(table)]


class BatchView(NamedTuple):
    """A zero-copy view of an event batch in a buffer. Positions count from the start of `data`."""

    data: ByteArray
    checksum: int
    event_count: int
    verdicts: ByteArray | None  # None: all accepted
    originals: npt.NDArray[np.int64]
    payload_base: int
    payload_length: int


def pack_batch_prefix(
    checksum: int,
    event_count: int,
    verdicts: ByteArray | None,
    originals: npt.NDArray[np.int64] | None,
) -> bytes:
    """Encode the prefix that precedes the gateway's payload in an event batch."""
    if verdicts is None:
        return _BATCH.pack(checksum, event_count, 0, 0)
    assert len(verdicts) == event_count
    tail = b"" if originals is None else originals.astype("<i8").tobytes()
    head = _BATCH.pack(checksum, event_count, event_count, len(tail) // 8)
    return head + verdicts.tobytes() + tail


def batch_bytes_max(payload_bytes: int, event_count: int) -> int:
    """Return the largest size of an event batch with this payload, whatever its verdicts."""
    return BATCH_PREFIX_BYTES + 9 * event_count + payload_bytes


def parse_batch(data: ByteArray, base: int, length: int) -> BatchView:
    """Read the event batch at `data[base:base+length]`.

    Raises:
        RemoteProtocolError: when the lengths do not add up.
    """
    if length < BATCH_PREFIX_BYTES:
        raise RemoteProtocolError("malformed event batch: it is shorter than its prefix")
    checksum, n, verdict_bytes, original_count = _BATCH.unpack_from(data.data, base)
    start = base + BATCH_PREFIX_BYTES
    payload_base = start + verdict_bytes + 8 * original_count
    if verdict_bytes not in {0, n} or original_count > verdict_bytes or payload_base > base + length:
        raise RemoteProtocolError("malformed event batch: its verdict column does not add up")
    verdicts = data[start : start + verdict_bytes] if verdict_bytes else None
    originals = _NO_OFFSETS
    if original_count:
        originals = np.frombuffer(data[start + verdict_bytes : payload_base].tobytes(), dtype="<i8")
    return BatchView(data, checksum, n, verdicts, originals, payload_base, base + length - payload_base)
