"""Detects a column of values that has several quantities, as InfluxDB's `_value` has calls and bytes."""

from __future__ import annotations

from typing import Final

import pyarrow as pa

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Mapping
from tallymark_files.rows.row_filter import RowFilter

_CHOICES_MAX: Final = 12
_VALUE: Final = "_value"
_SERIES: Final = ("_field", "_measurement", "result")  # the columns that say what `_value` measures


def check_series(table: Table, mapping: Mapping, *, can_search: bool) -> None:
    """Check that one metric doesn't add up different quantities. A condition with `=` settles it.

    Raises:
        UnclearError: the rows that the filter keeps measure several things.
    """
    settled = {mapping.account, mapping.metric, *(one.column for one in mapping.where if not one.is_negated)}
    found: dict[str, set[str]] = {name: set() for name in _SERIES if name in {*table.names} - settled}
    if not found or mapping.measures[0].value != _VALUE:
        return
    columns = {*found, *(one.column for one in mapping.where)}
    row_filter = RowFilter(mapping.where)
    for rows in table.rows(columns) if can_search else [table.first_rows(columns)]:
        is_kept = pa.array(row_filter.keeps(rows.columns, len(rows.lines)))
        for name, texts in found.items():
            texts.update(rows.columns[name].filter(is_kept).drop_null().unique().to_pylist())
            if len(texts) > 1:
                choices = [(f"{name}={text}", f"only {text:.60} counts") for text in sorted(texts)]
                raise UnclearError(
                    f"{_VALUE} has the values of more than one {name}, which would be added up: say which "
                    "rows count (--where), and give each kind its own metric (--metric)",
                    "where",
                    [*choices[:_CHOICES_MAX], (f"{name}=*", "every row counts, for one metric")],
                )
