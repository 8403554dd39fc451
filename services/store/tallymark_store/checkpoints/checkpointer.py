"""Takes checkpoints when they are due, and drops the log below them.

Due partitions (`schedule`) are checkpointed one at a time (`partition_checkpoint`). Afterwards the part of
the log that no partition needs is dropped (`log_recycler`). Files of event ids are merged concurrently
(`id_merger`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.stop_deadline import within_deadline
from tallymark_store.checkpoints.dimension_budget import DimensionBudget
from tallymark_store.checkpoints.id_budget import IdBudget
from tallymark_store.checkpoints.id_merger import IdMerger
from tallymark_store.checkpoints.id_spiller import IdSpilling
from tallymark_store.checkpoints.log_recycler import Recycler
from tallymark_store.checkpoints.partition_checkpoint import PartitionCheckpoints
from tallymark_store.checkpoints.schedule import Backlog, due, spacing_ns
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.engine.poll_interval import PollInterval
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

POLL_S = 0.25  # the pause between checks for due checkpoints
RETRY_S = 10.0  # the pause after a disk error
# The pause between checkpoint attempts for a partition with `needs_log`, whose log can't be dropped.
NEEDS_LOG_RETRY_NS = 1_000_000_000
# With less log than this to replay, skipping the checkpoint at shutdown makes a restart faster.
STOP_LOG_BYTES = 256 * 1024
STOP_S = 20.0  # the longest that a shutdown waits for its checkpoints


class Checkpointer:
    """Takes checkpoints of a store's partitions.

    Args:
        files: the running store and its files.
        interval_s: the longest time between two checkpoints of a partition that has new records.
        events_max: the number of events of all partitions after which each has had a checkpoint; see
            `schedule`.
        log_bytes_max: the size at which the log is full; None: only the disk limits it.
        id_budget: how much memory event ids may take.
        dimension_bytes: how much memory dimension values may take outside their files; None: any.
        expire: releases the pins of idle readers.

    Attributes:
        merger: merges files of event ids, concurrently with checkpoints.
        count: the number of completed rounds of checkpoints since startup.
        finished_ns: when the last round finished; initially, when this object was created.
        took_ns: the duration of the last round.
        recycled_bytes: the bytes of log segments removed since startup.
    """

    def __init__(
        self,
        files: StoreFiles,
        *,
        interval_s: float,
        events_max: int,
        log_bytes_max: int | None,
        id_budget: IdBudget,
        dimension_bytes: int | None,
        expire: Callable[[], None],
    ) -> None:
        self.merger = IdMerger(files)
        self.recycled_bytes = self.count = self.took_ns = 0
        self.finished_ns = files.store.clock.monotonic_ns()
        self._store = files.store
        self._manifests = files.manifests
        self._clock = files.store.clock
        self._interval_ns = int(interval_s * 1e9)
        self._events_max = events_max
        self._log_bytes_max = log_bytes_max
        self._ids = IdSpilling(files, id_budget)
        self._dimensions = DimensionBudget(files.store.partitions, dimension_bytes)
        self._partitions = PartitionCheckpoints(files, self._ids, self._dimensions)
        self._recycler = Recycler(files)
        self._expire = expire
        self._started_ns = self._clock.monotonic_ns()
        # By partition: the start time and the offset of its last checkpoint attempt.
        self._last_attempts: dict[int, tuple[int, int]] = {}
        # By partition: the time since which a due checkpoint has gone unpublished.
        self._due_since_ns: dict[int, int] = {}
        # By partition: how long after its last checkpoint a requested checkpoint may be taken.
        self._requested: dict[int, int] = {}

    def request_checkpoint(self, number: int) -> None:
        """Request a checkpoint as soon as the partition has a new record, so that files can be deleted."""
        self._requested[number] = 0

    def request_after_shrink(self, number: int) -> None:
        """Make a partition's checkpoint due early, because its state has shrunk.

        Late events can shrink the state repeatedly, so these checkpoints keep a minimum spacing.
        """
        self._requested.setdefault(number, spacing_ns(self._interval_ns))

    def overdue_ns(self) -> int:
        """Return for how long a checkpoint has been due without being published; 0 if none is due."""
        now_ns = self._clock.monotonic_ns()
        return now_ns - min(self._due_since_ns.values(), default=now_ns)

    async def run(self) -> None:
        """Take checkpoints forever, whenever one is due."""
        poll_interval = PollInterval(self._store)
        while True:
            await poll_interval.pause(POLL_S, self.count)
            await self._manifests.measure()
            self._expire()
            backlogs = self._partition_backlogs()
            numbers: list[int] | None = self._due_partitions(backlogs)
            is_idle = not any(backlog.events for backlog in backlogs.values())
            is_drop_due = not numbers and self._recycler.is_due(is_idle=is_idle)
            if is_drop_due and self._recycler.is_urgent:
                # Checkpoint all partitions, because any of them may keep the log from being dropped.
                numbers = None
            if numbers or is_drop_due:
                try:
                    await self.take(numbers)
                except DiskError as error:
                    _log.warning("no checkpoint could be written: %s", error)
                    await asyncio.sleep(RETRY_S)
                except Exception:
                    # Without checkpoints every start gets slower, so the loop must survive any error.
                    _log.exception("no checkpoint could be taken")
                    await asyncio.sleep(RETRY_S)

    async def take_at_stop(self) -> None:
        """Take checkpoints at shutdown, to shorten the next start. A failure only makes that start longer."""
        numbers = [
            number
            for number, backlog in self._partition_backlogs().items()
            if (backlog.log_bytes + backlog.pending_bytes >= STOP_LOG_BYTES or number in self._requested)
            # A leader without a quorum would wait in vain for its last records to be committed.
            and self._store.partitions[number].judged.end <= self._store.partitions[number].high_watermark
        ]
        if not numbers or self._store.is_refusing:  # a store that refuses would wait in vain too
            return
        try:
            async with asyncio.timeout(within_deadline(STOP_S)):
                await self.take(numbers)
        except Exception as error:
            _log.warning("no checkpoint could be taken before the stop: %r", error)

    def _partition_backlogs(self) -> dict[int, Backlog]:
        now_ns = self._clock.monotonic_ns()
        return {
            number: self._partition_backlog(partition, now_ns)
            for number, partition in self._store.partitions.items()
            if partition.error is None
        }

    def _partition_backlog(self, partition: Partition, now_ns: int) -> Backlog:
        manifest = self._manifests.get(partition.partition)
        began_ns, tried = self._last_attempts.get(partition.partition, (self._started_ns, 0))
        offsets = (0 if manifest is None else manifest.offset, tried)
        # Ignore offsets that the replica hasn't reached: they date from before the replica was reset.
        last = max([offset for offset in offsets if offset <= partition.applied], default=0)
        fold, sizes = partition.fold, self._manifests.sizes(partition.partition)
        return Backlog(
            events=partition.applied - last,
            waited_ns=now_ns - began_ns,
            cells=fold.state.cell_count - fold.state.spilled_cell_count,
            log_bytes=self._log_bytes_from(partition, last),
            state_bytes=0 if manifest is None else sizes.get(manifest.state_file, 0),
            pending_bytes=fold.month_records.pending_bytes,
        )

    def _log_bytes_from(self, partition: Partition, offset: int) -> int:
        """Estimate the size of the shared log from this partition's record at `offset` to the log's end."""
        index, wal = partition.index, self._store.wal
        number = index.find(max(offset, index.log_start))
        if number < 0:
            return 0
        row, end = index.row(number), wal.synced_end
        return max((end.segment - row.segment) * wal.segment_bytes + end.position - row.position, 0)

    def _due_partitions(self, backlogs: dict[int, Backlog]) -> list[int]:
        """Return the partitions that are due for a checkpoint."""
        self._due_since_ns = {
            number: since for number, since in self._due_since_ns.items() if number in backlogs
        }
        if self._ids.is_checkpoint_due():
            return [number for number, backlog in backlogs.items() if backlog.events > 0]
        needing_log = [
            number
            for number, backlog in backlogs.items()
            if self._store.partitions[number].needs_log and backlog.waited_ns >= NEEDS_LOG_RETRY_NS
        ]
        requested = [
            number
            for number, backlog in backlogs.items()
            if (number in self._due_since_ns and backlog.waited_ns >= spacing_ns(self._interval_ns))
            or (
                number in self._requested
                and backlog.events > 0
                and backlog.waited_ns >= self._requested[number]
            )
        ]
        usual = due(
            backlogs,
            interval_ns=self._interval_ns,
            events_max=self._events_max,
            log_bytes_max=self._log_bytes_max,
        )
        # Without new records, `take` only removes files. With them, the next checkpoint does that.
        unpinned = [
            number
            for number in self._manifests.pop_unpinned()
            if number in backlogs and not backlogs[number].events
        ]
        with_many_values = [
            number
            for number, backlog in backlogs.items()
            if backlog.events > 0 and self._dimensions.is_checkpoint_due(self._store.partitions[number])
        ]
        return sorted({*needing_log, *requested, *usual, *unpinned, *with_many_values})

    async def take(self, numbers: Collection[int] | None = None) -> None:
        """Take checkpoints of these partitions, or of all, and drop the log below them.

        Raises:
            DiskError: a disk operation failed. A partition whose checkpoint failed keeps its old checkpoint.
            Exception: any other failure in one partition. The other partitions still get their checkpoints.
        """
        async with self._manifests.lock:
            began_ns = self._clock.monotonic_ns()
            failure: Exception | None = None
            for number, partition in list(self._store.partitions.items()):
                if partition.error is not None or (numbers is not None and number not in numbers):
                    continue
                tried = self._last_attempts.get(number, (0, 0))[1]
                self._last_attempts[number] = (self._clock.monotonic_ns(), partition.applied)
                self._due_since_ns.setdefault(number, began_ns)
                offset, before = partition.applied, self._manifests.get(number)
                if before is None or before.offset != offset:
                    self._requested.pop(number, None)
                try:
                    await self._partitions.take(partition)
                    after = self._manifests.get(number)
                    if (0 if after is None else after.offset) >= offset:
                        self._due_since_ns.pop(number, None)
                except Exception as error:
                    if self._store.stopped.is_set():
                        raise
                    if failure is None or isinstance(failure, DiskError):  # report a bug before a disk error
                        failure = error
                    # Keep the checkpoint due even if no further event arrives. The other partitions'
                    # checkpoints may free the space that it needs.
                    self._last_attempts[number] = (self._last_attempts[number][0], tried)
            # Wake the merger even after failures: it reads old files, and so detects damage in them.
            self.merger.wake()
            self.recycled_bytes += await self._recycler.drop(is_repeated=failure is not None)
            if failure is not None:
                raise failure
            self.count += 1
            self.finished_ns = self._clock.monotonic_ns()
            self.took_ns = self.finished_ns - began_ns
