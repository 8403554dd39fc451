"""All-accounts queries for a metric with parts (see `totals_with_parts`).

Works like `all_accounts.AccountsRead`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.messages import Row, StoreTotals, TotalsResult
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.fold import Fold
from tallymark_store.queries.account_rows import (
    IntArray,
    list_accounts,
    merge_scan_rows,
    negate_rows,
    omit_excluded,
    sums_as_rows,
    top_accounts,
)
from tallymark_store.queries.all_accounts import AccountsRead, AllAccountsRead, needs_row_per_account
from tallymark_store.queries.row_sums import Sums
from tallymark_store.queries.scan.raw_totals import too_many_rows
from tallymark_store.queries.scan.scanned_metric import GroupKey, ScanMetric


class Component(NamedTuple):
    """The read of the metric's own events, or of the events of one part."""

    read: AccountsRead
    buckets: Sequence[int]  # maps this read's buckets to those of the whole request
    subtracts: bool = False
    name: str = ""


class AccountsWithPartsRead(AllAccountsRead[TotalsResult]):
    """A query over all accounts: call `read_cells`, then `step` until it returns True, then `result`.

    `request` is the whole request. `components` has the read of the metric's own events first, then those of
    its parts.
    """

    def __init__(
        self, fold: Fold, request: StoreTotals, metric: ScanMetric, components: Sequence[Component]
    ) -> None:
        self._request = request
        self._components = components
        self._rules = fold.rules
        self._agg_type = metric.agg_type
        self._uid = metric.uid
        self._as_of = fold.applied
        super().__init__([scan for component in components for scan in component.read.scans])

    @property
    def size(self) -> int:
        """The number of rows from which `result` builds the result."""
        return sum(component.read.size for component in self._components)

    def read_cells(self) -> IntArray:
        """Read the cells, and return the days whose cells are incomplete.

        If there are such days, the caller must plan the query again.
        """
        return sorted_distinct(*[component.read.read_cells() for component in self._components])

    def build_result(self) -> TotalsResult:
        """Merge the rows of the components."""
        groups: dict[GroupKey, int] = {}
        pieces = []
        keeps_accounts = needs_row_per_account(self._request, self._agg_type)
        for component in self._components:
            found = component.read.rows
            if not len(found):
                continue
            found[:, ScanRow.BUCKET] = np.array(component.buckets, np.int64)[found[:, ScanRow.BUCKET]]
            if not keeps_accounts:
                found[:, ScanRow.ACCOUNT] = 0
            numbers, indexes = np.unique(found[:, ScanRow.GROUP], return_inverse=True)
            own = [
                groups.setdefault(component.read.group(number), len(groups)) for number in numbers.tolist()
            ]
            found[:, ScanRow.GROUP] = np.array(own, np.int64)[indexes.reshape(-1)]
            pieces.append(negate_rows(found) if component.subtracts else found)
        rows = merge_scan_rows(pieces, self._rules) if pieces else np.zeros((0, ScanRow.WORDS), np.int64)
        answer = self._result_rows(rows, list(groups))
        if len(answer) > limits.QUERY_ROWS_MAX:
            raise too_many_rows(limits.QUERY_ROWS_MAX)
        return TotalsResult(
            rows=answer,
            as_of=self._as_of,
            partition=self._request.partition,
            metric_uid=self._uid,
            is_listed=self._request.after is not None,
            loads=sorted({component.name for component in self._components if component.name}),
        )

    def _result_rows(self, rows: IntArray, groups: list[GroupKey]) -> list[Row]:
        request, group_of = self._request, groups.__getitem__
        if request.after is not None:
            return list_accounts(request, self._agg_type, rows, group_of)
        if request.top:
            return top_accounts(request, self._agg_type, rows)
        sums = Sums(self._agg_type)
        sums.add(omit_excluded(request, rows))
        return sums_as_rows(
            sums, group_of, counts_accounts=len(request.buckets) == 1 and not request.group_by
        )
