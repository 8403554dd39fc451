"""Takes a full backup whenever the increments need a new base, so that a restore reads few of them.

Even an idle server takes one each day. Erasures and retention rewrite files without a record in the log, and
the old files can expire only after a full backup has the new files.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.copier import Copier
from tallymark_node.backup.continuous.upkeep import Newest, Upkeep
from tallymark_node.backup.layout import Backup
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import MIB
from tallymark_runtime.system.tasks import stop_tasks, wait_event

_log = logging.getLogger(__name__)

# A full backup is due after this many increments, this many bytes in them, or this time.
INCREMENTS_MAX: Final = 5_000
BYTES_MAX: Final = 512 * MIB
AGE_NS_MAX: Final = 86_400 * 10**9
# A restore's time also grows with the number of records, which single calls raise faster than the bytes. Each
# full backup may store a new checkpoint, so that number makes one due only after a least time.
RECORDS_MAX: Final = 25_000
RECORDS_AGE_NS_MIN: Final = 600 * 10**9
# Full backups that are due by size take at most a tenth of the time, up to `_OVERDUE` times that size.
_OVERDUE: Final = 4
_REST_PER_WORK: Final = 9
_LOOK_S: Final = 1.0
_RETRY_S_MAX: Final = 60.0
_STOP_POLL_S: Final = 0.1


class FullBackups:
    """The full backups of one writer.

    Attributes:
        upkeep: verifies the bucket, and deletes what has expired.
        revision: the coordinator's, in the last full backup that this writer has made the base; 0 before.
        is_wanted: whether a role has asked for a full backup.
    """

    def __init__(
        self,
        copier: Copier,
        coordinator: Coordinator,
        *,
        secrets: Callable[[], Sequence[str]],
        keep_days: int,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self.upkeep = Upkeep(copier.writer.chain, keep_days, clock, rng)
        self.revision = 0
        self.is_wanted = False
        self._may_lack_losses = copier.has_lost_files  # whether the base may be older than their acceptance
        self._failure = ""  # of the last full backup
        self._wake = asyncio.Event()
        self._rested_ns = 0  # in monotonic time
        self._copier = copier
        self._coordinator = coordinator
        self._secrets = secrets
        self._clock = clock
        self._rng = rng

    @property
    def problem(self) -> str:
        """Why full backups, verification or expiry need the operator's attention; "" if they don't."""
        return "; ".join(filter(None, (self.upkeep.problem, self._failure)))

    async def run(self) -> None:
        """Take full backups, and look after the bucket, until the copier has ended."""
        looking = asyncio.create_task(
            self.upkeep.run(lambda: None if self._copier.problem else self._newest())
        )
        pause_s = _LOOK_S
        try:
            while self._copier.error is None:
                self._wake.clear()
                self._take_report()
                if self._is_due():
                    await self._rebase()
                    pause_s = min(2 * pause_s, _RETRY_S_MAX) if self._failure else _LOOK_S
                await wait_event(self._wake, pause_s)
        finally:
            await stop_tasks(looking)

    async def complete(self, timeout_s: float) -> str:
        """Check that the newest state has all its objects, and store those again that it lacks.

        Return why the bucket may not be restorable; "" if it is. `run` must be running.
        """
        problem = "the bucket is too slow"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while await self._copier.wait_copied() and (newest := self._newest()):
                    try:
                        if not self._needs_new_base:
                            await self.upkeep.check_complete(newest)
                        if not self._needs_new_base:
                            return ""
                        self._wake.set()
                    except (OSError, TallymarkError) as error:
                        problem = str(error)
                    await asyncio.sleep(_STOP_POLL_S)
        if self._needs_new_base:
            return self.problem or "a full backup must record an accepted loss"
        return f"its objects couldn't be checked: {problem}"

    @property
    def _needs_new_base(self) -> bool:
        return bool(self.upkeep.damage) or self._may_lack_losses

    def _take_report(self) -> None:
        writer, contents = self._copier.writer, self._copier.contents
        lacking, writer.lacking = writer.lacking, None
        # A new server stores the files again that its predecessor's report has named, or else lists the lack.
        if lacking and contents and lacking.backup == contents.base.backup and not self.upkeep.damage:
            self.upkeep.note_lacking(lacking.objects)

    async def _rebase(self) -> None:
        began_ns = self._clock.monotonic_ns()
        try:
            backup = await self._copier.rebase(self._take, is_base_damaged=bool(self.upkeep.damage))
            self.upkeep.after_backup(backup)
            self.revision, self.is_wanted, self._may_lack_losses = backup.revision, False, False
        except Exception as error:
            self._failure = f"a full backup has failed: {error}"
            _log.warning("%s", self._failure, exc_info=not isinstance(error, TallymarkError | OSError))
        else:
            now_ns = self._clock.monotonic_ns()
            self._failure, self._rested_ns = "", now_ns + _REST_PER_WORK * (now_ns - began_ns)

    def _newest(self) -> Newest | None:
        increment, contents = self._copier.writer.newest, self._copier.contents
        if increment is None or contents is None:
            return None
        return Newest(increment, contents.base.backup, contents.base.taken_ns)

    def _is_due(self) -> bool:
        newest, contents = self._copier.writer.newest, self._copier.contents
        if newest is None or self._copier.problem:
            return False
        is_rested = self._clock.monotonic_ns() >= self._rested_ns
        if contents is None:
            return True
        age_ns = abs(self._clock.now_ns() - contents.base.taken_ns)
        return (
            self._copier.has_gap
            or self._needs_new_base
            or bool(self._failure)
            or contents.base.data_format < DATA_FORMAT
            or newest.number - contents.base.after >= INCREMENTS_MAX
            or contents.bytes_after_base >= BYTES_MAX * (1 if is_rested else _OVERDUE)
            or (contents.records_after_base >= RECORDS_MAX and age_ns >= RECORDS_AGE_NS_MIN and is_rested)
            or self.is_wanted
            or (self.upkeep.lacks_files and not self.revision)  # a repair may have brought them back
            or age_ns >= AGE_NS_MAX
        )

    async def _take(self) -> Backup:
        chain = self._copier.writer.chain
        options = await self.upkeep.before_backup(self._newest(), is_base=True)
        writer = BackupWriter(
            chain.target, self._coordinator, self._rng, secret=self._secrets()[0], server=options
        )
        summary = await writer.run(self._clock.now_ns())
        return await chain.request(layout.load_manifest, chain.target, summary.number)
