"""Assembles and validates the payloads that a leader builds, or rewrites before it logs them."""

from __future__ import annotations

from typing import NamedTuple

import google_crc32c
import numpy as np

from tallymark_protocol.chunks.layout import PAYLOAD_HEADER, PAYLOAD_HEADER_BYTES
from tallymark_protocol.chunks.payload import COLUMNS, OK, explain, validate_payload
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.partition.prepared import Bytes, Ints


class BuiltPayload(NamedTuple):
    """A validated payload that the leader has built."""

    payload: Bytes
    columns: Ints
    checksum: int


def parse_payload(payload: bytes, error_label: str) -> BuiltPayload:
    """Validate a payload and locate its columns. Raises RemoteProtocolError, naming `error_label`."""
    data, columns = np.frombuffer(payload, np.uint8), np.zeros(COLUMNS, np.int64)
    status = validate_payload(data, 0, len(data), columns)
    if status != OK:
        raise explain(status, error_label)
    return BuiltPayload(data, columns, int(google_crc32c.value(payload)))


def reparse_payload(payload: bytes) -> BuiltPayload:
    """Locate the columns of a valid payload after the leader has changed some of its events."""
    try:
        return parse_payload(payload, "rewritten payload")
    except RemoteProtocolError as error:
        raise AssertionError("a valid payload stays valid when it is rewritten") from error


class PayloadHeader(NamedTuple):
    """The fields of `layout.PAYLOAD_HEADER`."""

    magic: int
    length: int
    event_count: int
    chunk_count: int
    encodings: int  # 4 bits for each column
    metric_count: int
    padding: int
    metric_bytes: int
    property_count: int
    property_bytes: int
    id_bytes: int
    text_bytes: int
    end_padding: int

    def with_encoding(self, column: int, encoding: int) -> PayloadHeader:
        """Return the header with another encoding of one column."""
        shift = 4 * column
        return self._replace(encodings=self.encodings & ~(0xF << shift) | encoding << shift)

    def with_body(self, body: bytes) -> bytes:
        """Return a payload made of this header and `body`, with the header's length field updated."""
        return PAYLOAD_HEADER.pack(*self._replace(length=PAYLOAD_HEADER_BYTES + len(body))) + body


def parse_header(payload: Bytes) -> PayloadHeader:
    """Return a payload's header."""
    return PayloadHeader(*PAYLOAD_HEADER.unpack(payload[:PAYLOAD_HEADER_BYTES].tobytes()))
