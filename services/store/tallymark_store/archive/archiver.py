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
from tallymark_store.archive.manifest import ArchiveError
from tallymark_store.archive.partition_archive import Counters, PartitionArchive, Shared
from tallymark_store.archive.pinned_files import PinnedFiles
from tallymark_store.archive.reader import ReaderMemory
from tallymark_store.archive.remote_storage import RemoteStorage
from tallymark_store.archive.snapshot_archives import SnapshotArchives
from tallymark_store.archive.threads import StoreClosingError, Threads
from tallymark_store.archive.uploader import Uploader, has_had_objects
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.poll_interval import PollInterval
from tallymark_store.engine.ports import Offload
from tallymark_store.engine.store import Store

_log = logging.getLogger(__name__)

POLL_S: Final = 0.25  # between two looks at what is due
REST_POLLS: Final = 40  # looks without anything due, after which memory is given back
RETRY_S: Final = 10.0  # after the disk refused


class Archiver:
    """Archives the partitions of a store, and holds all that has to do with their archives.

    Args:
        store: the driver.
        disk: the folder that holds a folder for each partition.
        clock: for intervals.
        events: a partition is due when so many offsets have gathered.
        interval_s: or after so long, if there are any.
        footers_bytes: of memory, for parsed footers of files; None: as much as is of use.
        lag_bytes_max: so much log may wait to be archived while the store is busy; 0: archiving never waits.
        report: told, in sentences, what needs attention.
        offload: runs functions that take long, or wait for the disk.
        remote: where files go that are never merged any more; None: they stay here.
        cache_bytes: so much of the files in remote storage may be here as well.
        remote_offload: runs functions that wait for remote storage; None: `offload` does.

    Attributes:
        counters: what was done since the start.
        archives: which archive each partition has.
        files: the archives' files on this disk.
        snapshots: how archives take part in snapshots.
        uploader: looks after the files in remote storage; None where there is no remote storage.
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
        self._free_bytes = 0  # of the disk, when the store was last found busy
        self._clock = clock
        self._events = events
        self._interval_ns = int(interval_s * 1e9)
        self._lag_bytes_max = lag_bytes_max
        self._load = merge_policy.Load(clock.monotonic_ns(), store.events_folded)
        self._threads = Threads(offload)
        self._offload = offload  # for reads of calls: `Threads` takes a cancelled call for the store's end
        self.counters = Counters()
        self.reader_memory = ReaderMemory(footers_bytes)
        pinned = PinnedFiles()
        shared = Shared(
            store,
            clock,
            self._threads,
            DiskReserve(store.wal.segment_bytes),
            pinned,
            self.reader_memory,
            self.counters,
        )
        self.archives = Archives(shared, disk, has_remote=remote is not None, report=report)
        remote_threads = Threads(remote_offload or offload)
        self.files = LocalFiles(self.archives, remote, cache_bytes, remote_threads)
        self.snapshots = SnapshotArchives(self.archives, self.files, shared, report)
        self.uploader = (
            None
            if remote is None
            else Uploader(self.archives, self.files, pinned, remote, disk, remote_threads, report)
        )

    async def run(self) -> None:
        """Archive for ever, whenever something is due."""
        counters, pace = self.counters, PollInterval(self._store)
        rested = REST_POLLS  # looks in a row at which nothing was due
        while True:
            await pace.pause(POLL_S, counters.took_ns.count)
            before = counters.events_archived, counters.merges
            try:
                await self.take_due()
                rested = rested + 1 if before == (counters.events_archived, counters.merges) else 0
                if rested == REST_POLLS:
                    await self._threads.run(_release_memory)
            except DiskError:  # the log says of which partition
                counters.failures += 1
                await asyncio.sleep(RETRY_S)
            except Exception:  # the log would grow and grow; never end it in silence
                counters.failures += 1
                _log.exception("not everything could be archived")
                await asyncio.sleep(RETRY_S)

    async def take_due(self) -> None:
        """Archive the partitions that are due, and merge files.

        Raises:
            DiskError: the disk refused something. Finished slices stay, and other partitions were not held
                up.
        """
        await self._take(is_forced=False)

    async def take_all(self) -> None:
        """Archive everything that is committed and folded now, due or not. Raises as `take_due`."""
        await self._take(is_forced=True)

    async def left_of(self, number: int, offset: int) -> list[str]:
        """Return the places at which a partition's archive may have what the erasure at an offset removes.

        For a partition without a copy here, any file counts.

        Raises:
            DiskError: the disk can't be read.
        """
        archives = self.archives
        archive = archives.settled(number)
        before = None if archive is None else archive.manifest
        names = set(await self._offload(_list_durably, archives.folder(number)))
        due = [] if before is None else [file for file in before.files if file.clean_below <= offset]
        places = []
        if number not in self._store.replicas:
            places += ["archive"] if names else []
        elif archives.problem(number):
            places.append(f"archive, which can't be used: {archives.problem(number)}")
        elif before is None or archive is not archives.settled(number):
            places.append("archive")
        else:
            listed = {manifests.NAME, manifests.LACKS, *(file.local_name for file in before.files)}
            if names - listed or any(not file.is_remote for file in due):
                places.append("archive")
        if self.uploader is None:
            if any(file.is_remote for file in due) or await self._offload(
                has_had_objects, self._disk, number
            ):
                places.append("archive's former remote storage: set archive_url again")
        elif any(file.is_remote for file in due) or not self.uploader.is_tidy(number, before):
            places.append(
                "archive's remote storage"
                + (f", which is failing: {self.uploader.problem}" if self.uploader.problem else "")
            )
        return places

    async def remove_unlisted(self, number: int) -> None:
        """Remove the files that stayed for readers when a partition's manifest was switched.

        Raises DiskError.
        """
        async with self.archives.lock:
            archive = self.archives.settled(number)
            if archive is not None:
                await archive.publish(archive.manifest)

    async def _take(self, *, is_forced: bool) -> None:
        failure: Exception | None = None
        archives = self.archives
        if not is_forced and self._may_wait():
            self._free_bytes = await self._threads.run(self._disk.free_bytes)
        async with archives.lock:
            for number in sorted(archives.keys() | self._store.replicas.keys() | archives.abandoned):
                try:
                    if number in archives.receiving:
                        continue
                    if number in self._store.replicas:
                        await self._take_partition(number, is_forced=is_forced)
                    else:
                        await archives.discard(number)
                except StoreClosingError:
                    raise
                except Exception as error:
                    # One partition that isn't archived holds the log of all; if others weren't, either, they
                    # would hold more.
                    _log.warning("partition %d: not everything could be archived: %s", number, repr(error))
                    failure = failure or error
        if failure is not None:
            raise failure

    async def _take_partition(self, number: int, *, is_forced: bool) -> None:
        archive = await self.archives.open(number)
        target = self.archives.target(number)
        if archive is None or target is None or (not is_forced and self._has_to_wait(archive)):
            return
        try:
            if is_forced or self._is_due(archive, target):
                archive.updated_ns = self._clock.monotonic_ns()
                while archive.manifest.end_offset < target:
                    if not await archive.add_slice(target):
                        return
                    if not is_forced and self._has_to_wait(archive):
                        break
            await self._rewrite_file(archive, is_forced=is_forced)
        except ArchiveError as error:
            await self.archives.handle_damage(number, error)
        else:
            self.archives.note_readable(number)

    def _is_due(self, archive: PartitionArchive, target: int) -> bool:
        waiting = target - archive.manifest.end_offset
        if waiting >= self._events:
            return True
        # A few events of a partition in which little happens would keep the log of all partitions.
        is_far_behind = 0 < self._lag_bytes_max < self._lag_bytes(archive)
        is_old = self._clock.monotonic_ns() - archive.updated_ns >= self._interval_ns
        return waiting > 0 and (is_far_behind or is_old)

    async def _rewrite_file(self, archive: PartitionArchive, *, is_forced: bool) -> None:
        """Blank one file, drop its old events, or merge files once: more of it would hold up other partitions."""
        archive.update_rules(at_once=is_forced)
        unblanked = next((file for file in archive.unblanked() if not file.is_remote), None)
        file = unblanked or archive.retention.next_file(archive.manifest.files, is_remote=False)
        if file is None or not archive.is_current:
            await self._merge_next(archive)
            return
        try:
            await (archive.sweep(file) if unblanked is None else archive.blank(file))
        except DiskFullError:
            await self._merge_next(archive)  # there may be room for that
            raise

    async def _merge_next(self, archive: PartitionArchive) -> None:
        if self.archives.settled(archive.manifest.partition) is archive:
            await archive.merge_next()

    def _has_to_wait(self, archive: PartitionArchive) -> bool:
        """Whether the store is busy, and there is room for the log until it isn't."""
        return self._may_wait() and self._lag_bytes(archive) <= min(self._lag_bytes_max, self._free_bytes)

    def _may_wait(self) -> bool:
        return self._lag_bytes_max > 0 and self._load.is_busy(
            self._clock.monotonic_ns(), self._store.events_folded
        )

    def _lag_bytes(self, archive: PartitionArchive) -> int:
        """Return how much log, of all partitions, lies behind a partition's first event that isn't archived."""
        index = self._store.partitions[archive.manifest.partition].index
        row = index.find(archive.manifest.end_offset)
        if row < 0:
            return 0
        segments = self._store.wal.synced_end.segment - index.row(row).segment
        return max(segments, 0) * self._store.wal.segment_bytes


def _list_durably(disk: Disk) -> list[str]:
    """Return a folder's files. A power failure brings back no file that the list lacks."""
    names = disk.list()
    disk.sync_dir()
    return names


def _release_memory() -> None:
    """Give back the memory that Arrow and the C library keep for the next file: a hundred megabytes and more."""
    pa.default_memory_pool().release_unused()
    release_memory()
