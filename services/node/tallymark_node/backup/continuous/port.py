"""Shows the continuous backup to the roles."""

from __future__ import annotations

from tallymark_node.backup.continuous.copier import Copier
from tallymark_runtime.cluster.backup_port import BackupPort


class CopierPort(BackupPort):
    """The port of a started copier. With `waits`, which is `backup_wait`, it has made its first copy."""

    def __init__(self, copier: Copier, *, waits: bool, interval_s: float) -> None:
        self._copier = copier
        self._waits = waits
        self._interval_s = interval_s

    @property
    def overdue_s(self) -> float:
        """For how long the bucket should have had a change that it lacks; 0 if there is no such change."""
        copier = self._copier
        is_due = self._waits or copier.problem or copier.has_gap
        return max(copier.behind_s - (0.0 if is_due else self._interval_s), 0.0)

    async def wait_copied(self, timeout_s: float) -> bool:
        """Return whether the bucket has all committed changes in time. With `backup_wait` it always has."""
        return self._waits or await self._copier.wait_copied(timeout_s)
