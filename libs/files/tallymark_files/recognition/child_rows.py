"""Detects rows that repeat the usage of their parent row, as the step `71.batch` repeats the job `71`.

A child's id is its parent's id, a separator and a suffix. In a joined table, the parent has no row: each
child has its id and its value, such as `job_id` and `job_duration`. Children may also be usage of their own,
so the user has to decide.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.tables import SAMPLE_ROWS, Table
from tallymark_files.mapping import Condition, Mapping, plain
from tallymark_files.recognition.column_names import IDS, words_of
from tallymark_files.rows.row_filter import RowFilter

_ID_WORDS: Final = frozenset({"id", "jobid", "jobidraw", "job", "task", "step", "nr", "no", "number"})
_SEPARATORS: Final = "./:"


def check_children(table: Table, mapping: Mapping) -> None:
    """Check that the first rows don't repeat their parents. A condition with `=` on the ids settles it.

    Raises:
        UnclearError: most rows with children have a child with the same account and value.
    """
    values: list[str | None] = [measure.value for measure in mapping.measures if measure.value]
    compared = [name for name in (mapping.account, mapping.metric, *(values or [mapping.time])) if name]
    settled = {*compared, *(one.column for one in mapping.where if not one.is_negated)}
    names = [name for name in table.names if name not in settled and _ID_WORDS.intersection(words_of(name))]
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


def check_repeated_values(table: Table, mapping: Mapping, *, counts_all: bool) -> set[str]:
    """Check that a parent's value doesn't count for each child.

    If the parent's id identifies the events, return the keys of the properties that differ among its
    children. As dimensions, they would make the children conflicts, and not duplicates.

    Args:
        table: the file.
        mapping: its columns by meaning.
        counts_all: whether the caller says that each row is an event.

    Raises:
        UnclearError: rows with one id repeat their value.
    """
    value = mapping.measures[0].value
    if counts_all or mapping.preset or value is None:
        return set()
    names = [
        name
        for name in table.names
        if name not in {mapping.account, mapping.time, value}
        and plain(name) not in IDS
        and _ID_WORDS.intersection(words_of(name)[-1:])
        and Condition(name, "*") not in mapping.where
    ]
    cells = _kept_cells(table, mapping) if names else {}
    parents = {name: found for name in names if (found := _children_by_parent(cells, mapping, name, value))}
    if not parents:
        return set()
    if mapping.id in parents:
        return {key for key, name in mapping.properties if not _agree(cells[name], parents[mapping.id])}
    name, groups = next(iter(parents.items()))
    message = f"rows with the same {name}, such as {cells[name][groups[0][0]]!r:.60}, repeat their {value}"
    if mapping.id is not None:
        raise UnclearError(
            f"{message}: give --id {name} to count it once, or say that every row counts (--where)",
            "where",
            [(f"{name}=*", "every row counts")],
        )
    raise UnclearError(
        f"{message}: say whether it counts once (--id), or name another column of values (--value)",
        "id",
        [(name, f"{value} counts once for each {name}"), ("", "every row counts")],
    )


def _kept_cells(table: Table, mapping: Mapping) -> dict[str, list[str | None]]:
    """Return by column the cells of the first rows that the filter keeps."""
    rows = table.first_rows(mapping.columns())
    is_kept = RowFilter(mapping.where).keeps(rows.columns, len(rows.lines))
    chosen = pa.array(np.flatnonzero(is_kept)[:SAMPLE_ROWS])
    return {name: cells.take(chosen).to_pylist() for name, cells in rows.columns.items()}


def _children_by_parent(
    cells: dict[str, list[str | None]], mapping: Mapping, name: str, value: str
) -> list[list[int]]:
    """Return the indexes of the rows with the same id in the column `name`, if the value is that id's."""
    keys = [cells[column] for column in (name, mapping.account, mapping.metric) if column]
    indexes: dict[tuple[str | None, ...], list[int]] = {}
    for index, key in enumerate(zip(*keys, strict=True)):
        if key[0] and cells[value][index]:
            indexes.setdefault(key, []).append(index)
    groups = [group for group in indexes.values() if len(group) > 1]
    # Rows that repeat whole are reported as equal events.
    if not _agree(cells[value], groups) or all(_agree(column, groups) for column in cells.values()):
        return []
    subject = words_of(name)[:-1]
    if subject and words_of(value)[: len(subject)] == subject and "." not in name + value:
        return groups
    # Without such names, equal values may be chance, or a product's fixed quantity.
    is_regular = 2 * len(groups) > len(indexes) and len({cells[value][group[0]] for group in groups}) > 1
    return groups if is_regular and mapping.time and _agree(cells[mapping.time], groups) else []


def _agree(cells: Sequence[str | None], groups: Sequence[Sequence[int]]) -> bool:
    """Return whether the rows of each group have the same cell."""
    return all(cells[index] == cells[group[0]] for group in groups for index in group)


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
