"""Refuses JSON that is unsafe to parse: numbers with thousands of digits, or very deep nesting.

A very long number crashes the process that parses it. In deeply nested objects each member is named by its
full path, so 200 KB of input take gigabytes of memory.
"""

from __future__ import annotations

import io
from typing import Final

from tallymark_files.streams.derived import checked
from tallymark_protocol.errors import InvalidRequestError

DIGITS_MAX: Final = 4_096  # of a number; twice as many are always found
# Of objects and lists within each other, with those that texts open and don't close.
DEPTH_MAX: Final = 10_000


def with_limits(stream: io.BufferedReader) -> io.BufferedReader:
    """Return a JSON stream that raises InvalidRequestError at too long a number or too deep nesting."""
    depth = 0

    def check(data: bytes) -> None:
        nonlocal depth
        for start in range(0, len(data), DIGITS_MAX):
            piece = data[start : start + DIGITS_MAX]
            if len(piece) == DIGITS_MAX and piece.isdigit():
                raise InvalidRequestError(
                    f"the file has a number of over {DIGITS_MAX:,} digits: is this usage?"
                )
            depth += piece.count(b"{") + piece.count(b"[") - piece.count(b"}") - piece.count(b"]")
            if depth > DEPTH_MAX:
                raise InvalidRequestError(
                    f"the file's objects are nested over {DEPTH_MAX:,} deep: is this usage?"
                )

    return checked(stream, check)
