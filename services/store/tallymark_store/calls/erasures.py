"""Handles erasures at a store: a leader logs the erasures registered at the coordinator, and every store reports what remains to erase."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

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
from tallymark_store.checkpoints.erasure_purge import Purger
from tallymark_store.engine.store import Store
from tallymark_store.fold.rules import V10_ERASURES
from tallymark_store.partition.account_names import NamesChange
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

POLL_S: Final = 0.5  # between two looks for erasures that a partition's log lacks
_ERASED_MAX: Final = 10_000  # accounts in one record


class ErasureCalls:
    """Handles calls about erasures, and logs erasures whose gateway died or that must be reapplied after a restore.

    Args:
        store: whose partitions.
        catalog: the erasures that the coordinator has.
        requested: their accounts by partition.
        purger: says what is left in files.
        partition_count: of the cluster.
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
        # By partition: the epoch of a leadership here, and how many of the requested erasures it has seen
        # committed.
        self._logged: dict[int, tuple[int, int]] = {}

    @handles
    async def answer(self, call: StoreErasureCall) -> AccountsResult | LeftResult:
        """Answer a call. Raises TallymarkError."""
        if isinstance(call, StoreErasable):
            return await self._erasable(call)
        account, number = call.account_id, partition_of(call.account_id, self._partition_count)
        if account not in self._catalog.found:
            await self._catalog.renew()
        if account not in self._catalog.found:
            raise UnavailableError(f"this store has no record of an erasure of account {account}")
        match call:
            case StoreErase():
                await self._erase(number, [account])
                return LeftResult([])
            case StoreLeft():
                return LeftResult(await self._purger.left_of(number, account))

    async def _erasable(self, call: StoreErasable) -> AccountsResult:
        partition = self._leading(call.partition)
        generation = self._store.generation(call.partition)
        judged, account = partition.judged, plain_number(call.account)
        if account is None:
            account, _ = judged.names.find(encode_name(call.account), self._partition_count)
            if not judged.names.ever_had(account) and judged.erased.offset_of(account) < 0:
                return AccountsResult([])
        await self._store.wait_committed(partition, judged.names.end, generation)
        return AccountsResult([AccountInfo(account, "")])

    def _leading(self, number: int) -> Partition:
        """Return a partition that is led here, and whose log may have erasures.

        Raises as `Store.leading`.
        """
        partition = self._store.leading(number)
        if partition.judged.rules.version < V10_ERASURES:
            self._store.raise_rules(partition)
        if partition.judged.rules.version < V10_ERASURES:
            raise UnavailableError(
                "erasing accounts requires all stores in the cluster to run a release that supports "
                "erasures: finish the upgrade"
            )
        return partition

    async def _erase(self, number: int, accounts: list[int]) -> None:
        """Commit the erasure of accounts, unless the log has it, and note that at the coordinator."""
        store = self._store
        partition = self._leading(number)
        generation = store.generation(number)
        new = [account for account in accounts if partition.judged.erased.offset_of(account) < 0]
        for first in range(0, len(new), _ERASED_MAX):
            some = new[first : first + _ERASED_MAX]
            store.control_records.append_names(partition, NamesChange(forgotten=some, erased=some))
        await store.wait_committed(partition, partition.judged.erased.end, generation)
        await store.wait_applied(partition)
        for account in accounts:
            if not self._catalog.found[account].is_logged:
                await advance(self._catalog.coordinator, account, is_logged=True)

    async def log_due(self) -> None:
        """Log the erasures that the partitions lack which are led here.

        A partition that fails waits for the next call.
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
                        await self._erase(number, due)
                self._logged[number] = epoch, count
            except (TallymarkError, TimeoutError) as error:
                _log.info("partition %d: writing erasures is delayed: %r", number, error)

    async def run(self) -> None:
        """Log erasures for ever. Begin to run it with the store's first erasure."""
        while True:
            await self.log_due()
            await asyncio.sleep(POLL_S)
