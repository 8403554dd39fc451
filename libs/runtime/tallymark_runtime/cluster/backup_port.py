"""What the roles know of their server's continuous backup (ADR 68)."""

from __future__ import annotations

from typing import Final


class BackupPort:
    """A server's continuous backup. This class stands for a server without a backup."""

    @property
    def overdue_s(self) -> float:
        """For how long the bucket should have had a change that it lacks; 0 if there is no such change."""
        return 0.0

    async def wait_copied(self, timeout_s: float) -> bool:  # noqa: ARG002
        """Return whether the bucket has all committed changes in time. Concurrent callers share an upload."""
        return True


NO_BACKUP: Final = BackupPort()
