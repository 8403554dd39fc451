"""Takes a full backup whenever the increments need a new base, so that a restore reads few of them."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.copier import Copier
from tallymark_node.backup.layout import Backup
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import MIB

_log = logging.getLogger(__name__)

# A full backup is due after this many increments, this many bytes in them, or this time.
INCREMENTS_MAX: Final = 10_000
BYTES_MAX: Final = 512 * MIB
AGE_NS_MAX: Final = 86_400 * 10**9
_LOOK_S: Final = 1.0
_RETRY_S_MAX: Final = 60.0


class FullBackups:
    """The full backups of one writer.

    Attributes:
        problem: why the last full backup has failed; "" if it hasn't.
    """

    def __init__(
        self,
        copier: Copier,
        coordinator: Coordinator,
        *,
        secrets: Callable[[], Sequence[str]],
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self.problem = ""
        self._copier = copier
        self._coordinator = coordinator
        self._secrets = secrets
        self._clock = clock
        self._rng = rng

    async def run(self) -> None:
        """Take full backups until the copier has ended."""
        pause_s = _LOOK_S
        while self._copier.error is None:
            if self._is_due():
                try:
                    await self._copier.rebase(self._take)
                except (TallymarkError, OSError) as error:
                    _log.warning("a full backup has failed: %s", error)
                    self.problem, pause_s = str(error), min(2 * pause_s, _RETRY_S_MAX)
                else:
                    self.problem, pause_s = "", _LOOK_S
            await asyncio.sleep(pause_s)

    def _is_due(self) -> bool:
        newest, contents = self._copier.writer.newest, self._copier.contents
        if newest is None or self._copier.problem:
            return False
        return (
            contents is None
            or self._copier.has_gap
            or contents.base.data_format < DATA_FORMAT
            or newest.number - contents.base.after >= INCREMENTS_MAX
            or contents.bytes_after_base >= BYTES_MAX
            or (contents.bytes_after_base > 0 and self._clock.now_ns() - contents.base.taken_ns >= AGE_NS_MAX)
        )

    async def _take(self) -> Backup:
        chain = self._copier.writer.chain
        writer = BackupWriter(chain.target, self._coordinator, self._rng, secret=self._secrets()[0])
        summary = await writer.run(self._clock.now_ns())
        return await chain.request(layout.load_manifest, chain.target, summary.number)
