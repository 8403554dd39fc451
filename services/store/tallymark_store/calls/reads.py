"""Serves reads of a partition at the consistency level that the caller requests.

leader   the leader responds while its lease is valid; the lease is checked after the result is computed
quorum   the leader responds after a majority confirms its epoch
stale    any undamaged replica responds, and reports its lag
"""

from __future__ import annotations

import asyncio

import msgspec

from tallymark_framing.shields import shield
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AlertsResult,
    Consistency,
    EventsResult,
    Message,
    RealtimeResult,
    RealtimeResults,
    StoreRealtime,
    StoreRealtimeEach,
    StoreTotals,
    TotalsResult,
)
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.loops import shared_task
from tallymark_store.calls.checks import check_still_leading
from tallymark_store.calls.partition_reads import PartitionReads, Read
from tallymark_store.calls.spilled_reads import check_spilled_cells
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import refuse_damaged
from tallymark_store.replication.effects import Role
from tallymark_store.wal import DamagedError
from tallymark_store.wal.errors import WouldWaitError


class ReadCalls:
    """Answers reads, whose results `reads` computes."""

    def __init__(self, store: Store, reads: PartitionReads, lease: LeaseKeeper) -> None:
        self._store = store
        self._reads = reads
        self._lease = lease
        # By partition and generation: the leadership confirmations that haven't written their log record yet.
        self._confirmations: dict[tuple[int, int], asyncio.Task[None]] = {}
        self._confirming: dict[int, asyncio.Lock] = {}  # by partition: one confirmation at a time

    @handles
    async def answer(self, call: Read) -> Message:
        """Answer a read. Raises TallymarkError."""
        self._store.committer.reads_in_progress += 1
        try:
            if call.consistency == Consistency.STALE:
                return await self._answer_stale(call)
            return await self._answer_as_leader(call)
        finally:
            self._store.committer.reads_in_progress -= 1

    def answer_now(self, call: StoreRealtime) -> RealtimeResult | None:
        """Answer a read of a running total synchronously, or return None if the caller must use `answer`.

        Raises:
            UnavailableError: this store doesn't lead the partition, or its lease has expired.
        """
        return self._running_totals([call])[0] if call.consistency == Consistency.LEADER else None

    @handles
    async def _answer_each(self, call: StoreRealtimeEach) -> RealtimeResults:
        return self.answer_each_now(call)

    def answer_each_now(self, call: StoreRealtimeEach) -> RealtimeResults:
        """Do as `answer_now` does for each account."""
        calls = [StoreRealtime(call.partition, call.metric_code, account) for account in call.account_ids]
        return RealtimeResults(self._running_totals(calls))

    def _running_totals(self, calls: list[StoreRealtime]) -> list[RealtimeResult | None]:
        """Return the results that are at hand. The calls are about one metric and one partition."""
        partition = self._store.serving(calls[0].partition)
        # The fold learns of a metric with the metric's first batch, so the fold must catch up first.
        is_folded = self._store.folding.catch_up(partition)
        if not self._reads.knows_metric(partition, calls[0].metric_code):
            return [None] * len(calls)
        now_ns = partition.judged.stamp(self._store.clock.now_ns())
        found = []
        for call in calls:  # a comprehension is one more function for a single total
            found.append(self._running_total(partition, call, now_ns, is_folded=is_folded))  # noqa: PERF401
        if not self._lease.is_valid:  # there was no `await`, so only the lease can have changed
            self._check_lease()
        return found

    def _running_total(
        self, partition: Partition, call: StoreRealtime, now_ns: int, *, is_folded: bool
    ) -> RealtimeResult | None:
        if not is_folded and not self._store.folding.can_read_while_paused(partition, call.account_id):
            return None
        billings = partition.judged.ledger.billings
        if billings.count and billings.rows_of(call.account_id):
            return None
        try:
            if partition.fold.state.spilled.files:
                check_spilled_cells(partition.fold, call, now_ns, self._store.check_pages)
            answer = self._reads.of(partition).realtime_from_cells(call, now_ns)
        except InvalidRequestError, DamagedError, WouldWaitError:
            return None  # `answer` meets the same error, and handles it
        if answer is None:
            return None  # raw events have to be read
        return answer if is_folded else msgspec.structs.replace(answer, as_of=partition.high_watermark)

    def _check_lease(self) -> None:
        if not self._lease.is_valid:
            raise UnavailableError("this store's lease has expired", code=ErrorCode.NOT_LEADER)

    # ------------------------------------------------------------ leader and quorum reads

    async def _answer_as_leader(self, call: Read) -> Message:
        store = self._store
        partition = store.serving(call.partition)
        generation = store.generation(call.partition)
        if call.consistency == Consistency.QUORUM:
            # A statement's read needs the record's time, which seals periods.
            is_for_statement = isinstance(call, StoreTotals) and call.by_part
            if is_for_statement or not store.committer.is_copied_later():
                await self.confirm_leadership(partition, generation)
            else:
                # Nobody else would confirm the record, and each scan of an idle sender would cost an upload.
                await store.wait_committed(partition, store.leading(call.partition).log_end, generation)
        await store.wait_applied(partition)
        try:
            try:
                answer = await self._reads.compute(partition, call)
            except InvalidRequestError as error:
                if error.code == ErrorCode.TOO_LARGE:
                    raise
                # The call may name a dimension value that was just declared at another node. Refresh the
                # catalog, and retry once.
                await self._store.catalog.catch_up()
                await store.wait_committed(partition, partition.log_end, generation)
                await store.wait_applied(partition)
                answer = await self._reads.compute(partition, call)
        except DamagedError as error:
            refuse_damaged(store, partition, error)
            raise
        # The result is valid only if this store was still the leader after computing it.
        check_still_leading(store, call.partition, generation)
        self._check_lease()
        return answer

    async def confirm_leadership(self, partition: Partition, generation: int) -> None:
        """Have a quorum confirm that this store is still the leader.

        Reads that arrive during a confirmation share the next confirmation.
        """
        key = (partition.partition, generation)
        confirmation = self._confirmations.get(key)
        if confirmation is None:
            confirmation = self._confirmations[key] = shared_task(
                self._commit_confirmation(partition, generation)
            )
        await shield(confirmation)

    async def _commit_confirmation(self, partition: Partition, generation: int) -> None:
        """Confirm the leadership by committing a record in the leader's epoch."""
        number = partition.partition
        async with self._confirming.setdefault(number, asyncio.Lock()):
            del self._confirmations[number, generation]  # reads that arrive from now on need a later record
            self._store.leading(number)
            self._store.control_records.start_epoch(partition, partition.epoch)
            await self._store.wait_committed(partition, partition.log_end, generation)

    # ------------------------------------------------------------ stale reads

    async def _answer_stale(self, call: Read) -> Message:
        store = self._store
        partition = store.partitions.get(call.partition)
        replica = store.replicas.get(call.partition)
        if partition is None or replica is None:
            raise UnavailableError(
                f"this store has no replica of partition {call.partition}", code=ErrorCode.NOT_LEADER
            )
        if partition.error is None and replica.role is not Role.DAMAGED:
            store.folding.catch_up(partition)  # include all records that are known to be committed
        if partition.error is not None or replica.role is Role.DAMAGED:
            raise UnavailableError(f"this replica of partition {call.partition} is damaged")
        silence_ms = 0 if replica.role is Role.LEADER else self._silence_ms(call.partition)
        known = partition.high_watermark
        try:
            answer = await self._reads.compute(partition, call)
        except DamagedError as error:
            refuse_damaged(store, partition, error)
            raise
        store.folding.check_not_discarded(partition)
        assert isinstance(answer, TotalsResult | RealtimeResult | EventsResult | AlertsResult)
        if partition.error is not None:
            raise UnavailableError(f"this replica of partition {call.partition} is damaged")
        return msgspec.structs.replace(answer, lag=max(known - answer.as_of, 0), silence_ms=silence_ms)

    def _silence_ms(self, number: int) -> int:
        """Return the milliseconds since this replica last heard from a leader, or -1 if it never has."""
        heard_ns = self._store.replicating.heard_ns.get(number)
        return -1 if heard_ns is None else (self._store.clock.monotonic_ns() - heard_ns) // 1_000_000
