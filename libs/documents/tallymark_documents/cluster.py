"""The JSON document for the status of a cluster's stores and partitions."""

from __future__ import annotations

from typing import Annotated

import msgspec

from tallymark_documents.capacity import CapacityOut
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import read_from
from tallymark_protocol.messages import BackupInfo, ClusterInfo
from tallymark_protocol.periods.instants import rfc3339


class StoreOut(msgspec.Struct, frozen=True, kw_only=True):
    """A store."""

    id: Annotated[str, read_from("node_id")]
    address: str
    zone: str
    is_up: bool
    is_draining: bool  # Whether the store's replicas are moving to other stores.
    is_full: bool  # Whether the store's disk is too full for more events.
    copies: Annotated[int, read_from("held")]  # The number of replicas on the store.
    leads: Annotated[int, read_from("led")]  # The number of partitions that the store leads.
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
    # The number of stored events, including the cluster's few control records.
    events: Annotated[int, read_from("high_watermark")]
    behind: dict[str, int]  # For each lagging store, how many events its replica is behind.
    error: str


class NodeOut(msgspec.Struct, frozen=True, kw_only=True):
    """A running node in one of its roles."""

    id: Annotated[str, read_from("node_id")]
    role: str
    version: str  # The version of Tallymark that the node runs.


class BackupOut(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the backup at `backup_url`."""

    kind: str  # `continuous`, `waiting` (continuous with `backup_wait`) or `scheduled`.
    # The age of the oldest change that the bucket lacks, or of the last scheduled backup. Null before the
    # first scheduled backup.
    behind_seconds: float | None
    full_backup_at: str | None  # When the last full backup began.
    summary: str  # The state in words.
    warning: str | None  # Why the backup needs attention.


class ClusterOut(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster."""

    stores: list[StoreOut]
    partitions: list[PartitionOut]
    events: int  # The number of events in all partitions. Compare two responses to get the ingest rate.
    nodes: list[NodeOut]  # Empty if the gateway runs version 0.1.0.
    format: int | None  # The data's format: the lowest of any partition. Null if one isn't reported.
    backup: BackupOut | None  # Null without `backup_url`.
    warnings: list[str]  # A sentence for each limit that is 80% used, and for a pause of Stripe.


def backup_out(info: BackupInfo | None) -> BackupOut | None:
    """Return the document of a backup's status."""
    if info is None:
        return None
    return BackupOut(
        kind=info.kind,
        behind_seconds=None if info.behind_s is None else round(info.behind_s, 3),
        full_backup_at=rfc3339(info.full_backup_ns) if info.full_backup_ns else None,
        summary=info.summary,
        warning=info.warning or None,
    )


def cluster_out(info: ClusterInfo) -> ClusterOut:
    """Return the document of a cluster's status."""
    stores = [
        convert(StoreOut, one, free_bytes=None if one.free_bytes < 0 else one.free_bytes)
        for one in info.stores
    ]
    partitions = [
        convert(PartitionOut, one, behind={node: lag for node, lag in one.lags.items() if lag})
        for one in info.partitions
    ]
    return ClusterOut(
        stores=stores,
        partitions=partitions,
        events=sum(one.events for one in partitions),
        nodes=[convert(NodeOut, one) for one in info.nodes],
        format=info.data_format,
        backup=backup_out(info.backup),
        warnings=info.warnings,
    )
