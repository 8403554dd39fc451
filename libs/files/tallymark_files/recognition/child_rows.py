"""Detects rows that repeat the usage of their parent row, as the step `71.batch` repeats the job `71`.

A child's id is its parent's id, a separator and a suffix. Children may also be usage of their own, so the
user has to decide.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.tables import SAMPLE_ROWS, Table
from tallymark_files.mapping import Mapping
from tallymark_files.recognition.column_names import ID_WORDS, words_of
from tallymark_files.rows.row_filter import RowFilter

_SEPARATORS: Final = "./:"


def check_children(table: Table, mapping: Mapping) -> None:
    """Check that the first rows don't repeat their parents. A condition with `=` on the ids settles it.

    Raises:
        UnclearError: most rows with children have a child with the same account and value.
    """
    values: list[str | None] = [measure.value for measure in mapping.measures if measure.value]
    compared = [name for name in (mapping.account, mapping.metric, *(values or [mapping.time])) if name]
    settled = {*compared, *(one.column for one in mapping.where if not one.is_negated)}
    names = [name for name in table.names if name not in settled and ID_WORDS.intersection(words_of(name))]
    if not names:
        return
    cells = _kept_cells(table, mapping)
    usage = [[cells[name][index] for name in compared] for index in range(len(cells[names[0]]))]
    for name in names:
        ids = [(text or "").strip() for text in cells[name]]
        for separator in _SEPARATORS:
            if child := _repeating_child(ids, usage, separator):
                raise UnclearError(
                    f"rows such as {child!r:.60} in {name} repeat the usage of their parent row, "
                    f"{child.partition(separator)[0]!r:.60}: say which rows count (--where)",
                    "where",
                    [
                        (f"{name}!=*{separator}*", f"only rows without {separator!r} in {name} count"),
                        (f"{name}=*", "every row counts"),
                    ],
                )


def _kept_cells(table: Table, mapping: Mapping) -> dict[str, list[str | None]]:
    """Return by column the cells of the first rows that the filter keeps."""
    rows = table.first_rows(mapping.columns())
    is_kept = RowFilter(mapping.where).keeps(rows.columns, len(rows.lines))
    chosen = pa.array(np.flatnonzero(is_kept)[:SAMPLE_ROWS])
    return {name: cells.take(chosen).to_pylist() for name, cells in rows.columns.items()}


def _repeating_child(ids: Sequence[str], usage: Sequence[Any], separator: str) -> str:
    """Return the id of a child that repeats its parent, if most parents have such a child; else ""."""
    usage_of = {one: used for one, used in zip(ids, usage, strict=True) if one and separator not in one}
    parents: set[str] = set()
    repeating: dict[str, str] = {}  # by parent
    for one, used in zip(ids, usage, strict=True):
        parent, _, suffix = one.partition(separator)
        if suffix and parent in usage_of:
            parents.add(parent)
            if used == usage_of[parent]:
                repeating.setdefault(parent, one)
    return next(iter(repeating.values())) if 2 * len(repeating) > len(parents) else ""
