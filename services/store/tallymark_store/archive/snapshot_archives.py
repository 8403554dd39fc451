"""The archive's part in snapshots and backups: pins outgoing files, and adopts incoming files.

A replica that installs a snapshot also receives the archive below the snapshot's offset. Until that archive
is active, nothing else is archived for the partition. `incoming_archive` describes the steps on disk, and
what a crash leaves behind at each.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from tallymark_protocol.errors import UnavailableError
from tallymark_store.archive import incoming_archive
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.local_files import LocalFiles
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.partition_archive import Shared


class SnapshotArchives:
    """Connects a store's archives to the snapshots that it sends and receives, and to its backups."""

    def __init__(self, archives: Archives, files: LocalFiles, shared: Shared) -> None:
        self._archives = archives
        self._files = files
        self._store = shared.store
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
        holes = incoming_archive.missing_offsets(incoming_archive.without_damaged_files(manifest), offset)
        await self._archive_log(number, max([high for _, high in holes], default=0))
        return list(
            await self._threads.run(
                incoming_archive.plan_downloads, self._archives.folder(number), manifest, offset
            )
        )

    async def assemble(self, number: int, manifest: Manifest, offset: int) -> None:
        """Build this replica's archive from the received files. `install` activates it.

        Raises:
            ArchiveError: a file doesn't match the manifest.
            DiskError: a disk operation failed.
        """
        copy_id, disk = self._archives.copy_id(number), self._archives.folder(number)
        own = await self._threads.run(incoming_archive.read_local_manifest, disk, number, copy_id)
        async with contextlib.AsyncExitStack() as stack:
            intact = incoming_archive.without_damaged_files(manifest)
            for part in () if own is None else incoming_archive.local_ranges_to_keep(own, intact, offset):
                if part.file.is_remote and not part.is_whole:
                    await stack.enter_async_context(self._files.local_copy(number, part.file))
            made = await self._threads.run(
                incoming_archive.assemble, disk, manifest, copy_id, offset, self._threads.check
            )
        if made.gaps:
            ranges = ", ".join(f"{start} up to {end}" for start, end in made.gaps)
            self._report(
                f"partition {number}: the archive that came with the snapshot of offset {offset} begins at "
                f"offset {manifest.start_offset}; this replica keeps its own earlier files, and neither "
                f"archive has offsets {ranges}"
            )

    async def prepare_without_archive(self, number: int, offset: int) -> None:
        """Prepare for a snapshot without an archive: archive the local log, and remove incoming files.

        Raises:
            DiskError: a disk operation failed.
        """
        await self._archive_log(number, offset)
        await self._threads.run(incoming_archive.remove_incoming, self._archives.folder(number))

    async def _archive_log(self, number: int, end: int) -> None:
        """Archive the committed records below offset `end`, before a snapshot replaces the log."""
        if not end:
            return
        async with self._archives.lock:
            archive = await self._archives.open(number)
            target = min(self._archives.archivable_end(number) or 0, end)
            while archive is not None and archive.manifest.end_offset < target:
                if not await archive.add_slice(target):
                    break

    def log_replaced(self, number: int) -> None:
        """Record that a snapshot has replaced a partition's log. The received archive awaits `install`."""
        archive = self._archives.get(number)
        if archive is not None:
            # Map the old archive's files, so that running queries can finish after the files are removed.
            archive.reader.map_before_removal(archive.manifest.files)
        self._archives.close(number)
        self._archives.awaited.add(number)

    def on_replica_discarded(self, number: int) -> None:
        """Record that a replica was discarded, so that its archive and incoming files get removed."""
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
