"""The telemetry of a process with `backup_url`, read at each scrape."""

from __future__ import annotations

from collections.abc import Callable

from tallymark_protocol.messages import BackupInfo
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.cluster.backup_schedule import BackupSchedule
from tallymark_runtime.cluster.backup_status import scheduled_info
from tallymark_runtime.cluster.catalog import RecordCatalog
from tallymark_runtime.monitoring.telemetry import NS, Scrape, counter, gauge
from tallymark_runtime.system.clock import Clock

BEHIND = gauge(
    "tallymark_backup_behind_seconds",
    "The age of the oldest change that the bucket lacks, or of the last scheduled backup.",
    scale=NS,
)
OVERDUE = gauge(
    "tallymark_backup_overdue_seconds", "By how much the backup is further behind than planned.", scale=NS
)
FULL = gauge(
    "tallymark_backup_full_timestamp_seconds",
    "When the last full backup began; 0 if none is known.",
    scale=NS,
)
WARNING = gauge("tallymark_backup_warning", "1 while `tallymark status` has a warning about the backup.")
DAMAGE = counter("tallymark_backup_damage_total", "How often a continuous backup found damage in its bucket.")


def add_continuous(backup: BackupPort, damage_count: Callable[[], int], scrape: Scrape) -> None:
    """Add the present values of a continuous backup to a scrape."""
    if (info := backup.info()) is not None:
        _add(info, scrape)
        scrape.add(DAMAGE, damage_count())


def add_scheduled(catalog: RecordCatalog[BackupSchedule], clock: Clock, scrape: Scrape) -> None:
    """Add the present values of scheduled backups to a scrape, if a node takes them."""
    if (schedule := catalog.records.get("")) is not None:
        _add(scheduled_info(schedule, clock.now_ns()), scrape)


def _add(info: BackupInfo, scrape: Scrape) -> None:
    if info.behind_s is not None:
        scrape.add(BEHIND, info.behind_s / NS)
    scrape.add(OVERDUE, info.overdue_s / NS)
    scrape.add(FULL, info.full_backup_ns)
    scrape.add(WARNING, int(bool(info.warning)))
