"""Tracks the archive of each partition in a store, and whether it is usable.

An archive belongs to one replica, and carries that replica's id. A discarded replica's archive may have
events that no other store has. Its files therefore stay until the new replica has their events: from a
snapshot, which takes what it lacks from them (`incoming_archive`), or in a complete log (`_is_log_complete`).

A damaged archive is rebuilt from the log if the log is complete. Otherwise a damaged file stays listed, and
costs only the queries that need it (`engine.damage`). Without the right manifest an archive is **refused**:
its files may be the only copy of their events and stay untouched, nothing is added, and no more of the log is
dropped. An archive that ends before the log begins is also refused, because new files would hide the gap.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.archive import incoming_archive, manifest_check
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.partition_archive import PartitionArchive, Shared
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.archive.view import ArchiveView, UnreadableView
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.replication.effects import Role


class Refusal(enum.Enum):
    """Why an archive is refused."""

    MISFIT = enum.auto()  # it doesn't fit the log, so its events count as lost
    MANIFEST = enum.auto()  # its manifest is damaged
    NO_URL = enum.auto()  # it has remote files, but the store has no remote storage


class _RefusedArchive(NamedTuple):
    copy_id: str
    why: str
    kind: Refusal


class Archives(Mapping[int, PartitionArchive]):
    """A store's open archives, by partition.

    Args:
        shared: the objects that all archives use.
        disk: the folder that holds a folder for each partition.
        has_remote: whether files may be in remote storage.

    Attributes:
        root: the folder of all archives.
        lock: hold it to open or change an archive.
        receiving: partitions whose archive is arriving with a snapshot. They aren't archived meanwhile.
        awaited: partitions that installed a snapshot whose archive isn't active yet.
        abandoned: partitions with no replica here, whose discarded replica may have left an archive.
    """

    def __init__(self, shared: Shared, disk: Disk, *, has_remote: bool) -> None:
        self.root = disk
        self.lock = asyncio.Lock()
        self.receiving: set[int] = set()
        self.awaited: set[int] = set()
        self.abandoned: set[int] = set()
        self._shared = shared
        self._store = shared.store
        self._has_remote = has_remote
        self._report = shared.report
        self._open: dict[int, PartitionArchive] = {}
        self._refused: dict[int, _RefusedArchive] = {}
        self._damaged: dict[int, str] = {}  # by partition: why the archive is to be rebuilt

    def __getitem__(self, number: int) -> PartitionArchive:
        return self._open[number]

    def __iter__(self) -> Iterator[int]:
        return iter(self._open)

    def __len__(self) -> int:
        return len(self._open)

    def folder(self, number: int) -> Disk:
        """Return the folder of a partition's archive."""
        return self.root.at(folder(number))

    def stored(self, number: int, file: ArchiveFile) -> StoredFile:
        """Return a file of a partition's archive as an immutable file."""
        return StoredFile(self.folder(number), number, file)

    def copy_id(self, number: int) -> str:
        """Return the id of this store's replica of a partition, or "" if it has none."""
        replica = self._store.replicas.get(number)
        return "" if replica is None else replica.copy_id

    def archivable_end(self, number: int) -> int | None:
        """Return the offset up to which a partition can be archived now, or None if it can't be archived."""
        partition, replica = self._store.partitions.get(number), self._store.replicas.get(number)
        if partition is None or partition.error is not None:
            return None
        if replica is None or replica.role is Role.DAMAGED or self._store.stopped.is_set():
            return None
        # A quorum may have committed records before this store synced them, and the archive must never be
        # ahead of the local log.
        return min(partition.applied, replica.durable_end)

    # ------------------------------------------------------------ lookups

    def current_archive(self, number: int) -> PartitionArchive | None:
        """Return the open archive of this store's current replica, if there is one."""
        archive = self._open.get(number)
        return archive if archive is not None and archive.is_current else None

    def stable_archive(self, number: int) -> PartitionArchive | None:
        """Return the current archive, unless its manifest is in doubt or a snapshot is replacing it."""
        archive = self.current_archive(number)
        if archive is None or not archive.is_certain:
            return None
        return None if number in self.receiving or number in self.awaited else archive

    def view(self, number: int) -> ArchiveView | UnreadableView | None:
        """Return a fixed view of a partition's archive for a query, or None if there is no archive."""
        archive, partition = self.current_archive(number), self._store.partitions.get(number)
        if archive is not None:
            return ArchiveView(archive.reader, archive.manifest)
        kind = self._refused[number].kind if self.is_refused(number) else None
        if partition is None or partition.index.log_start == 0 or kind is Refusal.MISFIT:
            return None
        if kind is Refusal.MANIFEST:
            return UnreadableView(partition.index.log_start, partial(self._manifest_damage, number))
        message = f"partition {number}: {self.problem(number) or 'its archive is not open yet'}"
        return UnreadableView(partition.index.log_start, partial(UnavailableError, message))

    def _manifest_damage(self, number: int) -> FileDamagedError:
        return manifest_check.manifest_damage(self.folder(number), number, self.problem(number))

    def end_offset(self, number: int) -> int:
        """Return the offset below which the archive durably has all raw events, so the log may be dropped."""
        archive = self.current_archive(number)
        return 0 if archive is None else archive.manifest.end_offset

    def problem(self, number: int) -> str:
        """Return why a partition's archive is unusable, or "" if it is usable."""
        return self._refused[number].why if self.is_refused(number) else self._damaged.get(number, "")

    def is_refused(self, number: int) -> bool:
        """Return whether the archive of this store's current replica is refused."""
        refusal = self._refused.get(number)
        return refusal is not None and refusal.copy_id == self.copy_id(number)

    def rebuild_if_in_log(self, number: int, why: str) -> bool:
        """If the log has all events, stop using a damaged archive, and have the next `open` rebuild it."""
        if self._store.partitions[number].index.log_start > 0:
            return False
        if self._open.pop(number, None) is not None:
            self._damaged[number] = why
        return True

    def close(self, number: int) -> None:
        """Forget a partition's archive and any refusal, because another archive is replacing it on disk."""
        self._open.pop(number, None)
        self._refused.pop(number, None)
        self._damaged.pop(number, None)

    # ------------------------------------------------------------ opening; with `lock` held

    async def open_all(self) -> None:
        """Open the archives of all replicas, so that queries find them. This method takes `lock` itself."""
        # If the file REPLICAS was just created, an archive may be all that remains of a replica: keep it.
        if not self._store.replicating.file.is_new:
            self.abandoned |= self._store.partitions.keys() - self._store.replicas.keys()
        async with self.lock:
            for number in sorted(self._store.replicas):
                try:
                    await self.open(number)
                except DiskError as error:
                    self._shared.counters.failures += 1
                    self._report(f"partition {number}: its archive can't be opened yet: {error}")

    async def open(self, number: int) -> PartitionArchive | None:
        """Return the current replica's archive, opening it if needed, or None if it is unavailable.

        Raises:
            DiskError: a disk operation failed.
        """
        if self.archivable_end(number) is None or number in self.awaited:
            return None
        damage = self._damaged.pop(number, None)
        if damage is not None and await self._rebuild(number, damage):
            return None
        archive = self.current_archive(number)
        if archive is None:
            self._open.pop(number, None)
        else:
            log_start = self._store.partitions[number].index.log_start
            has_gap = archive.manifest.end_offset < log_start
            if has_gap and archive.manifest.files:
                self._refuse_gap(number, archive.manifest, log_start)
                return None
            if not has_gap and archive.is_certain:
                return archive
        if self.is_refused(number):
            return None
        return await self._open_from_disk(number)

    async def _open_from_disk(self, number: int) -> PartitionArchive | None:
        shared, disk, copy_id = self._shared, self.folder(number), self.copy_id(number)
        partition = self._store.partitions[number]
        found: manifest_check.Found = await shared.threads.run(
            manifest_check.examine,
            self.root,
            number,
            copy_id,
            partition.index.log_start,
            shared.pins.files(number),
            manifest_check.evidence_of_archive(number, copy_id, partition.archived_by),
        )
        if self._store.partitions.get(number) is not partition or self.copy_id(number) != copy_id:
            return None  # the replica was reset or replaced during the await
        lacks_url = ""
        if found.not_local and not self._has_remote:
            lacks_url = (
                f"the archive's file {found.not_local[0]} is in remote storage, but archive_url is not set"
            )
        why = found.problem or lacks_url or next((error.message for error in found.damaged), "")
        if why and await self._rebuild(number, why):
            return None
        if found.problem or lacks_url:
            self.refuse(number, why, Refusal.MANIFEST if found.problem else Refusal.NO_URL)
            return None
        manifest = await self._adopt(number, copy_id, found.manifest)
        if manifest is None:
            return None
        fresh = PartitionArchive(manifest, disk, shared)
        # Leftovers of an abandoned snapshot.
        await shared.threads.run(incoming_archive.remove_incoming, disk)
        if not fresh.is_current:
            return None  # the replica was reset during the await
        self._open[number] = fresh
        partition.archived_by = copy_id
        self._refused.pop(number, None)
        for error in found.damaged:
            self._store.report_damage(partition, error)
        return fresh

    async def _adopt(self, number: int, copy_id: str, found: Manifest | None) -> Manifest | None:
        """Fit a manifest to the log, or create one, and remove the unlisted files. None: it is refused."""
        shared, disk = self._shared, self.folder(number)
        partition = self._store.partitions.get(number)
        if partition is None:
            return None  # the replica was removed during the await
        log_start = partition.index.log_start
        if found is not None and found.end_offset < log_start:
            if found.files:
                self._refuse_gap(number, found, log_start)
                return None
            # An archive without files has no events to lose, but its record of gaps and dropped events must
            # be kept.
            found = manifests.extend_with_gap(found, log_start) if found.dropped or found.gaps else None
        if found is not None and found.end_offset > partition.log_end:
            self.refuse(number, f"it holds more than the log, which ends at offset {partition.log_end}")
            return None
        if found is None:
            # After a snapshot without an archive, the earlier raw events are unavailable. Record that in a
            # manifest at once, so that this case can be distinguished from a lost archive.
            found = Manifest(number, copy_id, end_offset=log_start, start_offset=log_start)
            if log_start > 0:
                await shared.threads.run(manifests.publish, disk, found, shared.pins.files(number))
            elif self._is_log_complete(number):
                await shared.threads.run(manifests.discard, disk)
            else:
                return None
        else:
            await shared.threads.run(manifests.remove_unlisted, disk, found, shared.pins.files(number))
        return found

    async def discard(self, number: int) -> None:
        """Remove a discarded replica's archive and its incoming files. Raises DiskError."""
        await self._shared.threads.run(_delete_archive, self.folder(number))
        self._open.pop(number, None)
        self.abandoned.discard(number)

    # ------------------------------------------------------------ damage; with `lock` held

    async def verify_manifest(self, number: int) -> None:
        """Rewrite an open archive's manifest if it is damaged, or try again to open a refused archive.

        This method takes `lock` itself.

        Raises:
            FileDamagedError: the manifest is still damaged.
            DiskError: a disk operation failed.
        """
        async with self.lock:
            if (archive := self.stable_archive(number)) is not None:
                await archive.verify_manifest()
            elif self.is_refused(number):
                if number not in self.receiving and self.archivable_end(number) is not None:
                    await self._open_from_disk(number)
                if self.is_refused(number) and self._refused[number].kind is Refusal.MANIFEST:
                    raise self._manifest_damage(number)

    async def _rebuild(self, number: int, why: str) -> bool:
        """Return whether the log begins at 0. If so, discard a damaged archive once that log is complete."""
        if self._store.partitions[number].index.log_start > 0:
            return False
        self._open.pop(number, None)
        if self._is_log_complete(number):
            self._report(f"partition {number}: archiving from the beginning: {why}")
            await self._shared.threads.run(manifests.discard, self.folder(number))
        return True

    def _is_log_complete(self, number: int) -> bool:
        """Return whether a log that begins at 0 has all events of the folder's files, so that these may go.

        The record that makes a new replica a member follows all that a discarded replica has archived.
        """
        replica = self._store.replicas.get(number)
        return replica is not None and replica.is_member and replica.role is not Role.DAMAGED

    def _refuse_gap(self, number: int, manifest: Manifest, log_start: int) -> None:
        self.refuse(
            number, f"it ends at offset {manifest.end_offset}, and the log begins at offset {log_start}"
        )

    def refuse(self, number: int, why: str, kind: Refusal = Refusal.MISFIT) -> None:
        """Stop using an archive but leave its files, which may be the only copy of their events."""
        self._open.pop(number, None)
        refusal = _RefusedArchive(self.copy_id(number), why, kind)
        if self._refused.get(number) == refusal:
            return
        self._refused[number] = refusal
        self._shared.counters.failures += 1
        self._report(f"partition {number}: its archive is left untouched, and nothing is added to it: {why}")
        if kind is Refusal.MANIFEST:
            self._store.report_damage(self._store.partitions[number], self._manifest_damage(number))


def _delete_archive(disk: Disk) -> None:
    incoming_archive.remove_incoming(disk)
    manifests.discard(disk)
