"""The in-memory queue of records that a leader has appended but not yet folded."""

from __future__ import annotations

import itertools
from collections import deque
from typing import Final

from tallymark_protocol.chunks.single_events import account_numbers
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import FoldItem, as_array, as_columns
from tallymark_store.partition.record_runs import RUN_BODY_BYTES_MAX, RUN_BYTES_MAX, RUN_RECORDS_MAX
from tallymark_store.wal.pages import PageCheck

_SCAN_EVENTS_PER_CALL: Final = 16_384  # the most events that one `may_change` call scans: under a millisecond
_SCAN_EVENTS_MAX: Final = 131_072  # with more unfolded events, `may_change` returns True without scanning


class Backlog:
    """The consecutive records that this store has appended to a partition as leader, and not yet folded.

    Earlier unfolded records are read from the log.

    Attributes:
        bytes: the size of the records' payloads.
        late_end: the end offset of the last record that is a control record or has late events.
    """

    __slots__ = ("_accounts", "_alerting", "_items", "_listed", "_listed_events", "bytes", "late_end")

    def __init__(self) -> None:
        self.bytes = self.late_end = 0
        self._items: deque[FoldItem] = deque()
        self._alerting: deque[int] = deque()  # base offsets of the records that may raise alerts
        self._accounts: set[int] = set()  # the accounts with events in the first `_listed` records
        self._listed = self._listed_events = 0

    def add(self, item: FoldItem, *, may_alert: bool = False) -> None:
        """Queue a record that has just been appended."""
        self._items.append(item)
        self.bytes += len(item.data)
        if may_alert:
            self._alerting.append(item.base_offset)

    def may_alert(self, partition: Partition) -> bool:
        """Return whether a committed, unfolded record may raise an alert: it has a metric with thresholds.

        The metrics of a record that is only in the log aren't known, so any metric with thresholds counts.
        """
        if self._items and self._items[0].base_offset == partition.fold.applied:
            return bool(self._alerting) and self._alerting[0] < partition.high_watermark
        return partition.fold_behind and partition.judged.schemas.may_alert

    def may_change(self, partition: Partition, account: int) -> bool:
        """Return whether a committed, unfolded record may change an account's totals; True if in doubt."""
        if not self._items or self._items[0].base_offset != partition.applied:
            return True
        events_max = min(self._listed_events + _SCAN_EVENTS_PER_CALL, _SCAN_EVENTS_MAX)
        for item in itertools.islice(self._items, self._listed, None):
            if item.base_offset >= partition.high_watermark:
                break
            events = self._listed_events + item.end_offset - item.base_offset
            if item.control is not None or not len(item.data) or events > events_max:
                return True
            self._accounts.update(account_numbers(as_array(item.data), as_columns(item.columns)).tolist())
            self._listed, self._listed_events = self._listed + 1, events
        return account in self._accounts or self._items[-1].end_offset < partition.high_watermark

    def fold_next(
        self, partition: Partition, end: int = 0, check: PageCheck | None = None
    ) -> tuple[int, int] | None:
        """Fold the next committed record, or run of records. Return None if it has to be read from the log.

        Otherwise returns the number of events and the size of their payloads. The run ends at the offset
        `end` at the latest, by default at the high watermark. `check` is as in `Fold.apply`.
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
        for _ in items:  # only after the fold has succeeded, so that a failure skips no record
            self._items.popleft()
        self.bytes -= size
        if self._listed:
            self._accounts, self._listed, self._listed_events = set(), 0, 0
        while self._alerting and self._alerting[0] < partition.applied:
            self._alerting.popleft()
        return sum([item.end_offset - item.base_offset for item in items if len(item.data)]), size
