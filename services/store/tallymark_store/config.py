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
    # Constants of the cluster: its first store sets them. The flags say whether somebody has asked for these
    # values, and so must hear of it where the cluster has others.
    partition_count: int
    is_partition_count_set: bool = True
    dedup_window_ns: int = limits.DEDUP_WINDOW_NS
    is_dedup_window_set: bool = True
    replication_factor: int = 1
    zone: str = ""  # copies of a partition are spread over zones, as a zone may fail as a whole
    listen: str = "127.0.0.1:0"
    advertise: str = ""  # the address by which others reach this store; empty: the address that it listens on
    wal: WalConfig = WalConfig()
    checkpoint_interval_s: float = 3_600.0
    checkpoint_events: int = 5_000_000
    archive: str = ""  # "on", or "": no archive
    archive_events: int = 500_000
    archive_interval_s: float = 300.0
    archive_lag_bytes_max: int = 0  # archiving waits until so much log has gathered while the store is busy
    archive_url: str = ""  # where final files of the archive go; empty: they stay
    archive_cache_bytes: int = 8 << 30  # of final files at `archive_url`, so much is kept here as well
    memory_bytes: int = memory_budget.UNBOUNDED  # see `memory_budget`
    ages: Ages = Ages()  # at which ended months leave memory
    # Names of accounts in the cluster; each partition registers its share.
    account_names_max: int = 10_000_000
    retention: Retention = Retention()
    lease_ttl_s: float = 2.0
    replication: ReplicaConfig | None = None  # None: times that follow from the lease
    # Whether the log below the checkpoints is dropped, as far as the archive has its events, if there is an
    # archive. Without one, the log is the only place that has raw events.
    recycle: bool = False
    copies_coordinator: bool = False  # whether the store keeps a copy of the coordinator's records (ADR 43)


def replica_config(config: StoreConfig) -> ReplicaConfig:
    """Return the settings of replicas, whose times follow from the lease where they are not set."""
    if config.replication is not None:
        return config.replication
    lease_ns = int(config.lease_ttl_s * 1e9)
    return ReplicaConfig(
        lease_ns=lease_ns,
        heartbeat_ns=lease_ns // 8,
        resend_ns=max(lease_ns // 7, 20_000_000),
        candidacy_step_ns=max(lease_ns // 20, 10_000_000),
    )
