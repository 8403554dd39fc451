"""A store's telemetry: its log, its partitions and the events that it judged.

The values are read from the store's components at each scrape. There are none until the data directory is
open.

If a leader fails before it commits an event, the next leader may judge the event again, and both count it.
Use these values for monitoring, not for invoices.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tallymark_protocol.messages import Capacity
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape, add_outcomes
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.logs import LeadershipChange
from tallymark_store import memory_budget
from tallymark_store.capacity.rules import CAUSES
from tallymark_store.engine.store_counters import StoreCounters
from tallymark_store.node import StoreNode
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.effects import Role
from tallymark_store.replication.links import Peers
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import Wal

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver

_PARTITION = ("partition",)
CHANGES: Final[tuple[LeadershipChange, ...]] = ("gained", "lost", "failed")

APPENDS = Family("tallymark_store_appends_total", "counter", "Payloads judged as leader.")
# `outcome` is "stored", "repeat" (the event's chunk was in the log already), or the reason why an event was
# not stored.
EVENTS = Family(
    "tallymark_store_events_total",
    "counter",
    "Events judged as leader.",
    ("outcome",),
)
FOLDED = Family("tallymark_store_folded_events_total", "counter", "Events folded into totals.")
HELD_TAILS = Family("tallymark_store_held_tails", "gauge", "Requests waiting for new alert records.")
BACKLOG = Family("tallymark_store_backlog_bytes", "gauge", "Appended payloads awaiting the fold.")
SYNC_SECONDS = Family(
    "tallymark_store_sync_seconds", "histogram", "Duration of log write and fsync.", scale=NS
)
SYNCED_BYTES = Family("tallymark_store_synced_bytes_total", "counter", "Log bytes written and synced.")
UNSYNCED_BYTES = Family("tallymark_store_unsynced_bytes", "gauge", "Log bytes awaiting their sync.")
LOG_BYTES = Family("tallymark_store_log_bytes", "gauge", "Size of all log files.")
# The archive and the checkpoints hold the data of the removed files.
RECYCLED_BYTES = Family(
    "tallymark_store_recycled_bytes_total",
    "counter",
    "Size of removed log files.",
)
MEMORY_FULL = Family("tallymark_store_memory_full", "gauge", "1 while new accounts and values are refused.")
LOG_FULL = Family("tallymark_store_log_full", "gauge", "1 while the log is full.")
CHECKPOINTS = Family("tallymark_store_checkpoints_total", "counter", "Checkpoints taken.")
CHECKPOINT_AGE = Family(
    "tallymark_store_checkpoint_age_seconds",
    "gauge",
    "Time since the last checkpoint, or start.",
    scale=NS,
)
CHECKPOINT_OVERDUE = Family(
    "tallymark_store_checkpoint_overdue_seconds",
    "gauge",
    "Time for which a checkpoint has been due; 0 if none is.",
    scale=NS,
)
CHECKPOINT_SECONDS = Family(
    "tallymark_store_checkpoint_seconds", "gauge", "Duration of the last checkpoint.", scale=NS
)
VERIFIED_BYTES = Family(
    "tallymark_store_verified_bytes_total", "counter", "Old files verified in the background."
)
# A snapshot is sent to a replica that lacks records which the leader's log has dropped.
SNAPSHOTS = Family(
    "tallymark_store_snapshots_total",
    "counter",
    "Snapshots sent and installed.",
    ("change",),
)
SNAPSHOT_BYTES = Family(
    "tallymark_store_snapshot_bytes_total",
    "counter",
    "Bytes of snapshots.",
    ("change",),
)
ARCHIVED_EVENTS = Family(
    "tallymark_store_archived_events_total", "counter", "Events archived, merges excluded."
)
ARCHIVE_MERGES = Family("tallymark_store_archive_merges_total", "counter", "Merged archive files.")
# Raw events are dropped according to their metric's `retain_raw_days`.
ARCHIVE_DROPPED = Family(
    "tallymark_store_archive_dropped_total",
    "counter",
    "Raw events dropped by age.",
)
ARCHIVE_FAILURES = Family(
    "tallymark_store_archive_failures_total",
    "counter",
    "Archiving steps postponed or abandoned.",
)
REMOTE_BYTES = Family(
    "tallymark_store_archive_home_bytes_total",
    "counter",
    "Archive bytes copied to and from archive_url.",
    ("change",),
)
# Only final files count, which are never merged again.
REMOTE_WAITING = Family(
    "tallymark_store_archive_home_waiting_bytes",
    "gauge",
    "Archive files awaiting their copy to archive_url.",
)
REMOTE_CACHED = Family(
    "tallymark_store_archive_home_cached_bytes",
    "gauge",
    "Local copies of files at archive_url.",
)
REMOTE_FAILURES = Family(
    "tallymark_store_archive_home_failures_total",
    "counter",
    "Failed passes over remote storage (archive_url).",
)
# The histogram includes merged files, and files that are rewritten without dropped events.
ARCHIVE_SECONDS = Family(
    "tallymark_store_archive_seconds",
    "histogram",
    "Time to write an archive file.",
    scale=NS,
)
# Absent where `memory_bytes` sets no bound.
MEMORY_BUDGET = Family("tallymark_store_memory_budget_bytes", "gauge", "Memory allowed by memory_bytes.")
MEMORY = Family("tallymark_store_memory_bytes", "gauge", "Memory of each kind of state.", ("kind",))
UNSPILLABLE = Family("tallymark_store_unspillable_bytes", "gauge", "Memory of the state that can't spill.")
# The store measures its disk once a minute.
DISK = Family("tallymark_store_disk_bytes", "gauge", "Size of each kind of file.", ("kind",))
DISK_FREE = Family("tallymark_store_disk_free_bytes", "gauge", "Free space on the store's disk.")
# Absent while the store has measured no growth.
FULL_IN = Family(
    "tallymark_store_full_in_seconds",
    "gauge",
    "Forecast until the memory, or the disk, is full.",
    ("kind",),
    scale=NS,
)
WARNING = Family(
    "tallymark_store_capacity_warning", "gauge", "1 while the status has this warning.", ("cause",)
)
LEASE_SECONDS = Family(
    "tallymark_store_lease_seconds",
    "gauge",
    "Remaining lease; negative once expired.",
    scale=NS,
)
# Absent while there is no connection to the other store.
LINK_BYTES = Family(
    "tallymark_store_link_unsent_bytes",
    "gauge",
    "Bytes waiting for another store.",
    ("peer",),
)
# The unit is a bundle of messages. A bundle is dropped if there is no connection, or its send buffer is full.
LINK_DROPS = Family(
    "tallymark_store_link_drops_total",
    "counter",
    "Dropped messages to stores, resent if needed.",
)
# Absent where the other store has sent nothing lately.
CLOCK_DIFFERENCE = Family(
    "tallymark_store_clock_difference_seconds",
    "gauge",
    "Other store's clock minus this store's.",
    ("peer",),
    scale=NS,
)
LOG_END = Family("tallymark_partition_log_end", "gauge", "Next offset to write.", _PARTITION)
LOG_START = Family("tallymark_partition_log_start", "gauge", "First offset in the log.", _PARTITION)
# Another replica may know a higher watermark.
HIGH_WATERMARK = Family(
    "tallymark_partition_high_watermark",
    "gauge",
    "Committed below this offset.",
    _PARTITION,
)
APPLIED = Family("tallymark_partition_applied", "gauge", "Folded below this offset.", _PARTITION)
WAITING = Family("tallymark_partition_waiting_answers", "gauge", "Responses waiting for commit.", _PARTITION)
EPOCH = Family(
    "tallymark_partition_epoch",
    "gauge",
    "Own epoch as leader, else 0.",
    _PARTITION,
)
ROLE = Family(
    "tallymark_partition_role",
    "gauge",
    "1 for this replica's role.",
    ("partition", "role"),
)
LEADERSHIP = Family(
    "tallymark_partition_leadership_changes_total",
    "counter",
    "Leaderships gained, lost, or failed.",
    ("partition", "change"),
)
# Only the leader reports it, as of the follower's last acknowledgement.
REPLICA_LAG = Family(
    "tallymark_partition_replica_lag",
    "gauge",
    "Offsets missing on a follower's disk.",
    ("partition", "follower"),
)
# A repeated id has two or more entries. Expired entries count until they are removed.
IDS = Family(
    "tallymark_partition_remembered_ids",
    "gauge",
    "Remembered event ids, with repeats.",
    _PARTITION,
)
IDS_ON_DISK = Family(
    "tallymark_partition_remembered_ids_on_disk",
    "gauge",
    "Remembered event ids in files.",
    _PARTITION,
)
# Includes the producer windows.
ID_BYTES = Family(
    "tallymark_partition_remembered_bytes",
    "gauge",
    "Memory of event ids and producers.",
    _PARTITION,
)
CELLS = Family("tallymark_partition_cells", "gauge", "Period and day cells.", _PARTITION)
CELLS_ON_DISK = Family("tallymark_partition_cells_on_disk", "gauge", "Cells only in files.", _PARTITION)
DAMAGED_FILES = Family(
    "tallymark_partition_damaged_files", "gauge", "Damaged files that only a backup can replace.", _PARTITION
)
CELL_FILES = Family("tallymark_partition_cell_files", "gauge", "Files of cells.", _PARTITION)
ALERTS = Family("tallymark_partition_alerts", "gauge", "Alert records ever made.", _PARTITION)
ALERTS_ON_DISK = Family(
    "tallymark_partition_alerts_on_disk", "gauge", "Alert records only in files.", _PARTITION
)
RESTORED = Family(
    "tallymark_partition_restored",
    "gauge",
    "1 while a restore is not ended.",
    _PARTITION,
)
FOLD_BYTES = Family(
    "tallymark_partition_totals_bytes", "gauge", "Memory of cells, sets and alerts.", _PARTITION
)

# Absent if this replica has no archive.
ARCHIVED = Family(
    "tallymark_partition_archived",
    "gauge",
    "Archived below this offset.",
    _PARTITION,
)
# The store leaves an unusable archive unchanged. Absent while archiving is off.
ARCHIVE_REFUSED = Family(
    "tallymark_partition_archive_refused",
    "gauge",
    "1 while this replica's archive is unusable.",
    _PARTITION,
)
ARCHIVE_FILES = Family("tallymark_partition_archive_files", "gauge", "Archive files.", _PARTITION)
ARCHIVE_BYTES = Family("tallymark_partition_archive_bytes", "gauge", "Size of archive files.", _PARTITION)


class StoreTelemetry:
    """Collects a store's telemetry. Register it with `Telemetry.add`.

    Args:
        node: the store.
        peers: its links to other stores.
        clock: measures the ages of checkpoints and of the lease.
        memory_bytes: the `memory_bytes` setting.
    """

    def __init__(self, node: StoreNode, peers: Peers, clock: Clock, *, memory_bytes: int) -> None:
        self._node = node
        self._peers = peers
        self._clock = clock
        self._memory_bytes = memory_budget.memory_of(memory_bytes)

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values to a scrape."""
        parts, now_ns = self._node.parts, self._clock.monotonic_ns()
        if parts is None:
            return
        store = parts.store
        _add_counters(scrape, store.counters)
        scrape.add(FOLDED, store.events_folded)
        scrape.add(HELD_TAILS, store.tail.waiting_count)
        scrape.add(BACKLOG, store.backlog_bytes)
        _add_log(scrape, store.wal)
        _add_capacity(scrape, parts.capacity.capacity())
        for number, partition in sorted(store.partitions.items()):
            _add_partition(scrape, partition, store.replicas.get(number))
            scrape.add(WAITING, len(store.committer.pending[number]), str(number))
            for change in CHANGES:
                changes = store.counters.leadership.get((number, change), 0)
                scrape.add(LEADERSHIP, changes, str(number), change)
        checkpointer, snapshots = parts.checkpointer, parts.snapshots
        scrape.add(RECYCLED_BYTES, checkpointer.recycled_bytes)
        scrape.add(CHECKPOINTS, checkpointer.count)
        scrape.add(CHECKPOINT_AGE, now_ns - checkpointer.finished_ns)
        scrape.add(CHECKPOINT_OVERDUE, checkpointer.overdue_ns())
        scrape.add(CHECKPOINT_SECONDS, checkpointer.took_ns)
        scrape.add(VERIFIED_BYTES, parts.verifier.verified_bytes)
        scrape.add(SNAPSHOTS, snapshots.sending.sent, "sent")
        scrape.add(SNAPSHOTS, snapshots.installed, "installed")
        scrape.add(SNAPSHOT_BYTES, snapshots.sending.sent_bytes, "sent")
        scrape.add(SNAPSHOT_BYTES, snapshots.received_bytes, "received")
        if parts.archiver is not None:
            _add_archive(scrape, parts.archiver, sorted(store.replicas))
        if self._memory_bytes is not None:
            scrape.add(MEMORY_BUDGET, self._memory_bytes)
        scrape.add(LEASE_SECONDS, parts.lease.deadline_ns - now_ns if parts.lease.lease else 0)
        scrape.add(LINK_DROPS, self._peers.dropped)
        for node_id, difference_ns in store.replicating.fitness.clock_differences().items():
            scrape.add(CLOCK_DIFFERENCE, difference_ns, node_id)
        for node_id, waiting in sorted(self._peers.unsent_bytes().items()):
            scrape.add(LINK_BYTES, waiting, node_id)


def _add_counters(scrape: Scrape, counters: StoreCounters) -> None:
    scrape.add(APPENDS, counters.appends)
    add_outcomes(scrape, EVENTS, counters.stored, counters.outcomes)


def _add_capacity(scrape: Scrape, capacity: Capacity) -> None:
    memory, disk = capacity.memory, capacity.disk
    scrape.add(MEMORY_FULL, capacity.is_refusing)
    scrape.add(UNSPILLABLE, memory.used_bytes)
    if disk.limit_bytes:
        scrape.add(DISK_FREE, disk.limit_bytes - disk.used_bytes)
    for family, resource, use in ((MEMORY, "memory", memory), (DISK, "disk", disk)):
        for kind, size in use.kinds.items():
            scrape.add(family, size, kind)
        if use.days_left is not None:
            scrape.add(FULL_IN, use.days_left * DAY_NS, resource)
    for cause in CAUSES:
        scrape.add(WARNING, cause in capacity.warnings, cause)


def _add_log(scrape: Scrape, wal: Wal) -> None:
    scrape.add_histogram(SYNC_SECONDS, wal.sync_ns)
    scrape.add(SYNCED_BYTES, wal.synced_bytes)
    scrape.add(UNSYNCED_BYTES, wal.buffer_bytes)
    scrape.add(LOG_BYTES, wal.total_bytes)
    scrape.add(LOG_FULL, wal.full)


def _add_archive(scrape: Scrape, archiver: Archiver, copies: list[int]) -> None:
    counters = archiver.counters
    for number in copies:
        scrape.add(ARCHIVE_REFUSED, archiver.archives.problem(number) != "", str(number))
    scrape.add(ARCHIVED_EVENTS, counters.events_archived)
    scrape.add(ARCHIVE_MERGES, counters.merges)
    scrape.add(ARCHIVE_DROPPED, counters.events_dropped)
    scrape.add(ARCHIVE_FAILURES, counters.failures)
    scrape.add_histogram(ARCHIVE_SECONDS, counters.took_ns)
    uploader = archiver.uploader
    if uploader is not None:
        scrape.add(REMOTE_BYTES, uploader.sent_bytes, "sent")
        scrape.add(REMOTE_BYTES, archiver.files.fetched_bytes, "fetched")
        scrape.add(REMOTE_WAITING, uploader.waiting_bytes)
        scrape.add(REMOTE_CACHED, archiver.files.cache.bytes)
        scrape.add(REMOTE_FAILURES, uploader.failures)
    for number, archive in sorted(archiver.archives.items()):
        scrape.add(ARCHIVED, archive.manifest.end_offset, str(number))
        scrape.add(ARCHIVE_FILES, len(archive.manifest.files), str(number))
        scrape.add(ARCHIVE_BYTES, archive.manifest.bytes, str(number))


def _add_partition(scrape: Scrape, partition: Partition, replica: Replica | None) -> None:
    label = str(partition.partition)
    log_end = partition.log_end
    scrape.add(LOG_START, partition.index.log_start, label)
    scrape.add(LOG_END, log_end, label)
    scrape.add(HIGH_WATERMARK, partition.high_watermark, label)
    scrape.add(APPLIED, partition.applied, label)
    scrape.add(EPOCH, partition.epoch, label)
    scrape.add(IDS, len(partition.judged.dedup), label)
    scrape.add(IDS_ON_DISK, partition.judged.dedup.spilled_count, label)
    scrape.add(ID_BYTES, partition.judged.dedup.memory_bytes + partition.judged.windows.memory_bytes, label)
    scrape.add(CELLS, partition.fold.state.cell_count, label)
    scrape.add(CELLS_ON_DISK, partition.fold.state.spilled_cell_count, label)
    scrape.add(CELL_FILES, len(partition.fold.state.spilled.files), label)
    scrape.add(DAMAGED_FILES, len(partition.damaged_files), label)
    scrape.add(ALERTS, partition.fold.alerts.count, label)
    scrape.add(ALERTS_ON_DISK, partition.fold.alerts.files.end, label)
    scrape.add(FOLD_BYTES, partition.fold.memory_bytes(), label)
    scrape.add(RESTORED, partition.judged.rules.restored_ns >= 0, label)
    if replica is None:
        return
    for role in Role:
        scrape.add(ROLE, replica.role is role, label, role.value)
    if replica.role is Role.LEADER:
        for node, progress in sorted(replica.followers.items()):
            scrape.add(REPLICA_LAG, max(log_end - progress.match_end, 0), label, node)
