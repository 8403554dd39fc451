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
    except (binascii.Error, ValueError):
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None


def text_of_positions(positions: dict[int, int]) -> str:
    """Return the positions at which a page of alerts ended, as a cursor."""
    return encoded(msgspec.msgpack.encode(positions))


def positions_of(cursor: str) -> dict[int, int]:
    """Return the positions of a cursor; none for the first page. Raises InvalidRequestError."""
    if not cursor:
        return {}
    try:
        return msgspec.msgpack.decode(decoded(cursor), type=dict[int, int])
    except (ValueError, RecursionError):
        raise InvalidRequestError(f"{cursor!r:.40} isn't a valid cursor") from None
