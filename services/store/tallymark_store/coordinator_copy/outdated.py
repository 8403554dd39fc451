"""Tells the other roles that the coordinator was rolled back, so that they distrust its access keys.

The record `OUTDATED` stays until a recovery replaces the access records. See `auth.access`.
"""

from __future__ import annotations

from tallymark_runtime.auth.access import OUTDATED
from tallymark_runtime.cluster.records import CLUSTER, RECOVERY, Cluster, decode_value
from tallymark_runtime.coordinator import Coordinator, Get, KeyValue, Put, as_read
from tallymark_runtime.recovery.records import Saved, generation_of, recovery_in, saved_key
from tallymark_store.coordinator_copy.file import Copy


async def mark_if_outdated(coordinator: Coordinator, copy: Copy | None) -> None:
    """Mark the coordinator as outdated if a store's copy proves that it was rolled back.

    A copy from another cluster proves nothing. A copy from another store is compared with that store's
    `Saved` record. Raises UnavailableError.
    """
    if copy is None:
        return
    read = await coordinator.txn([], [Get(CLUSTER), Get(RECOVERY), Get(saved_key(copy.node_id))])
    cluster, recovery, saved = (next(iter(items), None) for items in read.results)
    if cluster is None or decode_value(Cluster, cluster).cluster_id != copy.cluster.cluster_id:
        return
    number = 0 if saved is None else decode_value(Saved, saved).number
    if copy.is_ahead_of(generation_of(recovery_in(read.results[1])), number):
        await mark_outdated(coordinator, recovery)


async def mark_outdated(coordinator: Coordinator, recovery: KeyValue | None) -> None:
    """Mark the coordinator as outdated, unless a recovery is running or began after `recovery` was read.

    Raises:
        UnavailableError: the coordinator can't be reached.
    """
    last = recovery_in([] if recovery is None else [recovery])
    if last is None or last.is_done:
        await coordinator.txn([as_read(RECOVERY, recovery)], [Put(OUTDATED, b"")])
