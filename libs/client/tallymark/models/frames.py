"""Splits the bytes of a streamed response into frames, and reads their JSON values. Pure.

The first bytes tell the format, because servers and proxies send streams under any content type.
"""

from __future__ import annotations

import base64
import re
import struct
from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Protocol

from tallymark.models.outlines import parsed

FRAME_BYTES_MAX: Final = 32 * 2**20  # a longer frame passes unread
DONE: Final = "[DONE]"  # the value of the event after which OpenAI's clients read no further


class Frame(NamedTuple):
    """Bytes of a stream, and the JSON values in them."""

    data: bytes
    values: list[Any]


class _Format(Protocol):
    def ends(self, data: bytes) -> Iterator[int]:
        """Read the stream's next bytes, and yield the positions in them at which a frame ends."""

    def values(self, frame: bytes) -> list[Any]:
        """Return the JSON values of a frame, which may be malformed."""


class Frames:
    """One stream. Its frames have all of its bytes, in their order."""

    def __init__(self) -> None:
        self._format: _Format | None = None
        self._begun = bytearray()  # of the next frame

    @property
    def can_omit(self) -> bool:
        """Whether the stream stays valid without one of its frames."""
        return isinstance(self._format, _ServerSentEvents)

    def read(self, data: bytes) -> list[Frame]:
        """Read the next bytes, or b"" at the stream's end, and return the frames that they complete."""
        if self._format is None:
            if not (text := data.lstrip(b" \t\r\n\x1e" + BOM_UTF8)):
                return [Frame(data, [])]
            self._format = _format_of(text[0])
        frames, start = [], 0
        for end in self._format.ends(data) if data else [0]:
            frame, start = bytes(self._begun) + data[start:end], end
            frames.append(Frame(frame, self._format.values(frame)))
            self._begun.clear()
        self._begun += data[start:]
        if len(self._begun) > FRAME_BYTES_MAX:
            frames.append(Frame(bytes(self._begun), []))
            self._begun.clear()
        return frames


def _format_of(first_byte: int) -> _Format:
    if first_byte <= FRAME_BYTES_MAX >> 24:  # of a length
        return _AwsEventStream()
    return _JsonObjects() if first_byte in b"[{" else _ServerSentEvents()


class _ServerSentEvents:
    """Section 9.2 of the HTML standard: lines end in CR, LF or both, and an empty line ends an event."""

    _END: Final = re.compile(rb"\n\n|\r\r|\n\r\n|\n\r(?=[^\n])")

    def __init__(self) -> None:
        self._tail = b""  # the last bytes, in which an event's end may have begun

    def ends(self, data: bytes) -> Iterator[int]:
        text, end = self._tail + data, 0
        for found in self._END.finditer(text):
            end = found.end()
            yield end - len(self._tail)
        self._tail = text[max(end, len(text) - 2) :]

    def values(self, frame: bytes) -> list[Any]:
        lines = [line[5:] for line in frame.lstrip(BOM_UTF8).splitlines() if line.startswith(b"data:")]
        # Gemini sends an error as bare JSON.
        if (value := parsed(b"\n".join(lines) if lines else frame)) is not None:
            return [value]
        # Some servers leave out the empty lines.
        return [DONE if line.strip() == DONE.encode() else parsed(line) for line in lines]


class _JsonObjects:
    """Objects in an array, as Gemini sends them without `alt=sse`, or one on each line."""

    _MARK: Final = re.compile(rb'\\.?|[{}"]', re.DOTALL)

    def __init__(self) -> None:
        self._depth = 0
        self._is_in_string = False
        self._is_escaped = False  # whether the next byte follows a backslash

    def ends(self, data: bytes) -> Iterator[int]:
        start, self._is_escaped = int(self._is_escaped), False
        for found in self._MARK.finditer(data, start):
            mark = found[0]
            if mark == b"\\":
                self._is_escaped = True
            elif mark == b'"':
                self._is_in_string = not self._is_in_string
            elif mark == b"{" and not self._is_in_string:
                if not self._depth:
                    yield found.start()
                self._depth += 1
            elif mark == b"}" and not self._is_in_string and self._depth:
                self._depth -= 1
                if not self._depth:
                    yield found.end()
        if not self._depth:
            yield len(data)

    def values(self, frame: bytes) -> list[Any]:
        return [parsed(frame)] if frame.startswith(b"{") else []


class _AwsEventStream:
    """Smithy's "Amazon Event Stream Specification". The provider's client verifies the checksums."""

    # | message bytes: 4 | header bytes: 4 | checksum: 4 | headers | payload | checksum: 4 |
    _PRELUDE: Final = struct.Struct(">II4x")
    _CHECKSUM_BYTES: Final = 4
    # | name bytes: 1 | name | type: 1 | value |; the value of any other type begins with its size in 2 bytes
    _VALUE_BYTES: Final = {0: 0, 1: 0, 2: 1, 3: 2, 4: 4, 5: 8, 8: 8, 9: 16}

    def __init__(self) -> None:
        self._prelude = b""  # as far as it has come
        self._missing = 0  # bytes of the message after its prelude

    def ends(self, data: bytes) -> Iterator[int]:
        position, size = 0, self._PRELUDE.size
        while position < len(data):
            if self._missing:
                step = min(self._missing, len(data) - position)
                self._missing -= step
                if not self._missing:
                    yield position + step
            else:
                step = size - len(self._prelude)
                self._prelude += data[position : position + step]
                if len(self._prelude) == size:
                    self._missing = max(self._PRELUDE.unpack(self._prelude)[0] - size, self._CHECKSUM_BYTES)
                    self._prelude = b""
            position += step

    def values(self, frame: bytes) -> list[Any]:
        try:
            start = self._PRELUDE.size + self._PRELUDE.unpack_from(frame)[1]
            headers = dict(self._headers(frame[self._PRELUDE.size : start]))
            if headers.get(b":message-type") in {b"exception", b"error"}:
                return [{"type": "error", "error": {"type": "exception"}}]
            kind, payload = headers[b":event-type"].decode(), parsed(frame[start : -self._CHECKSUM_BYTES])
            return [parsed(base64.b64decode(payload["bytes"])) if kind == "chunk" else {kind: payload}]
        except struct.error, LookupError, TypeError, ValueError:
            return []

    def _headers(self, data: bytes) -> Iterator[tuple[bytes, bytes]]:
        position = 0
        while position < len(data):
            name_end = position + 1 + data[position]
            start, size = name_end + 1, self._VALUE_BYTES.get(data[name_end])
            if size is None:
                start, size = start + 2, int.from_bytes(data[start : start + 2])
            yield data[position + 1 : name_end], data[start : start + size]
            position = start + size
