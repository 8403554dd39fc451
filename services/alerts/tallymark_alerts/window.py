"""An in-memory window of one partition's newest alert records. Pure.

A window holds the records at positions [start, end) without a gap, and finds those that match a filter by
account or by metric, without a full scan. The number of records is limited. The oldest are evicted several at
a time, so that the cost per record stays small; readers get older records from the store.

Restoring an earlier state of the partition's log skips some positions: the window restarts after them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from tallymark_alerts.filters import Filter
from tallymark_protocol.definitions.caps import ERASED_CAP
from tallymark_protocol.messages import AlertRecord

_CHUNK_DIVISOR: Final = 8  # one in so many records is dropped at a time


class Window:
    """The newest records of a partition; see the module's docstring.

    Args:
        partition: the partition's number.
        start: the position of the first record that the window will get.
        records_max: how many records it keeps.

    Attributes:
        start: the position of its first record.
        reach: no record has, or will ever have, a position in [reach, start), so a reader there may go on at
            `start`.
        end: the position of the next record to come.
    """

    __slots__ = (
        "_by_account",
        "_by_metric",
        "_records",
        "_records_max",
        "end",
        "partition",
        "reach",
        "start",
    )

    def __init__(self, partition: int, start: int, records_max: int) -> None:
        assert records_max >= 1, "a window keeps at least one record"
        self.partition = partition
        self.start = start
        self.reach = start
        self.end = start
        self._records_max = records_max
        self._records: list[AlertRecord] = []  # from `start` on
        self._by_account: dict[int, list[int]] = {}  # positions, ascending
        self._by_metric: dict[str, list[int]] = {}  # positions, ascending

    def __len__(self) -> int:
        return len(self._records)

    def missing(self, records: Sequence[AlertRecord]) -> Sequence[AlertRecord] | None:
        """Return those of some consecutive records that the window lacks; None if there would be a gap."""
        for position, record in enumerate(records, start=records[0].position if records else 0):
            if record.position != position or record.partition != self.partition:
                return None
        if not records:
            return records
        first = records[0].position
        return None if first > self.end else records[self.end - first :]

    def append(self, records: Sequence[AlertRecord]) -> None:
        """Append the next records."""
        by_account, by_metric = self._by_account, self._by_metric
        position = self.end
        for record in records:
            assert record.position == position, "`missing` allows no gap"
            by_account.setdefault(record.account_id, []).append(position)
            by_metric.setdefault(record.metric_code, []).append(position)
            position += 1
        self._records.extend(records)
        self.end = position
        if len(self._records) > self._records_max:
            chunk = max(self._records_max // _CHUNK_DIVISOR, 1)
            self._drop(min(len(self._records) - self._records_max + chunk - 1, len(self._records)))

    def skip(self, position: int) -> None:
        """Go on at this position, because no record has a position from `end` up to it."""
        assert position > self.end, "positions rise"
        self._records.clear()
        self._by_account.clear()
        self._by_metric.clear()
        self.reach = self.end
        self.start = self.end = position

    def _drop(self, count: int) -> None:
        """Drop the oldest records."""
        gone = self._records[:count]
        del self._records[:count]
        self.start += count
        self.reach = self.start
        for account in {record.account_id for record in gone}:
            _cut(self._by_account, account, self.start)
        for metric in {record.metric_code for record in gone}:
            _cut(self._by_metric, metric, self.start)

    def accounts(self) -> Iterable[int]:
        """Return the accounts of the records."""
        return self._by_account.keys()

    def forget_name(self, account_id: int) -> None:
        """Take an account's name and texts out of its records."""
        for position in self._by_account.get(account_id, ()):
            index = position - self.start
            self._records[index] = erased_alert(self._records[index])

    def record(self, position: int) -> AlertRecord:
        """Return the record at a position in [start, end)."""
        assert self.start <= position < self.end, "the position is in the window"
        return self._records[position - self.start]

    def find(self, wanted: Filter, position: int, limit: int) -> tuple[list[AlertRecord], int]:
        """Return up to `limit` matching records from a position in [start, end] on, and the next position."""
        assert self.start <= position <= self.end, "the position is in the window"
        records, start = self._records, self.start
        if wanted.is_all:
            first = position - start
            found = records[first : first + limit]
            return found, position + len(found)
        found = []
        for candidate in self._candidates(wanted, position):
            record = records[candidate - start]
            if wanted.matches(record):
                found.append(record)
                if len(found) == limit:
                    return found, candidate + 1
        return found, self.end

    def _candidates(self, wanted: Filter, position: int) -> Sequence[int]:
        """Return the positions from one on of all matching records, ascending, perhaps with some others."""
        if wanted.accounts:
            return self._listed(self._by_account, wanted.accounts, position)
        return self._listed(self._by_metric, wanted.metrics, position)

    def _listed[K: (int, str)](
        self, index: dict[K, list[int]], keys: frozenset[K], position: int
    ) -> Sequence[int]:
        """Return a few keys' positions in an index from `position` on, ascending; for more keys, all."""
        if self.end - position <= len(keys):
            return range(position, self.end)
        parts = []
        for key in keys:
            found = index.get(key)
            if found is not None and found[-1] >= position:
                parts.append(found[bisect_left(found, position) :])
        if len(parts) == 1:
            return parts[0]
        return sorted(position for part in parts for position in part)


def _cut[K: (int, str)](index: dict[K, list[int]], key: K, start: int) -> None:
    """Drop a key's positions below `start`."""
    positions = index[key]
    del positions[: bisect_left(positions, start)]
    if not positions:
        del index[key]


def erased_alert(alert: AlertRecord) -> AlertRecord:
    """Return an alert without personal data.

    A cap's code is always removed, because only a store knows whether the customer chose the code.
    """
    return msgspec.structs.replace(alert, account="", cap=alert.cap and ERASED_CAP, cap_value=None)
