"""Lists a running store's damaged files for a backup, and puts the backup's copies in their place."""

from __future__ import annotations

import contextlib
from typing import Literal, NamedTuple

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_runtime.disk import Disk
from tallymark_store.archive import manifest as archive_manifests
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.file_verifier import FileVerifier
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.immutable_files import FileEntry


class WantedFile(NamedTuple):
    """A damaged file that a replica reads."""

    partition: int
    name: str
    kind: Literal["checkpoint", "archive"]
    entry: FileEntry
    folder: Disk

    @property
    def staged_name(self) -> str:
        """The name in `folder` under which the copy arrives. A start removes such files."""
        prefix = archive_manifests.INCOMING if self.kind == "archive" else checkpoint.INCOMING
        return f"{prefix}copy-{self.name}"


class DamagedFiles:
    """The damage that a store has found. `disk` is the store's folder."""

    def __init__(self, files: StoreFiles, verifier: FileVerifier, disk: Disk) -> None:
        self.disk = disk
        self._files = files
        self._partitions = files.store.partitions
        self._verifier = verifier

    def names(self) -> set[tuple[int, str]]:
        """Return the partition and the name of each damaged file that memory can't replace."""
        return {
            (number, name)
            for number, partition in self._partitions.items()
            for name in partition.damaged_files
            if name == archive_manifests.NAME or self._verifier.needed_file(partition, name) is not None
        }

    def has_lost_files(self) -> bool:
        """Return whether an operator has accepted the loss of a file."""
        return any(file.is_lost for one in self._partitions.values() for file in one.fold.files())

    def unserved_partitions(self) -> list[int]:
        """Return the partitions that serve nothing because of damage."""
        return [
            number
            for number, partition in self._partitions.items()
            if partition.error is not None and partition.error.code == ErrorCode.PARTITION_DAMAGED
        ]

    def wanted(self, number: int, name: str) -> WantedFile | None:
        """Describe a damaged file; None if a copy of it wouldn't be served."""
        partition = self._partitions[number]
        file = self._verifier.needed_file(partition, name)
        if file is None or file.entry is None or partition.error is not None:
            return None
        if isinstance(file, StoredFile):
            return WantedFile(number, name, "archive", file.entry, file.folder)
        return WantedFile(number, name, "checkpoint", file.entry, file.folder)

    async def replace(self, file: WantedFile) -> None:
        """Serve the synced copy at `staged_name`, or remove it if it came too late. Raises DiskError."""
        offload, archiver = self._files.store.offload, self._files.archiving.archiver
        owner = archiver.archives if archiver and file.kind == "archive" else self._files.manifests
        async with owner.lock:
            listed = self.wanted(file.partition, file.name)
            if listed is None or listed.entry != file.entry:
                await offload(checkpoint.remove, file.folder, [file.staged_name])
                return
            await wait_despite_cancel(offload(file.folder.rename, file.staged_name, file.name))
        await offload(file.folder.sync_dir)
        with contextlib.suppress(UnavailableError):  # the verifier has reported it
            await self._verifier.verify(self._partitions[file.partition], file.name)
