"""Offers the backups in a target to `tallymark check data --repair`, one partition at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from tallymark_node.backup import layout
from tallymark_node.backup.history import readable_backups
from tallymark_node.backup.layout import Backup, PartitionBackup
from tallymark_runtime.object_stores.targets import Target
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
        log = None
        if part.log:
            first, records = part.log[0], partial(self._records, part)
            log = BackedUpLog(first.start, first.start_epoch, first.start_append_ns, part.end, records)
        is_own = backup.cluster.cluster_id == self._cluster_id
        return BackedUpPartition(f"backup {backup.number}", is_own, part.checkpoint, part.archive, files, log)

    def _records(self, part: PartitionBackup) -> Iterator[tuple[RecordMeta, bytes]]:
        for piece in part.log:
            data = b"".join(layout.read_object(self._target, piece.object, piece.bytes, piece.crc32c))
            yield from unpack_records(part.partition, memoryview(data))
