"""Assigns positions and names to a partition's alert records, including after a restore.

The fold counts its alert records from 0, which gives each record its **number**. Subscribers track
**positions**. Number and position are equal until the log begins a new **history**, which happens when an
earlier state of the log is restored. The alerts raised in the lost part of the old history are unknown here,
but subscribers may have seen them and saved positions after them. A new history therefore

- begins at a position above any that the old history can have reached. No record ever has a position in the
  gap, and a saved position in the gap refers to the new history's first record;
- has a random name, which is part of its alerts' ids, so that they differ from the ids of lost alerts at the
  same offsets.

The first position comes from the clock: `POSITIONS_PER_S` for each second since 1970, at nanosecond
resolution. That rate is higher than the rate at which a partition can raise alerts, so no knowledge is needed
of the lost alerts or of other clusters restored from the same backup. Positions stay below 2^53 until 2106,
so any language can read them from JSON without losing precision.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final, NamedTuple

POSITIONS_PER_S: Final = 1 << 21


class HistoryStart(NamedTuple):
    """The point at which a history's alert records begin."""

    number: int  # of the first alert record in the history
    position: int  # of the first alert record in the history
    name: int  # 0: the partition's first history, which has no name


_FIRST: Final = HistoryStart(0, 0, 0)


class AlertPositions:
    """Maps between the numbers and the positions of a partition's alert records.

    Attributes:
        starts: ascending. They cover the current history and every earlier history that has records, except
            the partition's first history.
    """

    __slots__ = ("starts",)

    def __init__(self, starts: Iterable[tuple[int, int, int]] = ()) -> None:
        """Restore the positions from saved `starts`.

        Raises:
            ValueError: the starts don't ascend.
        """
        self.starts = [HistoryStart(*start) for start in starts]
        before = _FIRST
        for start in self.starts:
            if (
                start.number < before.number
                or start.position <= before.position + start.number - before.number
            ):
                raise ValueError(f"a history of alerts begins at {start[:2]}, behind {before[:2]}")
            before = start

    def begin(self, name: int, began_ns: int, count: int) -> None:
        """Begin a new history after `count` records. `began_ns` is a Unix time."""
        position = max(self.position(count) + 1, began_ns * POSITIONS_PER_S // 10**9)
        if self.starts and self.starts[-1].number == count:
            self.starts.pop()  # the previous history raised no alert
        self.starts.append(HistoryStart(count, position, name))

    def _history_start_for(self, number: int) -> HistoryStart:
        if not self.starts:
            return _FIRST
        at = bisect_right(self.starts, number, key=_first_number)
        return self.starts[at - 1] if at else _FIRST

    def position(self, number: int) -> int:
        """Return the position of a record, or of the next record to be raised."""
        start = self._history_start_for(number)
        return start.position + number - start.number

    def number(self, position: int) -> int:
        """Return the number of the first record at a position or above it."""
        at = bisect_right(self.starts, position, key=_first_position)
        start = self.starts[at - 1] if at else _FIRST
        number = start.number + position - start.position
        return min(number, self.starts[at].number) if at < len(self.starts) else number

    def history_end(self, number: int, count: int) -> int:
        """Return the number at which the history of record `number` ends (exclusive).

        Positions have no gap within a history. `count` is the total number of records.
        """
        at = bisect_right(self.starts, number, key=_first_number)
        return self.starts[at].number if at < len(self.starts) else count

    def suffix(self, number: int) -> str:
        """Return the suffix of a record's id: the name of the record's history."""
        name = self._history_start_for(number).name
        return f"-{name:x}" if name else ""


def _first_number(start: HistoryStart) -> int:
    return start.number


def _first_position(start: HistoryStart) -> int:
    return start.position
