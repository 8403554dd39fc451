"""Takes a checkpoint of a partition that no store is serving, in one call."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint, writer
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.checkpoints.checkpoint_contents import judge_parts, totals_parts, with_flushed_months
from tallymark_store.checkpoints.month_writer import write_months
from tallymark_store.fold.snapshots import snapshot_of
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.ports import Membership


def take_checkpoint(
    disk: Disk, partition: Partition, previous: Manifest | None, later: Sequence[Membership] = ()
) -> Manifest:
    """Write and publish a checkpoint at the applied offset, which may be the previous checkpoint's.

    Args:
        disk: the partition's folder. The previous checkpoint's files stay in it.
        partition: the state, which was loaded from `previous`.
        previous: the previous checkpoint; None if the state was folded from the first record.
        later: the memberships that `previous` lacks.

    Raises:
        DiskError, FileDamagedError: a file can't be written.
    """
    number, records = partition.partition, partition.fold.month_records
    manifest, parts = judge_parts(partition, later)
    parts |= totals_parts(snapshot_of(partition.fold))
    flush = records.begin_flush()
    flushed = write_months(disk, number, manifest.offset, flush)
    records.end_flush(flush, flushed)
    manifest = with_flushed_months(manifest, flush, flushed)
    since = 0
    if previous is not None:
        since, memberships = previous.offset, [*previous.memberships, *manifest.memberships]
        manifest = msgspec.structs.replace(manifest, memberships=memberships[-checkpoint.MEMBERSHIPS_MAX :])
    written = writer.write(
        disk,
        previous,
        manifest=manifest,
        state=parts,
        new_ids=partition.judged.dedup.entries(0, since, manifest.offset, shards=SHARD_COUNT),
        id_floor=partition.dedup_floor(manifest.last_append_ns),
        damaged_state_file="" if previous is None else previous.state_file,
        damaged=frozenset(partition.damaged_files),
    )
    checkpoint.publish(disk, written)
    return written
