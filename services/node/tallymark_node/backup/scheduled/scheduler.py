"""Takes a cluster's full backups at an interval, on the one node that holds the key `BACKUP_SCHEDULE`.

The newest manifest says when the next backup is due, so the schedule outlasts restarts and failovers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from typing import Final, NamedTuple

import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.increments import Increment
from tallymark_node.backup.continuous.upkeep import Newest, Upkeep
from tallymark_node.backup.layout import Backup
from tallymark_node.backup.scheduled.ownership import Ownership
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.backup_schedule import BACKUP_SCHEDULE, BackupSchedule
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.cluster.records import read_cluster
from tallymark_runtime.coordinator import Coordinator, Put, absent
from tallymark_runtime.recovery import encryption
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

_LEASE_TTL_S: Final = 30.0
_ELECTION_S: Final = 5.0
_REVOKE_S: Final = 1.0
_TICK_S: Final = 1.0
_RETRY_S_MAX: Final = 300.0


class ScheduleConfig(NamedTuple):
    """The settings of a `Scheduler`."""

    node_id: str
    interval_s: float
    keep_days: int


class Scheduler:
    """One node's part in the scheduled backups."""

    def __init__(
        self,
        config: ScheduleConfig,
        ownership: Ownership,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self._config = config
        self._ownership = ownership
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self._begin_term()

    def _begin_term(self) -> None:
        """Forget what another node may have changed meanwhile."""
        self._upkeep = Upkeep(self._ownership.chain, self._config.keep_days, self._clock, self._rng)
        self._claim: Increment | None = None
        self._last: Backup | None = None
        self._failure = ""

    async def run(self) -> None:
        """Take the backups whenever no other node does, until cancelled."""
        while True:
            with contextlib.suppress(TallymarkError):  # the store reports an unreachable coordinator
                if await self._coordinator.get(BACKUP_SCHEDULE) is None:
                    await self._lead()
            await asyncio.sleep(_ELECTION_S)

    async def _lead(self) -> None:
        keeper = LeaseKeeper(self._coordinator, self._clock, _LEASE_TTL_S)
        await keeper.grant()
        self._begin_term()
        lease, record, tasks = keeper.lease, self._record(), []
        try:
            put = Put(BACKUP_SCHEDULE, record, lease)
            if (await self._coordinator.txn([absent(BACKUP_SCHEDULE)], [put])).succeeded:
                works = (self._take_backups(), self._upkeep.run(self._newest), self._publish(record, lease))
                tasks = [asyncio.create_task(work) for work in works]
                _log.warning("this node stops taking backups, as its lease is lost: %s", await keeper.keep())
        finally:
            await stop_tasks(*tasks)
            with contextlib.suppress(TallymarkError, TimeoutError):  # then the lease runs out
                async with asyncio.timeout(_REVOKE_S):
                    await self._coordinator.lease_revoke(lease)

    def _record(self) -> bytes:
        config, taken_ns = self._config, 0 if self._last is None else self._last.taken_ns
        problem = self._failure or self._upkeep.problem
        return msgspec.msgpack.encode(BackupSchedule(config.node_id, config.interval_s, taken_ns, problem))

    async def _publish(self, published: bytes, lease: int) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            if (record := self._record()) != published:
                with contextlib.suppress(TallymarkError):
                    await self._coordinator.put(BACKUP_SCHEDULE, record, lease=lease)
                    published = record

    def _newest(self) -> Newest | None:
        if self._claim is None or self._last is None:
            return None
        return Newest(self._claim, self._last.number, self._last.taken_ns)

    async def _take_backups(self) -> None:
        pause_s = _TICK_S
        while True:
            try:
                if self._is_due():
                    await self._take()
            except Exception as error:
                self._failure, pause_s = (
                    f"a scheduled backup has failed: {error}",
                    min(2 * pause_s, _RETRY_S_MAX),
                )
                _log.warning("%s", self._failure, exc_info=not isinstance(error, TallymarkError | OSError))
            else:
                self._failure, pause_s = "", _TICK_S
            await asyncio.sleep(pause_s)

    def _is_due(self) -> bool:
        last = self._last
        return (
            last is None
            or bool(self._upkeep.damage)
            or abs(self._clock.now_ns() - last.taken_ns) >= self._config.interval_s * 1e9
            or last.format_version < DATA_FORMAT
            or last.secret_proof
            != encryption.proof(self._ownership.secrets()[0], last.cluster.cluster_id).hex()
        )

    async def _take(self) -> None:
        ownership, chain = self._ownership, self._ownership.chain
        cluster = await read_cluster(self._coordinator)
        self._claim = await ownership.claim(cluster)
        if self._last is None:
            found = await ownership.last_backup(cluster)
            if found is not None and found.cluster == cluster and not found.is_base:
                self._last = found
                if not self._is_due():
                    return
        options = await self._upkeep.before_backup(self._newest(), is_base=False)
        writer = BackupWriter(
            chain.target, self._coordinator, self._rng, secret=ownership.secrets()[0], server=options
        )
        summary = await writer.run(self._clock.now_ns())
        self._last = await chain.request(layout.load_manifest, chain.target, summary.number)
        self._upkeep.after_backup(self._last)
