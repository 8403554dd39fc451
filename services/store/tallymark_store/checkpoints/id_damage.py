"""Handles a file of event ids that can't be opened or merged.

A restart would need the file. If its ids are still in memory, the next checkpoint writes them to a new file.
Otherwise the replica is damaged.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_files import Entry
from tallymark_store.checkpoints.integrity import DamagedFileError, check_ids, replica_damage_error
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition


class IdDamage:
    """Looks for damage in a store's files of event ids."""

    def __init__(self, files: StoreFiles) -> None:
        self._store = files.store
        self._manifests = files.manifests
        self._offload = files.store.offload
        self._unreadable: dict[int, str] = {}  # by partition: the file whose last read failed

    async def investigate(
        self,
        partition: Partition,
        disk: Disk,
        entries: Sequence[Entry],
        error: checkpoint.CheckpointError | DiskError,
    ) -> None:
        """Find out which of these id files caused `error`, and report it if the replica needs the file."""
        for entry in entries:
            found = await self._find_file_damage(partition, disk, entry, error)
            newest = self._manifests.get(partition.partition)
            if (
                found is not None
                and newest is not None
                and entry in newest.id_files
                and self._store.partitions.get(partition.partition) is partition
                and (damage := replica_damage_error(partition, found)) is not None
            ):
                self._store.report_damage(partition, damage)

    async def _find_file_damage(
        self, partition: Partition, disk: Disk, entry: Entry, error: checkpoint.CheckpointError | DiskError
    ) -> DamagedFileError | None:
        name, _, _ = entry
        if not isinstance(error, DiskError):
            try:
                await self._offload(check_ids, disk, entry)
            except DamagedFileError as damaged:
                return damaged
            return None
        # Don't verify a file with a bad sector: verifying maps the file, and the read would kill the process.
        if error.name != name or not error.is_bad_sector:
            return None
        is_in_use = any(file.name == name for file in partition.judged.dedup.files)
        is_repeated = self._unreadable.get(partition.partition) == name
        self._unreadable[partition.partition] = name
        # The first failure may be transient, so a replica that needs the file counts as damaged only after
        # the second.
        return DamagedFileError(name, str(error)) if is_repeated or not is_in_use else None
