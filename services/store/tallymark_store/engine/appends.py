"""The leader's write path: from a gateway's frame to the response, which is sent once a majority has the events on disk.

Read `Appends` from top to bottom, in the order in which its methods run:

    on_append    verifies the checksum of a gateway's frame; a gateway in the same process calls `take`
    _append      checks that this store leads the partition and knows all metrics
    _judge       judges each event (`partition.judge`), and writes the record to the log's buffer
                 (`wal.writer`)
    _flush       at the end of the event loop iteration, sends the record to the followers
                 (`replication.driver`), and wakes a thread that syncs the log (`wal.threads`)
    _take_synced the record is on this store's disk
    committed    the record is on a majority's disks: the gateway gets its response, and the events are folded
                 (`fold_scheduler`)

Many requests are in flight at once, and share one sync, one message per follower and one commit.
A request blocks only on codes that the partition doesn't know, which are first read from the coordinator.
Takes also wait for the recounts of their accounts, and an append that needs the disk is parked while a thread
waits for it (`parked_appends`).
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from tallymark_core.library import core
from tallymark_framing.endpoint import Answering, AppendRequest
from tallymark_framing.write_turns import turn_of
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import PAYLOAD_HEADER_BYTES
from tallymark_protocol.chunks.payload import C_EVENTS, COLUMNS, OK, explain, metric_codes
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.errors import (
    ErrorCode,
    TallymarkError,
    UnavailableError,
    WireError,
)
from tallymark_protocol.messages import Appended, FrameType
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.engine.append_requests import (
    CheckedPayload,
    FramedAppend,
    count_judged,
    may_be_fresh,
    producers_of,
    refused_for_memory,
)
from tallymark_store.engine.own_appends import with_new_usage
from tallymark_store.engine.parked_appends import ParkedAppends
from tallymark_store.fold.rules import V4_FEATURES, version_for
from tallymark_store.partition import judge
from tallymark_store.partition.dedup import IdFileError
from tallymark_store.partition.derived_events import add_derived_events
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, LoggedVerdicts, Prepared, as_array, as_columns
from tallymark_store.partition.reused_ids import NewUsage, merged, new_usage
from tallymark_store.partition.takes import chains_of, stale_chains
from tallymark_store.wal import DamagedError, Group, PartitionIndex, RecordKind, RecordMeta
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.format import batch_bytes_max, parse_batch
from tallymark_store.wal.pages import PageCheck

if TYPE_CHECKING:
    from tallymark_protocol.wire.frames import Frame
    from tallymark_store.engine.ports import Offload, ThreadsFactory
    from tallymark_store.engine.store import Store

_log = logging.getLogger(__name__)

MARKER_DELAY_S: Final = 0.05  # an idle log is marked within 100 ms of its last sync
_EVENTS = int(FrameType.APPEND)
_EVENT_RECORD = int(RecordKind.EVENTS)
_TAKES = int(FrameType.APPEND_TAKES)
_LOOK_UPS = int(FrameType.APPEND_LOOK_UPS)
_DEPOSED = WireError(
    int(ErrorCode.NOT_LEADER),
    True,
    "this store stopped leading the partition before the events were committed: send the same bytes to the "
    "leader",
)


class _Waiting(msgspec.Struct, frozen=True):
    """An answer that waits for a commit."""

    offset: int  # everything below has to be committed
    request: AppendRequest
    answer: Appended


class Appends:
    """What a store does with APPEND frames, as leader. Part of `store.Store`.

    Args:
        store: whose.
        make_threads: makes what syncs the log.

    Attributes:
        threads: these.
    """

    def __init__(self, store: Store, make_threads: ThreadsFactory) -> None:
        self._store = store
        self._wal = store.wal
        self._moving = store.moving
        self._clock = store.clock
        self._catalog = store.catalog
        self._derived_metrics = store.derived_metrics
        self._loop = asyncio.get_running_loop()
        self._turn = turn_of(self._loop)
        self._running: set[asyncio.Task[None]] = set()
        self._parked = ParkedAppends(store.offload, self.run)
        self._check_pages = store.check_pages
        self._flush_due = False
        self._waiting: defaultdict[int, deque[_Waiting]] = defaultdict(deque)  # by partition, in log order
        self._synced: deque[Group] = deque()  # from the log's thread
        self._synced_called = False
        self._marker: asyncio.TimerHandle | None = None
        self._synced_s = 0.0  # when a group was synced last, on the loop's clock
        self._is_started = False
        self._halted = False
        self.threads = make_threads(
            store.wal, on_synced=self._synced_in_thread, on_failed=self._failed_in_thread
        )

    # ------------------------------------------------------------ the request

    def on_append(self, connection: Answering, frame: Frame) -> None:
        """Take an APPEND frame; it is answered once, now or after its commit."""
        try:
            request = FramedAppend(connection, frame)
        except Exception as error:
            connection.respond_error(frame.request_id, error)
        else:
            self.take(request)

    def take(self, request: AppendRequest) -> None:
        """Take a payload with its right checksum; it is answered once, within this call or after its commit."""
        try:
            if self._parked.by_partition and self._is_behind_parked(request):
                self._park(request, None)
                return
            try:
                self._append(request, self._check_pages)
            except WouldWaitError as error:
                self._park(request, error.wait)
        except Exception as error:
            # Whatever it is, it must not keep the frames behind this one from their answers.
            self._refuse(request, error)

    def take_own(self, request: AppendRequest) -> None:
        """Take a payload of the leader itself.

        It is never parked: the leader has made it from the state as it is now.
        """
        self._resume(request, None)

    def append_at(self, request: AppendRequest, now_ns: int) -> None:
        """Write a payload of metrics that the partition knows as the next record, and no other record.

        Raises as the leader answers.
        """
        partition, payload = self.leading(request.header.partition), request.payload
        if len(payload) > limits.FRESH_BYTES_MAX or not self._judge(request, partition, None, now_ns):
            self._judge(request, partition, self._place(partition, as_array(payload)), now_ns)

    def _append(
        self, request: AppendRequest, check: PageCheck | None = None, *, is_resolved: bool = False
    ) -> None:
        header, payload = request.header, request.payload
        partition = self.leading(header.partition)
        if partition.schemas_stale:  # before the codes are looked up: a deleted metric takes no event
            self._store.control_records.refresh_schemas(partition)
        is_current = header.metrics_revision <= self._catalog.revision
        if (
            request.kind == _EVENTS
            and isinstance(payload, bytes)
            and is_current
            and not self._derived_metrics.are_possible
            and PAYLOAD_HEADER_BYTES <= len(payload) <= limits.FRESH_BYTES_MAX
            and self._judge(request, partition, None, 0, check)
        ):
            return
        placed = self._place(partition, as_array(payload))
        schemas, ledger = partition.judged.schemas, partition.judged.ledger
        known = [pair for pair in placed.second if schemas.slot_of(pair[1]) >= 0]
        lacks_any = placed.metrics.has_unknown or len(known) < len(placed.second)
        lacks_any |= request.kind == _TAKES and ledger.lacks_feature(schemas, placed.metrics.slots)
        if not is_resolved and (not is_current or lacks_any):
            self.run(self._resolve(request, partition, placed))
        elif request.kind == _LOOK_UPS:
            self._look_up(request, partition, placed, check)
        elif (
            request.kind == _TAKES
            and (stale := stale_chains(ledger, schemas, *placed[:2], placed.metrics.slots))
            and not self._store.ledger_keeper.recount_briefly(partition, stale)
        ):
            self.run(self._after_recounts(request, partition, placed))
        else:
            self._judge(request, partition, placed._replace(second=known), check=check)

    def _place(self, partition: Partition, data: Bytes) -> CheckedPayload:
        columns = np.zeros(COLUMNS, dtype=np.int64)
        status = core.validate_payload(data, len(data), 0, len(data), columns)
        if status != OK:
            raise explain(status, "payload")
        second = self._derived_metrics.of(data, columns) if self._derived_metrics.are_possible else []
        return CheckedPayload(data, columns, partition.judged.schemas.metrics_of(data, columns), second)

    def leading(self, number: int) -> Partition:
        """Return a partition that this process leads and may append to.

        Raises:
            UnavailableError: the store doesn't lead it, its copy here is damaged, or the leadership is
                changing.
            BackpressureError: there was no room for the epoch's first record, and there is none yet.
        """
        partition = self._store.partitions.get(number)
        if partition is None or partition.error is not None or partition.epoch == 0 or self._moving.is_closed:
            partition = self._store.serving(number)  # raises the reason
        if partition.epoch_due:
            self._store.control_records.start_epoch(partition, partition.epoch)
            partition.epoch_due = False
        replica = self._store.replicas.get(number)
        if replica is None or not replica.accepts_appends:
            raise UnavailableError(
                f"the leadership of partition {number} is changing", code=ErrorCode.NOT_LEADER
            )
        if partition.history_due:
            self._store.begin_history(partition)
        return partition

    # ------------------------------------------------------------ judged and written

    def _judge(
        self,
        request: AppendRequest,
        partition: Partition,
        placed: CheckedPayload | None,
        at_ns: int = 0,
        check: PageCheck | None = None,
    ) -> bool:
        """Judge a payload, write its record to the log's buffer, and have it answered.

        Without `placed`, only a payload whose chunks and events are all new is judged. Return False for
        another one, with nothing changed. `at_ns` is for `append_at`. With `check`, raise WouldWaitError in
        place of waiting for the disk.
        """
        if placed is None and partition.restrictions is not None:
            return False
        number = partition.partition
        header, payload = request.header, request.payload
        # Judging first and finding no room then would mean to take every id out of the index again.
        n = 0 if placed is None else int(placed.columns[C_EVENTS])  # a fresh record has no verdicts
        most = batch_bytes_max(len(payload), n)
        self._wal.check_room(
            most if placed is None else most * (1 + len(placed.second)), may_wait=check is None
        )
        now_ns = at_ns or self.wall_ns(number)
        index = self._wal.partitions[number]
        base = index.log_end
        try:
            if placed is None:
                prepared = judge.prepare_fresh(partition, index, payload, header.checksum, now_ns)
                if prepared is None:
                    return False
            else:
                prepared = self._prepare(request, partition, index, placed, now_ns, check)
            item = prepared.item
            if item is not None:
                meta = RecordMeta(
                    number,
                    _EVENT_RECORD,
                    partition.epoch,
                    base,
                    item.end_offset - base,
                    item.append_ns,
                    prepared.min_time_ns,
                    prepared.max_time_ns,
                )
                self._wal.append(meta, prepared.record)
        except WouldWaitError:
            raise
        except BaseException as error:
            # Whatever it was, the log does not hold these events: their ids must not stand for anything.
            judge.roll_back(
                partition, base, partition.judged.found.array if placed is None else placed.columns
            )
            if isinstance(error, IdFileError):
                # Without it nobody can say which events are new: others have to, if there are others.
                damage = DamagedError(f"partition {number}: {error}", partition=number)
                self._store.report_damage(partition, damage)
                raise damage from error
            raise
        if item is not None:
            judge.remember(partition, prepared)
            self._store.folding.add(
                partition, item, may_alert=prepared.may_alert, min_time_ns=prepared.min_time_ns
            )
            self._store.replicating.grown[number] = None
            if not self._flush_due:
                self.sync_soon()
            if partition.judged.ledger.features and partition.judged.ledger.has_work and not at_ns:
                # The answer waits for the overage and the alerts, so whoever has it can read them.
                self._store.ledger_keeper.post(partition, base)
                prepared = msgspec.structs.replace(prepared, commit_offset=index.log_end)
        count_judged(self._store.counters, prepared, n)
        outcomes = prepared.answer.chunks
        if placed is not None and outcomes is not None:
            slots = placed.metrics.slots
            usage = new_usage(partition, index, placed.data, placed.columns, slots, outcomes)
            if usage:
                self.run(self._answer_with(request, partition, prepared, usage))
                return True
        may_answer = header.is_async and not prepared.relies_on_commit
        if may_answer or prepared.commit_offset <= partition.high_watermark:
            request.appended(prepared.answer)
        else:
            # An answer that relies on an older record waits behind those of newer ones, and so a little
            # longer.
            self._waiting[number].append(_Waiting(prepared.commit_offset, request, prepared.answer))
        return True

    def _prepare(
        self,
        request: AppendRequest,
        partition: Partition,
        index: PartitionIndex,
        placed: CheckedPayload,
        now_ns: int,
        check: PageCheck | None,
    ) -> Prepared:
        payload, without_memory = request.payload, refused_for_memory(request, partition, placed, now_ns)
        if partition.restrictions is not None and without_memory is None and may_be_fresh(request, placed):
            fresh = judge.prepare_fresh(partition, index, bytes(payload), request.header.checksum, now_ns)
            if fresh is not None:
                return fresh
        prepared = judge.prepare(
            partition,
            index,
            placed.data,
            placed.columns,
            request.header.checksum,
            placed.metrics,
            now_ns,
            functools.partial(self._read_verdicts, partition.partition),
            takes=request.kind == _TAKES,
            without_memory=without_memory,
            check=check,
        )
        if placed.second and prepared.item is not None:
            # The record's payload, not the request's: the judge leaves out what events of erased accounts
            # say.
            data, columns = as_array(prepared.item.data), as_columns(prepared.item.columns)
            return add_derived_events(partition, prepared, data, columns, placed.second)
        return prepared

    async def _answer_with(
        self, request: AppendRequest, partition: Partition, prepared: Prepared, usage: list[NewUsage]
    ) -> None:
        """Store new usage that came with the ids of voided events, then answer."""
        try:
            request.appended(await with_new_usage(self._store, partition, prepared, usage, request.kind))
        except Exception as error:
            self._refuse(request, error)

    def run(self, coroutine: Coroutine[None, None, None]) -> None:
        """Let a request's coroutine run until the store stops."""
        task = self._loop.create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def _look_up(
        self, request: AppendRequest, partition: Partition, placed: CheckedPayload, check: PageCheck | None
    ) -> None:
        """Answer what would become of events, and store none."""
        number = partition.partition
        index = self._wal.partitions[number]
        answer = self._looked_up(partition, placed, request.header.checksum, check)
        if index.log_end <= partition.high_watermark:
            request.appended(answer)
        else:  # the answer may rely on an event that isn't committed yet
            self._waiting[number].append(_Waiting(index.log_end, request, answer))

    def _looked_up(
        self, partition: Partition, placed: CheckedPayload, checksum: int, check: PageCheck | None = None
    ) -> Appended:
        number = partition.partition
        index = self._wal.partitions[number]
        data, columns, metrics, _ = placed
        read = functools.partial(self._read_verdicts, number)
        now_ns = self.wall_ns(number)
        answer = judge.prepare(
            partition, index, data, columns, checksum, metrics, now_ns, read, stores=False, check=check
        ).answer
        if answer.chunks is None:
            return answer
        for usage in new_usage(partition, index, data, columns, metrics.slots, answer.chunks):
            answer = merged(
                answer, usage, self._looked_up(partition, self._place(partition, usage.payload), 0)
            )
        return answer

    def wall_ns(self, number: int) -> int:
        """Return the wall time to stamp a partition's record with.

        Raises:
            UnavailableError: this node's clock is too far from those of a majority.
        """
        now_ns = self._clock.now_ns()
        peers = self._store.replicating.fitness.peers
        if not peers.low_ns <= now_ns - self._clock.monotonic_ns() <= peers.high_ns:  # some clock is far away
            fault = self._store.replicating.fitness.clock_fault(number, now_ns)
            if fault:
                raise UnavailableError(fault, code=ErrorCode.NOT_LEADER)
        return now_ns

    # ------------------------------------------------------------ replicated and synced

    def written(self, number: int) -> None:
        """Replicate and sync, at the end of this turn of the loop, what a leader has written to a partition's log."""
        self._store.replicating.grown[number] = None
        if not self._flush_due:
            self.sync_soon()

    def sync_soon(self) -> None:
        """Sync, at the end of this turn of the loop, what was written to the log."""
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if not self._halted:
            # The way over the network is the longer one.
            self._store.replicating.flush()
            self._synced_called = True  # what is synced within this very call is taken in right behind it
            lone = self._turn.lone
            is_alone = lone.read_s >= lone.shared_until_s and not self._store.reads_in_progress
            self.threads.wake(is_alone=is_alone)
            if is_alone and lone.read_s < lone.paired_until_s:
                lone.look_for_input()
            with self._turn:
                self._take_synced()

    def _synced_in_thread(self, group: Group) -> None:
        self._synced.append(group)
        # One wake-up takes in every group that was synced by the time it runs.
        if not self._synced_called:
            self._synced_called = True
            self._loop.call_soon_threadsafe(self._take_synced)

    def _failed_in_thread(self, error: BaseException) -> None:
        self._loop.call_soon_threadsafe(self._store.log_failed, error)

    def _take_synced(self) -> None:
        # Cleared before looking: a group that is added after the look finds it cleared and calls again.
        self._synced_called = False
        if self._halted:
            return
        if self._synced:
            ends: dict[int, tuple[int, int]] = {}  # by partition; the last group counts
            while self._synced:
                group = self._synced.popleft()
                for number, end in group.log_ends.items():
                    ends[number] = (group.number, end)
            self._store.replicating.synced(ends)
            self._synced_s = self._loop.time()
            if self._marker is None:
                self._marker = self._loop.call_later(MARKER_DELAY_S, self._mark_idle)
        if self._store.waiters:
            self._store.notify()

    def _mark_idle(self) -> None:
        """Mark the log once nothing was synced for a while."""
        idle_s = self._loop.time() - self._synced_s
        self._marker = None
        if idle_s < MARKER_DELAY_S:
            self._marker = self._loop.call_later(MARKER_DELAY_S - idle_s, self._mark_idle)
        else:
            self.mark()

    def mark(self) -> None:
        """Write down that the log is idle, and which copies are damaged."""
        if not self._halted and self._wal.write_marker():
            self.threads.wake()

    # ------------------------------------------------------------ committed

    def committed(self, partition: Partition, high_watermark: int) -> None:
        """Answer, then fold: everything below `high_watermark` is on a majority's disks."""
        number = partition.partition
        assert high_watermark <= self._wal.partitions[number].log_end, (
            "nothing is committed that is not in the log"
        )
        events = max(high_watermark - partition.high_watermark, 0)
        partition.high_watermark = max(partition.high_watermark, high_watermark)
        waiting = self._waiting[number]
        while waiting and waiting[0].offset <= partition.high_watermark:
            first = waiting.popleft()
            first.request.appended(first.answer)
        self._store.folding.committed(partition, events)
        if self._store.waiters:
            self._store.notify()

    def deposed(self, number: int) -> None:
        """Refuse the requests whose events are not committed: this store leads their partition no longer."""
        for waiting in self._waiting.pop(number, ()):
            waiting.request.refused(_DEPOSED)

    def forget_waiting(self) -> None:
        """Answer nobody any more: the log has failed, and what became of their events is not known."""
        self._waiting.clear()

    def waiting_count(self, number: int) -> int:
        """Return how many answers wait for a partition's commit."""
        return len(self._waiting[number])

    # ------------------------------------------------------------ what is rare

    def _refuse(self, request: AppendRequest, error: Exception) -> None:
        """Answer with an error.

        Damage that was found just now is nothing final where other stores have a copy.
        """
        if not isinstance(error, TallymarkError):
            _log.error("an append failed", exc_info=error)
        partition = self._store.partitions.get(error.partition) if isinstance(error, DamagedError) else None
        found = None if partition is None else partition.error
        request.refused(error if found is None else found)

    def _is_behind_parked(self, request: AppendRequest) -> bool:
        number = request.header.partition
        return number in self._parked.by_partition and self._parked.has_any(number, producers_of(request))

    def _park(self, request: AppendRequest, wait: Callable[[], None] | None) -> None:
        def resume(has_waited: bool) -> None:
            self._resume(request, None if has_waited else self._check_pages)

        self._parked.park(request, producers_of(request), wait, resume)

    def _resume(self, request: AppendRequest, check: PageCheck | None) -> None:
        """Judge or refuse an append, whatever is parked. Raises only WouldWaitError."""
        try:
            self._append(request, check)
        except WouldWaitError:
            raise
        except Exception as error:
            self._refuse(request, error)

    def _read_verdicts(self, number: int, offset: int) -> LoggedVerdicts:
        """Read the verdicts of the record at `offset`, to answer a repeat as it was answered first."""
        try:
            found = self._wal.read(number, offset)
        except DamagedError as error:
            self._store.report_damage(self._store.partitions[number], error)
            raise
        assert found is not None, "the producer windows know only what the log holds"
        meta, body = found
        view = parse_batch(body, 0, len(body))
        return LoggedVerdicts(meta.base_offset, view.verdicts, view.originals)

    async def _resolve(self, request: AppendRequest, partition: Partition, placed: CheckedPayload) -> None:
        """Have the codes that the partition lacks read from the coordinator, then judge."""
        records = self._store.control_records
        try:
            await self._catalog.wait_revision(request.header.metrics_revision)
            await self._catalog.catch_up()
            if partition.schemas_stale:
                # Before it is asked what is missing: a metric that was deleted since may have a successor.
                records.refresh_schemas(self.leading(partition.partition))
            codes = [
                *metric_codes(placed.data, placed.columns),
                *(c for _, c in self._derived_metrics.of(placed.data, placed.columns)),
            ]
            if request.kind == _TAKES or any(kind_of(code) is MetricKind.GRANTS for code in codes):
                await self._learn_features(partition.partition)
            for code in codes:
                record = self._catalog.get(code)
                if record is not None and partition.judged.schemas.slot_of(code) < 0:
                    # Looked up again each time: the partition may have lost its leadership meanwhile.
                    leading = self.leading(partition.partition)
                    if leading.judged.schemas.slot_of(code) < 0:
                        records.append_schema(leading, record)
                        if is_part(code):
                            records.append_whole(leading, record)
            self._append(request, is_resolved=True)
        except Exception as error:
            self._refuse(request, error)

    async def _after_recounts(
        self, request: AppendRequest, partition: Partition, placed: CheckedPayload
    ) -> None:
        """Judge takes once the balances of all their accounts are exact.

        A gateway's other requests wait behind this payload, so it is refused where it would have to wait for
        a rest.
        """
        try:
            ledger, schemas = partition.judged.ledger, partition.judged.schemas
            chains = chains_of(ledger, schemas, *placed[:2], placed.metrics.slots)
            await self._store.ledger_keeper.wait_exact(partition, chains, may_rest=False)
            self._append(request, is_resolved=True)
        except Exception as error:
            self._refuse(request, error)

    async def _learn_features(self, number: int) -> None:
        """Write the features that a partition lacks: without its feature an event would grant nothing.

        Raises:
            UnavailableError: a store with a copy of the partition doesn't know features yet.
        """
        await self._store.features.catch_up()
        partition = self.leading(number)
        self._store.raise_rules(partition)
        self._store.control_records.refresh_schemas(partition)
        needed = [version_for(record) for record in self._store.features.all()]
        if partition.judged.rules.version < max(needed, default=V4_FEATURES):
            raise UnavailableError("a store in the cluster doesn't support features yet: finish the upgrade")

    # ------------------------------------------------------------ start and end

    def start(self) -> None:
        """Start the log's threads."""
        self._is_started = True
        self.threads.start()

    def halt(self) -> None:
        """Stop at once, as in a crash."""
        self._halted = True
        for task in list(self._running):
            task.cancel()
        self._cancel_marker()

    async def close(self, offload: Offload) -> None:
        """Sync what is buffered, take the answers that this brings, and mark the log."""
        for task in list(self._running):
            task.cancel()
        if self._is_started:
            await offload(self.threads.close)
            self._take_synced()
        self._cancel_marker()

    def _cancel_marker(self) -> None:
        if self._marker is not None:
            self._marker.cancel()
            self._marker = None
