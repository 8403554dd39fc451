"""Merges files of spilled cells and alert records, so that reads touch few files.

Files of different months are never merged, so a backup stores an ended month once, and retention deletes
whole files. While a month's files are being written, adjacent files of similar size are merged, smallest
first (`merge`). An ended month is compacted to a large file and a few much smaller files
(`compact_old_months`). After a disk error the merge is retried, with a delay that grows with each failure.
Meanwhile smaller files are still merged, and spilling continues. A damaged file is never merged, so that its
right bytes can come back.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from functools import partial

from tallymark_core.layouts import Cutoff
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpoint, spilled_files
from tallymark_store.checkpoints.spill_writer import SpillWriter
from tallymark_store.checkpoints.spilled_files import Ints, choose_files_to_merge, files_to_compact
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import cell_floors
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile, SpilledFiles, merged_records
from tallymark_store.immutable_files import ImmutableFile
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

RETRY_POLLS = 40  # polls to wait after a merge's first disk error
RETRY_POLLS_MAX = 2_400
MERGED_ALERTS_MAX = 1 << 24

_Key = tuple[int, str]  # a partition, and "cells" or "alerts"


class SpillMerger:
    """Merges cell files and alert files.

    Args:
        writer: writes the merged files.
        on_unavailable: called with the reason if a partition's files can't be merged: the replica was
            discarded, or a file is damaged.
        offload: runs a blocking function in a thread.

    Attributes:
        count: the number of merges since startup.
    """

    def __init__(
        self,
        writer: SpillWriter,
        on_unavailable: Callable[[Partition, UnavailableError], None],
        offload: Offload,
    ) -> None:
        self.count = 0
        self._writer = writer
        self._on_unavailable = on_unavailable
        self._offload = offload
        self._polls = 0
        # For each failed merge: the poll at which to retry, the number of failures, and the merge's size.
        self._failures: dict[_Key, tuple[int, int, int]] = {}

    async def merge(self, partitions: Sequence[Partition]) -> None:
        """Merge each partition's files as long as there are enough adjacent files of similar size."""
        self._polls += 1
        for partition in partitions:
            for kind, work in (("cells", self._merge_cells), ("alerts", self._merge_alerts)):
                try:
                    await work(partition, (partition.partition, kind))
                except DiskError as error:
                    _log.warning("partition %d: %s could not be merged: %s", partition.partition, kind, error)
                except UnavailableError as error:
                    self._on_unavailable(partition, error)

    async def _merge_cells(self, partition: Partition, key: _Key) -> None:
        spilled = partition.fold.state.spilled
        while old := _next_cell_files_to_merge(spilled, partition.damaged_files):
            count = sum(file.records for file in old)
            if not await self._merge_with_backoff(
                key, count, partial(self._write_merged_cells, partition, old)
            ):
                return

    async def _merge_alerts(self, partition: Partition, key: _Key) -> None:
        files = partition.fold.alerts.files
        while old := _next_alert_files_to_merge(files.files, partition.damaged_files):
            count = old[-1].end - old[0].start
            if not await self._merge_with_backoff(
                key, count, partial(self._write_merged_alerts, partition, old)
            ):
                return

    async def _write_merged_cells(self, partition: Partition, old: Sequence[SpilledFile]) -> None:
        state, records = partition.fold.state, merged_records(old)
        counts = sum(file.records for file in old), sum(file.groups for file in old)
        is_warm = any(file.is_warm for file in old)
        async with self._writer.cells(partition, records, *counts, is_warm=is_warm) as file:
            state.replace_files(old, file)
        self.count += 1

    async def _write_merged_alerts(self, partition: Partition, old: Sequence[AlertFile]) -> None:
        files, start = partition.fold.alerts.files, old[0].start
        async with self._writer.alerts(partition, start, merged_alerts(old), old[-1].end - start) as file:
            files.replace(old, file)
        self.count += 1

    # ------------------------------------------------------------ ended months

    async def compact_old_months(self, partition: Partition, cut: Ints) -> None:
        """Compact the files of the months that are old enough to be spilled under the cutoff `cut`.

        Raises:
            DiskError: a disk operation failed. Files that were already finished are kept.
            UnavailableError: the replica was discarded meanwhile, or a file is damaged.
        """
        fold, damaged = partition.fold, partition.damaged_files
        state, alerts = fold.state, fold.alerts
        if (unsorted := state.spilled.unsorted) and not has_damage(unsorted, damaged):
            async with self._writer.cells_by_month(partition, unsorted) as written:
                state.replace_files(unsorted, *written)
        if state.has_dropped:
            await self._remove_expired_groups(partition)
        for key, files in state.spilled.by_month().items():
            if cell_months.is_old(key, cut) and (old := files_to_compact(_before_damage(files, damaged))):
                await self._write_merged_cells(partition, old)
        await partition.totals_lock.wait()
        self._writer.check(partition, fold)
        alerts.files.remove_below(alerts.first)
        for month in _group_by_month(alerts.files.files):
            is_small = month[-1].end - month[0].start <= MERGED_ALERTS_MAX
            if (
                len(month) > 1
                and is_small
                and not has_damage(month, damaged)
                and month[0].month < cut[Cutoff.PERIODS_UNTIL]
            ):
                await self._write_merged_alerts(partition, month)

    async def _remove_expired_groups(self, partition: Partition) -> None:
        """Remove the cell groups below the retention floors from the files.

        All files of a month are processed together, so that a group with copies in several files is counted
        once.
        """
        fold = partition.fold
        state, floors = fold.state, fold.state.floors
        for key, files in state.spilled.by_month().items():
            if not cell_floors.may_have_expired_groups(key, floors):
                continue
            if has_damage(files, partition.damaged_files):
                await self._remove_expired_damaged_files(partition, key, files)
                continue
            dropped = await self._offload(cell_floors.count_dropped, files, floors)
            await partition.totals_lock.wait()
            self._writer.check(partition, fold)
            if not dropped.kept_records:
                state.replace_files(files)
            elif dropped.cells:
                records, count = cell_floors.kept_records(files, floors), dropped.kept_records
                async with self._writer.cells(partition, records, count, count) as file:
                    state.replace_files(files, file)
            state.reduce_spilled_counts(dropped.cells, dropped.members)
        state.has_dropped = state.floors is not floors

    async def _remove_expired_damaged_files(
        self, partition: Partition, key: int, files: Sequence[SpilledFile]
    ) -> None:
        """Remove a month's files unread, once all metrics' groups of that month have expired."""
        fold = partition.fold
        await partition.totals_lock.wait()
        self._writer.check(partition, fold)
        if cell_floors.has_only_expired_groups(key, fold.state.floors, fold.schemas.count):
            fold.state.replace_files(files)
            fold.state.reduce_spilled_counts(0, 0)

    # ------------------------------------------------------------ failures

    async def _merge_with_backoff(
        self, key: _Key, records: int, merge: Callable[[], Awaitable[None]]
    ) -> bool:
        """Run a merge, unless a merge of the same or a smaller size just failed. Return whether it ran."""
        retry_poll, failures, failed_records = self._failures.get(key, (0, 0, 0))
        if self._polls < retry_poll and records >= failed_records:
            return False
        try:
            await merge()
        except DiskError:
            retry_poll = self._polls + min(RETRY_POLLS << failures, RETRY_POLLS_MAX)
            self._failures[key] = retry_poll, min(failures + 1, 16), records
            raise
        self._failures.pop(key, None)
        return True


def has_damage(files: Iterable[ImmutableFile], damaged: Collection[str]) -> bool:
    """Return whether one of the files has one of these names."""
    return any(file.name in damaged for file in files)


def _before_damage(files: Sequence[SpilledFile], damaged: Collection[str]) -> list[SpilledFile]:
    """Return the files of a month that are newer than all its damaged files."""
    return list(itertools.takewhile(lambda file: file.name not in damaged, files))


def _next_cell_files_to_merge(spilled: SpilledFiles, damaged: Collection[str]) -> list[SpilledFile]:
    """Return the cell files to merge next: of all months, the smallest mergeable adjacent files."""
    is_crowded = len(spilled.files) >= checkpoint.CELL_FILES_MAX // 2
    if spilled.month_files_max < spilled_files.MERGED_FILES and not is_crowded:
        return []
    months = [_before_damage(files, damaged) for files in spilled.by_month().values()]
    runs = [run for files in months if (run := choose_files_to_merge(files, lambda file: file.records))]
    if not runs and is_crowded:
        runs = [files for files in months if len(files) > 1]
    return min(runs, key=lambda run: sum(file.records for file in run), default=[])


def _next_alert_files_to_merge(files: Sequence[AlertFile], damaged: Collection[str]) -> list[AlertFile]:
    """Return the files of alert records to merge next.

    Files of different months are merged only if there are too many files.
    """
    is_crowded = len(files) >= checkpoint.ALERT_FILES_MAX // 2
    for group in [files] if is_crowded else _group_by_month(files):
        some = group[max((at + 1 for at, file in enumerate(group) if file.name in damaged), default=0) :]
        if len(some) >= spilled_files.MERGED_FILES and (
            run := choose_files_to_merge(
                some,
                lambda file: file.end - file.start,
                files_max=checkpoint.ALERT_FILES_MAX,
                total_max=MERGED_ALERTS_MAX,
            )
        ):
            return run
    return []


def _group_by_month(files: Sequence[AlertFile]) -> list[list[AlertFile]]:
    return [list(same) for _, same in itertools.groupby(files, lambda file: file.month)]


def merged_alerts(files: Sequence[AlertFile]) -> Iterator[Ints]:
    """Yield the records of adjacent files, in batches.

    Raises DamagedError where a file is damaged.
    """
    for file in files:
        for _, rows in file.pieces(file.start, file.end):
            yield rows
