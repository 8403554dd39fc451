"""Builds large responses row by row, a few at a time, and limits the memory held for slow readers.

Requests with short responses never wait for large ones. The calls that read the rows pass the guard for
memory at their role, as the SDK's calls do (`admission.large_reads`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Hashable, Iterable
from typing import Any, Final, Protocol

import msgspec

from tallymark_api import limits
from tallymark_documents.problems import problem
from tallymark_framing.turns import Turns
from tallymark_protocol.errors import BackpressureError, TallymarkError, UnavailableError, is_overload
from tallymark_runtime.admission.fair_semaphore import FairSemaphore
from tallymark_runtime.http import limits as http_limits

_encoder: Final = msgspec.json.Encoder()
_ROWS: Final = 128  # of a piece


class Pieces(list[bytes]):
    """A document's bytes in pieces. They are never joined, because one large allocation is slow."""

    @property
    def size(self) -> int:
        """The number of bytes."""
        return sum(map(len, self))


def check_size(size: int) -> None:
    """Raise ProblemError where an answer has too many bytes."""
    if size > limits.ANSWER_BYTES_MAX:
        most = limits.ANSWER_BYTES_MAX // 2**20
        raise problem(400, "too_large", f"the response would have more than {most} MiB: ask for less at once")


async def with_rows(document: msgspec.Struct, name: str, rows: Iterable[Any]) -> Pieces:
    """Return a document as JSON, with rows in place of its empty list `name`.

    Raises:
        ProblemError: the answer would be too long.
    """
    empty = f'"{name}":[]'.encode()
    # A text can't hold the same, as its quotation marks are escaped.
    head, found, tail = _encoder.encode(document).partition(empty)
    assert found, "the document has the list"
    turns, pieces, size = Turns(), Pieces(), 0
    begin, texts = head + empty[:-1], []
    for row in rows:
        texts.append(_encoder.encode(row))
        if len(texts) == _ROWS:
            pieces.append(begin + b",".join(texts))
            begin, texts = b",", []
            size += len(pieces[-1])
            check_size(size)
            await turns.step()
    pieces.append((begin if texts or not pieces else b"") + b",".join(texts) + b"]" + tail + b"\n")
    return pieces


class Reader(Protocol):
    """The connection of a client that reads a response."""

    async def write(self, piece: bytes) -> None:
        """Send a piece of a body, and wait while the client is behind. Raises ConnectionError."""

    def abort(self) -> None:
        """Close the connection at once."""


class LongAnswers:
    """Tracks the large responses that are being built or read.

    A caller that has many of them waits for itself: others have their turn first.
    """

    def __init__(self) -> None:
        self._unread: Counter[Hashable] = Counter()  # by caller, the bytes of answers that are being read
        self._slots: FairSemaphore[Hashable] = FairSemaphore(
            limits.ANSWERS_AT_ONCE, lambda caller, _: self.has_room(caller)
        )

    @contextlib.asynccontextmanager
    async def turn(self, caller: Hashable) -> AsyncIterator[None]:
        """Wait until an answer may be made, which the block does.

        Raises:
            BackpressureError: others take too long, or the cluster has no memory for the rows.
        """
        try:
            async with asyncio.timeout(limits.ANSWER_WAIT_SECONDS):
                await self._slots.acquire(caller)
        except TimeoutError:
            raise BackpressureError("too many large responses are being built or read") from None
        try:
            yield
        except UnavailableError as error:
            # The client has repeated a call that the guard for memory refuses, until its time was over.
            if isinstance(cause := error.__cause__, TallymarkError) and is_overload(cause):
                raise BackpressureError(cause.message) from None
            raise
        finally:
            self._slots.release(caller)

    def check_room(self, caller: Hashable, body: Pieces) -> None:
        """Refuse an answer that is long, but didn't wait for its turn, where too many are being read.

        Raises BackpressureError.
        """
        if body.size > limits.LONG_BYTES and not self.has_room(caller):
            raise BackpressureError("too many large responses are being read")

    def has_room(self, caller: Hashable) -> bool:
        """Return whether a caller may have a further long answer.

        An answer's size is known only once it is made, so a caller may exceed its half. That excess stops
        only that caller.
        """
        half = limits.UNREAD_BYTES_MAX // 2
        total = sum(min(size, half) for size in self._unread.values())
        return total < limits.UNREAD_BYTES_MAX and self._unread[caller] < half

    async def write(self, reader: Reader, body: Pieces, caller: Hashable) -> None:
        """Write a long answer as fast as its reader reads, and hang up on a reader that doesn't."""
        size = body.size
        self._unread[caller] += size
        try:
            async with asyncio.timeout(http_limits.IDLE_SECONDS):
                for piece in body:
                    async with asyncio.timeout(http_limits.STALL_SECONDS):
                        await reader.write(piece)
        except TimeoutError:
            reader.abort()
        except ConnectionError:
            pass  # the reader has hung up
        finally:
            self._unread -= Counter({caller: size})  # drops a caller without any: callers come and go
            self._slots.grant()
