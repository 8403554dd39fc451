"""Merges files of event ids, concurrently with the checkpoints that write and list them.

A thread merges several adjacent files into one, in steps of limited size. Meanwhile checkpoints are taken,
and snapshots are sent and installed. `Manifests.lock` is held only to create the output file, and to
substitute it for the input files in the latest manifest, if that manifest still lists them. Until then the
output file is pinned, because no manifest lists it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints.checkpoint import IdRange, Manifest, ids_name, with_entries
from tallymark_store.checkpoints.id_files import ID_FILE_BYTES, id_counts, open_ids
from tallymark_store.checkpoints.manifests import may_republish
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.immutable_files import FileDamagedError, FileEntry
from tallymark_store.partition.dedup.id_file import IdFile, IdMerge
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

MERGED_IDS_MAX = 1 << 28
_MERGING = "-merging"  # the suffix of a merge's unfinished output
_FILES_PER_MERGE = 4  # the number of files in one merge
_SMALL_IDS = 1 << 14  # when merges are planned, a smaller file counts as having this many ids


def plan_merge(counts: Sequence[int]) -> int:
    """Return the index of the first of four adjacent files to merge, or -1 if there are none.

    None of the four is larger than the other three together. An id is therefore rewritten only each time the
    number of ids grows fourfold, and the number of files grows with the logarithm of the number of ids.

    Args:
        counts: how many ids each file holds.
    """
    best, best_total = -1, MERGED_IDS_MAX + 1
    sizes = [max(count, _SMALL_IDS) for count in counts]
    for index in range(len(sizes) - _FILES_PER_MERGE + 1):
        some = sizes[index : index + _FILES_PER_MERGE]
        total = sum(some)
        if 2 * max(some) <= total < best_total:
            best, best_total = index, total
    return best


class _MergePlan(NamedTuple):
    """A planned merge."""

    partition: Partition
    manifest: Manifest  # lists the inputs
    inputs: list[IdRange]
    written_as: str  # the output's temporary name
    bytes: int  # an upper bound for the output's size


class IdMerger:
    """Merges the files of event ids of a store's partitions.

    Attributes:
        count: the number of merges published since startup.
    """

    def __init__(self, files: StoreFiles) -> None:
        self.count = 0
        self._store = files.store
        self._manifests = files.manifests
        self._pins = files.pins
        self._offload = files.store.offload
        self._reserve = DiskReserve(files.store.wal.segment_bytes)
        self._wake = asyncio.Event()
        # By partition: the manifest whose files failed to merge. The next attempt waits for a new manifest,
        # whose publication also removes the failed attempt's leftovers.
        self._failed: dict[int, Manifest] = {}

    def wake(self) -> None:
        """Tell `run` that a checkpoint has written new files."""
        self._wake.set()

    async def run(self) -> None:
        """Merge files forever, whenever there are new ones."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            for number in sorted(self._manifests):
                try:
                    while await self.merge(number):
                        pass
                except (DiskError, UnavailableError) as error:
                    self._record_failed_merge(number)
                    _log.warning("partition %d: files of event ids were not merged: %s", number, error)
                except Exception:
                    self._record_failed_merge(number)
                    _log.exception("partition %d: files of event ids were not merged", number)

    def _record_failed_merge(self, number: int) -> None:
        if number in self._manifests:
            self._failed[number] = self._manifests[number]

    async def merge(self, number: int) -> bool:
        """Merge a few of a partition's files; return whether there were any to merge.

        Raises:
            DiskError: a disk operation failed. The manifest is either unchanged or lists the merged file.
            FileDamagedError: a file is damaged, which is reported.
        """
        disk = self._manifests.folder(number)
        owner, partition, merge = object(), self._store.partitions.get(number), None
        try:
            async with self._manifests.lock:
                plan = await self._plan_next_merge(number, disk)
                if plan is None:
                    return False
                await self._offload(self._reserve.check, disk, plan.written_as, plan.bytes)
                self._pins.pin(owner, number, [plan.written_as])
                # Use the dedup window as of the manifest, not as of now: a restart from this checkpoint needs
                # all ids in that window.
                floor = plan.partition.dedup_floor(plan.manifest.last_append_ns)
                merge = await self._offload(_begin_merge_or_clean_up, disk, plan, floor)
            while await self._offload(_merge_step_or_clean_up, disk, merge, plan.written_as):
                pass
            entry = await self._offload(_verify_output, disk, plan) if merge.count else None
            async with self._manifests.lock:
                await self._publish_output(plan, disk, entry)
        except FileDamagedError as error:
            # A checkpoint may have removed an input meanwhile.
            listed = self._manifests[number].id_files if number in self._manifests else []
            if partition is not None and any(name == error.file_name for name, _, _ in listed):
                self._store.report_damage(partition, error)
            raise
        except asyncio.CancelledError:
            # The process is exiting, and a thread may still be running a step. Leave the descriptors open: if
            # they were closed and reused, the thread would write to another file.
            merge = None
            raise
        finally:
            self._pins.unpin(owner)
            if merge is not None:
                await self._offload(merge.close)
        return True

    async def _plan_next_merge(self, number: int, disk: Disk) -> _MergePlan | None:
        manifest, partition = self._manifests.get(number), self._store.partitions.get(number)
        if manifest is None or partition is None or self._failed.get(number) is manifest:
            return None
        if not may_republish(partition, manifest):
            return None  # otherwise the same files would be merged over and over
        counts = await self._offload(id_counts, disk, manifest, manifest.id_files)
        # A damaged file counts as too large to be merged.
        is_damaged = [name in partition.damaged_files for name, _, _ in manifest.id_files]
        index = plan_merge([MERGED_IDS_MAX if is_damaged[at] else count for at, count in enumerate(counts)])
        if index < 0:
            return None
        inputs = manifest.id_files[index : index + _FILES_PER_MERGE]
        # Use a temporary name, because a checkpoint may write a file of the same range meanwhile.
        name = ids_name(inputs[0][1], inputs[-1][2]) + _MERGING
        return _MergePlan(
            partition,
            manifest,
            inputs,
            name,
            sum(counts[index : index + _FILES_PER_MERGE]) * ID_FILE_BYTES,
        )

    def _is_current_replica(self, partition: Partition) -> bool:
        return self._store.partitions.get(partition.partition) is partition

    async def _publish_output(self, plan: _MergePlan, disk: Disk, entry: FileEntry | None) -> None:
        """Republish the newest manifest with the merged file replacing its inputs, if it still has them.

        `entry` is the merged file's, or None if no id was left.
        """
        partition, inputs = plan.partition, plan.inputs
        if not self._is_current_replica(partition):
            # The replica was replaced. The folder's files and manifest now belong to its successor.
            return
        await self._manifests.resolve_failed_publish(partition)
        manifest = self._manifests.get(partition.partition)
        if not self._is_current_replica(partition) or manifest is None:
            return
        if not may_republish(partition, manifest):
            return
        listed = manifest.id_files
        index = listed.index(inputs[0]) if inputs[0] in listed else -1
        if index < 0 or listed[index : index + len(inputs)] != inputs:
            return
        start, end = inputs[0][1], inputs[-1][2]
        name = ids_name(start, end)
        merged = [] if entry is None else [(name, start, end)]
        listed = [*listed[:index], *merged, *listed[index + len(inputs) :]]
        manifest = with_entries(msgspec.structs.replace(manifest, id_files=listed), {name: entry})
        if merged:
            await self._offload(disk.rename, plan.written_as, name)
            await self._offload(disk.sync_dir)
        dedup = partition.judged.dedup
        spilled_end = dedup.spilled_end
        spilled = [one for one in listed if one[1] < spilled_end]
        files = await self._offload(open_ids, disk, manifest, spilled, dedup.files)
        if await self._manifests.publish(partition, manifest):
            dedup.spill(spilled_end, files)
            self.count += 1
            await self._manifests.remove_unlisted(partition)


def _begin_merge_or_clean_up(disk: Disk, plan: _MergePlan, floor: int) -> IdMerge:
    with NO_RESERVE.removed_on_failure(disk, plan.written_as):
        return IdMerge(disk, open_ids(disk, plan.manifest, plan.inputs), plan.written_as, floor)


def _merge_step_or_clean_up(disk: Disk, merge: IdMerge, name: str) -> bool:
    with NO_RESERVE.removed_on_failure(disk, name):
        return merge.step()


def _verify_output(disk: Disk, plan: _MergePlan) -> FileEntry:
    with NO_RESERVE.removed_on_failure(disk, plan.written_as):
        return IdFile(disk, plan.partition.partition, plan.written_as).verify()
