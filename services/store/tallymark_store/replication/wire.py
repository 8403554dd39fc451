"""The wire format between stores: bundles of replica messages and their records.

A bundle contains all messages that one store sends to another at the end of one event loop iteration, for all
partitions. It is the body of one REPLICATE frame. Little-endian::

    0   u32  CRC-32C of the following bytes, up to the records' payloads
    4   u32  length of the head
    8        the head: MessagePack of `Envelope` (cluster, sender, receiver, the sender's clock and
            free log space, the messages)
        records' payloads, one after another, in the order of the head

With each message, the head carries the metadata of its records, `_META.size` bytes each::

    0   i64  epoch               40  i64  highest event time
    8   i64  base offset         48  u32  length of the payload
    16  u32  offsets taken       52  u32  CRC-32C of the payload
    20  u32  kind
    24  i64  append time
    32  i64  lowest event time

Pure: no socket, no clock. For any bytes from a peer, `decode` either returns a valid bundle or raises
`RemoteProtocolError`. `Transport` is the port that carries bundles: one-way, and without a delivery
guarantee.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol, get_args

import google_crc32c
import msgspec
import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import BytesLike
from tallymark_store.replication.messages import AnyMessage, Offer, Piece, Record
from tallymark_store.wal import RecordKind, RecordMeta
from tallymark_store.wal.format import INTERNAL_KINDS, PAYLOAD_BYTES_MAX, crc_of_parts

MESSAGES_MAX: Final = 65_536  # the most messages in one bundle
BUNDLE_BYTES_MAX: Final = limits.REPLICATE_FRAME_BYTES_MAX
HEAD_BYTES_MAX: Final = 4 * 1024 * 1024
# A bundle is closed at this size, and further messages start the next bundle, so that one large frame doesn't
# delay the others.
BUNDLE_BYTES_SOFT: Final = 8 * 1024 * 1024

_PREFIX = struct.Struct("<II")
_META = struct.Struct("<qqIIqqqII")
_MESSAGE_BYTES: Final = 512  # the estimated size of a message in the head, without its tail
_COUNT_MAX: Final = 2**32 - 1

assert PAYLOAD_BYTES_MAX + HEAD_BYTES_MAX <= BUNDLE_BYTES_MAX, "the largest record fits into a bundle"


class Transport(Protocol):
    """Carries bundles to other stores. A bundle may be lost, delayed, duplicated or reordered."""

    def send(self, node_id: str, parts: Sequence[BytesLike]) -> bool:
        """Send one bundle, made of `parts`, which are not copied and must not change. Never waits.

        Returns False if the bundle was dropped at once, because the peer is unreachable or its send buffer is
        full.
        """
        ...


class Outgoing(NamedTuple):
    """An outgoing message with its records."""

    message: AnyMessage
    records: Sequence[Record]


# A cache, by the `id` of a message's list of records: the packed metadata, the total payload length, and the
# list itself, which keeps the `id` from being reused.
Packed = dict[int, tuple[bytes, int, Sequence[Record]]]


class StoreStatus(msgspec.Struct, frozen=True, array_like=True):
    """The status that a store includes in every bundle.

    An older release ignores fields that it doesn't know.
    """

    wall_ns: int = 0  # the store's wall time when the bundle was made; 0 = unknown
    is_full: bool = False  # the store's log is full
    rules_version: int = 1  # the newest rules version that the store supports
    damaged: tuple[int, ...] = ()  # the partitions whose replicas on the store have damaged files


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """The head of a bundle."""

    cluster_id: str
    sender: str  # node id
    receiver: str  # the node id, because an address may pass to another node
    status: StoreStatus
    messages: list[tuple[AnyMessage, bytes]]  # each message with its records' packed metadata


class Bundle(NamedTuple):
    """A bundle as received."""

    cluster_id: str
    sender: str
    receiver: str
    status: StoreStatus
    messages: list[tuple[AnyMessage, list[Record]]]


def encode(
    cluster_id: str,
    sender: str,
    receiver: str,
    outgoing: Sequence[Outgoing],
    status: StoreStatus = StoreStatus(),  # noqa: B008 - it is frozen
    packed: Packed | None = None,
) -> list[list[BytesLike]]:
    """Pack messages into bundles, in order. Each bundle is a list of byte strings to concatenate.

    Pass the same `packed` cache for all receivers, so that records for several stores are packed once.
    """
    if packed is None:
        packed = {}
    bundles: list[list[BytesLike]] = []
    entries: list[tuple[AnyMessage, bytes]] = []
    payloads: list[BytesLike] = []
    head_bytes = body_bytes = 0
    for message, records in outgoing:
        metas = b""
        payload_bytes = 0
        if records:
            known = packed.get(id(records))
            if known is None:
                known = packed[id(records)] = (*_pack(records), records)
            metas, payload_bytes, _ = known
        room = _MESSAGE_BYTES + len(metas) + 32 * len(getattr(message, "tail", ()))
        if isinstance(message, Piece):
            room += len(message.data)
        elif isinstance(message, Offer):
            room += 128 * (len(message.files) + len(message.members))
        if entries and (
            body_bytes + payload_bytes > BUNDLE_BYTES_SOFT
            or head_bytes + room > HEAD_BYTES_MAX // 2
            or len(entries) >= MESSAGES_MAX
        ):
            bundles.append(_finish_bundle(cluster_id, sender, receiver, status, entries, payloads))
            entries, payloads, head_bytes, body_bytes = [], [], 0, 0
        entries.append((message, metas))
        for record in records:
            payloads.extend(record.parts)
        head_bytes += room
        body_bytes += payload_bytes
    if entries:
        bundles.append(_finish_bundle(cluster_id, sender, receiver, status, entries, payloads))
    return bundles


def _pack(records: Sequence[Record]) -> tuple[bytes, int]:
    """Return the packed metadata of a message's records, and the total length of their payloads."""
    metas = []
    payload_bytes = 0
    for record in records:
        length = sum([len(part) for part in record.parts])
        meta = record.meta
        metas.append(
            _META.pack(
                meta.epoch,
                meta.base_offset,
                meta.count,
                meta.kind,
                meta.append_ns,
                meta.min_time_ns,
                meta.max_time_ns,
                length,
                crc_of_parts(0, record.parts),
            )
        )
        payload_bytes += length
    return b"".join(metas), payload_bytes


_encode_head = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(Envelope).decode


def _finish_bundle(
    cluster_id: str,
    sender: str,
    receiver: str,
    status: StoreStatus,
    entries: list[tuple[AnyMessage, bytes]],
    payloads: list[BytesLike],
) -> list[BytesLike]:
    head = _encode_head(Envelope(cluster_id, sender, receiver, status, entries))
    length = len(head).to_bytes(4, "little")
    checksum = google_crc32c.extend(google_crc32c.value(length), head)
    return [_PREFIX.pack(checksum, len(head)) + head, *payloads]


def decode(data: bytes) -> Bundle:
    """Decode a bundle. The payloads are views of `data`.

    Raises:
        RemoteProtocolError: the bundle is malformed.
    """
    if len(data) < _PREFIX.size:
        raise RemoteProtocolError("malformed bundle: it is shorter than its prefix")
    checksum, head_length = _PREFIX.unpack_from(data)
    at = _PREFIX.size + head_length
    if head_length > HEAD_BYTES_MAX or at > len(data):
        raise RemoteProtocolError("malformed bundle: its head does not fit")
    view = np.frombuffer(data, dtype=np.uint8)
    if google_crc32c.value(view[4:at]) != checksum:
        raise RemoteProtocolError("malformed bundle: its checksum does not match")
    try:
        envelope = _decode_head(memoryview(data)[_PREFIX.size : at])
    except (ValueError, RecursionError, TypeError, OverflowError) as error:
        raise RemoteProtocolError(f"malformed bundle: {error}") from error
    if len(envelope.messages) > MESSAGES_MAX:
        raise RemoteProtocolError("malformed bundle: it holds too many messages")
    if not 0 <= envelope.status.wall_ns < 2**63:
        raise RemoteProtocolError(f"malformed bundle: the sender's clock is at {envelope.status.wall_ns}")
    messages: list[tuple[AnyMessage, list[Record]]] = []
    for message, metas in envelope.messages:
        _check_message(message, metas)
        records: list[Record] = []
        for fields in _META.iter_unpack(metas):
            record, at = _decode_record(message.partition, fields, view, at)
            records.append(record)
        messages.append((message, records))
    if at != len(data):
        raise RemoteProtocolError("malformed bundle: it is longer than its records")
    return Bundle(envelope.cluster_id, envelope.sender, envelope.receiver, envelope.status, messages)


def _check_message(message: AnyMessage, metas: bytes) -> None:
    """Raise RemoteProtocolError if a message has a number out of range."""
    count, rest = divmod(len(metas), _META.size)
    if rest or count != getattr(message, "record_count", 0):
        raise RemoteProtocolError("malformed bundle: a message's records do not add up")
    if not 0 <= message.partition < limits.PARTITIONS_MAX:
        raise RemoteProtocolError(f"malformed bundle: there is no partition {message.partition}")
    for name in _OFFSETS_OF[type(message)]:
        value = getattr(message, name)
        if not 0 <= value < 2**63:
            raise RemoteProtocolError(f"malformed bundle: {name} is {value}")
    tail = getattr(message, "tail", ())
    if len(tail) > _TAIL_MAX or any(not 0 <= x < 2**63 for pair in tail for x in pair):
        raise RemoteProtocolError("malformed bundle: a tail is too long or invalid")


# Fields of messages that are epochs or offsets, and so from 0 to 2^63-1.
_OFFSETS: Final = (
    "epoch",
    "promised",
    "log_end",
    "high_watermark",
    "base",
    "prev_epoch",
    "match_end",
    "applied",
    "record_count",
    "log_start",
    "offset",
    "last_epoch",
    "append_ns",
    "position",
    "checksum",
)
_OFFSETS_OF: Final = {
    kind: tuple(name for name in _OFFSETS if name in kind.__struct_fields__) for kind in get_args(AnyMessage)
}
_TAIL_MAX: Final = 1_024
_KINDS: Final = frozenset(RecordKind) - INTERNAL_KINDS


def _decode_record(
    partition: int, fields: tuple[int, ...], view: np.ndarray[tuple[int], np.dtype[np.uint8]], at: int
) -> tuple[Record, int]:
    epoch, base, count, kind, append_ns, low_ns, high_ns, length, checksum = fields
    end = at + length
    if length > PAYLOAD_BYTES_MAX or end > len(view):
        raise RemoteProtocolError(
            "malformed bundle: a record is longer than the remaining bytes or the limit"
        )
    if epoch < 0 or base < 0 or append_ns < 0 or not 0 < count <= _COUNT_MAX or base + count >= 2**63:
        raise RemoteProtocolError("malformed bundle: a record's metadata is invalid")
    if kind not in _KINDS:
        raise RemoteProtocolError(f"malformed bundle: unknown record kind {kind}")
    payload = view[at:end]
    if crc_of_parts(0, [payload]) != checksum:
        raise RemoteProtocolError(f"malformed bundle: the record at offset {base} fails its checksum")
    meta = RecordMeta(partition, kind, epoch, base, count, append_ns, low_ns, high_ns)
    return Record(meta, (payload,)), end
