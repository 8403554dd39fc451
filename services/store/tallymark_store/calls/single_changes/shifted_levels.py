"""Restores levels after a backdated change: a late event, a void, a correction or a load."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, TallymarkError
from tallymark_protocol.messages import StoreTotals
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.loops import shared_task
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.engine.store import Store
from tallymark_store.fold.billing.stale_levels import LevelsRestored
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_ACCOUNTS_MAX: Final = 1_000  # per log record


class ShiftedLevels:
    """Restores the levels that the fold has found stale, in the partitions that a store leads.

    Args:
        store: hosts the partitions.
        reads: lists a load's accounts.
        restore: restores the levels of one metric and account from an instant on.
    """

    def __init__(
        self,
        store: Store,
        reads: PartitionReads,
        restore: Callable[[Partition, MetricRecord, int, int], Awaitable[None]],
    ) -> None:
        self._store = store
        self._reads = reads
        self._restore = restore
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by partition

    async def run(self) -> None:
        """Poll for stale levels and restore them, until the store stops."""
        while True:
            await asyncio.sleep(_POLL_S)
            for number, partition in sorted(self._store.partitions.items()):
                try:
                    if partition.epoch and partition.error is None:
                        await self.catch_up(partition)
                except TallymarkError as error:
                    _log.info("partition %d: restoring shifted levels is delayed: %s", number, error)

    async def catch_up(self, partition: Partition) -> None:
        """Restore all levels that are stale now. Continues if the caller is cancelled.

        Raises TallymarkError.
        """
        stale = partition.fold.bills.levels
        if stale.accounts or stale.loads:
            await shield(shared_task(self._restore_stale_levels(partition)))

    async def _restore_stale_levels(self, partition: Partition) -> None:
        async with self._locks[partition.partition]:
            stale, as_of = partition.fold.bills.levels, partition.applied
            loads, accounts = dict(stale.loads), iter(sorted(stale.accounts.items()))
            for load, (uid, _) in sorted(loads.items()):
                await self._restore_after_load(partition, uid, load)
                await self._append_restored(partition, LevelsRestored(as_of, [], [load]))
            while some := list(islice(accounts, _ACCOUNTS_MAX)):
                for account, (since_ns, _) in some:
                    for uid in stale.metrics:
                        await self._restore_account(partition, uid, account, since_ns)
                await self._append_restored(
                    partition, LevelsRestored(as_of, [account for account, _ in some], [])
                )

    async def _restore_after_load(self, partition: Partition, uid: int, load: int) -> None:
        """Restore the levels of a load's accounts, or of all accounts if the load was deleted."""
        record = self._current_metric(partition, load) or self._current_metric(partition, uid)
        after = -1
        while record is not None:
            call = StoreTotals(
                partition.partition,
                record.schema.code,
                None,
                [(0, TIME_END_NS)],
                top=_ACCOUNTS_MAX,
                after=after,
            )
            rows = await self._reads.list_accounts(partition, call)
            if not rows:
                return
            for row in rows:
                await self._restore_account(partition, uid, row.account_id, 0)
            after = rows[-1].account_id

    async def _restore_account(self, partition: Partition, uid: int, account: int, since_ns: int) -> None:
        record = self._current_metric(partition, uid)
        try:
            if record is not None:
                await self._restore(partition, record, account, since_ns)
        except (InvalidRequestError, NotFoundError) as error:  # erased, sealed, or without raw events
            _log.warning("the levels of account %d can't be restored: %s", account, error.message)

    def _current_metric(self, partition: Partition, uid: int) -> MetricRecord | None:
        slot = partition.fold.schemas.slot_of_uid(uid)
        record = (
            None if slot < 0 else self._store.catalog.get(partition.fold.schemas.record(slot).schema.code)
        )
        return record if record is not None and record.uid == uid else None

    async def _append_restored(self, partition: Partition, change: LevelsRestored) -> None:
        store, generation = self._store, self._store.generation(partition.partition)
        store.control_records.append_correction(store.leading(partition.partition), change)
        await store.wait_committed(partition, partition.log_end, generation)
        await store.wait_applied(partition)
