"""Polls the size of the coordinator's database, so that webhooks don't fill it: see `write_quota`."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from tallymark_alerts.webhooks.write_quota import fraction_of
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.coordinator import Coordinator, Size
from tallymark_runtime.system.clock import Clock

_log = logging.getLogger(__name__)

POLL_S: Final = 60.0  # between two checks: webhooks write about 1 MiB in that time
_REPEAT_NS: Final = 3_600 * 10**9  # between two equal warnings
_MIB: Final = 1024 * 1024


class Database:
    """The coordinator's database. Run `watch` in a task.

    Attributes:
        size: its size by the coordinator's last answer; None before that, or if the coordinator is too old to
            tell.
        fraction: the fraction of their usual bytes that webhooks may write.
    """

    def __init__(self, coordinator: Coordinator, clock: Clock) -> None:
        self.size: Size | None = None
        self.fraction = 1.0
        self._coordinator = coordinator
        self._clock = clock
        self._warned_ns: int | None = None  # monotonic; None: never

    async def watch(self) -> None:
        """Check the size again and again, until cancelled."""
        while True:
            await self.poll()
            await asyncio.sleep(POLL_S)

    async def poll(self) -> None:
        """Ask the coordinator for the size. If it doesn't answer, its last answer holds."""
        try:
            size = await self._coordinator.size()
        except TallymarkError as error:
            is_refused = isinstance(error, UnavailableError) and not error.retriable
            level = logging.WARNING if is_refused and self._is_due() else logging.INFO
            _log.log(level, "the size of the coordinator's database can't be read: %s", error)
            return
        before, self.size, self.fraction = self.fraction, size, fraction_of(size)
        if self.fraction < 1 and self._is_due(is_new=self.fraction != before):
            _log.warning(
                "the coordinator's database is nearly full: %d MiB are in use, its file has %d MiB, its "
                "quota is %d MiB. "
                "The progress of webhooks is %s until space is freed, so alerts may be delivered again. etcd "
                "needs "
                "automatic compaction, and a file that has grown needs `etcdctl defrag`",
                size.used_bytes // _MIB,
                size.file_bytes // _MIB,
                size.quota_bytes // _MIB,
                "written less often" if self.fraction else "not written",
            )
        elif self.fraction == 1 and before < 1:
            _log.info(
                "the coordinator's database has free space again: the progress of webhooks is written as "
                "usual"
            )

    def _is_due(self, *, is_new: bool = False) -> bool:
        """Return whether to warn now: of something new, or an hour after the last warning."""
        now_ns = self._clock.monotonic_ns()
        if not is_new and self._warned_ns is not None and now_ns - self._warned_ns < _REPEAT_NS:
            return False
        self._warned_ns = now_ns
        return True
