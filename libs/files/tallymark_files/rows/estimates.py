"""Warns about rows that a file marks as estimates: a later export may have other values for them."""

from __future__ import annotations

from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Mapping, plain
from tallymark_files.rows.row_filter import RowFilter


def estimate_warnings(table: Table, mapping: Mapping) -> list[str]:
    """Return a warning if the first rows have estimates, and only their content identifies the events."""
    names = [
        name for name in table.names if plain(name).endswith(("estimated", "provisional", "preliminary"))
    ]
    if not names or mapping.id is not None:
        return []
    rows = table.first_rows(mapping.columns())
    is_kept = RowFilter(mapping.where).keeps(rows.columns, len(rows.lines))
    return [
        f"rows have {text:.10} in {name}, so a later export may change their values. A changed row counts "
        "again unless its file replaces a load (--load). To load only final rows, require "
        f"{name}!={text:.10} (--where)"
        for name in names
        for text in rows.columns[name].filter(is_kept).drop_null().unique().to_pylist()
        if text.lower() in {"true", "yes"}
    ]
