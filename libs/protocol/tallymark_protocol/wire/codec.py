"""Encodes and decodes message bodies as MessagePack, with cached encoders and decoders.

This module maps msgspec's errors: any bytes from a peer either decode to the expected type or raise
`RemoteProtocolError`. `messages` defines the messages.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import Any, Final

import msgspec

from tallymark_protocol.errors import (
    InvalidRequestError,
    RemoteProtocolError,
    TallymarkError,
    WireError,
    error_from_wire,
)
from tallymark_protocol.messages import CALLS, Appended, Call, Receipt

encode: Final = msgspec.msgpack.Encoder().encode
"""Encode a message (or any value that msgspec knows): `encode(message) -> bytes`."""

_call_decoder: Final[msgspec.msgpack.Decoder[Call]] = msgspec.msgpack.Decoder(reduce(or_, CALLS))
_receipt_decode: Final = msgspec.msgpack.Decoder(Receipt).decode
_appended_decode: Final = msgspec.msgpack.Decoder(Appended).decode
_decoders: dict[Any, Any] = {}

# msgspec's errors on bad input: its own errors and UnicodeDecodeError are ValueErrors, input that is nested
# too deeply is a RecursionError; the other two come from values that their target can't hold.
_DECODE_ERRORS: Final = (ValueError, RecursionError, TypeError, OverflowError)


def decode[T](kind: type[T], body: bytes | bytearray | memoryview) -> T:
    """Decode a body as `kind`.

    Raises:
        RemoteProtocolError: the bytes are no such message.
    """
    decoder = _decoders.get(kind)
    if decoder is None:
        decoder = _decoders[kind] = msgspec.msgpack.Decoder(kind).decode
    try:
        result: T = decoder(body)
    except _DECODE_ERRORS as error:
        raise _malformed(getattr(kind, "__name__", str(kind)), error) from error
    return result


def decode_call(body: bytes) -> Call:
    """Decode the body of a CALL frame: one of `CALLS`. Raises RemoteProtocolError."""
    try:
        call: Call = _call_decoder.decode(body)
    except _DECODE_ERRORS as error:
        raise _malformed("call", error) from error
    return call


def decode_receipt(body: bytes) -> Receipt:
    """Decode the body of a RECEIPT frame. Raises RemoteProtocolError."""
    try:
        return _receipt_decode(body)
    except _DECODE_ERRORS as error:
        raise _malformed("receipt", error) from error


def decode_appended(body: bytes) -> Appended:
    """Decode the body of an APPENDED frame. Raises RemoteProtocolError."""
    try:
        return _appended_decode(body)
    except _DECODE_ERRORS as error:
        raise _malformed("appended", error) from error


def decode_error(body: bytes) -> TallymarkError:
    """Make the exception that an ERROR frame's body describes. Raises RemoteProtocolError for other bytes."""
    wire = decode(WireError, body)
    return error_from_wire(wire.code, wire.retriable, wire.message, wire.details)


def _malformed(what: str, error: BaseException) -> RemoteProtocolError:
    return RemoteProtocolError(f"malformed {what}: {error}")


def checked[T](message: T, what: str) -> T:
    """Return a message that was made of a caller's arguments. Raises InvalidRequestError."""
    try:
        return msgspec.msgpack.decode(encode(message), type=type(message))
    except (msgspec.MsgspecError, TypeError, ValueError, OverflowError) as error:
        raise InvalidRequestError(
            f"text fields of {what} must be strings, and numbers must fit in 64 bits: {error}"
        ) from None
