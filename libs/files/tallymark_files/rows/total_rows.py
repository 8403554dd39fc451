"""Detects total rows, which reports have for each day or month, or at their end.

Such a row has `Total` in place of a customer. A company could really have that name, and only the numbers in
the whole file show which is meant. A file with such a name is therefore read one extra time before its rows
count.
"""

from __future__ import annotations

import bisect
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from tallymark_files.cells.columns import Bools, Ints, matching

_WORDS: Final = (
    "sub-?totals?|totals?|sums?|summe|gesamtsumme|gesamt|insgesamt|somme|suma|totale|totaal|合计|总计|合計"
)
# In a text, and as a whole one.
TOTAL: Final = re.compile(rf"(?:^|[^\w])(?:{_WORDS})(?:[^\w]|$)", re.IGNORECASE)
_ONLY_TOTAL: Final = re.compile(rf"(?:grand )?(?:{_WORDS}):?", re.IGNORECASE)
# The same for pyarrow.
TOTAL_CELL: Final = rf"(?i)(^|[^\pL])({_WORDS})([^\pL]|$)"
ONLY_TOTAL_CELL: Final = rf"(?i)^\s*(grand )?({_WORDS}):?\s*$"

LEAVE_OUT: Final = "leave-out"
COUNT: Final = "count"
UNSURE: Final = ""


# By time the sum of all rows that are no sums, and the number of those with another value than 0.
_At = dict[int | None, tuple[int, int]]


class _Row(NamedTuple):
    """A row whose account may be the word for a sum."""

    metric: str
    time: int | None  # None: all rows have one
    value: int
    is_of_above: bool  # whether the value is the sum of the rows above, or of those since the last such row


class SummedPart(NamedTuple):
    """What some rows count for a metric whose values add up."""

    metric: str
    indexes: Ints  # of the rows in their batch, in order
    values: Ints
    times: Any  # of all rows of the batch, or one for all


class SumRows:
    """Says which rows of a file have the sum of others.

    Args:
        said: what the caller says of rows that may: `LEAVE_OUT` or `COUNT`; "": nothing.
        search: shows all rows of the file to another one of this kind; None: the file is a pipe, whose rows
            so far have to do.
    """

    def __init__(self, said: str, search: Callable[[SumRows], None] | None) -> None:
        self._said = said
        self._search = search
        self._seen = _Seen()
        self._kinds: dict[str, str] = {}  # by account, once the whole file was searched

    def kinds(
        self, accounts: pa.Array | None, parts: Sequence[SummedPart], is_counted: Bools
    ) -> dict[int, str]:
        """Return by index which of the next rows are sums (`LEAVE_OUT`), and which may be either (`UNSURE`).

        Args:
            accounts: of the rows; None: they are numbers, and no names.
            parts: what the rows count.
            is_counted: whether each row has usage so far.
        """
        names: dict[int, str] = {}
        if accounts is not None:
            indexes = np.flatnonzero(matching(accounts, TOTAL_CELL) & is_counted)
            names = {index: accounts[index].as_py().strip() for index in indexes.tolist()}
        if self._search is None:
            for part in parts:
                self._seen.look(part, names)
        if not names or self._said == COUNT:
            return {}
        if self._search is None:
            self._kinds = self._seen.found()
        elif not self._kinds:
            whole = SumRows(COUNT, None)
            self._search(whole)
            self._kinds = whole._seen.found()
        found = {index: self._kinds.get(name, COUNT) or self._said for index, name in names.items()}
        return {index: kind for index, kind in found.items() if kind != COUNT}


class _Seen:
    """The rows of a file that were looked at."""

    def __init__(self) -> None:
        # By metric, exactly: the values up to the last row with a sum, and those since.
        self._above: Counter[str] = Counter()
        self._since: Counter[str] = Counter()
        self._at: defaultdict[str, _At] = defaultdict(dict)  # by metric
        self._named: defaultdict[str, list[_Row]] = defaultdict(list)

    def look(self, part: SummedPart, names: dict[int, str]) -> None:
        """Look at the next rows; `names` has by index the accounts that may be sums."""
        metric, indexes, values, times = part
        is_named = np.isin(indexes, list(names))
        start = 0
        for number in np.flatnonzero(is_named).tolist():
            self._since[metric] += sum_of(values[start:number])
            start = number + 1
            index, value, since = int(indexes[number]), int(values[number]), self._since[metric]
            time = int(times[index]) if isinstance(times, np.ndarray) else None
            is_of_above = value in (since, self._above[metric] + since)
            self._named[names[index]].append(_Row(metric, time, value, is_of_above))
            if is_of_above:
                self._above[metric] += since
                self._since[metric] = 0
            elif not is_only_total(names[index]):
                self._since[metric] += value  # perhaps of a company
        self._since[metric] += sum_of(values[start:])
        self._add(metric, times, indexes[~is_named], values[~is_named])

    def _add(self, metric: str, times: Any, indexes: Ints, values: Ints) -> None:
        """Add the values of rows that are no sums to those of their times."""
        if not isinstance(times, np.ndarray):
            _add(self._at[metric], None, sum_of(values), int(np.count_nonzero(values)))
        elif len(indexes):
            different, numbers = np.unique(times[indexes], return_inverse=True)
            order = np.argsort(numbers, kind="stable")
            firsts = np.searchsorted(numbers[order], np.arange(len(different)))
            parts = (values >> 32, values & 0xFFFFFFFF, (values != 0).astype(np.int64))
            sums = [np.add.reduceat(part[order], firsts).tolist() for part in parts]
            for time, high, low, rows in zip(different.tolist(), *sums, strict=True):
                _add(self._at[metric], time, (high << 32) + low, rows)

    def found(self) -> dict[str, str]:
        """Return by account whether its rows are sums (`LEAVE_OUT`), usage (`COUNT`), or either (`UNSURE`).

        Of a pipe, the rows so far decide.
        """
        kinds: dict[str, str] = {}
        at_of = {metric: dict(at) for metric, at in self._at.items()}
        # A company whose name has the word is one of the others, whose sum a later row may have.
        for name in sorted(self._named, key=is_only_total):
            rows = self._named[name]
            are_sums = all(
                _are_sums([row for row in rows if row.metric == metric], at_of[metric])
                for metric in {row.metric for row in rows}
            )
            if is_only_total(name):
                kinds[name] = LEAVE_OUT if are_sums else UNSURE
                continue
            # The value may equal that of the only other customer of the day by chance.
            most = max(at_of[row.metric].get(row.time, (0, 0))[1] for row in rows)
            kinds[name] = UNSURE if are_sums and (most > 1 or rows[0].time is None) else COUNT
            if kinds[name] == COUNT:
                for row in rows:
                    _add(at_of[row.metric], row.time, row.value, row.value != 0)
        return kinds


def _are_sums(rows: list[_Row], at: _At) -> bool:
    """Return whether each row of a name sums other rows: those above it, of its time or month, or all."""
    of_all = sum(total for total, _ in at.values())
    left = [
        row for row in rows if not row.is_of_above and row.value not in (at.get(row.time, (0, 0))[0], of_all)
    ]
    if not left:
        return True
    if any(time is None for time in at):
        return False
    times = sorted(time for time in at if time is not None)
    sums = [0, *itertools.accumulate(at[time][0] for time in times)]
    bounds = sorted({row.time for row in rows if row.time is not None})
    values: Counter[int | None] = Counter()
    for row in rows:
        values[row.time] += row.value
    # A month's sum may have the month's first day, or its last one.
    for side in (bisect.bisect_left, bisect.bisect_right):
        indexes = [side(times, bound) for bound in bounds]
        indexes = [*indexes, len(times)] if side is bisect.bisect_left else [0, *indexes]
        if all(
            sums[end] - sums[start] == values[bound]
            for bound, start, end in zip(bounds, indexes, indexes[1:], strict=False)
        ):
            return True
    return False


def _add(at: _At, time: int | None, total: int, rows: int) -> None:
    before = at.get(time, (0, 0))
    at[time] = before[0] + total, before[1] + rows


def is_only_total(name: str) -> bool:
    """Return whether a text is a word for a sum, and nothing else."""
    return _ONLY_TOTAL.fullmatch(name) is not None


def sum_of(values: npt.NDArray[np.int64]) -> int:
    """Return an exact sum, which may need more than 64 bits."""
    return (int((values >> 32).sum()) << 32) + int((values & 0xFFFFFFFF).sum())
