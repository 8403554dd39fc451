"""Computes the results of reads from this store's cells, log and archive of a partition.

A long read runs in steps and yields to the event loop between them. Steps that read files run in a thread.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final

import msgspec
import numpy as np

from tallymark_framing.turns import Turns
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    AlertsResult,
    Consistency,
    EventsResult,
    Message,
    RealtimeResult,
    Row,
    StoreAlerts,
    StoreEvents,
    StoreRealtime,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.periods.account_months import base_of, is_monthly
from tallymark_protocol.periods.boundaries import current_period, period_of
from tallymark_store.archive.switch import Archiving
from tallymark_store.calls.comparisons import compared_result
from tallymark_store.calls.events_by_id import check_event_ids, narrow_by_ids
from tallymark_store.calls.individual_accounts import merge_account_rows
from tallymark_store.calls.spilled_reads import alerts_loader, check_spilled_cells
from tallymark_store.corrections.unsealed_totals import unsealed_result
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.engine.store import Store
from tallymark_store.fold import Fold
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.metrics.parts import loads_checksum
from tallymark_store.fold.reads.active_accounts import Accounts, active_accounts
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.named_records import response_with_names
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.all_accounts import NO_DAYS, AllAccountsRead, IntArray
from tallymark_store.queries.reads import Reads, plan_and_read_cells
from tallymark_store.queries.scan.archived_rows import Archived, ArchiveDamagedError, FileNotLocalError
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.queries.stepped_reads import SteppedRead, empty_stats
from tallymark_store.wal.errors import WouldWaitError

Read = StoreTotals | StoreRealtime | StoreEvents | StoreAlerts
_DAMAGED_MAX: Final = 3  # damaged archive files that one read may work around
_LOOP_EVENTS: Final = 20_000  # events in a step on the event loop; a thread's steps are longer
_LONG_ROWS: Final = 2_000  # a result with more rows is built in a thread
STALE_FOLD_S: Final = 0.2  # the fold's time to catch up between stale all-accounts reads, which pause it


class PartitionReads:
    """Computes the results of reads, whether this store leads or follows the partition.

    `archiving` provides the archives, if archiving is enabled. `aside` builds large results in a dedicated
    thread.
    """

    def __init__(self, store: Store, archiving: Archiving, *, aside: Offload) -> None:
        self._store = store
        self._archiving = archiving
        self.offload = store.offload  # runs the steps that read files, in a thread
        self._aside = aside
        self._reads: dict[int, tuple[Fold, Reads]] = {}  # by partition, with the fold that they read

    def of(self, partition: Partition) -> Reads:
        """Return the query planner for a partition's current fold."""
        found = self._reads.get(partition.partition)
        if found is None or found[0] is not partition.fold:  # the fold was replaced
            number = partition.partition
            source = WalSource(self._store.wal, number)
            reads = Reads(
                partition.fold,
                source,
                archive=lambda: self._archive_view(number),
                on_damage=partial(self._store.report_damage, partition),
            )
            found = self._reads[partition.partition] = (partition.fold, reads)
        return found[1]

    def _archive_view(self, number: int) -> Archived | None:
        return None if self._archiving.archiver is None else self._archiving.archiver.archives.view(number)

    def now_ns(self, partition: Partition) -> int:
        """Return the log's current time, which is the time that an event without a time would get.

        It may be ahead of this store's clock, and therefore in a later billing period.
        """
        return partition.judged.stamp(self._store.clock.now_ns())

    def knows_metric(self, partition: Partition, code: str) -> bool:
        """Return whether the fold knows the current metric with this code, not just a deleted predecessor."""
        slot = partition.fold.schemas.slot_of(code)
        if slot < 0:
            return False
        current = self._store.catalog.get(code)
        # Uids increase. The log's metric may be newer than this node's catalog, if another leader wrote it.
        return current is None or current.uid <= partition.fold.schemas.record(slot).uid

    async def compute(self, partition: Partition, call: Read) -> Message:
        """Compute the result of a read, including the names of its accounts.

        Raises:
            NotFoundError: there is no such metric.
            InvalidRequestError: the read is invalid for this metric.
            DamagedError: data that the read needs is damaged.
            UnavailableError: the replica was discarded, or an archive file can't be fetched from remote
                storage.
        """
        found = await self._compute_result(partition, call)
        if isinstance(call, StoreTotals):
            if call.unsealed and isinstance(found, TotalsResult):
                found = await unsealed_result(self, self.offload, partition, call, found)
            if call.by_part:
                found = self._with_log_time(partition, call, found)
            if call.metric_code == AUDIT_CODE and call.account_id is not None:
                first = partition.judged.ledger.first_grant_offset(call.account_id)
                found = msgspec.structs.replace(found, grants_from=first)
            if call.with_name and call.account_id is not None:
                found = msgspec.structs.replace(
                    found, account=partition.judged.names.name_of(call.account_id) or ""
                )
        return response_with_names(partition.judged, found)

    async def _compute_result(self, partition: Partition, call: Read) -> Message:
        if isinstance(call, StoreTotals) and call.compared is not None:
            return await compared_result(
                partition, call, call.compared, partial(self._compute_result, partition)
            )
        if (wait := self._spilled_data_loader(partition, call)) is not None:
            await self.offload(wait)
            self._store.folding.check_not_discarded(partition)
        if partition.judged.ledger.billings.count and isinstance(call, StoreTotals | StoreRealtime):
            own = await self._answer_by_billing_month(partition, call)
            if own is not None:
                return own
        if isinstance(call, StoreEvents) and call.latest:  # includes the events of unknown metrics
            check_event_ids(call.event_ids)
            latest = await self._run_in_steps(partition, self.of(partition).plan_latest_events(call))
            if call.account_id is not None:  # a key that is bound to accounts learns nothing of the others
                return latest
            seen = partition.warnings.latest(self.now_ns(partition), call.metric_code)
            return msgspec.structs.replace(latest, seen=tuple(seen))
        if call.metric_code is not None and not self.knows_metric(partition, call.metric_code):
            nothing = await self._empty_result(partition, call, call.metric_code)
            if not (isinstance(call, StoreEvents) and call.refused):
                return nothing  # otherwise go on: events may have been rejected before the metric existed
        reads = self.of(partition)
        match call:
            case StoreRealtime():
                now_ns = self.now_ns(partition)
                answer = reads.realtime_from_cells(call, now_ns)
                if answer is not None:
                    return answer
                return await self.run(partition, lambda: reads.plan_realtime(call, now_ns))
            case StoreTotals() if call.account_id is None:
                return await self._all_accounts_totals(partition, reads, call)
            case StoreTotals():
                return await self.run(partition, lambda: reads.plan_totals(call, self.now_ns(partition)))
            case StoreEvents() if call.refused:
                since_ns = partition.index.start_append_ns
                return await self._run_in_steps(partition, reads.plan_verdict_counts(call, since_ns))
            case StoreEvents():
                return await self.run(partition, lambda: reads.plan_events(narrow_by_ids(partition, call)))
            case StoreAlerts():
                as_of = partition.applied
                return msgspec.structs.replace(reads.alerts(call), as_of=as_of)

    def _spilled_data_loader(self, partition: Partition, call: Read) -> Callable[[], None] | None:
        """Return a blocking function that loads a read's spilled data, or None if nothing needs loading."""
        if isinstance(call, StoreAlerts):
            return alerts_loader(partition.fold, call)
        if partition.fold.state.spilled.files and isinstance(call, StoreTotals | StoreRealtime):
            try:
                check_spilled_cells(partition.fold, call, self.now_ns(partition), self._store.check_pages)
            except WouldWaitError as error:
                return error.wait
        return None

    async def _answer_by_billing_month(
        self, partition: Partition, call: StoreTotals | StoreRealtime
    ) -> Message | None:
        """Answer a query for a billing period by the account's billing month.

        Returns None if the metric's own period applies.
        """
        spec = call.named if isinstance(call, StoreTotals) else current_period()
        if (
            spec is None
            or call.account_id is None
            or (isinstance(call, StoreRealtime) and call.at_ns is not None)
        ):
            return None
        months = partition.fold.billings.months_of(call.account_id)
        if not months.billings:
            return None
        record = self._store.catalog.get(call.metric_code) or await self._store.catalog.fetch(
            call.metric_code
        )
        base = None if record is None else base_of(record.schema, record.zone)
        if record is None or base is None:
            return None
        (month,) = months.named(spec, self.now_ns(partition), record.zone, base)
        if isinstance(call, StoreTotals):
            billing = months.billing_at(month.start_ns)
            own = month.start_ns, month.end_ns, "" if billing is None else billing.zone.name
            return TotalsResult([], partition.applied, call.partition, record.uid, own_period=own)
        bounds = month.start_ns, month.end_ns
        found = await self._compute_result(
            partition, StoreTotals(call.partition, call.metric_code, call.account_id, [bounds])
        )
        assert isinstance(found, TotalsResult)
        return RealtimeResult(
            found.rows[0].stats,
            *bounds,
            found.as_of,
            call.partition,
            metric_uid=found.metric_uid,
            loads=found.loads,
        )

    def _with_log_time(self, partition: Partition, call: StoreTotals, answer: Message) -> Message:
        """Add the log's time at the result's offset. Periods that were sealed by then can't change."""
        assert isinstance(answer, TotalsResult)
        self._store.folding.check_not_discarded(partition)
        index = partition.index
        log_ns = partition.judged.rules.sealing_ns(index.append_ns_before(max(answer.as_of, index.log_start)))
        record, sealed_ns = self._store.catalog.get(call.metric_code), 0
        months = partition.fold.billings.months_of(call.account_id or 0)
        if record is not None and months.billings and call.buckets[-1][1] > 0:
            sealed_ns = months.sealed_after(record.schema, record.zone, call.buckets[-1][1])
        return msgspec.structs.replace(answer, log_ns=log_ns, sealed_ns=sealed_ns)

    async def _all_accounts_totals(self, partition: Partition, reads: Reads, call: StoreTotals) -> Message:
        fold_s = STALE_FOLD_S if call.consistency == Consistency.STALE else None
        counted = 0

        def begin(lacking: IntArray) -> AllAccountsRead[TotalsResult]:
            # Compute the checksum of the loads now: the result includes the loads as of its planning.
            nonlocal counted
            schemas = partition.fold.schemas
            slot = schemas.slot_of(call.metric_code)
            # A move changes the checksum too: a list that continued across a move would repeat accounts.
            moves = len(partition.fold.rules.predecessors)
            counted = loads_checksum(schemas.record(slot).parts) + moves if slot >= 0 else 0
            return reads.begin_all_accounts(common, lacking, self.now_ns(partition))

        schemas = partition.fold.schemas
        individual: list[int] = []  # accounts with a billing day, whose amounts reset at other times
        schema = schemas.record(schemas.slot_of(call.metric_code)).schema
        if schema.ends_with_period and is_monthly(schema):
            individual = sorted(set(partition.fold.billings.rows["account"].tolist()) - set(call.without))
        common = msgspec.structs.replace(call, without=[*call.without, *individual])
        found = await self.run_on_all_accounts(partition, begin, fold_s)
        if individual:
            rows = await merge_account_rows(
                call, schema.aggregation, found.rows, individual, partial(self._account_rows, partition, call)
            )
            found = msgspec.structs.replace(found, rows=rows)
        return msgspec.structs.replace(found, counting=counted)

    async def list_accounts(self, partition: Partition, call: StoreTotals) -> list[Row]:
        """Return the rows of an all-accounts list, ignoring the accounts' billing days."""
        reads, now_ns = self.of(partition), self.now_ns(partition)
        found = await self.run_on_all_accounts(
            partition, lambda lacking: reads.begin_all_accounts(call, lacking, now_ns), None
        )
        return found.rows

    async def active_accounts(
        self,
        partition: Partition,
        slots: Collection[int],
        start_ns: int,
        end_ns: int,
        after: int = -1,
        count: int | None = None,
    ) -> Accounts:
        """Return the lowest `count` accounts above `after` that may have an event or a level in a range."""
        if not slots:
            return np.zeros(0, np.uint64)
        async with self._store.folding.lock_totals(partition, fold_s=None) as run:
            return await run(partial(active_accounts, partition.fold, slots, start_ns, end_ns, after, count))

    async def _account_rows(self, partition: Partition, call: StoreTotals, account: int) -> list[Row]:
        """Return one account's non-empty rows for an all-accounts query."""
        own = msgspec.structs.replace(call, account_id=account, top=0, after=None, without=[])
        found = await self.run(partition, lambda: self.of(partition).plan_totals(own, self.now_ns(partition)))
        return [row for row in found.rows if row.stats.has_usage]

    async def run_on_all_accounts[Answer](
        self, partition: Partition, begin: Callable[[IntArray], AllAccountsRead[Answer]], fold_s: float | None
    ) -> Answer:
        """Run a read of all accounts.

        A thread scans the cells while the fold is paused. `fold_s` is passed to `Folding.lock_totals`.
        """
        async with self._store.folding.lock_totals(partition, fold_s=fold_s) as run:
            read = await self._read_all_cells(partition, begin, run, NO_DAYS)
        return await self.run(partition, lambda: plan_and_read_cells(begin), read)

    async def _read_all_cells[Answer](
        self,
        partition: Partition,
        begin: Callable[[IntArray], AllAccountsRead[Answer]],
        run: Callable[[Callable[[], IntArray]], Awaitable[IntArray]],
        lacking: IntArray,
    ) -> AllAccountsRead[Answer]:
        """Plan a read and scan its cells, again and again until no further day's cells are incomplete."""
        while True:
            # The fold is paused, so the plan and the scan see the same offset.
            read = begin(lacking)
            try:
                more = await run(read.read_cells)
            except FileDamagedError as damage:
                if not read.is_backward:
                    raise
                self._store.report_damage(partition, damage)
                forward = sorted_distinct(lacking, [LEVEL_START])  # the file may be of a later month
                try:
                    return await self._read_all_cells(partition, begin, run, forward)
                except InvalidRequestError:  # earlier raw events are deleted, so the read does need the file
                    raise damage from None
            if not len(more):
                return read
            lacking = sorted_distinct(lacking, more)

    async def run[Answer](
        self,
        partition: Partition,
        plan: Callable[[], SteppedRead[Answer]],
        first: SteppedRead[Answer] | None = None,
    ) -> Answer:
        """Plan a read and run it. If an archive file is damaged, retry with another copy of its events."""
        read = plan() if first is None else first
        for _ in range(_DAMAGED_MAX):
            try:
                return await self._run_in_steps(partition, read)
            except ArchiveDamagedError as error:
                self._store.folding.check_not_discarded(partition)
                assert self._archiving.archiver is not None, "the archive is the archiver's"
                if not self._archiving.archiver.files.work_around(error):
                    raise
            read = plan()  # reads from the log, a newer archive or remote storage
        return await self._run_in_steps(partition, read)

    async def _run_in_steps[Answer](self, partition: Partition, read: SteppedRead[Answer]) -> Answer:
        while not await self._run_step(partition, read):
            await Turns().step()
            self._store.folding.check_not_discarded(partition)
        if read.size > _LONG_ROWS:
            found: Answer = await self._aside(read.result)
            return found
        return read.result()

    async def _run_step(self, partition: Partition, read: SteppedRead[object]) -> bool:
        """Do one step; return whether it was the last one."""
        if not read.reads_files:
            if read.size > _LONG_ROWS:
                is_last: bool = await self._aside(read.step)
                return is_last
            return read.step(_LOOP_EVENTS)
        try:
            is_done: bool = await self.offload(read.step)
        except FileNotLocalError as error:
            # The step made no progress. Fetch the file without blocking a thread, and repeat the step.
            assert self._archiving.archiver is not None, "the file is of an archive"
            async with self._archiving.archiver.files.local_copy(partition.partition, error.file):
                self._store.folding.check_not_discarded(partition)
                is_done = await self.offload(read.step)
        return is_done

    async def _empty_result(self, partition: Partition, call: Read, code: str) -> Message:
        """Return the empty result of a partition that has no event of a metric.

        A metric enters the log with its first batch of events. Reads write nothing, so they work on a full
        disk.

        Raises:
            NotFoundError: there is no such metric.
        """
        # Read the offsets first: the fold may advance while the coordinator is asked.
        as_of, alert_end = partition.applied, partition.fold.alerts.end
        record = await self._store.catalog.fetch(code)
        if record is None:
            raise NotFoundError(f"there is no metric {code!r}", code=ErrorCode.UNKNOWN_METRIC)
        schema = record.schema
        empty = empty_stats(schema.aggregation)
        match call:
            case StoreTotals():
                single = call.account_id is not None and len(call.buckets) == 1 and not call.group_by
                rows = [Row(empty)] if single else []
                return TotalsResult(rows, as_of, call.partition, record.uid)
            case StoreRealtime():
                at_ns = self._store.clock.now_ns() if call.at_ns is None else call.at_ns
                period = period_of(at_ns, schema.period_type, schema.billing_cycle_day, record.zone)
                return RealtimeResult(
                    empty, period.start_ns, period.end_ns, as_of, call.partition, metric_uid=record.uid
                )
            case StoreEvents():
                return EventsResult([], None, as_of)
            case StoreAlerts():
                position = max(alert_end, call.from_position)
                return AlertsResult([], position, more=False, as_of=as_of, end=alert_end)
