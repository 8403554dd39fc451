"""Writes a backup of a running cluster.

A backup contains the keys and partitions of one cut (`cuts`). All logs are read first, because a store can't
drop any part of its log until then. If a store fails during the backup, the writer takes a new cut.

Objects that already exist in the target aren't copied again, unless `reuse` finds them damaged. A file's name
identifies its content. The log is read from where the log of the cluster's newest backup ends, provided that
the leader's log matches at that offset.

A file that is damaged at the store costs only that file: the backup lists the target's intact copy, or else
records the file as lacking. Only a partition's state file is indispensable.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import google_crc32c
import msgspec

from tallymark_node.backup import deletions, format_marks, history, layout
from tallymark_node.backup.cuts import PIECE_BYTES, Cut, Cutter, PinSet, UnstableClusterError
from tallymark_node.backup.layout import (
    Backup,
    BackupObject,
    DamagedFile,
    LackingFile,
    LogPart,
    PartitionBackup,
)
from tallymark_node.backup.requests import REQUESTS_MAX, for_each
from tallymark_node.backup.reuse import ReuseCheck
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    RemoteProtocolError,
    ServerError,
    UnavailableError,
)
from tallymark_protocol.messages import BackupFile, BackupPiece
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.catalogs.erasures import pack
from tallymark_runtime.cluster.records import Cluster, read_cluster
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.object_stores.targets import Target, write_object
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.erased import has_filed
from tallymark_runtime.system.memory import by_memory
from tallymark_store.checkpoints.checkpoint import Manifest, files_of
from tallymark_store.engine.ports import Offload
from tallymark_store.replicas.backups import ARCHIVE_NOT_OPEN
from tallymark_store.replicas.packed_records import pack_record, unpack_records

PART_BYTES: Final = 8 * 1024 * 1024  # log bytes per object; later backups merge smaller objects
SMALL_PART_BYTES: Final = 64 * 1024  # the next backup always rewrites a last object this small
CUTS_MAX: Final = 8  # attempts at a cut, with growing pauses
ATTEMPTS: Final = 5  # at reading one partition's log or files within a cut
MANIFESTS_MAX: Final = 3  # attempts at a manifest whose objects no other command deletes
RETRY_S: Final = 0.5  # the first pause
_LARGE_COPIES_MAX: Final = by_memory(1, 4)  # logs or large files at a time; each takes up to 32 MiB


class Incomplete(msgspec.Struct, frozen=True):
    """A partition whose archive the backup lacks."""

    partition: int
    reason: str
    raw_events_from: int  # a log offset


class _FileDamagedError(RemoteProtocolError):
    """A file of a checkpoint or an archive is damaged, missing or unreadable at the store."""


class Summary(msgspec.Struct):
    """The figures of a finished backup, for the command's output."""

    number: int = 0  # the backup's number
    bytes: int = 0  # the size of all its objects
    written_bytes: int = 0  # the size of the objects that the target didn't have yet
    objects: int = 0
    written_objects: int = 0
    reused_bytes: int = 0  # the size of the objects that the target had already
    verified_bytes: int = 0  # the size of the reused objects that were read and found intact
    verified_objects: int = 0
    stored_again: list[str] = []  # damaged or missing objects whose contents were copied from a store again
    ends: list[int] = []  # by partition: the offset at which it was backed up
    incomplete: list[Incomplete] = []
    lacking: list[DamagedFile] = []  # damaged at the store, and not in the backup
    damaged_at_store: list[DamagedFile] = []  # damaged at the store, but the backup has an intact copy
    plain_secrets: int = 0  # how many records, such as webhooks, have unencrypted secrets


class ServerOptions(NamedTuple):
    """How a server takes its own backups: often, and with several requests at a time."""

    offload: Offload  # runs the target's calls
    is_base: bool  # as in `Backup`
    trusted: Backup | None = None  # the server's last backup, whose objects are reused without a request
    damaged: frozenset[str] = frozenset()  # the objects of that backup that aren't trusted


class BackupWriter:
    """Writes one backup.

    Args:
        target: receives the objects.
        coordinator: the cluster's coordinator.
        rng: generates the tokens of pin sets, and the jitter for reconnecting.
        digests: whether to record a digest of each partition's state.
        verifies_all: whether to read every reused object.
        secret: the cluster secret, which encrypts the other secrets; "" leaves them unencrypted.
        timeout_s: the timeout of each call.
        progress: called with a description of the current step.
        server: None for a command.
    """

    def __init__(
        self,
        target: Target,
        coordinator: Coordinator,
        rng: random.Random,
        *,
        digests: bool = False,
        verifies_all: bool = False,
        secret: str = "",
        timeout_s: float = 30.0,
        progress: Callable[[str], None] = lambda _: None,
        server: ServerOptions | None = None,
    ) -> None:
        self._options = server or ServerOptions(asyncio.to_thread, is_base=False)
        self._offload = self._options.offload
        self._width = 1 if server is None else REQUESTS_MAX
        self._copies = asyncio.Semaphore(self._width)
        self._large_copies = asyncio.Semaphore(_LARGE_COPIES_MAX)
        self._target = target
        self._coordinator = coordinator
        self._cutter = Cutter(coordinator, rng, digests=digests, timeout_s=timeout_s)
        self._secret = secret
        self._progress = progress
        self._verifies_all = verifies_all
        self._summary = Summary()
        self._reuse = ReuseCheck(target, None, reads_all=verifies_all, offload=self._offload)
        self._announced: set[str] = set()  # the objects that another command is deleting
        self._logs: dict[int, tuple[LogPart, ...]] = {}  # by partition: the log objects in the target
        self._written: set[str] = set()  # names of objects
        self._damaged_parts: set[str] = set()  # log objects whose records were read from the store again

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
        trusted = self._options.trusted
        previous = trusted or await self._offload(
            next, history.cluster_backups(self._target, cluster.cluster_id), None
        )
        intact = set() if trusted is None else trusted.objects.keys() - self._options.damaged
        if previous is not None:
            self._logs = {part.partition: part.log for part in previous.partitions}
            self._reuse = ReuseCheck(
                self._target, previous, reads_all=self._verifies_all, offload=self._offload, trusted=intact
            )
        self._reuse.damaged |= self._options.damaged
        for _ in range(MANIFESTS_MAX):
            self._announced = await self._offload(deletions.announced, self._target)
            backup = await self._copy_cluster(cluster, now_ns)
            needed = backup.objects.keys() - intact
            if trusted is not None and intact:
                needed.add(layout.manifest_name(trusted.number))
            published = await self._publish(backup, needed)
            if published is not None:
                return self._summarize(backup, *published)
            intact.clear()  # also for `_reuse`
            self._progress("starting over: objects of this backup were deleted")
        raise ServerError("no backup was made: its objects were deleted from the target during every attempt")

    async def _copy_cluster(self, cluster: Cluster, now_ns: int) -> Backup:
        """Store the objects of one cut, and return the manifest that lists them."""
        cut, filed, partitions = await self._read(cluster.partition_count)
        items, proof = cut.items, b""
        if self._secret:
            proof = await asyncio.to_thread(encryption.proof, self._secret, cluster.cluster_id)
            items = await asyncio.to_thread(encryption.seal, items, self._secret, cluster.cluster_id)
        else:
            self._summary.plain_secrets = encryption.count(items)
        return Backup(
            format_version=layout.format_version(cut.data_format, is_sealed=encryption.is_sealed(items)),
            number=0,  # assigned when the manifest is written
            taken_ns=now_ns,
            cluster=cluster,
            revision=cut.revision,
            items=await self._of_coordinator("keys", msgspec.msgpack.encode(items)),
            partitions=tuple(partitions),
            turn=self._reuse.turn,
            is_base=self._options.is_base,
            secret_proof=proof.hex(),
            filed_erasures=await self._of_coordinator("erasures", filed) if filed else None,
        )

    async def _publish(self, backup: Backup, needed: set[str]) -> tuple[int, int] | None:
        """Write the manifest, as `layout.write_manifest` does. Return None if objects are being deleted."""
        # Only the second check is conclusive. The first one avoids a manifest that a kill would leave behind.
        if await deletions.is_endangered(self._target, needed, self._offload):
            return None
        if backup.format_version == DATA_FORMAT and not backup.is_base:  # a base follows its writer's claim
            name, data = format_marks.mark()
            if await self._offload(self._target.size, name) is None:
                await self._offload(write_object, self._target, name, data)
        number, manifest_bytes = await self._offload(layout.write_manifest, self._target, backup)
        try:
            if not await deletions.is_endangered(self._target, needed, self._offload):
                return number, manifest_bytes
        except OSError:
            with contextlib.suppress(OSError):
                await self._offload(self._target.delete, layout.manifest_name(number))
            raise
        await self._offload(self._target.delete, layout.manifest_name(number))
        return None

    def _summarize(self, backup: Backup, number: int, manifest_bytes: int) -> Summary:
        summary, objects = self._summary, backup.objects
        written = self._written & objects.keys()  # without objects of failed attempts
        summary.number, summary.bytes = number, backup.bytes + manifest_bytes
        summary.objects, summary.written_objects = len(objects) + 1, len(written) + 1
        summary.written_bytes = sum(objects[name] for name in written) + manifest_bytes
        summary.reused_bytes = summary.bytes - summary.written_bytes
        verified = (self._reuse.read & objects.keys()) - written
        summary.verified_bytes = sum(objects[name] for name in verified)
        summary.verified_objects = len(verified)
        # A log is cut into new parts, so the records of a damaged part may be in an object of another name.
        summary.stored_again = sorted(
            name for name in self._reuse.damaged if name in written or name in self._damaged_parts
        )
        summary.lacking = backup.lacking
        summary.incomplete = [
            Incomplete(part.partition, part.archive_problem, part.raw_start) for part in backup.incomplete
        ]
        summary.ends = [partition.end for partition in backup.partitions]
        return summary

    async def _of_coordinator(self, what: str, data: bytes) -> BackupObject:
        crc = int(google_crc32c.value(data))
        # The name needs a strong hash: no offset identifies this content, and callers could craft a CRC
        # collision.
        digest = hashlib.blake2b(data, digest_size=16).hexdigest()
        name = await self._store("coordinator", f"{digest}-{what}", data, crc)
        return BackupObject(name, what, len(data), crc)

    # ------------------------------------------------------------ one cut

    async def _read(self, partition_count: int) -> tuple[Cut, bytes, list[PartitionBackup]]:
        """Return a cut, the filed erasures, and all partitions as of that cut.

        Start over if a store is lost or the keys changed.
        """
        for attempt in range(CUTS_MAX):
            try:
                async with self._cutter.cut(partition_count) as cut:
                    is_early = any(one.plan.archive_problem == ARCHIVE_NOT_OPEN for one in cut.pin_sets)
                    if is_early and attempt < CUTS_MAX - 1:
                        raise UnstableClusterError("an archive isn't open yet")
                    return cut, await self._read_filed(cut), await self._read_partitions(cut)
            except UnavailableError as error:
                if attempt == CUTS_MAX - 1:
                    if isinstance(error, UnstableClusterError):  # not "unavailable": the servers do respond
                        raise ServerError(error.message, code=error.code) from error
                    raise
                self._progress(f"starting over: {error.message}")
                await asyncio.sleep(RETRY_S * (attempt + 1))
        raise AssertionError("the last attempt returns or raises")

    async def _read_filed(self, cut: Cut) -> bytes:
        filed: dict[int, int] = {}
        for pin_set in cut.pin_sets if has_filed(cut.items) else ():
            filed |= await pin_set.filed_erasures()
        return await asyncio.to_thread(pack, filed) if filed else b""

    async def _read_partitions(self, cut: Cut) -> list[PartitionBackup]:
        self._summary.damaged_at_store = []

        async def read_log(pin_set: PinSet) -> None:
            read = partial(self._log, pin_set, self._logs.get(pin_set.number, ()))
            self._logs[pin_set.number] = tuple(await self._with_retries(cut, pin_set, read))
            await pin_set.release_log()

        async def read_files(pin_set: PinSet) -> PartitionBackup:
            found = await self._with_retries(cut, pin_set, partial(self._partition, cut, pin_set))
            await pin_set.end()
            return found

        await for_each(read_log, cut.pin_sets, min(self._width, _LARGE_COPIES_MAX))
        return await for_each(read_files, cut.pin_sets, self._width)

    async def _with_retries[T](self, cut: Cut, pin_set: PinSet, read: Callable[[], Awaitable[T]]) -> T:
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
        files = await pin_set.list_checkpoint()
        wanted = files_of(msgspec.msgpack.decode(plan.checkpoint, type=Manifest)) if plan.checkpoint else []
        if {file.name for file in files} != set(wanted):
            raise RemoteProtocolError(
                f"partition {number}: the store's file list doesn't match its checkpoint"
            )
        for file in plan.files:
            if file.kind not in ("checkpoint", "archive"):
                raise RemoteProtocolError(f"the store backs up a file of an unknown kind: {file.kind!r:.40}")
            if file.kind == "archive" and not plan.archive_problem:
                files.append(file)
        stored: dict[str, list[BackupObject]] = {"checkpoint": [], "archive": []}
        lacking = []
        copies = await for_each(partial(self._file_or_lack, cut, pin_set), files, self._width)
        for file, copy in zip(files, copies, strict=True):
            if isinstance(copy, LackingFile):
                lacking.append(copy)
                continue
            stored[file.kind].append(copy)
            if file.damage:
                self._summary.damaged_at_store.append(DamagedFile(number, file.name, file.kind, file.damage))
        return PartitionBackup(
            partition=number,
            end=plan.log_end,
            checkpoint=plan.checkpoint,
            archive=plan.archive,
            checkpoint_files=tuple(stored["checkpoint"]),
            archive_files=tuple(stored["archive"]),
            log=self._logs[number],
            digest=plan.digest,
            archive_problem=plan.archive_problem,
            lacking=tuple(lacking),
        )

    async def _file_or_lack(self, cut: Cut, pin_set: PinSet, file: BackupFile) -> BackupObject | LackingFile:
        cut.check()
        try:
            async with self._large_copies if file.bytes > PIECE_BYTES else self._copies:
                return await self._file(pin_set, file)
        except _FileDamagedError as error:
            if layout.is_dispensable(file.name):
                return LackingFile(file.name, file.kind, error.message)
            # The store replaces the file with a new checkpoint, which only a new cut pins.
            raise UnstableClusterError(
                f"no backup was made: partition {pin_set.number} can't be restored without its damaged file "
                f"{file.name}: {error.message}",
                code=ErrorCode.PARTITION_DAMAGED,
                retriable=False,
            ) from error

    async def _file(self, pin_set: PinSet, file: BackupFile) -> BackupObject:
        """Reuse or store a file's object. Raises _FileDamagedError if neither side has an intact copy."""
        if file.damage and (file.bytes, file.crc32c) == (0, 0):
            raise _FileDamagedError(file.damage)  # without its checksum, no object is known to be this file
        kind = f"{file.kind}-{pin_set.number:04d}"
        name = self._object_name(kind, layout.with_head(file.name, file.head_crc), file.crc32c, file.bytes)
        self._progress(f"partition {pin_set.number}: {file.name}")
        if not await self._reuse.check(name, file.bytes, file.crc32c, must_read=bool(file.damage)):
            if file.damage:
                raise _FileDamagedError(file.damage)
            await self._copy_file(pin_set, file, name)
        return BackupObject(name, file.name, file.bytes, file.crc32c)

    async def _copy_file(self, pin_set: PinSet, file: BackupFile, name: str) -> None:
        writer = await self._offload(self._target.create, name)
        try:
            position = crc = 0
            while position < file.bytes:
                try:
                    data = (await pin_set.read(file.name, position)).data
                except UnavailableError as error:
                    if error.code == ErrorCode.PARTITION_DAMAGED:
                        raise _FileDamagedError(error.message) from error
                    raise
                if not data:
                    raise _FileDamagedError(f"it ends at byte {position} of {file.bytes}")
                crc = google_crc32c.extend(crc, data)
                await self._offload(writer.write, data)
                position += len(data)
                self._progress(f"partition {pin_set.number}: {file.name}, {position} of {file.bytes} bytes")
            if (position, crc) != (file.bytes, file.crc32c):
                raise _FileDamagedError("its length or its checksum is wrong")
        except BaseException:
            await self._offload(writer.abort)
            raise
        await self._offload(writer.commit)  # some targets upload only on commit
        self._note_written(name)

    # ------------------------------------------------------------ objects

    def _object_name(self, kind: str, name: str, crc32c: int, size: int) -> str:
        """Return a name for an object that no other command is deleting."""
        found = layout.object_name(kind, name, crc32c, size)
        while found in self._announced:
            found += ".again"
        return found

    async def _store(self, kind: str, name: str, data: bytes, crc32c: int) -> str:
        """Reuse or write an object with these bytes, and return the object's name."""
        found = self._object_name(kind, name, crc32c, len(data))
        if not await self._reuse.check(found, len(data), crc32c):
            await self._offload(write_object, self._target, found, data)
            self._note_written(found)
        return found

    def _note_written(self, name: str) -> None:
        self._written.add(name)
        self._reuse.note_written(name)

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
        if kept and kept[0].start < plan.log_start:  # the records that the log has dropped may be erased
            kept[:1] = await self._copy_log(pin_set, plan.log_start, kept[0].end)
        return kept + await self._copy_log(pin_set, kept[-1].end if kept else plan.log_start, plan.log_end)

    async def _copy_log(self, pin_set: PinSet, start: int, end: int) -> list[LogPart]:
        number, offset, skip = pin_set.number, start, 0
        parts, data = [], bytearray()
        first: BackupPiece | None = None  # the first piece of the current object
        while offset < end:
            piece = await pin_set.read("", offset, skip=skip)
            if not piece.data:
                raise UnavailableError(
                    f"partition {number}: its log ends at offset {offset}", retriable=False
                )
            first = first or piece
            data += piece.data
            offset, skip = piece.next_offset, piece.next_skip
            self._progress(f"partition {number}: log, offset {offset} of {end}")
            if (offset, skip) > (end, 0):
                records = unpack_records(number, memoryview(data)[: len(data) - skip])
                data = bytearray().join(pack_record(*one) for one in records if one[0].base_offset < end)
                offset, skip = end, 0
            if skip == 0 and (len(data) >= PART_BYTES or offset >= end):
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
        for index, part in enumerate(needed):
            if part.object in self._announced or not await self._reuse.check(
                part.object, part.bytes, part.crc32c
            ):
                self._damaged_parts.add(part.object)
                del needed[index:]
                break
        if not needed:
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
        name = await self._store(f"log-{number:04d}", f"{start:020d}-{end:020d}", data, crc)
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
