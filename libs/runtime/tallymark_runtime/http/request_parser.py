"""Parses a connection's bytes into requests with httptools (llhttp), and bounds what llhttp buffers."""

from __future__ import annotations

import re
from collections import deque
from typing import Final

import httptools
from multidict import CIMultiDict

from tallymark_runtime.http import limits
from tallymark_runtime.http.request import Request, Trimmed, untrimmed

# The parser skips a body's chunk extensions and trailers without a callback.
_SILENT_BYTES_MAX: Final = 2 * limits.LINE_BYTES_MAX + 64
_TOO_LONG: Final = f"a line has over {limits.LINE_BYTES_MAX} bytes"
_HEAD_TOO_LONG: Final = f"the headers have over {limits.HEAD_BYTES_MAX} bytes"
_URL: Final = re.compile(r"[^/]*//(?P<host>[^/?]*)/?(?P<path>.*)")
_MEMORY_PER_BYTE: Final = 4  # of a head: one character outside ASCII can make Python store a text that wide


class _Malformed(Exception):
    """Ends the parser from one of its callbacks."""

    def __init__(self, fault: str, status: int = 400) -> None:
        super().__init__(fault)
        self.status = status


class RequestParser:
    """The parser of one connection. Methods whose names begin with `on_` are callbacks of httptools.

    Attributes:
        requests: those whose heads have arrived, for the connection to take.
        incomplete: the request whose body is arriving.
        head_bytes: the size of the unfinished head, as it was sent.
        is_idle: whether the bytes so far end with a whole request, so that the next byte begins a request.
        fault: why the bytes are no valid request; "" if they are. Nothing is parsed after a fault.
        fault_status: the status of the response that reports the fault.
    """

    __slots__ = (
        "_headers",
        "_parser",
        "_silent_bytes",
        "_target",
        "_upgrade",
        "fault",
        "fault_status",
        "head_bytes",
        "incomplete",
        "is_idle",
        "requests",
    )

    def __init__(self) -> None:
        self.requests: deque[Request] = deque()
        self.incomplete: Request | None = None
        self.fault = ""
        self.fault_status = 400
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self._target = b""
        self._headers: CIMultiDict[str] = CIMultiDict()
        self._upgrade = ""  # the header that `_without_upgrade` has removed
        self._silent_bytes = 0  # since the last callback
        self.head_bytes = 0
        self.is_idle = True

    @property
    def held_bytes(self) -> int:
        """The memory of an unfinished head, with the unfinished header that the parser buffers."""
        return _MEMORY_PER_BYTE * self.head_bytes + self._silent_bytes if self.head_bytes else 0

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
                cause = error.__context__
                self.stop(*((str(cause), cause.status) if isinstance(cause, _Malformed) else (str(error),)))
            if self._silent_bytes > _SILENT_BYTES_MAX:
                if not self.head_bytes:
                    self.stop(_TOO_LONG, 431)
                elif self.head_bytes + self._silent_bytes > limits.HEAD_BYTES_MAX:
                    self.stop(_HEAD_TOO_LONG, 431)
            return

    def stop(self, fault: str, status: int = 400) -> None:
        """Parse nothing more, and tell the reader of an incomplete body why."""
        if not self.fault:
            self.fault, self.fault_status = fault, status
        self._parser, self.is_idle = None, False
        self._forget_head()
        if (request := self.incomplete) is not None:
            request.fault, request.keeps_alive = self.fault, False
            request.wake_reader()

    def _forget_head(self) -> None:
        self._target, self._headers, self.head_bytes = b"", CIMultiDict(), 0

    def _without_upgrade(self, parser: httptools.HttpRequestParser) -> bytes:
        """Start a new parser, and return the head of a request without its offer of another protocol.

        Java's client offers HTTP/2 with every first request, and llhttp skips the body of such a request.
        """
        headers, target = self._headers, self._target
        self._upgrade = ",".join(headers.getall("Upgrade", ()))
        self._parser = httptools.HttpRequestParser(self)
        self._forget_head()
        lines = "".join(
            f"{name}: {untrimmed(value)}\r\n" for name, value in headers.items() if name.lower() != "upgrade"
        )
        rest = f" HTTP/{parser.get_http_version()}\r\n{lines}\r\n".encode("utf-8", "surrogateescape")
        return parser.get_method() + b" " + target + rest

    def on_message_begin(self) -> None:
        """Take notice of a request's first byte."""
        self.is_idle = False

    def on_url(self, part: bytes) -> None:
        """Take a part of the target."""
        self._target += part
        self._silent_bytes = 0
        self.head_bytes = len(self._target)
        if self.head_bytes > limits.LINE_BYTES_MAX:
            raise _Malformed(f"the URL has over {limits.LINE_BYTES_MAX} bytes", 414)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a header. Trailers, which follow a chunked body, are ignored."""
        if self.incomplete is not None:
            return
        self._silent_bytes = 0
        self.head_bytes += len(name) + len(value)
        if self.head_bytes > limits.HEAD_BYTES_MAX:
            raise _Malformed(_HEAD_TOO_LONG, 431)
        if len(self._headers) >= limits.HEADERS_MAX:
            raise _Malformed(f"there are over {limits.HEADERS_MAX} headers", 431)
        text = value.decode("utf-8", "surrogateescape")
        self._headers.add(name.decode("latin-1"), Trimmed(text) if text.endswith((" ", "\t")) else text)

    def on_headers_complete(self) -> None:
        """Make a request of the head."""
        parser, headers = self._parser, self._headers
        assert parser is not None, "it makes the callbacks"
        method, version = parser.get_method().decode(), parser.get_http_version()
        if version not in {"1.1", "1.0"} or method == "CONNECT":
            raise _Malformed(f"{method} of HTTP/{version} isn't supported")
        if parser.should_upgrade():
            return
        if self._upgrade:
            headers["Upgrade"], self._upgrade = self._upgrade, ""
        is_http_1_0, keeps_alive = version == "1.0", parser.should_keep_alive()
        hosts = len(headers.getall("Host", ()))
        if hosts != 1 and (hosts or not is_http_1_0):  # RFC 9112, 3.2
            raise _Malformed("there are two Host headers" if hosts else "HTTP/1.1 needs a Host header")
        if "Transfer-Encoding" in headers:  # RFC 9112, 6.1
            if ",".join(headers.getall("Transfer-Encoding")).lower() != "chunked":
                raise _Malformed("the only Transfer-Encoding is chunked; compress with Content-Encoding", 501)
            keeps_alive &= not is_http_1_0  # a proxy of that version may see the body's end elsewhere
        target = self._target.decode("utf-8", "surrogateescape").partition("#")[0]
        if not target.startswith("/"):
            target = _path_of(target, headers)
        request = self.incomplete = Request(
            method, target, headers, is_http_1_0=is_http_1_0, keeps_alive=keeps_alive
        )
        request.held_bytes = _MEMORY_PER_BYTE * self.head_bytes
        self.requests.append(request)
        self._target, self._headers, self.head_bytes = b"", CIMultiDict(), 0

    def on_body(self, part: bytes) -> None:
        """Take a part of the body."""
        self._silent_bytes = 0
        if (request := self.incomplete) is not None and request.unread is not None:
            request.unread += part
            request.wake_reader()

    def on_message_complete(self) -> None:
        """End the body."""
        self._silent_bytes, self.is_idle = 0, True
        if (request := self.incomplete) is not None:
            self.incomplete, request.is_complete = None, True
            request.wake_reader()


def _path_of(target: str, headers: CIMultiDict[str]) -> str:
    """Return the path and query of `*`, or of a URL as a proxy gets it.

    The URL's host replaces `Host` (RFC 9112, 3.2.2).
    """
    if (url := _URL.fullmatch(target)) is None:
        return "/"
    headers["Host"] = url["host"]
    return "/" + url["path"]
