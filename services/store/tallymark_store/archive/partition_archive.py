"""The archive of one replica, and the steps that change it.

Each step has three phases: the event loop plans it, a thread writes a file, and the loop replaces the
manifest once the file is durable. If the replica is discarded meanwhile, the new file isn't listed.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

import msgspec

from tallymark_runtime.disk import Disk, DiskFullError
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.system.clock import Clock
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, redaction, retention
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.merge import merge_files
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountTexts
from tallymark_store.archive.parquet_files import offsets_metadata
from tallymark_store.archive.pinned_files import PinnedFiles
from tallymark_store.archive.reader import ArchiveReader, ReaderMemory
from tallymark_store.archive.retention_plan import RetentionPlan
from tallymark_store.archive.slices import plan_slice, write_slice
from tallymark_store.archive.threads import Threads
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.wal import DamagedError

RULES_NS: Final = 10_000_000_000  # between two looks at which events are to be dropped
TOOK_BOUNDS_NS: Final = tuple(int(seconds * 1e9) for seconds in (0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100))


class Counters:
    """What archiving has done since the store's start.

    Attributes:
        events_archived: events written to files of slices.
        merges: files made of several others.
        events_dropped: events removed because their metric keeps raw events for a time only.
        failures: times that something had to be left for later.
        took_ns: from the plan of a slice, a merge or a rewritten file to the manifest's switch.
    """

    def __init__(self) -> None:
        self.events_archived = 0
        self.merges = 0
        self.events_dropped = 0
        self.failures = 0
        self.took_ns = Histogram(TOOK_BOUNDS_NS)


class Shared(NamedTuple):
    """What all archives of a store have in common."""

    store: Store
    clock: Clock
    threads: Threads
    room: DiskReserve  # for merged and rewritten files, which can wait
    pinned: PinnedFiles
    reader_memory: ReaderMemory
    counters: Counters


class PartitionArchive:
    """The archive of one replica.

    Whoever calls a method that changes it holds `Archives.lock`.

    Attributes:
        manifest: which files there are.
        disk: the folder of the files.
        reader: opens the files for queries.
        retention: which file to look into next for events to be dropped.
        is_certain: False while nobody knows whether the disk has `manifest` or the next one. The archive has
            to be opened again then; reads can rely on `manifest` all the same, because the files that it
            lists are still there.
        is_switched: set unless the manifest is being switched: a file that is pinned meanwhile may be removed
            all the same.
        updated_ns: when the archive last caught up with the log, or was opened.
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
        self.updated_ns = now_ns
        self._shared = shared
        self._names: MetricNames | None = None  # as of the last slice
        self._next_rules_ns = now_ns
        self._merged: Manifest | None = None  # a manifest in which nothing is left to merge

    @property
    def is_current(self) -> bool:
        """Whether the copy that the archive belongs to still is the one on this disk."""
        replica = self._shared.store.replicas.get(self.manifest.partition)
        return replica is not None and replica.copy_id == self.manifest.copy_id

    def listed(self, file: ArchiveFile) -> ArchiveFile | None:
        """Return the manifest's present entry for a file; None where the archive doesn't have the file any more."""
        return next((other for other in self.manifest.files if other.has_bytes_of(file)), None)

    def is_in_log(self, file: ArchiveFile) -> bool:
        """Whether the partition's log still has all events of a file."""
        return self._shared.store.partitions[self.manifest.partition].index.log_start <= file.start_offset

    # ------------------------------------------------------------ slices and merges

    async def add_slice(self, target: int) -> bool:
        """Archive the next slice of the log below offset `target`; False where that was not possible."""
        shared, number = self._shared, self.manifest.partition
        began_ns = shared.clock.monotonic_ns()
        partition = shared.store.partitions[number]
        # A snapshot may have taken the log's place: then the archive lacks the events in between.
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
                self._names_of(partition),
                planned,
                shared.threads.check,
                self._account_texts(),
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

    def _names_of(self, partition: Partition) -> MetricNames:
        """Return the metrics of all folded events."""
        schemas = partition.fold.schemas
        if self._names is None or self._names.count != schemas.count:
            self._names = MetricNames(schemas)
        return self._names

    def _account_texts(self) -> AccountTexts | None:
        """Return the names of the partition's accounts as of the folded offset; None where there are none."""
        partition = self._shared.store.partitions.get(self.manifest.partition)
        table = None if partition is None else partition.judged.names.table()
        return None if table is None or not len(table.numbers) else AccountTexts(table)

    async def merge_next(self) -> None:
        """Merge some files into one, if the merge policy finds any."""
        if self._merged is self.manifest:
            return
        chosen = merge_policy.next_merge(self.manifest.files, self.manifest.gaps)
        if chosen is None:
            self._merged = self.manifest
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
            shared.room,
            self._account_texts(),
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

    # ------------------------------------------------------------ events whose time is over

    def update_rules(self, *, at_once: bool) -> None:
        """Find out which events are to be dropped by now; unless it is `at_once`, only every `RULES_NS`.

        The time is the partition's log time, or this node's clock where that is behind: a leader's clock that
        ran ahead must not have events dropped, as these never come back.
        """
        shared = self._shared
        now_ns = shared.clock.monotonic_ns()
        if now_ns < self._next_rules_ns and not at_once:
            return
        self._next_rules_ns = now_ns + RULES_NS
        partition = shared.store.partitions.get(self.manifest.partition)
        if partition is None or partition.applied < partition.index.log_start:
            return  # the copy was removed meanwhile, or a snapshot is being put in force
        log_ns = partition.index.append_ns_before(partition.applied)
        fold, wall_ns = partition.fold, min(log_ns, shared.clock.now_ns())
        self.retention.set_rules(retention.rules(fold.schemas, wall_ns, fold.rules.horizons))

    def has_room_to_fetch(self, file: ArchiveFile) -> bool:
        """Whether it makes sense to fetch a file from the archive's remote storage, to drop events from it."""
        if not self.retention.is_cramped(file):
            return True
        try:
            self._shared.room.check(self.disk, file.name, 2 * file.bytes)  # the fetched file and the new one
        except DiskFullError:
            return False
        return True

    async def sweep(self, file: ArchiveFile) -> None:
        """Write a file again without the events to be dropped, and count these in the manifest, in one step.

        Raises:
            DiskFullError: there is no room for the new file.
        """
        shared, manifest, rules = self._shared, self.manifest, self.retention.rules
        began_ns = shared.clock.monotonic_ns()
        metadata = offsets_metadata(manifest.partition, file.start_offset, file.end_offset)
        if self.retention.is_cramped(file):
            shared.room.check(self.disk, file.name, file.bytes)  # before the file is read again
        try:
            swept: retention.Swept = await shared.threads.run(
                retention.sweep,
                self.disk,
                file,
                rules,
                metadata,
                shared.threads.check,
                shared.room,
                self._account_texts(),
            )
        except DiskFullError:
            self.retention.found_no_room(file, rules)
            raise
        if not self.is_current:
            return
        if swept.dropped:
            place = self.manifest.files.index(file)
            left = () if swept.file is None else (swept.file,)
            files = (*self.manifest.files[:place], *left, *self.manifest.files[place + 1 :])
            dropped = manifests.added(self.manifest.dropped, swept.dropped)
            await self.publish(msgspec.structs.replace(self.manifest, files=files, dropped=dropped))
            shared.counters.events_dropped += sum(item.events for item in swept.dropped)
            if swept.file is not None:
                shared.counters.took_ns.observe(shared.clock.monotonic_ns() - began_ns)
        elif swept.due != file.due:
            self.retention.found_due(file, swept.due)
        if swept.file is not None:
            self.retention.found_clean(swept.file, rules)

    # ------------------------------------------------------------ erased accounts

    def unblanked(self) -> list[ArchiveFile]:
        """Return the files that may have content of erased accounts."""
        partition = self._shared.store.partitions.get(self.manifest.partition)
        if partition is None or not partition.fold.erased.end:
            return []
        return [file for file in self.manifest.files if redaction.is_due(file, partition.fold.erased)]

    async def blank(self, file: ArchiveFile) -> None:
        """Take the content of erased accounts out of a file, and note that in the manifest, in one step.

        Raises:
            DiskFullError: there is no room for the new file.
        """
        shared, number = self._shared, self.manifest.partition
        if not self.is_current:
            return
        fold = shared.store.partitions[number].fold
        clean: ArchiveFile = await shared.threads.run(
            redaction.blank,
            self.disk,
            file,
            redaction.Blanking.of(fold.erased, fold.schemas),
            offsets_metadata(number, file.start_offset, file.end_offset),
            shared.threads.check,
            shared.room,
            self._account_texts(),
        )
        if self.is_current:
            files = tuple(clean if other.has_bytes_of(file) else other for other in self.manifest.files)
            await self.publish(msgspec.structs.replace(self.manifest, files=files))

    # ------------------------------------------------------------ the manifest

    async def list_as_remote(self, file: ArchiveFile) -> ArchiveFile | None:
        """Note in the manifest that a file is in remote storage, and give the local one the name of a cached file.

        Returns the manifest's new entry; None where the archive doesn't have the file any more, or somebody
        reads it.
        """
        shared, listed = self._shared, self.listed(file)
        if listed is None or file.name in shared.pinned.names(self.manifest.partition):
            return None
        uploaded = msgspec.structs.replace(listed, is_remote=True)
        files = tuple(uploaded if other is listed else other for other in self.manifest.files)
        reader = object()
        shared.pinned.pin(reader, self.manifest.partition, [listed])  # until the file has its new name
        try:
            await self.publish(msgspec.structs.replace(self.manifest, files=files))
            await shared.threads.run(self.disk.rename, listed.name, uploaded.local_name)
        finally:
            shared.pinned.unpin(reader)
        return self.listed(file)

    async def publish(self, manifest: Manifest) -> None:
        """Put another manifest in force, whose files are durable in content.

        Raises:
            ArchiveError: a file that the new manifest doesn't list is damaged, and queries may need it still.
            DiskError: the disk refused; `is_certain` is False then.
        """
        manifest = msgspec.structs.replace(manifest, files=self.retention.with_due(manifest.files))
        names = {file.name for file in manifest.files}
        removed = [file for file in self.manifest.files if file.name not in names]
        was_certain, self.is_certain = self.is_certain, False
        self.is_switched.clear()
        pinned = self._shared.pinned.names(manifest.partition)
        try:
            await self._shared.threads.run(self._write_manifest, manifest, removed, pinned)
            self.manifest = manifest
        except ArchiveDamagedError as error:
            self.is_certain = was_certain
            raise ArchiveError(error.message) from error
        finally:
            self.is_switched.set()
        self.retention.published()
        self.is_certain = True
        self.reader.switch(manifest)

    def _write_manifest(self, manifest: Manifest, removed: list[ArchiveFile], pinned: frozenset[str]) -> None:
        # A query that begins while the manifest is switched needs the files that are removed by then.
        self.reader.keep(removed)
        manifests.publish(self.disk, manifest, pinned)
