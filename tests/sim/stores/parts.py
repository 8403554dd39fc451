"""Parts of a metric that begin and end to count, while everything fails.

The metric `p` has two parts. Clients send events to all three, and at random times the coordinator says which
parts count. Half of the events are timed in a billing period that ended as the run began, and that is sealed
in the middle of the run.

Checked at every copy, at random moments and at the end, against a plain sum of the committed events:

    PART-1  a total has the metric's own events and those of the parts that count, less those of the part that
            is subtracted
    PART-2  a part that doesn't count changes no total
    SEAL-1  the sealed period's total keeps the parts that counted when it was sealed
    WHY-1   the lines by which a total is explained add up to it
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.definitions.metrics import MetricRecord, Part, encode_record, make_record
from tallymark_protocol.messages import StoreTotals
from tallymark_protocol.metric_kinds import MetricKind
from tallymark_protocol.model import AggType, MetricSchema, PeriodType
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import Put
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.record_source import WalSource

from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError
from ..world.process import Process

FRACTION: Final = 0.35  # the fraction of seeds with parts
WHOLE: Final = "p"
CODES: Final = (MetricKind.PART.value + "0", MetricKind.PART.value + "1")  # the second one is subtracted
ZONE: Final = "Asia/Shanghai"  # where it is midnight as a run begins
GRACE_S: Final = 3
_DAY_NS: Final = 86_400 * SECOND
_SEALED_NS: Final = EPOCH_NS + GRACE_S * SECOND
_DAYS: Final = [(EPOCH_NS - _DAY_NS, EPOCH_NS), (EPOCH_NS, EPOCH_NS + _DAY_NS)]


def time_of(value: int) -> int | None:
    """Return the time of an event with a value, for the metric and its parts; None: that of its storing."""
    return EPOCH_NS - SECOND if value % 2 else None


def is_sealed(code: str, time_ns: int, append_ns: int) -> bool:
    """Return whether an event comes too late for its period."""
    return code in {WHOLE, *CODES} and time_ns == EPOCH_NS - SECOND and append_ns > _SEALED_NS


class Parts:
    """Has parts count and not count, and checks what copies make of it, for a `Simulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self._record: MetricRecord | None = None
        self._uids: dict[str, int] = {}
        self._signs: dict[int, dict[int, int]] = {
            1: {}
        }  # by version the parts that count from then on, with their signs

    def plan(self, end_ns: int, *, is_wanted: bool | None) -> None:
        """Create the metrics, and draw the times at which parts begin and end to count."""
        if not (self._rng.random() < FRACTION if is_wanted is None else is_wanted):
            return
        for code in (WHOLE, *CODES):
            schema = MetricSchema(
                code=code,
                agg_type=AggType.SUM,
                period_type=PeriodType.DAY,
                grace_seconds=GRACE_S,
                time_zone=ZONE,
            )
            record = make_record(0, schema)
            self._put(record)
            self._uids[code] = self._s.metrics.uid(code)
            if code == WHOLE:
                self._record = record
        # Without events of its own, a metric reaches a partition with the first event of a part.
        self._s.clients.other_codes = CODES if self._rng.random() < 0.3 else (WHOLE, *CODES)
        self._s.clients.other_rng = self._rng
        self._s.clients.time_of = time_of
        for model in self._s.checkers.models:
            model.is_sealed = is_sealed
        for _ in range(self._rng.randint(3, 10)):
            self._s.world.at(self._rng.randint(SECOND // 2, end_ns), self._switch)

    def _put(self, record: MetricRecord) -> None:
        change = Put(metric_key(record.schema.code), encode_record(record))
        self._s.metrics_revision = self._s.etcd.txn([], [change], []).revision

    def _switch(self) -> None:
        if self._s.etcd.is_away:
            self._s.world.after(100 * MILLISECOND, self._switch)
            return
        assert self._record is not None, "the metrics exist"
        counting = [code for code in CODES if self._rng.random() < 0.5]
        parts = [Part(self._uids[code], code, subtracts=code == CODES[1]) for code in counting]
        self._record = msgspec.structs.replace(self._record, version=self._record.version + 1, parts=parts)
        self._signs[self._record.version] = {part.uid: -1 if part.subtracts else 1 for part in parts}
        self._put(self._record)
        self._s.trace("clients", "%s count from now on", counting or "no parts")

    # ------------------------------------------------------------ checks

    def at_rest(self, copies: Iterable[tuple[Process, int]]) -> None:
        """Check every copy, and that each partition goes by the coordinator's last word."""
        if self._record is None:
            return
        latest = {part.uid for part in self._record.parts}
        for process, number in copies:
            self.check(process, number)
            assert process.store is not None
            schemas = process.store.partitions[number].fold.schemas
            known = [uid for uid in (self._uids[WHOLE], *latest) if schemas.slot_of_uid(uid) >= 0]
            records = self._s.checkers.schemas[number]
            last = next((r for _, _, r in reversed(records) if r.uid == self._uids[WHOLE]), None)
            if known and (last is None or last.version != self._record.version):
                raise SimulationError(
                    f"PART-1: partition {number} goes by version {0 if last is None else last.version} of "
                    f"{WHOLE}, "
                    f"not {self._record.version}"
                )

    def check(self, process: Process, number: int) -> None:
        """Compare a copy's totals with a sum of the committed events below its applied offset."""
        if self._record is None or process.is_tainted:
            return
        assert process.store is not None
        partition = process.store.partitions[number]
        if partition.fold.schemas.slot_of(WHOLE) < 0:
            return
        totals = self._totals(number, partition.applied)
        reads = Reads(partition.fold, WalSource(process.store.wal, number))
        for account in sorted({account for account, _ in totals}):
            wanted = [totals.get((account, day), 0) for day in range(2)]
            request = StoreTotals(number, WHOLE, account, _DAYS)
            found = [0, 0]
            for row in reads.totals(request).rows:
                found[row.bucket] += int128.from_bytes(row.stats.sum)
            if found != wanted:
                name = "PART-1" if found[0] == wanted[0] else "SEAL-1"
                raise SimulationError(
                    f"{name}: {process} partition {number} at {partition.applied}: account {account} has "
                    f"{found} on the two "
                    f"days, not {wanted}"
                )
            lines = [0, 0]
            for row in reads.totals(msgspec.structs.replace(request, by_part=True)).rows:
                lines[row.bucket] += int128.from_bytes(row.stats.sum) * (-1 if row.subtracts else 1)
            if lines != wanted:
                raise SimulationError(
                    f"WHY-1: {process} partition {number}: the lines of account {account} add up to {lines}, "
                    f"not {wanted}"
                )

    def _totals(self, number: int, end: int) -> dict[tuple[int, int], int]:
        """Return the right totals by account and day, as of an offset."""
        checkers, whole = self._s.checkers, self._uids[WHOLE]
        # Which parts count on each day: a record that comes after the first day was sealed concerns only the
        # second.
        counting: list[dict[int, int]] = [{}, {}]
        for offset, append_ns, record in checkers.schemas[number]:
            if record.uid == whole and offset < end:
                counting[1] = self._signs[record.version]
                if append_ns <= _SEALED_NS:
                    counting[0] = counting[1]
        totals: dict[tuple[int, int], int] = {}
        for event in checkers.accepted[number]:
            uid = checkers.models[number].uid_at[event.offset]
            if event.offset >= end or uid not in self._uids.values():
                continue
            append_ns = checkers.append_ns(number, event.offset)
            day = int((append_ns if event.time == TIME_ABSENT else event.time) >= EPOCH_NS)
            sign = 1 if uid == whole else counting[day].get(uid, 0)
            totals[event.account, day] = totals.get((event.account, day), 0) + sign * event.value
        return totals
