"""The first half of the leader's write path: from a gateway's frame to a record in the log's buffer.

The methods of `Appends` run in this order:

    on_append          verifies a frame's checksum; a gateway in the same process calls `append` instead
    _check_and_append  checks that this store leads the partition and knows all metrics
    _judge_and_log     judges each event (`partition.judge`), and writes the record to the log's buffer

`committer` then syncs and replicates the record, and sends the response.

An append normally runs through these steps without an `await`. It waits if the partition doesn't know a
metric code, which is then read from the coordinator, or if a take's account needs a recount. It is parked
(`parked_appends`) if it needs the disk, or new windows for the grants of many accounts.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence

import google_crc32c
import msgspec
import numpy as np

from tallymark_core.library import core
from tallymark_framing.endpoint import Answering, AppendRequest
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import PAYLOAD_HEADER, PAYLOAD_HEADER_BYTES
from tallymark_protocol.chunks.payload import C_EVENTS, COLUMNS, OK, explain, metric_codes
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.errors import (
    LOST_MONTH,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import Appended, AppendHeader, FrameType
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.wire.frames import Frame
from tallymark_store.engine.append_requests import (
    CheckedPayload,
    FramedAppend,
    OwnAppend,
    check_memory,
    count_judged_payload,
    may_be_fresh,
    producers_of,
)
from tallymark_store.engine.committer import Committer, PendingResponse
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.engine.definitions import Definitions
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.leader_clock import LeaderClock
from tallymark_store.engine.led_partitions import LedPartitions
from tallymark_store.engine.ledger_keeper import Chain, LedgerKeeper, RecountProgress
from tallymark_store.engine.parked_appends import ParkedAppends
from tallymark_store.engine.ports import Ports
from tallymark_store.engine.progress import Progress
from tallymark_store.engine.store_counters import StoreCounters
from tallymark_store.fold.rules import V4_FEATURES, V14_RENEWALS, version_for
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.reads.renewals import RENEWED_PER_RECORD, renewals_before
from tallymark_store.ledger.records import Renewal
from tallymark_store.partition import judge
from tallymark_store.partition.derived_events import add_derived_events
from tallymark_store.partition.event_warnings import with_value_warnings
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import (
    Bytes,
    LoggedVerdicts,
    Prepared,
    Unreadable,
    as_array,
    as_columns,
)
from tallymark_store.partition.rations.restrictions import Mask
from tallymark_store.partition.reused_ids import NewUsage, find_new_usage, merge_verdicts
from tallymark_store.partition.takes import chains_of, stale_chains
from tallymark_store.partition.unreadable_events import combined, find_unreadable, of_accounts
from tallymark_store.partition.unreadable_months import events_needing_months
from tallymark_store.wal import DamagedError, PartitionIndex, RecordKind, RecordMeta, Wal
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.format import batch_bytes_max, parse_batch
from tallymark_store.wal.pages import PageCheck

_log = logging.getLogger(__name__)

_EVENTS = int(FrameType.APPEND)
_EVENT_RECORD = int(RecordKind.EVENTS)
_TAKES = int(FrameType.APPEND_TAKES)
_LOOK_UPS = int(FrameType.APPEND_LOOK_UPS)
_EVENT_COUNT = 2  # its position in `PAYLOAD_HEADER`


class Appends:
    """Judges the payloads that a leader receives, and writes them to the log's buffer.

    `on_damage` is called when a partition's log or one of its files is found damaged.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        definitions: Definitions,
        ports: Ports,
        *,
        led: LedPartitions,
        clock: LeaderClock,
        records: ControlRecords,
        ledger_keeper: LedgerKeeper,
        folding: Folding,
        committer: Committer,
        progress: Progress,
        counters: StoreCounters,
        on_damage: Callable[[Partition, DamagedError], None],
    ) -> None:
        self._wal = wal
        self._decimals = definitions.features.decimals
        self._partitions = partitions
        self._catalog = definitions.metrics
        self._features = definitions.features
        self._derived_metrics = definitions.derived_metrics
        self._led = led
        self._clock = clock
        self._records = records
        self._ledger_keeper = ledger_keeper
        self._folding = folding
        self._committer = committer
        self._progress = progress
        self._counters = counters
        self._on_damage = on_damage
        self._fitness = committer.replicating.fitness
        self._check_pages = ports.check_pages
        self._parked = ParkedAppends(ports.offload, self.run, self._renew_windows)
        self._loop = asyncio.get_running_loop()
        self._running: set[asyncio.Task[None]] = set()

    # ------------------------------------------------------------ receiving

    def on_append(self, connection: Answering, frame: Frame) -> None:
        """Handle an APPEND frame. It gets exactly one response, now or after its commit."""
        try:
            request = FramedAppend(connection, frame)
        except Exception as error:
            connection.respond_error(frame.request_id, error)
        else:
            self.append(request)

    def append(self, request: AppendRequest) -> None:
        """Handle a payload whose checksum is verified. It gets one response, now or after its commit."""
        try:
            if self._parked.by_partition and self._must_follow_parked_append(request):
                self._park_append(request, None)
                return
            checked = self._validate_if_may_renew(request)
            if checked is not None and self._due_renewals(request, checked) is not None:
                self._park_append(request, None)
                return
            try:
                self._check_and_append(request, self._check_pages, checked=checked)
            except WouldWaitError as error:
                self._park_append(request, error.wait)
        except Exception as error:
            # No error may escape, or the connection's later frames would get no response.
            self._respond_with_error(request, error)

    async def append_own(
        self,
        number: int,
        payload: Bytes | bytes,
        kind: int = _EVENTS,
        *,
        is_restricted: bool = False,
        is_correction: bool = False,
        is_consequence: bool = False,
    ) -> Appended:
        """Store a payload that the leader itself has built, and wait for its commit.

        The payload is never parked, because it was built from the partition's present state. The options
        are as in `OwnAppend`. Raises the error that a gateway would get as its response.
        """
        request = OwnAppend(kind, AppendHeader(number, int(google_crc32c.value(payload)), False), payload)
        request.is_restricted, request.is_correction = is_restricted, is_correction
        request.is_consequence = is_consequence
        self._append_without_queueing(request, None)
        return await request.future

    def append_at(self, request: AppendRequest, now_ns: int) -> None:
        """Write a payload as the very next record, with the append time `now_ns`, and write no other record.

        The partition must know the payload's metrics. Raises the error that a gateway would get as its
        response.
        """
        partition, payload = self._led.leading(request.header.partition), request.payload
        if len(payload) > limits.FRESH_BYTES_MAX or not self._judge_and_log(request, partition, None, now_ns):
            self._judge_and_log(
                request, partition, self._validate_payload(partition, as_array(payload)), now_ns
            )

    def _check_and_append(
        self,
        request: AppendRequest,
        check: PageCheck | None = None,
        *,
        checked: CheckedPayload | None = None,
        is_resolved: bool = False,
        damaged: Mapping[int, FileDamagedError] = {},
    ) -> None:
        """Judge a payload, or start what it waits for. Takes of the `damaged` accounts are refused.

        `checked` is the payload, if the caller has validated it and no record was written since.
        """
        header, payload = request.header, request.payload
        partition = self._led.leading(header.partition)
        if partition.schemas_stale:  # first, so that a deleted metric accepts no more events
            self._records.refresh_schemas(partition)
            checked = None
        is_current = header.metrics_revision <= self._catalog.revision
        if (
            request.kind == _EVENTS
            and isinstance(payload, bytes)
            and is_current
            and not self._derived_metrics.any_exist
            and PAYLOAD_HEADER_BYTES <= len(payload) <= limits.FRESH_BYTES_MAX
            and self._judge_and_log(request, partition, None, 0, check)
        ):
            return
        checked = checked or self._validate_payload(partition, as_array(payload))
        schemas, ledger = partition.judged.schemas, partition.judged.ledger
        known = [pair for pair in checked.derived if schemas.slot_of(pair[1]) >= 0]
        lacks_any = checked.metrics.has_unknown or len(known) < len(checked.derived)
        lacks_any |= request.kind == _TAKES and ledger.has_featureless_metric(schemas, checked.metrics.slots)
        if not is_resolved and (not is_current or lacks_any):
            self.run(self._append_after_catalogs(request, partition, checked))
        elif request.kind == _LOOK_UPS:
            self._answer_dry_run(request, partition, checked, check)
        elif (
            request.kind == _TAKES
            and (stale := stale_chains(ledger, schemas, *checked[:2], checked.metrics.slots))
            and not self._recount_briefly(partition, [chain for chain in stale if chain[0] not in damaged])
        ):
            self.run(self._append_after_recounts(request, partition, checked))
        else:
            refused = of_accounts(checked[:2], damaged) if damaged else None
            self._judge_and_log(
                request, partition, checked._replace(derived=known, refused=refused), check=check
            )

    def _recount_briefly(self, partition: Partition, chains: Sequence[Chain]) -> bool:
        try:
            return self._ledger_keeper.recount_briefly(partition, chains)
        except FileDamagedError:
            return False  # `_append_after_recounts` finds out whose recount needs the file

    def _validate_payload(self, partition: Partition, data: Bytes) -> CheckedPayload:
        columns = np.zeros(COLUMNS, dtype=np.int64)
        status = core.validate_payload(data, len(data), 0, len(data), columns)
        if status != OK:
            raise explain(status, "payload")
        derived = (
            self._derived_metrics.find_in_payload(data, columns) if self._derived_metrics.any_exist else []
        )
        return CheckedPayload(data, columns, partition.judged.schemas.metrics_of(data, columns), derived)

    # ------------------------------------------------------------ judging and writing

    def _judge_and_log(
        self,
        request: AppendRequest,
        partition: Partition,
        checked: CheckedPayload | None,
        at_ns: int = 0,
        check: PageCheck | None = None,
    ) -> bool:
        """Judge a payload, write its record to the log's buffer, and send or queue the response.

        If `checked` is None, only the fast path is tried (`judge.prepare_fresh`); if that doesn't apply,
        nothing changes and the result is False. `at_ns` is the append time from `append_at`, or 0. If `check`
        is given, the method raises WouldWaitError instead of blocking on the disk.
        """
        header, payload, values = request.header, request.payload, partition.new_values
        if checked is None and (
            partition.damaged_files
            or partition.fold.dimensions.file is not None
            or (values is not None and len(payload) >= values.room.unchecked_bytes)
        ):
            return False
        number, admission = partition.partition, None
        # The log's free space is checked before judging, because undoing the judge's work means scanning the
        # whole index of event ids.
        n = 0 if checked is None else int(checked.columns[C_EVENTS])  # the fast path stores no verdicts
        record_bytes_max = batch_bytes_max(len(payload), n)
        self._wal.check_room(
            record_bytes_max if checked is None else record_bytes_max * (1 + len(checked.derived)),
            may_wait=check is None,
        )
        now_ns = at_ns or self._clock.wall_ns(number)
        index = self._wal.partitions[number]
        base = index.log_end
        try:
            if checked is None:
                prepared = judge.prepare_fresh(partition, index, payload, header.checksum, now_ns)
                if prepared is None:
                    return False
            else:
                without_memory, admission = check_memory(request, partition, checked, now_ns)
                prepared = self._prepare_record(
                    request, partition, index, checked, now_ns, without_memory, check
                )
            if prepared.has_unusual_value:
                sent = (as_array(payload), partition.judged.found.array) if checked is None else checked[:2]
                prepared = with_value_warnings(partition.judged, prepared, *sent)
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
            # The record is not in the log, so its event ids and chunks must not stay remembered.
            judge.roll_back(
                partition, base, partition.judged.found.array if checked is None else checked.columns
            )
            if isinstance(error, FileDamagedError) and error.file_name not in partition.damaged_files:
                # The judge has met a damaged id file. Now that it is known, only its events are refused.
                self._on_damage(partition, error)
                return self._judge_and_log(request, self._led.serving(number), checked, at_ns)
            raise
        recounts = None
        if item is not None:
            judge.remember(partition, prepared)
            if admission is not None and values is not None:
                values.charge(partition.fold, partition.judged, admission, item)
            self._folding.add(partition, item, may_alert=prepared.may_alert, min_time_ns=prepared.min_time_ns)
            committer = self._committer  # `Committer.on_written`, inlined to save a call per append
            committer.replicating.grown[number] = None
            if not committer.flush_due:
                committer.sync_soon()
            if partition.judged.ledger.features and partition.judged.ledger.has_work and not at_ns:
                # The response also waits for the records of overage and alerts, so the caller can read them
                # at once.
                recounts = self._ledger_keeper.write_after_events(partition, base)
                prepared = msgspec.structs.replace(prepared, commit_offset=index.log_end)
            if prepared.refused and self._ledger_keeper.write_refusal_alerts(partition, prepared.refused):
                prepared = msgspec.structs.replace(prepared, commit_offset=index.log_end)
            if partition.judged.ledger.recharges.below and not at_ns and not _is_correction(request):
                self._ledger_keeper.recharge_watch.after_events(partition, item, prepared.refused)
                prepared = msgspec.structs.replace(prepared, commit_offset=index.log_end)
        count_judged_payload(self._counters, prepared, n)
        if prepared.answer.warnings:
            partition.warnings.note(prepared.answer.warnings, now_ns)
        for uid in prepared.answer.features:
            prepared.answer.decimals.append(self._decimals.get(uid))
        outcomes, usage = prepared.answer.chunks, None
        if checked is not None and outcomes is not None:
            slots = checked.metrics.slots
            usage = find_new_usage(partition, index, checked.data, checked.columns, slots, outcomes)
        if usage or recounts is not None:
            generation = self._progress.generation(number)
            self.run(self._respond_later(request, partition, generation, prepared, usage or [], recounts))
            return True
        may_answer = header.is_async and not (prepared.relies_on_commit or self._committer.is_behind(number))
        if may_answer or prepared.commit_offset <= partition.high_watermark:
            request.appended(prepared.answer)
        else:
            # Responses are sent in queue order, so this response waits for those before it even if the record
            # that it depends on is committed earlier.
            self._committer.pending[number].append(
                PendingResponse(prepared.commit_offset, request, prepared.answer)
            )
        return True

    def _prepare_record(
        self,
        request: AppendRequest,
        partition: Partition,
        index: PartitionIndex,
        checked: CheckedPayload,
        now_ns: int,
        without_memory: Mask | None,
        check: PageCheck | None,
    ) -> Prepared:
        payload, values = request.payload, partition.new_values
        unreadable, lost = self._find_unreadable(request, partition, checked, now_ns, check)
        # In these cases the fast path was skipped only for checks that the payload has now passed.
        was_skipped = (
            (values is not None and len(payload) >= values.room.unchecked_bytes)
            or bool(partition.damaged_files)
            or partition.fold.dimensions.file is not None
            or (bool(partition.fold.state.spilled.files) and now_ns < partition.spilled_until_ns())
        )
        has_passed = without_memory is None and unreadable is None and lost is None
        if was_skipped and has_passed and may_be_fresh(request, checked):
            checksum = request.header.checksum
            fresh = judge.prepare_fresh(
                partition, index, bytes(payload), checksum, now_ns, are_cells_readable=True
            )
            if fresh is not None:
                return fresh
        prepared = judge.prepare(
            partition,
            index,
            checked.data,
            checked.columns,
            request.header.checksum,
            checked.metrics,
            now_ns,
            functools.partial(self._read_verdicts, partition.partition),
            takes=request.kind == _TAKES,
            without_memory=without_memory,
            unreadable=unreadable,
            lost=lost,
            check=check,
        )
        if checked.derived and prepared.item is not None:
            # The record's payload is used, not the request's: the judge has redacted the events of erased
            # accounts.
            data, columns = as_array(prepared.item.data), as_columns(prepared.item.columns)
            return add_derived_events(partition, prepared, data, columns, checked.derived)
        return prepared

    def _find_unreadable(
        self,
        request: AppendRequest,
        partition: Partition,
        checked: CheckedPayload,
        now_ns: int,
        check: PageCheck | None,
    ) -> tuple[Unreadable | None, Mask | None]:
        """Return the events that wait for damaged files, and those that are rejected for lost files.

        A payload of the leader's own can't wait, and is refused as a whole.
        """
        has_files = partition.fold.state.spilled.files or partition.fold.dimensions.file
        if not has_files and not partition.damaged_files and checked.refused is None:
            return None, None
        append_ns = partition.judged.stamp(now_ns)
        parts = find_unreadable(
            partition, checked[:2], checked.metrics.slots, checked.derived, append_ns, check
        )
        if isinstance(request, OwnAppend) and request.is_consequence:
            parts = [one for one in parts if LOST_MONTH not in one.error.details]
        lost = None
        if parts and not self._fitness.has_undamaged_peer(partition.partition):
            lost = combined(one for one in parts if one.is_rejected)
            parts = [one for one in parts if not one.is_rejected]
        if lost is not None:
            parts = [one._replace(events=one.events & ~lost.events) for one in parts]
        if (found := combined([*parts, checked.refused])) is not None:
            self._on_damage(partition, found.error)
            self._led.serving(partition.partition)  # raises if the totals are now being recounted
            found = found._replace(can_fail_over=self._fitness.has_undamaged_peer(partition.partition))
            if isinstance(request, OwnAppend):
                refusal = found.refusal
                raise UnavailableError(refusal.message, code=refusal.code, retriable=found.can_fail_over)
        return found, None if lost is None else lost.events

    async def _respond_later(
        self,
        request: AppendRequest,
        partition: Partition,
        generation: int,
        prepared: Prepared,
        usage: list[NewUsage],
        recounts: RecountProgress | None,
    ) -> None:
        """Write the records that follow a payload's own, then respond.

        They have the events that reuse the ids of voided events (`partition.reused_ids`), and the recounts
        that didn't fit into the payload's turn. If the leadership ends meanwhile, a retry of the payload
        stores the same events exactly once.
        """
        try:
            number, answer, end = partition.partition, prepared.answer, prepared.commit_offset
            for one in usage:
                answer = merge_verdicts(answer, one, await self.append_own(number, one.payload, request.kind))
            if recounts is not None:
                await self._ledger_keeper.finish_after_events(partition, recounts)
                end = partition.log_end
            await self._committer.wait_committed(partition, end, generation)
            request.appended(answer)
        except Exception as error:
            self._respond_with_error(request, error)

    def run(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a request's coroutine in a task, which is cancelled when the store stops."""
        task = self._loop.create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def cancel_tasks(self) -> None:
        """Cancel the coroutines that `run` has started."""
        for task in list(self._running):
            task.cancel()

    def _answer_dry_run(
        self, request: AppendRequest, partition: Partition, checked: CheckedPayload, check: PageCheck | None
    ) -> None:
        """Respond with the verdicts that the events would get, and store nothing."""
        number = partition.partition
        index = self._wal.partitions[number]
        answer = self._dry_run_response(partition, checked, request.header.checksum, check)
        if index.log_end <= partition.high_watermark:
            request.appended(answer)
        else:  # the verdicts may depend on an uncommitted event
            self._committer.pending[number].append(PendingResponse(index.log_end, request, answer))

    def _dry_run_response(
        self, partition: Partition, checked: CheckedPayload, checksum: int, check: PageCheck | None = None
    ) -> Appended:
        number = partition.partition
        index = self._wal.partitions[number]
        data, columns, metrics = checked[:3]
        read = functools.partial(self._read_verdicts, number)
        now_ns = self._clock.wall_ns(number)
        needing = events_needing_months(partition, checked[:2], metrics.slots)
        lost = combined(one for one in needing if one.is_rejected)
        prepared = judge.prepare(
            partition,
            index,
            data,
            columns,
            checksum,
            metrics,
            now_ns,
            read,
            stores=False,
            lost=None if lost is None else lost.events,
            check=check,
        )
        if prepared.has_unusual_value:
            prepared = with_value_warnings(partition.judged, prepared, data, columns)
        answer = prepared.answer
        if answer.chunks is None:
            return answer
        for usage in find_new_usage(partition, index, data, columns, metrics.slots, answer.chunks):
            answer = merge_verdicts(
                answer,
                usage,
                self._dry_run_response(partition, self._validate_payload(partition, usage.payload), 0),
            )
        return answer

    # ------------------------------------------------------------ slow paths

    def _respond_with_error(self, request: AppendRequest, error: Exception) -> None:
        """Respond with an error.

        After damage was found, the response is the partition's error, which is retriable if other stores have
        a replica.
        """
        if not isinstance(error, TallymarkError):
            _log.error("an append failed", exc_info=error)
        partition = self._partitions.get(error.partition) if isinstance(error, DamagedError) else None
        found = None if partition is None else partition.error
        request.refused(error if found is None else found)

    def _must_follow_parked_append(self, request: AppendRequest) -> bool:
        number = request.header.partition
        return number in self._parked.by_partition and self._parked.has_producer(
            number, producers_of(request)
        )

    def _validate_if_may_renew(self, request: AppendRequest) -> CheckedPayload | None:
        """Return a validated payload if its record could renew many windows, else None."""
        partition, payload = self._partitions.get(request.header.partition), request.payload
        if partition is None or not partition.judged.ledger.features or len(payload) < PAYLOAD_HEADER_BYTES:
            return None
        if (
            PAYLOAD_HEADER.unpack_from(payload)[_EVENT_COUNT] <= RENEWED_PER_RECORD
            or request.kind == _LOOK_UPS
        ):
            return None
        if self._led.leading(partition.partition).judged.rules.version < V14_RENEWALS:
            return None
        return self._validate_payload(partition, as_array(payload))

    def _due_renewals(self, request: AppendRequest, checked: CheckedPayload) -> Iterator[Renewal] | None:
        """Return the records to write before a payload whose own record would renew many windows."""
        number, (data, columns, metrics) = request.header.partition, checked[:3]
        judged = self._partitions[number].judged
        now_ns = judged.stamp(self._clock.wall_ns(number))
        return renewals_before(judged.ledger, judged.schemas, data, columns, metrics.slots, now_ns)

    async def _renew_windows(self, request: AppendRequest) -> None:
        """Write a payload's due renewals. They only save the judge time, so the judge reports any error."""
        with contextlib.suppress(TallymarkError):
            checked = self._validate_if_may_renew(request)
            if checked is not None and (renewals := self._due_renewals(request, checked)) is not None:
                await self._ledger_keeper.write_renewals(self._partitions[request.header.partition], renewals)

    def _park_append(self, request: AppendRequest, wait: Callable[[], None] | None) -> None:
        def resume(has_waited: bool) -> None:
            self._append_without_queueing(request, None if has_waited else self._check_pages)

        self._parked.park(request, producers_of(request), wait, resume)

    def _append_without_queueing(self, request: AppendRequest, check: PageCheck | None) -> None:
        """Judge an append now, ahead of any parked appends, or fail it. Raises only WouldWaitError."""
        try:
            self._check_and_append(request, check)
        except WouldWaitError:
            raise
        except Exception as error:
            self._respond_with_error(request, error)

    def _read_verdicts(self, number: int, offset: int) -> LoggedVerdicts:
        """Read the verdicts of the record at `offset`, to give a retried chunk its original response."""
        try:
            found = self._wal.read(number, offset)
        except DamagedError as error:
            self._on_damage(self._partitions[number], error)
            raise
        assert found is not None, "the producer windows know only what the log holds"
        meta, body = found
        view = parse_batch(body, 0, len(body))
        return LoggedVerdicts(meta.base_offset, view.verdicts, view.originals)

    async def _append_after_catalogs(
        self, request: AppendRequest, partition: Partition, checked: CheckedPayload
    ) -> None:
        """Wait for the coordinator's definitions, log those that the partition lacks, then judge."""
        try:
            await self._catalog.wait_revision(request.header.metrics_revision)
            await self._catalog.catch_up()
            if partition.schemas_stale:
                # Deletions are written first, because a new metric may have the code of a deleted metric.
                self._records.refresh_schemas(self._led.leading(partition.partition))
            codes = [
                *metric_codes(checked.data, checked.columns),
                *(c for _, c in self._derived_metrics.find_in_payload(checked.data, checked.columns)),
            ]
            if request.kind == _TAKES or any(kind_of(code) is MetricKind.GRANTS for code in codes):
                await self._write_missing_features(partition.partition)
            for code in codes:
                record = self._catalog.get(code)
                if record is not None and partition.judged.schemas.slot_of(code) < 0:
                    # The leadership is checked for each record, because it may have ended during the waits.
                    leading = self._led.leading(partition.partition)
                    if leading.judged.schemas.slot_of(code) < 0:
                        self._records.append_schema(leading, record)
                        if is_part(code):
                            self._records.append_parent_metric(leading, record)
            await self._renew_windows(request)
            self._check_and_append(request, is_resolved=True)
        except Exception as error:
            self._respond_with_error(request, error)

    async def _append_after_recounts(
        self, request: AppendRequest, partition: Partition, checked: CheckedPayload
    ) -> None:
        """Recount the stale chains on which a payload's takes draw, then judge the takes.

        The gateway's other requests queue behind this payload, so the append fails rather than wait for a
        chain's cooldown (`LedgerKeeper.wait_recounted`).
        """
        try:
            ledger, schemas = partition.judged.ledger, partition.judged.schemas
            chains = chains_of(ledger, schemas, *checked[:2], checked.metrics.slots)
            damaged: dict[int, FileDamagedError] = {}
            try:
                await self._ledger_keeper.wait_recounted(partition, chains, waits_for_cooldown=False)
            except FileDamagedError:
                for chain in chains:  # the payload may have other callers' takes, which need no such file
                    try:
                        await self._ledger_keeper.wait_recounted(partition, [chain], waits_for_cooldown=False)
                    except FileDamagedError as error:
                        damaged[chain[0]] = error
            self._check_and_append(request, is_resolved=True, damaged=damaged)
        except Exception as error:
            self._respond_with_error(request, error)

    async def _write_missing_features(self, number: int) -> None:
        """Write the features that a partition lacks. Grants and takes can't be judged without their feature.

        Raises:
            UnavailableError: another replica's store runs a release that doesn't support a feature.
        """
        await self._features.catch_up()
        partition = self._led.leading(number)
        self._led.raise_rules(partition)
        self._records.refresh_schemas(partition)
        needed = [version_for(record) for record in self._features.all()]
        if partition.judged.rules.version < max(needed, default=V4_FEATURES):
            raise UnavailableError("a store in the cluster doesn't support features yet: finish the upgrade")


def _is_correction(request: AppendRequest) -> bool:
    return isinstance(request, OwnAppend) and request.is_correction
