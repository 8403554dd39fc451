"""Clients behind gateways, and the ledger of their answers.

A client makes chunks as the SDK does. A gateway splits them by partition with the real splitter, sometimes
several chunks together, and sends each payload to the store that it takes for the leader. A chunk without an
answer in time, or with a retriable error, is sent again, alone or with others, to the same store or another.
Now and then an answered chunk is sent again, and must get the same answer.

Every event of a sum has its own value, so that the events in the log can be told apart. Other events add
values to sets and remove them. Event ids repeat, with the same payload and with another one.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, NamedTuple

import google_crc32c

from tallymark_ingest.ingestion.split import Splitter
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.errors import ErrorCode, WireError, to_wire
from tallymark_protocol.messages import Appended, AppendHeader, FrameType
from tallymark_protocol.model import Event, OperationType
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame

from ..world.loop import MILLISECOND, SECOND, SimulationError, Timer, World
from ..world.network import Network
from ..world.trace import Trace
from .features import END, GRANTS, HOLD, TAKE, every_of, properties_of
from .logbook import LIMIT_REACHED, SEATS

METRIC_COUNT = 3
ACCOUNTS = 12
SEATS_FRACTION = 0.15  # the fraction of events that add or remove a set's value
SEAT_COUNT = 5
GRANTS_FRACTION = 0.08  # the fraction of events that grant an account something
OTHERS_FRACTION = 0.35  # the fraction of events for further metrics, if there are any
TAKES_FRACTION = 0.15  # the fraction of chunks whose events take
PARTS_MAX = 4  # the most chunks in one payload
_APPEND = int(FrameType.APPEND)
_APPEND_TAKES = int(FrameType.APPEND_TAKES)
_ERROR = int(FrameType.ERROR)


class SimEvent(NamedTuple):
    """One event as it was sent."""

    account: int
    metric: str
    value: int  # unique, unless the event repeats another one
    id: str | None
    operation: OperationType = OperationType.NONE
    every: str = ""  # of a grant
    reservation: int = 0  # the number of the reservation that the event makes, or (negative) ends


class Part:
    """A chunk's events for one partition, which get one answer.

    Attributes:
        outcome: the first answer, (first offset, exceptions); None before it.
        uids: the uids of the events' metrics when the chunk was first sent, by code.
    """

    __slots__ = ("answers", "attempts", "chunk", "events", "is_async", "outcome", "partition", "uids")

    def __init__(
        self,
        chunk: Chunk,
        partition: int,
        events: list[SimEvent],
        *,
        is_async: bool,
        uids: dict[str, int],
    ) -> None:
        self.chunk = chunk
        self.partition = partition
        self.events = events
        self.is_async = is_async
        self.uids = uids
        self.outcome: tuple[int, tuple[tuple[int, int, int], ...]] | None = None
        self.answers = 0
        self.attempts = 0

    @property
    def identity(self) -> tuple[int, int]:
        """The producer id and the sequence."""
        return self.chunk.producer, self.chunk.sequence

    def __repr__(self) -> str:
        return f"{self.chunk.producer % 10_000}/{self.chunk.sequence}@{self.partition}"


class Chunk:
    """The events of one call."""

    __slots__ = ("data", "parts", "producer", "sequence", "takes")

    def __init__(self, producer: int, sequence: int, data: bytes, *, takes: bool = False) -> None:
        self.producer = producer
        self.sequence = sequence
        self.data = data
        self.takes = takes  # whether events are stored only if their features have enough left
        self.parts: dict[int, Part] = {}


class Ledger:
    """All sent events and their answers."""

    def __init__(self) -> None:
        self.parts: dict[tuple[int, int, int], Part] = {}  # by producer, sequence, partition
        self.acknowledged = 0  # the number of events in answered parts
        self.asked = 0
        self.answers = 0
        self.repeats = 0

    def pending(self) -> list[Part]:
        """Return the parts without an answer."""
        return [part for part in self.parts.values() if part.outcome is None]


class Connection:
    """The connection of one request, to which a store answers."""

    def __init__(self, answer: Callable[[int, bytes], None]) -> None:
        self._answer = answer
        self.id = 0
        self.in_flight = 1

    def respond(self, request_id: int, kind: int, body: Any, *more: Any) -> None:
        self._answer(kind, b"".join(bytes(part) for part in (body, *more)))

    def respond_error(self, request_id: int, error: BaseException | WireError) -> None:
        self._answer(_ERROR, encode(error if isinstance(error, WireError) else to_wire(error)))


class Clients:
    """All clients of a run.

    Args:
        targets: the stores' names.
        deliver: sends a store a request: (name, connection, frame).
        believed: returns the store that a gateway takes for a partition's leader; "" for none.
        on_answer: called with each part at its first answer.
        now_ns: the clients' wall clock.
        metrics_revision: the revision that gateways put into their appends.
        uid_of: returns the uid of the metric with a code; 0 if there is none.
    """

    def __init__(
        self,
        world: World,
        network: Network,
        rng: random.Random,
        trace: Trace,
        ledger: Ledger,
        *,
        partition_count: int,
        targets: list[str],
        deliver: Callable[[str, Connection, Frame], None],
        believed: Callable[[int], str],
        on_answer: Callable[[Part], None],
        now_ns: Callable[[], int],
        metrics_revision: Callable[[], int],
        uid_of: Callable[[str], int],
        client_count: int = 3,
        is_async: float = 0.0,
    ) -> None:
        self.acknowledged: list[Part] = []  # in the order of their answers
        self.is_calm = False  # whether clients have stopped to repeat answered chunks
        self._world = world
        self._network = network
        self._rng = rng
        self._trace = trace
        self._ledger = ledger
        self._targets = targets
        self._deliver = deliver
        self._believed = believed
        self._on_answer = on_answer
        self._now_ns = now_ns
        self._metrics_revision = metrics_revision
        self._uid_of = uid_of
        self._async = is_async
        self._producers = [rng.getrandbits(64) for _ in range(client_count)]
        self._sequences = [0] * client_count
        self._next_value = 1
        self._splitter = Splitter(partition_count)
        # Payloads by partition and chunks: splitting the same chunks in the same order gives the same payload
        # each time.
        self._payloads: dict[tuple[Any, ...], tuple[list[int], bytes, int]] = {}
        self._with_ids: list[SimEvent] = []
        self._reserved: list[tuple[int, int]] = []  # accounts, and numbers of their reservations
        self._without_room: list[SimEvent] = []  # taking events for which too little was left
        self._request = 0
        self.other_codes: tuple[str, ...] = ()  # further metrics for which events are sent
        self.time_of: Callable[[int], int | None] = lambda _: None  # the times of their events, by value
        self.other_rng = rng

    # ------------------------------------------------------------ making chunks

    def send(self, client: int) -> Chunk:
        """Make a chunk and send it."""
        rng = self._rng
        takes = rng.random() < TAKES_FRACTION
        make = self._taking_event if takes else self._event
        events = [make() for _ in range(rng.choice((1, 1, 2, 3, 6)))]
        is_async = not takes and rng.random() < self._async
        sequence = self._sequences[client]
        self._sequences[client] += 1
        producer = self._producers[client]
        encoded = encode_events(
            [
                Event(
                    e.account,
                    e.metric,
                    e.value,
                    self._host_time(e),
                    properties_of(e.every, e.reservation),
                    e.operation,
                    id=e.id,
                )
                for e in events
            ],
            producer,
            sequence,
            self._now_ns(),
            1 if is_async else 0,
        )
        chunk = Chunk(producer, sequence, encoded.chunks[0].data, takes=takes)
        found = self._splitter.split([chunk.data])
        for payload in found.payloads:
            chosen = [events[i] for i in found.indexes(0, payload.partition).tolist()]
            uids = {event.metric: self._uid_of(event.metric) for event in chosen}
            part = chunk.parts[payload.partition] = Part(
                chunk, payload.partition, chosen, is_async=is_async, uids=uids
            )
            self._ledger.parts[producer, sequence, payload.partition] = part
            self._ledger.asked += len(chosen)
        for partition in sorted(chunk.parts):
            self._attempt([chunk], partition, 1)
        return chunk

    def _host_time(self, event: SimEvent) -> int | None:
        """Return the event time that a host gives.

        Some hosts have a fast clock, and time the events that add to sets.
        """
        if event.metric in self.other_codes:
            return self.time_of(event.value)
        if event.metric != SEATS or event.account % 2 or event.operation == OperationType.REMOVE:
            return None
        return self._now_ns() + event.account * event.value * SECOND

    def _event(self) -> SimEvent:
        rng = self._rng
        kind = rng.random()
        if rng.random() < SEATS_FRACTION:
            operation = rng.choice(list(OperationType))
            return SimEvent(rng.randrange(ACCOUNTS), SEATS, rng.randrange(SEAT_COUNT), None, operation)
        if kind < 0.15 and self._with_ids:
            return rng.choice(self._with_ids)  # a duplicate, in whatever chunk it goes
        event = SimEvent(rng.randrange(ACCOUNTS), f"m{rng.randrange(METRIC_COUNT)}", self._next_value, None)
        self._next_value += 1
        if self.other_codes and self.other_rng.random() < OTHERS_FRACTION:
            return event._replace(metric=self.other_rng.choice(self.other_codes))
        if self._reserved and rng.random() < GRANTS_FRACTION:
            account, number = self._reserved.pop(rng.randrange(len(self._reserved)))
            return SimEvent(account, GRANTS, 0, f"{END}{number}", reservation=-number)
        if rng.random() < GRANTS_FRACTION:
            return event._replace(metric=GRANTS, id=f"grant-{event.value}", every=every_of(event.value))
        if kind < 0.22 and self._with_ids:
            other = rng.choice(self._with_ids)
            return SimEvent(other.account, other.metric, event.value, other.id)  # a conflict
        if kind < 0.6:
            event = event._replace(id=f"id-{event.value}")
            self._with_ids.append(event)
        return event

    def _taking_event(self) -> SimEvent:
        """Return an event that takes: a new one, or one that was refused before, whose id is free."""
        if self._without_room and self._rng.random() < 0.3:
            return self._without_room.pop()
        if self._rng.random() < 0.3:
            number = self._next_value
            self._next_value += 1
            account = self._rng.randrange(ACCOUNTS)
            self._reserved.append((account, number))
            return SimEvent(account, GRANTS, 0, f"{HOLD}{number}", reservation=number)
        event = SimEvent(
            self._rng.randrange(ACCOUNTS), f"m{self._rng.randrange(METRIC_COUNT)}", self._next_value, None
        )
        self._next_value += 1
        return event._replace(id=f"{TAKE}{event.value}")

    # ------------------------------------------------------------ sending

    def _attempt(self, chunks: list[Chunk], partition: int, own: int) -> None:
        """Send the chunks' parts for a partition in one payload, and retry the first `own` of them.

        The others are retried by the attempts that they belong to, so that retries don't multiply.
        """
        rng = self._rng
        owned = [chunk.parts[partition] for chunk in chunks[:own]]
        if len(chunks) > 1:
            chunks = rng.sample(chunks, len(chunks))
        target = self._believed(partition)
        if not target or rng.random() < 0.1:
            target = rng.choice(self._targets)
        order, data, checksum = self._payload(chunks, partition)
        parts = [chunks[i].parts[partition] for i in order]
        for part in owned:
            part.attempts += 1
        header = encode(
            AppendHeader(partition, checksum, all(part.is_async for part in parts), self._metrics_revision())
        )
        body = len(header).to_bytes(2, "little") + header + data
        self._request += 1
        request = self._request
        gateway = f"gateway{request % 2}"
        timer: list[Timer] = []

        def answered(kind: int, body: bytes) -> None:
            self._network.send(
                target, gateway, self._answered, target, parts, owned, kind, body, timer, is_datagram=False
            )

        timeout_ns = int(rng.uniform(150, 900)) * MILLISECOND
        timer.append(self._world.timer(timeout_ns, self._late, target, owned))
        frame = Frame(_APPEND_TAKES if chunks[0].takes else _APPEND, 0, request, 0, body)
        self._trace(gateway, "asks %s to store %s", target, parts)
        self._network.send(
            gateway, target, self._deliver, target, Connection(answered), frame, is_datagram=False
        )

    def _payload(self, chunks: list[Chunk], partition: int) -> tuple[list[int], bytes, int]:
        """Return the chunks' payload for a partition: the positions of the chunks in it, its bytes, their
        checksum.
        """
        company = (partition, *chunks)
        known = self._payloads.get(company)
        if known is None:
            found = self._splitter.split([chunk.data for chunk in chunks])
            payload = next(p for p in found.payloads if p.partition == partition)
            data = bytes(payload.data)
            known = self._payloads[company] = (payload.chunks, data, google_crc32c.value(data))
        return known

    def _late(self, target: str, parts: list[Part]) -> None:
        self._trace("clients", "no answer of %s about %s in time", target, parts)
        self._again(parts)

    def _again(self, parts: list[Part]) -> None:
        """Send unanswered parts again: alone, together, or with others that wait."""
        rng = self._rng
        left = [part for part in parts if part.outcome is None]
        if not left:
            return
        partition = left[0].partition
        groups = [left] if rng.random() < 0.6 else [[part] for part in left]
        for group in groups:
            others: list[Part] = []
            if rng.random() < 0.3:
                others = [
                    part
                    for part in self._ledger.parts.values()
                    if part.partition == partition
                    and part not in group
                    and part.chunk.takes == group[0].chunk.takes
                    and (part.outcome is None or (not self.is_calm and rng.random() < 0.1))
                ]
                others = rng.sample(others, min(len(others), max(PARTS_MAX - len(group), 0)))
            longest = min(40 * 2 ** max(part.attempts for part in group), 500)
            delay = int(rng.uniform(5, longest)) * MILLISECOND
            chunks = [part.chunk for part in (*group, *others)]
            self._world.after(delay, self._attempt, chunks, partition, len(group))

    def repeat(self) -> None:
        """Send an answered chunk again."""
        answered = [part for part in self._ledger.parts.values() if part.outcome is not None]
        if answered:
            part = self._rng.choice(answered[-40:])
            self._ledger.repeats += 1
            self._attempt([part.chunk], part.partition, 1)

    # ------------------------------------------------------------ answers

    def _answered(
        self,
        target: str,
        parts: list[Part],
        owned: list[Part],
        kind: int,
        body: bytes,
        timer: list[Timer],
    ) -> None:
        is_late = timer[0].is_over  # the part has been sent again already
        timer[0].cancel()
        self._ledger.answers += 1
        if kind == _ERROR:
            error = decode(WireError, body)
            self._trace("clients", "%s says of %s: %s", target, parts, error.message)
            self._refused(target, [] if is_late else owned, error)
            return
        answer = decode(Appended, body)
        base = answer.base_offset
        for i, part in enumerate(parts):
            if answer.chunks is None:
                outcome = (base, ())
                base += len(part.events)
            else:
                chunk = answer.chunks[i]
                if chunk.error is not None:
                    self._refused(target, [part] if part in owned and not is_late else [], chunk.error)
                    continue
                outcome = (chunk.base_offset, tuple(tuple(e) for e in chunk.exceptions))
            self._take(target, part, outcome)

    def _take(self, target: str, part: Part, outcome: tuple[int, tuple[Any, ...]]) -> None:
        part.answers += 1
        if part.outcome is None:
            part.outcome = outcome
            self._ledger.acknowledged += len(part.events)
            self._trace(
                "clients", "%s has stored %s at %d, %d otherwise", target, part, outcome[0], len(outcome[1])
            )
            self.acknowledged.append(part)
            self._on_answer(part)
            if part.chunk.takes:
                self._without_room += [
                    part.events[i] for i, reason, _ in outcome[1] if reason == LIMIT_REACHED
                ]
        elif part.is_async:
            part.outcome = outcome  # the first answer, to an ASYNC call, didn't have the places
        elif part.outcome != outcome:
            raise SimulationError(
                f"DEDUP-1: {part} was answered {part.outcome} first, and now {outcome} by {target}"
            )

    def _refused(self, target: str, parts: list[Part], error: WireError) -> None:
        if error.code in _NEVER:
            raise SimulationError(
                f"{target} answered {parts or 'something'} with {ErrorCode(error.code).name}, for no reason: "
                f"{error.message}"
            )
        self._again(parts)


# Errors that no request of these clients can cause.
_NEVER = frozenset(
    int(code)
    for name, code in ErrorCode.__members__.items()
    if name in {"INTERNAL", "SEQUENCE_REUSED", "OUTCOME_UNKNOWN", "MALFORMED", "INVALID_ARGUMENT"}
)
