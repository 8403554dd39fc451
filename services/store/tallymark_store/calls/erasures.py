"""Handles erasures at a store.

A leader writes the erasures that are registered at the coordinator to its log, and later the times of those
that are finished. Every store reports which of its files still have an erased account's data.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from functools import partial
from itertools import product
from typing import Final

import numpy as np

from tallymark_framing.shields import shield
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AccountInfo,
    AccountsResult,
    ErasureTimes,
    LeftResult,
    StoreErasable,
    StoreErase,
    StoreFiledErasures,
    StoreFileErasures,
    StoreLeft,
)
from tallymark_protocol.values.account_names import encode_name, plain_number
from tallymark_runtime.catalogs.erasures import ErasureRecord, accounts_of, advance, in_batches
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.loops import shared_task
from tallymark_store.calls.checks import check_still_leading, require_rules
from tallymark_store.checkpoints.erasure_purge import Purger
from tallymark_store.corrections.leadership import check_generation
from tallymark_store.engine.store import Store
from tallymark_store.erasure_requests import ErasureRequests
from tallymark_store.fold.erased_values import check_files_for_erasure
from tallymark_store.fold.rules import V10_ERASURES, V15_FILED_ERASURES
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.account_names import NamesChange
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError

_log = logging.getLogger(__name__)

POLL_S: Final = 0.5  # the pause between checks for erasures that a partition's log lacks
_ATTEMPT_S: Final = 4 * POLL_S  # for one log record of such erasures


class ErasureCalls:
    """Handles calls about erasures, and logs erasures that are missing after a gateway's crash or a restore.

    Args:
        store: hosts the partitions.
        requests: the erasures that are registered at the coordinator.
        purger: reports which files still have an account's data.
        lease: the store's lease.
    """

    def __init__(self, store: Store, requests: ErasureRequests, purger: Purger, lease: LeaseKeeper) -> None:
        self._lease = lease
        self._store = store
        self._requests = requests
        self._purger = purger
        self._partition_count = requests.partition_count
        # By partition: the accounts that wait for its last erasure to be folded, and then share a log record.
        self._waiting = defaultdict[int, set[int]](set)
        self._scans: dict[int, asyncio.Task[None]] = {}  # by partition: the check of its cell files
        self._damage: dict[int, FileDamagedError] = {}  # what its last check has found

    async def _record_of(self, account: int) -> ErasureRecord:
        catalog = self._requests.catalog
        record = catalog.record_of(account) or await catalog.fetch(account)
        if record is None:
            raise UnavailableError(f"this store has no record of an erasure of account {account}")
        return record

    @handles
    async def _left(self, call: StoreLeft) -> LeftResult:
        record = await self._record_of(call.account_id)
        number, accounts = self._requests.partition_of(record), [call.account_id, *call.others]
        return LeftResult(await self._purger.left_of(number, accounts, record.item.create_revision))

    @handles
    async def _erase(self, call: StoreErase) -> LeftResult:
        record = await self._record_of(call.account_id)
        number = self._requests.partition_of(record)
        await self._erase_accounts(number, [call.account_id])
        if len(record.accounts) == 1:
            await advance(self._requests.catalog.coordinator, [record], is_logged=True)
        return LeftResult([])

    @handles
    async def _file(self, call: StoreFileErasures) -> LeftResult:
        store, times = self._store, call.times
        if not len(times.account_ids) == len(times.requested_ns) == len(times.finished_ns):
            raise InvalidRequestError("each erasure needs its two times")
        partition, generation = store.leading(call.partition), store.generation(call.partition)
        problem = "filing erasures requires all stores in the cluster to run a release that supports it"
        require_rules(store, partition, V15_FILED_ERASURES, problem)
        if missing := _not_erased(partition, times.account_ids):
            raise UnavailableError(f"partition {call.partition} has yet to erase account {missing[0]}")
        store.control_records.append_names(partition, NamesChange(filed=times))
        await store.wait_committed(partition, partition.log_end, generation)
        return LeftResult([])

    @handles
    async def _filed(self, call: StoreFiledErasures) -> ErasureTimes:
        partition = self._store.serving(call.partition)
        generation = self._store.generation(call.partition)
        await self._store.wait_applied(partition)
        check_still_leading(self._store, call.partition, generation, is_valid=self._lease.is_valid)
        limit = min(call.limit, limits.ERASURES_PAGE_MAX)
        return partition.fold.erased.filed(limit, call.after, call.account_ids)

    @handles
    async def _find_erasable_account(self, call: StoreErasable) -> AccountsResult:
        partition = self._partition_for_erasure(call.partition)
        generation = self._store.generation(call.partition)
        judged, account = partition.judged, plain_number(call.account)
        if account is None:
            account, _ = judged.names.find(encode_name(call.account), self._partition_count)
            is_known = judged.names.ever_had_name(account) or judged.names.name_of(account)
            if not is_known and judged.erased.offset_of(account) < 0:
                return AccountsResult([])
        await self._store.wait_committed(partition, judged.names.end, generation)
        return AccountsResult([AccountInfo(account, "")])

    def _partition_for_erasure(self, number: int) -> Partition:
        """Return a partition that this store leads and whose rules version supports erasures.

        Raises UnavailableError otherwise, and the errors of `Store.leading`.
        """
        partition = self._store.leading(number)
        problem = (
            "erasing accounts requires all stores in the cluster to run a release that supports erasures"
        )
        require_rules(self._store, partition, V10_ERASURES, problem)
        return partition

    async def _erase_accounts(self, number: int, accounts: list[int]) -> None:
        """Commit the erasure of accounts unless the log has it."""
        store = self._store
        partition = self._partition_for_erasure(number)
        generation = store.generation(number)
        while new := _not_erased(partition, accounts):
            await self._wait_recounted(partition, new)
            self._waiting[number].update(new)
            try:
                if partition.applied < partition.judged.erased.end:
                    await self._wait_folded(partition, generation)
                if _not_erased(partition, new):  # otherwise another call has taken them along
                    await self._check_cell_files(partition)
                check_generation(store, partition, generation)
                if _not_erased(partition, new):
                    self._append_waiting(partition, new)
            finally:
                self._waiting[number].difference_update(new)
        await self._wait_folded(partition, generation)

    def _append_waiting(self, partition: Partition, own: list[int]) -> None:
        """Erase some accounts and as many waiting ones as fit a record, except those that need a recount."""
        ledger, waiting = partition.judged.ledger, self._waiting[partition.partition]
        ready = [
            account
            for account in _not_erased(partition, [*own, *sorted(waiting.difference(own))])
            if not any(ledger.is_stale(account, feature) for feature in ledger.versions.recount_starts)
        ]
        if some := ready[: limits.ERASURES_PAGE_MAX]:
            self._store.control_records.append_names(partition, NamesChange(forgotten=some, erased=some))

    async def _wait_folded(self, partition: Partition, generation: int) -> None:
        await self._store.wait_committed(partition, partition.judged.erased.end, generation)
        await self._store.wait_applied(partition)

    async def _erase_undamaged(self, number: int, accounts: list[int]) -> DamagedError | None:
        """Erase accounts. If a recount needs a damaged file, erase the others, and return the error."""
        try:
            await self._erase_accounts(number, accounts)
        except DamagedError as error:
            if len(accounts) > 1 and error is not self._damage.get(number):  # which concerns all accounts
                for half in (accounts[::2], accounts[1::2]):
                    await self._erase_undamaged(number, half)
            return error
        return None

    async def _log_undamaged(self, number: int, records: list[ErasureRecord]) -> None:
        """Commit the erasures of a batch of records, and note that at the coordinator.

        Raises DamagedError once the records are done that need no damaged file.
        """
        partition = self._partition_for_erasure(number)
        epoch, generation = partition.epoch, self._store.generation(number)
        if damage := await self._erase_undamaged(number, accounts_of(records)):
            missing = set(_not_erased(partition, accounts_of(records), is_folded=True))
            records = [record for record in records if missing.isdisjoint(record.accounts)]
        check_generation(self._store, partition, generation)
        await advance(self._requests.catalog.coordinator, records, is_logged=True)
        self._requests.note_logged(number, epoch, records)
        if damage:
            raise damage

    async def _check_cell_files(self, partition: Partition) -> None:
        """Raise FileDamagedError if applying an erasure would need a damaged file."""
        if not partition.fold.state.spilled.files and partition.fold.dimensions.file is None:
            return
        number = partition.partition
        # The scan may outlast a call, whose retry then waits for the same scan.
        if number not in self._scans:
            self._scans[number] = shared_task(self._scan_cell_files(partition))
        scan = self._scans[number]
        try:
            await shield(scan)
        finally:
            if scan.done() and self._scans.get(number) is scan:
                del self._scans[number]

    async def _scan_cell_files(self, partition: Partition) -> None:
        error = self._damage.get(partition.partition)
        if error is not None and error.file_name in partition.damaged_files:
            raise error.with_traceback(None)
        try:
            async with self._store.folding.lock_totals(partition) as run:
                await run(partial(check_files_for_erasure, partition.fold))
        except FileDamagedError as found:
            self._damage[partition.partition] = found
            self._store.report_damage(partition, found)
            raise

    async def _wait_recounted(self, partition: Partition, accounts: list[int]) -> None:
        """Finish the accounts' recounts, which may need the raw events that an erasure redacts."""
        chains = list(product(accounts, partition.judged.ledger.versions.recount_starts))
        await self._store.ledger_keeper.wait_recounted(partition, chains)

    async def log_due(self, attempt_s: float = _ATTEMPT_S) -> None:
        """Write the missing erasures to the logs of the partitions that this store leads.

        If a record fails, or takes more than `attempt_s`, the next call tries it again.
        """
        for number in range(self._partition_count if self._requests.has_erasure else 0):
            partition = self._store.partitions.get(number)
            if partition is None or not partition.epoch:
                self._requests.stop_leading(number)
                continue
            for records in in_batches(self._requests.due(number, partition.epoch)):
                try:
                    async with asyncio.timeout(attempt_s):
                        await self._log_undamaged(number, records)
                except (TallymarkError, TimeoutError) as error:
                    _log.info("partition %d: writing erasures is delayed: %r", number, error)

    async def run(self) -> None:
        """Call `log_due` periodically. Start this task when the store learns of its first erasure."""
        while True:
            await self.log_due()
            await asyncio.sleep(POLL_S)


def _not_erased(partition: Partition, accounts: list[int], *, is_folded: bool = False) -> list[int]:
    erased, numbers = (
        (partition.fold if is_folded else partition.judged).erased,
        np.array(accounts, np.uint64),
    )
    missing: list[int] = numbers[erased.offsets_of(numbers) < 0].tolist()
    return missing
