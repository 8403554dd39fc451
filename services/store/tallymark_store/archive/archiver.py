"""Decides when a store's partitions are archived and their files are merged.

The archiver visits one partition at a time. Once enough events have accumulated that are committed, folded
and on this store's own disk, it archives them. It also drops expired events (`retention`). On a nearly full
disk, log slices have priority, because archiving them allows the log to be dropped. Merges and rewrites must
leave enough free space for the log's next segment.

While the store is busy, archiving is postponed for as long as the log has space.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from tallymark_runtime.disk import Disk, DiskError, DiskFullError
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.system_calls import release_memory
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.archive.local_files import LocalFiles
from tallymark_store.archive.partition_archive import MANIFEST_CHECK_NS, Counters, PartitionArchive, Shared
from tallymark_store.archive.reader import ReaderMemory
from tallymark_store.archive.remote_storage import RemoteStorage
from tallymark_store.archive.snapshot_archives import SnapshotArchives
from tallymark_store.archive.threads import StoreClosingError, Threads
from tallymark_store.archive.uploader import Uploader, has_uploaded_files
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.poll_interval import PollInterval
from tallymark_store.engine.ports import Offload
from tallymark_store.engine.store import Store
from tallymark_store.pins import Pins
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError

_log = logging.getLogger(__name__)

POLL_S: Final = 0.25  # the pause between checks for due work
IDLE_POLLS: Final = 40  # after this many idle polls, free memory is returned to the system
RETRY_S: Final = 10.0  # the pause after an error


class Archiver:
    """Archives a store's partitions, and owns the objects that manage their archives.

    Args:
        store: the running store.
        disk: the folder that holds a folder for each partition.
        clock: measures intervals.
        events: a partition is due once this many offsets are waiting.
        interval_s: a partition with any waiting offsets is due after this time.
        footers_bytes: the memory for parsed file footers; None: `FOOTERS_MAX_BYTES`.
        lag_bytes_max: the most log that may stay unarchived while the store is busy; 0: archiving never
            waits.
        report: called with a message for the operator.
        offload: runs a slow or blocking function in a thread.
        remote: the storage for final files; None: they stay on the local disk.
        cache_bytes: the size of the local cache of remote files.
        remote_offload: like `offload`, for calls to remote storage; None: `offload` is used.

    Attributes:
        counters: the work done since startup.
        archives: each partition's archive.
        files: the archives' files on this disk.
        snapshots: sends and receives archives with snapshots.
        uploader: manages the files in remote storage; None without remote storage.
    """

    def __init__(
        self,
        store: Store,
        disk: Disk,
        clock: Clock,
        *,
        events: int,
        interval_s: float,
        footers_bytes: int | None = None,
        lag_bytes_max: int = 0,
        report: Callable[[str], None],
        offload: Offload = asyncio.to_thread,
        remote: RemoteStorage | None = None,
        cache_bytes: int = 0,
        remote_offload: Offload | None = None,
    ) -> None:
        self._store = store
        self._disk = disk
        self._free_bytes = 0  # free disk space, as measured when the store was last busy
        self._clock = clock
        self._events = events
        self._interval_ns = int(interval_s * 1e9)
        self._lag_bytes_max = lag_bytes_max
        self._load = merge_policy.Load(clock.monotonic_ns(), store.events_folded)
        self._threads = Threads(offload)
        # Reads for client calls bypass `Threads`, which treats any cancellation as a shutdown.
        self._offload = offload
        self.counters = Counters()
        self.reader_memory = ReaderMemory(footers_bytes)
        shared = Shared(
            store,
            clock,
            self._threads,
            DiskReserve(store.wal.segment_bytes),
            Pins(),
            self.reader_memory,
            self.counters,
            report,
        )
        self.archives = Archives(shared, disk, has_remote=remote is not None)
        remote_threads = Threads(remote_offload or offload)
        self.files = LocalFiles(self.archives, remote, cache_bytes, remote_threads)
        self.snapshots = SnapshotArchives(self.archives, self.files, shared)
        self.uploader = (
            None
            if remote is None
            else Uploader(self.archives, self.files, shared, remote, disk, remote_threads)
        )

    async def run(self) -> None:
        """Poll forever, archiving whatever is due."""
        counters, pace = self.counters, PollInterval(self._store)
        idle_polls = IDLE_POLLS  # consecutive polls without work
        while True:
            await pace.pause(POLL_S, counters.took_ns.count)
            before = counters.events_archived, counters.merges
            try:
                await self.archive_due()
                idle_polls = idle_polls + 1 if before == (counters.events_archived, counters.merges) else 0
                if idle_polls == IDLE_POLLS:
                    await self._threads.run(_release_memory)
            except DiskError:  # `_archive_partitions` has logged the partition and the error
                counters.failures += 1
                await asyncio.sleep(RETRY_S)
            except Exception:  # without archiving the log grows forever, so the loop must survive any error
                counters.failures += 1
                _log.exception("not everything could be archived")
                await asyncio.sleep(RETRY_S)

    async def archive_due(self) -> None:
        """Archive the partitions that are due, and merge files.

        Raises:
            DiskError: a disk operation failed. Finished slices are kept, and the other partitions were still
                processed.
        """
        await self._archive_partitions(is_forced=False)

    async def archive_all(self) -> None:
        """Archive everything that is committed and folded now, due or not. Raises like `archive_due`."""
        await self._archive_partitions(is_forced=True)

    async def locations_awaiting_erasure(self, number: int, offset: int) -> list[str]:
        """Name the locations in which the archive may still have data that the erasure at `offset` removes.

        If this store has no replica of the partition, any file counts.

        Raises:
            DiskError: the disk can't be read.
        """
        archives = self.archives
        archive = archives.stable_archive(number)
        before = None if archive is None else archive.manifest
        names = set(await self._offload(_list_durably, archives.folder(number)))
        due = [] if before is None else [file for file in before.files if file.clean_below <= offset]
        locations = []
        if number not in self._store.replicas:
            locations += ["archive"] if names else []
        elif archives.problem(number):
            locations.append(f"archive, which can't be used: {archives.problem(number)}")
        elif archive is None or before is None or archive is not archives.stable_archive(number):
            locations.append("archive")
        else:
            listed = {manifests.NAME, manifests.LACKS, *(file.local_name for file in before.files)}
            if names - listed or any(not file.is_remote for file in archive.undamaged(due)):
                locations.append("archive")
            locations += [f"damaged file {file.name}" for file in due if file.name in archive.damaged]
        if self.uploader is None:
            if any(file.is_remote for file in due) or await self._offload(
                has_uploaded_files, self._disk, number
            ):
                locations.append("archive's former remote storage: set archive_url again")
        elif any(file.is_remote for file in due) or not self.uploader.has_no_stray_objects(number, before):
            locations.append(
                "archive's remote storage"
                + (f", which is failing: {self.uploader.problem}" if self.uploader.problem else "")
            )
        return locations

    async def remove_unlisted(self, number: int) -> None:
        """Remove the unlisted files that were kept for readers when the manifest was last replaced.

        Raises DiskError.
        """
        async with self.archives.lock:
            archive = self.archives.stable_archive(number)
            if archive is not None:
                await archive.publish(archive.manifest)

    async def _archive_partitions(self, *, is_forced: bool) -> None:
        failure: Exception | None = None
        archives = self.archives
        if not is_forced and self._can_yield_to_ingest():
            self._free_bytes = await self._threads.run(self._disk.free_bytes)
        async with archives.lock:
            for number in sorted(archives.keys() | self._store.replicas.keys() | archives.abandoned):
                try:
                    if number in archives.receiving:
                        continue
                    if number in self._store.replicas:
                        await self._archive_partition(number, is_forced=is_forced)
                    else:
                        await archives.discard(number)
                except StoreClosingError:
                    raise
                except Exception as error:
                    # Continue with the other partitions: each unarchived partition keeps the shared log from
                    # being dropped.
                    _log.warning("partition %d: not everything could be archived: %s", number, repr(error))
                    failure = failure or error
        if failure is not None:
            raise failure

    async def _archive_partition(self, number: int, *, is_forced: bool) -> None:
        archive = await self.archives.open(number)
        target = self.archives.archivable_end(number)
        if archive is None or target is None or (not is_forced and self._should_postpone(archive)):
            return
        try:
            if is_forced or self._is_due(archive, target):
                archive.updated_ns = self._clock.monotonic_ns()
                while archive.manifest.end_offset < target:
                    if not await archive.add_slice(target):
                        return
                    if not is_forced and self._should_postpone(archive):
                        break
            await self._rewrite_next_file(archive, is_forced=is_forced)
        except ArchiveDamagedError as error:
            archive.report_damage(error)
        is_check_due = self._clock.monotonic_ns() - archive.verified_ns >= MANIFEST_CHECK_NS
        if is_check_due and self.archives.stable_archive(number) is archive:
            await archive.verify_manifest()

    def _is_due(self, archive: PartitionArchive, target: int) -> bool:
        waiting = target - archive.manifest.end_offset
        if waiting >= self._events:
            return True
        # Otherwise a quiet partition's few events would keep the shared log from being dropped.
        is_far_behind = 0 < self._lag_bytes_max < self._lag_bytes(archive)
        is_old = self._clock.monotonic_ns() - archive.updated_ns >= self._interval_ns
        return waiting > 0 and (is_far_behind or is_old)

    async def _rewrite_next_file(self, archive: PartitionArchive, *, is_forced: bool) -> None:
        """Do one rewrite: redact a file, drop its expired events, or merge files.

        Doing more would hold up the other partitions.
        """
        archive.update_retention_rules(at_once=is_forced)
        local = [file for file in archive.undamaged(archive.unredacted_files()) if not file.is_remote]
        unredacted = archive.redaction_passes.next_file(local, self._clock.monotonic_ns())
        file = unredacted or archive.retention.next_file_to_scan(
            archive.undamaged(archive.manifest.files), is_remote=False
        )
        if file is None or not archive.is_current:
            await self._merge_next(archive)
            return
        try:
            await (archive.drop_expired_events(file) if unredacted is None else archive.redact(file))
        except DiskFullError:
            await self._merge_next(archive)  # a merge may still fit on the disk
            raise

    async def _merge_next(self, archive: PartitionArchive) -> None:
        if self.archives.stable_archive(archive.manifest.partition) is archive:
            await archive.merge_next()

    def _should_postpone(self, archive: PartitionArchive) -> bool:
        """Return whether to postpone archiving, because the store is busy and the log has space to grow."""
        return self._can_yield_to_ingest() and self._lag_bytes(archive) <= min(
            self._lag_bytes_max, self._free_bytes
        )

    def _can_yield_to_ingest(self) -> bool:
        return self._lag_bytes_max > 0 and self._load.is_busy(
            self._clock.monotonic_ns(), self._store.events_folded
        )

    def _lag_bytes(self, archive: PartitionArchive) -> int:
        """Return the size of the shared log from a partition's first unarchived event to the log's end."""
        index = self._store.partitions[archive.manifest.partition].index
        row = index.find(archive.manifest.end_offset)
        if row < 0:
            return 0
        segments = self._store.wal.synced_end.segment - index.row(row).segment
        return max(segments, 0) * self._store.wal.segment_bytes


def _list_durably(disk: Disk) -> list[str]:
    """List a folder and sync it, so that no file missing from the list can reappear after a power failure."""
    names = disk.list()
    disk.sync_dir()
    return names


def _release_memory() -> None:
    """Release the memory that Arrow and `malloc` keep for reuse, which can exceed 100 MB."""
    pa.default_memory_pool().release_unused()
    release_memory()
