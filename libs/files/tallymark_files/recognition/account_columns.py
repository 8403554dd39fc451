"""Unpivots tables that have a column of values for each account, as is common in cost reports."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.numbers import sign_shown
from tallymark_files.cells.times import is_date
from tallymark_files.formats.pivots import VALUE, filled_cells
from tallymark_files.formats.tables import KEYS, BadRow, Rows, Table
from tallymark_files.mapping import plain
from tallymark_files.recognition import column_names as words
from tallymark_files.recognition.columns import Column
from tallymark_files.rows.total_rows import TOTAL, TOTAL_CELL
from tallymark_protocol.errors import InvalidRequestError

_AWS_ACCOUNT = re.compile(r"(.*?) ?\(([0-9]{12})\) ?\([^()]+\)")  # Cost Explorer: main (111122223333)($)
_AWS_TOTAL = re.compile(r"Total (costs?|usage) ?\([^()]+\)")
_CURRENCY = re.compile(r" ?\([$€£¥]\)$")
_REPEATED = re.compile(r" \([0-9]+\)$")  # as `unique_names` marks a second column of one name
_UNNAMED = re.compile(r"column [0-9]+|Unnamed: [0-9]+")
# Customers have such names too.
_DOUBTFUL: Final = frozenset({"status", "code", "version", "index", "note", "notes", "comment"})
_NO_ACCOUNTS: Final = frozenset(
    {*words.TIMES[0], *words.IDS, "ts", "at", "epoch", "start", "end", "created", "updated", "year", "month",
     "week", "period",
     "average", "avg", *_DOUBTFUL}
)  # fmt: skip


def may_be_account(name: str) -> bool:
    """Return whether a numeric column's name may be an account's name, unlike `year` or `event_id`."""
    own = words.words_of(name)
    is_id = own[-1:] == ["id"] and words.rank_of(own, words.ACCOUNTS) > 0
    is_other = is_id or plain(name) in _NO_ACCOUNTS or (bool(own) and set(own) <= _NO_ACCOUNTS)
    return not is_other and _UNNAMED.fullmatch(name) is None


def has_aws_accounts(names: Sequence[str]) -> bool:
    """Return whether a header is that of AWS Cost Explorer, grouped by account."""
    return any(map(_AWS_ACCOUNT.fullmatch, names))


def has_dates(column: Column) -> bool:
    """Return whether a column has dates, beside the labels of rows with a sum."""
    cells = [cell for cell in column.cells if not TOTAL.search(cell)]
    return bool(cells) and not column.is_number and (column.is_time or all(map(is_date, cells)))


def accounts_of(columns: Sequence[Column]) -> dict[str, str]:
    """Return by column the account that its name would stand for.

    A column whose first rows are empty may have values later.
    """
    names = [
        column.name
        for column in columns
        if may_be_account(column.name)
        and not _AWS_TOTAL.fullmatch(column.name)
        and not has_dates(column)
        and (not column.cells or any(sign_shown(cell) is not None for cell in column.cells))
    ]
    aws = {name: match for name in names if (match := _AWS_ACCOUNT.fullmatch(name))}
    labels = [match[1] for match in aws.values()]

    def account_of(name: str) -> str:
        if name in aws:  # two accounts of AWS may have one name
            return aws[name][1] if aws[name][1] and labels.count(aws[name][1]) == 1 else aws[name][2]
        first = _REPEATED.sub("", name)
        return _CURRENCY.sub("", first if first in names else name)

    return {name: account_of(name) for name in names}


class AccountColumnsTable(Table):
    """A table with a row for each cell below an account. Rejected rows are written in this form, too.

    Args:
        table: the file.
        columns: what its first rows show.
    """

    def __init__(self, table: Table, columns: Sequence[Column]) -> None:
        for column in columns:
            if column.is_number and plain(column.name) in _DOUBTFUL:
                raise InvalidRequestError(
                    f"the column {column.name!r:.80} may or may not be an account: remove it, or rename it "
                    "to a longer name for the account"
                )
        self.doubt = table.doubt
        self.zone = table.zone
        self._table = table
        self._accounts = accounts_of(columns)
        self._others = [
            name for name in table.names if name not in self._accounts and not _AWS_TOTAL.fullmatch(name)
        ]
        self._dates = {column.name for column in columns if has_dates(column)}
        self.names = [*self._others, KEYS, VALUE]
        self.header = self.names

    def has_points(self, name: str) -> bool:
        """As `Table`."""
        return name != KEYS and all(map(self._table.has_points, self._accounts if name == VALUE else [name]))

    def is_rounded(self, name: str) -> bool:
        """As `Table`."""
        return name == VALUE and any(map(self._table.is_rounded, self._accounts))

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        for rows in self._table.rows({*self._others, *self._accounts}):
            yield self._unpivoted(rows, wanted)

    def first_rows(self, more: Collection[str] = ()) -> Rows:  # noqa: ARG002
        """As `Table`."""
        return self._unpivoted(self._table.first_rows(), self.names)

    def _unpivoted(self, rows: Rows, wanted: Collection[str]) -> Rows:
        """Return a row for each cell that isn't empty."""
        values, indexes, accounts = filled_cells(rows, self._accounts)
        written = {name: rows.columns[name].take(pa.array(indexes)) for name in self._others}
        written[KEYS] = pa.array(list(self._accounts.values()), pa.string()).take(pa.array(accounts))
        written[VALUE] = values
        columns = {name: written[name] for name in self.names if name in wanted}
        for name in self._dates.intersection(columns):
            # A row of sums has no time, by which it is known later.
            are_sums = pc.match_substring_regex(columns[name], TOTAL_CELL)
            columns[name] = pc.if_else(are_sums, pa.scalar(None, pa.string()), columns[name])

        def fields_of(chosen: Collection[int]) -> dict[int, Sequence[str]]:
            return {index: [column[index].as_py() or "" for column in written.values()] for index in chosen}

        bad = [
            BadRow(
                row.line, f"{row.reason}; correct the line in the loaded file, and load that file again", ()
            )
            for row in rows.bad
        ]
        return Rows(columns, [rows.lines[index] for index in indexes.tolist()], bad, fields_of, "typed")
