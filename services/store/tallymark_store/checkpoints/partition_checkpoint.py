"""Takes the checkpoint of one partition while the store is serving.

The checkpoint is taken at the applied offset. A thread copies the fold's arrays while folding is paused.
Producer windows are listed in one step. Event ids never change once written, so they are collected shard by
shard, yielding to the event loop in between. A thread writes and syncs the files.

The judge continues meanwhile, so newer records may have affected the collected state. The manifest is
therefore published only when all records that the judge had seen by then are committed, and when this store's
own disk holds the log up to the offset: other stores may have synced sooner.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.system_calls import release_memory
from tallymark_store.checkpoints import checkpoint, container, writer
from tallymark_store.checkpoints.checkpoint_contents import (
    judge_parts,
    totals_parts,
    with_flushed_months,
    without_resident_ids,
)
from tallymark_store.checkpoints.dimension_budget import DimensionBudget
from tallymark_store.checkpoints.dimension_writer import write_dimensions
from tallymark_store.checkpoints.id_spiller import IdSpilling
from tallymark_store.checkpoints.month_writer import write_months
from tallymark_store.checkpoints.snapshot_publisher import retry_snapshot_publish
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.fold import Fold
from tallymark_store.fold.metrics import dimension_snapshots
from tallymark_store.fold.metrics.dimension_tables import DimensionTables
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.month_records import Flush, Flushed
from tallymark_store.fold.snapshots import snapshot_of
from tallymark_store.fold.tables.growing_arrays import transient_rows
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

_RELEASE_FROM_BYTES = 8 * 1024 * 1024  # if the cells are this large, return freed memory to the system
FULL_WAIT_S = 2.0  # how long a checkpoint waits for commits before it checks whether the log is full


class _LeadershipGivenUpError(UnavailableError):
    """Records that the checkpoint waited for will never be committed."""


class _CopiedState(NamedTuple):
    """A partition's state at one offset, except for its event ids."""

    manifest: checkpoint.Manifest  # doesn't list the state file and the id files yet
    parts: dict[str, container.Section]
    id_floor: int  # ids of events below this offset have left the dedup window
    fold: Fold  # the fold that was copied
    month_records: Flush
    dimensions: DimensionTables | None  # what a new dimension file gets; None: no new file is due


class PartitionCheckpoints:
    """Takes checkpoints of single partitions. Hold `Manifests.lock` meanwhile."""

    def __init__(self, files: StoreFiles, ids: IdSpilling, dimensions: DimensionBudget) -> None:
        self._dimensions = dimensions
        self._store = files.store
        self._manifests = files.manifests
        self._ids = ids
        self._files = files
        self._offload = files.store.offload

    async def take(self, partition: Partition) -> None:
        """Take a checkpoint of a partition, if it has changed since the last one.

        Raises:
            DiskError: a disk operation failed. The previous checkpoint remains the newest.
        """
        try:
            try:
                await self._take_checkpoint(partition)
            except _LeadershipGivenUpError:
                await self._take_checkpoint(partition)  # all remaining records are committed now
            if partition.fold.state.cell_bytes() >= _RELEASE_FROM_BYTES:
                # Otherwise `malloc` would keep the memory of the copied state.
                await self._offload(release_memory)
        except UnavailableError as error:
            # A leadership ended, or the replica was discarded. The collected state is useless, and the next
            # attempt comes soon.
            if self._store.stopped.is_set():
                raise
            _log.info("no checkpoint of partition %d: %s", partition.partition, error)

    async def _take_checkpoint(self, partition: Partition) -> None:
        number, store, manifests = partition.partition, self._store, self._manifests
        await retry_snapshot_publish(self._files, partition)
        await manifests.resolve_failed_publish(partition)
        previous = manifests.get(number)
        is_renewed = partition.needs_log  # the last checkpoint's files may be damaged
        if partition.applied == (0 if previous is None else previous.offset) and not is_renewed:
            await manifests.remove_unlisted(partition)
            return
        damaged_state_file = previous.state_file if is_renewed and previous is not None else ""
        if is_renewed and previous is not None:
            previous = without_resident_ids(previous, partition.judged.dedup.spilled_end)
        generation = store.generation(number)
        state = await self._copy_state(partition)
        if partition.error is not None:
            return
        state = await self._write_month_files(partition, state)
        if partition.error is None and state.dimensions is not None:
            state = await self._write_dimension_file(partition, state, state.dimensions)
        if partition.error is not None:
            return  # a damaged file has begun a recount
        offset = state.manifest.offset
        ids = await self._copy_event_ids(partition, previous.offset if previous else 0, offset)
        seen = partition.judged.end
        written = await self._write_files(partition, previous, state, ids, damaged_state_file)
        await self._wait_committed_or_resign(partition, seen, generation)
        await store.committer.wait_durable(partition, offset)
        if not await manifests.publish(partition, written):
            return
        if is_renewed and partition.fold is state.fold:  # otherwise the totals were recounted meanwhile
            partition.needs_log = False
        await manifests.remove_unlisted(partition)
        await self._ids.enforce_budget(partition, written)

    async def _copy_state(self, partition: Partition) -> _CopiedState:
        replica = self._store.replicas.get(partition.partition)
        async with self._store.folding.lock_totals(partition) as run:
            memberships = [] if replica is None else replica.memberships_below(partition.applied)
            manifest, parts = judge_parts(partition, memberships, with_outcomes=False)
            encode_outcomes = partition.judged.outcomes.encoder(manifest.offset)
            id_floor, fold = partition.dedup_floor(manifest.last_append_ns), partition.fold
            flush = fold.month_records.begin_flush()
            dimensions = fold.dimensions.arrays.frozen() if self._dimensions.is_file_due(partition) else None
            parts |= totals_parts(await run(partial(snapshot_of, fold)))
        parts["outcomes"] = await self._offload(encode_outcomes)
        self._store.folding.check_not_discarded(partition)
        return _CopiedState(manifest, parts, id_floor, fold, flush, dimensions)

    async def _write_month_files(self, partition: Partition, state: _CopiedState) -> _CopiedState:
        """Write the new month records to files, and switch the fold to reading them from there.

        Return the state that lists the files.
        """
        number, flush = partition.partition, state.month_records
        flushed = Flushed(flush.files, flush.purged_end)
        if flush.generations or flush.purged_end < flush.erased.end:
            disk = self._manifests.folder(number)
            flushed = await self._offload(write_months, disk, number, state.manifest.offset, flush)
            await partition.totals_lock.wait()
            state.fold.month_records.end_flush(flush, flushed)
            for error in flushed.damage:
                self._store.report_damage(partition, error)
        return state._replace(manifest=with_flushed_months(state.manifest, flush, flushed))

    async def _write_dimension_file(
        self, partition: Partition, state: _CopiedState, dimensions: DimensionTables
    ) -> _CopiedState:
        """Move the dimension values to a new file, and switch the fold to it. Return the state that lists it.

        If the old file is damaged or the disk is too full, the state keeps the values that are in memory.
        """
        number, fold, manifest = partition.partition, state.fold, state.manifest
        disk, previous = self._manifests.folder(number), self._manifests.get(number)
        taken = [manifest.dimension_file, "" if previous is None else previous.dimension_file]
        try:
            file = await self._offload(write_dimensions, disk, number, manifest.offset, dimensions, taken)
        except (DiskError, FileDamagedError) as error:
            if isinstance(error, FileDamagedError) and error.file_name == manifest.dimension_file:
                self._store.report_damage(partition, error)
            else:
                _log.warning("partition %d: its dimension values stay in memory: %s", number, error)
            self._dimensions.note_failure(partition)
            return state
        await partition.totals_lock.wait()
        if fold.erasure_result is None:  # otherwise the erasure is about to bring the old file back
            newer = dimension_snapshots.snapshot_for_file(
                fold.dimensions.arrays, file, dimensions, manifest.offset
            )
            fold.dimensions = Dimensions.restore(newer, file=file)
        replaced = totals_parts(dimension_snapshots.snapshot_of(dimensions))
        parts = {name: part for name, part in state.parts.items() if name not in replaced}
        parts |= totals_parts(
            dimension_snapshots.snapshot_for_file(dimensions, file, dimensions, manifest.offset)
        )
        manifest = checkpoint.with_entries(
            checkpoint.with_dimension_file(manifest, file.name), {file.name: file.entry}
        )
        return state._replace(manifest=manifest, parts=parts, dimensions=None)

    async def _copy_event_ids(self, partition: Partition, since: int, offset: int) -> npt.NDArray[Any]:
        """Return the remembered ids of events in [since, offset)."""
        parts = []
        dedup = partition.judged.dedup
        at_once, pause_s = dedup.shards_per_iteration(), dedup.pause_s()
        for shard in range(0, SHARD_COUNT, at_once):
            parts.append(dedup.entries(shard, since, offset, shards=at_once).view(np.uint64))
            await asyncio.sleep(pause_s)
        # Concatenate as plain integers, because numpy would compare the fields of every structured array.
        # Concatenating a million ids takes 30 ms.
        joined = transient_rows(np.uint64, sum(map(len, parts)))
        await self._offload(np.concatenate, parts, 0, joined)
        return joined.view(ENTRY_DTYPE)

    async def _write_files(
        self,
        partition: Partition,
        previous: checkpoint.Manifest | None,
        state: _CopiedState,
        ids: npt.NDArray[Any],
        damaged_state_file: str,
    ) -> checkpoint.Manifest:
        """Write the checkpoint's files. Raises UnavailableError if it finds an id file damaged."""

        async def write(previous: checkpoint.Manifest | None, ids: npt.NDArray[Any]) -> checkpoint.Manifest:
            written: checkpoint.Manifest = await self._offload(
                writer.write,
                self._manifests.folder(partition.partition),
                previous,
                manifest=state.manifest,
                state=state.parts,
                new_ids=ids,
                id_floor=state.id_floor,
                damaged_state_file=damaged_state_file,
                damaged=frozenset(partition.damaged_files),
            )
            return written

        try:
            return await write(previous, ids)
        except FileDamagedError as error:
            if partition.judged.dedup.spilled_end > state.id_floor:
                self._store.report_damage(partition, error)  # the next attempt doesn't merge the file
                raise
            # Merging id files found the damage, but all ids that are still needed are in memory.
            _log.warning("%s; all event ids are written anew", error.message)
        return await write(None, await self._copy_event_ids(partition, state.id_floor, state.manifest.offset))

    async def _wait_committed_or_resign(self, partition: Partition, seen: int, generation: int) -> None:
        """Wait until the records below `seen`, the judge's offset when the state was copied, are committed.

        If this log is full, the followers' logs may be full too and unable to accept these records. Each
        store would then wait for the others, and none would drop any log. To break that deadlock the leader
        resigns, which discards the uncommitted records.

        Raises:
            UnavailableError: the leadership has ended.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FULL_WAIT_S):
                    await self._store.wait_committed(partition, seen, generation)
                    return
            replica = self._store.replicas.get(partition.partition)
            if self._store.wal.full and replica is not None and replica.epoch:
                reason = "the log is full, and uncommitted records prevent freeing space"
                self._store.replicating.call(partition.partition, replica.resign, reason)
                raise _LeadershipGivenUpError(reason)
