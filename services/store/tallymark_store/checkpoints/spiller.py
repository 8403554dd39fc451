"""Spills cells and alert records to files, so that memory use is bounded however long the history is.

A month's cells and alert records are spilled some time after the month ends (`cell_months.Ages`), on every
replica and regardless of free memory. This is checked at startup, and then once a day.

All partitions of a store also share one budget. When their cells exceed it, the coldest cells are spilled
until usage is down to 80 % of the budget, in steps of limited size (ADR 12):

1. cold cell groups are copied to a buffer in slices, yielding to the event loop in between;
2. a thread sorts them, and writes and syncs one file for each month next to the partition's checkpoint;
3. the fold receives the files, and evicts the groups that haven't changed meanwhile, again in slices.

A spilled cell takes about 100 bytes of disk and 2 bytes of memory until its month is old.

New cells use the freed rows again. If the budget has shrunk so far that they never will, a thread copies the
other rows to new memory.

Alert records have a separate budget. They never change, and readers want the newest, so the oldest are
spilled. `spill_merger` merges the files. A file stays for as long as the fold, the newest checkpoint or a pin
needs it (`Manifests.remove_unlisted`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from tallymark_core.layouts import CellGroup, Cutoff
from tallymark_framing.turns import Turns
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.system.clock import Clock
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.spill_merger import SpillMerger
from tallymark_store.checkpoints.spill_writer import SpillWriter
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.poll_interval import PollInterval
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import Fold, cold_groups, erased_sets, rules
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.alert_files import in_pieces
from tallymark_store.fold.files.cell_files import BATCH_RECORDS, SpillBatch
from tallymark_store.fold.tables.thresholds import ALERT_BYTES
from tallymark_store.partition.partition import Partition
from tallymark_store.pins import Pins
from tallymark_store.wal import DamagedError

_log = logging.getLogger(__name__)

POLL_S = 0.25  # the pause between checks of memory use
RETRY_S = 10.0  # the pause after a disk error
SPILL_TO = 0.8  # the fraction of the budget to spill down to
HOT_ALERTS = 1 << 16  # the most alert records of a partition that a spill leaves in memory
_CELLS_FRACTION_MIN = 0.25  # cells may always use this fraction of the budget, whatever sets and files use
_ROWS_FACTOR_MAX = 1.25  # cells and freed rows together may take this multiple of the budget
GROWTH = 1.05  # if spilling couldn't reach the budget, retry once usage has grown by this factor
WAITS_MAX = 240  # retry such a spill after this many polls at the latest: periods may have ended
SLICE_ROWS = 1 << 15  # rows scanned per iteration of the event loop
SLICE_RECORDS = 1 << 14  # records evicted per iteration of the event loop
AGING_RETRY_NS = 60_000_000_000  # the pause after a disk error while spilling by age


class Aging(NamedTuple):
    """The settings for spilling by age."""

    ages: cell_months.Ages
    clock: Clock
    on_shrunk: Callable[[int], None]  # called with the number of a partition whose in-memory state has shrunk


class Spilling:
    """Keeps the cells and alert records of a store's partitions within a budget.

    Args:
        partitions: a live view of the store's partitions.
        disk: the folder that holds a folder for each partition's checkpoint.
        pins: protect a new file until the fold uses it.
        budget_bytes: for the cells of all partitions; None: no bound.
        alert_budget_bytes: for the alert records of all partitions; None: no bound.
        token: unique to this process, so that file names never repeat after a restart.
        offload: runs a blocking function in a thread.
        on_damage: called when a partition's file is damaged.
        aging: the settings for spilling by age; None: spill only to meet the budgets.
        reserve_bytes: the disk space to leave free for other writers.
        folding: pauses a fold; None: freed rows never return to the system.

    Attributes:
        merger: merges the files.
        spilled_groups: the number of cell groups spilled since startup.
        spilled_alerts: the number of alert records spilled since startup.
    """

    def __init__(
        self,
        partitions: Mapping[int, Partition],
        disk: Disk,
        pins: Pins,
        *,
        budget_bytes: int | None,
        alert_budget_bytes: int | None = None,
        token: int,
        offload: Offload,
        on_damage: Callable[[Partition, DamagedError], None],
        aging: Aging | None = None,
        reserve_bytes: int = 0,
        folding: Folding | None = None,
    ) -> None:
        self._folding = folding
        self.spilled_groups = self.spilled_alerts = 0
        self._writer = SpillWriter(
            partitions, disk, pins, token=token, reserve_bytes=reserve_bytes, offload=offload
        )
        self.merger = SpillMerger(self._writer, self._on_unavailable, offload)
        self._aging = aging
        self._offload = offload
        self._lock = asyncio.Lock()  # held for every change to the files
        # By partition: the fold, the interval number and the cutoff of its last spill by age.
        self._aged: dict[int, tuple[Fold, int, list[int]]] = {}
        self._aging_retry_ns = 0
        # By fold: the end of the erasures whose sets were dropped.
        self._erased_ends = WeakKeyDictionary[Fold, int]()
        self._partitions = partitions
        self._budget_bytes = budget_bytes
        self._alert_budget_bytes = alert_budget_bytes
        self._on_damage = on_damage
        self._stuck_bytes = 0  # the memory in use after a spill that couldn't reach the budget, else 0
        self._waits = 0  # polls skipped since that spill
        self._has_too_many_files = False  # whether a spill stopped because a partition has too many files

    async def run(self, pace: PollInterval) -> None:
        """Poll forever, spilling and merging as needed."""
        while True:
            await pace.pause(POLL_S, self.spilled_groups + self.spilled_alerts + self.merger.count)
            has_failed = False
            for step in (
                self.drop_erased_sets,
                self.enforce_budget,
                self.release_freed_rows,
                self.enforce_alert_budget,
                self._spill_by_age,
                self._merge_files,
            ):
                try:  # one step's failure doesn't skip the others
                    async with self._lock:
                        await step()
                except DiskError as error:
                    _log.warning("cells could not be spilled: %s", error)
                    has_failed = True
                except Exception:  # without spilling memory grows, so the loop must survive any error
                    _log.exception("cells could not be spilled")
                    has_failed = True
            if has_failed:
                await asyncio.sleep(RETRY_S)

    async def _merge_files(self) -> None:
        await self.merger.merge(self._served_partitions())

    def _served_partitions(self) -> list[Partition]:
        return [partition for partition in self._partitions.values() if partition.error is None]

    def _on_unavailable(self, partition: Partition, error: UnavailableError) -> None:
        if isinstance(error, DamagedError):
            self._on_damage(partition, error)
        else:
            _log.info("partition %d: nothing is spilled: %s", partition.partition, error)

    def use_budgets(self, cell_bytes: int, alert_bytes: int) -> None:
        """Change the budgets, which shrink as the unspillable state grows."""
        self._budget_bytes, self._alert_budget_bytes = cell_bytes, alert_bytes

    async def _for_each_partition(self, work: Callable[[Partition], Awaitable[None]]) -> None:
        """Run `work` for each served partition.

        A DiskError is raised only after all partitions were tried.
        """
        refused: DiskError | None = None
        for partition in self._served_partitions():
            try:
                await work(partition)
            except DiskError as error:
                refused = error
            except UnavailableError as error:
                self._on_unavailable(partition, error)
        if refused is not None:
            raise refused

    # ------------------------------------------------------------ by age

    async def catch_up(self) -> None:
        """Spill by age immediately. This is called when a test clock moves forward."""
        async with self._lock:
            await self._spill_by_age()

    async def _spill_by_age(self) -> None:
        aging = self._aging
        if aging is None or aging.clock.monotonic_ns() < self._aging_retry_ns:
            return
        now_ns = aging.clock.now_ns()
        cut, interval = aging.ages.cut(now_ns), now_ns // aging.ages.interval_ns
        self._aged = {
            number: aged
            for number, aged in self._aged.items()
            if number in self._partitions and aged == (self._partitions[number].fold, interval, cut.tolist())
        }

        async def spill_old(partition: Partition) -> None:
            number, fold = partition.partition, partition.fold
            if fold.rules.version < rules.V13_FILES_BY_MONTH or (
                number in self._aged and not _has_expired_data_in_files(fold)
            ):
                return
            before = fold.state.spilled.names, fold.alerts.files.names
            await self._spill_old_months(partition, cut)
            self._aged[number] = fold, interval, cut.tolist()
            if before != (fold.state.spilled.names, fold.alerts.files.names):
                aging.on_shrunk(number)

        try:
            await self._for_each_partition(spill_old)
        except DiskError as error:  # not re-raised, so that spilling for the budget doesn't pause
            _log.warning("ended months could not be spilled: %s", error)
            self._aging_retry_ns = aging.clock.monotonic_ns() + AGING_RETRY_NS

    async def _spill_old_months(self, partition: Partition, cut: cold_groups.Ints) -> None:
        """Spill and compact a partition's old months, and keep only the recent months' files warm."""
        fold = partition.fold
        await self.spill_below(partition, cut, is_warm=False)
        while count := fold.alerts.count_in_oldest_month(int(cut[Cutoff.PERIODS_UNTIL])):
            if not await self._spill_alerts(partition, count):
                break
        await self.merger.compact_old_months(partition, cut)
        for file in list(fold.state.spilled.files):
            if file.is_warm != cell_months.is_old(file.month, cut) or file.name in partition.damaged_files:
                continue
            changed = await self._offload(file.cold_copy if file.is_warm else file.warm_up)
            await partition.totals_lock.wait()
            self._writer.check(partition, fold)
            fold.state.replace_files([file], changed or file)

    def _file_count_limit(self, partition: Partition, files_max: int) -> int:
        """Return how many cell files or alert files a partition may have for others to accept a snapshot."""
        is_mixed = self._aging is not None and partition.fold.rules.version < rules.V13_FILES_BY_MONTH
        return min(files_max, checkpoint.EARLIER_FILES_MAX) if is_mixed else files_max

    # ------------------------------------------------------------ cells

    async def enforce_budget(self) -> None:
        """Spill the coldest cells if the cells exceed their budget.

        Raises:
            DiskError: a disk operation failed for a partition. All its cells are still in memory or in
                complete files.
        """
        if self._budget_bytes is None:
            return
        cells, sets = self._memory_used()
        taken = cells + sets
        budget = self._without_indexes(self._budget_bytes)
        if taken <= budget:
            return
        if self._stuck_bytes and taken <= GROWTH * self._stuck_bytes and self._waits < WAITS_MAX:
            self._waits += 1
            return
        self._waits = 0
        self._has_too_many_files = False
        # Large sets of running periods can't be spilled. Don't make up for them by spilling active cells.
        least = min(_CELLS_FRACTION_MIN * self._budget_bytes, budget)
        fraction = 1.0 - max(SPILL_TO * budget / taken, min(least / max(cells, 1), 1.0))
        await self._for_each_partition(lambda partition: self.spill(partition, fraction))
        left = sum(self._memory_used())
        self._stuck_bytes = left if left > budget and not self._has_too_many_files else 0

    async def drop_erased_sets(self) -> None:
        """Free the set entries of accounts that were erased since the last call."""

        async def drop(partition: Partition) -> None:
            fold = partition.fold
            if (end := erased_sets.without_entries(fold).end) == self._erased_ends.get(fold, 0):
                return
            for _ in erased_sets.drop_entries(fold):
                await Turns().pause()
                await partition.totals_lock.wait()
                self._writer.check(partition, fold)
            self._erased_ends[fold] = end

        await self._for_each_partition(drop)

    async def release_freed_rows(self) -> None:
        """Return the freed rows to the system if, with them, the cells take far more than their budget."""
        folding, states = self._folding, [partition.fold.state for partition in self._served_partitions()]
        if folding is None or self._budget_bytes is None:
            return
        taken = sum(self._memory_used()) + sum(one.freed_bytes() for one in states)
        if taken <= _ROWS_FACTOR_MAX * self._without_indexes(self._budget_bytes):
            return

        async def release(partition: Partition) -> None:
            fold = partition.fold
            if 2 * fold.state.freed_bytes() <= fold.state.cell_bytes() + fold.state.set_bytes():
                return  # too few for the time that the fold would pause
            async with folding.lock_totals(partition) as run:
                self._writer.check(partition, fold)
                counts = fold.schemas.count, fold.dimensions.combo_count
                copy = await run(partial(fold.state.without_freed_rows, *counts))
                if not fold.state.held:  # otherwise an erasure's scan is reading the rows
                    fold.state.take_rows_of(copy)

        await self._for_each_partition(release)

    def _without_indexes(self, budget_bytes: int) -> int:
        """Return what the indexes and filters of warm cell files leave of the budget."""
        in_use = sum(partition.fold.state.spilled.memory_bytes for partition in self._served_partitions())
        return max(budget_bytes - in_use, int(_CELLS_FRACTION_MIN * budget_bytes))

    def _memory_used(self) -> tuple[int, int]:
        """Return the bytes of memory used by cells, and by sets."""
        folds = [partition.fold for partition in self._served_partitions()]
        return sum(fold.state.cell_bytes() for fold in folds), sum(fold.state.set_bytes() for fold in folds)

    async def spill(self, partition: Partition, fraction: float) -> None:
        """Spill about this fraction of a partition's cells, the coldest first.

        Raises:
            DiskError: a disk operation failed.
            UnavailableError: the replica was discarded meanwhile.
        """
        await self.spill_below(
            partition,
            cold_groups.coldest_cells_cutoff(partition.fold, fraction, partition.judged.last_append_ns),
        )

    async def spill_below(self, partition: Partition, cut: cold_groups.Ints, *, is_warm: bool = True) -> None:
        """Spill the cells below a cutoff.

        Pass `is_warm` if events are still expected for these months. Raises like `spill`.
        """
        fold = partition.fold
        floors = fold.state.floors
        set_sizes = np.zeros(0, dtype=np.int32)
        for counted in cold_groups.set_sizes(fold):
            set_sizes = counted
            await self._yield_to_event_loop(partition, fold)
        row = 0
        while row < fold.state.cell_rows:
            batch = SpillBatch(cut, fold.state.cell_rows, BATCH_RECORDS)
            while row < fold.state.cell_rows:
                end = min(row + SLICE_ROWS, fold.state.cell_rows)
                row = cold_groups.collect(fold, batch, row, end, set_sizes)
                await self._yield_to_event_loop(partition, fold)
                if row < end:
                    break  # the batch is full
            if not batch.group_count:
                continue
            months = await self._offload(batch.months)
            if len(fold.state.spilled.files) + len(months) > self._file_count_limit(
                partition, checkpoint.CELL_FILES_MAX
            ):
                self._has_too_many_files = True  # the next poll continues, once files have been merged
                return
            for _ in cold_groups.collect_sets(fold, batch):
                await self._yield_to_event_loop(partition, fold)
            for groups in months:
                arguments = batch.sorted_records(groups), int(groups[:, CellGroup.LENGTH].sum()), len(groups)
                async with self._writer.cells(partition, *arguments, is_warm=is_warm) as file:
                    if fold.state.floors is not floors:
                        return  # the file may have groups that retention deleted meanwhile
                    fold.state.add_file(file)
            await self._evict_batch(partition, fold, batch)

    async def _yield_to_event_loop(self, partition: Partition, fold: Fold) -> None:
        """Yield to the event loop. Raises UnavailableError if the fold was replaced meanwhile."""
        await Turns().pause()
        self._writer.check(partition, fold)

    async def _evict_batch(self, partition: Partition, fold: Fold, batch: SpillBatch) -> None:
        # Block ranking queries until the whole batch is evicted. If a ranking ran between every two
        # steps, memory would be freed very slowly.
        async with partition.totals_lock.exclusive():
            first = 0
            while first < batch.group_count:
                await partition.totals_lock.wait()  # an erasure's scan may be reading the totals
                self._writer.check(partition, fold)
                end = batch.end_of_slice(first, SLICE_RECORDS)
                self.spilled_groups += cold_groups.evict(fold, batch, first, end)
                first = end
                await Turns().pause()
        self._writer.check(partition, fold)

    # ------------------------------------------------------------ alert records

    async def enforce_alert_budget(self) -> None:
        """Spill the oldest alert records if the records exceed their budget.

        Raises like `enforce_budget`.
        """
        budget, served = self._alert_budget_bytes, self._served_partitions()
        if budget is None or sum(partition.fold.alerts.record_bytes() for partition in served) <= budget:
            return
        hot = alerts_kept_in_memory(budget, len(served))

        async def spill(partition: Partition) -> None:
            alerts = partition.fold.alerts
            await self._spill_alerts(partition, alerts.count - alerts.files.end - hot)

        await self._for_each_partition(spill)

    async def _spill_alerts(self, partition: Partition, count: int) -> bool:
        """Spill the `count` oldest alerts. Return False if `count` <= 0 or there are too many files."""
        fold = partition.fold
        self._writer.check(partition, fold)
        if count <= 0 or len(fold.alerts.files.files) >= self._file_count_limit(
            partition, checkpoint.ALERT_FILES_MAX
        ):
            return False
        records: Iterator[np.ndarray] = in_pieces(fold.alerts.oldest(count))
        async with self._writer.alerts(partition, fold.alerts.files.end, records, count) as file:
            fold.alerts.forget(file)
        self.spilled_alerts += count
        return True


def _has_expired_data_in_files(fold: Fold) -> bool:
    """Return whether any file must still be removed or rewritten for retention."""
    files = fold.alerts.files.files
    return fold.state.has_dropped or (bool(files) and files[0].end <= fold.alerts.first)


def alerts_kept_in_memory(budget_bytes: int, partitions: int) -> int:
    """Return how many of a partition's newest alert records stay in memory during a spill."""
    return min(HOT_ALERTS, budget_bytes // (2 * max(partitions, 1) * ALERT_BYTES))
