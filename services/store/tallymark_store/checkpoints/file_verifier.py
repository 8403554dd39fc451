"""Verifies a running store's immutable files: all of them now and then, and the damaged ones again and again.

An old month may go unread for years, and a closed bill can't be recomputed. Damage must therefore be found
while another replica or a backup still has the file. A pass begins soon after startup, and then once a week.
It visits the files in random order, so that a store that restarts often still reaches all of them.

A file that was found damaged is verified again every few seconds. If it is still damaged, the replica tells
its leader (`engine.damage`), or the next checkpoint rewrites the file from memory. If the right bytes are
back, the file is read again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Iterable
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.tasks import wait_event
from tallymark_store.archive.manifest import NAME as ARCHIVE_MANIFEST
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.fold.files.cell_files import SpilledFile
from tallymark_store.immutable_files import FileDamagedError, FileEntry, ImmutableFile
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

FIRST_PASS_S: Final = 900.0  # the delay between startup and the first pass
REST_S: Final = 7 * 86_400.0  # the pause between two passes
RECHECK_S: Final = 2.0  # the least pause between two verifications of a damaged file
BYTES_PER_SECOND: Final = 8 * 1024 * 1024
_UPGRADE_BYTES_PER_SECOND: Final = 8 * BYTES_PER_SECOND  # for files that have no entry yet


class FileVerifier:
    """Verifies the files of a store's replicas.

    Attributes:
        verified_bytes: the bytes verified since startup.
    """

    def __init__(self, files: StoreFiles, rng: random.Random) -> None:
        self.verified_bytes = 0
        self._store = files.store
        self._manifests = files.manifests
        self._archiving = files.archiving
        self._rng = rng
        self._offload = files.store.offload

    # ------------------------------------------------------------ all files

    async def run(self) -> None:
        """Give the files of an earlier format their entries, and then verify all files, pass after pass."""
        await self.add_entries()
        await asyncio.sleep(FIRST_PASS_S)
        while True:
            await self.verify_all()
            await asyncio.sleep(REST_S)

    async def verify_all(self) -> None:
        """Verify each file that exists now, at a limited rate."""
        partitions = self._served_partitions()
        files = [(partition, name) for partition in partitions for name in self._names(partition)]
        self._rng.shuffle(files)
        for partition, name in files:
            await self._verify_in_background(partition, name, BYTES_PER_SECOND)
        for partition in partitions:
            await self._verify_manifest(partition)
            await self._verify_archive_manifest(partition)

    async def add_entries(self) -> None:
        """Verify the listed files that have no entry, and publish the entries of those that pass."""
        for partition in self._served_partitions():
            manifest, found = self._manifests.get(partition.partition), {}
            for name in [] if manifest is None else checkpoint.files_without_entries(manifest):
                if entry := await self._verify_in_background(partition, name, _UPGRADE_BYTES_PER_SECOND):
                    found[name] = entry
            if found and manifest is not None:
                with contextlib.suppress(DiskError):  # the next checkpoint, or the next start, adds them
                    await self._manifests.add_entries(partition, manifest, found)

    async def _verify_in_background(self, partition: Partition, name: str, rate: int) -> FileEntry | None:
        try:
            entry = await self.verify(partition, name)
        except UnavailableError:
            return None  # the file is damaged, which is reported, or isn't in use any more
        except Exception as error:  # an error in one file must not end the pass
            _log.warning("a file could not be verified: %r", error, exc_info=not isinstance(error, DiskError))
            return None
        await asyncio.sleep(entry.size / rate)
        return entry

    async def _verify_manifest(self, partition: Partition) -> None:
        async with self._manifests.lock:
            if not self._is_served(partition) or partition.needs_log:
                return
            try:
                is_intact = await self._manifests.is_on_disk(partition)
            except DiskError as error:
                _log.warning("a manifest could not be verified: %r", error)
                return
        if not is_intact:
            _log.error("partition %d: its file MANIFEST is damaged, and is rewritten", partition.partition)
            partition.needs_log = True

    async def _verify_archive_manifest(self, partition: Partition) -> None:
        if self._archiving.archiver is None or not self._is_served(partition):
            return
        try:
            await self._archiving.archiver.archives.verify_manifest(partition.partition)
        except FileDamagedError as error:
            self._store.damage.confirm(partition)
            self._store.report_damage(partition, error)
        except (DiskError, UnavailableError) as error:
            _log.warning("a manifest could not be verified: %r", error)
        else:
            self._note_intact(partition, ARCHIVE_MANIFEST)

    def _served_partitions(self) -> list[Partition]:
        return [partition for partition in self._store.partitions.values() if partition.error is None]

    def _is_served(self, partition: Partition) -> bool:
        return self._store.partitions.get(partition.partition) is partition and partition.error is None

    # ------------------------------------------------------------ one file

    def _archive_files(self, partition: Partition) -> list[ImmutableFile]:
        archiver, number = self._archiving.archiver, partition.partition
        archive = None if archiver is None else archiver.archives.current_archive(number)
        if archive is None:
            return []
        return [archive.stored(file) for file in archive.manifest.files if not file.is_remote]

    def _names(self, partition: Partition) -> list[str]:
        """Return the files that the replica reads, and the other files of its newest checkpoint."""
        manifest = self._manifests.get(partition.partition)
        names = [file.name for file in (*partition.files(), *self._archive_files(partition))]
        return list(dict.fromkeys([*names, *([] if manifest is None else checkpoint.files_of(manifest))]))

    def needed_file(self, partition: Partition, name: str) -> ImmutableFile | None:
        """Return the file with this name, if the replica reads it. Memory has the contents of the others."""
        return _named(partition.files(), name) or _named(self._archive_files(partition), name)

    async def verify(self, partition: Partition, name: str) -> FileEntry:
        """Verify every byte of one of a replica's files, act on the result, and return the file's entry.

        Raises:
            FileDamagedError: the file is damaged, which is reported.
            UnavailableError: the replica doesn't have the file any more.
            DiskError: the disk can't be read.
        """
        number = partition.partition
        file, manifest = self.needed_file(partition, name), self._manifests.get(number)
        gone = UnavailableError(
            f"partition {number}: its file {name} was replaced: begin again", retriable=False
        )
        if not self._is_served(partition):
            raise gone
        try:
            if file is not None:
                entry: FileEntry = await self._offload(file.verify)
            elif manifest is not None and name in checkpoint.files_of(manifest):
                listed = ListedFiles(self._manifests.folder(number), manifest)
                entry = await self._offload(lambda: listed.named(name).verify())
            else:
                partition.damaged_files.pop(name, None)
                raise gone
        except FileDamagedError as error:
            # A checkpoint or a merge may have removed or rewritten the file meanwhile.
            if file is None:
                async with self._manifests.lock:
                    if not self._is_served(partition) or not self._is_still_listed(number, manifest, name):
                        raise gone from None
                    partition.needs_log = True  # the next checkpoint rewrites the file
            elif not self._is_served(partition) or self.needed_file(partition, name) is None:
                raise gone from None
            else:
                await self._on_confirmed_damage(partition, name, error)
            self._store.report_damage(partition, error)
            raise
        self.verified_bytes += entry.size
        if name in partition.damaged_files:
            await self._read_again(partition, name)
        return entry

    def _is_still_listed(self, number: int, earlier: checkpoint.Manifest | None, name: str) -> bool:
        newest = self._manifests.get(number)
        return (
            newest is not None
            and earlier is not None
            and name in checkpoint.files_of(newest)
            and newest.entries.get(name) == earlier.entries.get(name)
        )

    async def _on_confirmed_damage(self, partition: Partition, name: str, error: FileDamagedError) -> None:
        await partition.totals_lock.wait()
        file, archiver = _named(partition.files(), name), self._archiving.archiver
        if file is not None and not file.is_readable_despite(error):
            file.close()
            _rebuild_file_table(partition, file)
        is_rebuilt = (
            file is None
            and archiver is not None
            and self._is_served(partition)
            and archiver.archives.rebuild_if_in_log(partition.partition, error.message)
        )
        if not is_rebuilt:
            self._store.damage.confirm(partition)

    async def _read_again(self, partition: Partition, name: str) -> None:
        file = _named(partition.files(), name)
        if file is not None:
            await self._offload(file.open)
            await partition.totals_lock.wait()
            _rebuild_file_table(partition, file)
        elif (archiver := self._archiving.archiver) and (
            archive := archiver.archives.get(partition.partition)
        ):
            archive.reader.release(name)
        self._note_intact(partition, name)

    def _note_intact(self, partition: Partition, name: str) -> None:
        if partition.damaged_files.pop(name, None):
            _log.warning("partition %d: the file %s is intact again", partition.partition, name)

    # ------------------------------------------------------------ damaged files

    def seems_intact(self, number: int) -> bool:
        """Return whether a replica's archive is open, if it has one, and no read has found a damaged file."""
        archiver, partition = self._archiving.archiver, self._store.partitions.get(number)
        is_open = archiver is None or archiver.archives.stable_archive(number) is not None
        return is_open and partition is not None and not partition.damaged_files

    async def watch_damaged_files(self) -> None:
        """Verify the damaged files again, forever: at once when there is a new one, and then periodically."""
        found = self._store.damage.found
        while True:
            found.clear()
            size = await self.verify_damaged_files()
            if any(partition.damaged_files for partition in self._served_partitions()):
                await wait_event(found, max(RECHECK_S, size / BYTES_PER_SECOND))
            else:
                await found.wait()

    async def verify_damaged_files(self) -> int:
        """Verify each file that was found damaged. Return about how many bytes were read."""
        size = 0
        for partition in self._served_partitions():
            for name in list(partition.damaged_files):
                if name == ARCHIVE_MANIFEST:
                    await self._verify_archive_manifest(partition)
                    continue
                file = self.needed_file(partition, name)
                size += 0 if file is None else file.size
                await self._verify_in_background(partition, name, _UPGRADE_BYTES_PER_SECOND)
            if not partition.damaged_files:
                self._store.damage.clear(partition)
        return size


def _named(files: Iterable[ImmutableFile], name: str) -> ImmutableFile | None:
    return next((file for file in files if file.name == name), None)


def _rebuild_file_table(partition: Partition, file: ImmutableFile) -> None:
    """Tell the core that a cell file was opened or closed."""
    if isinstance(file, SpilledFile) and file in partition.fold.state.spilled.files:
        partition.fold.state.replace_files([file], file)
