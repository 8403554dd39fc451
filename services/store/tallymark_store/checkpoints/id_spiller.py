"""Evicts event ids that exceed their memory budget, once a checkpoint has written them to files.

The oldest ids are evicted, whole files at a time, and are looked up in the files from then on
(`DedupIndex.spill`).
"""

from __future__ import annotations

import asyncio

from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.checkpoints.id_budget import IdBudget
from tallymark_store.checkpoints.id_files import id_counts, open_ids
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.partition import Partition


class IdSpilling:
    """Keeps the event ids of a store's partitions within their budget."""

    def __init__(self, files: StoreFiles, budget: IdBudget) -> None:
        self._store = files.store
        self._manifests = files.manifests
        self._budget = budget
        self._offload = files.store.offload

    def is_checkpoint_due(self) -> bool:
        """Return whether the ids use so much memory that a checkpoint is due, so that they can be spilled."""
        return self._budget.is_full([partition.judged.dedup for partition in self._store.partitions.values()])

    async def enforce_budget(self, partition: Partition, manifest: Manifest) -> None:
        """Evict a partition's ids as far as the budget requires. `manifest` was just published.

        Raises:
            DiskError: a file can't be read.
        """
        dedup = partition.judged.dedup
        before = dedup.spilled_end
        await self._spill_oldest_ids(partition, manifest)
        # Sweeping frees the memory of ids that have expired, were spilled, or have a newer entry.
        floor = partition.committed_dedup_floor()
        if dedup.spilled_end > before or floor > dedup.keep_offset or dedup.has_renewals:
            at_once, pause_s = dedup.shards_per_iteration(), dedup.pause_s()
            for _ in range(0, SHARD_COUNT, at_once):
                dedup.sweep(floor, at_once, manifest.offset)
                await asyncio.sleep(pause_s)

    async def _spill_oldest_ids(self, partition: Partition, manifest: Manifest) -> None:
        dedup, disk = partition.judged.dedup, self._manifests.folder(partition.partition)
        end = dedup.spilled_end
        resident = [entry for entry in manifest.id_files if entry[2] > end]
        indexes = [other.judged.dedup for other in self._store.partitions.values()]
        # Memory may have the only intact copy of these ids.
        is_suspect = partition.needs_log or any(name in partition.damaged_files for name, _, _ in resident)
        try:
            if self._budget.should_spill(indexes) and not is_suspect:
                counts = await self._offload(id_counts, disk, manifest, resident)
                ends = [file_end for _, _, file_end in resident]
                end = self._budget.spill_end(dedup, indexes, list(zip(ends, counts, strict=True)))
            if end == 0:
                return
            # Reopen the list of files even if no more ids are spilled, to release files of expired ids.
            listed = [entry for entry in manifest.id_files if entry[1] < end]
            files = await self._offload(open_ids, disk, manifest, listed, dedup.files)
        except FileDamagedError as error:
            # The file's ids stay in memory, and the next checkpoint writes them to a new file.
            self._store.report_damage(partition, error)
            return
        if self._store.partitions.get(partition.partition) is partition:
            dedup.spill(end, files)
