"""Chooses the list whose entries are the rows, among several lists, lists within lists, and pairs.

The columns that the caller names decide. Otherwise a deeper list is taken only if the objects around it have
no clear value: a request with `tokens` and a list of attempts is one row.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.json_lists import lists_in, several_lists
from tallymark_files.formats.json_table import JsonTable
from tallymark_files.formats.tables import is_within
from tallymark_files.mapping import plain
from tallymark_files.recognition.columns import Column, find_value, first_columns, names_account, names_time
from tallymark_files.recognition.plan import Said
from tallymark_files.recognition.positions import time_positions

_LISTS_MAX: Final = 20  # that are compared


class _Values(Enum):
    """What the columns of a table show of its values."""

    NONE = auto()
    UNCLEAR = auto()
    CLEAR = auto()


def with_named_list(table: JsonTable, said: Said) -> JsonTable:
    """Return a table whose rows are the entries of the innermost list in which the caller names a column."""
    lists = lists_in(table.objects)
    roles = (said.value, said.account, said.time, said.metric_column, said.id, said.operation)
    chosen, found = table.list_name if table.is_unfolded else "", table
    for column in filter(None, roles):
        for name, is_pair in lists.items():
            is_deeper = not chosen or is_within(name, chosen)
            # A single pair may also be two labels, such as an account and a service.
            if is_deeper and plain(column).startswith(plain(name)) and (not is_pair or column == said.value):
                unfolded = table.unfolded(name)
                own = [plain(one) for one in unfolded.names if is_within(one, name)]
                if plain(column) in own or f"{plain(column)}0" in own:
                    chosen, found = name, unfolded
    return table if chosen == table.list_name and not table.other_list else found


def with_list_of_values(table: JsonTable, said: Said) -> JsonTable:
    """Return a table of the list with the values, if the table's own rows lack accounts or a clear value.

    Raises:
        UnclearError: several lists may have the values.
    """
    lists = lists_in(table.objects)
    inner = [
        name
        for name in lists
        if name != table.list_name and (not table.is_unfolded or is_within(name, table.list_name))
    ][:_LISTS_MAX]
    if not inner or (_values_of(table, said) is _Values.CLEAR and _has_accounts(table, said)):
        return table
    tables = {name: table.unfolded(name) for name in inner}
    values = {name: _values_of(found, said) for name, found in tables.items()}
    clear = [name for name in inner if values[name] is _Values.CLEAR]
    found = [name for name in clear if not any(is_within(name, other) for other in clear)]
    if not found and not _has_events(table, said):
        unclear = [name for name in inner if values[name] is _Values.UNCLEAR and not lists[name]]
        found = [name for name in unclear if not any(is_within(other, name) for other in unclear)]
    if len(found) > 1:
        raise several_lists("the objects have", found)
    return tables[found[0]] if found else table


def _values_of(table: JsonTable, said: Said) -> _Values:
    columns = first_columns(table)
    entries = [column for column in columns if is_within(column.name, table.list_name)]
    if table.is_unfolded:
        if not any(column.is_number for column in entries):
            return _Values.NONE
        if time_positions(columns, table.list_name):
            return _Values.CLEAR
    try:
        value = find_value(columns, {column.name for column in columns if _is_account(column, said)})
    except UnclearError:
        return _Values.UNCLEAR
    is_own = value is not None and (not table.is_unfolded or is_within(value, table.list_name))
    return _Values.CLEAR if is_own else _Values.NONE


def _is_account(column: Column, said: Said) -> bool:
    return names_account(column) if said.account is None else plain(column.name) == plain(said.account)


def _has_accounts(table: JsonTable, said: Said) -> bool:
    return said.one_account is not None or any(_is_account(one, said) for one in first_columns(table))


def _has_events(table: JsonTable, said: Said) -> bool:
    """Return whether a table's own rows have accounts and times."""
    return _has_accounts(table, said) and (
        said.time is not None or any(map(names_time, first_columns(table)))
    )
