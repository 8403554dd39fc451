"""Decides whether a column holds the ids of a file's events, and detects repeated ids.

A column named `id` may also hold customer or product numbers. Rows with the same number then differ in
content, which only the whole file reveals.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from tallymark_files.cells.columns import Bools, UnclearError
from tallymark_files.formats.tables import SAMPLE_ROWS, Rows, Table
from tallymark_files.rows.event_ids import EventIds, are_first, cell_keys

_FEW_ONE_OF: Final = 10  # rows; where more say something else under an earlier row's id, it is no event's
_MANY_ONE_OF: Final = 2  # rows; where so many do, the rest of the file needn't be read


class _Repeated(NamedTuple):
    """The rows whose id came before."""

    rows: int  # of the whole file
    repeated: int
    others: int  # of these, the rows that say something else than any row before; 0, if rows are not compared
    first: str  # the first id that came again


def has_event_ids(table: Table, column: str) -> bool:
    """Return whether a column, whose name is that of ids, has an id for each event of a file.

    Raises:
        UnclearError: it seems so, but some rows have an earlier row's id: they may be events that somebody
            has sent twice.
    """
    found = _repeated(table, column)
    if found is None or found.others * _FEW_ONE_OF > found.rows:
        return False
    if found.repeated:
        raise _question(column, found)
    return True


def check_repeats(table: Table, column: str) -> None:
    """Check that no event comes again under its id, for a load that doesn't know events by this column.

    Raises:
        UnclearError: rows come again whole.
    """
    found = _repeated(table, column)
    if found is not None and found.repeated and not found.others:
        raise _question(column, found)


def _question(column: str, found: _Repeated) -> UnclearError:
    return UnclearError(
        f"{found.repeated:,} row{'s have' if found.repeated > 1 else ' has'} an id in {column} that came "
        f"before, such as {found.first!r:.60}",
        "id",
        [
            (column, "such a row is the same event, and counts once"),
            ("", "each row is an event of its own"),
        ],
    )


def _repeated(table: Table, column: str) -> _Repeated | None:
    """Look at a column's cells; return None if they are no ids of events.

    Whole rows are compared only if an id comes again.
    """
    found = _count(table, column, compares=False)
    return _count(table, column, compares=True) if found is not None and found.repeated else found


def _count(table: Table, column: str, *, compares: bool) -> _Repeated | None:
    """Count the rows whose id came before, up to the first such row if rows aren't compared.

    Return None if a row has no id, or too many rows say something else under an earlier row's id.
    """
    names = [column, *(name for name in table.names if name != column)] if compares else [column]
    ids, whole = EventIds(), EventIds()
    count = repeated = others = 0
    first = ""
    try:
        for rows in table.rows(names):
            cells = rows.columns[column]
            if cells.null_count:
                return None
            if not len(cells):
                continue
            is_new = _are_new(ids, rows, [column])
            count += len(cells)
            repeated += len(cells) - int(np.count_nonzero(is_new))
            if repeated and not first:
                first = str(cells[int(np.argmin(is_new))])
            if not compares:
                if repeated:
                    break
                continue
            others += int(np.count_nonzero(_are_new(whole, rows, names) & ~is_new))
            if others * _MANY_ONE_OF > max(count, SAMPLE_ROWS):
                return None
    finally:
        ids.close()
        whole.close()
    return _Repeated(count, repeated, others, first)


def _are_new(ids: EventIds, rows: Rows, columns: list[str]) -> Bools:
    """Return which rows have cells that did not all come before."""
    return are_first(ids.next([cell_keys(rows.columns[name]) for name in columns]))
