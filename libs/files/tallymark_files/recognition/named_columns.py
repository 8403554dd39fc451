"""Finds the columns that a caller names, also those that a file's first rows lack."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.json_table import JsonTable
from tallymark_files.formats.tables import Table
from tallymark_files.mapping import Condition, find_column, plain
from tallymark_files.rows.row_filter import conditions_of
from tallymark_protocol.errors import InvalidRequestError

# For these options a whole array is a text of its own. For the others, an array stands for its only entry.
_TAKE_ARRAYS = frozenset({"--id", "--property"})


def named_column(table: Table, wanted: str, option: str, *, can_search: bool) -> str:
    """Return the column of a name that the caller gives with an option.

    Raises:
        InvalidRequestError: there is no such column, or the name is that of an array with several entries.
    """
    try:
        return find_column(table.names, wanted, option)
    except InvalidRequestError:
        if table.has_all_names:
            raise
        positions = positions_of(table)
        same = [name for name in positions if plain(name) == plain(wanted)]
        entries = [name for name in positions if plain(name.rpartition("[")[0]) == plain(wanted)]
        if same:
            return same[0]
        if entries and option not in _TAKE_ARRAYS:
            return _only_entry(table, entries, wanted, option)
        # A member of JSON objects that the first ones lack.
        if not can_search or any(
            rows.columns[wanted].null_count < len(rows.columns[wanted]) for rows in table.rows([wanted])
        ):
            return wanted
        raise


def named_conditions(table: Table, texts: Sequence[str], *, can_search: bool) -> tuple[Condition, ...]:
    """Return the conditions of a filter, with columns as the file spells them. Raises InvalidRequestError."""
    return tuple(
        msgspec.structs.replace(one, column=named_column(table, one.column, "--where", can_search=can_search))
        for one in conditions_of(texts)
    )


def positions_of(table: Table) -> list[str]:
    """Return the columns that are positions in arrays, which only an unfolded table has among its names."""
    return table.positions if isinstance(table, JsonTable) else []


def _only_entry(table: Table, entries: list[str], wanted: str, option: str) -> str:
    if len(entries) == 1:
        return entries[0]
    message = f"{option}: {wanted} is an array with several entries: name one of {', '.join(entries)}"
    if option == "--where":
        raise InvalidRequestError(message)
    cells = table.first_rows(entries).columns
    choices = [(name, f"{name}, such as {next(iter(cells[name].drop_null()), '')!s:.30}") for name in entries]
    raise UnclearError(message, option.removeprefix("--").replace("-", "_"), choices)
