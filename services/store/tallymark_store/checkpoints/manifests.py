"""Publishes the manifests of a store's checkpoints, and removes files that no manifest lists.

One object does both. Other components write files and pass in the manifest that lists them. The order is
always: the files are durable, the manifest is published, the replica's in-memory state is updated to match,
and unlisted files are removed unless pinned (`pins`). After a crash at any point, all files of the manifest
on disk therefore exist.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints import checkpoint, incoming_checkpoint
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.ports import Offload
from tallymark_store.immutable_files import FileEntry
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.pins import Pins


def may_republish(partition: Partition, manifest: checkpoint.Manifest) -> bool:
    """Return whether a replica's newest manifest may be published again, with changes.

    It may not if a snapshot is about to replace it, or if its checkpoint was withdrawn.
    """
    return (
        manifest.offset >= partition.index.log_start and partition.error is None and not partition.needs_log
    )


class Manifests(Mapping[int, checkpoint.Manifest]):
    """The manifest of each partition's newest checkpoint, by the partition's number.

    Args:
        disk: the folder that holds a folder for each partition.
        partitions: a live view of the store's partitions.
        found: the manifests that recovery found.
        pins: protect files that are in use although no manifest lists them.
        offload: runs a blocking function in a thread.

    Attributes:
        lock: hold it to publish a checkpoint, and to write or remove its files.
    """

    def __init__(
        self,
        disk: Disk,
        partitions: Mapping[int, Partition],
        found: Mapping[int, checkpoint.Manifest],
        pins: Pins,
        offload: Offload,
    ) -> None:
        self.lock = asyncio.Lock()
        self._disk = disk
        self._partitions = partitions
        self._newest = dict(found)
        self._pins = pins
        self._offload = offload
        # By partition: a manifest whose publication failed. The disk has either this manifest or the old one.
        self._in_doubt: dict[int, tuple[Partition, checkpoint.Manifest]] = {}
        # By partition: the manifest whose file sizes were last read, and those sizes by file name.
        self._sizes: dict[int, tuple[checkpoint.Manifest, dict[str, int]]] = {}
        # By partition: the unlisted files that the last `remove_unlisted` kept only because they were pinned.
        self._kept_for_pins: dict[int, frozenset[str]] = {}

    def __getitem__(self, number: int) -> checkpoint.Manifest:
        return self._newest[number]

    def __iter__(self) -> Iterator[int]:
        return iter(self._newest)

    def __len__(self) -> int:
        return len(self._newest)

    def folder(self, number: int) -> Disk:
        """Return the folder of a partition's checkpoint."""
        return self._disk.at(folder(number))

    def _is_current_replica(self, partition: Partition) -> bool:
        return self._partitions.get(partition.partition) is partition

    # ------------------------------------------------------------ sizes

    async def measure(self) -> None:
        """Look up the sizes of newly listed files, in a thread.

        A listed file never changes, so each is opened once.
        """
        for number, manifest in list(self._newest.items()):
            measured, known = self._sizes.get(number, (None, {}))
            if measured is not manifest:
                names = checkpoint.files_of(manifest)
                known = known | {name: entry.size for name, entry in manifest.entries.items()}
                self._sizes[number] = (
                    manifest,
                    await self._offload(_read_file_sizes, self.folder(number), names, known),
                )

    def sizes(self, number: int) -> Mapping[str, int]:
        """Return the sizes of a partition's files by name, as of the last `measure`.

        Files that couldn't be opened are missing.
        """
        return self._sizes[number][1] if number in self._sizes else {}

    # ------------------------------------------------------------ publishing

    async def publish(self, partition: Partition, manifest: checkpoint.Manifest) -> bool:
        """Make a manifest the current one. Its files must be durable. Call `remove_unlisted` next.

        Returns:
            False if the replica was reset meanwhile. The checkpoint is then removed again.

        Raises:
            DiskError: a disk operation failed. Call `resolve_failed_publish` before writing anything else for
                this partition.
        """
        number, disk = partition.partition, self.folder(partition.partition)
        try:
            await self._offload(checkpoint.publish, disk, manifest)
        except DiskError:
            self._in_doubt[number] = partition, manifest
            self._pins.pin(partition, number, checkpoint.files_of(manifest))
            raise
        if not self._is_current_replica(partition):
            # An incoming snapshot and spilled files may already belong to the new replica.
            checkpoint.discard(disk, keeps_incoming=True, keeps_spilled=True)
            return False
        self._newest[number] = manifest
        return True

    async def add_entries(
        self, partition: Partition, earlier: checkpoint.Manifest, entries: Mapping[str, FileEntry]
    ) -> None:
        """Publish the newest manifest again, with entries for files that an earlier one listed without.

        This method takes `lock` itself. Raises DiskError.
        """
        async with self.lock:
            await self.resolve_failed_publish(partition)
            newest = self._newest.get(partition.partition)
            if (
                newest is None
                or not self._is_current_replica(partition)
                or not may_republish(partition, newest)
            ):
                return
            lacking = set(checkpoint.files_without_entries(newest)) & set(checkpoint.files_of(earlier))
            if gained := {name: entry for name, entry in entries.items() if name in lacking}:
                await self.publish(partition, checkpoint.with_entries(newest, gained))

    async def is_on_disk(self, partition: Partition) -> bool:
        """Return whether the disk has the newest manifest, if there is one. Hold `lock`. Raises DiskError."""
        await self.resolve_failed_publish(partition)
        newest = self._newest.get(partition.partition)
        try:
            found = await self._offload(checkpoint.load_manifest, self.folder(partition.partition))
        except checkpoint.CheckpointError:
            found = None
        return newest is None or found == newest

    async def resolve_failed_publish(self, partition: Partition) -> None:
        """After a failed `publish`, find out which manifest is on disk.

        That manifest's files must not be overwritten.

        Raises:
            DiskError: a disk operation failed again.
        """
        number, disk = partition.partition, self.folder(partition.partition)
        if number not in self._in_doubt:
            return
        publisher, written = self._in_doubt[number]
        await self._offload(disk.sync_dir)
        try:
            found = await self._offload(checkpoint.load_manifest, disk)
        except checkpoint.CheckpointError:
            found = None
        if found == written and found != self._newest.get(number):
            if publisher is not partition:  # the replica was reset in the meantime
                checkpoint.discard(disk, keeps_incoming=True, keeps_spilled=True)
            elif self._is_current_replica(partition):
                self._newest[number] = written
        del self._in_doubt[number]
        self._pins.unpin(publisher)
        if found is not None and found == self._newest.get(number):
            await self.remove_unlisted(partition)

    async def publish_snapshot(
        self, partition: Partition, manifest: checkpoint.Manifest | None = None
    ) -> checkpoint.Manifest | None:
        """Publish an installed snapshot as the replica's newest checkpoint, and return its manifest.

        Args:
            partition: the replica. Its log, which begins at the snapshot's offset, must be durable.
            manifest: the snapshot's manifest, if its files are already verified. With None, the manifest is
                read from `in-COMPLETE` and the files are verified now.

        Returns:
            None if there is no complete snapshot.

        Raises:
            DiskError: a disk operation failed. The call may be repeated.
            CheckpointError: a file is missing.
            UnavailableError: the replica was reset meanwhile.
        """
        number, disk = partition.partition, self.folder(partition.partition)
        found, error = manifest, None
        try:
            if manifest is None:
                start = partition.index.log_start
                found = await self._offload(incoming_checkpoint.finish, disk, number, start)
            else:
                await self._offload(incoming_checkpoint.publish, disk, manifest)
        except (DiskError, checkpoint.CheckpointError) as caught:
            error = caught
        if not self._is_current_replica(partition):
            checkpoint.discard(disk, keeps_spilled=True)
            raise UnavailableError(f"this replica of partition {number} was discarded")
        if error is not None:
            raise error
        if found is not None:
            for file in partition.files():
                file.staged_name = ""  # the next snapshot's files get these names
            self._newest[number] = found
            await self.remove_unlisted(partition)
        return found

    # ------------------------------------------------------------ removing

    async def remove_unlisted(self, partition: Partition) -> None:
        """Remove the files that aren't listed by the newest checkpoint, used by the fold, or pinned.

        Hold `lock`. Files that can't be removed now are left for the next call.
        """
        number, disk = partition.partition, self.folder(partition.partition)
        with contextlib.suppress(DiskError):
            # List the folder first, so that files created from now on aren't candidates.
            names: list[str] = await self._offload(disk.list)
            if not self._is_current_replica(partition):
                return
            manifest, in_use = self._newest.get(number), set(partition.fold.file_names())
            unlisted, pinned = checkpoint.unlisted_files(names, manifest, in_use), self._pins.files(number)
            self._kept_for_pins[number] = pinned.intersection(unlisted)
            left = [name for name in unlisted if name not in pinned]
            if manifest is None:
                # The folder may hold a checkpoint that only another release can read. Keep it as a fallback
                # in case the log is damaged.
                left = [name for name in left if name.startswith(checkpoint.SPILLED)]
            if left:
                await self._offload(checkpoint.remove, disk, left)

    def pop_unpinned(self) -> list[int]:
        """Return the partitions whose unlisted files have lost a pin since `remove_unlisted`, each once."""
        numbers = [
            number for number, kept in self._kept_for_pins.items() if kept and kept - self._pins.files(number)
        ]
        for number in numbers:
            del self._kept_for_pins[number]
        return numbers

    async def withdraw(self, number: int) -> None:
        """Withdraw an untrustworthy checkpoint, so that the next start folds the partition's whole log.

        Raises:
            DiskError: a disk operation failed.
        """
        async with self.lock:
            await wait_despite_cancel(self._offload(checkpoint.withdraw, self.folder(number)))

    def discard(self, number: int) -> None:
        """Remove all files in a discarded replica's checkpoint folder.

        Raises DiskError.
        """
        checkpoint.discard(self.folder(number))
        self._newest.pop(number, None)

    def forget(self, number: int) -> None:
        """Forget a partition's manifest, because its log was reset to begin at a snapshot.

        The files stay until the snapshot is published.
        """
        self._newest.pop(number, None)


def _read_file_sizes(disk: Disk, names: list[str], known: Mapping[str, int]) -> dict[str, int]:
    sizes = {name: known[name] for name in names if name in known}
    for name in names:
        if name not in sizes:  # a newer checkpoint may have removed the file
            with contextlib.suppress(DiskError), contextlib.closing(disk.open(name)) as file:
                sizes[name] = file.size()
    return sizes
