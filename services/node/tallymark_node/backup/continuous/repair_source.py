"""Offers the backups in a target to a repair, one partition at a time.

The increments of a continuous backup count as the rest of their base's log. All calls block.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.chain import Chain, in_order
from tallymark_node.backup.continuous.increments import Increment
from tallymark_node.backup.continuous.replay import READS_MAX
from tallymark_node.backup.history import readable_backups
from tallymark_node.backup.layout import Backup, DamagedObjectError, PartitionBackup
from tallymark_runtime.object_stores.targets import ConditionalTarget, Target
from tallymark_store.dedicated_threads import DedicatedThreads
from tallymark_store.repair.context import BackedUpFile, BackedUpLog, BackedUpPartition
from tallymark_store.replicas.packed_records import unpack_records
from tallymark_store.wal import RecordMeta


class RepairSource:
    """The backups of all clusters in a target. A file is taken from any of them if its checksum is right.

    `cluster_id` is the id of the cluster that is repaired. Raises OSError if the target can't be listed.

    Attributes:
        backups: the backups whose manifests can be read, the newest first.
    """

    def __init__(self, target: Target, cluster_id: str) -> None:
        self.backups: Sequence[Backup] = list(readable_backups(target))
        self._target = target
        self._cluster_id = cluster_id
        self._newest: Increment | None = None
        if isinstance(target, ConditionalTarget):
            with contextlib.suppress(DamagedObjectError):
                self._newest = _finished(Chain(target, asyncio.to_thread).newest())

    def partition(self, number: int) -> list[BackedUpPartition]:
        """Return a partition in each backup, the newest first."""
        return [
            self._backed_up(backup, part)
            for backup in self.backups
            for part in backup.partitions
            if part.partition == number
        ]

    def _backed_up(self, backup: Backup, part: PartitionBackup) -> BackedUpPartition:
        files = {
            item.name: BackedUpFile(
                item.bytes,
                item.crc32c,
                partial(layout.read_object, self._target, item.object, item.bytes, item.crc32c),
            )
            for item in (*part.checkpoint_files, *part.archive_files)
        }
        is_own = backup.cluster.cluster_id == self._cluster_id
        found = BackedUpPartition(
            f"backup {backup.number}", is_own, part.checkpoint, part.archive, files, None
        )
        start, end, numbers = (0, 0, 0), part.end, range(0)
        if part.log:
            start = part.log[0].start, part.log[0].start_epoch, part.log[0].start_append_ns
        elif manifest := found.checkpoint_manifest():
            start = manifest.offset, manifest.epoch, manifest.last_append_ns
        if self._newest is not None and (contents := self._newest.contents) is not None:
            base = contents.base
            if (base.backup, base.taken_ns) == (backup.number, backup.taken_ns):
                end, numbers = (
                    contents.ends[part.partition].offset,
                    range(base.after + 1, self._newest.number + 1),
                )
        return found._replace(log=BackedUpLog(*start, end, partial(self._records, part, numbers)))

    def _records(self, part: PartitionBackup, numbers: range) -> Iterator[tuple[RecordMeta, bytes]]:
        for piece in part.log:
            data = b"".join(layout.read_object(self._target, piece.object, piece.bytes, piece.crc32c))
            yield from unpack_records(part.partition, memoryview(data))
        for data in self._packed_records(part.partition, numbers) if numbers else ():
            records = unpack_records(part.partition, memoryview(data))
            yield from (record for record in records if record[0].base_offset >= part.end)

    def _packed_records(self, partition: int, numbers: range) -> Iterator[bytes]:
        assert isinstance(self._target, ConditionalTarget), "only such a target has increments"
        with contextlib.closing(DedicatedThreads(READS_MAX, "bucket")) as threads:
            chain = Chain(self._target, threads)
            for first in range(0, len(numbers), READS_MAX):
                for increment in _finished(_read(chain, numbers[first : first + READS_MAX])):
                    yield from (one.data for one in increment.records if one.partition == partition)
                    for part in increment.parts:
                        if part.partition == partition:
                            yield _finished(chain.read_part(increment, part))


def _finished[T](reading: Coroutine[Any, Any, T]) -> T:
    """Run a read of the chain on a loop of its own, because the caller's thread may have a running loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, reading).result()


async def _read(chain: Chain, numbers: range) -> list[Increment]:
    async with in_order(map(chain.read, numbers), READS_MAX) as found:
        return [increment async for increment in found]
