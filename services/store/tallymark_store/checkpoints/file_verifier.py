"""Verifies a store's immutable files in the background: month, cell, alert and archive files.

An old month may go unread for years, and a closed bill can't be recomputed. Damage must therefore be found
while another replica or a backup still has the file. A pass begins soon after startup, and then once a week.
It visits the files in random order, so that a store that restarts often still reaches all of them.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.archive.manifest import ArchiveError
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.incoming_checkpoint import size_and_checksum
from tallymark_store.checkpoints.integrity import (
    DamagedFileError,
    check_blocks,
    opener_of,
    replica_damage_error,
)
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver
    from tallymark_store.queries.scan.archived_files import ArchiveFile

_log = logging.getLogger(__name__)

FIRST_PASS_S: Final = 900.0  # the delay between startup and the first pass
REST_S: Final = 7 * 86_400.0  # the pause between two passes
BYTES_PER_SECOND: Final = 8 * 1024 * 1024
_READ_ATTEMPTS: Final = 3  # after this many I/O errors, a file counts as damaged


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

    async def run(self) -> None:
        """Verify all files in one pass after another, forever."""
        await asyncio.sleep(FIRST_PASS_S)
        while True:
            await self.verify_all()
            await asyncio.sleep(REST_S)

    async def verify_all(self) -> None:
        """Verify each file that exists now, at a limited rate."""
        checks = [
            check for partition in self._store.partitions.values() for check in self._file_checks(partition)
        ]
        self._rng.shuffle(checks)
        for check in checks:
            try:
                size = await check()
            except Exception as error:  # an error in one file must not end the pass
                _log.warning(
                    "a file could not be verified: %r", error, exc_info=not isinstance(error, DiskError)
                )
                continue
            self.verified_bytes += size
            await asyncio.sleep(size / BYTES_PER_SECOND)

    def _file_checks(self, partition: Partition) -> list[Callable[[], Awaitable[int]]]:
        checks: list[Callable[[], Awaitable[int]]] = [
            partial(self._verify_checkpoint_file, partition.partition, name)
            for name in self._checkpoint_file_names(partition)
        ]
        archiver = self._archiving.archiver
        if (
            archiver is not None
            and (archive := archiver.archives.stable_archive(partition.partition)) is not None
        ):
            files = [file for file in archive.manifest.files if not file.is_remote]
            checks += [
                partial(self._verify_archive_file, archiver, partition.partition, file) for file in files
            ]
        return checks

    def _served_partition(self, number: int) -> Partition | None:
        partition = self._store.partitions.get(number)
        return partition if partition is not None and partition.error is None else None

    def _checkpoint_file_names(self, partition: Partition) -> list[str]:
        """Return the files of the newest checkpoint, and the spilled files that the next one will list."""
        names = partition.fold.file_names()
        if (manifest := self._manifests.get(partition.partition)) is not None:
            names = [*manifest.month_files, *manifest.cell_files, *manifest.alert_files, *names]
        return list(dict.fromkeys(names))

    async def _verify_checkpoint_file(self, number: int, name: str) -> int:
        """Verify a checkpoint's file, unless it was removed meanwhile. Return its size."""
        partition = self._served_partition(number)
        if partition is None or name not in self._checkpoint_file_names(partition):
            return 0
        try:
            size: int = await self._offload(_verify_file, self._manifests.folder(number), name, number)
        except DamagedFileError as error:
            # Check again under the lock: a snapshot may have replaced the file, or a checkpoint removed it.
            async with self._manifests.lock:
                is_in_use = self._served_partition(
                    number
                ) is partition and name in self._checkpoint_file_names(partition)
                if is_in_use and (damage := replica_damage_error(partition, error)) is not None:
                    if self._store.can_restore(partition):
                        self._store.report_damage(partition, damage)
                    else:
                        self._store.report_damaged_file(partition, name, damage.message)
            return 0
        return size

    async def _verify_archive_file(self, archiver: Archiver, number: int, file: ArchiveFile) -> int:
        """Verify an archive file, unless it was removed meanwhile. Return its size."""
        from tallymark_store.archive.merge import verify_checksum

        partition, archive = self._served_partition(number), archiver.archives.stable_archive(number)
        if partition is None or archive is None or file not in archive.manifest.files:
            return 0
        try:
            await self._offload(verify_checksum, archiver.archives.folder(number), file)
        except ArchiveError as error:
            async with archiver.archives.lock:
                if (
                    archiver.archives.stable_archive(number) is not archive
                    or file not in archive.manifest.files
                ):
                    return 0
                message = f"partition {number}: {error}"
                if partition.index.log_start == 0:
                    archiver.archives.mark_damaged(number, str(error))
                elif self._store.can_restore(partition):
                    self._store.report_damage(partition, DamagedError(message, partition=number))
                else:
                    self._store.report_damaged_file(partition, file.name, message)
        return file.bytes


def _verify_file(disk: Disk, name: str, number: int) -> int:
    """Verify a file, and return its size. Raises DamagedFileError, DiskError."""
    # Read the file without mapping it first, because a bad sector in a mapping kills the process.
    for attempt in range(_READ_ATTEMPTS):
        try:
            size, _ = size_and_checksum(disk, name)
        except checkpoint.CheckpointError as error:
            raise DamagedFileError(name, str(error)) from None
        except DiskError as error:
            if error.errno != errno.EIO:
                raise
            if attempt == _READ_ATTEMPTS - 1:
                raise DamagedFileError(name, f"checkpoint file {name} can't be read: {error}") from None
        else:
            break
    check_blocks(disk, name, number, opener_of(name))
    return size
