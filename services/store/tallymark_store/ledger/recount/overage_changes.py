"""Computes the overage events of a recount: each interval's new overage, less what was reported. Pure."""

from __future__ import annotations

from collections import Counter as Sums
from collections.abc import Sequence

from tallymark_protocol import limits
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.features.versions import OWN_EVENTS
from tallymark_store.ledger.storage.usage_rows import UsageRow


class OverageChanges:
    """The changes of one account's overage, and of its withheld part, by event time."""

    def __init__(self) -> None:
        self._over: Sums[int] = Sums()
        self._withheld: Sums[int] = Sums()

    def replace(self, rows: Sequence[UsageRow], interval: Period, *, over: int, withheld: int) -> None:
        """Record that an interval's overage is now `over`, in place of what its `rows` have reported.

        The difference gets the event time of the interval's last event.
        """
        last_ns = max([row.last_ns for row in rows if row.last_ns < interval.end_ns] or [rows[0].start_ns])
        self._over[last_ns] += over
        self._withheld[last_ns] += withheld
        for row in rows:
            time_ns = last_ns if row.last_ns < interval.end_ns else row.last_ns
            self._over[time_ns] -= row.over
            self._withheld[time_ns] -= row.withheld

    @property
    def over(self) -> list[tuple[int, int]]:
        """The changes of the overage, each as the time and the value of an event."""
        return _to_overage_events(self._over)

    @property
    def withheld(self) -> list[tuple[int, int]]:
        """The changes of the withheld overage, each as the time and the value of an event."""
        return _to_overage_events(self._withheld)


def with_reported_overage(kept: Sequence[UsageRow], rows: Sequence[UsageRow]) -> list[UsageRow]:
    """Return `kept` plus a row that holds the already reported overage of the dropped `rows`.

    A stored row's overage is withheld either entirely or not at all, so a mixed row is split in two.
    """
    time_ns = rows[0].start_ns
    over = sum(row.over for row in rows) - sum(row.over for row in kept)
    withheld = sum(row.withheld for row in rows) - sum(row.withheld for row in kept)
    rest = [UsageRow(time_ns, time_ns, time_ns, OWN_EVENTS, 0, over, withheld)] if over or withheld else []
    found = []
    for row in (*kept, *rest):
        if row.withheld in {0, row.over}:
            found.append(row)
        else:
            found.append(row._replace(over=row.over - row.withheld, withheld=0))
            found.append(row._replace(end_ns=row.start_ns, cost=0, over=row.withheld))
    return found


def _to_overage_events(changes: Sums[int]) -> list[tuple[int, int]]:
    found = []
    for time_ns, change in sorted(changes.items()):
        whole, rest = divmod(abs(change), limits.VALUE_MAX)
        sign = 1 if change > 0 else -1
        found += [(time_ns, sign * value) for value in [*[limits.VALUE_MAX] * whole, rest] if value]
    return found
