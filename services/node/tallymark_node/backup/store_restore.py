"""Writes the logs, checkpoints and archives of a full backup to a new store's folder.

A file that the backup lacks stays listed in its checkpoint's or archive's manifest. The restored server finds
it missing, refuses what needs it, and can be repaired.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final

import msgspec
import numpy as np

from tallymark_node.backup import layout
from tallymark_node.backup.layout import (
    Backup,
    BackupObject,
    DamagedFile,
    DamagedObjectError,
    LogPart,
    PartitionBackup,
)
from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.system.memory import by_memory
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.checkpoints.loader import restore as restore_checkpoint
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.packed_records import append_packed
from tallymark_store.wal import Wal

DOWNLOADS_MAX: Final = by_memory(8, 24)  # each takes up to 16 MiB of memory


class DamagedFileObjectError(DamagedObjectError):
    """The object of a file is damaged or missing, and a restore could go on without that file."""


class StoreRestorer:
    """Restores the partitions of one backup.

    Args:
        target: holds the backup's objects.
        backup: the backup's manifest.
        copy_ids: the new replica ids, by partition.
        skips_damaged: whether to go on without a dispensable file whose object is damaged or missing.
        downloads_max: how many objects are read at a time. With 1, no thread is started.
        progress: called with a description of the current step.

    Attributes:
        digests: the digest of each restored partition for which the backup has a digest.
        lacking: the files that the folder lacks. A partition that lacks a file of its checkpoint has no entry
            in `digests`.
        damaged_objects: those that it has gone on without.
    """

    def __init__(
        self,
        target: Target,
        backup: Backup,
        copy_ids: Mapping[int, str],
        *,
        skips_damaged: bool,
        downloads_max: int,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._target = target
        self._backup = backup
        self._copy_ids = copy_ids
        self._skips_damaged = skips_damaged
        self._downloads_max = downloads_max
        self._progress = progress
        self.digests: dict[int, str] = {}
        self.lacking = backup.lacking
        self.damaged_objects: set[str] = set()

    def restore(self, disk: Disk, wal: Wal) -> None:
        """Fill a store's folder and its empty log. Raises RemoteProtocolError, DiskError, OSError."""
        if [part.partition for part in self._backup.partitions] != sorted(self._copy_ids):
            raise RemoteProtocolError(
                "the backup's manifest doesn't list each of the cluster's partitions once"
            )
        for part in self._backup.partitions:
            self._restore_partition(disk, wal, part)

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
        number = part.partition
        if not part.log and part.checkpoint:
            # All of this partition's records were dropped, because other partitions filled the later
            # segments. Its log starts at the checkpoint.
            manifest = self._manifest(part)
            _begin_log(wal, number, manifest.offset, epoch=manifest.epoch, append_ns=manifest.last_append_ns)
        if part.log and (first := part.log[0]).start > 0:
            _begin_log(wal, number, first.start, epoch=first.start_epoch, append_ns=first.start_append_ns)
        with contextlib.closing(_map_ahead(self._read, part.log, self._downloads_max)) as pieces:
            for index, data in enumerate(pieces):
                self._progress(f"partition {number}: log, {index + 1} of {len(part.log)}")
                append_packed(wal, number, data)
                wal.sync_all()
        return wal.log_end(number)

    def _read(self, piece: LogPart) -> bytes:
        return b"".join(layout.read_object(self._target, piece.object, piece.bytes, piece.crc32c))

    def _lacking_names(self, part: PartitionBackup, kind: str) -> set[str]:
        """Return the names of a partition's lacking files of one kind."""
        return {file.name for file in self.lacking if file.partition == part.partition and file.kind == kind}

    def _copy_files(self, disk: Disk, number: int, kind: str, items: Sequence[BackupObject]) -> None:
        with contextlib.closing(_map_ahead(partial(self._copy, disk), items, self._downloads_max)) as errors:
            for item, error in zip(items, errors, strict=True):
                self._progress(f"partition {number}: {item.name}")
                if error is None:
                    continue
                if not layout.is_dispensable(item.name):
                    raise error
                if not self._skips_damaged:
                    raise DamagedFileObjectError(error.message, details=error.details) from error
                disk.remove(item.name)
                self.damaged_objects.add(item.object)
                self.lacking.append(DamagedFile(number, item.name, kind, error.message))

    def _copy(self, disk: Disk, item: BackupObject) -> DamagedObjectError | None:
        """Write an object to its file. Return the error if the object is damaged or missing."""
        file = disk.create(item.name)
        try:
            position = 0
            for data in layout.read_object(self._target, item.object, item.bytes, item.crc32c):
                file.write(position, [data])
                position += len(data)
            file.sync()
        except DamagedObjectError as error:
            return error
        finally:
            file.close()
        return None

    def _manifest(self, part: PartitionBackup) -> checkpoint.Manifest:
        try:
            return msgspec.msgpack.decode(part.checkpoint, type=checkpoint.Manifest)
        except layout.DECODE_ERRORS as error:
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
        except layout.DECODE_ERRORS as error:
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
            disk, msgspec.structs.replace(manifest, copy_id=self._copy_ids[part.partition], files=files)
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


def _begin_log(wal: Wal, number: int, start: int, *, epoch: int, append_ns: int) -> None:
    if not (0 <= start < 2**62 and 0 <= epoch < 2**63 and abs(append_ns) < 2**63):
        raise RemoteProtocolError(f"the backup's log of partition {number} has an invalid start")
    wal.reset(number, start, epoch=epoch, append_ns=append_ns)


def _map_ahead[Item, T](call: Callable[[Item], T], items: Sequence[Item], width: int) -> Generator[T]:
    """Like `map`, with up to `width` calls at a time in threads. Closing waits for those calls."""
    if width == 1:
        yield from map(call, items)
        return
    running: deque[Future[T]] = deque()
    with ThreadPoolExecutor(width, "download") as threads:
        for item in items:
            running.append(threads.submit(call, item))
            if len(running) == width:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
