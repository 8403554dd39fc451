"""Computes the totals of a time-weighted metric for all accounts (see `time_weighted_totals`).

Works like `all_accounts.AccountsRead`. Products of levels and times overflow numpy's integer types. The
arrays passed to a `Timeline` therefore hold Python integers, for a few thousand accounts at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import ScanRow
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import Held
from tallymark_protocol.messages import GroupValue, Row, Stats, StoreTotals
from tallymark_protocol.periods.timelines import NO_TOTAL, Changes, Timeline, Total, plus
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold
from tallymark_store.fold.erased_accounts import AmountEnds
from tallymark_store.fold.files.cell_groups import combos_of
from tallymark_store.fold.level_cells import LEVEL_START, all_levels
from tallymark_store.fold.metrics.dimensions import C_CODES, passes_filters
from tallymark_store.queries.account_rows import IntArray, is_after_cursor, omit_excluded
from tallymark_store.queries.all_accounts import AccountsRead, AllAccountsRead
from tallymark_store.queries.bound_queries import BoundQuery
from tallymark_store.queries.row_sums import cells_to_scan_rows
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.time_weighted_totals import Component, GroupTotals, stats_of_total

Objects = npt.NDArray[np.object_]

_ROWS_AT_ONCE: Final = 8_192  # numpy holds the GIL while it works on arrays of Python integers
_COMPONENT: Final = ScanRow.UNIQUES  # this unused column holds the index of a row's component
# For each field of `Changes`: its first column in a scan row, and its number of 64-bit words.
_SUMS: Final = (ScanRow.COUNT, 1), (ScanRow.LO, 2), (ScanRow.MOMENT, 3)


class AccountsTotals(NamedTuple):
    """The totals of some accounts in one bucket.

    Each array has an entry for each account and group, sorted by account.
    """

    accounts: npt.NDArray[np.uint64]
    groups: IntArray
    events: Objects
    sums: Objects
    amounts: Objects  # this field and the following ones have the same meaning as in `Held`
    amounts_ns: Objects
    dividends: Objects
    length_ns: int
    divisor: int

    def at(self, index: int) -> Total:
        """Return the total at an index of the arrays."""
        held = Held(
            self.amounts[index], self.amounts_ns[index], self.length_ns, self.dividends[index], self.divisor
        )
        return Total(self.events[index], self.sums[index], held)


class Levels(NamedTuple):
    """The level cells of all accounts, as the rows of a scan."""

    rows: IntArray
    groups: Sequence[GroupKey]  # indexed by the group numbers in `rows`


class AllLevelChanges:
    """The level changes of all accounts, by piece of the timeline and by group.

    Args:
        request: the whole request.
        timeline: the request's timeline.
        components: the metric's own changes, then those of its parts.
        reads: a finished read for each component.
        levels: the level cells of each component, if the components are read backward.
        amounts_end: by account, the time at which its levels end, as the fold records it.

    Attributes:
        groups: the dimension values of each group number.
    """

    def __init__(
        self,
        request: StoreTotals,
        timeline: Timeline,
        components: Sequence[Component],
        reads: Sequence[AccountsRead],
        levels: Sequence[Levels],
        amounts_end: AmountEnds,
    ) -> None:
        self._timeline, self._components, self._amounts_end = timeline, components, amounts_end
        groups: dict[GroupKey, int] = {}

        def wanted(rows: IntArray, component: int, group_of: Callable[[int], GroupKey]) -> IntArray:
            rows = omit_excluded(request, rows)
            rows = rows[rows[:, ScanRow.COUNT] > 0]
            if request.after is not None:
                rows = rows[is_after_cursor(request, rows)]
            known, indexes = np.unique(rows[:, ScanRow.GROUP], return_inverse=True)
            own = [groups.setdefault(group_of(group), len(groups)) for group in known.tolist()]
            rows[:, ScanRow.GROUP] = np.array(own, np.int64)[indexes.reshape(-1)]
            rows[:, _COMPONENT] = component
            return rows

        tables = [wanted(read.rows, number, read.group) for number, read in enumerate(reads)]
        for number, level in enumerate(levels):
            # The timeline's first piece equals the level cells minus all changes that were read.
            rows = tables[number]
            first = np.concatenate([wanted(level.rows, number, level.groups.__getitem__), _negate_rows(rows)])
            first[:, [ScanRow.BUCKET, ScanRow.LAST_TIME]] = 0
            tables[number] = np.concatenate([first, rows[rows[:, ScanRow.BUCKET] < len(timeline.pieces)]])
        self.groups = list(groups)
        self._rows: IntArray = np.concatenate(tables)
        self._rows[self._rows[:, ScanRow.BUCKET] < timeline.first_counted, ScanRow.BUCKET] = 0

    @property
    def last_ns(self) -> int:
        """The time of the latest level change, or 0 if there is none."""
        return int(self._rows[:, ScanRow.LAST_TIME].max(initial=0))

    def by_account(self) -> Iterator[AccountsTotals]:
        """Yield the totals with usage, sorted by account id. The request must have one bucket."""
        rows = self._rows
        rows = rows[np.lexsort((rows[:, ScanRow.GROUP], rows[:, ScanRow.ACCOUNT].view(np.uint64)))]
        accounts = rows[:, ScanRow.ACCOUNT].view(np.uint64)
        ended = accounts[self._amounts_end.of_all(accounts) < TIME_END_NS]
        # Split into batches at account boundaries. An account whose levels end gets a batch of its own.
        starts = accounts.searchsorted(np.concatenate([accounts[::_ROWS_AT_ONCE], ended]))
        cuts = sorted_distinct(starts, accounts.searchsorted(ended, side="right"), [len(rows)])
        for start, end in zip(cuts[:-1].tolist(), cuts[1:].tolist(), strict=True):
            found = self._account_totals(rows[start:end], self._amounts_end.of(int(accounts[start])))
            if len(found.accounts):
                yield found

    def _account_totals(self, rows: IntArray, ends_ns: int) -> AccountsTotals:
        is_first = _starts_new_key(rows[:, [ScanRow.ACCOUNT, ScanRow.GROUP]])
        indexes, count = is_first.cumsum() - 1, int(is_first.sum())
        changes: defaultdict[int, dict[int, Changes]] = defaultdict(dict)
        keys, sums = _sum_changes_by_key(
            rows, np.column_stack([rows[:, _COMPONENT], rows[:, ScanRow.BUCKET], indexes])
        )
        firsts = np.flatnonzero(_starts_new_key(keys[:, :2])).tolist()
        for start, end in zip(firsts, [*firsts[1:], len(keys)], strict=True):
            spread = np.zeros((len(sums), count), object)
            spread[:, keys[start:end, 2]] = [column[start:end] for column in sums]
            changes[int(keys[start, 0])][int(keys[start, 1])] = Changes(*spread)
        total = NO_TOTAL
        for number, by_piece in changes.items():
            component = self._components[number]
            for _, own in self._timeline.totals(by_piece, component.spans, ends_ns):
                total = own if total is NO_TOTAL and component.sign > 0 else plus(total, own, component.sign)
        held = total.held
        columns = np.zeros((5, count), object)
        for column, found in zip(
            columns, (*total[:2], held.amount, held.amount_ns, held.dividend), strict=True
        ):
            column[:] = found
        is_used = (columns != 0).any(axis=0)
        events, values, amounts, amounts_ns, dividends = columns[:, is_used]
        accounts, groups = rows[is_first][is_used][:, [ScanRow.ACCOUNT, ScanRow.GROUP]].T
        return AccountsTotals(
            accounts.astype(np.uint64),
            groups,
            events,
            values,
            amounts,
            amounts_ns,
            dividends,
            held.length_ns,
            held.divisor,
        )

    def sum_over_accounts(self) -> GroupTotals:
        """Return the sums of all accounts. Raises InvalidRequestError if there are too many rows."""
        rows, totals = self._rows, GroupTotals()
        ends = self._amounts_end.of_all(rows[:, ScanRow.ACCOUNT].view(np.uint64))
        keys, sums = _sum_changes_by_key(
            rows, np.column_stack([ends, rows[:, [_COMPONENT, ScanRow.GROUP, ScanRow.BUCKET]]])
        )
        changes: defaultdict[tuple[int, int], defaultdict[GroupKey, dict[int, Changes]]]
        changes = defaultdict(lambda: defaultdict(dict))
        for (ends_ns, number, group, piece), *own in zip(keys.tolist(), *sums, strict=True):
            changes[ends_ns, number][self.groups[group]][piece] = Changes(*own)
        for (ends_ns, number), by_group in changes.items():
            totals.add(
                self._timeline,
                by_group,
                self._components[number].spans,
                ends_ns,
                self._components[number].sign,
            )
        return totals


class TimeWeightedAccountsRead[Answer](AllAccountsRead[Answer]):
    """A query over all accounts: call `read_cells`, then `step` until it returns True, then `result`.

    Args:
        fold: the partition's totals.
        request: the whole request.
        timeline: the request's timeline.
        components: the metric's own changes, then those of its parts.
        reads: a read for each component.
        answer: builds the result from the changes.
    """

    def __init__(
        self,
        fold: Fold,
        request: StoreTotals,
        timeline: Timeline,
        components: Sequence[Component],
        reads: Sequence[AccountsRead],
        answer: Callable[[AllLevelChanges], Answer],
    ) -> None:
        self._fold, self._timeline, self._components, self._reads = fold, timeline, components, reads
        self._levels: list[Levels] = []
        self.is_backward = components[0].is_backward
        self._request, self._ends, self._from_changes = request, fold.amounts_end, answer
        super().__init__([scan for read in reads for scan in read.scans])

    @property
    def size(self) -> int:
        """The number of rows from which `result` builds the result."""
        rows = sum(read.size for read in self._reads) + sum(len(one.rows) for one in self._levels)
        return len(self._timeline.pieces) + rows

    def build_result(self) -> Answer:
        """Build the result from the changes and levels."""
        changes = AllLevelChanges(
            self._request, self._timeline, self._components, self._reads, self._levels, self._ends
        )
        return self._from_changes(changes)

    def read_cells(self) -> IntArray:
        """Read the cells, and return the days whose cells are incomplete.

        If there are such days, the caller must plan the query again. `LEVEL_START` among them means that the
        level cells are incomplete.
        """
        for component in self._components:
            if component.is_backward:
                levels = _read_level_cells(
                    self._fold, component.query, keeps_zero=self._timeline.counts_first
                )
                if levels is None:
                    return np.array([LEVEL_START], np.int64)
                self._levels.append(levels)
        return sorted_distinct(*[read.read_cells() for read in self._reads])


def _read_level_cells(fold: Fold, query: BoundQuery, *, keeps_zero: bool) -> Levels | None:
    """Return the level cells that a query selects, or None if they are incomplete."""
    by_combination, dimensions = bool(query.filters or query.group_by), fold.dimensions
    cells = all_levels(fold, query.slot, by_combination=by_combination, keeps_zero=keeps_zero)
    if cells is None:
        return None
    if query.filters:
        cells = cells[passes_filters(dimensions.arrays.read_combinations(combos_of(cells)), query.selection)]
    rows = cells_to_scan_rows(cells, np.zeros(len(cells), np.int64))
    if not query.group_by:
        return Levels(rows, [()])
    columns = [C_CODES + dimension for dimension in query.group_by]
    codes, indexes = np.unique(
        dimensions.arrays.read_combinations(combos_of(cells))[:, columns], axis=0, return_inverse=True
    )
    rows[:, ScanRow.GROUP] = indexes.reshape(-1)
    return Levels(rows, dimensions.group_keys(codes))


def _negate_rows(rows: IntArray) -> IntArray:
    """Return copies of scan rows with their counts, sums and moments negated."""
    found = rows.copy()
    for first, words in _SUMS:
        carry = np.ones(len(rows), np.bool_)
        for column in range(first, first + words):
            found[:, column] = ~rows[:, column] + carry
            carry &= rows[:, column] == 0
    return found


def result_rows(request: StoreTotals, changes: AllLevelChanges) -> list[Row]:
    """Return the rows of a list of accounts, of a ranking, or of the sums of all accounts."""
    if request.after is not None:
        return _list_accounts(request, changes)
    if request.top:
        return _top_accounts(request, changes)
    rows, accounts = changes.sum_over_accounts().rows(), -1
    if len(request.buckets) == 1 and not request.group_by:
        accounts = sum(len(found.accounts) for found in changes.by_account())
        # The levels of several accounts may sum to zero.
        rows = rows or ([Row(Stats())] if accounts else [])
    return [msgspec.structs.replace(row, total=int128.ZERO, accounts=accounts) for row in rows]


def _list_accounts(request: StoreTotals, changes: AllLevelChanges) -> list[Row]:
    """Return a page of whole accounts: up to `top` that fit the row limit, but at least one."""
    rows: list[Row] = []
    accounts = 0
    for found in changes.by_account():
        firsts = np.flatnonzero(_starts_new_key(found.accounts.reshape(-1, 1))).tolist()
        for start, end in zip(firsts, [*firsts[1:], len(found.accounts)], strict=True):
            if accounts == request.top or (rows and len(rows) + end - start > limits.QUERY_ROWS_MAX):
                return rows
            rows += [_result_row(changes, found, index) for index in range(start, end)]
            accounts += 1
    return rows


def _top_accounts(request: StoreTotals, changes: AllLevelChanges) -> list[Row]:
    best: list[tuple[int, int, AccountsTotals, int]] = []
    for found in changes.by_account():
        totals = found.dividends if found.divisor > 1 else found.amounts_ns
        # Later batches have higher account ids, so they lose a tie.
        indexes = (
            np.flatnonzero(totals > -best[-1][0]) if len(best) == request.top else np.arange(len(totals))
        )
        own = [(-totals[index], int(found.accounts[index]), found, index) for index in indexes.tolist()]
        best = sorted(best + own)[: request.top]
    return [_result_row(changes, found, index) for *_, found, index in best]


def _result_row(changes: AllLevelChanges, found: AccountsTotals, index: int) -> Row:
    group = [GroupValue(kind, value) for kind, value in changes.groups[int(found.groups[index])]]
    return Row(stats_of_total(found.at(index)), group=group, account_id=int(found.accounts[index]))


def _starts_new_key(keys: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows whose key differs from the previous row's. `keys` must be sorted."""
    found = np.ones(len(keys), np.bool_)
    found[1:] = (keys[1:] != keys[:-1]).any(axis=1)
    return found


def _sum_changes_by_key(rows: IntArray, keys: IntArray) -> tuple[IntArray, tuple[Objects, Objects, Objects]]:
    """Group rows by key. Return the sorted distinct keys, and for each the summed fields of `Changes`."""
    order = np.lexsort(keys.T[::-1])
    rows, keys = rows[order], keys[order]
    firsts = np.flatnonzero(_starts_new_key(keys))
    events, sums, moments = (
        _sum_wide_integers(rows[:, first : first + words], firsts) for first, words in _SUMS
    )
    return keys[firsts], (events, sums, moments)


def _sum_wide_integers(words: IntArray, firsts: IntArray) -> Objects:
    """Sum signed multi-word integers, lowest word first, over the row ranges that start at `firsts`."""
    if len(firsts) == len(words):  # nothing to add up
        found: Objects = words[:, -1].astype(object)
        for column in words.T[-2::-1]:
            found = found << 64 | column.astype(np.uint64).astype(object)
        return found
    found = np.zeros(len(firsts), object)
    for index, column in enumerate(words.T[::-1]):
        # Sum 32-bit halves, which can't overflow an int64. Only the highest half is signed.
        for half in (column >> 32 if index == 0 else column >> 32 & 0xFFFFFFFF, column & 0xFFFFFFFF):
            found = (found << 32) + np.add.reduceat(half, firsts).astype(object)
    return found
