"""Routes each call that a store receives to its handler."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from tallymark_protocol.errors import ErrorCode, NotFoundError
from tallymark_protocol.messages import (
    Call,
    Message,
    SourcesKnown,
    StoreEndRestore,
    StoreMetric,
    StoreShares,
    StoreSources,
    StoreStatus,
    StoreTail,
)
from tallymark_runtime.catalogs.metrics import SourceCatalog
from tallymark_runtime.cluster.records import sources_key
from tallymark_runtime.server.handlers import Handlers, handles
from tallymark_store.calls.entitlements import EntitlementCalls
from tallymark_store.calls.erasures import ErasureCalls
from tallymark_store.calls.reads import ReadCalls
from tallymark_store.calls.response_units import response_with_units
from tallymark_store.calls.status import StatusCalls
from tallymark_store.engine.store import Store
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.replicas.damage import refusing_damage
from tallymark_store.wal import DamagedError


class Calls:
    """Dispatches each call to its handler.

    Args:
        store: hosts the partitions.
        sources: the catalog of the metrics' sources.
        reads: answers reads, including synchronous ones.
        status: answers calls about replicas.
        entitlements: answers calls about the ledger.
        erasures: answers calls about erasures.
        reading_files: further objects with handlers, for which damage in the log is reported too.
        others: the remaining objects with handlers.
    """

    def __init__(
        self,
        store: Store,
        sources: SourceCatalog,
        reads: ReadCalls,
        status: StatusCalls,
        entitlements: EntitlementCalls,
        erasures: ErasureCalls,
        *,
        reading_files: Sequence[object],
        others: Sequence[object],
    ) -> None:
        self.reads = reads
        self.erasures = erasures
        self._handlers = Handlers(self, reads, status, entitlements, erasures, *reading_files, *others)
        self._reading_files = Handlers(entitlements, *reading_files).calls
        self._store = store
        self._sources = sources
        self._status = status
        self._entitlements = entitlements

    async def call(self, call: Call, caller: Hashable = None) -> Message | None:
        """Answer a call, or return None if stores don't handle its type.

        Args:
            call: the call.
            caller: identifies the connection that the call came on; None if unknown.

        Raises:
            TallymarkError: the handler's error.
        """
        with refusing_damage(
            self._store, DamagedError if type(call) in self._reading_files else FileDamagedError
        ):
            return response_with_units(self._store, call, await self._handlers.answer(call, caller))

    @handles
    async def _tail(self, call: StoreTail, caller: Hashable) -> Message:
        with refusing_damage(self._store):
            return await self._store.tail.answer(call, caller)

    @handles
    async def _ended_shares(self, call: StoreShares) -> Message:
        return self._entitlements.ended_shares(call)

    @handles
    async def _get_status(self, _: StoreStatus) -> Message:
        return await self._status.status()

    @handles
    async def _end_restore(self, call: StoreEndRestore) -> Message:
        return await self._status.end_restore(call.partition)

    @handles
    async def _wait_for_sources(self, call: StoreSources) -> SourcesKnown:
        await self._sources.wait_revision(call.revision)
        await self._store.features.wait_revision(call.features)
        return SourcesKnown(self._sources.revision)

    @handles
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
                # No event can be judged between reading the source and reading this offset, and any later
                # leader knows the source too. All events from this offset on are therefore counted by the
                # source.
                source = partition.log_end
        await store.wait_committed(partition, partition.log_end, generation)
        return SourcesKnown(store.catalog.revision, first, source)
