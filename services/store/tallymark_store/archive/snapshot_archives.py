"""The archive's part in snapshots and backups: pins outgoing files, and adopts incoming files.

A replica that installs a snapshot also receives the archive below the snapshot's offset. Until that archive
is active, nothing else is archived for the partition. `incoming_archive` describes the steps on disk, and
what a crash leaves behind at each.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from msgspec.structs import replace

from tallymark_protocol.errors import UnavailableError
from tallymark_store.archive import incoming_archive, listing
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.local_files import LocalFiles
from tallymark_store.archive.manifest import ArchiveError, Manifest, file_name
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.partition_archive import Shared
from tallymark_store.archive.slices import plan_slice, write_slice
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.wal import DamagedError


class SnapshotArchives:
    """Connects a store's archives to the snapshots that it sends and receives, and to its backups."""

    def __init__(self, archives: Archives, files: LocalFiles, shared: Shared) -> None:
        self._archives = archives
        self._files = files
        self._store = shared.store
        self._clock = shared.clock
        self._threads = shared.threads
        self._pins = shared.pins
        self._counters = shared.counters
        self._report = shared.report

    # ------------------------------------------------------------ sending

    async def pin_up_to(self, reader: object, number: int, offset: int) -> Manifest | None:
        """Archive a partition up to a committed offset, then pin the files below that offset.

        The files stay pinned until `unpin`. Return None if the replica's archive is refused.

        Raises:
            DiskError: a disk operation failed.
            UnavailableError: the archive is unavailable or can't reach the offset now.
        """
        archives = self._archives
        async with archives.lock:
            archive = None if number in archives.receiving else await archives.open(number)
            if archive is None:
                if archives.is_refused(number):
                    return None
                raise UnavailableError(f"partition {number} has no archive at present")
            target = archives.archivable_end(number) or 0
            while archive.manifest.end_offset < offset:
                if target < offset or not await archive.add_slice(target):
                    raise UnavailableError(f"partition {number} can't be archived up to offset {offset}")
            manifest = archive.manifest
            self._pins.pin(
                reader, number, (file.local_name for file in manifest.files if file.start_offset < offset)
            )
        return manifest

    async def pin_current(self, reader: object, number: int) -> Manifest | None:
        """Pin the archive's current files until `unpin`. Return its manifest, or None if it isn't open."""
        while (archive := self._archives.current_archive(number)) is not None:
            if archive.is_switched.is_set():
                self._pins.pin(reader, number, (file.local_name for file in archive.manifest.files))
                return archive.manifest
            await archive.is_switched.wait()
        return None

    def unpin(self, reader: object) -> None:
        """Release a reader's pinned files, if it has any."""
        self._pins.unpin(reader)

    # ------------------------------------------------------------ receiving

    @contextlib.asynccontextmanager
    async def receiving(self, number: int) -> AsyncIterator[None]:
        """Pause archiving for a partition during the `with` block in which its archive is received."""
        async with self._archives.lock:
            self._archives.receiving.add(number)
        try:
            yield
        finally:
            self._archives.receiving.discard(number)

    async def files_to_fetch(self, number: int, manifest: Manifest, offset: int) -> list[int]:
        """Return the indexes of the offered files that this store lacks.

        Offsets that the offered archive lacks are first archived from the local log, which the snapshot will
        replace.

        Raises:
            DiskError: a disk operation failed.
        """
        await self.archive_log(number, max([high for _, high in _holes(manifest, offset)], default=0))
        return list(
            await self._threads.run(
                incoming_archive.plan_downloads, self._archives.folder(number), manifest, offset
            )
        )

    async def make_room(self, number: int, manifest: Manifest, offset: int) -> None:
        """If two archives don't fit, remove a discarded replica's files whose events the sender has intact.

        Raises DiskError.
        """
        async with self._archives.lock:
            replica = self._store.replicas.get(number)
            is_new = replica is not None and not replica.is_member and not self._log_start(number)
            if is_new and self._archives.current_archive(number) is None:
                disk, holes = self._archives.folder(number), _holes(manifest, offset)
                await self._threads.run(incoming_archive.remove_offered_files, disk, holes, offset)

    def _log_start(self, number: int) -> int:
        return self._store.partitions[number].index.log_start

    async def assemble(self, manifest: Manifest, state: Partition, offset: int) -> None:
        """Build this replica's archive from the received files and its own. `install` activates it.

        `state` is the snapshot's, which has the metrics' retention.

        Raises:
            ArchiveError: a file doesn't match the manifest.
            DiskError: a disk operation failed.
            UnavailableError: a file can't be fetched from remote storage at present.
        """
        number, holes = manifest.partition, _holes(manifest, offset)
        copy_id, disk = self._archives.copy_id(number), self._archives.folder(number)
        own = await self._own_manifest(number)
        dropped = listing.possibly_dropped(state, [manifest], offset, self._clock.now_ns())
        async with contextlib.AsyncExitStack() as stack:
            if own is not None and self._archives.current_archive(number) is not None:
                intact = incoming_archive.without_damaged_files(manifest)
                for part in incoming_archive.local_ranges_to_keep(own, intact, offset):
                    if part.file.is_remote and not part.is_whole:
                        await stack.enter_async_context(self._files.local_copy(number, part.file))
            elif holes:
                await stack.enter_async_context(self._files.all_uploads(number, holes, own))
                if own is not None and self._archives.is_refused(number) and self._files.has_remote:
                    own = replace(own, copy_id="")  # it may be stale, so only the fetched objects count
            local = incoming_archive.LocalEvents(own, dropped)
            made = await self._threads.run(
                incoming_archive.assemble, disk, manifest, copy_id, offset, local, self._threads.check
            )
        if made.gaps:
            ranges = ", ".join(f"{start} up to {end}" for start, end in made.gaps)
            self._report(
                f"partition {number}: the archive that came with the snapshot of offset {offset} begins at "
                f"offset {manifest.start_offset}; this replica keeps its own earlier files, and neither "
                f"archive has offsets {ranges}"
            )

    async def archive_log(self, number: int, end: int) -> None:
        """Write the log's readable events below offset `end` to files, before the log is replaced or emptied.

        Without an archive to add them to, the files stay unlisted. `assemble` finds them there.

        Raises DiskError.
        """
        archives, partition = self._archives, self._store.partitions[number]
        if min(end, partition.applied) <= self._log_start(number):
            return
        async with archives.lock:
            archive = await archives.open(number) or archives.current_archive(number)
            own = await self._own_manifest(number)
            if not self._has_log_of(partition):
                return
            target = min(end, partition.applied, self._store.replicas[number].durable_end)
            while archive is not None and archive.is_certain and archive.manifest.end_offset < target:
                if not await archive.add_slice(target):
                    break
            own = own if archive is None else archive.manifest
            await self._write_unlisted(partition, 0 if own is None else own.end_offset, target)

    async def _own_manifest(self, number: int) -> Manifest | None:
        """Return the open archive's manifest, or else the folder's, which may be a discarded replica's."""
        if (archive := self._archives.current_archive(number)) is not None:
            return archive.manifest
        disk = self._archives.folder(number)
        found: Manifest | None = await self._threads.run(incoming_archive.read_local_manifest, disk, number)
        return found

    def _has_log_of(self, partition: Partition) -> bool:
        number = partition.partition
        return self._store.partitions.get(number) is partition and number in self._store.replicas

    async def _write_unlisted(self, partition: Partition, start: int, target: int) -> None:
        number, threads = partition.partition, self._threads
        disk, source = self._archives.folder(number), WalSource(self._store.wal, number)
        while self._has_log_of(partition) and (start := max(start, self._log_start(number))) < target:
            if (planned := plan_slice(source, start, target)) is None:
                return
            start, names = planned.end_offset, MetricNames(partition.fold.schemas)
            name = file_name(planned.start_offset, planned.end_offset)
            if await threads.run(listing.intact_file, disk, number, name) is None:
                with contextlib.suppress(DamagedError):  # the next slice may be readable
                    await threads.run(write_slice, disk, number, names, planned, threads.check)
                    await threads.run(disk.sync_dir)
            self._store.wal.segments.release_before(planned.cursor.segment)

    def log_replaced(self, number: int) -> None:
        """Record that a snapshot has replaced a partition's log. The received archive awaits `install`."""
        archive = self._archives.get(number)
        if archive is not None:
            # Map the old archive's files, so that running queries can finish after the files are removed.
            archive.reader.map_before_removal(archive.manifest.files)
        self._archives.close(number)
        self._archives.awaited.add(number)

    def on_replica_discarded(self, number: int) -> None:
        """Record that a replica was discarded, so that its archive goes unless a new replica follows."""
        self._archives.awaited.discard(number)
        self._archives.abandoned.add(number)

    async def install(self, number: int, offset: int) -> None:
        """Activate the archive received with the snapshot that the log begins with, if there is one.

        Raises:
            DiskError: a disk operation failed. The call may be repeated.
        """
        archives, disk = self._archives, self._archives.folder(number)
        async with archives.lock:
            if number not in archives.awaited:
                return
            try:
                await self._threads.run(
                    incoming_archive.activate, disk, number, offset, self._pins.files(number)
                )
            except ArchiveError as error:
                await self._threads.run(incoming_archive.remove_incoming, disk)
                self._counters.failures += 1
                self._report(
                    f"partition {number}: the archive received with the snapshot is skipped: {error}"
                )
            archives.awaited.discard(number)
            await archives.open(number)


def _holes(offered: Manifest, offset: int) -> list[tuple[int, int]]:
    """Return the ranges of offsets below `offset` for which the sender has no intact file."""
    return incoming_archive.missing_offsets(incoming_archive.without_damaged_files(offered), offset)
