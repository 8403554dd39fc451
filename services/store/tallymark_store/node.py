"""The lifecycle of one store: startup, request handling and shutdown.

Everything machine-specific is injected through `Ports`, so the same object runs behind real sockets
(`service.StoreService`) and in a simulation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Final

from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import Call, Message
from tallymark_runtime.catalogs.metrics import MetricCatalog, ScaledFeatureCatalog, SourceCatalog
from tallymark_store import memory_budget
from tallymark_store.calls.threshold_watch import is_watched
from tallymark_store.composition import StoreParts, background_coroutines, compose
from tallymark_store.config import StoreConfig
from tallymark_store.coordinator_copy.keeper import CopyKeeper
from tallymark_store.engine.definitions import Definitions
from tallymark_store.engine.derived_metrics import DerivedMetrics
from tallymark_store.engine.ports import Ports
from tallymark_store.engine.store import Store
from tallymark_store.erasure_requests import ErasureRequests
from tallymark_store.hand_over import hand_over
from tallymark_store.replicas.log_feed import LogFeed
from tallymark_store.replication.background import Background
from tallymark_store.startup import OpenedData, check_revision, open_data_directory

_START_S: Final = 30.0  # without replication, startup fails if the store doesn't lead by then
_POLL_S: Final = 0.002


class StoreNode:
    """One store. Call `start`; to stop it, call `hand_over`, `take_last_checkpoints` and `close`.

    Attributes:
        failed: set when the process must end, because its log or its coordinator cannot be trusted any more.
        catalog: the metrics.
        sources: the metrics' sources.
        features: the features.
        parts: the store's components; None until its data directory is open.
    """

    def __init__(self, config: StoreConfig, ports: Ports) -> None:
        self.failed = asyncio.Event()
        self.catalog = MetricCatalog(ports.coordinator, self._on_metric_change)
        self.sources = SourceCatalog(ports.coordinator, self._on_sources_change)
        self.features = ScaledFeatureCatalog(ports.coordinator, self._on_features_change)
        self._erasures: ErasureRequests | None = None  # once the number of partitions is known
        self._has_erasure = asyncio.Event()
        self._is_watching = False
        self._has_started = False
        self._derived_metrics = DerivedMetrics()
        self.parts: StoreParts | None = None
        self._config = config
        self._ports = ports
        self._opened: OpenedData | None = None
        self._copy_keeper: CopyKeeper | None = None
        self._background = Background()

    def _on_metric_change(self, record: MetricRecord) -> None:
        if self.parts is not None:  # earlier changes are in the catalog when the store starts
            self.parts.store.on_metric_change(record)
            self._watch_thresholds(self.parts, record)

    def _watch_thresholds(self, parts: StoreParts, record: MetricRecord) -> None:
        """Start the threshold watch when the first metric needs it."""
        if not self._is_watching and is_watched(record.schema):
            self._is_watching = True
            self._background.spawn(parts.threshold_watch.run())

    def _on_sources_change(self) -> None:
        self._derived_metrics.set_sources(self.sources.of_metrics())

    def _on_features_change(self) -> None:
        if self.parts is not None:  # earlier changes are written when a leadership begins
            self.parts.store.on_features()

    async def _run_erasures(self, parts: StoreParts) -> None:
        """Wait for the first erasure, then run the tasks that carry erasures out."""
        await self._has_erasure.wait()
        self._background.spawn(parts.calls.erasures.run())
        await parts.purger.run()

    # ------------------------------------------------------------ start and end

    async def start(self, address: str) -> None:
        """Recover the data, register at the coordinator, and join the cluster. `address` is "host:port".

        Raises:
            UnavailableError: the data or the coordinator can't be used; the message says what to do.
            DiskError: a disk operation has failed.
        """
        config, ports = self._config, self._ports
        warning = memory_budget.small_limit_warning(config.memory_bytes)
        if warning:
            ports.report(warning)
        if config.archive_url and not config.archive:
            ports.report(
                "archive_url is set, but archiving is off: remote storage is neither written nor read"
            )
        opened = self._opened = await open_data_directory(config, ports)
        erasures = ErasureRequests(ports.coordinator, opened.cluster.partition_count, self._has_erasure.set)
        self._erasures = erasures
        await asyncio.gather(
            self.catalog.start(), self.sources.start(), self.features.start(), erasures.catalog.start()
        )
        definitions = Definitions(self.catalog, self.sources, self.features, self._derived_metrics)
        parts = self.parts = compose(
            config,
            ports,
            opened,
            definitions,
            erasures,
            address=address,
            failed=self.failed,
            on_erasure=self._has_erasure.set,
            spawn=self._background.spawn,
        )
        parts.copies.adopt(opened.foundings, opened.outdated, opened.recovered.stopped)
        await check_revision(
            ports.coordinator, parts.store.partitions.values(), flags_outdated=config.copies_coordinator
        )
        if config.copies_coordinator:
            self._copy_keeper = CopyKeeper(config.node_id, ports, opened.disk, self.failed)
            await self._copy_keeper.start()
            self._background.spawn(self._copy_keeper.run())
        if parts.archiver is not None:
            # The archives are opened before the first request, because reads of old raw events and snapshots
            # both need them.
            await parts.archiver.archives.open_all()
        await parts.capacity.start()
        parts.snapshots.start()
        parts.store.start()
        await parts.leased_keys.start()
        await parts.coordination.start()
        for work in background_coroutines(config, ports, opened, parts):
            self._background.spawn(work)
        self._background.spawn(self._run_erasures(parts))
        self._background.spawn(parts.recounts.run())
        self._background.spawn(parts.recounts.run_shedding())
        self._background.spawn(parts.levels.run())
        for record in self.catalog.all():
            self._watch_thresholds(parts, record)
        if config.replication_factor == 1:
            await self._wait_until_leading(parts)
            parts.capacity.check_memory()
            # Erasures are logged before the first request, so a restored server never shows an erased
            # account.
            await parts.calls.erasures.log_due(_START_S)
        self._has_started = True
        if any(partition.judged.rules.restored_ns >= 0 for partition in parts.store.partitions.values()):
            ports.report(
                "a restore was not ended: periods that were open at the backup are not sealed. Resend the "
                "events from after the backup, then run `tallymark cluster end-restore`"
            )

    async def _wait_until_leading(self, parts: StoreParts) -> None:
        """Wait until each partition whose only replica is here is led by this store, or has an error."""
        store = parts.store

        def waiting() -> list[int]:
            return [
                number
                for number, replica in sorted(store.replicas.items())
                if replica.is_only_member
                and store.partitions[number].epoch == 0
                and store.partitions[number].error is None
            ]

        # Polls are counted instead of seconds, so that a pause of the process doesn't fail the start.
        for _ in range(int(max(_START_S, 3 * self._config.lease_ttl_s) / _POLL_S)):
            if parts.placement.is_complete and not waiting():
                return
            if self.failed.is_set():
                raise UnavailableError("the log has failed")
            await asyncio.sleep(_POLL_S)
        reasons = [f"partition {number}: {store.replicas[number].why}" for number in waiting()]
        raise UnavailableError(
            "not every partition has a leader: "
            f"{'; '.join(reasons) or 'the partitions are not assigned to stores yet'}"
        )

    def needs_recovery(self) -> bool:
        """Return whether the store has failed because the coordinator has lost its state."""
        return self._copy_keeper is not None and self._copy_keeper.is_lost

    async def hand_over(self) -> None:
        """Transfer the leaderships to other members, then end the calls that wait for alert records."""
        if self.parts is None:
            return
        if not self.failed.is_set():
            await hand_over(self.parts.store)
        self.parts.store.tail.close()

    async def take_last_checkpoints(self) -> None:
        """Take the checkpoints that shorten the next start.

        Call it while other stores can still reach this store.
        """
        if self.parts is not None and self._has_started and not self.failed.is_set():
            await self.parts.checkpointer.take_at_stop()

    async def close(self) -> None:
        """Sync the log, give up all keys at the coordinator, and stop. Call it once."""
        await self._background.close()
        parts = self.parts
        if parts is not None:
            await parts.snapshots.close()
            for threads in (parts.remote_threads, parts.read_threads):
                if threads is not None:
                    threads.close()
            await parts.store.close()
            if not self.failed.is_set():
                await parts.copies.save_watermarks()
        if self._copy_keeper is not None:
            await self._copy_keeper.close()
        await self.catalog.close()
        await self.sources.close()
        await self.features.close()
        if self._erasures is not None:
            await self._erasures.catalog.close()
        if parts is not None:
            await parts.coordination.close()
            await parts.leased_keys.close()
        if self._opened is not None:
            self._opened.resources.close()

    # ------------------------------------------------------------ requests

    @property
    def store(self) -> Store:
        """The store's driver.

        Raises:
            UnavailableError: it does not run yet, or its log has failed.
        """
        return self._running_parts().store

    @property
    def log_feed(self) -> LogFeed:
        """The store's log, for a continuous backup. Raises as `store`."""
        return self._running_parts().log_feed

    def _running_parts(self) -> StoreParts:
        if self.parts is None or self.failed.is_set():
            raise UnavailableError("the store is not ready")
        return self.parts

    def on_bundle(self, sender: str, data: bytes) -> None:
        """Handle a bundle of replication messages. Until the store is ready, bundles are dropped.

        Args:
            sender: the sending node, or "" if the connection doesn't identify it.
            data: the messages.

        Raises:
            RemoteProtocolError: the messages are malformed, or addressed to another store.
        """
        if self.parts is not None and not self.failed.is_set():
            self.parts.store.replicating.on_bundle(sender, data)

    async def call(self, call: Call, caller: Hashable = None) -> Message | None:
        """Answer a call. Return None if stores don't handle this kind of call.

        Raises:
            TallymarkError: the call has failed. It is an UnavailableError if the store is not ready.
        """
        return await self._running_parts().calls.call(call, caller)
