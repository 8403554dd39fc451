"""Sums the totals of several accounts, given as scan rows (`layouts.ScanRow`)."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, ScanRow
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import Row, Stats
from tallymark_protocol.model import AggType
from tallymark_protocol.totals.account_sums import add_rows
from tallymark_store.queries.scan.raw_totals import too_many_rows

IntArray = npt.NDArray[np.int64]

REDUCED: Final = -2  # the `LAST_OFFSET` of a scan row from which events were subtracted


def cells_to_scan_rows(cells: IntArray, buckets: IntArray) -> IntArray:
    """Convert period cells to scan rows."""
    rows = np.zeros((len(cells), ScanRow.WORDS), np.int64)
    rows[:, ScanRow.BUCKET] = buckets
    rows[:, ScanRow.ACCOUNT] = cells[:, Cell.ACCOUNT]
    columns = [
        Cell.COUNT,
        Cell.LO,
        Cell.HI,
        Cell.MIN,
        Cell.MAX,
        Cell.LAST_VALUE,
        Cell.LAST_TIME,
        Cell.LAST_OFFSET,
        Cell.LO,
    ]
    # A COUNT_UNIQUE cell has its number of distinct values in `LO`.
    rows[:, ScanRow.COUNT :] = cells[:, columns]
    return rows


class Sums:
    """Sums of the totals of all accounts, by bucket and group number."""

    def __init__(self, agg_type: AggType) -> None:
        self._agg_type = agg_type
        self.rows: dict[tuple[int, int], Row] = {}

    def add(self, rows: IntArray) -> None:
        """Add scan rows (`layouts.ScanRow`).

        Each row must have the complete total, for its bucket and group, of one account or of several.
        """
        rows = rows[rows[:, ScanRow.COUNT] > 0]
        if not len(rows):
            return
        rows = rows[np.lexsort((rows[:, ScanRow.GROUP], rows[:, ScanRow.BUCKET]))]
        keys = rows[:, [ScanRow.BUCKET, ScanRow.GROUP]]
        firsts = np.flatnonzero(np.concatenate([[True], (keys[1:] != keys[:-1]).any(axis=1)]))
        if len(firsts) > limits.QUERY_ROWS_MAX:
            raise too_many_rows(limits.QUERY_ROWS_MAX)
        counts = np.add.reduceat(rows[:, ScanRow.COUNT], firsts).tolist()
        times = np.maximum.reduceat(rows[:, ScanRow.LAST_TIME], firsts).tolist()
        lows = np.minimum.reduceat(rows[:, ScanRow.MIN], firsts).tolist()
        highs = np.maximum.reduceat(rows[:, ScanRow.MAX], firsts).tolist()
        uniques = np.add.reduceat(rows[:, ScanRow.UNIQUES], firsts).tolist()
        sums = _sum_int128_ranges(rows[:, ScanRow.LO].view(np.uint64), rows[:, ScanRow.HI], firsts)
        aggregation = aggregation_of(self._agg_type)
        totals = self._sum_account_totals(rows, firsts, counts, sums, uniques)
        is_reduced = (np.minimum.reduceat(rows[:, ScanRow.LAST_OFFSET], firsts) == REDUCED).tolist()
        accounts = np.diff(firsts, append=len(rows)).tolist()
        for at, (bucket, group) in enumerate(keys[firsts].tolist()):
            stats = Stats(counts[at], last_event_at=times[at])
            if aggregation.counts_distinct:
                stats = Stats(counts[at], unique=uniques[at])
            elif is_reduced[at]:
                stats = Stats(counts[at], int128.to_bytes(sums[at]))
            elif aggregation.has_values:
                stats = Stats(
                    counts[at], int128.to_bytes(sums[at]), lows[at], highs[at], last_event_at=times[at]
                )
            row = Row(stats, bucket, total=int128.to_bytes(totals[at]), accounts=accounts[at])
            known = self.rows.get((bucket, group))
            self.rows[bucket, group] = row if known is None else add_rows(known, row)

    def _sum_account_totals(
        self, rows: IntArray, firsts: IntArray, counts: list[int], sums: list[int], uniques: list[int]
    ) -> list[int]:
        """Return the sum of the accounts' totals for each range of rows. `firsts` are the ranges' starts."""
        match self._agg_type:
            case AggType.COUNT:
                return counts
            case AggType.SUM:
                return sums
            case AggType.COUNT_UNIQUE:
                return uniques
            case AggType.MAX:
                return _sum_int64_ranges(rows[:, ScanRow.MAX], firsts)
            case AggType.LATEST:
                return _sum_int64_ranges(rows[:, ScanRow.LAST_VALUE], firsts)
            case AggType.MIN:
                return _sum_int64_ranges(rows[:, ScanRow.MIN], firsts)
            case AggType.AVERAGE | AggType.TIME_SUM | AggType.TIME_AVERAGE:
                # An average over all accounts is computed from the summed statistics.
                return [0] * len(firsts)


def _sum_int64_ranges(values: IntArray, firsts: IntArray) -> list[int]:
    return _sum_int128_ranges(values.astype(np.uint64), values >> 63, firsts)


def _sum_int128_ranges(low: npt.NDArray[np.uint64], high: IntArray, firsts: IntArray) -> list[int]:
    """Return the sum of 128-bit numbers for each range of rows. `firsts` are the ranges' starts."""
    parts = [
        np.add.reduceat(part, firsts).tolist() for part in (low & 0xFFFFFFFF, low >> np.uint64(32), high)
    ]
    return [a + (b << 32) + (h << 64) for a, b, h in zip(*parts, strict=True)]
