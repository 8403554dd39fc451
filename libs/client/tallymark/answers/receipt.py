"""`Receipt`, the result of an ingest call: each event's outcome and its position in the log.

Every call creates a `Receipt`, so creating one must be cheap. It keeps the chunks' outcomes as received, and
expands them per event only when the caller asks for more than a count.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import messages
from tallymark_protocol.chunks.events import Body
from tallymark_protocol.chunks.invalid_events import BadEvent
from tallymark_protocol.errors import ErrorCode, Reason, RemoteProtocolError, sentence, verdict_of_server
from tallymark_protocol.input_warnings import InputWarning, Warnings, merged
from tallymark_protocol.messages import EventOutcome, PartitionRun, TakeBalance
from tallymark_protocol.model import Event
from tallymark_protocol.values.identifiers import partition_of

NO_PARTITIONS: Final[frozenset[int]] = frozenset()


class Rejection(msgspec.Struct, frozen=True):
    """An event that was rejected. Sending the same event again won't help."""

    index: int  # the event's position in the call, from 0
    reason: Reason | int  # a plain int if a newer server sent a code that this SDK doesn't know
    message: str  # the reason as readable text
    event: Event | None = None  # the rejected event; None if the call passed columns

    @property
    def code(self) -> Reason | int:
        """An alias for `reason`."""
        return self.reason


class Original(msgspec.Struct, frozen=True):
    """A duplicate or conflicting event, with the location of the event that is stored under its id."""

    index: int  # the event's position in the call, from 0
    partition: int  # the partition of the stored event
    offset: int  # the offset of the stored event
    event: Event | None = None  # the event passed to the call; None if the call passed columns


class ChunkState:
    """The combined outcome of all responses to one chunk.

    `take` adds a response; the sender counts the attempts.
    """

    __slots__ = (
        "ambiguous",
        "answered",
        "body",
        "dropped",
        "link_tries",
        "outcomes",
        "partition_count",
        "rooms",
        "runs",
        "unresolved",
        "warnings",
    )

    def __init__(self, body: Body) -> None:
        self.body = body
        self.partition_count = 0  # 0 until a receipt came
        self.rooms: dict[int, TakeBalance] = {}  # by position, of events that take
        self.warnings: Warnings = ()  # with positions in the chunk
        self.runs: dict[int, PartitionRun | None] = {}  # by resolved partition; None: it appended nothing
        self.outcomes: dict[int, list[EventOutcome]] = {}  # by resolved partition
        self.unresolved = NO_PARTITIONS  # partitions without an outcome; valid once `answered`
        self.dropped = NO_PARTITIONS  # the unresolved partitions that certainly stored nothing
        self.answered = False  # whether a receipt came; without a receipt every event is unresolved
        self.link_tries = 0  # requests without an answer so far
        self.ambiguous = False  # whether a try may have stored events though its answer was lost

    @property
    def sent(self) -> bool:
        """Whether the chunk may have reached a gateway; if not, none of its events is stored."""
        return self.ambiguous or self.link_tries > 0 or self.answered

    def take(self, receipt: messages.Receipt) -> None:
        """Add a receipt to what is known.

        Raises:
            RemoteProtocolError: the receipt isn't one for this chunk, or leaves an event out, which would be
                taken for stored.
        """
        if receipt.partition_count < 1:
            raise RemoteProtocolError("the receipt doesn't give the number of partitions")
        if receipt.balances:
            self.rooms.update((room.index, room) for room in receipt.balances)
        if receipt.warnings:
            self.warnings += receipt.warnings
        if self.answered or receipt.outcomes or receipt.failures:
            self._merge(receipt)
        else:
            for run in receipt.runs:
                self.runs[run.partition] = run
        self.partition_count = receipt.partition_count
        self.answered = True
        if self.unresolved:
            return
        told = 0
        for partition, known in self.runs.items():
            told += len(self.outcomes[partition]) if known is None else known.count
        if told != self.body.event_count:
            # Forget all receipts, so that the next one is read afresh.
            self.answered = False
            self.runs, self.outcomes = {}, {}
            raise RemoteProtocolError(f"the receipt covers {told} of {self.body.event_count} events")

    def _merge(self, receipt: messages.Receipt) -> None:
        """Add a receipt that isn't the only one, or that doesn't say of all events that they are stored.

        A partition that was resolved once stays so.
        """
        count = self.body.event_count
        if self.answered and receipt.partition_count != self.partition_count:
            # The cluster has moved to more partitions. Its receipt is about all events again.
            self.runs, self.outcomes, self.unresolved, self.ambiguous = {}, {}, NO_PARTITIONS, True
        if any(not 0 <= outcome.index < count for outcome in receipt.outcomes):
            raise RemoteProtocolError("the receipt gives an outcome for an event that the chunk doesn't have")
        if any(failure.error.code == ErrorCode.SEQUENCE_REUSED for failure in receipt.failures):
            self.ambiguous = True  # another process has sent the chunk, after a fork
        failing = {failure.partition for failure in receipt.failures}
        fresh: dict[int, PartitionRun | None] = {run.partition: run for run in receipt.runs}
        for outcome in receipt.outcomes:
            fresh.setdefault(outcome.partition, None)
        for partition, run in fresh.items():
            if partition in failing or partition in self.runs:
                continue
            self.runs[partition] = run
            if entries := [outcome for outcome in receipt.outcomes if outcome.partition == partition]:
                self.outcomes[partition] = entries
        # A partition that failed before stays unresolved until a receipt resolves it.
        self.unresolved = frozenset((failing | self.unresolved) - self.runs.keys())
        certain = not self.ambiguous and not self.link_tries  # no other try can have stored events
        self.dropped = frozenset(
            failure.partition
            for failure in receipt.failures
            if failure.partition in self.unresolved and failure.not_stored and certain
        )


class ChunkPositions(NamedTuple):
    """A chunk's part in a call: the call's index of each of the chunk's events."""

    chunk: ChunkState
    indices: Sequence[int] | Mapping[int, int]  # position in the chunk -> index in the call


class _Details:
    """The contents of a receipt, event by event."""

    def __init__(self) -> None:
        self.offsets: dict[int, tuple[int, int]] = {}
        self.stored = 0
        self.duplicates: list[Original] = []
        self.conflicts: list[Original] = []
        self.rejected: list[Rejection] = []
        self.unknown: list[int] = []
        self.not_stored: list[int] = []


class Receipt:
    """The outcome of each event of an ingest call. Check `ok`, then `rejected` and `conflicts`.

    Each event is stored, a duplicate, a conflict or rejected. The receipt of an `IngestError` is partial: the
    remaining events are in `unknown` (they may or may not be stored) or in `not_stored`. The exception's
    `retry()` resolves them.

    Attributes:
        n_events: the number of events in the call.
    """

    __slots__ = ("__dict__", "_bad", "_events", "_parts", "_simple", "_unsent", "n_events")

    def __init__(
        self,
        n_events: int,
        parts: list[ChunkPositions],
        bad: list[BadEvent],
        events: Sequence[Event] | None,
        unsent: Collection[int] = (),
    ) -> None:
        self.n_events = n_events
        self._parts = parts
        self._bad = bad
        self._events = events
        self._unsent = unsent  # indices of events that are in no chunk yet
        # Whether every event was stored: the usual case, in which no outcome has to be read.
        self._simple = not bad and not unsent
        for chunk, _ in parts:
            if chunk.unresolved or chunk.outcomes or not chunk.answered:
                self._simple = False

    def __repr__(self) -> str:
        counts = (
            f"n_events={self.n_events}, n_stored={self.n_stored}, n_duplicates={self.n_duplicates}, "
            f"n_conflicts={self.n_conflicts}, n_rejected={self.n_rejected}, "
            f"n_unknown={len(self.unknown)}, n_not_stored={len(self.not_stored)}"
        )
        rejected = self.rejected
        first = f", first rejected: {rejected[0].message!r}" if rejected else ""
        return f"<Receipt {counts}{first}>"

    @property
    def n_stored(self) -> int:
        """The number of events that this call stored, including its earlier attempts."""
        if self._simple:
            return self.n_events
        reasons = self._reasons
        if reasons is None:
            return self._details.stored
        return (
            self.n_events
            - len(self._bad)
            - reasons.total()
            + reasons[Reason.ACCEPTED]
            + reasons[Reason.REPEAT]
        )

    @property
    def n_duplicates(self) -> int:
        """The number of events whose id was already stored with the same content. Duplicates are harmless."""
        return self._count(Reason.DUPLICATE, "duplicates")

    @property
    def n_conflicts(self) -> int:
        """The number of events whose id was already stored with different content.

        These events are not stored.
        """
        return self._count(Reason.CONFLICT, "conflicts")

    @property
    def n_rejected(self) -> int:
        """The number of events that were rejected, not counting conflicts."""
        return 0 if self._simple else len(self._details.rejected)

    @property
    def ok(self) -> bool:
        """Whether every event is stored, either by this call or, for duplicates, by an earlier call."""
        return self._simple or self.n_stored + self.n_duplicates == self.n_events

    @property
    def duplicates(self) -> list[Original]:
        """The duplicates in call order, each with the partition and offset of the stored event."""
        return [] if self._simple else self._details.duplicates

    @property
    def conflicts(self) -> list[Original]:
        """The conflicts in call order, each with the partition and offset of the stored event."""
        return [] if self._simple else self._details.conflicts

    @property
    def rejected(self) -> list[Rejection]:
        """The rejected events in call order, each with its reason. Conflicts are listed in `conflicts`."""
        return [] if self._simple else self._details.rejected

    @property
    def warnings(self) -> list[InputWarning]:
        """The warnings about events that count, but are probably a mistake. The client logs each once."""
        found = []
        for chunk, indices in self._parts:
            for one in chunk.warnings:
                positions = indices.keys() if isinstance(indices, Mapping) else range(len(indices))
                if own := tuple(map(indices.__getitem__, filter(positions.__contains__, one.indexes))):
                    found.append(msgspec.structs.replace(one, indexes=own))
        return [*merged(found)] if found else found

    @property
    def unknown(self) -> list[int]:
        """The indices of events that may or may not be stored.

        Empty except in the receipt of an `IngestError`.
        """
        return [] if self._simple else self._details.unknown

    @property
    def not_stored(self) -> list[int]:
        """The indices of events that were not rejected but are certainly not stored. They can be retried."""
        return [] if self._simple else self._details.not_stored

    @property
    def offsets(self) -> list[tuple[int, int] | None]:
        """The (partition, offset) of each event, in call order; None if this call didn't store it."""
        found = self._details.offsets
        return [found.get(index) for index in range(self.n_events)]

    @property
    def partitions(self) -> list[int]:
        """The partitions that stored events of this call, in ascending order."""
        return sorted({partition for partition, _ in self._details.offsets.values()})

    def _count(self, reason: Reason, name: str) -> int:
        if self._simple:
            return 0
        reasons = self._reasons
        return len(getattr(self._details, name)) if reasons is None else reasons[reason]

    @cached_property
    def _reasons(self) -> Counter[int] | None:
        """How many events have an outcome of their own, by its reason; None if only the details tell.

        A repeated load has nothing but duplicates, and to count them is far cheaper than to locate each.
        """
        chunks = [part.chunk for part in self._parts]
        if (
            self._unsent
            or any(not chunk.answered or chunk.unresolved for chunk in chunks)
            or any(len(part.indices) != part.chunk.body.event_count for part in self._parts)
        ):
            return None
        return Counter(
            Reason.ACCEPTED if outcome.is_stored else outcome.reason
            for chunk in chunks
            for entries in chunk.outcomes.values()
            for outcome in entries
        )

    @cached_property
    def _details(self) -> _Details:
        details = _Details()
        for part in self._parts:
            _read(part, details, self._events)
        for bad in self._bad:
            details.rejected.append(Rejection(bad.index, bad.reason, bad.message, self._event(bad.index)))
        details.not_stored.extend(self._unsent)
        details.duplicates.sort(key=attrgetter("index"))
        details.conflicts.sort(key=attrgetter("index"))
        details.rejected.sort(key=attrgetter("index"))
        details.unknown.sort()
        details.not_stored.sort()
        return details

    def leave_open(self) -> None:
        """Count the events that aren't stored as unknown, because the client's queue still sends them.

        For internal use.
        """
        details = self._details
        details.unknown[:], details.not_stored[:] = sorted(details.unknown + details.not_stored), []

    def rooms(self) -> dict[int, TakeBalance]:
        """Return, by event index, the balance that remained after each take.

        For internal use: see `Taken`.
        """
        return {
            (part.indices[position]): room
            for part in self._parts
            for position, room in part.chunk.rooms.items()
        }

    def rooms_if_all_stored(self) -> list[TakeBalance] | None:
        """Return the values of `rooms` in order, if one chunk has stored all events without a warning.

        For internal use.
        """
        if not self._simple or len(self._parts) != 1 or self._parts[0].chunk.warnings:
            return None
        try:
            return [*map(self._parts[0].chunk.rooms.__getitem__, range(self.n_events))]
        except KeyError:
            return None

    def _event(self, index: int) -> Event | None:
        return None if self._events is None else self._events[index]


def _read(part: ChunkPositions, details: _Details, events: Sequence[Event] | None) -> None:
    chunk, indices = part
    count = chunk.body.event_count
    wanted = indices if isinstance(indices, Mapping) else dict(enumerate(indices))
    if not chunk.answered:
        (details.unknown if chunk.sent else details.not_stored).extend(wanted.values())
        return
    accounts = chunk.body.accounts()
    partition_count = chunk.partition_count
    exceptions = {outcome.index: outcome for entries in chunk.outcomes.values() for outcome in entries}
    seen: dict[int, int] = {}
    known: dict[int, int] = {}  # partition by account
    for position in range(count):
        account = accounts[position if len(accounts) > 1 else 0]
        partition = known.get(account)
        if partition is None:
            partition = known[account] = partition_of(account, partition_count)
        position_in_run = seen.get(partition, 0)
        seen[partition] = position_in_run + 1
        index = wanted.get(position)
        if index is None:
            continue
        event = None if events is None else events[index]
        if partition in chunk.unresolved:
            (details.not_stored if partition in chunk.dropped else details.unknown).append(index)
            continue
        outcome = exceptions.get(position)
        if outcome is not None and outcome.reason not in {Reason.ACCEPTED, Reason.REPEAT}:
            _sort_in(details, index, outcome, event)
            continue
        run = chunk.runs.get(partition)
        if run is None or position_in_run >= run.count:
            raise RemoteProtocolError(f"the receipt has no offset for event {index}")
        details.stored += 1
        details.offsets[index] = (partition, run.base_offset + position_in_run)


def _sort_in(details: _Details, index: int, outcome: EventOutcome, event: Event | None) -> None:
    if outcome.is_stored:
        details.stored += 1
        details.offsets[index] = (outcome.stored_in, outcome.offset)
    elif outcome.reason == Reason.DUPLICATE:
        details.duplicates.append(Original(index, outcome.stored_in, outcome.offset, event))
    elif outcome.reason == Reason.CONFLICT:
        details.conflicts.append(Original(index, outcome.stored_in, outcome.offset, event))
    else:
        reason: Reason | int = Reason.MONTH_LOST if outcome.is_lost else verdict_of_server(outcome.reason)
        detail = ""
        with contextlib.suppress(ValueError):  # a reason of a newer server stays a number
            reason = Reason(reason)
        if event is not None and reason == Reason.UNKNOWN_METRIC:
            detail = event.metric_code
        details.rejected.append(Rejection(index, reason, sentence(reason, index=index, detail=detail), event))
