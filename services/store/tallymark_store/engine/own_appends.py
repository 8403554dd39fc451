"""Appends payloads that the leader itself originates, through the same write path as payloads from gateways."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

import google_crc32c

from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.chunks.layout import FLAG_TOGETHER
from tallymark_protocol.chunks.payload import payload_of_chunk
from tallymark_protocol.errors import (
    InvalidRequestError,
    Reason,
    UnavailableError,
    WireError,
    error_from_wire,
    to_wire,
)
from tallymark_protocol.messages import Appended, AppendHeader, FrameType
from tallymark_protocol.model import Event
from tallymark_store.partition.prepared import Prepared
from tallymark_store.partition.reused_ids import NewUsage, merged

if TYPE_CHECKING:
    from tallymark_store.engine.store import Store
    from tallymark_store.partition.partition import Partition
    from tallymark_store.partition.prepared import Bytes


async def append_own(
    store: Store,
    number: int,
    payload: Bytes | bytes,
    kind: int = int(FrameType.APPEND),
    *,
    is_restricted: bool = False,
) -> Appended:
    """Store a partition's payload as if a gateway had sent it.

    `is_restricted` as in `OwnAppend`. Raises as the leader answers.
    """
    request = OwnAppend(kind, AppendHeader(number, int(google_crc32c.value(payload)), False), payload)
    request.is_restricted = is_restricted
    store.appends.take_own(request)
    return await request.future


class OwnEvents:
    """Stores a few events at a time under one producer id, of which a partition remembers only the latest sequences."""

    def __init__(self, store: Store, rng: random.Random) -> None:
        self._store = store
        self._rng = rng
        self._producer = 0  # drawn at the first use
        self._sequence = 0

    async def store(
        self, partition: Partition, events: Sequence[Event], *, is_restricted: bool = False
    ) -> dict[int, Reason]:
        """Store events of one account in one record, or none of them if one is rejected.

        Return by index why events were not stored.

        Raises:
            InvalidRequestError: an event can't be encoded.
            UnavailableError, BackpressureError: as the leader answers.
        """
        payload = self._payload(events, partition.judged.stamp(self._store.clock.now_ns()))
        answer = await append_own(self._store, partition.partition, payload, is_restricted=is_restricted)
        if answer.chunks is None:
            return {}
        (outcome,) = answer.chunks
        if outcome.error is not None:
            raise UnavailableError(outcome.error.message)
        return {index: Reason(reason) for index, reason, _ in outcome.exceptions}

    def append_at(self, partition: Partition, event: Event, now_ns: int) -> None:
        """Write an event as `Appends.append_at` does. The caller waits for the commit. Raises as `store`."""
        payload = self._payload([event], now_ns)
        header = AppendHeader(partition.partition, int(google_crc32c.value(payload)), True)
        request = OwnAppend(int(FrameType.APPEND), header, payload)
        request.future.cancel()  # nobody awaits the answer
        self._store.appends.append_at(request, now_ns)

    def _payload(self, events: Sequence[Event], now_ns: int) -> bytes:
        self._producer = self._producer or self._rng.getrandbits(64)
        self._sequence += 1
        chunks, bad = encode_events(
            events, self._producer, self._sequence, now_ns, FLAG_TOGETHER * (len(events) > 1)
        )
        if bad:
            raise InvalidRequestError(bad[0].message)
        (chunk,) = chunks
        return payload_of_chunk(chunk.data)


async def with_new_usage(
    store: Store, partition: Partition, prepared: Prepared, usage: list[NewUsage], kind: int
) -> Appended:
    """Store new usage that came with the ids of voided events; return the answer to the payload in which the usage came.

    Raises:
        UnavailableError: the leadership has ended. A repeat of the payload stores the same usage, once.
    """
    generation = store.generation(partition.partition)
    answer = prepared.answer
    for one in usage:
        answer = merged(answer, one, await append_own(store, partition.partition, one.payload, kind))
    await store.wait_committed(partition, prepared.commit_offset, generation)
    return answer


class OwnAppend:
    """An append that the leader asks itself for.

    Attributes:
        is_restricted: whether full memory may refuse its events. It doesn't refuse a correction, which could
            not be finished then.
    """

    is_restricted = False

    def __init__(self, kind: int, header: AppendHeader, payload: Bytes | bytes) -> None:
        self.kind = kind
        self.header = header
        self.payload = payload
        self.future: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()

    def appended(self, answer: Appended) -> None:
        """Take what became of the events."""
        if not self.future.done():
            self.future.set_result(answer)

    def refused(self, error: BaseException | WireError) -> None:
        """Take the error that stands for an answer."""
        wire = error if isinstance(error, WireError) else to_wire(error)
        if not self.future.done():
            self.future.set_exception(error_from_wire(wire.code, wire.retriable, wire.message, wire.details))
