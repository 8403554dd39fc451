"""Unpivots tables that have a column of values for each day or month, as many reports do."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import Ints, matching, missing_in
from tallymark_files.cells.times import is_date, is_month
from tallymark_files.formats.tables import Rows, Table
from tallymark_protocol.errors import InvalidRequestError

TIME: Final = "usage time"
VALUE: Final = "usage value"
_SHORT_YEAR = re.compile(r"([^\W\d_]{3,})\.?[ -]'?([2-9][0-9])")  # Jan-26
_SUM: Final = (
    r"(?i)\s*((grand|sub)[ -]?)?totals?:?\s*"
    r"|\s*(sums?|(zwischen|gesamt)?summe|gesamt|somme|suma|totale|totaal|合计|总计):?\s*"
)


def periods_of(names: Sequence[str]) -> dict[str, str]:
    """Return the columns that are days or months, each with its date as text; none if there is only one.

    Raises:
        InvalidRequestError: some are days, and some are months.
    """
    short = {name: match for name in names if (match := _SHORT_YEAR.fullmatch(name.strip()))}
    # Jan-26 and Feb-26 are months; Jan-26 and Jan-27 may be days.
    are_months = len({match[1].lower() for match in short.values()}) == len(short)
    found = {
        name: f"{short[name][1]} 20{short[name][2]}" if name in short else name.strip()
        for name in names
        if (are_months if name in short else is_date(name))
    }
    months = [name for name, date in found.items() if is_month(date)]
    if 0 < len(months) < len(found):
        raise InvalidRequestError(
            f"the table has columns for days and for months, such as {months[0]!r:.40}, which would count "
            "twice: remove one kind"
        )
    return found if len(found) > 1 else {}


def filled_cells(rows: Rows, names: Collection[str]) -> tuple[pa.Array, Ints, Ints]:
    """Return the cells of some columns that aren't empty, row by row, and each cell's row and column."""
    cells = pa.concat_arrays([rows.columns[name] for name in names])
    values = cells.take(pa.array(np.arange(len(cells)).reshape(len(names), -1).T.ravel()))
    kept = np.flatnonzero(~missing_in(values))
    row_indexes, column_indexes = np.divmod(kept, len(names))
    return values.take(pa.array(kept)), row_indexes, column_indexes


class PivotTable(Table):
    """A table with a row for each cell below a day or month."""

    def __init__(self, table: Table, periods: dict[str, str]) -> None:
        self.doubt = table.doubt
        self.header = table.header
        self._table = table
        self._periods = periods
        self._indexes = [table.names.index(name) for name in periods]
        others = [name for name in table.names if name not in periods and not re.fullmatch(_SUM, name)]
        self.names = [*others, TIME, VALUE]
        self._texts = others or [table.names[0]]

    def has_points(self, name: str) -> bool:
        """As `Table`."""
        return all(map(self._table.has_points, self._periods if name == VALUE else [name]))

    def is_rounded(self, name: str) -> bool:
        """As `Table`."""
        return self._table.is_rounded(next(iter(self._periods)) if name == VALUE else name)

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        others = [name for name in wanted if name not in {TIME, VALUE}]
        for rows in self._table.rows({*others, *self._texts, *self._periods}):
            yield self._turned(rows, others)

    def first_rows(self, more: Collection[str] = ()) -> Rows:  # noqa: ARG002
        """As `Table`."""
        return self._turned(self._table.first_rows(), self.names[:-2])

    def _turned(self, rows: Rows, others: Sequence[str]) -> Rows:
        """Return a row for each cell that isn't empty."""
        values, indexes, periods = filled_cells(rows, self._periods)
        columns = {name: rows.columns[name].take(pa.array(indexes)) for name in others}
        # A row of sums says so in its first cell. It gets no time, by which it is known later.
        first = pc.coalesce(*(rows.columns[name] for name in self._texts))
        are_sums = matching(first, f"^({_SUM})$")
        times = pa.array(list(self._periods.values()), pa.string()).take(pa.array(periods))
        columns[TIME] = pc.if_else(pa.array(are_sums[indexes]), pa.scalar(None, pa.string()), times)
        columns[VALUE] = values

        def fields_of(wanted: Collection[int]) -> dict[int, Sequence[str]]:
            """Return rows with one value each, so that a corrected row doesn't count the others again."""
            whole = rows.fields_of({int(indexes[number]) for number in wanted})
            return {
                number: self._with_one(whole[int(indexes[number])], int(periods[number]))
                for number in wanted
                if int(indexes[number]) in whole
            }

        lines = [rows.lines[index] for index in indexes.tolist()]
        return Rows(columns, lines, rows.bad, fields_of, rows.kind)

    def _with_one(self, fields: Sequence[str], period: int) -> Sequence[str]:
        emptied = {index for number, index in enumerate(self._indexes) if number != period}
        return ["" if index in emptied else field for index, field in enumerate(fields)]
