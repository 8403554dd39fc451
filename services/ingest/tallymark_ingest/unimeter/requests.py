"""Splits a Unimeter connection's byte stream into requests. Pure.

Requests are taken one at a time, so a client that sends many small requests at once is answered at its own
pace. The payload of an oversized request is read and discarded, so that the next request can be found.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tallymark_ingest.unimeter.layout import FIRST_BYTES, REQUEST, VERSION
from tallymark_protocol import limits
from tallymark_protocol.errors import RemoteProtocolError

# Room for `limits.REQUEST_EVENTS_MAX` events with two properties each.
PAYLOAD_BYTES_MAX: Final = 2 * limits.REQUEST_BYTES_MAX


class Request(NamedTuple):
    """A request as received."""

    kind: int  # of `layout.Kind`, or another
    request_id: int
    payload: bytes
    problem: str = ""  # why the request can't be read; its payload is empty then


class Requests:
    """The requests of one connection. Give it bytes by `receive`, and take requests by `next`."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._skipped: Request | None = None  # the request whose payload is read over
        self._skip_bytes = 0  # that are still to come of it

    @property
    def buffered_bytes(self) -> int:
        """The size of what was received and not taken."""
        return len(self._buffer)

    def receive(self, data: bytes) -> None:
        """Take bytes from the client."""
        if self._skip_bytes:
            skipped = min(self._skip_bytes, len(data))
            self._skip_bytes -= skipped
            data = data[skipped:]
        self._buffer += data

    def next(self) -> Request | None:
        """Return the next request; None if it has not come whole.

        Raises:
            RemoteProtocolError: the client doesn't speak the protocol, and what follows can't be read.
        """
        if self._skipped is not None:
            if self._skip_bytes:
                return None
            skipped, self._skipped = self._skipped, None
            return skipped
        buffer = self._buffer
        if len(buffer) < REQUEST.size:
            return None
        first, version, kind, _, length, request_id = REQUEST.unpack_from(buffer)
        if first != FIRST_BYTES:
            raise RemoteProtocolError(f"a request begins with {first.hex()}, not with {FIRST_BYTES.hex()}")
        if length > PAYLOAD_BYTES_MAX:
            problem = f"a request of {length} bytes: at most {PAYLOAD_BYTES_MAX} are allowed"
            self._skipped = Request(kind, request_id, b"", problem)
            here = min(length, len(buffer) - REQUEST.size)
            del buffer[: REQUEST.size + here]
            self._skip_bytes = length - here
            return self.next()
        end = REQUEST.size + length
        if len(buffer) < end:
            return None
        payload = bytes(memoryview(buffer)[REQUEST.size : end])
        del buffer[:end]
        if version != VERSION:
            return Request(kind, request_id, b"", f"version {version} of the protocol isn't known")
        return Request(kind, request_id, payload)
