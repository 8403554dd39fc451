"""The archive's part in snapshots and backups: pins files while they are read, and adopts the files that arrive with a snapshot.

A replica that installs a snapshot also receives the archive below the snapshot's offset. Until that archive
is active, nothing else is archived for the partition. `incoming_archive` describes the steps on disk, and
what a crash leaves behind at each.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.archive import incoming_archive
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.local_files import LocalFiles
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.merge import verify
from tallymark_store.archive.partition_archive import Shared
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError


class SnapshotArchives:
    """The archives of a store, for the snapshots that it sends and receives, and for its backups.

    Args:
        archives: whose files go along.
        files: the same on this disk.
        shared: what the archives have in common.
        report: told, in sentences, what needs attention.
    """

    def __init__(
        self, archives: Archives, files: LocalFiles, shared: Shared, report: Callable[[str], None]
    ) -> None:
        self._archives = archives
        self._files = files
        self._store = shared.store
        self._threads = shared.threads
        self._pinned = shared.pinned
        self._counters = shared.counters
        self._report = report

    # ------------------------------------------------------------ sending

    async def lend(self, reader: object, number: int, offset: int) -> Manifest | None:
        """Archive a partition up to a committed offset, verify the files below, and keep them until `give_back`.

        Returns None where the archive of this copy was refused.

        Raises:
            DiskError: the disk refused.
            UnavailableError: there is no such archive at present.
        """
        archives = self._archives
        async with archives.lock:
            archive = None if number in archives.receiving else await archives.open(number)
            if archive is None:
                if archives.is_refused(number):
                    return None
                raise UnavailableError(f"partition {number} has no archive at present")
            target = archives.target(number) or 0
            while archive.manifest.end_offset < offset:
                if target < offset or not await archive.add_slice(target):
                    raise UnavailableError(f"partition {number} can't be archived up to offset {offset}")
            manifest = archive.manifest
            files = [file for file in manifest.files if file.start_offset < offset]
            self._pinned.pin(reader, number, files)
        try:
            for file in files:
                if not file.is_remote:  # such a file is verified when it is fetched
                    await self._threads.run(verify, archive.disk, file)
        except ArchiveError as error:
            self.give_back(reader)
            async with archives.lock:
                if archives.get(number) is archive:
                    with contextlib.suppress(DiskError):  # what is wrong is found again
                        await archives.handle_damage(number, error)
            raise UnavailableError(f"partition {number}: {error}") from error
        except BaseException:
            self.give_back(reader)
            raise
        archives.note_readable(number)
        return manifest

    async def keep(self, reader: object, number: int) -> Manifest | None:
        """Keep the files of a partition's archive, as it is, until `give_back`; None where there is no open archive."""
        while (archive := self._archives.current(number)) is not None:
            if archive.is_switched.is_set():
                self._pinned.pin(reader, number, archive.manifest.files)
                return archive.manifest
            await archive.is_switched.wait()
        return None

    def give_back(self, reader: object) -> None:
        """Release the files that were kept for a reader, if there are any."""
        self._pinned.unpin(reader)

    # ------------------------------------------------------------ receiving

    @contextlib.asynccontextmanager
    async def receiving(self, number: int) -> AsyncIterator[None]:
        """Archive nothing of a partition for the time of a block, in which its archive comes in."""
        async with self._archives.lock:
            self._archives.receiving.add(number)
        try:
            yield
        finally:
            self._archives.receiving.discard(number)

    async def files_to_fetch(self, number: int, manifest: Manifest, offset: int) -> list[int]:
        """Return the places in an offered manifest of the files that this store lacks.

        Offsets that the offered archive lacks are archived here first: the snapshot takes their log away.

        Raises:
            DiskError: the disk refused.
        """
        holes = incoming_archive.holes(manifest, offset)
        await self._archive_log(number, max([high for _, high in holes], default=0))
        return list(
            await self._threads.run(incoming_archive.plan, self._archives.folder(number), manifest, offset)
        )

    async def assemble(self, number: int, manifest: Manifest, offset: int) -> None:
        """Make this copy's archive of the files that came in; `install` puts it in force.

        Raises:
            ArchiveError: a file is not what the manifest says.
            DiskError: the disk refused.
        """
        copy_id, disk = self._archives.copy_id(number), self._archives.folder(number)
        own = await self._threads.run(incoming_archive.own_archive, disk, number, copy_id)
        async with contextlib.AsyncExitStack() as stack:
            for part in () if own is None else incoming_archive.own_parts(own, manifest, offset):
                if part.file.is_remote and not part.is_whole:
                    await stack.enter_async_context(self._files.at_hand(number, part.file))
            made = await self._threads.run(
                incoming_archive.assemble, disk, manifest, copy_id, offset, self._threads.check
            )
        if made.gaps:
            ranges = ", ".join(f"{start} up to {end}" for start, end in made.gaps)
            self._report(
                f"partition {number}: the archive that came with the snapshot of offset {offset} begins at "
                "offset "
                f"{manifest.start_offset}; this replica keeps its own earlier files, and neither archive has "
                f"offsets {ranges}"
            )

    async def receive_none(self, number: int, offset: int) -> None:
        """Prepare for a snapshot without an archive: archive this copy's log, and remove files of an earlier try.

        Raises:
            DiskError: the disk refused.
        """
        await self._archive_log(number, offset)
        await self._threads.run(incoming_archive.clear, self._archives.folder(number))

    async def _archive_log(self, number: int, end: int) -> None:
        """Archive the committed part of a log below an offset, before a snapshot takes the log's place."""
        if not end:
            return
        async with self._archives.lock:
            archive = await self._archives.open(number)
            target = min(self._archives.target(number) or 0, end)
            while archive is not None and archive.manifest.end_offset < target:
                if not await archive.add_slice(target):
                    break

    def log_replaced(self, number: int) -> None:
        """Note that a partition's log begins with a snapshot: the archive that came in waits for `install`."""
        archive = self._archives.get(number)
        if archive is not None:
            # Queries that read the present archive go on with files that will be removed.
            with contextlib.suppress(ArchiveDamagedError):
                archive.reader.keep(archive.manifest.files)
        self._archives.close(number)
        self._archives.awaited.add(number)

    def copy_discarded(self, number: int) -> None:
        """Note that the archive of a partition's copy, and the files that came in for it, are of no use."""
        self._archives.awaited.discard(number)
        self._archives.abandoned.add(number)

    async def install(self, number: int, offset: int) -> None:
        """Put the archive in force that came in with the snapshot that the log begins with, if there is one.

        Raises:
            DiskError: the disk refused; call it again.
        """
        archives, disk = self._archives, self._archives.folder(number)
        async with archives.lock:
            if number not in archives.awaited:
                return
            try:
                await self._threads.run(
                    incoming_archive.finish, disk, number, offset, self._pinned.names(number)
                )
            except ArchiveError as error:
                await self._threads.run(incoming_archive.clear, disk)
                self._counters.failures += 1
                self._report(
                    f"partition {number}: the archive received with the snapshot is skipped: {error}"
                )
            archives.awaited.discard(number)
            await archives.open(number)
