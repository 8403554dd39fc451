"""Merges files of spilled cells and alert records, so that reads touch few files.

Files of different months are never merged, so a backup stores an ended month once, and retention deletes
whole files. While a month's files are being written, adjacent files of similar size are merged, smallest
first (`merge`). An ended month is brought down to a large file and a few much smaller ones (`settle`). After
a disk error the merge is retried, with a delay that grows with each failure. Meanwhile smaller files are
still merged, and spilling continues.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Sequence

from tallymark_core.layouts import Cutoff
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpoint, spilled_files
from tallymark_store.checkpoints.spill_writer import SpillWriter
from tallymark_store.checkpoints.spilled_files import Ints, mergeable, settling
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import cell_floors
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile, SpilledFiles, merged_records
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

RETRY_TURNS = 40  # after the disk has refused a merge for the first time
RETRY_TURNS_MAX = 2_400
MERGED_ALERTS_MAX = 1 << 24

_Key = tuple[int, str]  # a partition and a kind of files


class SpillMerger:
    """Merges files of cells and alert records.

    Args:
        writer: writes the merged files.
        on_unavailable: told why a partition's files can't be merged: the copy was discarded, or a file is
            damaged.
        offload: runs what waits for the disk.

    Attributes:
        count: merges since the start.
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
        self._turns = 0
        # The turn from which a failed merge is tried again, how often it has failed, and how many records it
        # has.
        self._failures: dict[_Key, tuple[int, int, int]] = {}

    async def merge(self, partitions: Sequence[Partition]) -> None:
        """Merge the partitions' files, while there are enough neighbours of about one size."""
        self._turns += 1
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
        while old := _next_cells(spilled):
            count = sum(file.records for file in old)
            if not self._may_try(key, count):
                return
            try:
                await self._join_cells(partition, old)
            except DiskError:
                self._note_failure(key, count)
                raise
            self._failures.pop(key, None)

    async def _merge_alerts(self, partition: Partition, key: _Key) -> None:
        files = partition.fold.alerts.files
        while old := _next_alerts(files.files):
            count = old[-1].end - old[0].start
            if not self._may_try(key, count):
                return
            try:
                await self._join_alerts(partition, old)
            except DiskError:
                self._note_failure(key, count)
                raise
            self._failures.pop(key, None)

    async def _join_cells(self, partition: Partition, old: Sequence[SpilledFile]) -> None:
        state, records = partition.fold.state, merged_records(partition.partition, old)
        counts = sum(file.records for file in old), sum(file.groups for file in old)
        is_warm = any(file.is_warm for file in old)
        async with self._writer.cells(partition, records, *counts, is_warm=is_warm) as file:
            state.replace_files(old, file)
        self.count += 1

    async def _join_alerts(self, partition: Partition, old: Sequence[AlertFile]) -> None:
        files, start = partition.fold.alerts.files, old[0].start
        async with self._writer.alerts(partition, start, merged_alerts(old), old[-1].end - start) as file:
            files.replace(old, file)
        self.count += 1

    # ------------------------------------------------------------ ended months

    async def settle(self, partition: Partition, cut: Ints) -> None:
        """Give the months that have left memory by a cut of `Ages` their lasting files.

        Raises:
            DiskError: the disk refuses; the files that were finished stay.
            UnavailableError: the copy was discarded meanwhile, or a file is damaged.
        """
        state, alerts = partition.fold.state, partition.fold.alerts
        if unsorted := state.spilled.unsorted:
            async with self._writer.cells_by_month(partition, unsorted) as written:
                state.replace_files(unsorted, *written)
        if state.has_dropped:
            await self._remove_dropped(partition)
        for key, files in state.spilled.by_month().items():
            if cell_months.is_old(key, cut) and (old := settling(files)):
                await self._join_cells(partition, old)
        await partition.totals_lock.wait()
        alerts.files.remove_below(alerts.first)
        for month in _by_month(alerts.files.files):
            is_small = month[-1].end - month[0].start <= MERGED_ALERTS_MAX
            if len(month) > 1 and is_small and month[0].month < cut[Cutoff.PERIODS_UNTIL]:
                await self._join_alerts(partition, month)

    async def _remove_dropped(self, partition: Partition) -> None:
        """Remove the units below the floors from files.

        A month goes as a whole, or no older copy of a unit would be counted.
        """
        number, state = partition.partition, partition.fold.state
        floors = state.floors
        for key, files in state.spilled.by_month().items():
            if not cell_floors.may_have_dropped(key, floors):
                continue
            dropped = await self._offload(cell_floors.count_dropped, number, files, floors)
            await partition.totals_lock.wait()
            self._writer.check(partition)
            if not dropped.kept_records:
                state.replace_files(files)
            elif dropped.cells:
                records, count = cell_floors.kept_records(number, files, floors), dropped.kept_records
                async with self._writer.cells(partition, records, count, count) as file:
                    state.replace_files(files, file)
            state.note_dropped(dropped.cells, dropped.members)
        state.has_dropped = state.floors is not floors

    # ------------------------------------------------------------ failures

    def _may_try(self, key: _Key, records: int) -> bool:
        """Return whether no merge of so few records has failed a short time ago."""
        turn, _, least = self._failures.get(key, (0, 0, 0))
        return self._turns >= turn or records < least

    def _note_failure(self, key: _Key, records: int) -> None:
        _, count, _ = self._failures.get(key, (0, 0, 0))
        turn = self._turns + min(RETRY_TURNS << count, RETRY_TURNS_MAX)
        self._failures[key] = turn, min(count + 1, 16), records


def _next_cells(spilled: SpilledFiles) -> list[SpilledFile]:
    """Return the files of cells to merge next: the smallest run of any month."""
    is_crowded = len(spilled.files) >= checkpoint.CELL_FILES_MAX // 2
    if spilled.month_files_max < spilled_files.MERGED_FILES and not is_crowded:
        return []
    months = spilled.by_month().values()
    runs = [run for files in months if (run := mergeable(files, lambda file: file.records))]
    if not runs and is_crowded:
        runs = [files for files in months if len(files) > 1]
    return min(runs, key=lambda run: sum(file.records for file in run), default=[])


def _next_alerts(files: Sequence[AlertFile]) -> list[AlertFile]:
    """Return the files of alert records to merge next.

    Only where they are too many, they may be of several months.
    """
    is_crowded = len(files) >= checkpoint.ALERT_FILES_MAX // 2
    for some in [files] if is_crowded else _by_month(files):
        if len(some) >= spilled_files.MERGED_FILES and (
            run := mergeable(
                some,
                lambda file: file.end - file.start,
                files_max=checkpoint.ALERT_FILES_MAX,
                total_max=MERGED_ALERTS_MAX,
            )
        ):
            return run
    return []


def _by_month(files: Sequence[AlertFile]) -> list[list[AlertFile]]:
    return [list(same) for _, same in itertools.groupby(files, lambda file: file.month)]


def merged_alerts(files: Sequence[AlertFile]) -> Iterator[Ints]:
    """Yield the records of neighbouring files, some at a time.

    Raises DamagedError where a file is damaged.
    """
    for file in files:
        for _, rows in file.pieces(file.start, file.end):
            yield rows
