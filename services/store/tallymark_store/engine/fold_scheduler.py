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
from typing import Any, TypeVar

import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.backlog import Backlog
from tallymark_store.engine.logged_runs import read_run
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.erased_values import WouldScanError
from tallymark_store.partition.partition import Partition, joined_digest
from tallymark_store.partition.prepared import FoldItem, Ints
from tallymark_store.partition.totals_lock import LOCKED_PARTITIONS_MAX
from tallymark_store.wal import DamagedError, Wal
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.pages import PageCheck, check_loaded

FOLD_SLICE_NS = 3_000_000  # of the loop's time at once
# Of the loop's time at once, for partitions that no subscriber waits for; the others are folded first.
OTHERS_SLICE_NS = 2_000_000
CATCH_UP_NS = 2_000_000  # of the loop's time, for a read that would have to wait otherwise
_LATE_NS = 60 * SECOND_NS  # an event that is timed so long before its append may be of an earlier day
FOLD_DELAY_S = 0.1  # records that are committed meanwhile are folded together
FOLD_EVENTS = 65_536  # so many events are folded without that delay
BEHIND_EVENTS = 16_384  # of one partition: a read folds that many in a moment
OWED_EVENTS_MIN = 65_536  # with more appended events than folded ones, a slice goes on beyond its time
OWED_EVENTS_MAX = 524_288  # that a slice has to make up for
FOLLOWED_COMMITS = 8  # that are folded at once after a read had to wait for the fold
BACKLOG_HIGH_BYTES = 192 * 1024 * 1024  # with the ledger's saved rows; above it, no more requests are read
BACKLOG_LOW_BYTES = 96 * 1024 * 1024
_BACKLOG_SMALL_BYTES = 1024 * 1024  # of payloads, whose saved rows stay below these limits

T = TypeVar("T")


class Folding:
    """Folds for all partitions of a process.

    Args:
        wal: where records are read from.
        partitions: by number; looked at again in each slice.
        clock: measures slices.
        pause_reading: called with True when the backlog is too large, with False when it has shrunk.
        on_damage: called when a record can't be read for the fold, or for the judge.
        on_failed: called when the fold itself fails: no read may see totals that lack a record.
        on_folded: called with a partition after each fold of its records.
        watched: numbers of partitions whose alerts a subscriber waits for. Records that may raise one are
            folded first.
        totals_offload: runs functions that read held totals, HOLDS_MAX at once, in threads that do nothing
            else.
        check_pages: decides whether the loop may read spilled cells.
        offload: runs what waits for the disk.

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
        self._loads: dict[
            Partition, tuple[asyncio.Task[None], asyncio.Event]
        ] = {}  # with the event of its end
        self._slots = asyncio.Semaphore(LOCKED_PARTITIONS_MAX)
        self._loop = asyncio.get_running_loop()
        self._due = False
        self._timer: asyncio.TimerHandle | None = None  # of the next slice
        self._awaited_due = False
        self._asked: set[int] = set()  # numbers of partitions that the next awaited slice folds as well
        # By partition whose reads had to wait for the fold: how many commits more are folded at once, before
        # a read comes.
        self._followed: dict[int, int] = {}
        self._unfolded = 0  # events committed since the last slice, without those of awaited partitions
        self._owed = 0  # appended events less folded ones
        self._catch_up_until_ns = 0  # of this turn of the loop; 0: no read has had to catch up in it yet
        self._closed = False
        self._paused = False
        self._columns: Ints = np.zeros(COLUMNS, dtype=np.int64)
        self._backlogs: defaultdict[int, Backlog] = defaultdict(Backlog)
        # Partitions whose judge is on its way to the log's end, with the function to be called there.
        self._promoting: dict[int, Callable[[], None]] = {}

    # ------------------------------------------------------------ what comes in

    def add(
        self, partition: Partition, item: FoldItem, *, may_alert: bool = False, min_time_ns: int = TIME_END_NS
    ) -> None:
        """Take a record that this store has appended as leader; it is folded once it is committed.

        `min_time_ns` is the earliest time of its events.
        """
        backlog = self._backlogs[partition.partition]
        backlog.add(item, may_alert=may_alert)
        if item.control is not None or min_time_ns < item.append_ns - _LATE_NS:
            backlog.late_end = item.end_offset
        self.backlog_bytes += len(item.data)
        if len(item.data):  # other records have offsets, but no events to fold
            self._owed = min(self._owed + item.end_offset - item.base_offset, OWED_EVENTS_MAX)

    def lacks_late_records(self, partition: Partition) -> bool:
        """Return whether a record that waits to be folded may change the cells of earlier days."""
        return partition.applied < self._backlogs[partition.partition].late_end

    def drop(self, number: int) -> None:
        """Forget the records of a partition that this store leads no longer: what is committed is in the log."""
        self.backlog_bytes -= self._backlogs.pop(number, Backlog()).bytes

    def committed(self, partition: Partition, events: int) -> None:
        """Fold so many events more in a moment, together with what is committed by then.

        That costs less, and mostly nobody waits for it: a read folds what it needs by itself. The partition
        is folded in the next turn of the loop where reads follow events, as in a program that shows a total
        after each event; and where somebody waits for alerts, who can't know that there is one. No other is
        folded with it, as that would cost more than without anybody waiting.
        """
        if self._closed:
            return
        if self._is_awaited(partition):
            self.awaited_soon()
        elif self._followed and self._is_followed(partition.partition):
            self._asked.add(partition.partition)
            self.awaited_soon()
        else:
            self._unfolded += events
            behind = partition.high_watermark - partition.fold.applied
            if self._unfolded >= FOLD_EVENTS or behind >= BEHIND_EVENTS:
                self.soon()
        if self._timer is None and not self._due:
            self._timer = self._loop.call_later(FOLD_DELAY_S, self._slice)

    def _is_followed(self, number: int) -> bool:
        """Say whether a read of a partition is likely to follow its next event, as reads did a few events ago."""
        left = self._followed.get(number, 0)
        if left > 1:
            self._followed[number] = left - 1
        elif left:
            del self._followed[number]
        return left > 0

    def _is_awaited(self, partition: Partition) -> bool:
        """Say whether somebody waits for an alert that a committed record of the partition may raise."""
        return partition.partition in self._watched and self._may_alert(partition)

    def _may_alert(self, partition: Partition) -> bool:
        return self._backlogs[partition.partition].may_alert(partition)

    # ------------------------------------------------------------ slices

    def soon(self) -> None:
        """Fold what is committed, beginning in the next turn of the loop."""
        if not self._due and not self._closed:
            self._due = True
            self._loop.call_soon(self._slice)

    def alerts_soon(self, partition: Partition) -> None:
        """Fold a partition in the next turn of the loop, if a committed record may raise an alert."""
        if self._may_alert(partition):
            self._asked.add(partition.partition)
            self.awaited_soon()

    def awaited_soon(self) -> None:
        """Fold the partitions that somebody waits for in the next turn of the loop; the others at their time."""
        if not self._awaited_due and not self._closed:
            self._awaited_due = True
            self._loop.call_soon(self._awaited_slice)

    def _slice(self) -> None:
        self._due = False
        self._unfolded = 0
        self._cancel_timer()
        if self._closed:
            return
        deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
        # A partition whose leadership is about to begin comes first: its clients wait.
        behind = bool(self._promoting) and self._promote(deadline)
        waiting = self._behind()
        awaited = self._awaited_of(waiting)
        for partition in awaited:
            behind = self._fold_until(partition, deadline) or behind
        if awaited:
            waiting = [partition for partition in waiting if partition not in awaited]
            # Subscribers get their alerts in the next turn of the loop. The other partitions go on as well,
            # however many records the awaited ones have.
            deadline = self._clock.monotonic_ns() + OTHERS_SLICE_NS
        for partition in waiting:
            behind = self._fold_until(partition, deadline) or behind
        if behind:
            self.soon()
        self._check_backlog()

    def _awaited_slice(self) -> None:
        self._awaited_due = False
        if self._closed or self._due:
            # a slice of all partitions, which begins with the awaited ones, comes in this turn or the next
            return
        deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
        behind = False
        for partition in self._awaited_of(self._behind()):
            if self._fold_until(partition, deadline):
                behind = True
                self._asked.add(partition.partition)
        if behind:
            self.awaited_soon()
        self._check_backlog()

    def _awaited_of(self, partitions: list[Partition]) -> list[Partition]:
        """Return the partitions with awaited alerts, and those that `alerts_soon` has named."""
        asked, self._asked = self._asked, set()
        return [p for p in partitions if p.partition in asked or self._is_awaited(p)]

    def _behind(self) -> list[Partition]:
        return [p for p in self._partitions.values() if p.error is None and p.fold_behind]

    def _fold_until(self, partition: Partition, deadline: int) -> bool:
        """Fold committed records until the deadline; return whether some are left that can be folded."""
        while partition.fold_behind:
            if self._clock.monotonic_ns() >= deadline and self._owed <= OWED_EVENTS_MIN:
                return True
            if not self.fold_some(partition):
                return False
        return False

    def _check_backlog(self) -> None:
        if not self._paused and self.backlog_bytes <= _BACKLOG_SMALL_BYTES:
            return
        # A partition whose totals are being counted again takes no appends, and must not stop the appends of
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

    def fold_some(self, partition: Partition) -> bool:
        """Fold the next committed record, or the run that it begins, or begin to load its cells.

        Returns False where the record is damaged.
        """
        end, check = partition.high_watermark, self._check_pages
        if partition.fold.applied < partition.loaded_end:
            end, check = partition.loaded_end, None
        partition.loaded_end = 0  # only one run was loaded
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
            task = self._loop.create_task(self._load(partition, end, error))
            self._loads[partition] = task, asyncio.Event()
            task.add_done_callback(partial(self._end_load, partition))
            return True
        except DamagedError as error:
            self._on_damage(partition, error)
            return False
        except Exception as error:
            self._on_failed(error)
            raise
        self.events_folded += events
        self._owed = max(self._owed - events, 0)
        self._on_folded(partition)
        return True

    async def _load(self, partition: Partition, end: int, error: WouldWaitError) -> None:
        try:
            running = self._offload(error.wait)
            await (partition.totals_lock.run(running) if isinstance(error, WouldScanError) else running)
        finally:
            partition.loaded_end = end  # after a failure, too: the fold then waits for the disk itself

    def _end_load(self, partition: Partition, _: asyncio.Task[None]) -> None:
        partition.is_loading = False
        self._loads.pop(partition)[1].set()
        self.soon()

    def catch_up(self, partition: Partition) -> bool:
        """Fold up to the high watermark within CATCH_UP_NS; return whether that was enough.

        All reads of one turn of the loop share this time.
        """
        number = partition.partition
        if partition.fold.applied >= partition.high_watermark:
            if number in self._followed:
                self._followed[number] = FOLLOWED_COMMITS
            return True
        self._followed[number] = FOLLOWED_COMMITS
        if not self._catch_up_until_ns:
            self._catch_up_until_ns = self._clock.monotonic_ns() + CATCH_UP_NS
            self._loop.call_soon(self._end_catch_up)
        while partition.applied < partition.high_watermark:
            if self._clock.monotonic_ns() > self._catch_up_until_ns or partition.fold.state.held:
                return False
            if partition.is_loading or not self.fold_some(partition):
                return False
        return True

    def can_skip(self, partition: Partition, account: int) -> bool:
        """Say whether the fold is paused, and an account's totals are those of the high watermark all the same."""
        is_paused = partition.fold.state.held or partition.is_loading
        return is_paused and not self._backlogs[partition.partition].may_change(partition, account)

    def _end_catch_up(self) -> None:
        self._catch_up_until_ns = 0

    async def wait_applied(self, partition: Partition) -> None:
        """Wait until the fold has reached the high watermark as it is now.

        Raises:
            DamagedError: a record on the way there, or a file of totals that it needs, is damaged.
            UnavailableError: the copy was discarded meanwhile, or will be restored.
        """
        target = partition.high_watermark
        deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
        while partition.applied < target:
            if partition.fold.state.held or partition.is_loading:
                await (self._loads[partition][1] if partition.is_loading else partition.totals_lock).wait()
                self.check_kept(partition)
                # Fold now, before the totals are held again.
                deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS
                continue
            if not self.fold_some(partition):
                error = partition.error
                if error is None:  # the copy was discarded while it was found damaged
                    self.check_kept(partition)
                    raise DamagedError(
                        f"partition {partition.partition} can't be folded from offset {partition.applied} on",
                        partition=partition.partition,
                    )
                # The totals are being counted again, or another replica takes over.
                if error.code in {ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.NOT_LEADER}:
                    raise UnavailableError(error.message, code=error.code, retriable=error.retriable)
                raise DamagedError(error.message, partition=partition.partition)
            if self._clock.monotonic_ns() > deadline:
                await asyncio.sleep(0)
                self.check_kept(partition)
                deadline = self._clock.monotonic_ns() + FOLD_SLICE_NS

    @contextlib.asynccontextmanager
    async def held(
        self, partition: Partition, *, fold_s: float | None = 0.0
    ) -> AsyncIterator[Callable[[Callable[[], T]], Awaitable[T]]]:
        """Hold a partition's totals: nothing is folded while a thread runs the function that the yielded one is given.

        Values that the block computes before that call are of the same offset, if no other await comes
        between. See `partition.freezing`.

        Args:
            partition: whose totals.
            fold_s: for how many seconds at most committed records are folded first, as others may have held
                the totals; None: until all are folded.

        Raises:
            DamagedError: a record on the way there, or a file of totals that it needs, is damaged.
            UnavailableError: the copy was discarded before the block began, or while the thread ran.
        """
        async with partition.totals_lock.exclusive():
            # First without a thread, as that may take long where a copy is far behind; with the thread, the
            # rest.
            await self._fold_first(partition, fold_s)
            async with self._slots:
                await self._fold_first(partition, fold_s)
                self.check_kept(partition)
                yield partial(self._run_held, partition)

    async def _fold_first(self, partition: Partition, seconds: float | None) -> None:
        if seconds == 0.0:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.wait_applied(partition)

    async def _run_held(self, partition: Partition, function: Callable[[], T]) -> T:
        try:
            found: T = await partition.totals_lock.run(self._totals_offload(function))
        finally:
            self.soon()
        self.check_kept(partition)
        return found

    async def digest(self, partition: Partition) -> tuple[str, int]:
        """Return the digest of all replicated state as of the high watermark, and that offset.

        Raises:
            DamagedError: a record on the way there, or a file of the totals, cannot be read.
            UnavailableError: the copy was discarded meanwhile.
        """
        async with self.held(partition, fold_s=None) as run:
            while partition.applied < partition.high_watermark:
                await self.wait_applied(partition)
            applied, judge = partition.applied, partition.judged.digests(partition.fold, partition.index)
            return joined_digest(await run(partial(digest_of, partition.fold)), judge), applied

    def check_kept(self, partition: Partition) -> None:
        """Check after an await that this store still has this copy of the partition: its log may be another copy's.

        Raises:
            UnavailableError: the copy was discarded, or removed.
        """
        if self._partitions.get(partition.partition) is not partition:
            raise UnavailableError(
                f"this replica of partition {partition.partition} was discarded", code=ErrorCode.NOT_LEADER
            )

    # ------------------------------------------------------------ promotion

    def promote(self, partition: Partition, then: Callable[[], None]) -> None:
        """Bring the judge to the log's end, in slices, then call `then`.

        Until then nobody may write to the log.
        """
        self._promoting[partition.partition] = then
        if not self._promote(self._clock.monotonic_ns() + FOLD_SLICE_NS):
            return
        self.soon()

    def stop_promoting(self, number: int) -> None:
        """Judge no further for a leadership that ended before it began."""
        self._promoting.pop(number, None)

    def _promote(self, deadline: int) -> bool:
        """Judge the records of the logs until the deadline; return whether some are left."""
        for number in sorted(self._promoting):
            partition = self._partitions[number]
            while partition.judged.end < partition.log_end:
                if self._clock.monotonic_ns() >= deadline:
                    return True
                if not self._judge_one(partition):
                    self._promoting.pop(number, None)
                    break
            else:
                self._promoting.pop(number)()
        return bool(self._promoting)

    def _judge_one(self, partition: Partition) -> bool:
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
        """Stop the slices."""
        self._closed = True
        self._cancel_timer()
        self._check_pages = None
        for task, _ in self._loads.values():
            task.cancel()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def finish(self, partitions: Iterable[Partition]) -> None:
        """Fold the committed records that are left at the end."""
        self._check_pages = None
        for partition in partitions:
            partition.is_loading = False
            while partition.error is None and partition.fold_behind and self.fold_some(partition):
                pass
