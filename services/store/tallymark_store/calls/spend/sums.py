"""Adds up costs by range, bucket and group, in the core."""

from __future__ import annotations

import numpy as np

from tallymark_core.layouts import Cost, SpendRange, SpendSum
from tallymark_core.library import Structure, core
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.queries.scan.raw_totals import too_many_rows


class Sums:
    """The sums of rows of `layouts.Cost`.

    Args:
        ranges: the `RANGE` rows in which costs count.
        bounds: of the buckets, ascending.
        keeps_ranges: whether each range gets its own rows.
        rows_max: more rows raise InvalidRequestError.
    """

    def __init__(self, ranges: Rows, bounds: list[int], *, keeps_ranges: bool, rows_max: int) -> None:
        self._ranges = np.zeros((len(ranges), SpendRange.WORDS), np.int64)
        self._ranges[:, SpendRange.ACCOUNT] = ranges["account"].astype(np.int64)
        self._ranges[:, SpendRange.START_NS] = ranges["start_ns"]
        self._ranges[:, SpendRange.END_NS] = ranges["end_ns"]
        self._bounds, self._keeps_ranges, self._rows_max = np.array(bounds, np.int64), keeps_ranges, rows_max
        self._sums, self._count = np.empty((0, SpendSum.WORDS), np.int64), 0
        self._native = self._with_capacity(1)

    def _with_capacity(self, rows: int) -> Structure:
        former, self._sums = self.rows, np.empty((1 << rows.bit_length(), SpendSum.WORDS), np.int64)
        self._sums[: self._count] = former
        recent = np.zeros(4 << len(self._ranges).bit_length(), np.int32)
        native = core.structures["spend"](
            ranges=self._ranges,
            range_count=len(self._ranges),
            recent=recent,
            recent_size=len(recent),
            keeps_ranges=int(self._keeps_ranges),
            bounds=self._bounds,
            bound_count=len(self._bounds),
            sums=self._sums,
            index=np.zeros(2 * len(self._sums), np.int32),
            index_size=2 * len(self._sums),
        )
        core.index_spend(native, self._count)
        return native

    @property
    def rows(self) -> Ints:
        """The rows of `layouts.SpendSum`."""
        return self._sums[: self._count]

    @property
    def totals(self) -> Rows:
        """Each range's sum, in the form of its `total`."""
        return self._ranges[:, SpendRange.SUM :].astype(np.uint64)

    def add(self, costs: Ints) -> Ints:
        """Add costs, and return those that only raw events can tell or divide."""
        if self._count + len(costs) > len(self._sums):
            self._native = self._with_capacity(self._count + len(costs))
        self._count = core.add_spend(self._native, self._count, costs, len(costs))
        if self._count > self._rows_max:
            raise too_many_rows(self._rows_max)
        return costs.compress(costs[:, Cost.FLAGS], axis=0)

    def ranges_of(self, costs: Ints) -> Ints:
        """Return the number of the range in which each cost starts; -1 if there is none."""
        found = np.empty(len(costs), np.int64)
        core.find_spend_ranges(self._native, costs, len(costs), found)
        return found
