"""The telemetry of a process that writes to `backup_url`, read at each scrape."""

from __future__ import annotations

from collections.abc import Callable

from tallymark_protocol.messages import BackupInfo
from tallymark_runtime.monitoring.telemetry import Scrape, gauge

BEHIND = gauge(
    "tallymark_backup_behind_seconds",
    "The age of the oldest change that the bucket lacks, or of the last scheduled backup.",
)
OVERDUE = gauge("tallymark_backup_overdue_seconds", "By how much the backup is further behind than planned.")
FULL = gauge(
    "tallymark_backup_full_timestamp_seconds", "When the last full backup began; 0 if none is known."
)
WARNING = gauge("tallymark_backup_warning", "1 while `tallymark status` has a warning about the backup.")


def add_backup(read_info: Callable[[], BackupInfo | None], scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    if (info := read_info()) is None:
        return
    if info.behind_s is not None:
        scrape.add(BEHIND, info.behind_s)
    scrape.add(OVERDUE, info.overdue_s)
    scrape.add(FULL, info.full_backup_ns / 1e9)
    scrape.add(WARNING, int(bool(info.warning)))
