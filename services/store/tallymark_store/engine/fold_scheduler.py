"""Schedules folding: applies committed records to the cells in short time slices of the event loop.

`Folding` owns the backlog (records that this store has appended but not folded), the backpressure based on
its size, and the judge's catch-up to the end of the log when a leadership begins. Slices are short, so that
reads, acknowledgements and lease renewals can run between them. Remaining records wait for the next event
loop iteration. Under a flood of large appends, a slice also folds as many events as were appended since the
last one. Otherwise the backlog would grow, and every read would wait for it.

Small records are folded in runs (`partition.record_runs`), so there is a short delay between a commit and its
fold.

Records that this process appended as leader wait in memory (`Backlog`). All other records are read from the
log when they are due, so memory use stays bounded however far a replica lags.

If the next records bring cells back from files that aren't in the page cache, the partition's fold pauses
while a thread loads them. It also pauses while a thread scans the cells for an erasure.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any

import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.engine.backlog import Backlog
from tallymark_store.engine.logged_runs import read_run
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.erased_values import WouldScanError
from tallymark_store.partition.partition import Partition, combine_digests
from tallymark_store.partition.prepared import FoldItem, Ints
from tallymark_store.partition.totals_lock import LOCKED_PARTITIONS_MAX
from tallymark_store.wal import DamagedError, Wal
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.pages import PageCheck, check_loaded

FOLD_SLICE_NS = 3_000_000  # the longest that one time slice of folding occupies the event loop
# After the partitions whose alerts a subscriber awaits, the other partitions get this much additional time.
OTHERS_SLICE_NS = 2_000_000
CATCH_UP_NS = 2_000_000  # the time per loop iteration that reads may spend on folding records
_LATE_NS = 60 * SECOND_NS  # an event this much older than its append time may belong to an earlier day
FOLD_DELAY_S = 0.1  # the delay from a commit to its fold, so that several records are folded together
FOLD_EVENTS = 65_536  # this many newly committed events, in all partitions together, end that delay early
BEHIND_EVENTS = 16_384  # so do this many in one partition, so that a read can catch up quickly
LAG_EVENTS_MIN = 65_536  # if the fold lags the appends by more events, a time slice ignores its deadline
LAG_EVENTS_MAX = 524_288  # the most lag that a time slice catches up on past its deadline
EAGER_COMMITS = 8  # after a read had to fold, this many commits are folded without the delay
# Above the high limit the store stops reading from gateways, until the backlog is below the low limit. Both
# limits include the ledger's undo log.
BACKLOG_HIGH_BYTES = by_memory(16 * MIB, 192 * MIB)
BACKLOG_LOW_BYTES = BACKLOG_HIGH_BYTES // 2
_BACKLOG_SMALL_BYTES = 1024 * 1024  # with fewer payload bytes, the undo log can't reach the limits


class Folding:
    """Schedules the fold of all partitions of a store.

    Args:
        wal: the log, from which records that aren't in the backlog are read.
        partitions: the store's partitions by number. The store may replace entries.
        clock: measures the duration of slices.
        pause_reading: called with True when the backlog is too large, with False when it has shrunk.
        on_damage: called when a record can't be read for the fold, or for the judge.
        on_failed: called when the fold raises an unexpected error. The store must stop, because its totals
            lack a record.
        on_folded: called with a partition after each fold of its records.
        watched: the numbers of the partitions for whose alerts a subscriber waits. Their records are folded
            first if they may raise an alert.
        totals_offload: runs a function that reads locked totals, in a dedicated thread
            (`partition.totals_lock`).
        check_pages: raises WouldWaitError if spilled cells aren't in the page cache.
        offload: runs a blocking disk read in a thread.

    Attributes:
        events_folded: events that were folded since the start.
        backlog_bytes: payload bytes that this store has appended and not folded.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        clock: Clock,
        *,
        pause_reading: Callable[[bool], None],
        on_damage: Callable[[Partition, DamagedError], None],
        on_failed: Callable[[BaseException], None],
        on_folded: Callable[[Partition], None] = lambda _: None,
        watched: Collection[int] = (),
        totals_offload: Callable[..., Awaitable[Any]] = asyncio.to_thread,
        check_pages: PageCheck = check_loaded,
        offload: Callable[..., Awaitable[Any]] = asyncio.to_thread,
    ) -> None:
        self.events_folded = 0
        self.backlog_bytes = 0
        self._wal = wal
        self._partitions = partitions
        self._clock = clock
        self._pause_reading = pause_reading
        self._on_damage = on_damage
        self._on_failed = on_failed
        self._on_folded = on_folded
        self._watched = watched
        self._totals_offload = totals_offload
        self._check_pages: PageCheck | None = check_pages
        self._offload = offload
        # For each partition whose cells a thread is loading: the task, and an event that is set when it ends.
        self._loads: dict[Partition, tuple[asyncio.Task[None], asyncio.Event]] = {}
        self._free_threads = asyncio.Semaphore(LOCKED_PARTITIONS_MAX)
        self._loop = asyncio.get_running_loop()
        self._due = False
        self._timer: asyncio.TimerHandle | None = None  # starts the next slice after FOLD_DELAY_S
        self._urgent_due = False
        # Partitions for which an immediate fold was requested.
        self._requested: set[int] = set()
        # For each partition in which a read recently had to fold: the number of further commits that are
        # folded without the delay.
        self._eager_commits: dict[int, int] = {}
        self._unfolded = 0  # events that were committed since the last time slice, and wait for the delay
        self._lag_events = 0  # appended events minus folded events, from 0 to LAG_EVENTS_MAX
        self._catch_up_until_ns = 0  # the deadline of reads in this loop iteration; 0: none yet
        self._closed = False
        self._paused = False
        self._columns: Ints = np.zeros(COLUMNS, dtype=np.int64)
        self._backlogs: defaultdict[int, Backlog] = defaultdict(Backlog)
        # For each partition whose judge is catching up with the log: the function to call when it is done.
        self._catching_up_judges: dict[int, Callable[[], None]] = {}

    # ------------------------------------------------------------ new records

    def add(
        self, partition: Partition, item: FoldItem, *, may_alert: bool = False, min_time_ns: int = TIME_END_NS
    ) -> None:
        """Queue a record that this store has appended as leader. It is folded once it is committed.

        `min_time_ns` is the earliest time of its events.
        """
        backlog = self._backlogs[partition.partition]
        backlog.add(item, may_alert=may_alert)
        if item.control is not None or min_time_ns < item.append_ns - _LATE_NS:
            backlog.late_end = item.end_offset
        self.backlog_bytes += len(item.data)
        if len(item.data):  # a control record has an offset, but no events
            self._lag_events = min(self._lag_events + item.end_offset - item.base_offset, LAG_EVENTS_MAX)

    def has_unfolded_late_records(self, partition: Partition) -> bool:
        """Return whether a record that waits to be folded may change the cells of earlier days."""
        return partition.applied < self._backlogs[partition.partition].late_end

    def drop_backlog(self, number: int) -> None:
        """Drop a partition's backlog when its leadership ends. Committed records are read from the log."""
        self.backlog_bytes -= self._backlogs.pop(number, Backlog()).bytes

    def committed(self, partition: Partition, events: int) -> None:
        """Schedule the fold of `events` newly committed events of a partition.

        The fold normally waits for FOLD_DELAY_S, because folding many records together is cheaper and a read
        folds the records that it needs itself. The partition is folded in the next loop iteration in two
        cases: a subscriber waits for its alerts, or its reads recently followed its events closely, as when a
        program shows a total after each event. The other partitions still wait then.
        """
        if self._closed:
            return
        if self._has_awaited_alerts(partition):
            self.schedule_urgent_fold()
        elif self._eager_commits and self._use_eager_commit(partition.partition):
            self._requested.add(partition.partition)
            self.schedule_urgent_fold()
        else:
            self._unfolded += events
            behind = partition.high_watermark - partition.fold.applied
            if self._unfolded >= FOLD_EVENTS or behind >= BEHIND_EVENTS:
                self.schedule_fold()
        if self._timer is None and not self._due:
            self._timer = self._loop.call_later(FOLD_DELAY_S, self._run_time_slice)

    def _use_eager_commit(self, number: int) -> bool:
        """Use up one of the undelayed folds that follow a read. Return False if there is none."""
        left = self._eager_commits.get(number, 0)
        if left > 1:
            self._eager_commits[number] = left - 1
        elif left:
            del self._eager_commits[number]
        return left > 0

    def _has_awaited_alerts(self, partition: Partition) -> bool:
        """Return whether a subscriber waits for an alert that the partition's committed records may raise."""
        return partition.partition in self._watched and self._may_alert(partition)

    def _may_alert(self, partition: Partition) -> bool:
        return self._backlogs[partition.partition].may_alert(partition)

    # ------------------------------------------------------------ slices

    def schedule_fold(self) -> None:
        """Schedule a time slice that folds all partitions, in the next loop iteration."""
        if not self._due and not self._closed:
            self._due = True
            self._loop.call_soon(self._run_time_slice)

    def fold_soon_if_may_alert(self, partition: Partition) -> None:
        """Fold a partition in the next loop iteration, if a committed record may raise an alert."""
        if self._may_alert(partition):
            self._requested.add(partition.partition)
            self.schedule_urgent_fold()

    def schedule_urgent_fold(self) -> None:
        """Schedule a time slice for the next loop iteration that folds only the urgent partitions."""
        if not self._urgent_due and not self._closed:
            self._urgent_due = True
            self._loop.call_soon(self._run_urgent_time_slice)

    def _run_time_slice(self) -> None:
        self._due = False
        self._unfolded = 0
        self._cancel_timer()
        if self._closed:
            return
        deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
        # Partitions whose leadership is about to begin come first, because their clients are waiting.
        behind = bool(self._catching_up_judges) and self._advance_judges(deadline)
        waiting = self._partitions_to_fold()
        awaited = self._urgent_partitions(waiting)
        for partition in awaited:
            behind = self._fold_until(partition, deadline) or behind
        if awaited:
            waiting = [partition for partition in waiting if partition not in awaited]
            # The other partitions get a deadline of their own, so that they aren't starved. It is short,
            # because subscribers get their alerts only after this slice.
            deadline = self._clock.monotonic_ns() + OTHERS_SLICE_NS
        for partition in waiting:
            behind = self._fold_until(partition, deadline) or behind
        if behind:
            self.schedule_fold()
        self._apply_backpressure()

    def _run_urgent_time_slice(self) -> None:
        self._urgent_due = False
        if self._closed or self._due:
            # A time slice for all partitions is already scheduled, and it folds the urgent ones first.
            return
        deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
        behind = False
        for partition in self._urgent_partitions(self._partitions_to_fold()):
            if self._fold_until(partition, deadline):
                behind = True
                self._requested.add(partition.partition)
        if behind:
            self.schedule_urgent_fold()
        self._apply_backpressure()

    def _urgent_partitions(self, partitions: list[Partition]) -> list[Partition]:
        """Return the partitions whose alerts a subscriber awaits, or whose immediate fold was requested."""
        asked, self._requested = self._requested, set()
        return [p for p in partitions if p.partition in asked or self._has_awaited_alerts(p)]

    def _partitions_to_fold(self) -> list[Partition]:
        return [p for p in self._partitions.values() if p.error is None and p.fold_behind]

    def _fold_until(self, partition: Partition, deadline: int) -> bool:
        """Fold committed records until the deadline. Return whether the deadline interrupted the fold."""
        while partition.fold_behind:
            if self._clock.monotonic_ns() >= deadline and self._lag_events <= LAG_EVENTS_MIN:
                return True
            if not self.fold_next_run(partition):
                return False
        return False

    def _apply_backpressure(self) -> None:
        if not self._paused and self.backlog_bytes <= _BACKLOG_SMALL_BYTES:
            return
        # A partition with an error is left out: its backlog can't shrink, and must not stop the appends to
        # other partitions.
        left = sum(
            size + partition.judged.ledger.change_bytes
            for number, partition in self._partitions.items()
            if partition.error is None and (size := self._backlogs[number].bytes)
        )
        if not self._paused and left > BACKLOG_HIGH_BYTES:
            self._paused = True
            self._pause_reading(True)
        elif self._paused and left < BACKLOG_LOW_BYTES:
            self._paused = False
            self._pause_reading(False)

    def fold_next_run(self, partition: Partition) -> bool:
        """Fold the next committed record or run of records, or start loading the cells that they need.

        Returns False if a record or a file is damaged.
        """
        end, check = partition.high_watermark, self._check_pages
        if partition.fold.applied < partition.loaded_end:
            end, check = partition.loaded_end, None
        partition.loaded_end = 0  # a finished load of cells covers only the one run that is folded now
        try:
            folded = self._backlogs[partition.partition].fold_next(partition, end, check)
            if folded is not None:
                events, size = folded
                self.backlog_bytes -= size
            else:
                events, _ = partition.apply_logged_run(
                    read_run(self._wal, partition, end), self._columns, check
                )
        except WouldWaitError as error:
            partition.is_loading = True
            task = self._loop.create_task(self._load_cells(partition, end, error))
            self._loads[partition] = task, asyncio.Event()
            task.add_done_callback(partial(self._on_cells_loaded, partition))
            return True
        except DamagedError as error:
            self._on_damage(partition, error)
            return False
        except Exception as error:
            self._on_failed(error)
            raise
        self.events_folded += events
        self._lag_events = max(self._lag_events - events, 0)
        self._on_folded(partition)
        return True

    async def _load_cells(self, partition: Partition, end: int, error: WouldWaitError) -> None:
        try:
            running = self._offload(error.wait)
            await (partition.totals_lock.run(running) if isinstance(error, WouldScanError) else running)
        finally:
            partition.loaded_end = end  # also after a failure: the fold then blocks on the disk itself

    def _on_cells_loaded(self, partition: Partition, _: asyncio.Task[None]) -> None:
        partition.is_loading = False
        self._loads.pop(partition)[1].set()
        self.schedule_fold()

    def catch_up(self, partition: Partition) -> bool:
        """Fold up to the high watermark for a read, within CATCH_UP_NS. Return whether the fold got there.

        All reads of one loop iteration together have that much time.
        """
        number = partition.partition
        if partition.fold.applied >= partition.high_watermark:
            if number in self._eager_commits:
                self._eager_commits[number] = EAGER_COMMITS
            return True
        self._eager_commits[number] = EAGER_COMMITS
        while partition.applied < partition.high_watermark:
            if self._is_catch_up_over() or partition.fold.state.held:
                return False
            if partition.is_loading or not self.fold_next_run(partition):
                return False
        return True

    def can_read_while_paused(self, partition: Partition, account: int) -> bool:
        """Return whether a read may ignore the paused fold: no committed record changes the account."""
        is_paused = partition.fold.state.held or partition.is_loading
        return is_paused and not self._backlogs[partition.partition].may_change(partition, account)

    def _is_catch_up_over(self) -> bool:
        """Return whether the reads of this loop iteration have spent their time for folding."""
        now_ns = self._clock.monotonic_ns()
        if not self._catch_up_until_ns:
            self._catch_up_until_ns = now_ns + CATCH_UP_NS
            self._loop.call_soon(self._end_catch_up)
        return now_ns > self._catch_up_until_ns

    def _end_catch_up(self) -> None:
        self._catch_up_until_ns = 0

    async def wait_applied(self, partition: Partition) -> None:
        """Wait until the fold has reached the present high watermark. Folds in the time of `catch_up`.

        Raises DamagedError or UnavailableError. DamagedError means that a record or a file of totals is
        damaged. UnavailableError means that the replica was discarded meanwhile, or is being repaired.
        """
        target, deadline = partition.high_watermark, 0
        while partition.applied < target:
            if partition.fold.state.held or partition.is_loading:
                await (self._loads[partition][1] if partition.is_loading else partition.totals_lock).wait()
                self.check_not_discarded(partition)
                # Continue at once with a deadline of its own, before another thread can lock the totals.
                deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
                continue
            if self._is_catch_up_over() and self._clock.monotonic_ns() > deadline:
                await asyncio.sleep(0)
                self.check_not_discarded(partition)
            elif not self.fold_next_run(partition):
                error = partition.error
                if error is None:  # the damaged replica has been discarded
                    self.check_not_discarded(partition)
                    raise DamagedError(
                        f"partition {partition.partition} can't be folded from offset {partition.applied} on",
                        partition=partition.partition,
                    )
                # The totals are being recounted, or another replica takes over.
                if error.code in {ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.NOT_LEADER}:
                    raise UnavailableError(error.message, code=error.code, retriable=error.retriable)
                raise DamagedError(error.message, partition=partition.partition)

    @contextlib.asynccontextmanager
    async def lock_totals[T](
        self, partition: Partition, *, fold_s: float | None = 0.0
    ) -> AsyncIterator[Callable[[Callable[[], T]], Awaitable[T]]]:
        """Lock a partition's totals, and yield `run`: it calls a function in a thread while the fold pauses.

        Values that the block computes before it calls `run` are of the same offset as the totals, if no other
        `await` comes between. See `partition.totals_lock`.

        Args:
            partition: the partition whose totals are locked.
            fold_s: the most seconds to spend on folding committed records first; None for no limit.

        Raises:
            DamagedError: a committed record, or a file of totals that it needs, is damaged.
            UnavailableError: the replica was discarded before the block began, or while the thread ran.
        """
        async with partition.totals_lock.exclusive():
            # The first fold may take long on a lagging replica, so it runs before a thread is reserved. The
            # second fold covers the records that were committed meanwhile.
            await self._fold_for_at_most(partition, fold_s)
            async with self._free_threads:
                await self._fold_for_at_most(partition, fold_s)
                self.check_not_discarded(partition)
                yield partial(self._run_with_fold_paused, partition)

    async def _fold_for_at_most(self, partition: Partition, seconds: float | None) -> None:
        if seconds == 0.0:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.wait_applied(partition)

    async def _run_with_fold_paused[T](self, partition: Partition, function: Callable[[], T]) -> T:
        try:
            found: T = await partition.totals_lock.run(self._totals_offload(function))
        finally:
            self.schedule_fold()
        self.check_not_discarded(partition)
        return found

    async def digest(self, partition: Partition) -> tuple[str, int]:
        """Return the digest of all replicated state as of the high watermark, and that offset.

        Raises:
            DamagedError: a committed record, or a file of totals, can't be read.
            UnavailableError: the replica was discarded meanwhile.
        """
        async with self.lock_totals(partition, fold_s=None) as run:
            while partition.applied < partition.high_watermark:
                await self.wait_applied(partition)
            applied, judge = partition.applied, partition.judged.digests(partition.fold, partition.index)
            return combine_digests(await run(partial(digest_of, partition.fold)), judge), applied

    def check_not_discarded(self, partition: Partition) -> None:
        """Raise UnavailableError if this replica of a partition was discarded or removed.

        Call it after an `await`: the partition's log may belong to a new replica by then.
        """
        if self._partitions.get(partition.partition) is not partition:
            raise UnavailableError(
                f"this replica of partition {partition.partition} was discarded", code=ErrorCode.NOT_LEADER
            )

    # ------------------------------------------------------------ promotion

    def catch_up_judge(self, partition: Partition, then: Callable[[], None]) -> None:
        """Apply the rest of the log to the judge's state, in slices, and then call `then`.

        Nothing may be appended to the partition until then.
        """
        self._catching_up_judges[partition.partition] = then
        if not self._advance_judges(self._clock.monotonic_ns() + FOLD_SLICE_NS):
            return
        self.schedule_fold()

    def cancel_judge_catch_up(self, number: int) -> None:
        """Cancel `catch_up_judge`: the leadership has ended before its first record."""
        self._catching_up_judges.pop(number, None)

    def _advance_judges(self, deadline: int) -> bool:
        """Apply records to the judges of new leaders until the deadline. Return whether work remains."""
        for number in sorted(self._catching_up_judges):
            partition = self._partitions[number]
            while partition.judged.end < partition.log_end:
                if self._clock.monotonic_ns() >= deadline:
                    return True
                if not self._advance_judge_one_record(partition):
                    self._catching_up_judges.pop(number, None)
                    break
            else:
                self._catching_up_judges.pop(number)()
        return bool(self._catching_up_judges)

    def _advance_judge_one_record(self, partition: Partition) -> bool:
        try:
            found = self._wal.read(partition.partition, partition.judged.end)
            assert found is not None, "the log holds everything up to its end"
            partition.judge_logged(*found, self._columns)
        except DamagedError as error:
            self._on_damage(partition, error)
            return False
        except Exception as error:
            self._on_failed(error)
            raise
        return True

    def close(self) -> None:
        """Stop scheduling folds, and cancel the loads of spilled cells."""
        self._closed = True
        self._cancel_timer()
        self._check_pages = None
        for task, _ in self._loads.values():
            task.cancel()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def fold_remaining(self, partitions: Iterable[Partition]) -> None:
        """Fold all remaining committed records, at shutdown."""
        self._check_pages = None
        for partition in partitions:
            partition.is_loading = False
            while partition.error is None and partition.fold_behind and self.fold_next_run(partition):
                pass
