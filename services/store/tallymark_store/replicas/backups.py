"""The store's side of `tallymark cluster backup`: pins a partition, and serves its files in pieces.

A partition's backup consists of its newest checkpoint, its archive files, and its log from the first
remaining record to the last record written at that moment, once that record is committed. It therefore
contains every event that an earlier receipt acknowledged. The backup is consistent whatever happens
meanwhile: committed records never change, and a `pin_sets.PinSet` pins the files and the log.

A backup pins all partitions at the same moment and then reads them one by one, which may take hours. Pinning
therefore doesn't read the checkpoint, and the calls arrive in this order::

    StoreBackup(token)        pins the partition, and lists the archive files
    StoreBackupRead           reads the log; the last call unpins it
    StoreBackup(is_kept)      verifies the checkpoint files, and lists them
    StoreBackupRead           reads files; the last call unpins them

A move pins a partition in the same way, and then follows it by pinning only the log (`StoreBackup.log_from`).

Without a token, all files are listed at once.

A store refuses the commands of earlier releases. They would miss kinds of files that they don't know, and
would give the backup a format that lets an earlier release restore it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import BackupFile, BackupPiece, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_runtime.server.handlers import handles
from tallymark_store.archive import manifest as archives
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import has_other_replicas, refuse_damaged
from tallymark_store.replicas.packed_records import pack_record
from tallymark_store.replicas.pin_sets import PinLimits, PinnedFile, PinSet, PinSets
from tallymark_store.wal import DamagedError

PIECE_BYTES_MAX: Final = 4 * 1024 * 1024
ARCHIVE_NOT_OPEN: Final = "it is not open yet"  # an `archive_problem` that passes soon after a start
_TOKEN_CHARACTERS_MAX: Final = 64
# A store may lead all partitions, and a backup pins all of them at once. The limit allows for four backups,
# including killed ones whose pins haven't expired.
PIN_LIMITS: Final = PinLimits(count_max=4 * limits.PARTITIONS_MAX, idle_ns=120_000_000_000)


class Backups:
    """Handles the calls of a backup: `StoreBackup` and `StoreBackupRead`.

    `disk` is the store's folder, and `new_token` returns a random backup token.
    """

    def __init__(
        self, files: StoreFiles, disk: Disk, pin_sets: PinSets, new_token: Callable[[], str]
    ) -> None:
        self._store = files.store
        self._disk = disk
        self._pin_sets = pin_sets
        self._archiving = files.archiving
        self._new_token = new_token
        self._offload = files.store.offload

    @handles
    async def begin(self, call: StoreBackup) -> BackupPlan:
        """Pin a partition's current files and log. With `is_kept`, list the pinned checkpoint files.

        Raises:
            InvalidRequestError: the caller is of an earlier release, or the token is too long or in use.
            UnavailableError: this store doesn't lead the partition, has too many pin sets, or hasn't yet
                published the snapshot at which its log begins.
            DiskError: a file can't be read.
        """
        if call.is_kept:
            return await self._list_checkpoint(self._active_pin_set(call.token))
        if call.data_format < DATA_FORMAT:
            raise InvalidRequestError(
                f"this command is of an earlier release, and can't copy data of format {DATA_FORMAT}: "
                "upgrade the `tallymark` command to the server's version, and run it again"
            )
        number = call.partition
        if len(call.token) > _TOKEN_CHARACTERS_MAX or self._pin_sets.get(call.token) is not None:
            raise InvalidRequestError("the backup token is too long or already in use")
        if call.log_from >= 0:
            return await self._pin_log(call)
        partition = self._store.serving(number)
        start = partition.index.log_start  # the checkpoint and the archive cover earlier records
        token = call.token or self._new_token()
        pin_set = self._begin_pin_set(token, partition, start)
        manifest = pin_set.manifest
        try:
            if start > (0 if manifest is None else manifest.offset):
                raise UnavailableError(
                    f"partition {number}: its log begins at offset {start}, which no checkpoint reaches yet; "
                    "try again later"
                )
            # Pin the archive before choosing the log's end, so that the archive doesn't reach beyond that
            # end.
            archive = (
                None
                if self._archiving.archiver is None
                else await self._archiving.archiver.snapshots.pin_current(pin_set, number)
            )
            problem = "" if archive is not None else await self._archive_problem(number, start)
            if archive is not None:
                pin_set.files += await self._pin_sets.check_archived(
                    pin_set, archive.files, is_incremental=True
                )
                archive = archives.as_all_local(archive)  # the backup includes files in remote storage
            # The receipt of an ASYNC append may have been sent before its record was committed.
            await self._store.wait_committed(partition, partition.log_end)
            pin_set.log_end, digest = partition.high_watermark, ""
            if call.digest:
                try:
                    digest, pin_set.log_end = await self._store.folding.digest(partition)
                except FileDamagedError as error:  # the backup goes on without a digest
                    refuse_damaged(self._store, partition, error)
            if not call.token:
                await self._pin_sets.check(pin_set, is_incremental=True)
            if self._store.serving(number) is not partition:
                raise UnavailableError(f"this replica of partition {number} was discarded")
            self._pin_sets.open(pin_set)
        except BaseException:
            self._pin_sets.end(pin_set)
            raise
        return BackupPlan(
            token=token,
            log_start=start,
            log_end=pin_set.log_end,
            checkpoint=b"" if manifest is None else msgspec.msgpack.encode(manifest),
            archive=b"" if archive is None else msgspec.json.encode(archives.with_lowest_version(archive)),
            files=_as_backup_files(pin_set.files),
            digest=digest,
            archive_problem=problem,
            now_ns=self._store.clock.now_ns(),
        )

    def _begin_pin_set(self, token: str, partition: Partition, log_start: int) -> PinSet:
        pin_set = self._pin_sets.begin(token, partition, PIN_LIMITS, log_start=log_start)
        if pin_set is None:
            raise UnavailableError(
                "this store has reached its limit of data pinned for other backups; try again later"
            )
        return pin_set

    async def _pin_log(self, call: StoreBackup) -> BackupPlan:
        """Pin a partition's log from an offset to its current end. Raises as `begin`."""
        store = self._store
        if call.is_last:
            await store.moving.renew()
            if not store.moving.is_closed:
                raise UnavailableError("the cluster isn't closed")
        partition = store.serving(call.partition, also_closed=True)
        if call.log_from < partition.index.log_start:
            raise _log_gone_error(call.partition)
        pin_set = self._begin_pin_set(call.token, partition, call.log_from)
        try:
            await store.wait_committed(partition, partition.log_end)
            pin_set.log_end = partition.high_watermark
            self._pin_sets.open(pin_set)
        except BaseException:
            self._pin_sets.end(pin_set)
            raise
        return BackupPlan(
            call.token, call.log_from, pin_set.log_end, b"", b"", [], now_ns=store.clock.now_ns()
        )

    async def _list_checkpoint(self, pin_set: PinSet) -> BackupPlan:
        """Verify and list the checkpoint files of a pin set. Raises as `begin`."""
        await self._pin_sets.check(pin_set, is_incremental=True)
        files = _as_backup_files(file for file in pin_set.files if file.is_of_checkpoint)
        return BackupPlan(
            pin_set.name, pin_set.log_start, pin_set.log_end, checkpoint=b"", archive=b"", files=files
        )

    async def _archive_problem(self, number: int, start: int) -> str:
        """Return why the backup can't include the partition's archive, or "" if it needs no archive."""
        if self._archiving.archiver is not None:
            return self._archiving.archiver.archives.problem(number) or (
                ARCHIVE_NOT_OPEN if start > 0 else ""
            )
        names = await self._offload(self._disk.at("archive").at(folder(number)).list)
        if start == 0 or not {archives.NAME, archives.LACKS} & set(names):
            return ""  # the partition never had an archive, or its log has everything
        if archives.NAME in names:
            return "archiving is off, and the existing archive gets no new events"
        return "it was restored without its archive"

    @handles
    async def read(self, call: StoreBackupRead) -> BackupPiece:
        """Return a piece of the named file, or of the log if no file is named.

        A length of 0 releases the pin set.

        Raises:
            InvalidRequestError: the backup has no such piece.
            UnavailableError: the pin set has ended, or another replica takes over from this damaged one. The
                backup must begin again.
            DamagedError: an only replica's log is damaged, or the file is.
            DiskError: another file can't be read.
        """
        pin_set = self._active_pin_set(call.token)
        if call.length == 0:
            self._pin_sets.end(pin_set)
            return BackupPiece(b"")
        length = min(call.length, PIECE_BYTES_MAX)
        if length < 0 or call.position < 0 or call.skip < 0:
            raise InvalidRequestError("the length, position and skip of a backup read must not be negative")
        if call.has_log:
            self._pin_sets.release_log(pin_set)
            return BackupPiece(b"")
        if not call.name:
            return await self._read_log(pin_set, call, length)
        file = next((file for file in pin_set.files if file.name == call.name), None)
        if file is None or call.position > file.size:
            raise InvalidRequestError(
                f"{call.name!r:.80} is not a file of this backup, or the position is beyond its end"
            )
        return BackupPiece(await self._read_file(pin_set, file, call.position, length))

    def _active_pin_set(self, token: str) -> PinSet:
        pin_set = self._pin_sets.touch(token, PIN_LIMITS)
        if pin_set is None:
            raise UnavailableError(
                "the files of this backup are not pinned any more: begin again", retriable=False
            )
        return pin_set

    async def _read_file(self, pin_set: PinSet, file: PinnedFile, position: int, length: int) -> bytes:
        number = pin_set.number
        try:
            return await self._pin_sets.read(pin_set, file, position, length)
        except FileMissingError:
            self._pin_sets.end(pin_set)
            raise UnavailableError(
                f"partition {number}: {file.name} is gone: begin again", retriable=False
            ) from None
        except DiskError as error:
            if not error.is_bad_sector:
                raise
            # A bad sector is damage of this one file, so that the backup continues with the other files.
            raise DamagedError(
                f"partition {number}: the file {file.name} can't be read: {error}", partition=number
            ) from error

    async def _read_log(self, pin_set: PinSet, call: StoreBackupRead, length: int) -> BackupPiece:
        number, offset = pin_set.number, call.position
        partition = self._store.partitions.get(number)
        index = self._store.wal.partitions.get(number)
        if partition is None or index is None or not pin_set.log_start <= offset <= pin_set.log_end:
            raise InvalidRequestError("the offset is outside the log of this backup")
        if offset < index.log_start:
            raise _log_gone_error(number)
        if not index.is_boundary(offset):
            raise InvalidRequestError("no record begins at that offset")
        epoch, append_ns = index.epoch_before(offset), index.append_ns_before(offset)
        try:
            data, next_offset, next_skip = await self._offload(
                self._read_packed_records, number, offset, pin_set.log_end, call.skip, length
            )
        except DamagedError as error:
            self._store.folding.check_not_discarded(partition)
            if offset < index.log_start:  # the pin set has ended during the read
                raise _log_gone_error(number) from None
            # No other reader may ever need this record, and every backup would fail on it. An only replica
            # keeps serving: its totals are right, and nothing could restore it.
            if has_other_replicas(self._store, number):
                self._pin_sets.end(pin_set)
                refuse_damaged(self._store, partition, error)
            raise
        self._store.folding.check_not_discarded(partition)
        return BackupPiece(data, next_offset, next_skip, epoch, append_ns)

    def _read_packed_records(
        self, number: int, offset: int, end: int, skip: int, length: int
    ) -> tuple[bytes, int, int]:
        """Return up to `length` bytes of packed records, and the `offset` and `skip` of the next piece.

        The bytes start `skip` bytes into the record at `offset`.
        """
        parts: list[bytes] = []
        left = length
        while offset < end and left > 0:
            found = self._store.wal.read(number, offset)
            if found is None:
                raise _log_gone_error(number)
            packed = pack_record(*found)
            part = packed[skip : skip + left]
            parts.append(part)
            left -= len(part)
            skip += len(part)
            if skip < len(packed):
                break
            offset, skip = found[0].base_offset + found[0].count, 0
        return b"".join(parts), offset, skip


def _log_gone_error(number: int) -> UnavailableError:
    """Return the error for a pinned log that was released, or replaced by a snapshot."""
    return UnavailableError(
        f"partition {number}: the log of this backup is gone: begin again",
        retriable=False,
        details={"is_gone": True},
    )


def _as_backup_files(files: Iterable[PinnedFile]) -> list[BackupFile]:
    return [
        BackupFile(
            "checkpoint" if file.is_of_checkpoint else "archive",
            file.name,
            file.size,
            file.crc32c,
            file.damage,
            file.head_crc,
        )
        for file in files
    ]
