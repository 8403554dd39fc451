"""The frame header, and the maximum body size of each frame type.

Every frame is a 16-byte little-endian header, followed by its body::

    0   u32  length of the body         8   u32  request id, 0 if there is none
    4   u8   type (`FrameType`)         12  u32  timeout_ms: how long the sender will wait; 0 = unspecified
    5   u8   flags, 0 (none is defined)
    6   u16  0

Types from 16 up come in pairs: an even number is a request, and the next odd number is its response. A peer
can therefore handle types from newer versions: it responds to an unknown request with an ERROR, and ignores
other unknown frames. REPLICATE is the only frame that carries data and gets no response; it has no request
id. A response carries the id of its request. The client chooses ids from 1 to 2^32-1, unique among its
requests in flight.

This module owns the layout; `connection` decides which frames may be sent when.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.messages import FrameType

HEADER: Final = struct.Struct("<IBBHII")
HEADER_BYTES: Final = 16
REQUEST_ID_MAX: Final = 2**32 - 1
TIMEOUT_MS_MAX: Final = 2**32 - 1
FIRST_PAIRED_TYPE: Final = 16

assert HEADER.size == HEADER_BYTES


class Frame(NamedTuple):
    """A frame as received."""

    type: int  # a `FrameType`: unknown types are never delivered
    flags: int
    request_id: int  # 0 where the frame belongs to no request
    timeout_ms: int  # of requests: how long the sender will wait, 0 = it didn't say
    body: bytes


# The largest size of a frame's body, by type. The types of later versions get the limit for requests; their
# bodies are skipped.
BODY_BYTES_MAX: Final[tuple[int, ...]] = tuple(
    {
        FrameType.HELLO: limits.HANDSHAKE_BYTES_MAX,
        FrameType.WELCOME: limits.HANDSHAKE_BYTES_MAX,
        FrameType.ERROR: limits.HANDSHAKE_BYTES_MAX,
        FrameType.GOAWAY: 0,
        FrameType.PING: 0,
        FrameType.PONG: 0,
        FrameType.RELAYED: 0,
        FrameType.CALL: limits.CALL_BYTES_MAX,
        FrameType.APPEND: limits.APPEND_FRAME_BYTES_MAX,
        FrameType.APPEND_TAKES: limits.APPEND_FRAME_BYTES_MAX,
        FrameType.APPEND_LOOK_UPS: limits.APPEND_FRAME_BYTES_MAX,
        FrameType.REPLICATE: limits.REPLICATE_FRAME_BYTES_MAX,
    }.get(number, limits.FRAME_BYTES_MAX)  # type: ignore[call-overload]
    for number in range(256)
)


def type_name(number: int) -> str:
    """Return the name of a frame type, for messages; `type 77` for a type that this version doesn't know."""
    try:
        return FrameType(number).name
    except ValueError:
        return f"type {number}"


def is_request(number: int) -> bool:
    """Return whether a frame of this type asks for an answer. Holds for unknown types, too."""
    return number >= FIRST_PAIRED_TYPE and number % 2 == 0
