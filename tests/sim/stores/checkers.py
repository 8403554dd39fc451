"""The invariants by their numbers, checked after every turn of every store, and at the end.

The checker sees everything. It keeps the one committed log, record by record as the first leader committed
it, and compares all copies with it. `Model` reads the same log and computes the expected verdicts.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import random
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import google_crc32c
import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.definitions.metrics import MetricRecord, decode_record
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.effects import Role
from tallymark_store.replication.ports import DurableState
from tallymark_store.replication.promises import ReplicasFile
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import DamagedError, PartitionIndex, Position, RecordKind, RecordMeta, Wal

from ..world.loop import SECOND, SimulationError, World
from ..world.process import Process
from ..world.trace import Trace
from .alerts import Crossings
from .archives import check_archive
from .clients import Ledger, Part
from .features import check_ledger
from .logbook import ACCEPTED, LIMIT_REACHED, LoggedEvent, Model, parse_batch


class Committed(NamedTuple):
    """A record as it was first committed."""

    base: int
    count: int
    kind: int
    epoch: int
    append_ns: int
    checksum: int


class CommittedLog:
    """The committed records as a log that was never dropped, for recounts."""

    def __init__(self, number: int, records: list[Committed], payloads: list[np.ndarray]) -> None:
        index = PartitionIndex(number)
        self._records = []
        for record, payload in zip(records, payloads, strict=True):
            meta = RecordMeta(number, record.kind, record.epoch, record.base, record.count, record.append_ns)
            index.append(meta, segment=0, position=0, length=len(payload))
            self._records.append((meta, payload))
        self.partitions = {number: index}

    def read(self, number: int, offset: int) -> tuple[RecordMeta, Any]:
        """Read a record as `Wal.read` does."""
        return self._records[self.partitions[number].find(offset)]


class Gone(NamedTuple):
    """A copy that was replaced by a new one on the same disk."""

    end: int  # the end of its log on disk
    at_ns: int  # when it was replaced
    epochs: dict[int, int]  # the epochs of its records, by their ends


def epochs_of(index: PartitionIndex) -> dict[int, int]:
    """Return the epochs of a log's records, by their ends."""
    ends = (index.column("base_offset") + index.column("count")).tolist()
    return {index.log_start: index.start_epoch} | dict(zip(ends, index.column("epoch").tolist(), strict=True))


def _may_vote(process: Process, number: int, copy_id: str) -> bool:
    """Return whether the REPLICAS file on a process's disk has a copy, and calls it undamaged."""
    with contextlib.closing(ReplicasFile(process.disk)) as file:
        state = file.states.get(number)
    return state is not None and state.copy_id == copy_id and not state.is_damaged


class Seen:
    """The last seen state of one copy."""

    __slots__ = (
        "applied",
        "copy_id",
        "damaged",
        "epochs",
        "high_watermark",
        "life",
        "log_end",
        "members_offset",
        "promised",
        "promised_by",
        "role",
        "state",
    )

    def __init__(self) -> None:
        self.life = 0
        self.copy_id = ""
        self.high_watermark = 0
        self.applied = 0
        self.log_end = 0
        self.members_offset = -1  # the offset of the membership record in force
        self.role = Role.FOLLOWER
        self.damaged = ""  # the copy id under which it was damaged, in this life
        self.epochs: dict[int, int] = {}  # the epochs of its records at that time, by their ends
        self.promised = 0  # the highest promised epoch, earlier lives included
        self.promised_by = ""  # the copy that promised
        # The state with which all of the above was compared; it never changes.
        self.state: DurableState | None = None


class Checkers:
    """The checks of all partitions."""

    def __init__(
        self,
        world: World,
        rng: random.Random,
        trace: Trace,
        ledger: Ledger,
        processes: dict[str, Process],
        partitions: int,
    ) -> None:
        self.committed: list[list[Committed]] = [[] for _ in range(partitions)]
        self._gone: dict[tuple[int, str], Gone] = {}  # by partition and copy id
        # The replicas that have lost acknowledged records or votes, by partition and replica id.
        self._incomplete: set[tuple[int, str]] = set()
        self.ends = [0] * partitions  # by partition the known end of the committed log
        self.models = [Model(number) for number in range(partitions)]
        self.crossings = [Crossings(number) for number in range(partitions)]
        self.accepted: list[list[LoggedEvent]] = [[] for _ in range(partitions)]  # of `committed`, by offset
        self.taken: list[list[LoggedEvent]] = [
            [] for _ in range(partitions)
        ]  # with those refused for lack of room
        # By partition the committed records of metrics, each with its offset and append time.
        self.schemas: list[list[tuple[int, int, MetricRecord]]] = [[] for _ in range(partitions)]
        self.on_sample: Callable[[Process, int], None] = self.compare_digest  # checks a replica now and then
        self.commits = 0
        self.leaderships: list[dict[int, tuple[str, int]]] = [{} for _ in range(partitions)]  # epoch -> who
        self.digests_compared = 0
        self._payloads: list[list[np.ndarray]] = [[] for _ in range(partitions)]  # of `committed`
        self._rows: list[dict[int, int]] = [
            {} for _ in range(partitions)
        ]  # base offset -> position in `committed`
        self._digests: list[dict[int, tuple[str, str]]] = [{} for _ in range(partitions)]
        self._seen: defaultdict[str, dict[int, Seen]] = defaultdict(dict)  # by process, then by partition
        # By process: its replicas, partitions and log indexes at the last successful check, and the compared
        # states.
        self._glances: dict[
            str, tuple[Any, Any, Any, list[tuple[Seen, Replica, Partition, PartitionIndex]]]
        ] = {}
        self._world = world
        self._rng = rng
        self._trace = trace
        self._ledger = ledger
        self._processes = processes

    # ------------------------------------------------------------ during the run

    def after_turn(self, process: Process, store: Store) -> bool:
        """Check LOG-2, LOG-3, LOG-4, and that a majority has all committed records.

        Return whether a state is new. Most turns change no copy, which a quick comparison shows.
        """
        partitions, replicas, indexes = store.partitions, store.replicas, store.wal.partitions
        glance = self._glances.get(process.name)
        # All three dictionaries have the same objects as before, and these haven't changed.
        if glance and glance[0] == replicas and glance[1] == partitions and glance[2] == indexes:
            for seen, replica, partition, index in glance[3]:
                if (
                    seen.state is not replica.state
                    or seen.log_end != index.log_end
                    or seen.applied != partition.fold.applied
                    or seen.high_watermark != replica.high_watermark
                    or seen.role is not replica.role
                ):
                    break
            else:
                return False
        copies = self._seen[process.name]
        life = process.life
        has_changed = False
        found = []
        for number, replica in replicas.items():
            partition = partitions.get(number)
            if partition is None:
                continue
            seen = copies.get(number)
            if seen is None:
                seen = copies[number] = Seen()
            found.append((seen, replica, partition, partition.index))
            if (
                seen.state is replica.state
                and seen.log_end == partition.index.log_end
                and seen.applied == partition.fold.applied
                and seen.high_watermark == replica.high_watermark
                and seen.role is replica.role
                and seen.life == life
            ):
                continue  # nothing has changed since the last successful check
            has_changed = True
            if (seen.life, seen.copy_id) != (process.life, replica.copy_id):
                if seen.life == process.life and seen.copy_id not in ("", replica.copy_id):
                    # A damaged copy is replaced by a new one. Its disk may count a moment longer, as a lost
                    # disk would, but only under the old id, which elects no leader.
                    end = process.durable_ends.get(number, 0)
                    self._gone[number, seen.copy_id] = Gone(end, self._world.now_ns, seen.epochs)
                    process.begin_copy(number, indexes[number].cut_group)
                seen.damaged = seen.damaged if seen.life == process.life else ""
                seen.epochs = {}
                seen.life, seen.copy_id = process.life, replica.copy_id
                seen.high_watermark = seen.applied = seen.log_end = 0
                seen.role = Role.FOLLOWER
            if (number, replica.copy_id) in self._incomplete and replica.role is not Role.DAMAGED:
                raise SimulationError(
                    f"DAMAGE-4: {process} partition {number} has lost records or votes, and is a "
                    f"{replica.role.value} under the same replica id"
                )
            if replica.promised != seen.promised and replica.role is not Role.DAMAGED:
                if replica.promised < seen.promised and seen.promised_by == replica.copy_id:
                    raise SimulationError(
                        f"LOG-3: {process} partition {number} has promised {seen.promised}, and now only "
                        f"{replica.promised}"
                    )
                seen.promised, seen.promised_by = replica.promised, replica.copy_id
            if replica.role is not Role.FOLLOWER and replica.role is not seen.role:
                self._became(process, number, seen, replica)
            seen.role = replica.role
            if seen.damaged == replica.copy_id and replica.role is not Role.DAMAGED:
                raise SimulationError(
                    f"LOG-1: {process} partition {number}: a damaged copy counts again under its id"
                )
            high_watermark, applied = replica.high_watermark, partition.applied
            if high_watermark != seen.high_watermark or applied != seen.applied:
                self._moved(process, number, seen, high_watermark, applied)
            seen.log_end = partition.log_end
            if seen.log_end < high_watermark:
                raise SimulationError(
                    f"LOG-4: {process} partition {number}: the log ends at {seen.log_end}, below "
                    f"{high_watermark}"
                )
            seen.state = replica.state
            seen.members_offset = replica.membership.offset
        self._glances[process.name] = dict(replicas), dict(partitions), dict(indexes), found
        return has_changed

    def _became(self, process: Process, number: int, seen: Seen, replica: Replica) -> None:
        """Check LOG-1: a new leader has every committed record."""
        if replica.role is Role.DAMAGED:
            seen.damaged = replica.copy_id
            store = process.store
            index = None if store is None else store.wal.partitions.get(number)
            if index is not None:
                seen.epochs = epochs_of(index)
        elif replica.role in (Role.STARTING, Role.LEADER):
            # A process that was frozen may find only now that it has won an epoch. Others have led since, and
            # committed records of higher epochs: it can't commit any more.
            earlier = (one for one in reversed(self.committed[number]) if one.epoch <= replica.epoch)
            last = next(earlier, None)
            if last is None:
                return
            end = last.base + last.count
            if replica.log.log_end < end or replica.log.epoch_before(end) != last.epoch:
                raise SimulationError(
                    f"LOG-1: {process} takes over partition {number} with a log to {replica.log.log_end}, "
                    "without "
                    f"{last}, which was committed"
                )

    def recovered(self, process: Process, wal: Wal) -> None:
        """Check LOG-5: after a restart the records on disk are still there, or the copy is known to be
        damaged, or the store has removed it.
        """
        self._note_losses(process, wal)
        for number, durable_end in process.durable_ends.items():
            seen = self._seen[process.name].get(number)
            index = wal.partitions.get(number)
            if seen is None or (wal.unproven if index is None else index.damaged):
                continue  # the copy is new, or known to be damaged
            end = min(process.kept_end(number, durable_end), seen.high_watermark)
            found = 0 if index is None else index.log_end
            if index is not None and found == 0 < end and not _may_vote(process, number, seen.copy_id):
                continue  # a removal has emptied the log, and the process has ended before it saw the sync
            if found < end and not (index is None and process.wiped):
                raise SimulationError(
                    f"LOG-5: {process} partition {number} was committed and on disk to {end}, and ends at "
                    f"{found} after "
                    f"a restart, as if nothing was wrong"
                )

    def _note_losses(self, process: Process, wal: Wal) -> None:
        """Remember for DAMAGE-4 the replicas that start without committed records which they had on disk."""
        for number, seen in self._seen[process.name].items():
            had = process.durable_ends.get(number, process.lost_ends.get(number, 0))
            if wal.log_end(number) < min(process.kept_end(number, had), seen.high_watermark):
                self._incomplete.add((number, seen.copy_id))

    def _moved(self, process: Process, number: int, seen: Seen, high_watermark: int, applied: int) -> None:
        where = f"{process} partition {number}"
        if high_watermark < seen.high_watermark or applied < seen.applied:
            raise SimulationError(
                f"LOG-4: {where}: from high watermark {seen.high_watermark}, applied {seen.applied} back to "
                f"{high_watermark}, {applied}"
            )
        if applied > high_watermark:
            raise SimulationError(
                f"LOG-4: {where}: applied {applied} above the high watermark {high_watermark}"
            )
        if high_watermark > seen.high_watermark:
            self._advance(process, number, seen.high_watermark, high_watermark)
        seen.high_watermark = high_watermark
        if applied > seen.applied:
            seen.applied = applied
            if self._rng.random() < 0.05:
                self.on_sample(process, number)

    def _advance(self, process: Process, number: int, start: int, end: int) -> None:
        store = process.store
        assert store is not None
        replica = store.replicas[number]
        index = store.wal.partitions[number]
        if end > self.ends[number]:
            self._check_commit(process, number, end)
        at = start
        if start < index.log_start:
            # The log's start was dropped, or replaced by a snapshot. The log must begin behind a committed
            # record.
            at = index.log_start
            last = None if self.ends[number] < at else self._ending(number, at)
            if last is None or (last.epoch, last.append_ns) != (index.start_epoch, index.start_append_ns):
                raise SimulationError(
                    f"LOG-2: {process} partition {number} has a log that begins at {at}, behind a record of "
                    "epoch "
                    f"{index.start_epoch} and time {index.start_append_ns}; committed is {last}"
                )
        row = index.find(at)
        while at < end:
            try:
                meta, payload = store.wal.read_record(number, row)
            except DamagedError:
                if not process.is_tainted:
                    raise
                found = self._read_elsewhere(number, index.meta(row))
                if found is None:
                    return  # the node has not noticed the damage yet
                meta, payload = found
            record = Committed(
                meta.base_offset,
                meta.count,
                int(meta.kind),
                meta.epoch,
                meta.append_ns,
                google_crc32c.value(payload.tobytes()),
            )
            known = self._rows[number].get(record.base)
            if known is not None:
                if self.committed[number][known] != record:
                    raise SimulationError(
                        f"LOG-2: {process} partition {number} has committed {record}, others "
                        f"{self.committed[number][known]}"
                    )
            elif record.base != self.ends[number]:
                raise SimulationError(
                    f"LOG-2: {process} partition {number} has committed {record}, which is no record of the "
                    "others"
                )
            else:
                self._add(number, record, payload)
            at = record.base + record.count
            row += 1
        if at != end:
            raise SimulationError(
                f"LOG-4: {process} partition {number}: the high watermark {end} is inside a record"
            )
        self._trace(
            process.name,
            "partition %d is committed to %d (%s, epoch %d)",
            number,
            end,
            replica.role.value,
            replica.epoch,
        )

    def _read_elsewhere(self, number: int, wanted: RecordMeta) -> tuple[RecordMeta, Any] | None:
        """Return a record from a copy whose disk is sound, as it has rotted where it was committed; None if
        there is none.
        """
        for process in self._processes.values():
            store = process.store
            index = None if store is None or process.is_tainted else store.wal.partitions.get(number)
            row = -1 if index is None else index.find(wanted.base_offset)
            if index is not None and row >= 0 and index.meta(row) == wanted:
                assert store is not None
                return store.wal.read_record(number, row)
        return None

    def append_ns(self, number: int, offset: int) -> int:
        """Return a committed event's append time."""
        at = bisect.bisect_right(self.committed[number], offset, key=lambda record: record.base) - 1
        return self.committed[number][at].append_ns

    def _ending(self, number: int, offset: int) -> Committed | None:
        """Return the committed record that ends at an offset."""
        at = bisect.bisect_left(self.committed[number], offset, key=lambda record: record.base) - 1
        found = self.committed[number][at] if at >= 0 else None
        return found if found is not None and found.base + found.count == offset else None

    def _add(self, number: int, record: Committed, payload: Any) -> None:
        self._rows[number][record.base] = len(self.committed[number])
        # Copy the payload, because bits on a disk may rot.
        self._payloads[number].append(np.frombuffer(bytes(payload), np.uint8))
        previous = self.committed[number][-1] if self.committed[number] else None
        if previous is not None and record.epoch < previous.epoch:
            raise SimulationError(f"LOG-3: partition {number}: the epoch falls from {previous} to {record}")
        if previous is not None and record.append_ns < previous.append_ns:
            raise SimulationError(f"LOG-3: partition {number}: log time falls from {previous} to {record}")
        self.committed[number].append(record)
        self.ends[number] = record.base + record.count
        self.commits += 1
        logged = None
        if record.kind == RecordKind.SCHEMA:
            schema = decode_record(bytes(payload))
            self.models[number].learn(schema)
            self.schemas[number].append((record.base, record.append_ns, schema))
        if record.kind == RecordKind.EVENTS:
            logged = parse_batch(record.base, payload)
            self.models[number].take(logged, record.append_ns)
            self.accepted[number] += [event for event in logged.events if event.verdict == ACCEPTED]
            self.taken[number] += [
                event for event in logged.events if event.verdict in (ACCEPTED, LIMIT_REACHED)
            ]
        self.crossings[number].take(record.kind, payload, record.append_ns, logged)

    def _check_commit(self, process: Process, number: int, end: int) -> None:
        """Check the first process that commits a record: it is its epoch's only leader, and a majority has
        the record.
        """
        store = process.store
        assert store is not None
        replica = store.replicas[number]
        if replica.role not in (Role.LEADER, Role.STARTING):
            return  # the leader has died, or has stepped down in the same turn
        who = (process.name, process.life)
        known = self.leaderships[number].setdefault(replica.epoch, who)
        if known != who:
            raise SimulationError(
                f"LOG-3: partition {number} epoch {replica.epoch}: {process} commits, and so has {known[0]}"
            )
        last_epoch = replica.log.epoch_before(end)
        if last_epoch != replica.epoch:
            raise SimulationError(
                f"LOG-3: {process} says in epoch {replica.epoch} that partition {number} is committed to "
                f"{end}, where a "
                f"record of epoch {last_epoch} ends"
            )
        holders = []
        membership = replica.membership
        if membership.offset >= end and membership.offset != self._seen[process.name][number].members_offset:
            # The leader has committed this, and then changed the members in the same turn.
            membership = replica.memberships_below(end)[-1]
        members = membership.members
        for member in members:
            other = self._processes.get(member.node_id)
            if self._had(number, member.copy_id, end, last_epoch) or (
                other is not None and self._has(other, number, end, last_epoch)
            ):
                holders.append(member.node_id)
        if len(holders) <= len(members) // 2:
            raise SimulationError(
                f"LOG-1: {process} says that partition {number} is committed to {end}, but of its members "
                f"{[m.node_id for m in members]} only {holders} have that on disk"
            )

    def _had(self, number: int, copy_id: str, end: int, epoch: int) -> bool:
        """Return whether a copy that has just been replaced had this log up to `end` when it acknowledged
        it.
        """
        gone = self._gone.get((number, copy_id))
        if gone is None or gone.end < end or self._world.now_ns - gone.at_ns >= 3 * SECOND:
            return False
        # The part before the log's start was committed, and so is the same everywhere.
        return end < min(gone.epochs, default=0) or gone.epochs.get(end) == epoch

    def _has(self, process: Process, number: int, end: int, epoch: int) -> bool:
        """Return whether a copy has the log up to `end` on its disk.

        A process that is down counts as having it.
        """
        if process.lost_ends.get(number, 0) >= end and self._world.now_ns - process.lost_ns < 3 * SECOND:
            return True  # the copy had it when it acknowledged it
        if process.store is None:
            return process.durable_ends.get(number, 0) >= end
        index = process.store.wal.partitions.get(number)
        if index is not None and 0 < end <= index.log_start:
            # The log is in a checkpoint, or in a snapshot that counts once the log behind it is on disk.
            return process.durable_ends.get(number, 0) >= end
        at = -1 if index is None else index.find(end - 1)
        if index is None or at < 0:
            return False
        row = index.row(at)
        is_synced = Position(row.segment, row.position) < process.store.wal.synced_end
        return is_synced and row.base_offset + row.count == end and row.epoch == epoch

    def answered(self, part: Part) -> None:
        """Check LOG-1 and DEDUP-1: acknowledged events are committed, and the log has the verdicts of the
        answer.
        """
        if part.is_async:
            return
        self.check_answer(part)

    def check_answer(self, part: Part) -> None:
        """Compare an answer with the log."""
        logged = self.models[part.partition].chunks.get(part.identity)
        if logged is None:
            raise SimulationError(
                f"LOG-1: {part} was acknowledged at {part.outcome}, but is not in what is committed, which "
                "ends at "
                f"{self.ends[part.partition]}"
            )
        if logged != part.outcome:
            raise SimulationError(f"DEDUP-1: {part} was answered {part.outcome}, but the log says {logged}")

    def compare_digest(self, process: Process, number: int) -> None:
        """Check FOLD-1: copies with the same applied offset have the same state."""
        assert process.store is not None
        partition = process.store.partitions[number]
        digest = partition.digest()
        known = self._digests[number].setdefault(partition.applied, (digest, process.name))
        self.digests_compared += 1
        if known[0] != digest:
            raise SimulationError(
                f"FOLD-1: partition {number} at {partition.applied}: {process} has {digest}, {known[1]} has "
                f"{known[0]}"
            )

    # ------------------------------------------------------------ after healing

    def at_rest(self, members: Iterable[tuple[Process, int]], salt: int) -> None:
        """Check that every acknowledged event is there once, and that every copy's state follows from the log
        alone.
        """
        for part in self._ledger.parts.values():
            if part.outcome is not None and not part.is_async:
                self.check_answer(part)
        recounted: set[int] = set()
        for process, number in members:
            store = process.store
            assert store is not None
            partition = store.partitions[number]
            if partition.applied != self.ends[number]:
                raise SimulationError(
                    f"LIVE-1: {process} partition {number} has applied {partition.applied} of "
                    f"{self.ends[number]}"
                )
            self.compare_digest(process, number)
            index = store.wal.partitions[number]
            kept = [record for record in self.committed[number] if record.base >= index.log_start]
            for row, record in enumerate(kept):
                try:
                    meta, payload = store.wal.read_record(number, row)
                except DamagedError:
                    if process.is_tainted:
                        break  # no read has found this damage yet
                    raise
                found = Committed(
                    meta.base_offset,
                    meta.count,
                    int(meta.kind),
                    meta.epoch,
                    meta.append_ns,
                    google_crc32c.value(payload.tobytes()),
                )
                if found != record:
                    raise SimulationError(f"LOG-2: {process} partition {number} holds {found}, not {record}")
            if index.log_end < self.ends[number]:
                raise SimulationError(f"LOG-1: {process} partition {number} ends at {index.log_end}")
            replica = store.replicas[number]
            brought = [] if process.is_tainted else replica.log.memberships()
            if brought and brought[-1] != replica.membership:
                raise SimulationError(
                    f"LOG-2: {process} partition {number} takes {replica.membership} for the members, not "
                    f"{brought[-1]}"
                )
            if not process.is_tainted:
                check_ledger(
                    f"{process} partition {number}",
                    partition.judged.ledger,
                    self.taken[number],
                    functools.partial(self.append_ns, number),
                    self.models[number].uid_at,
                    self.committed[number][-1].append_ns,
                )
            check_archive(process, number, self.accepted[number], functools.partial(self.append_ns, number))
            if number not in recounted and not process.is_tainted:
                recounted.add(number)
                book = CommittedLog(number, self.committed[number], self._payloads[number])
                counted = Partition(
                    number, dedup_window_ns=partition.dedup_window_ns, indexes=book.partitions, salt=salt
                )
                columns = np.zeros(COLUMNS, dtype=np.int64)
                while (
                    counted.applied < partition.applied
                ):  # one record after the other, unlike the stores, which fold many at once
                    counted.apply_logged(*book.read(number, counted.applied), columns)
                if counted.digest() != partition.digest():
                    raise SimulationError(
                        f"FOLD-1: {process} partition {number} is not what its log counts to"
                    )
