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
from tallymark_runtime.monitoring.telemetry import NS, Scrape, add_outcomes, counter, gauge, histogram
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

CHANGES: Final[tuple[LeadershipChange, ...]] = ("gained", "lost", "failed")

APPENDS = counter("tallymark_store_appends_total", "Payloads judged as leader.")
# `outcome` is "stored", "repeat" (the event's chunk was in the log already), or the reason why an event was
# not stored.
EVENTS = counter("tallymark_store_events_total", "Events judged as leader.", "outcome")
FOLDED = counter("tallymark_store_folded_events_total", "Events folded into totals.")
HELD_TAILS = gauge("tallymark_store_held_tails", "Requests waiting for new alert records.")
BACKLOG = gauge("tallymark_store_backlog_bytes", "Appended payloads awaiting the fold.")
SYNC_SECONDS = histogram("tallymark_store_sync_seconds", "Duration of log write and fsync.")
SYNCED_BYTES = counter("tallymark_store_synced_bytes_total", "Log bytes written and synced.")
UNSYNCED_BYTES = gauge("tallymark_store_unsynced_bytes", "Log bytes awaiting their sync.")
LOG_BYTES = gauge("tallymark_store_log_bytes", "Size of all log files.")
# The archive and the checkpoints hold the data of the removed files.
RECYCLED_BYTES = counter("tallymark_store_recycled_bytes_total", "Size of removed log files.")
MEMORY_FULL = gauge("tallymark_store_memory_full", "1 while new accounts and values are refused.")
LOG_FULL = gauge("tallymark_store_log_full", "1 while the log is full.")
CHECKPOINTS = counter("tallymark_store_checkpoints_total", "Checkpoints taken.")
CHECKPOINT_AGE = gauge(
    "tallymark_store_checkpoint_age_seconds", "Time since the last checkpoint, or start.", scale=NS
)
CHECKPOINT_OVERDUE = gauge(
    "tallymark_store_checkpoint_overdue_seconds",
    "Time for which a checkpoint has been due; 0 if none is.",
    scale=NS,
)
CHECKPOINT_SECONDS = gauge("tallymark_store_checkpoint_seconds", "Duration of the last checkpoint.", scale=NS)
VERIFIED_BYTES = counter("tallymark_store_verified_bytes_total", "Old files verified in the background.")
# A snapshot is sent to a replica that lacks records which the leader's log has dropped.
SNAPSHOTS = counter("tallymark_store_snapshots_total", "Snapshots sent and installed.", "change")
SNAPSHOT_BYTES = counter("tallymark_store_snapshot_bytes_total", "Bytes of snapshots.", "change")
ARCHIVED_EVENTS = counter("tallymark_store_archived_events_total", "Events archived, merges excluded.")
ARCHIVE_MERGES = counter("tallymark_store_archive_merges_total", "Merged archive files.")
# Raw events are dropped according to their metric's `retain_raw_days`.
ARCHIVE_DROPPED = counter("tallymark_store_archive_dropped_total", "Raw events dropped by age.")
ARCHIVE_FAILURES = counter(
    "tallymark_store_archive_failures_total", "Archiving steps postponed or abandoned."
)
REMOTE_BYTES = counter(
    "tallymark_store_archive_home_bytes_total", "Archive bytes copied to and from archive_url.", "change"
)
# Only final files count: those that will never be merged again.
REMOTE_WAITING = gauge(
    "tallymark_store_archive_home_waiting_bytes", "Archive files awaiting their copy to archive_url."
)
REMOTE_CACHED = gauge("tallymark_store_archive_home_cached_bytes", "Local copies of files at archive_url.")
REMOTE_FAILURES = counter(
    "tallymark_store_archive_home_failures_total", "Failed passes over remote storage (archive_url)."
)
# The histogram includes merged files, and files that are rewritten without dropped events.
ARCHIVE_SECONDS = histogram("tallymark_store_archive_seconds", "Time to write an archive file.")
# Not reported if `memory_bytes` sets no limit.
MEMORY_BUDGET = gauge("tallymark_store_memory_budget_bytes", "Memory allowed by memory_bytes.")
MEMORY = gauge("tallymark_store_memory_bytes", "Memory of each kind of state.", "kind")
UNSPILLABLE = gauge("tallymark_store_unspillable_bytes", "Memory of the state that can't spill.")
# The store measures its disk once a minute.
DISK = gauge("tallymark_store_disk_bytes", "Size of each kind of file.", "kind")
DISK_FREE = gauge("tallymark_store_disk_free_bytes", "Free space on the store's disk.")
# Not reported until the store has measured growth.
FULL_IN = gauge(
    "tallymark_store_full_in_seconds", "Forecast until the memory, or the disk, is full.", "kind", scale=NS
)
WARNING = gauge("tallymark_store_capacity_warning", "1 while the status has this warning.", "cause")
LEASE_SECONDS = gauge("tallymark_store_lease_seconds", "Remaining lease; negative once expired.", scale=NS)
# Not reported while there is no connection to the other store.
LINK_BYTES = gauge("tallymark_store_link_unsent_bytes", "Bytes waiting for another store.", "peer")
# The unit is a bundle of messages. A bundle is dropped if there is no connection, or its send buffer is full.
LINK_DROPS = counter("tallymark_store_link_drops_total", "Dropped messages to stores, resent if needed.")
# Not reported if the other store has sent nothing lately.
CLOCK_DIFFERENCE = gauge(
    "tallymark_store_clock_difference_seconds", "Other store's clock minus this store's.", "peer", scale=NS
)
LOG_END = gauge("tallymark_partition_log_end", "Next offset to write.", "partition")
LOG_START = gauge("tallymark_partition_log_start", "First offset in the log.", "partition")
# Another replica may know a higher watermark.
HIGH_WATERMARK = gauge("tallymark_partition_high_watermark", "Committed below this offset.", "partition")
APPLIED = gauge("tallymark_partition_applied", "Folded below this offset.", "partition")
WAITING = gauge("tallymark_partition_waiting_answers", "Responses waiting for commit.", "partition")
EPOCH = gauge("tallymark_partition_epoch", "Own epoch as leader, else 0.", "partition")
ROLE = gauge("tallymark_partition_role", "1 for this replica's role.", "partition", "role")
LEADERSHIP = counter(
    "tallymark_partition_leadership_changes_total",
    "Leaderships gained, lost, or failed.",
    "partition",
    "change",
)
# Only the leader reports the lag, as of the follower's last acknowledgement.
REPLICA_LAG = gauge(
    "tallymark_partition_replica_lag", "Offsets missing on a follower's disk.", "partition", "follower"
)
# A repeated id has two or more entries. Expired entries count until they are removed.
IDS = gauge("tallymark_partition_remembered_ids", "Remembered event ids, with repeats.", "partition")
IDS_ON_DISK = gauge(
    "tallymark_partition_remembered_ids_on_disk", "Remembered event ids in files.", "partition"
)
# The figure includes the producer windows.
ID_BYTES = gauge("tallymark_partition_remembered_bytes", "Memory of event ids and producers.", "partition")
CELLS = gauge("tallymark_partition_cells", "Period and day cells.", "partition")
CELLS_ON_DISK = gauge("tallymark_partition_cells_on_disk", "Cells only in files.", "partition")
DAMAGED_FILES = gauge("tallymark_partition_damaged_files", "Files that are known to be damaged.", "partition")
CELL_FILES = gauge("tallymark_partition_cell_files", "Files of cells.", "partition")
ALERTS = gauge("tallymark_partition_alerts", "Alert records ever made.", "partition")
ALERTS_ON_DISK = gauge("tallymark_partition_alerts_on_disk", "Alert records only in files.", "partition")
RESTORED = gauge("tallymark_partition_restored", "1 while a restore is not ended.", "partition")
FOLD_BYTES = gauge("tallymark_partition_totals_bytes", "Memory of cells, sets and alerts.", "partition")

# Not reported if this replica has no archive.
ARCHIVED = gauge("tallymark_partition_archived", "Archived below this offset.", "partition")
# The store leaves an unusable archive unchanged. Not reported while archiving is off.
ARCHIVE_REFUSED = gauge(
    "tallymark_partition_archive_refused", "1 while this replica's archive is unusable.", "partition"
)
ARCHIVE_FILES = gauge("tallymark_partition_archive_files", "Archive files.", "partition")
ARCHIVE_BYTES = gauge("tallymark_partition_archive_bytes", "Size of archive files.", "partition")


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
        self._memory_bytes = memory_budget.limit_bytes_of(memory_bytes)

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
