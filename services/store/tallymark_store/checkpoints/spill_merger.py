"""Merges files of spilled cells and alert records, so that reads touch few files.

Adjacent files of similar size are merged, smallest first. After a disk error the merge is retried, with a delay that grows with
each failure. Meanwhile smaller files are still merged, and spilling continues.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.spill_writer import SpillWriter
from tallymark_store.checkpoints.spilled_files import Ints, mergeable
from tallymark_store.fold.alert_files import AlertFile
from tallymark_store.fold.unit_files import merged_records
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
        on_unavailable: told why a partition's files can't be merged: the copy was discarded, or a file is damaged.

    Attributes:
        count: merges since the start.
    """

    def __init__(
        self, writer: SpillWriter, on_unavailable: Callable[[Partition, UnavailableError], None]
    ) -> None:
        self.count = 0
        self._writer = writer
        self._on_unavailable = on_unavailable
        self._turns = 0
        # The turn from which a failed merge is tried again, how often it has failed, and how many records it has.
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
        fold = partition.fold
        while old := mergeable(
            fold.state.spilled.files, lambda file: file.records, files_max=checkpoint.CELL_FILES_MAX
        ):
            count = sum(file.records for file in old)
            if not self._may_try(key, count):
                return
            records = merged_records(partition.partition, old)
            units = sum(file.units for file in old)
            try:
                async with self._writer.cells(partition, records, count, units) as file:
                    fold.state.replace_files(old, file)
            except DiskError:
                self._note_failure(key, count)
                raise
            self._note_success(key)

    async def _merge_alerts(self, partition: Partition, key: _Key) -> None:
        files = partition.fold.alerts.files
        while old := mergeable(
            files.files,
            lambda file: file.end - file.start,
            files_max=checkpoint.ALERT_FILES_MAX,
            total_max=MERGED_ALERTS_MAX,
        ):
            start, count = old[0].start, old[-1].end - old[0].start
            if not self._may_try(key, count):
                return
            try:
                async with self._writer.alerts(partition, start, merged_alerts(old), count) as file:
                    files.replace(old, file)
            except DiskError:
                self._note_failure(key, count)
                raise
            self._note_success(key)

    def _may_try(self, key: _Key, records: int) -> bool:
        """Return whether no merge of so few records has failed a short time ago."""
        turn, _, least = self._failures.get(key, (0, 0, 0))
        return self._turns >= turn or records < least

    def _note_failure(self, key: _Key, records: int) -> None:
        _, count, _ = self._failures.get(key, (0, 0, 0))
        turn = self._turns + min(RETRY_TURNS << count, RETRY_TURNS_MAX)
        self._failures[key] = turn, min(count + 1, 16), records

    def _note_success(self, key: _Key) -> None:
        self._failures.pop(key, None)
        self.count += 1


def merged_alerts(files: Sequence[AlertFile]) -> Iterator[Ints]:
    """Yield the records of neighbouring files, some at a time. Raises DamagedError where a file is damaged."""
    for file in files:
        for _, rows in file.pieces(file.start, file.end):
            yield rows
