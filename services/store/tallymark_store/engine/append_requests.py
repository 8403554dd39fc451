"""The requests that `appends` handles, and helpers that inspect and count their payloads."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import google_crc32c
import numpy as np

from tallymark_core.library import core
from tallymark_framing.endpoint import Answering, AppendRequest
from tallymark_protocol import limits
from tallymark_protocol.chunks.payload import COLUMNS, OK
from tallymark_protocol.chunks.single_events import account_numbers
from tallymark_protocol.errors import (
    Reason,
    RemoteProtocolError,
    WireError,
    error_from_wire,
    to_wire,
)
from tallymark_protocol.messages import Appended, AppendHeader, FrameType
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.monitoring.instruments import count_in
from tallymark_store.engine.store_counters import StoreCounters
from tallymark_store.fold.metrics.schemas import PayloadMetrics
from tallymark_store.partition.chunk_table import PRODUCER_WORD, chunk_words
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints, Prepared, Unreadable, as_array
from tallymark_store.partition.rations.new_values import Admission
from tallymark_store.partition.rations.payers import buyers_in
from tallymark_store.partition.rations.restrictions import Mask

_EVENTS = int(FrameType.APPEND)
_TAKES = int(FrameType.APPEND_TAKES)
_REPEAT = int(Reason.REPEAT)


class FramedAppend:
    """An append that a gateway has sent as a frame."""

    __slots__ = ("_connection", "_request_id", "header", "kind", "payload")

    def __init__(self, connection: Answering, frame: Frame) -> None:
        self._connection = connection
        self._request_id = frame.request_id
        self.kind = frame.type
        body = frame.body
        start = 2 + int.from_bytes(body[:2], "little")
        self.header = decode(AppendHeader, body[2:start])
        is_small = len(body) <= limits.FRESH_BYTES_MAX
        self.payload = body[start:] if is_small else np.frombuffer(body, np.uint8, offset=start)
        if google_crc32c.value(self.payload) != self.header.checksum:
            raise RemoteProtocolError("malformed payload: its checksum does not match")

    def appended(self, answer: Appended) -> None:
        """Send the response. Its frame type is the request's type plus one."""
        self._connection.respond(self._request_id, self.kind + 1, encode(answer))

    def refused(self, error: BaseException | WireError) -> None:
        """Send the error."""
        self._connection.respond_error(self._request_id, error)


class OwnAppend:
    """An append of a payload that the leader itself has built.

    Attributes:
        is_restricted: whether its events are rejected while the store's memory is nearly full. The events of
            a correction never are, because the correction could not finish.
        is_correction: whether its events replace earlier ones, and so are no new usage.
        is_consequence: whether its events follow from a change that is stored already. A lost month doesn't
            reject them, because later months would be wrong without them.
    """

    is_restricted = False
    is_correction = False
    is_consequence = False

    def __init__(self, kind: int, header: AppendHeader, payload: Bytes | bytes) -> None:
        self.kind = kind
        self.header = header
        self.payload = payload
        self.future: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()

    def appended(self, answer: Appended) -> None:
        """Complete `future` with the response."""
        if not self.future.done():
            self.future.set_result(answer)

    def refused(self, error: BaseException | WireError) -> None:
        """Fail `future` with the error."""
        wire = error if isinstance(error, WireError) else to_wire(error)
        if not self.future.done():
            self.future.set_exception(error_from_wire(wire.code, wire.retriable, wire.message, wire.details))


class CheckedPayload(NamedTuple):
    """A validated payload, with the positions of its columns and its metrics."""

    data: Bytes
    columns: Ints
    metrics: PayloadMetrics
    derived: list[tuple[int, str]]  # the result of `DerivedMetrics.find_in_payload` for this payload
    refused: Unreadable | None = None  # the takes whose balances need a damaged file


def may_be_fresh(request: AppendRequest, checked: CheckedPayload) -> bool:
    """Return whether a payload qualifies for the judge's fast path, `judge.prepare_fresh`."""
    return request.kind == _EVENTS and not checked.derived and len(request.payload) <= limits.FRESH_BYTES_MAX


def check_memory(
    request: AppendRequest, partition: Partition, checked: CheckedPayload, now_ns: int
) -> tuple[Mask | None, Admission | None]:
    """Return a mask of the events to reject for lack of memory, and the payload's new values, if any."""
    restrictions, values, fold = partition.restrictions, partition.new_values, partition.fold
    if values is None:
        return None, None
    if isinstance(request, OwnAppend) and not request.is_restricted:
        if restrictions is not None:
            restrictions.admit(account_numbers(checked.data, checked.columns))
        return None, None
    payload, judged = (checked.data, checked.columns, checked.metrics.slots), partition.judged
    refused, found = None, None
    if restrictions is not None:
        refused = restrictions.refused_events(judged.schemas, *payload)
        if refused.any() and judged.ledger.sync_metrics(judged.schemas):
            buyers = buyers_in(judged.ledger, *payload, refused)
            if len(buyers) and restrictions.admit_payers(buyers):
                refused = restrictions.refused_events(judged.schemas, *payload)
    if restrictions is None or fold.applied >= restrictions.since:  # else the fold lacks some stored values
        found = values.admit(fold, judged, payload, checked.derived, now_ns, takes=request.kind == _TAKES)
    if found is not None:
        refused = found.is_refused if refused is None else refused | found.is_refused
    return refused if refused is not None and refused.any() else None, found


def producers_of(request: AppendRequest) -> frozenset[int]:
    """Return the producer ids of a payload's chunks. A malformed payload has none, and fails later."""
    data, columns = as_array(request.payload), np.zeros(COLUMNS, dtype=np.int64)
    if core.validate_payload(data, len(data), 0, len(data), columns) != OK:
        return frozenset()
    return frozenset(chunk_words(data, columns)[:, PRODUCER_WORD].tolist())


def count_judged_payload(counters: StoreCounters, prepared: Prepared, events: int) -> None:
    """Count a judged payload, which has `events` events, in the store's counters by verdict."""
    counters.appends += 1
    counters.stored += prepared.stored
    if prepared.item is None:
        count_in(counters.outcomes, _REPEAT, events)
    elif prepared.item.verdicts is not None:
        for reason, count in enumerate(np.bincount(prepared.item.verdicts).tolist()):
            if reason and count:
                count_in(counters.outcomes, reason, count)
