"""Writes audit log entries for changes sent as events: grants, and the voiding copies of released SDKs.

The caller gets its receipt once the entries are stored. A retried chunk gets the same receipt, and its
entries get the same names; those of new grants also get the same times (ADR 53). A grant that comes again in
another chunk is a duplicate, which stores the entry if the first attempt didn't get that far.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np

from tallymark_framing.turns import Turns
from tallymark_ingest.audit.log import AuditLog, GrantsRecord
from tallymark_ingest.ingestion.own_chunks import Answer
from tallymark_protocol.chunks import layout
from tallymark_protocol.chunks.payload import COLUMNS, OK, metric_codes, parse_properties, validate_chunk
from tallymark_protocol.chunks.single_events import positions_of, read_event
from tallymark_protocol.definitions.features import DEFAULT_PRIORITY, UNLIMITED, Terms, terms_of
from tallymark_protocol.definitions.loads import is_part, part_prefix
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.definitions.voids import AMENDED, PLACE, REASON
from tallymark_protocol.errors import Reason, RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_protocol.messages import AuditEntry, Change, EventOutcome, FrameType, Receipt
from tallymark_protocol.metric_kinds import INTERNAL_PREFIX, MetricKind, kind_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.rules import audit
from tallymark_protocol.values.identifiers import decode_event_id, partition_of, text_of_event_id
from tallymark_protocol.values.money import from_minor
from tallymark_protocol.values.scale import in_units
from tallymark_protocol.wire.codec import decode
from tallymark_runtime.cluster.records import METRICS, decimals_of, metric_key, metric_of, units_key
from tallymark_runtime.coordinator import Coordinator, Get
from tallymark_runtime.server.audited_changes import Actor, name_of
from tallymark_runtime.server.frame_server import ServerConnection
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_INTERNAL: Final = INTERNAL_PREFIX.encode()
_METRIC_TABLE: Final = struct.Struct("<46xHI")  # in a chunk's header: the number of codes, and their bytes
_AT_ONCE: Final = 500  # entries; the gateway's other callers wait while Python makes them
_REPEATS: Final = frozenset({Reason.DUPLICATE, Reason.GRANTED_BEFORE})
_PLACE: Final = PLACE.encode()


class _Change(NamedTuple):
    """An event that needs an entry."""

    position: int  # in its chunk
    code: str
    account: int
    id: bytes
    terms: Terms | None  # None: the event is a copy
    properties: dict[str, str]


def may_have_changes(body: bytes) -> bool:
    """Return whether a chunk, which isn't validated yet, may name an internal metric."""
    if len(body) < layout.CHUNK_HEADER_BYTES:
        return False
    count, size = _METRIC_TABLE.unpack_from(body)
    return body.find(_INTERNAL, 0, layout.CHUNK_HEADER_BYTES + 4 * count + size) >= 0


def changes_in(body: bytes) -> Iterator[_Change]:
    """Yield the events of a chunk that need an entry in the audit log; none if the chunk is malformed."""
    data, columns = np.frombuffer(body, np.uint8), np.zeros(COLUMNS, np.int64)
    if validate_chunk(data, 0, len(data), columns) != OK:
        return
    for index, code in enumerate(metric_codes(data, columns)):
        is_grant = kind_of(code) is MetricKind.GRANTS
        if is_grant or (is_part(code) and _PLACE in body):
            for position in positions_of(data, columns, index, None):
                event = read_event(data, columns, position)
                properties = parse_properties(event.properties)
                terms = terms_of(event.value, properties) if is_grant else None
                if terms is not None or (not is_grant and PLACE in properties):
                    yield _Change(position, code, event.account, event.id, terms, properties)


class AuditedChunks:
    """Delays the receipts of audited chunks until their audit log entries are stored. Close it at the end."""

    def __init__(self, log: AuditLog, coordinator: Coordinator, clock: Clock) -> None:
        self.log = log
        self.coordinator = coordinator
        self.clock = clock
        self.tasks: set[asyncio.Task[None]] = set()

    def receiver_for(
        self, connection: ServerConnection | Answer, body: bytes, actor: Actor
    ) -> ServerConnection | Answer | _Receiver:
        """Return the receiver of a chunk's answer: its connection, or a `_Receiver` if it needs entries."""
        if actor.is_operation or not self.log.is_known():
            return connection
        changes = changes_in(body)
        first = next(changes, None)
        if first is None:
            return connection
        return _Receiver(self, connection, body, actor, itertools.chain([first], changes))

    async def close(self) -> None:
        """Give up the entries that are being stored: their callers have no receipt."""
        await stop_tasks(*self.tasks)


class _Receiver:
    """Stands in for the caller's connection: stores a chunk's audit log entries, then sends the receipt."""

    def __init__(
        self,
        chunks: AuditedChunks,
        connection: ServerConnection | Answer,
        body: bytes,
        actor: Actor,
        changes: Iterator[_Change],
    ) -> None:
        self._chunks = chunks
        self._connection = connection
        self._producer, self._sequence = layout.CHUNK_HEADER.unpack_from(body)[4:6]
        self._actor = actor
        self._changes = changes
        # The uid and the decimals of each grants metric, by its code.
        self._metrics: dict[str, tuple[int, int]] = {}
        self._owners: dict[str, list[str]] = {}  # by a part's code, the metrics that the part may belong to
        self._records: dict[tuple[int, str, int], GrantsRecord] = {}  # by partition, metric and offset

    def respond_all(self, answers: Sequence[tuple[int, int, bytes]]) -> None:
        """Take the only answer."""
        for answer in answers:
            self.respond(*answer)

    def respond(self, request_id: int, kind: int, body: bytes) -> None:
        """Take the answer."""
        if kind == FrameType.ERROR:
            self._connection.respond(request_id, kind, body)
            return
        task = asyncio.get_running_loop().create_task(self._store_and_respond(request_id, kind, body))
        self._chunks.tasks.add(task)
        task.add_done_callback(self._chunks.tasks.discard)

    async def _store_and_respond(self, request_id: int, kind: int, body: bytes) -> None:
        receipt, now_ns = decode(Receipt, body), self._chunks.clock.now_ns()
        outcomes = {outcome.index: outcome for outcome in receipt.outcomes}
        failed = {failure.partition for failure in receipt.failures}
        bases = {run.partition: run.base_offset for run in receipt.runs}
        try:
            while changes := list(itertools.islice(self._changes, _AT_ONCE)):
                entries = [
                    await self._due_entry(one, outcomes.get(one.position), bases.get(partition, 0), now_ns)
                    for one in changes
                    if (partition := partition_of(one.account, receipt.partition_count)) not in failed
                ]
                await self._chunks.log.add(filter(None, entries))
                await Turns().step()
        except TallymarkError as error:
            message = f"the events are stored, but their audit log entries are not: {error.message}"
            self._connection.respond_error(request_id, UnavailableError(message))
        else:
            self._connection.respond(request_id, kind, body)

    async def _due_entry(
        self, change: _Change, outcome: EventOutcome | None, base_offset: int, now_ns: int
    ) -> AuditEntry | None:
        """Return the entry to store for an event, if any. `base_offset` is that of its partition's run."""
        log, now_ns = self._chunks.log, now_ns + change.position
        if outcome is not None and not outcome.is_stored:
            if outcome.reason in _REPEATS and change.terms is not None and change.id:
                return await log.unstored(await self._entry_of(change, now_ns), change.id)
            return None
        entry = await self._entry_of(change, now_ns)
        if entry.kind != audit.GRANT:
            return entry
        offset = base_offset if outcome is None else outcome.offset
        place = partition_of(change.account, log.partition_count), change.code, offset
        if place not in self._records:
            self._records[place] = await log.record_at(*place)
        record = self._records[place]
        return None if entry.name in record.stored else audit.dated(entry, record.append_ns)

    async def _entry_of(self, change: _Change, now_ns: int) -> AuditEntry:
        name = ""
        if change.terms is None:
            kind = "amend" if AMENDED in change.properties else "void"
            metrics, subject = await self._owner_of(change.code), f"the event at {change.properties[PLACE]}"
        else:
            kind = "grant_change" if change.terms.changes else audit.GRANT
            uid, decimals = await self._metric(change.code)
            metrics, subject = [change.code], _described(change.id, change.terms, decimals)
            name = name_of(kind, [change.account, uid, change.id]) if change.id else ""
        name = name or f"{kind}-{self._producer:016x}-{self._sequence}-{change.position}"
        reason = change.properties.get(REASON, "")
        return self._actor.entry(name, Change(None, subject, metrics, [change.account], kind, reason), now_ns)

    async def _metric(self, code: str) -> tuple[int, int]:
        if code not in self._metrics:
            metrics, units = (
                await self._chunks.coordinator.txn([], [Get(metric_key(code)), Get(units_key(code))])
            ).results
            self._metrics[code] = (
                (metric_of(metrics[0]).uid, decimals_of(metrics[0], next(iter(units), None)) or 0)
                if metrics
                else (0, 0)
            )
        return self._metrics[code]

    async def _owner_of(self, part: str) -> list[str]:
        if part not in self._owners:
            codes = (
                item.key.removeprefix(METRICS).decode()
                for item in (await self._chunks.coordinator.range(METRICS)).items
            )
            self._owners[part] = [code for code in codes if part.startswith(part_prefix(code))]
        return self._owners[part]


def _described(event_id: bytes, terms: Terms, decimals: int) -> str:
    """Return a grant's id, and the terms that an event gives it."""

    def amount(value: int) -> str:
        return "unlimited" if value == UNLIMITED else f"{in_units(value, decimals):f}"

    price, currency, _, _, _, returned = terms.payment or Payment()
    parts = [
        terms.amount is not None and amount(terms.amount),
        terms.every and f"every {terms.every}",
        terms.overage_max is not None and f"overage up to {amount(terms.overage_max)}",
        terms.starts_ns is not None and f"from {rfc3339(terms.starts_ns)}",
        terms.expires_ns is not None and f"until {rfc3339(terms.expires_ns)}",
        terms.priority != DEFAULT_PRIORITY and f"priority {terms.priority}",
        terms.is_paid is not None and ("paid" if terms.is_paid else "not paid"),
        currency and price is not None and f"for {from_minor(price, currency)} {currency}",
        returned and f"{(returned.refunded + returned.lost) / max(returned.charged, 1):.0%} paid back",
        terms.label is not None and ("with a label" if terms.label else "without a label"),
    ]
    name = ""
    with suppress(RemoteProtocolError):
        name = text_of_event_id(decode_event_id(terms.changes or event_id))
    return f"{name}: {', '.join(part for part in parts if part)}"
