"""Builds the results of all-accounts queries from rows with one account's total for a bucket and group.

The rows are scan rows (`layouts.ScanRow`). This module merges the rows of a metric's parts with those of the
metric's own events, into one row per account.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import ScanRow
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import GroupValue, Row, Stats, StoreTotals
from tallymark_protocol.model import AggType
from tallymark_store.fold.rules import LogRules
from tallymark_store.queries.row_order import in_result_order
from tallymark_store.queries.row_sums import REDUCED, Sums
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.stepped_reads import row_stats

IntArray = npt.NDArray[np.int64]
GroupOf = Callable[[int], GroupKey]

_LOW_WORD: Final = np.uint64(0xFFFFFFFF)
_HALF: Final = np.uint64(32)


def _result_stats(agg_type: AggType, row: list[int]) -> Stats:
    stats = row_stats(aggregation_of(agg_type), row)
    return Stats(stats.count, stats.sum) if row[ScanRow.LAST_OFFSET] == REDUCED else stats


def is_after_cursor(request: StoreTotals, rows: IntArray) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows whose accounts come after the request's pagination cursor."""
    after = request.after
    assert after is not None, "accounts are listed"
    accounts = rows[:, ScanRow.ACCOUNT].view(np.uint64)
    found: npt.NDArray[np.bool_] = accounts >= np.uint64(0) if after < 0 else accounts > np.uint64(after)
    return found


def omit_excluded(request: StoreTotals, rows: IntArray) -> IntArray:
    """Return the rows, except those of the accounts that `request.without` excludes."""
    if not request.without:
        return rows
    found: IntArray = rows[
        ~np.isin(rows[:, ScanRow.ACCOUNT].view(np.uint64), np.array(request.without, np.uint64))
    ]
    return found


def list_accounts(request: StoreTotals, agg_type: AggType, rows: IntArray, group_of: GroupOf) -> list[Row]:
    """Return the next page of a list of accounts, sorted by account id."""
    rows = rows[is_after_cursor(request, rows) & (rows[:, ScanRow.COUNT] > 0)]
    rows = rows[np.argsort(rows[:, ScanRow.ACCOUNT].view(np.uint64), kind="stable")]
    _, firsts = np.unique(rows[:, ScanRow.ACCOUNT].view(np.uint64), return_index=True)
    # Cut at an account boundary: up to `top` accounts that fit the row limit, but at least one account.
    ends = np.append(firsts, len(rows))[1 : request.top + 1]
    if len(ends):
        rows = rows[: ends[max(int(ends.searchsorted(limits.QUERY_ROWS_MAX, side="right")) - 1, 0)]]
    return [
        Row(
            stats=_result_stats(agg_type, row),
            account_id=row[ScanRow.ACCOUNT] & (2**64 - 1),
            group=[GroupValue(kind, value) for kind, value in group_of(row[ScanRow.GROUP])],
        )
        for row in rows.tolist()
    ]


def top_accounts(request: StoreTotals, agg_type: AggType, rows: IntArray) -> list[Row]:
    """Return the accounts with the largest totals, the largest first."""
    heap = np.empty(min(request.top, len(rows)), np.int64)
    count = core.rank_rows(rows, len(rows), int(agg_type), heap, len(heap))
    return [
        Row(stats=_result_stats(agg_type, row), account_id=row[ScanRow.ACCOUNT] & (2**64 - 1))
        for row in rows[heap[:count]].tolist()
    ]


def sums_as_rows(sums: Sums, group_of: GroupOf, *, counts_accounts: bool) -> list[Row]:
    """Return the sums over all accounts as result rows, sorted by bucket and group."""
    found: dict[tuple[int, GroupKey], Row] = {}
    for (bucket, number), row in sums.rows.items():
        group = group_of(number)
        found[bucket, group] = msgspec.structs.replace(
            row,
            group=[GroupValue(kind, value) for kind, value in group],
            accounts=row.accounts if counts_accounts else -1,
        )
    return [row for _, row in in_result_order(found)]


# ---------------------------------------------------------------- rows of a metric's parts


def negate_rows(rows: IntArray) -> IntArray:
    """Return negated copies of scan rows, so that merging them subtracts their counts and sums."""
    found: IntArray = rows.copy()
    found[:, ScanRow.COUNT] = -rows[:, ScanRow.COUNT]
    found[:, ScanRow.LO] = ~rows[:, ScanRow.LO] + 1
    found[:, ScanRow.HI] = ~rows[:, ScanRow.HI] + (rows[:, ScanRow.LO] == 0)
    found[:, ScanRow.LAST_OFFSET] = REDUCED
    return found


def merge_scan_rows(pieces: Sequence[IntArray], rules: LogRules) -> IntArray:
    """Merge several arrays of scan rows into one row for each bucket, group and account."""
    rows: IntArray = np.concatenate(pieces)
    rows = rows[rows[:, ScanRow.COUNT] != 0]
    if not len(rows):
        return rows
    time, offset = rows[:, ScanRow.LAST_TIME], rows[:, ScanRow.LAST_OFFSET]
    # Sort each key's rows by `event_order`, so that the latest event comes last. REDUCED rows go after it.
    is_ordered = offset >= rules.ordered_from
    bounded = np.where(is_ordered, time, np.minimum(time, rules.ordered_since))
    is_reduced = offset == REDUCED
    rows = rows[
        np.lexsort(
            (
                offset,
                time,
                is_ordered,
                bounded,
                is_reduced,
                rows[:, ScanRow.ACCOUNT],
                rows[:, ScanRow.GROUP],
                rows[:, ScanRow.BUCKET],
            )
        )
    ]
    keys = rows[:, [ScanRow.BUCKET, ScanRow.GROUP, ScanRow.ACCOUNT]]
    firsts = np.flatnonzero(np.concatenate([[True], (keys[1:] != keys[:-1]).any(axis=1)]))
    # Start from each key's last row, which has the latest event's fields or the REDUCED flag.
    found: IntArray = rows[np.append(firsts[1:], len(rows)) - 1].copy()
    found[:, ScanRow.COUNT] = np.add.reduceat(rows[:, ScanRow.COUNT], firsts)
    found[:, ScanRow.MIN] = np.minimum.reduceat(rows[:, ScanRow.MIN], firsts)
    found[:, ScanRow.MAX] = np.maximum.reduceat(rows[:, ScanRow.MAX], firsts)
    low = rows[:, ScanRow.LO].view(np.uint64)
    ones = np.add.reduceat(low & _LOW_WORD, firsts)
    twos = np.add.reduceat(low >> _HALF, firsts) + (ones >> _HALF)
    found[:, ScanRow.LO] = ((twos << _HALF) | (ones & _LOW_WORD)).view(np.int64)
    found[:, ScanRow.HI] = np.add.reduceat(rows[:, ScanRow.HI], firsts) + (twos >> _HALF).view(np.int64)
    counted: IntArray = found[found[:, ScanRow.COUNT] > 0]
    return counted
