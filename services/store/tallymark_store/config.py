"""Settings of a store process."""

from __future__ import annotations

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.rules.retention import Retention
from tallymark_store import memory_budget
from tallymark_store.fold.files.cell_months import Ages
from tallymark_store.replication.ports import ReplicaConfig
from tallymark_store.wal import WalConfig


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a store process. Sizes are bytes."""

    node_id: str
    # The cluster's first store fixes these values. Each flag says whether the operator has set the value
    # explicitly, in which case the store warns if the cluster has another value.
    partition_count: int
    is_partition_count_set: bool = True
    dedup_window_ns: int = limits.DEDUP_WINDOW_NS
    is_dedup_window_set: bool = True
    replication_factor: int = 1
    zone: str = ""  # the availability zone; a partition's replicas are spread over zones
    listen: str = "127.0.0.1:0"
    advertise: str = ""  # the address by which others reach this store; empty: the address that it listens on
    wal: WalConfig = WalConfig()
    checkpoint_interval_s: float = 3_600.0
    checkpoint_events: int = 5_000_000
    archive: str = ""  # "on", or "": no archive
    archive_events: int = 500_000
    archive_interval_s: float = 300.0
    archive_lag_bytes_max: int = 0  # a busy store postpones archiving until this much log is unarchived
    archive_url: str = ""  # the remote storage for final archive files; empty: they stay on disk
    archive_cache_bytes: int = 8 << 30  # the size of the local cache of files at `archive_url`
    memory_bytes: int = memory_budget.UNBOUNDED  # see `memory_budget`
    ages: Ages = Ages()  # the ages at which ended months leave memory
    # The most account names in the cluster. Each partition may register an equal fraction.
    account_names_max: int = 10_000_000
    retention: Retention = Retention()
    lease_ttl_s: float = 2.0
    replication: ReplicaConfig | None = None  # None: timeouts that are derived from the lease
    # Whether the log below the checkpoints is deleted. With an archive, only archived records are deleted.
    # Without an archive, the raw events are lost with the log.
    recycle: bool = False
    copies_coordinator: bool = False  # whether the store keeps a copy of the coordinator's records (ADR 43)


def replica_config(config: StoreConfig) -> ReplicaConfig:
    """Return the settings of replicas. By default their timeouts are derived from the lease."""
    if config.replication is not None:
        return config.replication
    lease_ns = int(config.lease_ttl_s * 1e9)
    return ReplicaConfig(
        lease_ns=lease_ns,
        heartbeat_ns=lease_ns // 8,
        resend_ns=max(lease_ns // 7, 20_000_000),
        candidacy_step_ns=max(lease_ns // 20, 10_000_000),
    )
