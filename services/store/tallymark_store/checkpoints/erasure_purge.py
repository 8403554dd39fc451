"""Purges erased accounts from a store's files, and reports where their data still remains.

Once an erasure's record is applied, the in-memory state is erased and no more data of the account is logged.
Data remains in the log up to that record, in older checkpoints, and in the archive, whose files the archiver
redacts. Log records are never modified. Instead, the log rolls over to a new segment, all partitions are
archived and checkpointed, and the old segments are dropped.

For each erasure the store records a **purge boundary**: the newest log segment at the time when its replica
had folded the erasure, or when it had no replica. Truncated records and records of discarded replicas also
lie in segments up to that boundary. Erasures that the store notices together share a boundary.

Boundaries are kept only in memory: after a restart the store purges its
log again, so it relies on nothing that it did before a crash.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from tallymark_framing.shields import shield
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.system.loops import shared_task
from tallymark_store.checkpoints import checkpoint, replaced_files
from tallymark_store.checkpoints.checkpointer import Checkpointer
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.erasure_requests import ErasureRequests
from tallymark_store.wal import Position

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver

_log = logging.getLogger(__name__)

POLL_S: Final = 0.5  # the pause between checks for remaining data
REST_FIRST_S: Final = 2.0  # the first pause between purges, which checkpoint all partitions
REST_MAX_S: Final = 8.0  # the pause doubles up to this while data remains, such as during a backup
_REPLACED: Final = "files that a repair has replaced"
_ROLL_WAIT_S: Final = 2.0  # how long to wait for the log to roll over to its next segment


class _PurgeBoundaries(NamedTuple):
    """The purge boundaries of one replica."""

    copy_id: str  # "": the store has no replica
    # Pairs of an end and a segment, both ascending: no later segment has data of the erasures below the end.
    # That is an offset, or without a replica the revision of an erasure's request.
    segments: list[tuple[int, int]]

    def segment_of(self, position: int) -> int | None:
        """Return the boundary of the erasure at an offset or a revision; None if it has none yet."""
        return next((segment for end, segment in self.segments if position < end), None)


class Purger:
    """Purges a store's files; see the module's docstring. It creates an archiver if the store has none.

    Args:
        files: the running store and its files.
        disk: the store's folder.
        requests: the erasures that are registered at the coordinator.
        checkpointer: takes checkpoints, and drops the log.
        make_archiver: returns an archiver whose archives aren't open yet.
        run_archiver: runs an archiver until the store stops.
        is_receiving: returns whether a snapshot is being received.
    """

    def __init__(
        self,
        files: StoreFiles,
        disk: Disk,
        requests: ErasureRequests,
        checkpointer: Checkpointer,
        *,
        make_archiver: Callable[[], Awaitable[Archiver]],
        run_archiver: Callable[[Archiver], None],
        is_receiving: Callable[[], bool],
    ) -> None:
        self._store = files.store
        self._disk = disk
        self._requests = requests
        self._archiving = files.archiving
        self._checkpointer = checkpointer
        self._manifests = files.manifests
        self._make_archiver = make_archiver
        self._run_archiver = run_archiver
        self._is_receiving = is_receiving
        self._report = files.store.report
        self._offload = files.store.offload
        self._boundaries: dict[int, _PurgeBoundaries] = {}  # by partition
        self._due: dict[int, int] = {}  # the partitions that may need a purge, with their highest boundary
        self._looks: dict[tuple[int, str, int, int], asyncio.Task[list[str]]] = {}
        self._problem = ""  # why the last purge failed; "" if it didn't

    # ------------------------------------------------------------ remaining data

    async def left_of(self, number: int, accounts: Sequence[int], revision: int) -> list[str]:
        """Return descriptions of where this store may still have data of a partition's erased accounts.

        `revision` is that of the last of their requests.
        """
        self._record_boundaries(number)
        boundaries = self._boundaries[number]
        partition = self._store.partitions.get(number) if boundaries.copy_id else None
        if partition is not None and partition.error is not None:
            return [f"replica, which isn't served: {partition.error.message}"]
        offset, segment = -1, boundaries.segment_of(revision)
        if partition is not None:
            # Files that are free of the last erasure's data are free of the earlier ones' too.
            offsets = partition.fold.erased.offsets_of(np.array(accounts, np.uint64))
            offset = int(offsets.max())
            segment = None if offsets.min() < 0 else boundaries.segment_of(offset)
        if segment is None:
            return ["replica, which hasn't applied the erasure yet"]
        try:
            locations = await shield(self._shared_look(number, boundaries.copy_id, offset, segment))
        except Exception as error:
            locations = [f"disk, which can't be read: {error}"]
        if self._boundaries[number] is not boundaries or self._replica_id(number) != boundaries.copy_id:
            return ["replica, which was reset"]
        if locations:
            self._due[number] = max(self._due.get(number, 0), segment)
        return (
            [*locations, f"last purge failed: {self._problem}"] if locations and self._problem else locations
        )

    def _shared_look(self, number: int, copy_id: str, offset: int, segment: int) -> asyncio.Task[list[str]]:
        """Return a running look at the files. Erasures of one log record ask for the same."""
        key = number, copy_id, offset, segment
        if key not in self._looks or self._looks[key].done():
            look = self._looks[key] = shared_task(self._files_with_erased_data(number, offset, segment))
            look.add_done_callback(lambda _: self._looks.pop(key, None))
        return self._looks[key]

    async def _files_with_erased_data(self, number: int, offset: int, segment: int) -> list[str]:
        """Return which kinds of files still have data from before an erasure.

        `offset` is the erasure's offset, or -1 without a replica. `segment` is its purge boundary.
        """
        locations = ["log"] if self._has_segment_up_to(segment) else []
        manifest = self._manifests.get(number) if offset >= 0 else None
        names: list[str] = await self._offload(self._manifests.folder(number).list)
        present_names = frozenset(names)
        if offset >= 0:
            # Cell files and alert files contain only numbers, so they need no purge.
            incoming = [name for name in names if name.startswith(checkpoint.INCOMING)]
            unlisted = checkpoint.unlisted_files(names, manifest)
            names = incoming + [name for name in unlisted if not name.startswith(checkpoint.SPILLED)]
        if names or (offset >= 0 and (manifest is None or manifest.offset <= offset)):
            locations.append("checkpoints")
        elif manifest is not None and (kinds := self._unpurged_kinds(manifest, offset)):
            partition = self._store.partitions[number]
            damaged = [name for name in partition.damaged_files if name.startswith(kinds)]
            partition.needs_log |= not damaged  # the files are back, and a checkpoint rewrites them
            # A missing file has no data here. If it comes back, the next checkpoint rewrites it.
            present = [f"damaged file {name}" for name in damaged if name in present_names]
            locations += present[:1] if damaged else ["checkpoints"]
        if await self._offload(replaced_files.with_erased_data, self._disk, number, offset):
            locations.append(_REPLACED)
        archiver = self._archiving.archiver
        return locations + (
            ["archive"] if archiver is None else await archiver.locations_awaiting_erasure(number, offset)
        )

    def _unpurged_kinds(self, manifest: checkpoint.Manifest, offset: int) -> tuple[str, ...]:
        """Return the prefixes of a checkpoint's files that still have texts which an erasure has removed."""
        dimensions = self._store.partitions[manifest.partition].fold.dimensions
        months = (checkpoint.TEXTS,) if 0 <= manifest.purged_end <= offset else ()
        return (*months, checkpoint.DIMENSIONS) if dimensions.has_erased_texts(offset + 1) else months

    def _has_segment_up_to(self, segment: int) -> bool:
        """Return whether the log still has this segment or an older segment."""
        return min(self._store.wal.segments.numbers(), default=segment) <= segment

    def _replica_id(self, number: int) -> str:
        replica = self._store.replicas.get(number)
        return "" if replica is None else replica.copy_id

    def _record_boundaries(self, number: int) -> None:
        """Record purge boundaries for the erasures that the partition's replica has folded by now."""
        copy_id, boundaries = self._replica_id(number), self._boundaries.get(number)
        if boundaries is None or boundaries.copy_id != copy_id:
            boundaries = self._boundaries[number] = _PurgeBoundaries(copy_id, [])
            self._due.pop(number, None)
        if copy_id:
            end = self._store.partitions[number].fold.erased.end
        else:
            end = (revision := self._requests.revision_of(number)) and revision + 1
        segments, segment = boundaries.segments, self._store.wal.segment
        if end > (segments[-1][0] if segments else 0):
            if segments and segments[-1][1] == segment:
                segments.pop()
            segments.append((end, segment))
            self._due[number] = segment
            while len(segments) > 1 and not self._has_segment_up_to(segments[1][1]):
                del segments[0]  # the next boundary is as good: the log has dropped both

    # ------------------------------------------------------------ purging

    async def run(self) -> None:
        """Purge whenever erased data remains. Start this loop at the store's first erasure."""
        rest_s = REST_FIRST_S
        while True:
            try:
                await self._enable_archiving()
                has_purged = await self._purge()
                self._problem = ""
            except Exception as error:  # the loop must survive any error
                is_known = isinstance(error, DiskError | TallymarkError)
                _log.warning("erased accounts stay in files for now: %r", error, exc_info=not is_known)
                self._problem, has_purged = str(error) or repr(error), True
            await asyncio.sleep(rest_s if has_purged else POLL_S)
            rest_s = min(2 * rest_s, REST_MAX_S) if has_purged else REST_FIRST_S

    async def _enable_archiving(self) -> None:
        """Enable archiving if it is off.

        The log can only be dropped in whole segments, and the other accounts' events must be kept.
        """
        archiving = self._archiving
        if archiving.archiver is None:
            archiver = await self._make_archiver()
            async with self._manifests.lock:
                if self._is_receiving():
                    raise UnavailableError("archiving will be enabled once no snapshot is being received")
                archiving.archiver = archiver
            self._run_archiver(archiver)
            self._report(
                "archiving is enabled from now on, regardless of the setting, because an account was erased"
            )
        archiving.drops_log = archiving.has_erasure = True

    async def _purge(self) -> bool:
        """Run one round of purging. Return whether any erased data remained at its start."""
        store, archiver = self._store, self._archiving.archiver
        assert archiver is not None, "the archive was turned on"
        for number in range(self._requests.partition_count):
            self._record_boundaries(number)
        left: dict[int, list[str]] = {}
        offsets: dict[int, int] = {}  # by partition: of its last erasure
        for number, segment in sorted(self._due.items()):
            has_replica = bool(self._replica_id(number))
            offset = offsets[number] = store.partitions[number].fold.erased.end - 1 if has_replica else -1
            left[number] = await self._files_with_erased_data(number, offset, segment)
            if not left[number] and self._due.get(number) == segment:
                del self._due[number]
        locations = {location for found in left.values() for location in found}
        if "log" in locations:
            await self._roll_log_past(max(self._due.values(), default=-1))
            await archiver.archive_all()
        if locations & {"log", "checkpoints"}:
            await self._checkpointer.take()
        for number, found in left.items():
            if "archive" in found:
                await archiver.remove_unlisted(number)
            if _REPLACED in found:
                await self._offload(self._remove_replaced_files, number, offsets[number])
        return bool(locations)

    def _remove_replaced_files(self, number: int, offset: int) -> None:
        names = replaced_files.with_erased_data(self._disk, number, offset)
        checkpoint.remove(self._disk.at(replaced_files.FOLDER), names)

    async def _roll_log_past(self, segment: int) -> None:
        """Roll the log over to a segment after `segment`, and wait until that is durable.

        If the disk is full the log stays in its segment, and a later purge tries again.
        """
        store = self._store
        if store.wal.segment <= segment:
            store.wal.leave_segment()
            store.committer.write_marker()
        try:
            async with asyncio.timeout(_ROLL_WAIT_S):
                await store.committer.wait_synced(Position(segment + 1, 0))
        except TimeoutError:
            _log.info("the log has not begun its next segment yet")
