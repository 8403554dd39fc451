"""The second half of the write path: from a record in the log's buffer to its commit and its response.

The methods of `Committer` run in this order:

    on_written      a record is in the log's buffer
    _flush          at the end of the event loop iteration, sends the new records to the followers
                    (`replication.driver`), and wakes a thread that syncs the log (`wal.threads`)
    _report_synced  tells the replicas that the records are on this store's disk
    committed       the records are on a majority's disks: sends the responses, and schedules the fold
                    (`fold_scheduler`)

All records of one iteration need one sync, one message per follower and one commit.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from tallymark_framing.endpoint import AppendRequest
from tallymark_framing.write_turns import turn_of
from tallymark_protocol.errors import ErrorCode, UnavailableError, WireError
from tallymark_protocol.messages import Appended
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.ports import Offload, ThreadsFactory
from tallymark_store.engine.progress import Progress
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.driver import Replicating
from tallymark_store.wal import Group, Position, Wal

MARKER_DELAY_S: Final = 0.05  # the idle time after a sync before a marker is written; under 100 ms in all
_DEPOSED_ERROR = WireError(
    int(ErrorCode.NOT_LEADER),
    True,
    "this store stopped leading the partition before the events were committed: send the same bytes to the "
    "leader",
)


class PendingResponse(msgspec.Struct, frozen=True):
    """The response to an append, which is sent after a commit."""

    offset: int  # all records below this offset have to be committed
    request: AppendRequest
    answer: Appended


class Committer:
    """Syncs and replicates the records in the log's buffer, and responds to appends when they are committed.

    Attributes:
        replicating: the replicas. They report commits to this object, so the store sets the attribute later.
        threads: write and sync the log.
        pending: the unsent responses by partition, in log order.
        flush_due: whether `_flush` is scheduled.
        reads_in_progress: the number of unfinished reads. The event loop never syncs the log itself while
            there are any.
        on_synced: if set, gets each sync in place of `Replicating.synced` (`replicas.log_feed`).
        is_copied_later: says whether a continuous backup copies the log without commits waiting for it.
        is_behind: says whether so much of a partition waits for that backup that ASYNC appends must wait too.
    """

    replicating: Replicating

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        folding: Folding,
        progress: Progress,
        *,
        make_threads: ThreadsFactory,
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self.pending: defaultdict[int, deque[PendingResponse]] = defaultdict(deque)
        self.flush_due = False
        self.reads_in_progress = 0
        self.on_synced: Callable[[Mapping[int, tuple[int, int]]], None] | None = None
        self.is_copied_later: Callable[[], bool] = lambda: False
        self.is_behind: Callable[[int], bool] = lambda _: False
        self._wal = wal
        self._partitions = partitions
        self._folding = folding
        self._progress = progress
        self._on_failed = on_failed
        self._loop = asyncio.get_running_loop()
        self._turn = turn_of(self._loop)
        self._synced: deque[Group] = deque()  # filled by the log's thread, emptied by the event loop
        self._report_due = False  # whether `_report_synced` is about to run
        self._marker_timer: asyncio.TimerHandle | None = None
        self._synced_s = 0.0  # the time of the last sync, on the event loop's clock
        self._is_started = False
        self._halted = False
        self.threads = make_threads(wal, on_synced=self._on_thread_synced, on_failed=self._on_thread_failed)

    # ------------------------------------------------------------ replicating and syncing

    def on_written(self, number: int) -> None:
        """Replicate and sync a leader's new records of a partition, at the end of this loop iteration."""
        self.replicating.grown[number] = None
        if not self.flush_due:
            self.sync_soon()

    def sync_soon(self) -> None:
        """Sync the log's buffer at the end of this loop iteration."""
        if not self.flush_due:
            self.flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self.flush_due = False
        if not self._halted:
            # Replication starts first, because it takes longer than the local sync.
            self.replicating.flush()
            self._report_due = True  # if `wake` syncs in this thread, it must not schedule a second report
            lone = self._turn.lone
            is_alone = lone.read_s >= lone.shared_until_s and not self.reads_in_progress
            self.threads.wake(is_alone=is_alone)
            if is_alone and lone.read_s < lone.paired_until_s:
                lone.look_for_input()
            with self._turn:
                self._report_synced()

    def _on_thread_synced(self, group: Group) -> None:
        self._synced.append(group)
        # One callback reports every group that is synced by the time the callback runs.
        if not self._report_due:
            self._report_due = True
            self._loop.call_soon_threadsafe(self._report_synced)

    def _on_thread_failed(self, error: BaseException) -> None:
        self._loop.call_soon_threadsafe(self._on_failed, error)

    def _report_synced(self) -> None:
        # The flag is cleared before the queue is read, so a group that is queued later schedules a new call.
        self._report_due = False
        if self._halted:
            return
        if self._synced:
            ends: dict[int, tuple[int, int]] = {}  # by partition: the last synced group, and its end offset
            while self._synced:
                group = self._synced.popleft()
                for number, end in group.log_ends.items():
                    ends[number] = (group.number, end)
            (self.on_synced or self.replicating.synced)(ends)
            self._synced_s = self._loop.time()
            if self._marker_timer is None:
                self._marker_timer = self._loop.call_later(MARKER_DELAY_S, self._write_marker_if_idle)
        if self._progress.waiters:
            self._progress.notify()

    def count_syncs(self, ends: Mapping[int, tuple[int, int]]) -> None:
        """Tell the replicas of syncs that `on_synced` has held back."""
        if ends and not self._halted:
            with self._turn:
                self.replicating.synced(ends)

    def _write_marker_if_idle(self) -> None:
        idle_s = self._loop.time() - self._synced_s
        self._marker_timer = None
        if idle_s < MARKER_DELAY_S:
            self._marker_timer = self._loop.call_later(MARKER_DELAY_S - idle_s, self._write_marker_if_idle)
        else:
            self.write_marker()

    def write_marker(self) -> None:
        """Write a marker to the log: it records how far the log is synced, and which replicas are damaged."""
        if not self._halted and self._wal.write_marker():
            self.threads.wake()

    # ------------------------------------------------------------ responding

    def committed(self, partition: Partition, high_watermark: int) -> None:
        """Send the responses, then schedule the fold: the log below `high_watermark` is now committed."""
        number = partition.partition
        assert high_watermark <= self._wal.partitions[number].log_end, (
            "nothing is committed that is not in the log"
        )
        events = max(high_watermark - partition.high_watermark, 0)
        partition.high_watermark = max(partition.high_watermark, high_watermark)
        pending = self.pending[number]
        while pending and pending[0].offset <= partition.high_watermark:
            first = pending.popleft()
            first.request.appended(first.answer)
        self._folding.committed(partition, events)
        if self._progress.waiters:
            self._progress.notify()

    def fail_uncommitted(self, number: int) -> None:
        """Fail the uncommitted appends to a partition that this store no longer leads."""
        for response in self.pending.pop(number, ()):
            response.request.refused(_DEPOSED_ERROR)

    # ------------------------------------------------------------ waiting

    async def wait_synced(self, position: Position) -> None:
        """Wait until the log below `position` is on this store's disk."""
        while not self._wal.is_synced(position):
            self.threads.wake()
            await self._progress.wait()

    async def wait_committed(self, partition: Partition, offset: int, generation: int | None = None) -> None:
        """Wait until a partition's records below `offset` are committed.

        Raises:
            UnavailableError: the leadership has ended since `generation` (by default: since this call), so
                the records may never be committed.
        """
        number = partition.partition
        if generation is None:
            generation = self._progress.generation(number)
        while self._progress.generation(number) == generation:
            if partition.high_watermark >= offset:
                return
            self.threads.wake()
            await self._progress.wait()
        raise UnavailableError(f"the leadership of partition {number} has ended", code=ErrorCode.NOT_LEADER)

    async def wait_durable(self, partition: Partition, offset: int) -> None:
        """Wait until a partition's committed records below `offset` are on this store's own disk too.

        Raises:
            UnavailableError: the replica was discarded.
        """
        number = partition.partition
        while self._partitions.get(number) is partition:
            replica = self.replicating.replicas.get(number)
            if replica is None or replica.durable_end >= offset:
                return
            self.threads.wake()
            await self._progress.wait()
        raise UnavailableError(f"this replica of partition {number} was discarded")

    # ------------------------------------------------------------ start and end

    def start(self) -> None:
        """Start the log's threads."""
        self._is_started = True
        self.threads.start()

    def halt(self) -> None:
        """Stop at once, as in a crash."""
        self._halted = True
        self._cancel_marker_timer()

    async def close(self, offload: Offload) -> None:
        """Sync the log's buffer, write a marker, and respond to the appends that the sync commits."""
        if self._is_started:
            await offload(self.threads.close)
            self._report_synced()
        self._cancel_marker_timer()

    def _cancel_marker_timer(self) -> None:
        if self._marker_timer is not None:
            self._marker_timer.cancel()
            self._marker_timer = None
