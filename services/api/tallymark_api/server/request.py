"""An HTTP request as it has arrived: its target, its headers, and its body, which may still be on its way."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Final
from urllib.parse import unquote, unquote_plus

from multidict import CIMultiDict

from tallymark_framing.turns import Turns

_PACKED_BYTES: Final = 16 * 1024  # that are given to zlib at once: it copies what follows each gzip member
_UNPACKED_BYTES: Final = 256 * 1024  # that are taken from zlib at once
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
        expects_invitation: whether the client waits for `100 Continue` before it sends the body.
        finishes: whether the request continues when its client disconnects, provided that the body has arrived.
        unread: the bytes of the body that have arrived and aren't read yet; None once the body is discarded.
        is_complete: whether the whole body has arrived.
        fault: why the rest of the body will never arrive; "" if it may.
    """

    __slots__ = (
        "_arrival",
        "expects_invitation",
        "fault",
        "finishes",
        "headers",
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
        self.expects_invitation = (
            "Expect" in headers and not is_http_1_0 and headers["Expect"].lower() == "100-continue"
        )
        self.finishes = False
        self.unread: bytearray | None = bytearray()
        self.is_complete = False
        self.fault = ""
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
        """Return the names and values of the query parameters, decoded."""
        raw = self.raw_query
        if not raw:
            return []
        pairs = [item.partition("=")[::2] for item in raw.split("&") if item]
        if "%" in raw or "+" in raw:
            return [(unquote_plus(name), unquote_plus(value)) for name, value in pairs]
        return pairs

    def wake_reader(self) -> None:
        """Tell the task that waits for the body that `unread`, `is_complete` or `fault` has changed."""
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    async def arrival(self) -> None:
        """Wait for the next call of `wake_reader`."""
        self._arrival = asyncio.get_running_loop().create_future()
        await self._arrival

    async def pieces(self, on_read: Callable[[int], None]) -> AsyncGenerator[bytes, None]:
        """Yield the body in pieces, decompressed. `on_read` gets the size of each piece as it was sent.

        Raises:
            BodyError: the body is malformed.
        """
        encoding = self.headers.get("Content-Encoding", "").lower()
        if encoding in _UNSUPPORTED:
            raise BodyError(f"the Content-Encoding {encoding} isn't supported: use gzip")
        inflater = _Inflater(encoding) if encoding in _SUPPORTED else None
        turns = Turns()
        while self.unread or not self.is_complete:
            if self.fault:
                raise BodyError(self.fault)
            if not self.unread:
                await self.arrival()
                continue
            sent = bytes(self.unread)
            self.unread.clear()
            on_read(len(sent))
            for piece in (sent,) if inflater is None else inflater.inflate(sent):
                yield piece
                await turns.step()
        if inflater is not None and inflater.is_within_stream:
            raise BodyError(f"the {encoding} data ends early")


class _Inflater:
    """Decompresses a body in pieces of bounded size."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._stream: zlib._Decompress | None = None

    @property
    def is_within_stream(self) -> bool:
        """Whether a compressed stream has begun and not ended."""
        return self._stream is not None

    def inflate(self, packed: bytes) -> Iterator[bytes]:
        """Yield what the next bytes of the body decompress to. Raises BodyError."""
        for at in range(0, len(packed), _PACKED_BYTES):
            rest = packed[at : at + _PACKED_BYTES]
            has_more = True
            while has_more:
                stream = self._stream = self._stream or zlib.decompressobj(self._window_bits(rest[0]))
                try:
                    piece = stream.decompress(rest, _UNPACKED_BYTES)
                except zlib.error as error:
                    raise BodyError(f"it isn't valid {self._encoding} data: {error}") from None
                if stream.eof:  # another gzip member may follow
                    rest, self._stream = stream.unused_data, None
                    has_more = bool(rest)
                else:
                    rest = stream.unconsumed_tail
                    has_more = bool(rest) or len(piece) == _UNPACKED_BYTES
                yield piece

    def _window_bits(self, first_byte: int) -> int:
        if self._encoding == "gzip":
            return 16 + zlib.MAX_WBITS
        # Some clients send deflate without zlib's header.
        return zlib.MAX_WBITS if first_byte & 0x0F == zlib.DEFLATED else -zlib.MAX_WBITS
