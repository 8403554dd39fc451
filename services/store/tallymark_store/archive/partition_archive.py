"""The archive of one replica, and the steps that change it.

Each step has three phases: the event loop plans it, a thread writes a file, and the loop replaces the
manifest once the file is durable. If the replica is discarded meanwhile, the new file isn't listed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

import msgspec

from tallymark_runtime.disk import Disk, DiskError, DiskFullError
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.system.clock import Clock
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, redaction, retention
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.merge import merge_files
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import offsets_metadata
from tallymark_store.archive.reader import ArchiveReader, ReaderMemory
from tallymark_store.archive.redaction_passes import RedactionPasses
from tallymark_store.archive.retention_plan import RetentionPlan
from tallymark_store.archive.slices import plan_slice, write_slice
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.archive.threads import Threads
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition
from tallymark_store.pins import Pins
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.wal import DamagedError

RULES_NS: Final = 10_000_000_000  # the time between updates of the retention cutoffs
MANIFEST_CHECK_NS: Final = 60_000_000_000  # the time between two verifications of the manifest on disk
TOOK_BOUNDS_NS: Final = tuple(int(seconds * 1e9) for seconds in (0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100))


class Counters:
    """What archiving has done since the store's start.

    Attributes:
        events_archived: events written from the log to new files.
        merges: completed merges.
        events_dropped: raw events removed by retention.
        failures: how often work had to be postponed because of an error.
        took_ns: the duration of each slice, merge or rewrite, from planning to replacing the manifest.
    """

    def __init__(self) -> None:
        self.events_archived = 0
        self.merges = 0
        self.events_dropped = 0
        self.failures = 0
        self.took_ns = Histogram(TOOK_BOUNDS_NS)


class Shared(NamedTuple):
    """The objects that all archives of a store use."""

    store: Store
    clock: Clock
    threads: Threads
    reserve: DiskReserve  # disk space that merges and rewrites must leave free
    pins: Pins  # by local name, the files that stay on disk even if no manifest lists them
    reader_memory: ReaderMemory
    counters: Counters
    report: Callable[[str], None]  # shows the operator a message


class PartitionArchive:
    """The archive of one replica.

    Hold `Archives.lock` to call a method that changes the archive.

    Attributes:
        manifest: the current list of files.
        disk: the folder of the files.
        reader: opens the files for queries.
        retention: chooses the next file to scan for expired events.
        is_certain: False if it is unknown whether the disk has `manifest` or its successor. The archive must
            then be reopened. Reads can still rely on `manifest`, because its files still exist.
        is_switched: cleared while the manifest is being replaced. A pin taken during that time may not
            protect its file.
        updated_ns: when the archive last caught up with the log, or was opened.
        verified_ns: when the manifest on disk was last read.
    """

    def __init__(self, manifest: Manifest, disk: Disk, shared: Shared) -> None:
        now_ns = shared.clock.monotonic_ns()
        self.manifest = manifest
        self.disk = disk
        self.reader = ArchiveReader(disk, manifest.partition, shared.reader_memory)
        self.retention = RetentionPlan()
        self.is_certain = True
        self.is_switched = asyncio.Event()
        self.is_switched.set()
        self.updated_ns = self.verified_ns = now_ns
        self.redaction_passes = RedactionPasses()
        self._shared = shared
        self._names: MetricNames | None = None  # cached from the last slice
        self._next_rules_ns = now_ns
        self._merged: Manifest | None = None  # the last manifest that had nothing to merge

    @property
    def is_current(self) -> bool:
        """Whether the archive's replica is still this store's replica of the partition."""
        replica = self._shared.store.replicas.get(self.manifest.partition)
        return replica is not None and replica.copy_id == self.manifest.copy_id

    def current_entry(self, file: ArchiveFile) -> ArchiveFile | None:
        """Return the manifest's current entry for a file, or None if the archive no longer has the file."""
        return next((other for other in self.manifest.files if other.has_bytes_of(file)), None)

    def stored(self, file: ArchiveFile) -> StoredFile:
        """Return a listed file as an immutable file."""
        return StoredFile(self.disk, self.manifest.partition, file)

    @property
    def damaged(self) -> Collection[str]:
        """The names of the partition's damaged files, which background work skips."""
        partition = self._shared.store.partitions.get(self.manifest.partition)
        return () if partition is None else partition.damaged_files

    def undamaged(self, files: Collection[ArchiveFile]) -> list[ArchiveFile]:
        """Return the files that aren't known to be damaged."""
        damaged = self.damaged
        return [file for file in files if file.name not in damaged]

    def report_damage(self, error: ArchiveDamagedError) -> None:
        """Report a damaged file to the store, unless the archive no longer has the file."""
        if self.is_current and error.listed is not None and self.current_entry(error.listed) is not None:
            store = self._shared.store
            store.report_damage(store.partitions[self.manifest.partition], error)

    # ------------------------------------------------------------ slices and merges

    async def add_slice(self, target: int) -> bool:
        """Archive the next slice of the log below offset `target`. Return False if that isn't possible."""
        shared, number = self._shared, self.manifest.partition
        began_ns = shared.clock.monotonic_ns()
        partition = shared.store.partitions[number]
        # A snapshot may have replaced the log, leaving a gap between the archive and the log.
        if not self.is_current or self.manifest.end_offset < partition.index.log_start:
            return False
        planned = plan_slice(WalSource(shared.store.wal, number), self.manifest.end_offset, target)
        if planned is None:
            return False
        try:
            written: ArchiveFile | None = await shared.threads.run(
                write_slice,
                self.disk,
                number,
                self._metric_names(partition),
                planned,
                shared.threads.check,
                self._account_names(),
            )
        except DamagedError as error:
            if self.is_current and shared.store.partitions.get(number) is partition:
                shared.store.report_damage(partition, error)
            return False
        shared.store.wal.segments.release_before(planned.cursor.segment)
        if not self.is_current:
            return False
        files = self.manifest.files if written is None else (*self.manifest.files, written)
        await self.publish(msgspec.structs.replace(self.manifest, end_offset=planned.end_offset, files=files))
        if written is not None:
            shared.counters.events_archived += written.rows
            shared.counters.took_ns.observe(shared.clock.monotonic_ns() - began_ns)
        return True

    def _metric_names(self, partition: Partition) -> MetricNames:
        """Return the metrics of all folded events."""
        schemas = partition.fold.schemas
        if self._names is None or self._names.count != schemas.count:
            self._names = MetricNames(schemas)
        return self._names

    def _account_names(self) -> AccountNameLookup | None:
        """Return the names of the partition's accounts as of the folded offset; None if there are none."""
        partition = self._shared.store.partitions.get(self.manifest.partition)
        table = None if partition is None else partition.judged.names.table()
        return None if table is None or not len(table.numbers) else AccountNameLookup(table)

    async def merge_next(self) -> None:
        """Merge some files into one, if the merge policy finds any."""
        if self._merged is self.manifest:
            return
        chosen = merge_policy.next_merge(self.manifest.files, self.manifest.gaps, self.damaged)
        if chosen is None:
            self._merged = None if self.damaged else self.manifest
            return
        shared, (first, last) = self._shared, chosen
        began_ns = shared.clock.monotonic_ns()
        files = self.manifest.files
        merged = await shared.threads.run(
            merge_files,
            self.disk,
            self.manifest.partition,
            files[first:last],
            shared.threads.check,
            shared.reserve,
            self._account_names(),
        )
        if not self.is_current:
            return
        clean_below = min(file.clean_below for file in files[first:last])
        if clean_below > merged.start_offset:
            merged = msgspec.structs.replace(merged, erased_below=clean_below)
        files = (*files[:first], merged, *files[last:])
        await self.publish(msgspec.structs.replace(self.manifest, files=files))
        shared.counters.merges += 1
        shared.counters.took_ns.observe(shared.clock.monotonic_ns() - began_ns)

    # ------------------------------------------------------------ retention

    def update_retention_rules(self, *, at_once: bool) -> None:
        """Update the retention cutoffs, at most every `RULES_NS` unless `at_once` is set.

        The current time is the partition's log time, or this node's clock if that is earlier. Dropped events
        can't be restored, so a leader's clock that ran ahead must not cause drops.
        """
        shared = self._shared
        now_ns = shared.clock.monotonic_ns()
        if now_ns < self._next_rules_ns and not at_once:
            return
        self._next_rules_ns = now_ns + RULES_NS
        partition = shared.store.partitions.get(self.manifest.partition)
        if partition is None or partition.applied < partition.index.log_start:
            return  # the replica was removed meanwhile, or a snapshot is being installed
        log_ns = partition.index.append_ns_before(partition.applied)
        fold, wall_ns = partition.fold, min(log_ns, shared.clock.now_ns())
        self.retention.set_rules(retention.retention_rules(fold.schemas, wall_ns, fold.rules.horizons))

    async def has_space_to_fetch(self, file: ArchiveFile) -> bool:
        """Return False if rewriting a remote file failed for lack of disk space, and would fail again."""
        if not self.retention.lacked_space(file):
            return True
        try:
            # Both the fetched file and the new file must fit.
            await self._shared.threads.run(self._shared.reserve.check, self.disk, file.name, 2 * file.bytes)
        except DiskFullError:
            return False
        return True

    async def drop_expired_events(self, file: ArchiveFile) -> None:
        """Rewrite a file without its expired events, and record the new file and the drops in one manifest.

        Raises:
            DiskFullError: there is no space for the new file.
        """
        shared, manifest, rules = self._shared, self.manifest, self.retention.rules
        began_ns = shared.clock.monotonic_ns()
        metadata = offsets_metadata(manifest.partition, file.start_offset, file.end_offset)
        if self.retention.lacked_space(file):  # fail before reading the file again
            await shared.threads.run(shared.reserve.check, self.disk, file.name, file.bytes)
        try:
            swept: retention.ExpiryResult = await shared.threads.run(
                retention.drop_expired_events,
                self.stored(file),
                rules,
                metadata,
                shared.threads.check,
                shared.reserve,
                self._account_names(),
            )
        except DiskFullError:
            self.retention.record_no_space(file, rules)
            raise
        if not self.is_current:
            return
        if swept.dropped:
            index = self.manifest.files.index(file)
            left = () if swept.file is None else (swept.file,)
            files = (*self.manifest.files[:index], *left, *self.manifest.files[index + 1 :])
            dropped = manifests.merge_dropped(self.manifest.dropped, swept.dropped)
            await self.publish(msgspec.structs.replace(self.manifest, files=files, dropped=dropped))
            shared.counters.events_dropped += sum(item.events for item in swept.dropped)
            if swept.file is not None:
                shared.counters.took_ns.observe(shared.clock.monotonic_ns() - began_ns)
        elif swept.due != file.due:
            self.retention.record_next_scan(file, swept.due)
        if swept.file is not None:
            self.retention.record_nothing_expired(swept.file, rules)

    # ------------------------------------------------------------ erased accounts

    def unredacted_files(self) -> list[ArchiveFile]:
        """Return the files that may still have data of erased accounts."""
        partition = self._shared.store.partitions.get(self.manifest.partition)
        if partition is None or not partition.fold.erased.end:
            return []
        return [
            file for file in self.manifest.files if redaction.needs_redaction(file, partition.fold.erased)
        ]

    async def redact(self, file: ArchiveFile) -> None:
        """Redact erased accounts' data from a file, and record that in the manifest.

        Raises:
            DiskFullError: there is no space for the new file.
        """
        shared, number = self._shared, self.manifest.partition
        if not self.is_current:
            return
        fold = shared.store.partitions[number].fold
        clean: ArchiveFile = await shared.threads.run(
            redaction.redact,
            self.stored(file),
            redaction.Redactor.of(fold.erased, fold.schemas),
            offsets_metadata(number, file.start_offset, file.end_offset),
            shared.threads.check,
            shared.reserve,
            self._account_names(),
        )
        if self.is_current:
            files = tuple(clean if other.has_bytes_of(file) else other for other in self.manifest.files)
            await self.publish(msgspec.structs.replace(self.manifest, files=files))

    # ------------------------------------------------------------ the manifest

    async def mark_as_remote(self, file: ArchiveFile) -> ArchiveFile | None:
        """Mark a file as remote in the manifest, and rename the local file to its name as a cached copy.

        Return the new manifest entry, or None if the archive no longer has the file or the file is pinned.
        """
        shared, listed = self._shared, self.current_entry(file)
        if listed is None or file.name in shared.pins.files(self.manifest.partition):
            return None
        uploaded = msgspec.structs.replace(listed, is_remote=True)
        files = tuple(uploaded if other is listed else other for other in self.manifest.files)
        with shared.pins.pinned(self.manifest.partition, [listed.name]):  # until the file has its new name
            await self.publish(msgspec.structs.replace(self.manifest, files=files))
            await shared.threads.run(self.disk.rename, listed.name, uploaded.local_name)
        return self.current_entry(file)

    async def verify_manifest(self) -> None:
        """Rewrite the manifest if the disk doesn't have it. Raises as `publish`."""
        self.verified_ns = self._shared.clock.monotonic_ns()
        if not self.manifest.files or await self._shared.threads.run(self._is_on_disk) or not self.is_current:
            return
        number = self.manifest.partition
        self._shared.report(f"partition {number}: its file {manifests.NAME} is damaged, and is rewritten")
        await self.publish(self.manifest)

    def _is_on_disk(self) -> bool:
        try:
            return manifests.load(self.disk) == self.manifest
        except ArchiveError, DiskError:
            return False

    async def publish(self, manifest: Manifest) -> None:
        """Replace the manifest. The content of its files must already be durable.

        Raises:
            DiskError: the disk refused; `is_certain` is False then.
        """
        manifest = msgspec.structs.replace(manifest, files=self.retention.with_scan_times(manifest.files))
        names = {file.name for file in manifest.files}
        removed = [file for file in self.manifest.files if file.name not in names]
        self.is_certain = False
        self.is_switched.clear()
        pinned = self._shared.pins.files(manifest.partition)
        try:
            await self._shared.threads.run(self._write_manifest, manifest, removed, pinned)
            self.manifest = manifest
        finally:
            self.is_switched.set()
        self.retention.clear_scan_times()
        self.is_certain = True
        self.reader.switch_manifest(manifest)

    def _write_manifest(self, manifest: Manifest, removed: list[ArchiveFile], pinned: frozenset[str]) -> None:
        # Map the files to be removed first, because a query that begins during the switch still needs them.
        self.reader.map_before_removal(removed)
        manifests.publish(self.disk, manifest, pinned)
