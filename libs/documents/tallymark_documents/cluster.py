"""The JSON document for the status of a cluster's stores and partitions."""

from __future__ import annotations

import msgspec

from tallymark_documents.capacity import CapacityOut, capacity_document
from tallymark_protocol.messages import ClusterInfo


class StoreOut(msgspec.Struct, frozen=True, kw_only=True):
    """A store."""

    id: str
    address: str
    zone: str
    is_up: bool
    is_draining: bool  # Whether the store's replicas are moving to other stores.
    is_full: bool  # Whether the store's disk is too full for more events.
    copies: int  # The number of replicas on the store.
    leads: int  # The number of partitions that the store leads.
    log_bytes: int
    free_bytes: int | None  # Free disk space; null if the store didn't report it.
    queued_bytes: int  # The size of the events that wait to be written or counted.
    syncs: int  # How often the store has synced its log to disk since it started.
    sync_ns: int  # The total duration of those syncs.
    capacity: CapacityOut | None  # Null if the store didn't report it.
    error: str  # Why the store didn't respond.


class PartitionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A partition, which holds a subset of the accounts."""

    partition: int
    leader: str  # The store that leads the partition; empty if there is no leader.
    members: list[str]  # The stores that have a replica.
    events: int  # The number of stored events, including the cluster's few control records.
    behind: dict[str, int]  # For each lagging store, how many events its replica is behind.
    error: str


class ClusterOut(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster."""

    stores: list[StoreOut]
    partitions: list[PartitionOut]
    events: int  # The number of events in all partitions. Compare two responses to get the ingest rate.


def cluster_out(info: ClusterInfo) -> ClusterOut:
    """Return the document of a cluster's status."""
    stores = [
        StoreOut(
            id=store.node_id,
            address=store.address,
            zone=store.zone,
            is_up=store.is_up,
            is_draining=store.is_draining,
            is_full=store.is_full,
            copies=store.held,
            leads=store.led,
            log_bytes=store.log_bytes,
            free_bytes=None if store.free_bytes < 0 else store.free_bytes,
            queued_bytes=store.queued_bytes,
            syncs=store.syncs,
            sync_ns=store.sync_ns,
            capacity=None if store.capacity is None else capacity_document(store.capacity),
            error=store.error,
        )
        for store in info.stores
    ]
    partitions = [
        PartitionOut(
            partition=part.partition,
            leader=part.leader,
            members=part.members,
            events=part.high_watermark,
            behind={node: lag for node, lag in part.lags.items() if lag},
            error=part.error,
        )
        for part in info.partitions
    ]
    return ClusterOut(stores=stores, partitions=partitions, events=sum(p.events for p in partitions))
