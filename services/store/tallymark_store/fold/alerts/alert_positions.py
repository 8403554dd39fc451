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
    """The start of a history's alert records."""

    number: int  # the number of its first record
    position: int  # the position of the same record
    name: int  # 0: the partition's first history, which has no name


_FIRST: Final = HistoryStart(0, 0, 0)


class AlertPositions:
    """The positions of one partition's alert records; see the module's docstring.

    Attributes:
        starts: the starts of the present history and of all that have records, ascending, without the first
            history.
    """

    __slots__ = ("starts",)

    def __init__(self, starts: Iterable[tuple[int, int, int]] = ()) -> None:
        """Restore the positions from an earlier object's `starts`.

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
        """Begin a new history behind `count` records, at `began_ns` since 1970."""
        position = max(self.position(count) + 1, began_ns * POSITIONS_PER_S // 10**9)
        if self.starts and self.starts[-1].number == count:
            self.starts.pop()  # that history has raised no alert
        self.starts.append(HistoryStart(count, position, name))

    def _start_of(self, number: int) -> HistoryStart:
        if not self.starts:
            return _FIRST
        at = bisect_right(self.starts, number, key=_number)
        return self.starts[at - 1] if at else _FIRST

    def position(self, number: int) -> int:
        """Return the position of a record, or of the next record to be raised."""
        start = self._start_of(number)
        return start.position + number - start.number

    def number(self, position: int) -> int:
        """Return the number of the first record at a position or above it."""
        at = bisect_right(self.starts, position, key=_position)
        start = self.starts[at - 1] if at else _FIRST
        number = start.number + position - start.position
        return min(number, self.starts[at].number) if at < len(self.starts) else number

    def run_end(self, number: int, count: int) -> int:
        """Return the end (exclusive) of the run of positions without a gap that holds a record.

        `count`: all records.
        """
        at = bisect_right(self.starts, number, key=_number)
        return self.starts[at].number if at < len(self.starts) else count

    def suffix(self, number: int) -> str:
        """Return the end of a record's id, which names its history."""
        name = self._start_of(number).name
        return f"-{name:x}" if name else ""


def _number(start: HistoryStart) -> int:
    return start.number


def _position(start: HistoryStart) -> int:
    return start.position
