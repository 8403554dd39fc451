"""Wraps a stream so that its data is checked before the reader gets it."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any, Final

_BLOCK_BYTES: Final = 1024 * 1024


def checked(stream: io.BufferedReader, check: Callable[[bytes], None]) -> io.BufferedReader:
    """Return a stream that first passes each piece of data to `check`, and raises what `check` raises."""
    return io.BufferedReader(_Checked(stream, check), _BLOCK_BYTES)


class _Checked(io.RawIOBase):
    """A stream that is looked at piece by piece. Its reads may be short, as those of its source are."""

    def __init__(self, stream: io.BufferedReader, check: Callable[[bytes], None]) -> None:
        self._stream = stream
        self._check = check

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._stream.read1(len(buffer))
        self._check(data)
        buffer[: len(data)] = data
        return len(data)
