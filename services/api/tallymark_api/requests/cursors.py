"""Encodes and decodes pagination cursors: opaque strings that callers pass back to get the next page.

Pure.
"""

from __future__ import annotations

import base64
import binascii

import msgspec

from tallymark import InvalidRequestError


def encoded(data: bytes) -> str:
    """Return bytes as text that URLs can have."""
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decoded(cursor: str) -> bytes:
    """Return the bytes of a cursor. Raises InvalidRequestError."""
    try:
        return base64.b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True)
    except binascii.Error, ValueError:
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None


def packed(position: object) -> str:
    """Return the position at which a page ended, as a cursor."""
    return encoded(msgspec.msgpack.encode(position))


def unpacked[T](cursor: str, kind: type[T]) -> T | None:
    """Return the position in a cursor of `packed`; None for the first page. Raises InvalidRequestError."""
    try:
        return msgspec.msgpack.decode(decoded(cursor), type=kind) if cursor else None
    except ValueError, RecursionError:
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None
