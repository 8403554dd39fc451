"""Usage rows as Python reads them."""

from __future__ import annotations

from typing import Final, NamedTuple

from tallymark_store.ledger.storage.tables import Rows, Tables, read_int128


class UsageRow(NamedTuple):
    """The cost of an account's events in one interval of event time: the core's `tm_usage`."""

    start_ns: int
    end_ns: int
    last_ns: int
    source: int
    cost: int
    over: int = 0
    withheld: int = 0  # the part of `over` that was reported as withheld; in a stored row, all of it or 0

    def plus(self, other: UsageRow) -> UsageRow:
        """Return this row merged with another row, which starts no earlier."""
        return self._replace(
            end_ns=max(self.end_ns, other.end_ns),
            last_ns=max(self.last_ns, other.last_ns),
            cost=self.cost + other.cost,
            over=self.over + other.over,
            withheld=self.withheld + other.withheld,
        )


FREE_ROW: Final = UsageRow(0, 0, -1, 0, 0)


def usage_rows(tables: Tables, first: int) -> list[UsageRow]:
    """Return a chain's usage rows in list order. `first` is the row of the chain's first grant."""
    usages = tables.usages
    return [read_usage_row(usages, row) for row in tables.usage_row_numbers(first)]


def read_usage_row(usages: Rows, row: int) -> UsageRow:
    """Decode one row of the table of usage rows."""
    _, start_ns, end_ns, last_ns, cost, over, _, source, _, is_withheld = usages[row].item()
    reported = read_int128(over)
    return UsageRow(
        start_ns, end_ns, last_ns, source, read_int128(cost), reported, reported if is_withheld else 0
    )
