"""Evicts event ids that exceed their memory budget, once a checkpoint has written them to files.

The oldest ids are evicted, whole files at a time, and are looked up in the files from then on
(`DedupIndex.spill`).
"""

from __future__ import annotations

import asyncio
import logging

from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints.checkpoint import CheckpointError, Manifest
from tallymark_store.checkpoints.id_budget import IdBudget
from tallymark_store.checkpoints.id_damage import IdDamage
from tallymark_store.checkpoints.id_files import id_counts, open_ids
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)


class IdSpilling:
    """Keeps the event ids of a store's partitions within their budget."""

    def __init__(self, files: StoreFiles, budget: IdBudget, damage: IdDamage) -> None:
        self._store = files.store
        self._manifests = files.manifests
        self._budget = budget
        self._damage = damage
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
        try:
            if self._budget.is_exceeded(indexes):
                counts = await self._offload(id_counts, disk, resident)
                ends = [file_end for _, _, file_end in resident]
                end = self._budget.spill_end(dedup, indexes, list(zip(ends, counts, strict=True)))
            if end == 0:
                return
            # Reopen the list of files even if no more ids are spilled, to release files of expired ids.
            listed = [entry for entry in manifest.id_files if entry[1] < end]
            files = await self._offload(open_ids, disk, listed, dedup.files)
        except (CheckpointError, DiskError) as error:
            # These files' ids are still in memory, so the next checkpoint writes them to a new file.
            await self._damage.investigate(partition, disk, resident, error)
            if isinstance(error, DiskError):
                raise
            _log.warning("partition %d: its event ids stay in memory: %s", partition.partition, error)
            return
        if self._store.partitions.get(partition.partition) is partition:
            dedup.spill(end, files)
