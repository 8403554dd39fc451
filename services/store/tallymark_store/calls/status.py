"""Handles calls about a store's replicas: their status, their digests, and ending a restore."""

from __future__ import annotations

from functools import partial

import msgspec

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import PartitionStatus, StatusResult, StoreDigest
from tallymark_runtime.cluster.assignments import NO_LEADER
from tallymark_runtime.server.handlers import handles
from tallymark_store.capacity.watch import CapacityWatch
from tallymark_store.checkpoints.checkpointer import Checkpointer
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.engine.logged_runs import replay
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.rules import EndRestore
from tallymark_store.partition.partition import Partition, combine_digests
from tallymark_store.replicas.damage import refuse_damaged
from tallymark_store.replication.effects import Role
from tallymark_store.wal import DamagedError


class StatusCalls:
    """Handles calls about the replicas of the store `node_id`."""

    def __init__(
        self, files: StoreFiles, checkpointer: Checkpointer, capacity: CapacityWatch, *, node_id: str
    ) -> None:
        self._store = files.store
        self._checkpointer = checkpointer
        self._pins = files.pins  # keep a partition's log from being dropped during a recount
        self._capacity = capacity
        self._node_id = node_id
        self._offload = files.store.offload

    async def status(self) -> StatusResult:
        """Return the status of the store and of each of its replicas."""
        store, capacity = self._store, await self._capacity.measure_capacity()
        held = [
            (number, partition)
            for number, partition in sorted(store.partitions.items())
            if number in store.replicas or partition.error is not None
        ]
        return StatusResult(
            node_id=self._node_id,
            partitions=[self._partition_status(number, partition) for number, partition in held],
            log_bytes=store.wal.total_bytes,
            log_full=store.wal.full,
            details={
                "ids": sum(len(p.judged.dedup) for _, p in held),
                "id_bytes": sum(p.judged.dedup.memory_bytes for _, p in held),
                "cells": sum(p.fold.state.cell_count for _, p in held),
                "fold_bytes": sum(p.fold.memory_bytes() for _, p in held),
                "checkpoints": self._checkpointer.count,
                "free_bytes": self._capacity.free_bytes,
                "queued_bytes": store.backlog_bytes + store.wal.buffer_bytes,
                "syncs": store.wal.sync_ns.count,
                "sync_ns": store.wal.sync_ns.total,
            },
            capacity=capacity,
        )

    def _partition_status(self, number: int, partition: Partition, digest: str = "") -> PartitionStatus:
        replica = self._store.replicas.get(number)
        status = PartitionStatus(
            partition=number,
            epoch=partition.epoch,
            log_end=partition.log_end,
            high_watermark=partition.high_watermark,
            applied=partition.applied,
            error=partition.error.message if partition.error else "",
            digest=digest,
            restored_ns=partition.judged.rules.restored_ns,
            data_format=partition.judged.rules.version,
        )
        if replica is None:
            return status
        error = status.error
        if not error and replica.role is Role.DAMAGED:
            error = replica.why
        elif not error and not replica.leader:
            error = f"{NO_LEADER}: {replica.why}" if replica.why else ""
        return msgspec.structs.replace(
            status,
            error=error,
            role=replica.role.value,
            leader=replica.leader,
            members=[(member.node_id, member.copy_id) for member in replica.membership.members],
            copy_id=replica.copy_id,
            lags={
                node: max(partition.log_end - progress.match_end, 0)
                for node, progress in sorted(replica.followers.items())
            },
        )

    async def end_restore(self, number: int) -> PartitionStatus:
        """Resume the sealing of periods, which a restore has paused. Idempotent. Raises TallymarkError."""
        partition = self._store.leading(number)
        generation = self._store.generation(number)
        if partition.judged.rules.restored_ns >= 0:
            self._store.control_records.append_rules(partition, EndRestore())
        await self._store.wait_committed(partition, partition.log_end, generation)
        return self._partition_status(number, partition)

    @handles
    async def digest(self, call: StoreDigest) -> PartitionStatus:
        """Return the digest of a replica's applied state, or of a replay of its log up to the same offset.

        Raises:
            UnavailableError: this store has no replica, or the replica's log doesn't start at offset 0.
            DamagedError: the replica is damaged.
        """
        store = self._store
        partition = store.partitions.get(call.partition)
        if partition is None or (call.partition not in store.replicas and partition.error is None):
            raise UnavailableError(
                f"this store has no replica of partition {call.partition}", code=ErrorCode.NOT_LEADER
            )
        if partition.error is not None:
            error = partition.error
            raise UnavailableError(error.message, code=error.code, retriable=error.retriable)
        if call.recount:
            while partition.applied < partition.high_watermark:
                await store.wait_applied(partition)
            start = partition.index.log_start
            if start > 0:
                raise UnavailableError(
                    f"partition {call.partition} cannot be recounted: its log begins at offset {start}, and "
                    "earlier "
                    f"data exists only in checkpoints",
                    retriable=False,
                )
            upto = partition.applied
            counted = Partition(
                call.partition, dedup_window_ns=partition.dedup_window_ns, indexes=store.wal.partitions
            )
            try:
                with self._pins.pinned(call.partition, log_start=0):
                    await self._offload(partial(replay, store.wal, counted, upto))
            except DamagedError as error:
                store.folding.check_not_discarded(partition)
                store.report_damage(partition, error)  # nothing else reads the log below the checkpoint
                raise
            finally:
                # If the replica was discarded meanwhile, the replay's result or error came from another log.
                store.folding.check_not_discarded(partition)
            # Compute this before any `await`, because the log is no longer pinned.
            judge = counted.judged.digests(counted.fold, counted.index)
            totals = await self._offload(partial(digest_of, counted.fold))
            store.folding.check_not_discarded(partition)
            digest, applied = combine_digests(totals, judge), counted.applied
        else:
            try:
                digest, applied = await store.folding.digest(partition)
            except DamagedError as error:
                refuse_damaged(store, partition, error)
                raise
        status = self._partition_status(call.partition, partition, digest)
        return msgspec.structs.replace(status, applied=applied)
