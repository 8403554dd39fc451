"""ALERT-1 for alert records, at every copy and every subscriber.

`Crossings` sums the committed events of a partition again, one by one, and computes the expected alert
records. Every record of any copy is compared with them right after the turn in which it appeared. So a copy
that folds uncommitted events, forgets fired thresholds, or writes a record at another event or position is
noticed.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from typing import Any

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.definitions.metrics import (
    MetricRecord,
    decode_record,
    encode_record,
    make_record,
    update_record,
)
from tallymark_protocol.messages import AlertRecord
from tallymark_protocol.model import AggType, AlertThreshold, MetricSchema, OperationType
from tallymark_protocol.periods.boundaries import period_of
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import Put
from tallymark_store.engine.store import Store
from tallymark_store.fold.rules import BeginHistory, Change, RaiseVersion, decode_change
from tallymark_store.wal import RecordKind

from ..world.loop import MILLISECOND, SimulationError
from ..world.process import Process
from .logbook import ACCEPTED, SEATS, LoggedBatch


def _threshold(code: str, value: int, *, recurring: bool = False) -> AlertThreshold:
    return AlertThreshold(code=code, value=value, recurring=recurring)


# A run's accounts have a few events each, with values of up to about a hundred.
SCHEMAS = [
    MetricSchema(
        code="m0",
        agg_type=AggType.SUM,
        thresholds=[_threshold("once", 30), _threshold("again", 12, recurring=True)],
    ),
    MetricSchema(code="m1", agg_type=AggType.SUM, thresholds=[_threshold("each", 1, recurring=True)]),
    MetricSchema(code="m2", agg_type=AggType.SUM),
    MetricSchema(
        code=SEATS,
        agg_type=AggType.COUNT_UNIQUE,
        thresholds=[_threshold("two", 2), _threshold("more", 1, recurring=True)],
    ),
]
ADDED = [_threshold("late", 25), _threshold("later", 9, recurring=True)]  # to m2, in the middle of a run


class Crossings:
    """The alert records that follow from a partition's committed log."""

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.records: list[AlertRecord] = []
        self.end = 0  # the position of the next record
        self._history = ""  # the end of the records' ids
        self._metrics: dict[str, MetricRecord] = {}
        self._sums: dict[tuple[int, int, int], int] = {}  # by account, uid and the period's start
        # By the same key, for each value: the sort key of its latest operation, and whether that one added
        # the value.
        self._members: dict[tuple[int, int, int], dict[int, tuple[tuple[int, ...], bool]]] = {}
        self._is_bounded = False  # after a RULES record no event counts as later than its append time
        self._highest: dict[
            tuple[int, int, int, int], int
        ] = {}  # by the same key and the threshold: the highest multiple reached

    def members(self, account: int, uid: int) -> int:
        """Return the size of an account's set. A run lies within one billing period."""
        sets = [members for key, members in self._members.items() if key[:2] == (account, uid)]
        return sum(is_added for members in sets for _, is_added in members.values())

    def take(self, kind: int, payload: Any, append_ns: int, logged: LoggedBatch | None) -> None:
        """Take the next committed record; `logged` is an event batch's content."""
        if kind == RecordKind.SCHEMA:
            record = decode_record(payload.tobytes())
            known = self._metrics.get(record.schema.code)
            if not record.deleted and (known is None or record.uid >= known.uid):
                self._metrics[record.schema.code] = record
        elif kind == RecordKind.RULES:
            self._change(decode_change(payload.tobytes()), append_ns)
        elif logged is not None:
            for event in logged.events:
                if event.verdict == ACCEPTED:
                    self._count(event, append_ns)

    def _change(self, change: Change, append_ns: int) -> None:
        if isinstance(change, BeginHistory):
            self._history = f"-{change.name:x}"
            self.end = max(self.end + 1, (change.began_ns << 21) // 10**9)
        elif isinstance(change, RaiseVersion) and not self._is_bounded:
            self._is_bounded = True
            for members in self._members.values():
                for value, ((time, *rest), is_added) in members.items():
                    members[value] = (min(time, append_ns), *rest), is_added

    def _count(self, event: Any, append_ns: int) -> None:
        metric = self._metrics[event.metric]
        schema = metric.schema
        time = append_ns if event.time == TIME_ABSENT else event.time
        period = period_of(time, schema.period_type, schema.billing_cycle_day, metric.zone)
        key = (event.account, metric.uid, period.start_ns)
        if schema.agg_type == AggType.COUNT_UNIQUE:
            members = self._members.setdefault(key, {})
            bounded = min(time, append_ns) if self._is_bounded else time
            place = (bounded, int(self._is_bounded), bounded, event.offset)
            if event.value not in members or place > members[event.value][0]:
                members[event.value] = place, event.operation != OperationType.REMOVE
            total = sum(is_added for _, is_added in members.values())
        else:
            total = self._sums[key] = self._sums.get(key, 0) + event.value
        for index, threshold in enumerate(schema.thresholds):
            highest = self._highest.get((*key, index), 0)
            reached = max(total, 0) // threshold.value
            if not threshold.recurring:
                reached = min(reached, 1)
            if reached > highest:
                self._highest[*key, index] = reached
                self.records.append(
                    AlertRecord(
                        id=f"{self.partition}-{event.offset}-{index}-{metric.uid}{self._history}",
                        account_id=event.account,
                        metric_code=schema.code,
                        threshold_code=threshold.code,
                        threshold_value=threshold.value,
                        period_start_ns=period.start_ns,
                        period_end_ns=period.end_ns,
                        value_at_cross=int128.to_bytes(total),
                        first_multiple=int128.to_bytes(highest + 1),
                        last_multiple=int128.to_bytes(reached),
                        triggered_at_ns=append_ns,
                        event_offset=event.offset,
                        partition=self.partition,
                        position=self.end,
                    )
                )
                self.end += 1

    def between(self, start: int, end: int) -> list[AlertRecord]:
        """Return the records at the positions [start, end)."""
        first, stop = (
            bisect_left(self.records, at, key=lambda record: record.position) for at in (start, end)
        )
        return self.records[first:stop]


class Alerts:
    """Creates metrics with thresholds, and checks every copy's alert records, for a `Simulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self._crossings: list[Crossings] = simulation.checkers.crossings
        # By process, then by partition: the copy, how many records it had, and its replica's state at that
        # time.
        self._seen: dict[str, dict[int, tuple[tuple[int, str], int, object]]] = {}
        self.compared = 0

    # ------------------------------------------------------------ thresholds

    def plan(self, end_ns: int) -> None:
        """Draw the times at which thresholds are added to a metric in use."""
        self._s.world.at(self._rng.randint(end_ns // 5, end_ns * 4 // 5), self._add)

    def _add(self) -> None:
        if self._s.etcd.is_away:
            self._s.world.after(100 * MILLISECOND, self._add)
            return
        old = make_record(0, SCHEMAS[2])
        record = update_record(old, msgspec.structs.replace(old.schema, thresholds=ADDED))
        self._s.etcd.txn([], [Put(metric_key(old.schema.code), encode_record(record))], [])
        self._s.trace("clients", "thresholds are added to %s", old.schema.code)

    # ------------------------------------------------------------ copies

    def after_turn(self, process: Process, store: Store) -> None:
        """Check the records that the turn has added.

        Only a new copy or a moved applied offset can have added any.
        """
        copies = self._seen.get(process.name)
        if copies is None:
            copies = self._seen[process.name] = {}
        replicas = store.replicas
        for number, partition in store.partitions.items():
            replica = replicas.get(number)
            if replica is None:
                continue
            count = partition.fold.alerts.count
            state = replica.state
            known = copies.get(number)
            if known is not None and known[2] is state and known[1] == count:
                continue  # the state belongs to another copy or life
            copy = (process.life, replica.copy_id)
            seen = 0
            if known is not None and known[0] == copy:
                seen = known[1]
            if count != seen or (known is not None and known[0] != copy):
                with self._s.faults.files.skipping_damaged():
                    self._compare(process, number, seen, count)
            copies[number] = (copy, count, state)

    def _compare(self, process: Process, number: int, seen: int, count: int) -> None:
        where = f"ALERT-1: {process} partition {number}"
        if count < seen:
            raise SimulationError(f"{where}: has {count} alert records, and had {seen}")
        expected = self._crossings[number].records
        if count > len(expected):
            raise SimulationError(
                f"{where}: has {count} alert records, while {len(expected)} crossings are committed"
            )
        found = process.node.parts.store.partitions[number].fold.alerts.at(range(seen, count))  # type: ignore[union-attr]
        for record, counted in zip(found, expected[seen:count], strict=True):
            self.compared += 1
            if record != counted:
                raise SimulationError(f"{where}: has {record}, the log counts to {counted}")

    def at_rest(self, members: list[tuple[Process, int]]) -> None:
        """Check that every copy has every crossing."""
        for process, number in members:
            assert process.store is not None
            count = process.store.partitions[number].fold.alerts.count
            self._compare(process, number, 0, count)
            if count != len(self._crossings[number].records):
                raise SimulationError(
                    f"ALERT-1: {process} partition {number} has {count} alert records of "
                    f"{len(self._crossings[number].records)} crossings"
                )
