"""Determines how each column writes numbers and dates, when a cell first needs that decision.

A column of whole numbers needs no decimal sign, and a column of ISO dates needs no day-month order. If a cell
is ambiguous, the whole file is searched for an unambiguous cell.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pyarrow as pa

from tallymark_files.cells.columns import UnclearError, matching, problems_of
from tallymark_files.cells.durations import Durations, unit_conflict
from tallymark_files.cells.numbers import SignSearch, currency_of, has_durations, unclear_durations
from tallymark_files.cells.times import OrderSearch
from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Manner


class Forms:
    """The forms of a file's columns.

    Args:
        table: the file.
        manner: what the caller says of them.
        can_search: whether the file can be read again; a pipe can't.

    Attributes:
        manner: may be replaced once a person has answered.
        can_search: as given.
    """

    def __init__(self, table: Table, manner: Manner, *, can_search: bool = True) -> None:
        self._table = table
        self.manner = manner
        self.can_search = can_search
        self._has_durations = False
        self._signs: dict[str, str] = {}
        self._orders: dict[str, str] = {}
        self._currencies: dict[str, tuple[str, str]] = {}  # by column its first amount, and that currency

    @property
    def durations(self) -> Durations:
        """What the caller says of durations."""
        return Durations(self.manner.duration_format, self.manner.duration_unit)

    def duration_problems(self, column: str, metric: str, cells: pa.Array) -> dict[int, str]:
        """Return by index why a duration doesn't count: its unit is not said, and may not be seconds."""
        if not self.manner.duration_unit:
            return unclear_durations(cells, unit_conflict(column, metric))
        self._has_durations = self._has_durations or has_durations(cells)
        return {}

    def warnings(self) -> list[str]:
        """Return warnings about settings that had no effect, once all rows are read."""
        if not self.manner.duration_unit or self._has_durations:
            return []
        return ["no value is a duration, so --duration-unit has no effect: plain numbers count as written"]

    def settled(self) -> Manner:
        """Return the manner with the forms that were found, where all columns have the same."""
        signs, orders = set(self._signs.values()), set(self._orders.values())
        return msgspec.structs.replace(
            self.manner,
            decimal_sign=signs.pop() if len(signs) == 1 else self.manner.decimal_sign,
            date_order=self.manner.date_order or (orders.pop() if len(orders) == 1 else ""),
        )

    def sign(self, column: str, cells: pa.Array) -> Callable[[], str]:
        """Return a function that finds a column's decimal sign; `cells` are some of its cells."""
        return lambda: self._found(self._signs, column, cells, SignSearch, self.manner.decimal_sign)

    def order(self, column: str, cells: pa.Array) -> Callable[[], str]:
        """Return a function that finds the order of day and month in a column, given some of its cells."""
        return lambda: self._found(self._orders, column, cells, OrderSearch, self.manner.date_order)

    def other_currencies(self, column: str, cells: pa.Array) -> dict[int, str]:
        """Return by index the errors of cells whose currency differs from the column's first amount."""
        if not matching(cells, r"\pL|\p{Sc}").any():
            return {}
        encoded = cells.dictionary_encode()
        reasons: dict[int, str] = {}
        for number, text in enumerate(encoded.dictionary.to_pylist()):
            currency = currency_of(text)
            if currency:
                first, known = self._currencies.setdefault(column, (text.strip(), currency))
                if currency != known:
                    reasons[number] = (
                        f"{text.strip()!r:.40} has another currency than {first!r:.40}, and they don't add up"
                    )
        return problems_of(encoded.indices.fill_null(-1).to_numpy(), reasons)

    def _found(
        self,
        known: dict[str, str],
        column: str,
        cells: pa.Array,
        kind: type[SignSearch | OrderSearch],
        said: str,
    ) -> str:
        if kind is SignSearch and self._table.has_points(column):
            known[column] = "."
            return "."
        if said:
            return said
        if column in known:
            return known[column]
        search = kind()
        search.look(cells)
        try:
            found = search.found(column)
        except UnclearError:
            if not self.can_search:
                raise
            for rows in self._table.rows([column]):
                search.look(rows.columns[column])
                if search.form:
                    break
            found = search.found(column)
        if search.form:  # else a later cell may show another form
            known[column] = found
        return found
