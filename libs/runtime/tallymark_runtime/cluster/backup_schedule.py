"""The record of the node that takes a cluster's scheduled backups. The key is under that node's lease."""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator

BACKUP_SCHEDULE: Final = b"backup_schedule"


class BackupSchedule(msgspec.Struct, frozen=True):
    """The state of the scheduled backups."""

    node_id: str
    interval_s: float
    taken_ns: int = 0  # when the newest backup began; 0: none is known
    problem: str = ""  # a sentence for the operator


async def read_schedule(coordinator: Coordinator) -> BackupSchedule | None:
    """Return the record; None if no node takes scheduled backups. Raises TallymarkError."""
    item = await coordinator.get(BACKUP_SCHEDULE)
    return None if item is None else decode_value(BackupSchedule, item)
