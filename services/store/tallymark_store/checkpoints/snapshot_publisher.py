"""Publishes the snapshot that a replica installed, once everything that it depends on is durable.

First the log that begins at the snapshot's offset becomes durable, then the snapshot's archive becomes the
replica's archive, and then the snapshot's checkpoint is published. Until then, the received files are the
replica's only state on disk.
"""

from __future__ import annotations

import logging

from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)


async def publish_snapshot(
    files: StoreFiles, partition: Partition, manifest: checkpoint.Manifest | None = None
) -> checkpoint.Manifest | None:
    """Publish a replica's snapshot. For arguments, result and errors, see `Manifests.publish_snapshot`."""
    start = partition.index.log_start
    await files.store.committer.wait_durable(partition, start)
    if files.archiving.archiver is not None:
        await files.archiving.archiver.snapshots.install(partition.partition, start)
    return await files.manifests.publish_snapshot(partition, manifest)


async def retry_snapshot_publish(files: StoreFiles, partition: Partition) -> None:
    """Retry publishing the snapshot that a replica installed, if an earlier attempt failed.

    Hold `Manifests.lock`, and call this before writing or removing any checkpoint file: new files could have
    the same names as the snapshot's files.

    Raises:
        DiskError: a disk operation failed again.
        UnavailableError: the replica was discarded meanwhile.
    """
    number, start = partition.partition, partition.index.log_start
    newest = files.manifests.get(number)
    if partition.error is not None or start == 0 or (newest is not None and newest.offset >= start):
        return
    if await publish_snapshot(files, partition) is not None:
        _log.info("partition %d: the snapshot of offset %d was published late", number, start)
