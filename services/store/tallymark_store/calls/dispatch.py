"""Routes each call that a store receives to its handler."""

from __future__ import annotations

from collections.abc import Awaitable, Hashable

from tallymark_protocol.errors import ErrorCode, NotFoundError
from tallymark_protocol.messages import (
    Call,
    Message,
    SourcesKnown,
    StoreBackup,
    StoreBackupRead,
    StoreBills,
    StoreCaps,
    StoreCorrections,
    StoreCustomers,
    StoreDigest,
    StoreEndRestore,
    StoreEntitlement,
    StoreErasureCall,
    StoreFeatureUsage,
    StoreLevel,
    StoreMetric,
    StoreRetention,
    StoreShares,
    StoreSources,
    StoreStatus,
    StoreSubscriptions,
    StoreTail,
    StoreVoid,
    StoreWithdraw,
)
from tallymark_runtime.catalogs.metrics import SourceCatalog
from tallymark_runtime.cluster.records import sources_key
from tallymark_store.calls.bills.calls import BillCalls
from tallymark_store.calls.entitlements import EntitlementCalls
from tallymark_store.calls.erasures import ErasureCalls
from tallymark_store.calls.names import NAME_CALLS, NameCalls
from tallymark_store.calls.partition_reads import READS
from tallymark_store.calls.reads import ReadCalls
from tallymark_store.calls.retention import RetentionCalls
from tallymark_store.calls.single_changes.calls import SingleChanges
from tallymark_store.calls.status import StatusCalls
from tallymark_store.calls.withdrawals import WithdrawalCalls
from tallymark_store.corrections.calls import CorrectionCalls
from tallymark_store.engine.store import Store
from tallymark_store.replicas.backups import Backups
from tallymark_store.replicas.damage import refusing_damage


class Calls:
    """Hands each call to the object that answers it.

    Args:
        store: has the alert records.
        reads: answers reads; also those that wait for nothing.
        names: answers calls about names of accounts.
        status: answers calls about copies.
        backups: answers calls of backups.
        sources: of metrics.
        entitlements: answers what accounts may use.
        withdrawals: takes back events whose callers were told no.
        corrections: answers calls about corrections and adjustments.
        erasures: answers calls about erasures.
        single_changes: voids events, and sets levels.
        bills: answers calls about bills.
        retention: answers calls about horizons.
    """

    def __init__(
        self,
        store: Store,
        reads: ReadCalls,
        names: NameCalls,
        status: StatusCalls,
        backups: Backups,
        sources: SourceCatalog,
        entitlements: EntitlementCalls,
        withdrawals: WithdrawalCalls,
        corrections: CorrectionCalls,
        erasures: ErasureCalls,
        single_changes: SingleChanges,
        bills: BillCalls,
        retention: RetentionCalls,
    ) -> None:
        self.reads = reads
        self.erasures = erasures
        self._store = store
        self._names = names
        self._status = status
        self._backups = backups
        self._sources = sources
        self._entitlements = entitlements
        self._withdrawals = withdrawals
        self._corrections = corrections
        self._single_changes = single_changes
        self._bills = bills
        self._retention = retention

    async def call(self, call: Call, caller: Hashable = None) -> Message | None:
        """Answer a call; None where it is none to a store.

        Args:
            call: the call.
            caller: stands for the connection that the call came on; None: unknown.

        Raises:
            TallymarkError: why there is no answer.
        """
        if isinstance(call, READS):
            return await self.reads.answer(call)
        if isinstance(call, StoreLevel):
            return await self._reading_files(self._single_changes.set_level(call))
        if isinstance(call, StoreVoid):
            return await self._reading_files(self._single_changes.void(call))
        if isinstance(call, NAME_CALLS):
            return await self._names.answer(call)
        if isinstance(call, StoreErasureCall):
            return await self.erasures.answer(call)
        if isinstance(call, StoreTail):
            return await self._reading_files(self._store.tail.answer(call, caller))
        if isinstance(call, StoreSources):
            await self._sources.wait_revision(call.revision)
            await self._store.features.wait_revision(call.features)
            return SourcesKnown(self._sources.revision)
        if isinstance(call, StoreMetric):
            return await self._commit_metrics(call)
        if isinstance(
            call, StoreEntitlement | StoreFeatureUsage | StoreSubscriptions | StoreCaps | StoreCustomers
        ):
            return await self._reading_files(self._entitlements.answer(call))
        if isinstance(call, StoreShares):
            return self._entitlements.ended_shares(call)
        if isinstance(call, StoreBills):
            return await self._bills.answer(call)
        if isinstance(call, StoreRetention):
            return await self._retention.answer(call)
        if isinstance(call, StoreWithdraw):
            return await self._withdrawals.answer(call)
        if isinstance(call, StoreCorrections):
            return await self._reading_files(self._corrections.answer(call))
        if isinstance(call, StoreStatus):
            return await self._status.status()
        if isinstance(call, StoreDigest):
            return await self._status.digest(call)
        if isinstance(call, StoreEndRestore):
            return await self._status.end_restore(call.partition)
        if isinstance(call, StoreBackup):
            return await self._backups.begin(call)
        if isinstance(call, StoreBackupRead):
            return await self._backups.read(call)
        return None

    async def _commit_metrics(self, call: StoreMetric) -> SourcesKnown:
        store = self._store
        await store.catalog.wait_revision(call.revision)
        await self._sources.wait_revision(call.source)
        partition = store.leading(call.partition)
        generation = store.generation(call.partition)
        if partition.schemas_stale:
            store.control_records.refresh_schemas(partition)
        first = source = -1
        if call.code:
            record = store.catalog.get(call.code)
            if record is None:
                raise NotFoundError(f"there is no metric {call.code!r}", code=ErrorCode.UNKNOWN_METRIC)
            if partition.judged.schemas.slot_of_uid(record.uid) < 0:
                store.control_records.append_schema(partition, record)
            first = partition.judged.schemas.offsets_of(partition.judged.schemas.slot_of_uid(record.uid))[0]
            found = self._sources.item(sources_key(call.code))
            if call.source and found is not None and found.mod_revision == call.source:
                # No event is judged between that look and this one. Whoever leads the partition next knows
                # the source, too.
                source = partition.log_end
        await store.wait_committed(partition, partition.log_end, generation)
        return SourcesKnown(store.catalog.revision, first, source)

    async def _reading_files(self, answer: Awaitable[Message]) -> Message:
        """Return the answer of a handler that may find damage."""
        with refusing_damage(self._store):
            return await answer
