"""Stores events that the leader itself creates, through the same write path as events from gateways."""

from __future__ import annotations

import random
from collections.abc import Sequence

import google_crc32c

from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.chunks.layout import FLAG_TOGETHER
from tallymark_protocol.chunks.payload import payload_of_chunk
from tallymark_protocol.errors import (
    InvalidRequestError,
    Reason,
    UnavailableError,
)
from tallymark_protocol.messages import AppendHeader, FrameType
from tallymark_protocol.model import Event
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.append_requests import OwnAppend
from tallymark_store.engine.appends import Appends
from tallymark_store.partition.partition import Partition


class OwnEvents:
    """Stores a few of the leader's own events at a time.

    All calls use one producer id, so the partition remembers only their most recent chunks.
    """

    def __init__(self, appends: Appends, clock: Clock, rng: random.Random) -> None:
        self._appends = appends
        self._clock = clock
        self._rng = rng
        self._producer = 0  # chosen at random on first use
        self._sequence = 0

    async def store(
        self,
        partition: Partition,
        events: Sequence[Event],
        *,
        is_restricted: bool = False,
        is_correction: bool = False,
        is_consequence: bool = False,
    ) -> dict[int, Reason]:
        """Store events of one account in one record, or none of them if one is rejected.

        Returns the reason for each event that was not stored, by the event's index. The options are as in
        `OwnAppend`.

        Raises:
            InvalidRequestError: an event can't be encoded.
            UnavailableError, BackpressureError: the append has failed.
        """
        payload = self._encode_payload(events, partition.judged.stamp(self._clock.now_ns()))
        answer = await self._appends.append_own(
            partition.partition,
            payload,
            is_restricted=is_restricted,
            is_correction=is_correction,
            is_consequence=is_consequence,
        )
        if answer.chunks is None:
            return {}
        (outcome,) = answer.chunks
        if outcome.error is not None:
            raise UnavailableError(outcome.error.message)
        return {index: Reason(reason) for index, reason, _ in outcome.exceptions}

    def append_at(self, partition: Partition, event: Event, now_ns: int) -> None:
        """Write one event with `Appends.append_at`. The caller waits for the commit. Raises as `store`."""
        payload = self._encode_payload([event], now_ns)
        header = AppendHeader(partition.partition, int(google_crc32c.value(payload)), True)
        request = OwnAppend(int(FrameType.APPEND), header, payload)
        request.future.cancel()  # nobody awaits the answer
        self._appends.append_at(request, now_ns)

    def _encode_payload(self, events: Sequence[Event], now_ns: int) -> bytes:
        self._producer = self._producer or self._rng.getrandbits(64)
        self._sequence += 1
        flags = FLAG_TOGETHER if len(events) > 1 else 0
        chunks, bad = encode_events(events, self._producer, self._sequence, now_ns, flags)
        if bad:
            raise InvalidRequestError(bad[0].message)
        (chunk,) = chunks
        return payload_of_chunk(chunk.data)
