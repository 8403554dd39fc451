"""Pins a partition's files while another store or a backup reads them in pieces.

One reader's pinned files are a `PinSet`. Snapshots (`snapshot_sender`) and backups (`backups`) use separate
messages, but both pin files here. A pin set covers the files of the newest checkpoint, the log from a given
offset, and optionally archive files. The files are verified before they are read. A backup skips the files
that its target already has, so a file is verified only if the backup reads it. A pin set ends when its reader
releases it, when the reader has been idle for too long, or when the replica is discarded.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable
from typing import NamedTuple

import google_crc32c
import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, FileMissingError
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.file_verifier import FileVerifier
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.fold.files.alert_files import head_crc
from tallymark_store.immutable_files import FileDamagedError, FileEntry, ImmutableFile
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import ArchiveFile


class PinLimits(msgspec.Struct, frozen=True):
    """The limits on the pin sets of one purpose: backups or snapshots."""

    count_max: int  # the most pin sets that may exist at once
    idle_ns: int  # a pin set expires this long after its reader's last request


class PinnedFile(NamedTuple):
    """One file of a pin set."""

    name: str
    size: int  # bytes
    crc32c: int
    archived: ArchiveFile | None = None  # the file's entry in the archive's manifest, if it has one
    content: bytes | None = None  # the bytes of a file that exists only in memory
    damage: str = ""  # why the file is known to be damaged; `size` and `crc32c` are the undamaged file's
    head_crc: str = ""  # as in `BackupFile`

    @property
    def is_of_checkpoint(self) -> bool:
        """Whether the file belongs to the checkpoint."""
        return self.archived is None and self.content is None


class PinSet:
    """The files of one partition that are pinned for one reader.

    Attributes:
        name: identifies the pin set in the reader's requests.
        partition: the replica that owns the files.
        manifest: the checkpoint's manifest, or None if the partition has no checkpoint.
        log_start: the log is pinned from this offset on. No log is pinned if it equals `log_end`.
        log_end: the reader may read the log below this offset.
        files: the checkpoint's files once they are verified, followed by the other files.
        unchecked: the names of the files that are verified when they are first read.
        is_ready: whether the reader may request files.
        times_sent: how often the last piece of the checkpoint was sent in a snapshot.
    """

    def __init__(
        self,
        name: str,
        partition: Partition,
        manifest: checkpoint.Manifest | None,
        pin_limits: PinLimits,
        log_start: int,
    ) -> None:
        self.name = name
        self.partition = partition
        self.manifest = manifest
        self.pin_limits = pin_limits
        self.log_start = self.log_end = log_start
        self.files: list[PinnedFile] = []
        self.unchecked: set[str] = set()
        self.is_ready = False
        self.times_sent = 0
        self.asked_ns = 0  # the time of the reader's last request, or of `open`

    @property
    def number(self) -> int:
        """The partition's number."""
        return self.partition.partition


class PinSets:
    """All pin sets of a store."""

    def __init__(self, files: StoreFiles, verifier: FileVerifier) -> None:
        self._store = files.store
        self._verifier = verifier
        self._manifests = files.manifests
        self._pins = files.pins
        self._clock = files.store.clock
        self._archiving = files.archiving
        self._offload = files.store.offload
        self._pin_sets: dict[str, PinSet] = {}  # by name

    # ------------------------------------------------------------ pinning

    def begin(
        self, name: str, partition: Partition, pin_limits: PinLimits, *, log_start: int
    ) -> PinSet | None:
        """Pin a partition's newest checkpoint. Return None if the limit of pin sets is reached.

        Next, call `check`, add other files, and call `open`. Call `end` if any of that fails.

        Args:
            name: identifies the pin set in the reader's requests.
            partition: the replica that owns the files.
            pin_limits: the limits for this purpose.
            log_start: the log is pinned from this offset on.
        """
        self.expire()
        if (
            sum(pin_set.pin_limits is pin_limits for pin_set in self._pin_sets.values())
            >= pin_limits.count_max
        ):
            return None
        manifest = self._manifests.get(partition.partition)
        pin_set = self._pin_sets[name] = PinSet(name, partition, manifest, pin_limits, log_start)
        files = [] if manifest is None else checkpoint.files_of(manifest)
        self._pins.pin(pin_set, pin_set.number, files, log_start=log_start)
        return pin_set

    async def check(self, pin_set: PinSet, *, is_incremental: bool = False) -> None:
        """Verify and list the checkpoint's files, so that no damage is copied unnoticed.

        With `is_incremental`, a file whose checksum the manifest has is verified only when it is read.

        Raises:
            UnavailableError: the reader must begin again: a newer checkpoint replaces this one, or another
                replica takes over from this damaged one.
            DiskError: a file can't be read.
        """
        manifest, partition = pin_set.manifest, pin_set.partition
        if manifest is None:
            return
        listed = []
        for name in checkpoint.files_of(manifest):
            entry, damage = manifest.entries.get(name), ""
            if entry is None or not is_incremental or name in partition.damaged_files:
                try:
                    entry = await self._verify(pin_set, name)
                except FileDamagedError as error:
                    damage = error.message
            else:
                pin_set.unchecked.add(name)
            size, crc32c = (0, 0) if entry is None else (entry.size, entry.crc32c)
            head = entry.head if entry is not None and name.startswith(checkpoint.ALERTS) else b""
            listed.append(PinnedFile(name, size, crc32c, damage=damage, head_crc=head_crc(head)))
        pin_set.files = [*listed, *(file for file in pin_set.files if not file.is_of_checkpoint)]

    async def check_archived(
        self, pin_set: PinSet, files: Iterable[ArchiveFile], *, is_incremental: bool = False
    ) -> list[PinnedFile]:
        """Verify pinned files of the archive as `check` does, and return them. Raises as `check`."""
        listed = []
        for file in files:
            damage = ""
            if file.is_remote:
                pass  # it is verified when it is fetched
            elif is_incremental and file.name not in pin_set.partition.damaged_files:
                pin_set.unchecked.add(file.name)
            else:
                try:
                    await self._verify(pin_set, file.name, file)
                except FileDamagedError as error:
                    damage = error.message
            listed.append(PinnedFile(file.name, file.bytes, file.crc32c, archived=file, damage=damage))
        return listed

    def _immutable_file(self, pin_set: PinSet, name: str, archived: ArchiveFile | None) -> ImmutableFile:
        """Return a pinned file. Call it in a thread, because a file without an entry is read."""
        if archived is not None:
            assert self._archiving.archiver is not None, "only an archive's files are listed as such"
            return self._archiving.archiver.archives.stored(pin_set.number, archived)
        assert pin_set.manifest is not None, "the file is a checkpoint's"
        return ListedFiles(self._manifests.folder(pin_set.number), pin_set.manifest).named(name)

    async def _verify(self, pin_set: PinSet, name: str, archived: ArchiveFile | None = None) -> FileEntry:
        """Verify a file of the pinned checkpoint, or the `archived` file.

        Raises:
            FileDamagedError: the file is damaged, and no better copy is to be expected.
            UnavailableError, DiskError: as `check`.
        """
        partition = pin_set.partition
        with contextlib.suppress(FileDamagedError):
            entry: FileEntry = await self._offload(
                lambda: self._immutable_file(pin_set, name, archived).verify()
            )
            return entry
        archiver = self._archiving.archiver
        if archived is not None and archiver and archiver.archives.stable_archive(pin_set.number) is None:
            # The manifest on the disk may be a later one, which doesn't list the file.
            raise UnavailableError(
                f"partition {pin_set.number}: {name} is gone: begin again", retriable=False
            )
        try:
            await self._verifier.verify(partition, name)
        except FileDamagedError as error:
            is_needed = partition.error is None and self._verifier.needed_file(partition, name) is not None
            if is_needed and not self._store.damage.can_fail_over(pin_set.number):
                raise
            raise UnavailableError(
                f"{error.message}; it is being replaced: begin again", retriable=False
            ) from None
        raise UnavailableError(
            f"partition {pin_set.number}: its file {name} has changed: begin again", retriable=False
        )

    def open(self, pin_set: PinSet) -> None:
        """Allow the reader to request files.

        Raises:
            UnavailableError: the pin set has ended, because the replica was discarded.
        """
        if self._pin_sets.get(pin_set.name) is not pin_set:
            raise UnavailableError(f"this replica of partition {pin_set.number} was discarded")
        pin_set.is_ready = True
        pin_set.asked_ns = self._clock.monotonic_ns()

    # ------------------------------------------------------------ reading

    def get(self, name: str) -> PinSet | None:
        """Return the pin set with this name, whether or not it is ready."""
        return self._pin_sets.get(name)

    def touch(self, name: str, pin_limits: PinLimits) -> PinSet | None:
        """Return the ready pin set with this name and purpose, or None, and reset its idle time."""
        pin_set = self._pin_sets.get(name)
        if pin_set is None or pin_set.pin_limits is not pin_limits or not pin_set.is_ready:
            return None
        pin_set.asked_ns = self._clock.monotonic_ns()
        return pin_set

    async def read(self, pin_set: PinSet, file: PinnedFile, position: int, length: int) -> bytes:
        """Return a piece of a file from memory, disk or remote storage. The last piece may be short.

        Raises:
            FileMissingError: the file is gone, as happens when a damaged archive is rebuilt from the log.
            DiskError: the file can't be read.
            FileDamagedError: the file is damaged.
            UnavailableError: as in `check`, or the file is in remote storage, which doesn't respond.
        """
        if file.content is not None:
            return file.content[position : position + length]
        if file.name in pin_set.unchecked:
            await self._verify(pin_set, file.name, file.archived)
            pin_set.unchecked.discard(file.name)
        if file.archived is None:
            disk = self._manifests.folder(pin_set.number)
            data: bytes = await self._offload(read_piece, disk, file.name, position, length)
            return data
        assert self._archiving.archiver is not None, "only an archive's files are listed as such"
        disk = self._archiving.archiver.archives.folder(pin_set.number)
        for _ in range(2):  # the file may be renamed between the look-up and the read
            with contextlib.suppress(FileMissingError):
                async with self._archiving.archiver.files.local_copy(pin_set.number, file.archived) as name:
                    archived: bytes = await self._offload(read_piece, disk, name, position, length)
                    return archived
        raise FileMissingError("open", file.name, errno.ENOENT)

    # ------------------------------------------------------------ unpinning

    def release_log(self, pin_set: PinSet) -> None:
        """Unpin the log once the reader has it: all partitions share the log, so pinning it costs most."""
        pin_set.log_start = pin_set.log_end
        if self._pin_sets.get(pin_set.name) is pin_set:
            files = [] if pin_set.manifest is None else checkpoint.files_of(pin_set.manifest)
            self._pins.pin(pin_set, pin_set.number, files)

    def end(self, pin_set: PinSet) -> None:
        """Unpin all files of a pin set."""
        if self._pin_sets.get(pin_set.name) is pin_set:
            del self._pin_sets[pin_set.name]
        self._pins.unpin(pin_set)
        if self._archiving.archiver is not None:
            self._archiving.archiver.snapshots.unpin(pin_set)

    def expire(self) -> None:
        """End the pin sets whose readers have been idle for too long."""
        now_ns = self._clock.monotonic_ns()
        for pin_set in list(self._pin_sets.values()):
            if pin_set.is_ready and now_ns - pin_set.asked_ns > pin_set.pin_limits.idle_ns:
                self.end(pin_set)

    def forget(self, number: int) -> None:
        """End the pin sets of a partition whose replica was discarded."""
        for pin_set in [pin_set for pin_set in self._pin_sets.values() if pin_set.number == number]:
            self.end(pin_set)


def in_memory_file(name: str, content: bytes) -> PinnedFile:
    """Return a file that exists only in memory."""
    return PinnedFile(name, len(content), int(google_crc32c.value(content)), content=content)


def read_piece(disk: Disk, name: str, position: int, length: int) -> bytes:
    """Return a piece of a file. Raises DiskError."""
    with contextlib.closing(disk.open(name)) as file:
        return file.read(position, length).tobytes()
