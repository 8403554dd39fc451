"""Rebuilds a partition's totals from the log in a running store, after a file of totals is found damaged.

Cold cells and alert records are spilled to files (`checkpoints.spiller`), and each block is verified when it
is read. If a block is damaged, the partition is normally recovered from other replicas. A sole replica has
only its log. If that log goes back to the partition's first record, a thread folds all of it again, and the
new totals replace the old ones. In the meantime, calls to the partition fail with a retriable error that
gives the reason.

The current checkpoint is abandoned first. A restart verifies only a few blocks, so it would treat that
checkpoint as intact, and the next checkpoint might drop the log. The log is kept until a checkpoint contains
the new totals (`Partition.needs_log`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from tallymark_protocol.errors import ErrorCode, WireError
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.logged_runs import replay
from tallymark_store.engine.ports import Offload
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import DamagedError, Wal

_log = logging.getLogger(__name__)

STEP: Final = 4_000_000  # the offsets that a thread folds in one call; a shutdown waits for that call


class TotalsRebuilds:
    """Recounts the totals of a store's partitions from the log, if that repairs them.

    Args:
        wal: the store's log.
        partitions: the store's partitions, by number.
        replicas: their replicas, by number.
        withdraw_checkpoint: durably removes a partition's checkpoint, so that a restart folds the whole log.
        offload: runs the fold in a thread.
        on_damage: is called if the log is damaged too.
        on_rebuilt: is called with the number of a partition that is available again.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        replicas: Mapping[int, Replica],
        *,
        withdraw_checkpoint: Callable[[int], Awaitable[None]],
        offload: Offload,
        on_damage: Callable[[Partition, DamagedError], None],
        on_rebuilt: Callable[[int], None],
    ) -> None:
        self._wal = wal
        self._partitions = partitions
        self._replicas = replicas
        self._withdraw_checkpoint = withdraw_checkpoint
        self._offload = offload
        self._on_damage = on_damage
        self._on_rebuilt = on_rebuilt
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def is_running(self, number: int) -> bool:
        """Return whether a partition's totals are being recounted."""
        return number in self._tasks

    def begin(self, partition: Partition, error: FileDamagedError) -> bool:
        """Start a recount if that can repair the damage. Return whether a recount is running."""
        number = partition.partition
        if number in self._tasks:
            return True  # the running recount reads the whole log, and finds any other damage
        replica = self._replicas.get(number)
        is_only = replica is not None and len(replica.membership.members) == 1
        if partition.error is not None or not is_only or partition.index.log_start > 0:
            return False
        if error.file_name not in partition.fold.file_names():
            return False
        message = f"{error.message}; its totals are being recounted from the log"
        _log.warning("%s", message)
        # While a partition has an error, its log is not dropped and its totals are not spilled.
        partition.error = WireError(int(ErrorCode.PARTITION_UNAVAILABLE), True, message)
        self._tasks[number] = asyncio.get_running_loop().create_task(
            self._rebuild_totals(partition, partition.error)
        )
        return True

    async def _rebuild_totals(self, partition: Partition, recounting_error: WireError) -> None:
        number = partition.partition
        damage: DamagedError | None = None
        try:
            await self._withdraw_checkpoint(number)
            await self._refold_whole_log(partition)
        except DamagedError as error:
            damage = error
        except Exception as error:
            _log.exception("partition %d: its totals could not be recounted", number)
            failure = f"the recount failed: {type(error).__name__} {error}"
            message = f"{recounting_error.message}, but {failure}; restart the server"
            partition.error = WireError(int(ErrorCode.PARTITION_UNAVAILABLE), False, message)
        finally:
            del self._tasks[number]
        if partition.error is not recounting_error or self._partitions.get(number) is not partition:
            return  # the log has failed, or the replica was discarded
        partition.error = None
        if damage is not None:
            self._on_damage(partition, damage)
            return
        _log.warning("partition %d: its totals were recounted, and it is available again", number)
        self._on_rebuilt(number)

    async def _refold_whole_log(self, partition: Partition) -> None:
        """Fold the log from its start up to the partition's applied offset, and swap in the new totals."""
        counted = partition.empty_copy()
        while self._partitions.get(partition.partition) is partition:
            # `partition.applied` may still rise, because a read that began earlier folds records.
            if counted.applied < partition.applied:
                upto = min(counted.applied + STEP, partition.applied)
                await wait_despite_cancel(self._offload(replay, self._wal, counted, upto))
                continue
            async with partition.totals_lock.exclusive():
                await partition.totals_lock.wait()  # an erasure's scan may read the totals without the lock
                if counted.applied == partition.applied:
                    for name in partition.fold.file_names():
                        partition.damaged_files.pop(name, None)
                    partition.fold = counted.fold
                    partition.needs_log = True
                    return

    def halt(self) -> None:
        """Cancel the recounts. The next start folds the whole log of these partitions."""
        for task in self._tasks.values():
            task.cancel()

    async def close(self) -> None:
        """Cancel the recounts, and wait until their threads have stopped reading the log."""
        self.halt()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
