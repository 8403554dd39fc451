"""The connection of a health probe or a scrape: one short request without a body, within one deadline.

A malformed or slow client costs no more than one small object for a few seconds.
"""

from __future__ import annotations

import re
from typing import Final

from tallymark_runtime.http.connection import Handlers, HttpConnection

REQUEST_BYTES_MAX: Final = 8 * 1024
# Of data behind the request, which is read so that closing doesn't reset the connection.
_DISCARDED_BYTES_MAX: Final = 256 * 1024
# The blank line after a head, or a first byte with which no method begins, such as that of a TLS handshake.
_HEAD_END: Final = re.compile(rb"\n\r?\n|^[\x00-\x20]")


class ProbeConnection(HttpConnection):
    """A connection that answers one request, and ignores what follows the request's head.

    Args:
        handlers: answer the request.
        connections: the open connections, which this connection joins and leaves.
        deadline_s: for reading, responding and closing together.
    """

    is_working = False  # a probe or a scrape that is evicted comes again

    def __init__(self, handlers: Handlers, connections: set[HttpConnection], deadline_s: float) -> None:
        super().__init__(handlers, connections)
        self._head: bytes | None = b""  # None once it has ended
        self._received_bytes = 0
        self._deadline = self._loop.call_later(deadline_s, self.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the deadline."""
        self._deadline.cancel()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Collect the head, and parse it once it is whole."""
        self._received_bytes += len(data)
        if self._head is None:
            if self._received_bytes > _DISCARDED_BYTES_MAX:
                self.abort()
            return
        head, self._head = self._head + data, None
        if len(head) > REQUEST_BYTES_MAX:
            self._refuse(431, "the request is too long")
        elif (end := _HEAD_END.search(head)) is None:
            self._head = head
            self._transport.count_buffers(len(head))
        else:
            self._parse(head[: end.end()])

    def _parse(self, head: bytes) -> None:
        parser = self._parser
        parser.feed(re.sub(rb"\r?\n", b"\r\n", head))  # a request that is typed into netcat has no CR
        if parser.requests:
            request = parser.requests.popleft()
            request.is_complete, request.keeps_alive = True, False
            self._start(request)
        elif head.startswith(b"PRI "):  # llhttp doesn't parse the method with which HTTP/2 begins
            self._refuse(405, parser.fault)
        else:
            self._refuse(431 if parser.fault_status == 431 else 400, parser.fault)

    def eof_received(self) -> bool:
        """Keep the connection open only while a request waits for its response."""
        self._has_eof = True
        return not self._has_responded and super().eof_received()

    def _hang_up(self) -> None:
        """End the output only. The client closes the connection, or the deadline does.

        Closing with unread input would reset the connection, and the response might be lost.
        """
        if self._has_eof or self._transport.is_closing() or not self._transport.can_write_eof():
            self._transport.close()
        else:
            self._transport.write_eof()
