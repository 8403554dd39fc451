"""Shows the continuous backup to the roles."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from tallymark_node.backup.continuous.claims import ReplacedError
from tallymark_node.backup.continuous.copier import Copier, CopierConfig
from tallymark_node.backup.continuous.full_backups import FullBackups
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import BackupInfo
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.cluster.backup_status import continuous_info
from tallymark_runtime.system.tasks import Interruptions

_ENDED: Final = "the continuous backup has ended: the server's log says why"


class CopierPort(BackupPort):
    """The port of a copier. With `backup_wait`, roles may use it only after the copier's first increment."""

    def __init__(self, config: CopierConfig, copier: Copier, full_backups: FullBackups) -> None:
        self._config = config
        self._copier = copier
        self._full_backups = full_backups
        self._blocks = Interruptions()
        self._callbacks: list[Callable[[], None]] = [self._blocks.interrupt]
        copier.on_refusal = self._refuse

    @property
    def overdue_s(self) -> float:
        """See the port."""
        copier = self._copier
        is_due = self._config.waits or copier.problem or copier.has_gap
        return max(copier.behind_s - (0.0 if is_due else self._config.interval_s), 0.0)

    def info(self) -> BackupInfo:
        """See the port."""
        copier, contents = self._copier, self._copier.contents
        return continuous_info(
            waits=self._config.waits,
            behind_s=copier.behind_s,
            overdue_s=self.overdue_s,
            full_backup_ns=0 if contents is None else contents.base.taken_ns,
            has_gap=copier.has_gap,
            problem=copier.problem or self.refusal or copier.log_damage or self._full_backups.problem,
        )

    async def wait_copied(self, timeout_s: float) -> bool:
        """See the port. With `backup_wait`, a change is committed only once the bucket has it."""
        return self._config.waits or await self._copier.wait_copied(timeout_s)

    def is_in_full_backup(self, revision: int) -> bool:
        """See the port."""
        return revision <= self._full_backups.revision

    def ask_for_full_backup(self) -> None:
        """See the port."""
        self._full_backups.is_wanted = True

    def copy_earlier(self, seconds: float) -> None:
        """See the port."""
        self._copier.early_s = seconds

    def on_refusal(self, callback: Callable[[], None]) -> None:
        """See the port."""
        self._callbacks.append(callback)

    def serving(self) -> contextlib.AbstractAsyncContextManager[None]:
        """See the port. Without `backup_wait` a refusal stops the server, which cancels all blocks."""
        return self._until_refusal() if self._config.waits or self.refusal else super().serving()

    @contextlib.asynccontextmanager
    async def _until_refusal(self) -> AsyncIterator[None]:
        if self.refusal:
            raise UnavailableError(self.refusal)
        async with self._blocks.block():
            yield
            return
        raise UnavailableError(
            f"the work in progress was cut off: {self.refusal or 'the bucket was silent'}",
            code=ErrorCode.TIMEOUT,
        )

    def _refuse(self, reason: str) -> None:
        if (error := self._copier.error) is not None:  # its message may quote the bucket
            self.has_ended = True
            reason = ReplacedError().message if isinstance(error, ReplacedError) else _ENDED
        was_serving, self.refusal = not self.refusal, reason
        if reason and was_serving:
            for callback in self._callbacks:
                callback()
