"""Turns a connection's bytes into requests, with the parser of httptools (llhttp), and bounds what that parser buffers."""

from __future__ import annotations

from collections import deque
from typing import Final

import httptools
from multidict import CIMultiDict

from tallymark_api import limits
from tallymark_api.server.request import Request

# The parser buffers a header's name and value, and skips chunk extensions, without a callback.
_SILENT_BYTES_MAX: Final = 2 * limits.LINE_BYTES_MAX + 64
_TOO_LONG: Final = f"a line has over {limits.LINE_BYTES_MAX} bytes"


class _Malformed(Exception):
    """Ends the parser from one of its callbacks."""


class RequestParser:
    """The parser of one connection. Methods whose names begin with `on_` are callbacks of httptools.

    Attributes:
        requests: those whose heads have arrived, for the connection to take.
        incomplete: the request whose body is arriving.
        fault: why the bytes are no valid request; "" if they are. Nothing is parsed after a fault.
    """

    __slots__ = ("_headers", "_parser", "_silent_bytes", "_target", "fault", "incomplete", "requests")

    def __init__(self) -> None:
        self.requests: deque[Request] = deque()
        self.incomplete: Request | None = None
        self.fault = ""
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self._target = b""
        self._headers: CIMultiDict[str] = CIMultiDict()
        self._silent_bytes = 0  # since the last callback

    def feed(self, data: bytes) -> None:
        """Parse the connection's next bytes."""
        while (parser := self._parser) is not None:
            self._silent_bytes += len(data)
            try:
                parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                data = self._without_upgrade(parser) + data[upgrade.args[0] :]
                continue
            except httptools.HttpParserInvalidURLError as error:
                self.stop(f"{error}: percent-encode spaces and characters that aren't ASCII")
            except httptools.HttpParserError as error:
                self.stop(str(error.__context__ if isinstance(error.__context__, _Malformed) else error))
            if self._silent_bytes > _SILENT_BYTES_MAX:
                self.stop(_TOO_LONG)
            return

    def stop(self, fault: str) -> None:
        """Parse nothing more, and tell the reader of an incomplete body why."""
        self.fault = self.fault or fault
        self._parser = None
        if (request := self.incomplete) is not None:
            request.fault, request.keeps_alive = self.fault, False
            request.wake_reader()

    def _without_upgrade(self, parser: httptools.HttpRequestParser) -> bytes:
        """Start a new parser, and return the head of a request without its offer of another protocol.

        Java's client offers HTTP/2 with every first request, and llhttp skips the body of such a request.
        """
        headers, target = self._headers, self._target
        self._parser, self._target, self._headers = httptools.HttpRequestParser(self), b"", CIMultiDict()
        lines = "".join(
            f"{name}: {value}\r\n" for name, value in headers.items() if name.lower() != "upgrade"
        )
        rest = f" HTTP/{parser.get_http_version()}\r\n{lines}\r\n".encode("utf-8", "surrogateescape")
        return parser.get_method() + b" " + target + rest

    def on_url(self, part: bytes) -> None:
        """Take a part of the target."""
        self._target += part
        self._silent_bytes = 0
        if len(self._target) > limits.LINE_BYTES_MAX:
            raise _Malformed(_TOO_LONG)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a header. Trailers, which follow a chunked body, are ignored."""
        if self.incomplete is not None:
            return
        self._silent_bytes = 0
        if len(name) + len(value) > limits.LINE_BYTES_MAX:
            raise _Malformed(_TOO_LONG)
        if len(self._headers) >= limits.HEADERS_MAX:
            raise _Malformed(f"there are over {limits.HEADERS_MAX} headers")
        self._headers.add(name.decode("latin-1"), value.rstrip(b" \t").decode("utf-8", "surrogateescape"))

    def on_headers_complete(self) -> None:
        """Make a request of the head."""
        parser, headers = self._parser, self._headers
        assert parser is not None, "it makes the callbacks"
        method, version = parser.get_method().decode(), parser.get_http_version()
        if version not in {"1.1", "1.0"} or method == "CONNECT":
            raise _Malformed(f"{method} of HTTP/{version} isn't supported")
        if parser.should_upgrade():
            return
        if len(headers.getall("Host", ())) > 1:
            raise _Malformed("there are two Host headers")
        target = self._target.decode("utf-8", "surrogateescape").partition("#")[0]
        if not target.startswith("/"):  # as a proxy gets it: with a scheme and a host
            target = "/" + target.partition("://")[2].partition("/")[2]
        self.incomplete = Request(
            method, target, headers, is_http_1_0=version == "1.0", keeps_alive=parser.should_keep_alive()
        )
        self.requests.append(self.incomplete)
        self._target, self._headers = b"", CIMultiDict()

    def on_body(self, part: bytes) -> None:
        """Take a part of the body."""
        self._silent_bytes = 0
        if (request := self.incomplete) is not None and request.unread is not None:
            request.unread += part
            request.wake_reader()

    def on_message_complete(self) -> None:
        """End the body."""
        self._silent_bytes = 0
        if (request := self.incomplete) is not None:
            self.incomplete, request.is_complete = None, True
            request.wake_reader()
