"""Reading logs without the engine's judge: the content of a partition's records, and the expected content.

`parse_batch` reads an event batch by the documented layout. `Model` computes the expected verdicts from plain
dictionaries of ids and chunks, in log order.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from tallymark_protocol.chunks import layout
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_ACCOUNT_ENCODING,
    C_CHUNK_TABLE,
    C_CHUNKS,
    C_EVENTS,
    C_ID_BYTES,
    C_ID_ENCODING,
    C_ID_ENDS,
    C_METRIC,
    C_METRIC_ENCODING,
    C_OPERATION,
    C_OPERATION_ENCODING,
    C_TIME,
    C_TIME_ENCODING,
    C_VALUE,
    C_VALUE_ENCODING,
    COLUMNS,
    OK,
    locate_payload,
    metric_codes,
)
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import Reason
from tallymark_store.wal import format as disk_format

from ..world.loop import SimulationError

ACCEPTED = int(Reason.ACCEPTED)
DUPLICATE = int(Reason.DUPLICATE)
CONFLICT = int(Reason.CONFLICT)
REPEAT = int(Reason.REPEAT)
UNKNOWN_METRIC = int(Reason.UNKNOWN_METRIC)
LIMIT_REACHED = int(Reason.LIMIT_REACHED)
NO_FEATURE = int(Reason.NO_FEATURE)
PERIOD_SEALED = int(Reason.PERIOD_SEALED)
SEATS = "seats"  # the metric that counts unique values


class LoggedChunk(NamedTuple):
    """An entry of a batch's chunk table."""

    producer: int
    sequence: int
    start: int  # the position of its first event in the batch
    count: int


class LoggedEvent(NamedTuple):
    """One event of a batch."""

    offset: int
    account: int
    metric: str
    value: int
    id: bytes
    verdict: int
    original: int  # for a duplicate or a conflict the offset of the original; else -1
    operation: int = 0
    time: int = layout.TIME_ABSENT  # as it was sent


class LoggedBatch(NamedTuple):
    """An event batch."""

    base: int
    chunks: list[LoggedChunk]
    events: list[LoggedEvent]


def _column(
    data: np.ndarray, columns: np.ndarray, at: int, encoding: int, letter: str, absent: int
) -> list[int]:
    n = int(columns[C_EVENTS])
    start = int(columns[at])
    size = struct.calcsize(letter)
    if columns[encoding] == layout.ABSENT:
        return [absent] * n
    if columns[encoding] == layout.CONSTANT:
        return list(struct.unpack_from(f"<{letter}", data[start : start + size].tobytes())) * n
    return list(struct.unpack(f"<{n}{letter}", data[start : start + n * size].tobytes()))


def parse_batch(base: int, body: np.ndarray) -> LoggedBatch:
    """Parse a logged event batch."""
    view = disk_format.parse_batch(body, 0, len(body))
    columns = np.zeros(COLUMNS, dtype=np.int64)
    if locate_payload(view.data, view.payload_base, view.payload_length, columns) != OK:
        raise SimulationError(f"the batch at {base} is malformed")
    data = view.data
    n = int(columns[C_EVENTS])
    accounts = _column(data, columns, C_ACCOUNT, C_ACCOUNT_ENCODING, "Q", 0)
    values = _column(data, columns, C_VALUE, C_VALUE_ENCODING, "q", 1)
    operations = _column(data, columns, C_OPERATION, C_OPERATION_ENCODING, "B", 0)
    times = _column(data, columns, C_TIME, C_TIME_ENCODING, "q", layout.TIME_ABSENT)
    codes = metric_codes(data, columns)
    metrics = _column(data, columns, C_METRIC, C_METRIC_ENCODING, "H", 0)
    ids = [b""] * n
    if columns[C_ID_ENCODING] == layout.PLAIN:
        ends = _column(data, columns, C_ID_ENDS, C_ID_ENCODING, "I", 0)
        start = int(columns[C_ID_BYTES])
        ids = [
            data[start + first : start + last].tobytes()
            for first, last in zip([0, *ends[:-1]], ends, strict=True)
        ]
    verdicts = [ACCEPTED] * n if view.verdicts is None else view.verdicts.tolist()
    originals = iter(view.originals.tolist())
    events = [
        LoggedEvent(
            base + i,
            accounts[i],
            codes[metrics[i]],
            values[i],
            ids[i],
            verdicts[i],
            next(originals) if verdicts[i] in (DUPLICATE, CONFLICT) else -1,
            operations[i],
            times[i],
        )
        for i in range(n)
    ]
    table = data[int(columns[C_CHUNK_TABLE]) :][: layout.CHUNK_ENTRY_BYTES * int(columns[C_CHUNKS])].tobytes()
    chunks = []
    start = 0
    for entry in layout.CHUNK_ENTRY.iter_unpack(table):
        chunks.append(LoggedChunk(entry[0], entry[1], start, entry[4]))
        start += entry[4]
    return LoggedBatch(base, chunks, events)


class Model:
    """The expected verdict of each event in a partition's log, and the totals of accepted events."""

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.chunks: dict[tuple[int, int], tuple[int, tuple[tuple[int, int, int], ...]]] = {}
        self.uids: dict[str, int] = {}  # uids of live metrics, by code
        self.totals: dict[
            tuple[int, str], tuple[int, int]
        ] = {}  # of live metrics: (account, metric) -> count, sum
        self.uid_at: dict[int, int] = {}  # by offset the uids of accepted events
        self._ids: dict[tuple[int, int, bytes], LoggedEvent] = {}
        # Whether an event comes too late, by its metric, its time and its append time.
        self.is_sealed: Callable[[str, int, int], bool] = lambda _code, _time, _append: False
        # Whether the leader may have refused a chunk for a damaged file. The log has it as a repeat.
        self.may_refuse: Callable[[], bool] = lambda: False

    def learn(self, record: MetricRecord) -> None:
        """Take a metric's creation, change or deletion from the log."""
        code = record.schema.code
        known = self.uids.get(code, 0)
        if (record.uid == known) if record.deleted else (record.uid > known):
            self.uids.pop(code, None)
            for key in [key for key in self.totals if key[1] == code]:
                del self.totals[key]
            if not record.deleted:
                self.uids[code] = record.uid

    def take(self, logged: LoggedBatch, append_ns: int = 0) -> None:
        """Check the next batch, appended at `append_ns`, against the earlier ones.

        Raises:
            SimulationError: the batch is wrong.
        """
        repeats: set[int] = set()
        fresh: list[LoggedChunk] = []
        for chunk in logged.chunks:
            events = logged.events[chunk.start : chunk.start + chunk.count]
            known = (chunk.producer, chunk.sequence) in self.chunks or any(
                (chunk.producer, chunk.sequence) == (c.producer, c.sequence) for c in fresh
            )
            marked = [event.verdict == REPEAT for event in events]
            is_refused = all(marked) and not known and self.may_refuse()
            known = known or is_refused
            if all(marked) != known or any(marked) != known:
                raise SimulationError(
                    f"DEDUP-1: partition {self.partition} holds chunk "
                    f"{chunk.producer % 10_000}/{chunk.sequence} at "
                    f"{logged.base + chunk.start}, which {'was' if known else 'was not'} there before, as "
                    f"{'a repeat' if any(marked) else 'a new one'}"
                )
            if known:
                repeats.update(range(chunk.start, chunk.start + chunk.count))
            else:
                fresh.append(chunk)
        for i, event in enumerate(logged.events):
            if i not in repeats:
                self._judge(event, append_ns)
        for chunk in fresh:
            events = logged.events[chunk.start : chunk.start + chunk.count]
            exceptions = tuple(
                (k, event.verdict, event.original)
                for k, event in enumerate(events)
                if event.verdict != ACCEPTED
            )
            self.chunks[chunk.producer, chunk.sequence] = (logged.base + chunk.start, exceptions)

    def _judge(self, event: LoggedEvent, append_ns: int) -> None:
        uid = self.uids.get(event.metric, 0)
        key = (event.account, uid, event.id)
        first = self._ids.get(key) if event.id else None
        verdict, original = (ACCEPTED if uid else UNKNOWN_METRIC), -1
        if event.verdict in (LIMIT_REACHED, NO_FEATURE) and uid and first is None:
            verdict = event.verdict  # `features` checks whether there was too little left
        if verdict == ACCEPTED and self.is_sealed(event.metric, event.time, append_ns):
            verdict = PERIOD_SEALED
        if first is not None:
            verdict = DUPLICATE if first.value == event.value else CONFLICT
            original = first.offset
        if (event.verdict, event.original) != (verdict, original):
            raise SimulationError(
                f"DEDUP-1: partition {self.partition} says {event.verdict} of {event.original} about the "
                "event at "
                f"{event.offset}, which is {verdict} of {original}"
            )
        if verdict == ACCEPTED:
            self.uid_at[event.offset] = uid
            if event.id:
                self._ids[key] = event
            count, total = self.totals.get((event.account, event.metric), (0, 0))
            if event.metric != SEATS:
                total += event.value  # for the others, only the count is compared
            self.totals[event.account, event.metric] = (count + 1, total)
