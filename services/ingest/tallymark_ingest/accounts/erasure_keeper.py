"""Finishes erasures in batches, and files the finished ones, which then leave the coordinator (ADR 79).

Every gateway does this work, and each step may be repeated. Nothing happens while a node runs a release that
looks for erasures only in the coordinator.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Awaitable, Iterable
from typing import Final

from tallymark_ingest.accounts.erasure_list import KeptErasureList
from tallymark_ingest.accounts.erasure_progress import ErasureProgress
from tallymark_ingest.accounts.names import Ask
from tallymark_ingest.cluster.node_releases import ALL_ROLES, OlderReleaseError, check_nodes
from tallymark_ingest.config import ServerConfig
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import ErasureTimes, LeftResult, StoreFileErasures
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.catalogs.erasures import (
    FILED,
    PACKED,
    ErasureCatalog,
    ErasureRecord,
    accounts_of,
    in_batches,
    in_transactions,
)
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.coordinator import Coordinator, Delete, Put, absent, unchanged
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

PAUSE_S: Final = 1.0  # between two rounds
PAUSE_MAX_S: Final = 10.0  # the pause doubles up to this while no record changes
WAITING_MAX: Final = 1_000  # erasures that wait for a full backup; more ask for one
_FILED_AT_ONCE: Final = 100  # at least, unless fewer are kept: stores and alerts instances heed each filing


class ErasureKeeper:
    """One gateway's background work on erasures. `start` it, `close` it.

    Args:
        config: the gateway's settings.
        coordinator: has the records.
        ask_leader: asks a partition's leader once, also where no call is running.
        progress: finishes erasures.
        backup: the continuous backup, whose bucket must have an erasure in its keys or in its full backup.

    Attributes:
        erased: says which accounts are erased.
        listed: the list of the setting `erasure_list`.
    """

    def __init__(
        self,
        config: ServerConfig,
        coordinator: Coordinator,
        ask_leader: Ask,
        progress: ErasureProgress,
        backup: BackupPort,
    ) -> None:
        self._changed = asyncio.Event()
        self._catalog = ErasureCatalog(coordinator, lambda _: self._changed.set())
        self.erased = ErasedAccounts(self._catalog, config.partition_count, ask_leader)
        self.listed = KeptErasureList(config.erasure_list, self.erased, coordinator)
        self._config = config
        self._coordinator = coordinator
        self._ask_leader = ask_leader
        self._progress = progress
        self._backup = backup
        # By partition: the revision up to which its records are being finished. Stores lag behind the newest
        # erasures, so a batch that kept growing would never be finished.
        self._batch_ends: dict[int, int] = {}
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Follow the records, and begin to work."""
        self._task = asyncio.get_running_loop().create_task(self._run())
        with contextlib.suppress(UnavailableError):  # the catalog keeps trying
            await self._catalog.start()

    async def close(self) -> None:
        """Stop. Another gateway, or the next start, goes on."""
        await stop_tasks(self._task)
        await self.listed.close()
        await self._catalog.close()

    async def _run(self) -> None:
        pause_s = PAUSE_S
        while True:
            if not self._unfinished() and not self._surplus():
                self._changed.clear()
                await self._changed.wait()
            pause_s = PAUSE_S if self._changed.is_set() else min(2 * pause_s, PAUSE_MAX_S)
            self._changed.clear()
            await asyncio.sleep(pause_s)
            await _logging_failure(self._round())

    def _unfinished(self) -> list[ErasureRecord]:
        """Return the logged erasures that aren't finished. An erasure that isn't logged delays no other."""
        records = self._catalog.records.values()
        return [one for one in records if one.erasure.is_logged and not one.erasure.finished_ns]

    def _surplus(self) -> list[ErasureRecord]:
        """Return the finished erasures that needn't stay in the coordinator."""
        finished = [one for one in self._catalog.records.values() if one.erasure.finished_ns]
        packed = [one for one in finished if one.item.key.startswith(PACKED)]
        single = [one for one in finished if not one.item.key.startswith(PACKED)]
        single.sort(key=lambda one: (one.erasure.requested_ns, one.item.key))
        kept = self._config.erasures_kept
        count = len(single) - kept
        return packed + (single[:count] if count >= min(kept, _FILED_AT_ONCE) else [])

    async def _round(self) -> None:
        lacks = "can't file erasures"
        await check_nodes(
            self._coordinator, lambda node: node.knows_filed_erasures, lacks, (*ALL_ROLES, "api")
        )
        # One partition's trouble doesn't delay the others.
        for number, records in self._by_partition(self._unfinished()):
            await _logging_failure(self._finish(number, records))
        ready, waiting = [], 0
        for record in self._surplus():
            if self._backup.is_in_full_backup(record.item.create_revision):
                ready.append(record)
            else:
                waiting += len(record.accounts)
        if waiting > WAITING_MAX:
            self._backup.ask_for_full_backup()
        for number, records in self._by_partition(ready):
            for batch in in_batches(records):
                await _logging_failure(self._file(number, batch))

    def _by_partition(self, records: Iterable[ErasureRecord]) -> list[tuple[int, list[ErasureRecord]]]:
        found = defaultdict[int, list[ErasureRecord]](list)
        for record in records:
            found[partition_of(record.accounts[0], self._config.partition_count)].append(record)
        return sorted(found.items())

    async def _finish(self, number: int, records: list[ErasureRecord]) -> None:
        revisions = [record.item.create_revision for record in records]
        if self._batch_ends.get(number, 0) < min(revisions):
            self._batch_ends[number] = max(revisions)
        end, is_in_stores = self._batch_ends[number], False
        for batch in in_batches(record for record in records if record.item.create_revision <= end):
            await self._progress.clear_keys(set(accounts_of(batch)))
            in_stores = await self._progress.left_in_stores(batch)
            is_in_stores |= bool(in_stores)
            if not in_stores:
                await self._progress.finish(batch, in_stores)
        if not is_in_stores:  # what else holds an erasure up concerns only its own account
            del self._batch_ends[number]

    async def _file(self, number: int, records: list[ErasureRecord]) -> None:
        """Have a leader log the times of some finished erasures, and then delete their records."""
        coordinator, accounts = self._coordinator, accounts_of(records)
        await self.listed.add(accounts)
        if not self._catalog.filed_revision:
            await coordinator.txn([absent(FILED)], [Put(FILED, b"")])
        times = ErasureTimes(
            accounts,
            [at_ns for record in records for at_ns in record.requested_ns],
            [record.erasure.finished_ns for record in records for _ in record.accounts],
        )
        await self._ask_leader(number, StoreFileErasures(number, times), LeftResult)
        # The next round takes the records that have changed meanwhile.
        deletions = await asyncio.gather(
            *(
                coordinator.txn(
                    [unchanged(record.item) for record in some],
                    [*(Delete(record.item.key) for record in some), Put(FILED, b"")],
                )
                for some in in_transactions(records)
            )
        )
        await self._catalog.wait_revision(max(done.revision for done in deletions))


async def _logging_failure(work: Awaitable[None]) -> None:
    """Do work that the next round repeats if it fails."""
    try:
        await work
    except OlderReleaseError as error:
        _log.debug("erasures stay in the coordinator: %s", error.message)
    except TallymarkError as error:
        _log.info("erasures can't be finished or filed yet: %s", error.message)
