"""The protocol version, the frame types, the base class of all messages, and the bounds of their fields."""

from __future__ import annotations

import enum
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec

from tallymark_protocol import limits

PROTOCOL_VERSION: Final = 1
PROTOCOL_VERSION_MIN: Final = 1

_Key = TypeVar("_Key")
_Entry = TypeVar("_Entry")


class AtMost(NamedTuple):
    """The bound of a list, a map, a text or bytes, as in `Annotated[str, AtMost(64)]` (ADR 76).

    `wire.bounds` checks it in a request. Decoders ignore it, so it never applies to a stored record or a
    response with the same struct.
    """

    length: int


# These bounds protect memory. They are far above what a field's own rule allows, so that the rule's error
# names an ordinary mistake.
Text = Annotated[str, AtMost(limits.TEXT_CHARACTERS_MAX)]
Blob = Annotated[bytes, AtMost(limits.TEXT_CHARACTERS_MAX)]
ShortList = Annotated[list[_Entry], AtMost(limits.SHORT_LIST_MAX)]
LongList = Annotated[list[_Entry], AtMost(limits.LONG_LIST_MAX)]
ShortMap = Annotated[dict[_Key, _Entry], AtMost(limits.SHORT_LIST_MAX)]
LongMap = Annotated[dict[_Key, _Entry], AtMost(limits.LONG_LIST_MAX)]

AccountsOfBatch = Annotated[list[int], msgspec.Meta(min_length=1, max_length=limits.BATCHED_CALLS_MAX)]


class FrameType(enum.IntEnum):
    """What a frame carries."""

    HELLO = 1
    WELCOME = 2
    ERROR = 3
    GOAWAY = 4
    PING = 5
    PONG = 6
    REPLICATE = 8
    RELAYED = 10  # precedes the HELLO of a WebSocket's client; an older server refuses the connection
    INGEST = 16
    RECEIPT = 17
    TAKE = 18  # an older server answers these with an error, and stores nothing
    TAKEN = 19
    LOOK_UP = 20  # an older server answers these with an error
    LOOKED_UP = 21
    APPEND = 32
    APPENDED = 33
    APPEND_TAKES = 34
    TAKES_APPENDED = 35
    APPEND_LOOK_UPS = 36
    LOOK_UPS_APPENDED = 37
    CALL = 48
    RESULT = 49


class Consistency(enum.IntEnum):
    """Which replica of a partition may serve a read, and whether a majority must confirm the leader first."""

    LEADER = 0  # the leader, while its lease lasts: every event that a receipt confirmed is counted
    STALE = 1  # any copy; the answer says how far it is behind
    QUORUM = 2  # the leader, after a majority has confirmed that no epoch is higher


class Message(msgspec.Struct, array_like=True, frozen=True):
    """Base of every message body."""


# `as_of`, `lag` and `silence_ms` describe the copy that answered a read. `as_of` is the applied offset at
# which the answer was computed. `lag` is the number of offsets up to the high watermark, as that copy last
# heard of it, that are not counted; at a leader it is 0, except for STALE reads while the fold is behind. A
# copy that is cut off hears of no newer high watermark, so `silence_ms` is the time since it last heard from
# a leader: 0 at a leader, -1 if it hasn't heard from one since it started.
