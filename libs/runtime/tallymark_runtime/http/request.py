"""An HTTP request: its target, its headers, and its body, which may still be arriving."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable
from typing import Any, Final, Self
from urllib.parse import unquote

from multidict import CIMultiDict

from tallymark_framing.turns import Turns
from tallymark_protocol.errors import BackpressureError, InvalidRequestError
from tallymark_runtime.admission.callers import OPEN_CALLERS

_PACKED_BYTES: Final = 16 * 1024  # that are given to zlib at once: it copies what follows each gzip member
_UNPACKED_BYTES: Final = 64 * 1024  # that are taken from zlib at once
_INFLATER_BYTES: Final = 128 * 1024  # the memory of these pieces, and of zlib
_UNSUPPORTED: Final = frozenset({"br", "zstd"})
_SUPPORTED: Final = frozenset({"gzip", "deflate"})  # other values of `Content-Encoding` compress nothing


class BodyError(Exception):
    """A request's body can't be read. The message says why."""


class Request:
    """A request whose head has arrived.

    Attributes:
        raw_path: the path, with its percent escapes.
        raw_query: what follows the `?`, with its percent escapes.
        keeps_alive: whether the connection takes another request after this one.
        expects_continue: whether the client waits for `100 Continue` before it sends the body.
        finishes: whether the request continues when its client disconnects, provided that the body has
            arrived.
        unread: the bytes of the body that have arrived and aren't read yet; None once the body is discarded.
        is_complete: whether the whole body has arrived.
        fault: why the rest of the body will never arrive; "" if it may.
        eviction: why the body was dropped to free memory; "" if it wasn't.
        held_bytes: the memory of the head, and of the body while `read` runs.
        caller: what the request's credential has proved, if `Handlers.identify` checks credentials.
        caller_id: for whom the request counts.
    """

    __slots__ = (
        "_arrival",
        "_body",
        "_inflater",
        "caller",
        "caller_id",
        "eviction",
        "expects_continue",
        "fault",
        "finishes",
        "headers",
        "held_bytes",
        "is_complete",
        "is_http_1_0",
        "keeps_alive",
        "method",
        "raw_path",
        "raw_query",
        "unread",
    )

    def __init__(
        self, method: str, target: str, headers: CIMultiDict[str], *, is_http_1_0: bool, keeps_alive: bool
    ) -> None:
        self.method = method
        self.raw_path, _, self.raw_query = target.partition("?")
        self.headers = headers
        self.is_http_1_0 = is_http_1_0
        self.keeps_alive = keeps_alive
        self.expects_continue = (
            "Expect" in headers and not is_http_1_0 and headers["Expect"].lower() == "100-continue"
        )
        self.finishes = False
        self.unread: bytearray | None = bytearray()
        self.is_complete = False
        self.fault = ""
        self.eviction = ""
        self.held_bytes = 0
        self.caller: Any = None
        self.caller_id = OPEN_CALLERS
        self._body = bytearray()  # what `read` has so far
        self._inflater: _Inflater | None = None
        self._arrival: asyncio.Future[None] | None = None

    @property
    def path(self) -> str:
        """The path, decoded."""
        return unquote(self.raw_path)

    @property
    def target(self) -> str:
        """The path and the query, with their percent escapes."""
        return f"{self.raw_path}?{self.raw_query}" if self.raw_query else self.raw_path

    def query(self) -> list[tuple[str, str]]:
        """Return the names and values of the query parameters, decoded. Raises as `unescaped`."""
        return query_of(self.raw_query)

    def evict(self, reason: str) -> None:
        """Drop the body, and tell its reader why. The reader's turn may come much later."""
        if self.unread:
            self.unread.clear()
        if self._inflater is not None:
            self._inflater.close()
        self.eviction, self.unread = reason, None
        self._body, self.held_bytes = bytearray(), 0
        self.wake_reader()

    def wake_reader(self) -> None:
        """Tell the task that waits for the body that `unread`, `is_complete` or `fault` has changed."""
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    async def arrival(self) -> None:
        """Wait for the next call of `wake_reader`."""
        self._arrival = asyncio.get_running_loop().create_future()
        await self._arrival

    async def read(self, on_progress: Callable[[int], None]) -> bytes:
        """Wait for the body, and decompress it.

        `on_progress` gets its size so far: as sent or decompressed, whichever is more.

        Raises:
            BodyError: the body is malformed.
            BackpressureError: the body was dropped to free memory.
        """
        encoding = self.headers.get("Content-Encoding", "").lower()
        if encoding in _UNSUPPORTED:
            raise BodyError(f"the Content-Encoding {encoding} isn't supported: use gzip")
        inflater = self._inflater = _Inflater(encoding) if encoding in _SUPPORTED else None
        turns, sent, head_bytes = Turns(), 0, self.held_bytes
        try:
            while (unread := await self._next_bytes()) is not None:
                if inflater is None:
                    self._body += unread
                    unread.clear()
                    self.held_bytes = head_bytes + len(self._body)
                    on_progress(len(self._body))
                    continue
                inflater.feed(bytes(unread[:_PACKED_BYTES]))
                sent += min(len(unread), _PACKED_BYTES)
                del unread[:_PACKED_BYTES]
                while inflater.has_more:
                    self._body += inflater.next_piece()
                    self.held_bytes = head_bytes + _INFLATER_BYTES + len(self._body)
                    on_progress(max(sent, len(self._body)))
                    await turns.step()
            if inflater is not None and inflater.is_within_stream:
                raise BodyError(f"the {encoding} data ends early")
            return bytes(self._body)
        finally:
            self._body, self.held_bytes = bytearray(), head_bytes
            self._inflater = None

    async def _next_bytes(self) -> bytearray | None:
        """Return `unread` once it has bytes; None at the body's end."""
        while not self.eviction:
            if self.is_complete and not self.unread:
                return None
            if self.fault:
                raise BodyError(self.fault)
            if self.unread:
                return self.unread
            await self.arrival()
        raise BackpressureError(self.eviction)


class _Inflater:
    """Decompresses a body in pieces of bounded size.

    Attributes:
        has_more: whether `next_piece` must be called before the next `feed`.
    """

    def __init__(self, encoding: str) -> None:
        self.has_more = False
        self._encoding = encoding
        self._rest = b""
        self._stream: zlib._Decompress | None = None

    @property
    def is_within_stream(self) -> bool:
        """Whether a compressed stream has begun and not ended."""
        return self._stream is not None

    def feed(self, packed: bytes) -> None:
        """Take the next bytes of the body."""
        self._rest, self.has_more = packed, True

    def next_piece(self) -> bytes:
        """Decompress a part of what was fed. Raises BodyError."""
        stream = self._stream = self._stream or zlib.decompressobj(self._window_bits(self._rest[0]))
        try:
            piece = stream.decompress(self._rest, _UNPACKED_BYTES)
        except zlib.error as error:
            raise BodyError(f"it isn't valid {self._encoding} data: {error}") from None
        if stream.eof:  # another gzip member may follow
            self._rest, self._stream = stream.unused_data, None
            self.has_more = bool(self._rest)
        else:
            self._rest = stream.unconsumed_tail
            self.has_more = bool(self._rest) or len(piece) == _UNPACKED_BYTES
        return piece

    def close(self) -> None:
        """Free the memory."""
        self._rest, self._stream, self.has_more = b"", None, False

    def _window_bits(self, first_byte: int) -> int:
        if self._encoding == "gzip":
            return 16 + zlib.MAX_WBITS
        # Some clients send deflate without zlib's header.
        return zlib.MAX_WBITS if first_byte & 0x0F == zlib.DEFLATED else -zlib.MAX_WBITS


def query_of(raw: str) -> list[tuple[str, str]]:
    """Do as `Request.query` does, for a query with its percent escapes."""
    if not raw:
        return []
    pairs = [item.partition("=")[::2] for item in raw.replace("+", " ").split("&") if item]
    if "%" in raw:
        return [(unescaped(name), unescaped(value)) for name, value in pairs]
    return pairs


def unescaped(text: str) -> str:
    """Return a part of a URL without its percent escapes.

    Raises:
        InvalidRequestError: they aren't UTF-8. With replacement characters, different names would be one.
    """
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise InvalidRequestError(f"the percent escapes of {text!r:.60} aren't UTF-8") from None


class Trimmed(str):
    """A header's value without the white space at its end (RFC 9110, 5.5)."""

    __slots__ = ("end",)
    end: str

    def __new__(cls, sent: str) -> Self:
        """Trim a value as it was sent."""
        value = super().__new__(cls, sent.rstrip(" \t"))
        value.end = sent[len(value) :]
        return value


def untrimmed(value: str) -> str:
    """Return a header's value with the white space at its end, which may be a part of a name."""
    return value + value.end if isinstance(value, Trimmed) else value
