"""Makes a stream from the data of another stream: unpacked, decoded, or checked before the reader gets it."""

from __future__ import annotations

import codecs
import io
from collections.abc import Callable
from typing import Any, Final

_BUFFER_BYTES: Final = 1024 * 1024


def stream_of(read: Callable[[int], bytes]) -> io.BufferedReader:
    """Return a stream of the data from `read(size)`, which may have any length, and is b"" at the end."""
    return io.BufferedReader(_Derived(read), _BUFFER_BYTES)


def checked(stream: io.BufferedReader, check: Callable[[bytes], None]) -> io.BufferedReader:
    """Return a stream that first passes each piece of data to `check`, and raises what `check` raises."""

    def read(size: int) -> bytes:
        data = stream.read1(size)
        check(data)
        return data

    return stream_of(read)


def as_utf8(stream: io.BufferedReader, encoding: str) -> io.BufferedReader:
    """Return a stream of UTF-8, without a byte-order mark. Bytes that the encoding lacks become U+FFFD."""
    if encoding == "utf-8":
        return stream
    if encoding == "utf-8-sig":
        stream.read(len(codecs.BOM_UTF8))
        return stream
    decoder = codecs.getincrementaldecoder(encoding)("replace")

    def read(size: int) -> bytes:
        while True:
            data = stream.read1(size)
            if (text := decoder.decode(data, final=not data)) or not data:
                return text.encode()

    return stream_of(read)


class _Derived(io.RawIOBase):
    """A stream whose reads may be short, as those of its source are."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read
        self._rest = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or self._read(len(buffer))
        part, self._rest = data[: len(buffer)], data[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)
