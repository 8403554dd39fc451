"""What the roles know of their server's continuous backup (ADR 68)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from tallymark_protocol.messages import BackupInfo


class BackupPort:
    """A server's continuous backup. This class stands for a server without a backup.

    Attributes:
        refusal: why the server must answer no call, and send nothing; "" while it serves. Another server has
            taken over, or may have. Strangers may read the text.
        has_ended: whether the refusal is permanent.
    """

    refusal = ""
    has_ended = False

    @property
    def may_send(self) -> bool:
        """Whether senders, webhooks and the following of Stripe may run."""
        return not self.refusal

    @property
    def overdue_s(self) -> float:
        """For how long the bucket should have had a change that it lacks; 0 if there is no such change."""
        return 0.0

    def info(self) -> BackupInfo | None:
        """Return the backup's status. It quotes the bucket's errors, so it is only for administrators."""
        return None

    async def wait_copied(self, timeout_s: float) -> bool:  # noqa: ARG002
        """Return whether the bucket has all committed changes in time. Concurrent callers share an upload."""
        return True

    def is_in_full_backup(self, revision: int) -> bool:  # noqa: ARG002
        """Return whether the bucket's newest state builds on a full backup with a coordinator revision."""
        return True

    def ask_for_full_backup(self) -> None:
        """Have a full backup taken soon."""

    def copy_earlier(self, seconds: float) -> None:
        """Shorten the interval, because a role acknowledges changes that much before it stores them."""

    def on_refusal(self, callback: Callable[[], None]) -> None:
        """Have a function called whenever a refusal begins."""

    def serving(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context for work that must not go on during a refusal.

        Raises:
            UnavailableError: the server refuses. With the code TIMEOUT, the refusal has cancelled the block.
        """
        return _ALWAYS


class _InDryRun(BackupPort):
    """Stands for the dry run of a start, on a copy of the data (ADR 84)."""

    @property
    def may_send(self) -> bool:
        return False


_ALWAYS: Final = contextlib.nullcontext()
NO_BACKUP: Final = BackupPort()
IN_DRY_RUN: Final = _InDryRun()
