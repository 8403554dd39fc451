"""The in-memory queue of records that a leader has appended but not yet folded."""

from __future__ import annotations

from collections import deque

from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import FoldItem
from tallymark_store.partition.record_runs import RUN_BODY_BYTES_MAX, RUN_BYTES_MAX, RUN_RECORDS_MAX
from tallymark_store.wal.pages import PageCheck


class Backlog:
    """Records that this process has appended to a partition as its leader and that are not folded yet, without a gap.

    What lies before the first of them is folded from the log.

    Attributes:
        bytes: of their payloads.
    """

    __slots__ = ("_alerting", "_items", "bytes")

    def __init__(self) -> None:
        self.bytes = 0
        self._items: deque[FoldItem] = deque()
        self._alerting: deque[int] = deque()  # base offsets of the records that may raise alerts

    def add(self, item: FoldItem, *, may_alert: bool = False) -> None:
        """Take a record that has just been appended."""
        self._items.append(item)
        self.bytes += len(item.data)
        if may_alert:
            self._alerting.append(item.base_offset)

    def may_alert(self, partition: Partition) -> bool:
        """Say whether a committed record that waits to be folded may raise an alert: one of its metrics has thresholds.

        Of a record in the log the metrics aren't known: it may if any metric has.
        """
        if self._items and self._items[0].base_offset == partition.fold.applied:
            return bool(self._alerting) and self._alerting[0] < partition.high_watermark
        return partition.fold_behind and partition.judged.schemas.may_alert

    def fold_next(
        self, partition: Partition, end: int = 0, check: PageCheck | None = None
    ) -> tuple[int, int] | None:
        """Fold the next committed record, or those that make a run with it; None where it has to be read from the log.

        Returns the number of events, and the bytes of their payloads. A run ends at `end` at the latest; 0: at the high
        watermark. `check` is as in `Fold.apply`.
        """
        end = end or partition.high_watermark
        items: list[FoldItem] = []
        size = 0
        if not self._items or self._items[0].base_offset != partition.applied:
            return None
        for item in self._items:
            length = len(item.data)
            fits = 0 < length <= RUN_BODY_BYTES_MAX and size + length <= RUN_BYTES_MAX
            if item.end_offset > end or (items and not fits):
                break
            items.append(item)
            size += length
            if not fits or len(items) >= RUN_RECORDS_MAX:
                break
        assert items, "records are committed whole"
        partition.fold_items(items, check)
        for _ in items:  # only once they are in the cells: a failure never passes over a record
            self._items.popleft()
        self.bytes -= size
        while self._alerting and self._alerting[0] < partition.applied:
            self._alerting.popleft()
        return sum([item.end_offset - item.base_offset for item in items if len(item.data)]), size
