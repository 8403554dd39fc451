"""Writes a backup of a running cluster.

A backup contains the keys and partitions of one cut (`cuts`). The partitions are read one at a time. All logs
are read first, because a store can't drop any part of its log until then. If a store fails during the backup,
the writer takes a new cut.

Objects that already exist in the target aren't read again. A file's name identifies its content. The log is
read from where the newest backup's log ends, provided that the leader's log matches at that offset.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import google_crc32c
import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.cuts import Cut, Cutter, PinSet, UnstableClusterError
from tallymark_node.backup.layout import Backup, BackupObject, LogPart, PartitionBackup
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    RemoteProtocolError,
    ServerError,
    UnavailableError,
)
from tallymark_protocol.messages import BackupFile, BackupPiece
from tallymark_runtime.cluster.records import read_cluster
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.data_format import LaterFormatError
from tallymark_runtime.object_stores.targets import Target, write_object
from tallymark_runtime.recovery import encryption
from tallymark_store.checkpoints.checkpoint import Manifest, files_of
from tallymark_store.replicas.packed_records import unpack_records

T = TypeVar("T")

PART_BYTES: Final = 8 * 1024 * 1024  # log bytes per object; later backups merge smaller objects
SMALL_PART_BYTES: Final = 64 * 1024  # the next backup always rewrites a last object this small
CUTS_MAX: Final = 8  # attempts at a cut, with growing pauses
ATTEMPTS: Final = 5  # at reading one partition's log or files within a cut
RETRY_S: Final = 0.5  # the first pause


class Incomplete(msgspec.Struct, frozen=True):
    """A partition whose archive the backup lacks."""

    partition: int
    reason: str
    raw_events_from: int  # a log offset


class _ArchiveDamagedError(RemoteProtocolError):
    """A file of an archive is damaged, missing or unreadable."""


class Summary(msgspec.Struct):
    """The figures of a finished backup, for the command's output."""

    number: int = 0  # the backup's number
    bytes: int = 0  # the size of all its objects
    written_bytes: int = 0  # the size of the objects that the target didn't have yet
    objects: int = 0
    written_objects: int = 0
    ends: list[int] = []  # by partition: the offset at which it was backed up
    incomplete: list[Incomplete] = []
    plain_secrets: int = 0  # how many records, such as webhooks, have unencrypted secrets


class BackupWriter:
    """Writes one backup.

    Args:
        target: receives the objects.
        coordinator: the cluster's coordinator.
        rng: generates the tokens of pin sets, and the jitter for reconnecting.
        digests: whether to record a digest of each partition's state.
        secret: the cluster secret, which encrypts the other secrets; "" leaves them unencrypted.
        timeout_s: the timeout of each call.
        progress: called with a description of the current step.
    """

    def __init__(
        self,
        target: Target,
        coordinator: Coordinator,
        rng: random.Random,
        *,
        digests: bool = False,
        secret: str = "",
        timeout_s: float = 30.0,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._target = target
        self._coordinator = coordinator
        self._cutter = Cutter(coordinator, rng, digests=digests, timeout_s=timeout_s)
        self._secret = secret
        self._progress = progress
        self._summary = Summary()
        self._logs: dict[int, tuple[LogPart, ...]] = {}  # by partition: the log objects in the target
        self._written: set[str] = set()  # names of objects

    async def run(self, now_ns: int) -> Summary:
        """Write the backup. After an error, no new backup exists.

        Raises:
            TallymarkError: a leader can't be reached, data is damaged, or the definitions kept changing.
            OSError: the target can't be written.
        """
        try:
            return await self._run(now_ns)
        finally:
            await self._cutter.close()

    async def _run(self, now_ns: int) -> Summary:
        cluster = await read_cluster(self._coordinator)
        known = await asyncio.to_thread(layout.numbers, self._target)
        newest = await self._newest(known, cluster.cluster_id)
        if newest is not None:
            self._logs = {part.partition: part.log for part in newest.partitions}
        cut, partitions = await self._read(cluster.partition_count)
        items = cut.items
        if self._secret:
            items = await asyncio.to_thread(encryption.seal, items, self._secret, cluster.cluster_id)
        else:
            self._summary.plain_secrets = encryption.count(items)
        backup = Backup(
            format_version=layout.format_version(cut.data_format, is_sealed=encryption.is_sealed(items)),
            number=0,  # assigned when the manifest is written
            taken_ns=now_ns,
            cluster=cluster,
            revision=cut.revision,
            items=await self._keys(items),
            partitions=tuple(partitions),
        )
        number, manifest_bytes = await asyncio.to_thread(layout.write_manifest, self._target, backup)
        summary, objects = self._summary, backup.objects
        written = self._written & objects.keys()  # without objects of failed attempts
        summary.number, summary.bytes = number, backup.bytes + manifest_bytes
        summary.objects, summary.written_objects = len(objects) + 1, len(written) + 1
        summary.written_bytes = sum(objects[name] for name in written) + manifest_bytes
        summary.incomplete = [
            Incomplete(part.partition, part.archive_problem, part.raw_start) for part in backup.incomplete
        ]
        summary.ends = [partition.end for partition in backup.partitions]
        return summary

    async def _newest(self, known: list[int], cluster_id: str) -> Backup | None:
        """Return the newest readable backup if it is of this cluster. Its log objects can be reused."""
        for number in reversed(known):
            try:
                backup = await asyncio.to_thread(layout.load_manifest, self._target, number)
            except (RemoteProtocolError, LaterFormatError, OSError):
                continue
            return backup if backup.cluster.cluster_id == cluster_id else None
        return None

    async def _keys(self, items: list[KeyValue]) -> BackupObject:
        data = msgspec.msgpack.encode(items)
        crc = int(google_crc32c.value(data))
        # The name needs a strong hash: no offset identifies this content, and callers could craft a CRC
        # collision.
        digest = hashlib.blake2b(data, digest_size=16).hexdigest()
        name = layout.object_name("coordinator", f"{digest}-keys", crc, len(data))
        if not await self._exists(name, len(data)):
            await self._write(name, data)
        return BackupObject(name, "keys", len(data), crc)

    # ------------------------------------------------------------ one cut

    async def _read(self, partition_count: int) -> tuple[Cut, list[PartitionBackup]]:
        """Read all partitions as of one cut; start over if a store is lost or the keys changed."""
        for attempt in range(CUTS_MAX):
            try:
                async with self._cutter.cut(partition_count) as cut:
                    return cut, await self._read_partitions(cut)
            except UnavailableError as error:
                if attempt == CUTS_MAX - 1:
                    if isinstance(error, UnstableClusterError):  # not "unavailable": the servers do respond
                        raise ServerError(error.message, code=error.code) from error
                    raise
                self._progress(f"starting over: {error.message}")
                await asyncio.sleep(RETRY_S * (attempt + 1))
        raise AssertionError("the last attempt returns or raises")

    async def _read_partitions(self, cut: Cut) -> list[PartitionBackup]:
        for pin_set in cut.pin_sets:
            log = await self._with_retries(
                cut, pin_set, partial(self._log, pin_set, self._logs.get(pin_set.number, ()))
            )
            self._logs[pin_set.number] = tuple(log)
            await pin_set.release_log()
        found = []
        for pin_set in cut.pin_sets:
            found.append(await self._with_retries(cut, pin_set, partial(self._partition, cut, pin_set)))
            await pin_set.end()
        return found

    async def _with_retries(self, cut: Cut, pin_set: PinSet, read: Callable[[], Awaitable[T]]) -> T:
        """Read from a pin set, with retries. A retry is safe, because the pinned state doesn't change."""
        for attempt in range(ATTEMPTS):
            cut.check()
            try:
                return await read()
            except UnavailableError as error:
                if not error.retriable:
                    raise
                if attempt == ATTEMPTS - 1:
                    if await pin_set.keep_alive():  # the store is alive, so another cut wouldn't help
                        raise ServerError(error.message, code=error.code) from error
                    raise
                await asyncio.sleep(RETRY_S * (attempt + 1))
        raise AssertionError("the last attempt returns or raises")

    # ------------------------------------------------------------ one partition

    async def _partition(self, cut: Cut, pin_set: PinSet) -> PartitionBackup:
        """Back up a partition's checkpoint and archive. Its log must have been read already."""
        number, plan = pin_set.number, pin_set.plan
        self._progress(f"partition {number}")
        archive, problem, archive_files = plan.archive, plan.archive_problem, []
        checkpoint_files = []
        for file in await pin_set.list_checkpoint():
            checkpoint_files.append(await self._file(pin_set, file))
            cut.check()
        wanted = files_of(msgspec.msgpack.decode(plan.checkpoint, type=Manifest)) if plan.checkpoint else []
        if {file.name for file in checkpoint_files} != set(wanted):
            raise RemoteProtocolError(
                f"partition {number}: the store's file list doesn't match its checkpoint"
            )
        for file in plan.files:
            if file.kind not in ("checkpoint", "archive"):
                raise RemoteProtocolError(f"the store backs up a file of an unknown kind: {file.kind!r:.40}")
            if file.kind == "checkpoint" or problem:
                continue
            try:
                archive_files.append(await self._file(pin_set, file))
            except _ArchiveDamagedError as error:
                # An archive with a missing file would look complete, so omit the whole archive. The
                # checkpoint and the log are still worth backing up.
                archive, problem, archive_files = b"", error.message, []
            cut.check()
        return PartitionBackup(
            partition=number,
            end=plan.log_end,
            checkpoint=plan.checkpoint,
            archive=archive,
            checkpoint_files=tuple(checkpoint_files),
            archive_files=tuple(archive_files),
            log=self._logs[number],
            digest=plan.digest,
            archive_problem=problem,
        )

    async def _file(self, pin_set: PinSet, file: BackupFile) -> BackupObject:
        number = pin_set.number
        name = layout.object_name(f"{file.kind}-{number:04d}", file.name, file.crc32c, file.bytes)
        found = BackupObject(name, file.name, file.bytes, file.crc32c)
        if await self._exists(name, file.bytes):
            return found
        writer = await asyncio.to_thread(self._target.create, name)
        try:
            position = crc = 0
            while position < file.bytes:
                try:
                    data = (await pin_set.read(file.name, position)).data
                except UnavailableError as error:
                    if file.kind == "archive" and error.code == ErrorCode.PARTITION_DAMAGED:
                        raise _ArchiveDamagedError(error.message) from error
                    raise
                if not data:
                    if file.kind == "archive":
                        raise _ArchiveDamagedError(f"its file {file.name} ends at byte {position}")
                    raise UnavailableError(f"{file.name} ends at {position} bytes", retriable=False)
                crc = google_crc32c.extend(crc, data)
                await asyncio.to_thread(writer.write, data)
                position += len(data)
                self._progress(f"partition {number}: {file.name}, {position} of {file.bytes} bytes")
            if (position, crc) != (file.bytes, file.crc32c):
                if file.kind == "archive":
                    raise _ArchiveDamagedError(f"its file {file.name} is damaged: its checksum is wrong")
                raise RemoteProtocolError(
                    f"partition {number}: the store's file {file.name} is damaged: its checksum has changed"
                )
        except BaseException:
            await asyncio.to_thread(writer.abort)
            raise
        await asyncio.to_thread(writer.commit)  # some targets upload only on commit
        self._written.add(name)
        return found

    async def _exists(self, name: str, size: int) -> bool:
        return await asyncio.to_thread(self._target.size, name) == size

    async def _write(self, name: str, data: bytes) -> None:
        await asyncio.to_thread(write_object, self._target, name, data)
        self._written.add(name)

    # ------------------------------------------------------------ the log

    async def _log(self, pin_set: PinSet, earlier: tuple[LogPart, ...]) -> list[LogPart]:
        number, plan = pin_set.number, pin_set.plan
        state_end = msgspec.msgpack.decode(plan.checkpoint, type=Manifest).offset if plan.checkpoint else 0
        if state_end < plan.log_start:
            raise UnavailableError(
                f"partition {number}: the store has no checkpoint that reaches the start of its log",
                retriable=False,
            )
        kept = await self._reusable_parts(pin_set, earlier)
        offset = kept[-1].end if kept else plan.log_start
        parts, skip = list(kept), 0
        data = bytearray()
        first: BackupPiece | None = None  # the first piece of the current object
        start = offset
        while offset < plan.log_end:
            piece = await pin_set.read("", offset, skip=skip)
            if not piece.data:
                raise UnavailableError(
                    f"partition {number}: its log ends at offset {offset}", retriable=False
                )
            first = first or piece
            data += piece.data
            offset, skip = piece.next_offset, piece.next_skip
            self._progress(f"partition {number}: log, offset {offset} of {plan.log_end}")
            if skip == 0 and (len(data) >= PART_BYTES or offset >= plan.log_end):
                parts.append(await self._part(number, bytes(data), start, offset, first))
                data, first, start = bytearray(), None, offset
        return parts

    async def _reusable_parts(self, pin_set: PinSet, earlier: tuple[LogPart, ...]) -> list[LogPart]:
        """Return an earlier backup's log objects that match the pinned log and are still needed."""
        plan = pin_set.plan
        parts = [part for part in earlier if part.end <= plan.log_end]
        del parts[reusable_part_count([part.bytes for part in parts]) :]
        needed = [part for part in parts if part.end > plan.log_start]
        if not needed or needed[0].start > plan.log_start:
            return []
        for part in needed:
            if await asyncio.to_thread(self._target.size, part.object) != part.bytes:
                return []
        # Two logs that have a record of the same epoch ending at the same offset are identical below it.
        last = needed[-1]
        try:
            piece = await pin_set.read("", last.end)
        except InvalidRequestError:
            return []  # no record ends there
        if (piece.epoch, piece.append_ns) != (last.end_epoch, last.end_append_ns):
            return []
        return needed

    async def _part(self, number: int, data: bytes, start: int, end: int, first: BackupPiece) -> LogPart:
        """Check that packed records cover `[start, end)` without a gap, and store them as an object."""
        offset, epoch, append_ns = start, first.epoch, first.append_ns
        for meta, _ in unpack_records(number, memoryview(data)):
            if meta.base_offset != offset:
                raise RemoteProtocolError(
                    f"partition {number}: a record at offset {meta.base_offset} follows the end at {offset}"
                )
            offset, epoch, append_ns = offset + meta.count, meta.epoch, meta.append_ns
        if offset != end:
            raise RemoteProtocolError(f"partition {number}: the log's records end at {offset}, not {end}")
        crc = int(google_crc32c.value(data))
        name = layout.object_name(f"log-{number:04d}", f"{start:020d}-{end:020d}", crc, len(data))
        if not await self._exists(name, len(data)):
            await self._write(name, data)
        return LogPart(name, start, end, len(data), crc, first.epoch, first.append_ns, epoch, append_ns)


def reusable_part_count(sizes: Sequence[int]) -> int:
    """Return how many of a log's first objects the next backup reuses, given their sizes.

    It rewrites the rest. An object is rewritten only if it is tiny, or the later objects together are at
    least as large. A backup's size is therefore proportional to the new records, and a log has few small
    objects.
    """
    kept, later = len(sizes), 0
    for index in reversed(range(len(sizes))):
        if sizes[index] >= PART_BYTES:
            break
        if sizes[index] <= max(later, SMALL_PART_BYTES):
            kept = index
        later += sizes[index]
    return kept


def document(summary: Summary) -> dict[str, Any]:
    """Return a summary as a JSON document."""
    return dict(msgspec.to_builtins(summary))
