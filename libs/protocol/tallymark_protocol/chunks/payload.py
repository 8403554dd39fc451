"""Server-side reading of chunks and payloads: validated once, then accessed by column position.

The native core validates a peer's bytes and fills a **columns** array (int64[COLUMNS]) with the position of
every section. The core's other functions then read without checks. A hostile count or length is rejected from
the header alone, before anything after the header is read.

`base` is the position in the buffer of the chunk's or payload's first byte; all positions in a columns array
are absolute in that buffer.
"""

import struct
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_protocol.errors import RemoteProtocolError

_LENGTH: Final = struct.Struct("<H")

Bytes = npt.NDArray[np.uint8]
Columns = npt.NDArray[np.int64]

# Slots of a columns array.
C_EVENTS = 0
C_CHUNKS = 1  # payloads only; a chunk counts as 1
C_METRICS = 2  # entries of the metric table
C_PROPERTY_SETS = 3
C_CHUNK_TABLE = 4  # position of the chunk table; for a chunk, of its header
C_METRIC_ENDS = 5
C_METRIC_BYTES = 6
C_PROPERTY_ENDS = 7
C_PROPERTY_BYTES = 8
C_ACCOUNT = 9
C_METRIC = 10
C_VALUE = 11
C_TIME = 12
C_OPERATION = 13
C_PROPERTIES = 14
C_ID_ENDS = 15
C_ID_BYTES = 16
C_TEXT_ENDS = 17
C_TEXT_BYTES = 18
C_END = 19
C_ACCOUNT_ENCODING = 20  # eight encodings, in column order
C_METRIC_ENCODING = 21
C_VALUE_ENCODING = 22
C_TIME_ENCODING = 23
C_OPERATION_ENCODING = 24
C_PROPERTIES_ENCODING = 25
C_ID_ENCODING = 26
C_TEXT_ENCODING = 27
COLUMNS = 28

OK = 0
BAD_MAGIC = 1
BAD_LENGTH = 2
BAD_COUNT = 3
BAD_ENCODING = 4
BAD_METRIC_TABLE = 5
BAD_PROPERTY_TABLE = 6
BAD_METRIC_INDEX = 7
BAD_PROPERTY_INDEX = 8
BAD_ID = 9
BAD_TEXT = 10
BAD_CHUNK_TABLE = 11

_SENTENCES = {
    BAD_MAGIC: "it does not begin with the expected magic number",
    BAD_LENGTH: "its length does not match what its header announces",
    BAD_COUNT: "a count in its header is zero or above the limits",
    BAD_ENCODING: "a column has an encoding that it cannot have",
    BAD_METRIC_TABLE: "its metric table is malformed",
    BAD_PROPERTY_TABLE: "its property table is malformed",
    BAD_METRIC_INDEX: "an event names a metric outside the metric table",
    BAD_PROPERTY_INDEX: "an event names a property set outside the property table",
    BAD_ID: "an event id is malformed",
    BAD_TEXT: "a text value is malformed",
    BAD_CHUNK_TABLE: "its chunk table does not add up to its events",
}


def validate_chunk(data: Bytes, base: int, length: int, columns: Columns) -> int:
    """Check the chunk at `data[base:base+length]` and fill `columns`. Return OK or a BAD_ code.

    The caller has verified the checksum, which covers bytes [8, length) of the chunk.
    """
    return core.validate_chunk(data, len(data), base, length, columns)


def locate_payload(data: Bytes, base: int, length: int, columns: Columns) -> int:
    """Fill `columns` for a payload that was validated before it was written and whose checksum holds."""
    return core.locate_columns(data, len(data), base, length, columns)


def validate_payload(data: Bytes, base: int, length: int, columns: Columns) -> int:
    """Check the payload at `data[base:base+length]` and fill `columns`. Return OK or a BAD_ code."""
    return core.validate_payload(data, len(data), base, length, columns)


def payload_of_chunk(chunk: bytes) -> bytes:
    """Return the payload that has the events of one valid chunk, all of one partition."""
    data = np.frombuffer(chunk, np.uint8)
    events = int.from_bytes(chunk[12:16], "little")
    facts = np.empty(16, np.int64)
    out = np.empty(2 * len(chunk) + 40 * events + 256, np.uint8)
    bounds, part = np.array([0, len(chunk)], np.int64), np.empty(events, np.uint16)
    used = core.split_chunks(data, len(data), bounds, 1, 1, 0, facts, part, out, len(out))
    assert used > 0, "the chunk is valid, and there is capacity for its events"
    # Behind the chunk's status and range, and four facts of the only payload.
    start, end = facts[7:9].tolist()
    return out[start:end].tobytes()


def explain(status: int, what: str) -> RemoteProtocolError:
    """Return the error for a BAD_ status; `what` names the refused thing ("chunk", "payload")."""
    return RemoteProtocolError(f"malformed {what}: {_SENTENCES[status]}")


def metric_codes(data: Bytes, columns: Columns) -> list[str]:
    """Return the metric table of a validated chunk or payload."""
    starts, view = columns.tolist(), data.data
    ends = struct.unpack_from(f"<{starts[C_METRICS]}I", view, starts[C_METRIC_ENDS])
    text = str(view[starts[C_METRIC_BYTES] : starts[C_METRIC_BYTES] + ends[-1]], "ascii")
    return [text[a:b] for a, b in zip([0, *ends[:-1]], ends, strict=True)]


def parse_properties(encoded: bytes) -> dict[str, str]:
    """Read a property set (`layout`) that has been validated."""
    properties = {}
    position = 0
    while position < len(encoded):
        key_end = position + 1 + encoded[position]
        value_end = key_end + 2 + _LENGTH.unpack_from(encoded, key_end)[0]
        key = encoded[position + 1 : key_end].decode("utf-8", "replace")
        properties[key] = encoded[key_end + 2 : value_end].decode("utf-8", "replace")
        position = value_end
    return properties
