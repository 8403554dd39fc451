"""Stores events that the gateway itself generates, through the same path as callers' chunks."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.errors import (
    Reason,
    TallymarkError,
    WireError,
    error_from_wire,
    outcome_text,
    to_wire,
)
from tallymark_protocol.messages import FrameType, Receipt
from tallymark_protocol.model import Event
from tallymark_protocol.wire.codec import decode, encode

_log = logging.getLogger(__name__)

_TIMEOUT_MS: Final = 5_000
_EXPECTED: Final = frozenset({Reason.DUPLICATE, Reason.CONFLICT, Reason.ACCOUNT_ERASED})


class Answer:
    """Stands in for a caller's connection, and receives the answer to one chunk."""

    def __init__(self) -> None:
        self.future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()

    def respond(self, _request_id: int, kind: int, body: bytes) -> None:
        """Take the answer."""
        if not self.future.done():
            self.future.set_result((kind, body))

    def respond_error(self, request_id: int, error: TallymarkError) -> None:
        """Receive an error as the answer."""
        self.respond(request_id, FrameType.ERROR, encode(to_wire(error)))

    def respond_all(self, answers: Sequence[tuple[int, int, bytes]]) -> None:
        """Take the only answer."""
        for answer in answers:
            self.respond(*answer)


class OwnChunks:
    """Stores events that may be stored twice, or have ids.

    Args:
        rng: for the producer id.
        now_ns: returns the time by which chunks are dated.
        ingest: hands a chunk and a timeout in milliseconds to the gateway's core. Raises TallymarkError.
    """

    def __init__(
        self, rng: random.Random, now_ns: Callable[[], int], ingest: Callable[[Answer, bytes, int], None]
    ) -> None:
        self._rng = rng
        self._now_ns = now_ns
        self._ingest = ingest
        self._producer = 0  # drawn at the first use
        self._sequence = 1

    async def store(self, events: Sequence[Event]) -> None:
        """Store events.

        One that a leader rejects is lost, and logged. Raises TallymarkError; then some may be stored.
        """
        self._producer = self._producer or self._rng.getrandbits(64)
        chunks, bad = encode_events(events, self._producer, self._sequence, self._now_ns())
        self._sequence += len(chunks)
        causes = [one.message for one in bad]
        for chunk in chunks:
            answer = Answer()
            self._ingest(answer, chunk.data, _TIMEOUT_MS)
            kind, body = await answer.future
            receipt = Receipt(0, []) if kind == FrameType.ERROR else decode(Receipt, body)
            for error in (
                [decode(WireError, body)]
                if kind == FrameType.ERROR
                else [one.error for one in receipt.failures]
            ):
                raise error_from_wire(error.code, True, error.message)
            causes += [outcome_text(one.reason) for one in receipt.outcomes if one.reason not in _EXPECTED]
        if causes:
            _log.error("%d audit log entries are lost: %s", len(causes), causes[0])
