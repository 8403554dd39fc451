"""Handles erasures at a store.

A leader writes the erasures that are registered at the coordinator to its log. Every store reports which of
its files still have an erased account's data.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AccountInfo,
    AccountsResult,
    LeftResult,
    StoreErasable,
    StoreErase,
    StoreErasureCall,
    StoreLeft,
)
from tallymark_protocol.values.account_names import encode_name, plain_number
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.catalogs.erasures import ErasureCatalog, advance
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.loops import shared_task
from tallymark_store.calls.checks import require_rules
from tallymark_store.checkpoints.erasure_purge import Purger
from tallymark_store.corrections.leadership import check_generation
from tallymark_store.engine.store import Store
from tallymark_store.fold.erased_values import check_files_for_erasure
from tallymark_store.fold.rules import V10_ERASURES
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.account_names import NamesChange
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError

_log = logging.getLogger(__name__)

POLL_S: Final = 0.5  # the pause between checks for erasures that a partition's log lacks
_ERASED_MAX: Final = 10_000  # accounts per log record


class ErasureCalls:
    """Handles calls about erasures, and logs erasures that are missing after a gateway's crash or a restore.

    Args:
        store: hosts the partitions.
        catalog: the erasures that are registered at the coordinator.
        requested: the accounts of these erasures, by partition.
        purger: reports which files still have an account's data.
        partition_count: the cluster's number of partitions.
    """

    def __init__(
        self,
        store: Store,
        catalog: ErasureCatalog,
        requested: dict[int, list[int]],
        purger: Purger,
        *,
        partition_count: int,
    ) -> None:
        self._store = store
        self._catalog = catalog
        self._requested = requested
        self._purger = purger
        self._partition_count = partition_count
        # By partition: the epoch in which this store leads it, and how many of the requested erasures are
        # known to be committed in that epoch.
        self._logged: dict[int, tuple[int, int]] = {}
        self._scans: dict[int, asyncio.Task[None]] = {}  # by partition: the check of its cell files
        self._damage: dict[int, FileDamagedError] = {}  # what its last check has found

    @handles
    async def answer(self, call: StoreErasureCall) -> AccountsResult | LeftResult:
        """Answer a call. Raises TallymarkError."""
        if isinstance(call, StoreErasable):
            return await self._find_erasable_account(call)
        account, number = call.account_id, partition_of(call.account_id, self._partition_count)
        if account not in self._catalog.found:
            await self._catalog.renew()
        if account not in self._catalog.found:
            raise UnavailableError(f"this store has no record of an erasure of account {account}")
        match call:
            case StoreErase():
                await self._erase_accounts(number, [account])
                return LeftResult([])
            case StoreLeft():
                return LeftResult(await self._purger.left_of(number, account))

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
        """Commit the erasure of accounts unless the log has it, and record that at the coordinator."""
        store = self._store
        partition = self._partition_for_erasure(number)
        generation = store.generation(number)
        if _not_erased(partition, accounts):
            await self._check_cell_files(partition)
        await self._wait_recounted(partition, _not_erased(partition, accounts))
        check_generation(store, partition, generation)
        new = _not_erased(partition, accounts)
        for first in range(0, len(new), _ERASED_MAX):
            some = new[first : first + _ERASED_MAX]
            store.control_records.append_names(partition, NamesChange(forgotten=some, erased=some))
        await store.wait_committed(partition, partition.judged.erased.end, generation)
        await store.wait_applied(partition)
        for account in accounts:
            if not self._catalog.found[account].is_logged:
                await advance(self._catalog.coordinator, account, is_logged=True)

    async def _erase_undamaged(self, number: int, accounts: list[int]) -> None:
        """Erase accounts. If a recount needs a damaged file, erase the others, and raise DamagedError."""
        try:
            await self._erase_accounts(number, accounts)
        except DamagedError:
            for account in accounts:
                with suppress(DamagedError):
                    await self._erase_accounts(number, [account])
            raise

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

    async def log_due(self) -> None:
        """Write the missing erasures to the logs of the partitions that this store leads.

        If a partition fails, the next call tries it again.
        """
        for number, accounts in sorted(self._requested.items()):
            partition = self._store.partitions.get(number)
            if partition is None or not partition.epoch:
                continue
            epoch, count = partition.epoch, len(accounts)
            known_epoch, done = self._logged.get(number, (0, 0))
            due = accounts[done if known_epoch == epoch else 0 : count]
            try:
                if due:
                    async with asyncio.timeout(4 * POLL_S):
                        await self._erase_undamaged(number, due)
                self._logged[number] = epoch, count
            except (TallymarkError, TimeoutError) as error:
                _log.info("partition %d: writing erasures is delayed: %r", number, error)

    async def run(self) -> None:
        """Call `log_due` periodically. Start this task when the store learns of its first erasure."""
        while True:
            await self.log_due()
            await asyncio.sleep(POLL_S)


def _not_erased(partition: Partition, accounts: list[int]) -> list[int]:
    return [account for account in accounts if partition.judged.erased.offset_of(account) < 0]
