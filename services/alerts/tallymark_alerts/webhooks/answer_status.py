"""Parses the status code from the raw bytes of an endpoint's response. Pure.

An endpoint that responded 2xx has received the message, even if the response's headers or body are too long,
malformed, endless or truncated. An HTTP client rejects such a response entirely, so this module reads the
status from the bytes as they arrive (RFC 9112, section 4). It skips interim responses (1xx, except 101),
which precede the final status.
"""

from __future__ import annotations

import re
from typing import Final

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[0-9] ([1-9][0-9]{2})[ \r\n]")
_STATUS_LINE_BYTES: Final = len(b"HTTP/1.1 200 ")
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_SWITCHING: Final = 101


class StatusReader:
    """Finds the status in the bytes of one answer, in bounded memory.

    Attributes:
        status: the final status; 0 until it has come.
    """

    __slots__ = ("_is_in_interim", "_kept", "status")

    def __init__(self) -> None:
        self.status = 0
        self._kept = b""  # bytes that can't be read before others have come
        self._is_in_interim = False  # whether the reader is in the head of an interim answer

    def feed(self, data: bytes) -> None:
        """Take more bytes of the answer."""
        if self.status:
            return
        data = self._kept + data
        while not self.status:
            if self._is_in_interim:
                end = _HEAD_END.search(data)
                if end is None:
                    self._kept = data[-2:]
                    return
                data = data[end.end() :]
                self._is_in_interim = False
            data = data.lstrip(b"\r\n")  # empty lines before an answer are tolerated
            if len(data) < _STATUS_LINE_BYTES:
                self._kept = data
                return
            found = _STATUS_LINE.match(data)
            if found is None:  # not HTTP, so the rest can't be read either
                self._kept = data[:_STATUS_LINE_BYTES]
                return
            status = int(found[1])
            if status < 200 and status != _SWITCHING:
                self._is_in_interim = True
            else:
                self.status = status
