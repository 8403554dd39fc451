"""Describes a backup's state, and decides when it needs attention. Pure."""

from __future__ import annotations

import re
from typing import Final

from tallymark_protocol.messages import BackupInfo
from tallymark_runtime.cluster.backup_schedule import BackupSchedule
from tallymark_runtime.object_stores.targets import without_secrets

OVERDUE_S_MAX: Final = 60.0  # as in the alert rule `BackupBehind`
_SCHEDULED_INTERVALS_MAX: Final = 2
_URL: Final = re.compile(r"\w+://[^\s\"]+")
_PROBLEM_CHARACTERS_MAX: Final = 600
_UNITS: Final = ((86_400, "days"), (3_600, "hours"), (60, "minutes"))


def continuous_info(
    *, waits: bool, behind_s: float, overdue_s: float, full_backup_ns: int, has_gap: bool, problem: str
) -> BackupInfo:
    """Return the status of a continuous backup. `has_gap`: only a full backup lets it go on."""
    state = f"{_duration(behind_s)} behind" if behind_s else "up to date"
    if has_gap:
        state += ", and waits for a full backup"
    if not problem and overdue_s > OVERDUE_S_MAX:
        problem = "uploads to the bucket are too slow"
    return BackupInfo(
        kind="waiting" if waits else "continuous",
        behind_s=behind_s,
        overdue_s=overdue_s,
        full_backup_ns=full_backup_ns,
        summary=f"continuous{' with backup_wait' if waits else ''}, {state}",
        warning=_warning(f"the backup is {state}" if behind_s else "the backup has a problem", problem),
    )


def scheduled_info(schedule: BackupSchedule, now_ns: int) -> BackupInfo:
    """Return the status of scheduled backups."""
    age_s = max(now_ns - schedule.taken_ns, 0) / 1e9 if schedule.taken_ns else None
    overdue_s = max((age_s or 0.0) - _SCHEDULED_INTERVALS_MAX * schedule.interval_s, 0.0)
    state = "there is no backup yet" if age_s is None else f"the last backup is {_duration(age_s)} old"
    problem = schedule.problem or (f"see the log of {schedule.node_id}" if overdue_s else "")
    return BackupInfo(
        kind="scheduled",
        behind_s=age_s,
        overdue_s=overdue_s,
        full_backup_ns=schedule.taken_ns,
        summary=f"scheduled, {state}",
        warning=_warning(state, problem),
    )


def _warning(state: str, problem: str) -> str:
    problem = _URL.sub(lambda url: without_secrets(url[0]), " ".join(problem.split()))
    return problem and f"{state}: {problem[:_PROBLEM_CHARACTERS_MAX]}"


def _duration(seconds: float) -> str:
    for size, unit in _UNITS:
        if seconds >= 2 * size:
            return f"{seconds // size:.0f} {unit}"
    return f"{seconds:.1f} s"
