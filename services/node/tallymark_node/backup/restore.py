"""Creates a data directory from a backup, for a single server or for the first store of a cluster.

The restored cluster has a new identity (`new_cluster`). Each partition gets the backup's log, checkpoint and
archive, the archive under the new replica id. Normal startup recovery does the rest, and the file RESTORED
tells the server to begin a new history for each partition.

A new data directory is written under another name, and renamed last. An existing directory may be a mount
point, which can't be replaced. Its files are written to the folder `.restoring` inside it, and then moved up.
No server starts while that folder exists.

The coordinator's keys go into a file in the directory, or to a running coordinator (`keys`).

A file that the backup lacks stays listed in its checkpoint's or archive's manifest. The restored server finds
it missing, refuses what needs it, and can be repaired.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from tallymark_node.backup import layout, new_cluster
from tallymark_node.backup.keys import check_free, write_keys
from tallymark_node.backup.layout import (
    Backup,
    BackupObject,
    DamagedFile,
    DamagedObjectError,
    PartitionBackup,
)
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.data_folder import RESTORING
from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.auth.access import KEYS, KeyRecord
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.coordinator.local import write_image
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk, RealDisk
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.erased import requested_in, with_erasures
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.checkpoints.loader import restore as restore_checkpoint
from tallymark_store.engine import histories
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.packed_records import unpack_records
from tallymark_store.wal import Wal

_SYNC_BYTES: Final = 8 * 1024 * 1024  # of the log between two syncs


class DamagedFileObjectError(DamagedObjectError):
    """The object of a file is damaged or missing, and a restore could go on without that file."""


class Restorer:
    """Restores one backup.

    Args:
        target: holds the backup's objects.
        backup: the backup's manifest.
        data_dir: the folder to create, which must be missing or empty.
        node_id: the id of the restored cluster's only node.
        rng: generates ids.
        segment_bytes: the size of the log's segments.
        secrets: cluster secrets to try. One must be the secret with which the backup's secrets were
            encrypted.
        drops_secrets: whether to leave out webhooks, senders and the secrets of customer tokens.
        is_separate: as in `NewCluster`.
        skips_damaged: whether to go on without a dispensable file whose object is damaged or missing.
        erased: accounts to erase at the first start, in addition to those that the backup has as erased.
        progress: called with a description of the current step.

    Attributes:
        digests: the digest of each restored partition for which the backup has a digest.
        lacking: the files that the data directory lacks. A partition that lacks a file of its checkpoint
            has no entry in `digests`.
        key_names: the names of the access keys that are valid again after the restore.
        erased: all accounts that the restored cluster erases.
    """

    def __init__(
        self,
        target: Target,
        backup: Backup,
        data_dir: Path,
        *,
        node_id: str,
        rng: random.Random,
        segment_bytes: int,
        secrets: Sequence[str] = (),
        drops_secrets: bool = False,
        is_separate: bool = False,
        skips_damaged: bool = False,
        erased: Collection[int] = (),
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._target = target
        self._backup = backup
        self._data_dir = data_dir
        self._work = (
            data_dir / RESTORING if data_dir.is_dir() else data_dir.with_name(f".{data_dir.name}{RESTORING}")
        )
        self._segment_bytes = segment_bytes
        self._secrets = secrets
        self._drops_secrets = drops_secrets
        self._skips_damaged = skips_damaged
        self._progress = progress
        self._new = NewCluster(backup.cluster, node_id, rng, is_separate=is_separate)
        self.digests: dict[int, str] = {}
        self.lacking = backup.lacking
        self.key_names: list[str] = []
        self.erased = set(erased)

    def restore(self) -> None:
        """Create the data directory, with the coordinator's keys in a file.

        Raises:
            InvalidRequestError: the data directory is in use, or no secret decrypts the backup's secrets.
            RemoteProtocolError: the backup is damaged. No data directory is created.
            DiskError, OSError: a disk operation failed. No data directory is created.
        """
        stored = self._stored_keys()  # fail early: creating the store may take hours
        self._make_store()
        revision, items = self._keys(stored)
        write_image(self._work / "coordinator", Image(revision, 1, items))
        self._publish()

    async def restore_into(self, coordinator: Coordinator, now_ns: int) -> None:
        """Create the data directory, and write the keys to an empty coordinator.

        `now_ns` is the current Unix time. Raises as `restore` and `keys.write_keys`.
        """
        _, items = self._keys(self._stored_keys())
        await check_free(coordinator, items)  # fail early: creating the store may take hours
        self._make_store()
        await write_keys(coordinator, items, seen=self._new.seen, now_ns=now_ns)
        self._publish()

    def _make_store(self) -> None:
        """Make the store's folder, under a temporary name."""
        new_cluster.check_unused(self._data_dir, "restore", ignored=(RESTORING, "lost+found"))
        if self._work.exists():
            shutil.rmtree(self._work)  # left by an interrupted restore
        disk = RealDisk(self._work / "store")
        wal = self._new.open_log(disk, self._segment_bytes)
        try:
            for part in self._backup.partitions:
                self._restore_partition(disk, wal, part)
            self._new.end_log(disk, wal)
            self._write_restored(disk, wal)
        finally:
            wal.close()

    def _publish(self) -> None:
        if self._work.parent != self._data_dir:
            new_cluster.publish(self._work, self._data_dir)
            return
        disk = RealDisk(self._data_dir)
        for made in sorted(self._work.iterdir()):
            made.rename(self._data_dir / made.name)
        disk.sync_dir()  # before a server may start
        self._work.rmdir()
        disk.sync_dir()

    # ------------------------------------------------------------ one partition

    def _restore_partition(self, disk: Disk, wal: Wal, part: PartitionBackup) -> None:
        number = part.partition
        end = self._restore_log(wal, part)
        if end != part.end:
            raise RemoteProtocolError(
                f"the backup's log of partition {number} ends at offset {end} instead of {part.end}"
            )
        if part.checkpoint:
            self._restore_checkpoint(disk.at("checkpoints").at(folder(number)), part)
        if part.archive:
            self._restore_archive(disk.at("archive").at(folder(number)), part)
        elif part.archive_problem and part.raw_start > 0:
            from tallymark_store.archive import manifest as manifests

            lacks = manifests.Lacks(part.raw_start, part.archive_problem)
            manifests.write_lacks_file(disk.at("archive").at(folder(number)), lacks)
        if part.digest and not self._lacking_names(part, "checkpoint"):
            self._check_digest(disk, wal, part)
        wal.sync_all()

    def _restore_log(self, wal: Wal, part: PartitionBackup) -> int:
        number, end = part.partition, 0
        if not part.log and part.checkpoint:
            # All of this partition's records were dropped, because other partitions filled the later
            # segments. Its log starts at the checkpoint.
            manifest = self._manifest(part)
            end = manifest.offset
            wal.reset(number, end, epoch=manifest.epoch, append_ns=manifest.last_append_ns)
        for index, piece in enumerate(part.log):
            self._progress(f"partition {number}: log, {index + 1} of {len(part.log)}")
            data = b"".join(layout.read_object(self._target, piece.object, piece.bytes, piece.crc32c))
            if index == 0 and piece.start > 0:
                wal.reset(number, piece.start, epoch=piece.start_epoch, append_ns=piece.start_append_ns)
                end = piece.start
            waiting = 0
            for meta, payload in unpack_records(number, memoryview(data)):
                if meta.base_offset != end:
                    raise RemoteProtocolError(
                        f"the backup of partition {number} has a record at offset {meta.base_offset}, but "
                        "the previous record "
                        f"ends at {end}"
                    )
                wal.append(meta, [payload])
                end += meta.count
                waiting += len(payload)
                if waiting >= _SYNC_BYTES:
                    wal.sync_all()
                    waiting = 0
            wal.sync_all()
        return end

    def _lacking_names(self, part: PartitionBackup, kind: str) -> set[str]:
        """Return the names of a partition's lacking files of one kind."""
        return {file.name for file in self.lacking if file.partition == part.partition and file.kind == kind}

    def _copy_files(self, disk: Disk, number: int, kind: str, items: Sequence[BackupObject]) -> None:
        for item in items:
            self._progress(f"partition {number}: {item.name}")
            try:
                self._copy(disk, item)
            except DamagedObjectError as error:
                if not layout.is_dispensable(item.name):
                    raise
                if not self._skips_damaged:
                    raise DamagedFileObjectError(error.message) from error
                disk.remove(item.name)
                self.lacking.append(DamagedFile(number, item.name, kind, error.message))

    def _copy(self, disk: Disk, item: BackupObject) -> None:
        file = disk.create(item.name)
        try:
            position = 0
            for data in layout.read_object(self._target, item.object, item.bytes, item.crc32c):
                file.write(position, [data])
                position += len(data)
            file.sync()
        finally:
            file.close()

    def _manifest(self, part: PartitionBackup) -> checkpoint.Manifest:
        try:
            return msgspec.msgpack.decode(part.checkpoint, type=checkpoint.Manifest)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"the backup's checkpoint manifest can't be decoded: {error}") from None

    def _restore_checkpoint(self, disk: Disk, part: PartitionBackup) -> None:
        manifest = self._manifest(part)
        wanted = set(checkpoint.files_of(manifest)) - self._lacking_names(part, "checkpoint")
        if wanted != {item.name for item in part.checkpoint_files} or manifest.offset > part.end:
            raise RemoteProtocolError(
                f"the backup of partition {part.partition} lacks files of its checkpoint"
            )
        self._copy_files(disk, part.partition, "checkpoint", part.checkpoint_files)
        disk.sync_dir()
        try:
            manifest = verified(disk, manifest, skipped=self._lacking_names(part, "checkpoint"))
        except FileDamagedError as error:
            raise RemoteProtocolError(
                f"the backup of partition {part.partition} has a damaged checkpoint: {error}"
            ) from None
        checkpoint.publish(disk, manifest)

    def _restore_archive(self, disk: Disk, part: PartitionBackup) -> None:
        from tallymark_store.archive import manifest as manifests

        try:
            manifest = msgspec.json.decode(part.archive, type=manifests.Manifest)
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(f"the backup's archive manifest can't be decoded: {error}") from None
        if manifest.format_version > manifests.LACKS_VERSION:
            raise RemoteProtocolError(
                f"the backup's archive has format version {manifest.format_version}, which this software "
                "can't read"
            )
        wanted = {file.name for file in manifest.files} - self._lacking_names(part, "archive")
        if wanted != {item.name for item in part.archive_files}:
            raise RemoteProtocolError(f"the backup of partition {part.partition} lacks files of its archive")
        self._copy_files(disk, part.partition, "archive", part.archive_files)
        # The restored log reuses the offsets after its end, possibly for other erasures. A file must not
        # claim to have applied those.
        files = tuple(
            msgspec.structs.replace(file, erased_below=min(file.erased_below, part.end))
            for file in manifest.files
        )
        manifests.publish(
            disk, msgspec.structs.replace(manifest, copy_id=self._new.copy_ids[part.partition], files=files)
        )

    def _check_digest(self, disk: Disk, wal: Wal, part: PartitionBackup) -> None:
        """Check that the restored state has the backup's digest. Raises RemoteProtocolError."""
        self._progress(f"partition {part.partition}: comparing the state")
        partition = Partition(
            part.partition,
            dedup_window_ns=self._backup.cluster.dedup_window_ns,
            indexes=wal.partitions,
        )
        folded = disk.at("checkpoints").at(folder(part.partition))
        manifest = checkpoint.load_manifest(folded)
        if manifest is not None:
            restore_checkpoint(partition, folded, manifest)
        columns = np.zeros(COLUMNS, dtype=np.int64)
        while partition.applied < part.end:
            found = wal.read(part.partition, partition.applied)
            assert found is not None, "it was written a moment ago"
            partition.apply_logged(*found, columns)
        self.digests[part.partition] = partition.digest()
        if partition.digest() != part.digest:
            raise RemoteProtocolError(
                f"the restored state of partition {part.partition} differs from the state in the backup at "
                f"offset {part.end}"
            )

    # ------------------------------------------------------------ the marker file and the keys

    def _write_restored(self, disk: Disk, wal: Wal) -> None:
        """Write the file RESTORED, which makes the first start begin a new history of each partition.

        Periods aren't sealed from then on, until the operator ends the restore.
        """
        ends = {}
        for number in self._new.copy_ids:
            index = wal.partitions.get(number)
            ends[number] = 0 if index is None else index.last_append_ns()
        # The histories get their random names at the start, not here: the directory may be copied first, and
        # each copy needs its own names.
        histories.write_restored_file(disk, histories.Restored(ends=ends))

    def _stored_keys(self) -> list[KeyValue]:
        """Return the backup's coordinator keys, with their secrets decrypted or dropped."""
        item = self._backup.items
        data = b"".join(layout.read_object(self._target, item.object, item.bytes, item.crc32c))
        items = layout.decode_items(data)
        if self._drops_secrets:
            return self._with_erasures(encryption.without(items))
        return self._with_erasures(encryption.unseal(items, self._secrets, self._backup.cluster.cluster_id))

    def _with_erasures(self, items: list[KeyValue]) -> list[KeyValue]:
        """Return the keys with all erasures requested anew, and erased accounts removed elsewhere."""
        requested = dict.fromkeys(self.erased, self._backup.taken_ns) | requested_in(items)
        self.erased = set(requested)
        return with_erasures(items, requested, self._backup.revision)

    def _keys(self, stored: list[KeyValue]) -> tuple[int, list[KeyValue]]:
        """Return the new cluster's revision and keys, as `NewCluster.keys` does."""
        self.key_names = [decode_value(KeyRecord, key).name for key in stored if key.key.startswith(KEYS)]
        return self._new.keys(stored, self._backup.revision)
