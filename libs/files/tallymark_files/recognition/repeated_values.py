"""Decides whether rows that share an id repeat one value, which would then count several times.

A joined table has a job's `job_id` and `job_duration` in the row of each step. A transcript has a response's
`message.id` and its tokens in a line for each part of the response, each with its own time. But a volume has
the same `volume_id` and size on each day, and each day counts. The column's name and the counts of
`repeated_usage` tell these apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Final

import msgspec
import numpy as np

from tallymark_files.cells.columns import missing_in
from tallymark_files.formats import pivots
from tallymark_files.formats.json_table import JsonTable
from tallymark_files.formats.tables import SAMPLE_ROWS, Rows, Table, is_within
from tallymark_files.mapping import Condition, Mapping, plain
from tallymark_files.recognition.column_names import EVENTS, ID_WORDS, IDS, words_of
from tallymark_files.rows.event_ids import EventIds, are_first
from tallymark_files.rows.repeated_usage import (
    FEW_ONE_OF,
    ONE,
    VALUES_KEPT,
    Repeats,
    RepeatSearch,
    keys_of,
    repeat_question,
    usage_cells,
)
from tallymark_files.rows.row_filter import RowFilter

_LAST_WORDS: Final = ID_WORDS | {"uuid", "guid"}
_ROWS_OF_EVENT_MAX: Final = 5  # on average; an id with more rows is that of a resource or a product
_ROWS_OF_PARENT_MAX: Final = 100  # on average; beyond it, the rest of the file isn't read
_SINGLE_ONE_OF: Final = 4  # ids of events: at least one of so many has a single row
_DIFFERING_MAX: Final = 100  # rows with a new value under their id, which may still be exceptions


def check_repeated_values(
    table: Table, mapping: Mapping, said_id: str | None, *, can_search: bool, creates: bool
) -> tuple[Mapping, set[str]]:
    """Check that no value counts again for each row with its id.

    Args:
        table: the file.
        mapping: its columns by meaning.
        said_id: the column of ids that the caller names; "": each row is an event.
        can_search: whether the file can be read several times. If not, its reader checks the later rows.
        creates: whether a metric may be created.

    Returns:
        The mapping, which says how repeats are read, and the keys of the properties that differ among the
        repeats of an event. As dimensions of a new metric, they would make the repeats conflicts.

    Raises:
        UnclearError: rows with one id repeat their value, and that id doesn't identify the events.
    """
    value = mapping.measures[0].value
    if said_id == "" or mapping.preset or value in {None, pivots.VALUE}:
        return mapping, set()
    columns = _columns_of_rows(table, mapping)
    names = [name for name in columns if name != mapping.id and _may_have_ids(table, mapping, name)]
    # A column that was detected has no id twice.
    is_event_id = said_id is not None and _names_event(mapping.id or "")
    if said_id is not None and mapping.id is not None and (creates or not is_event_id):
        names.append(mapping.id)
    repeated = _with_repeated_ids(table, mapping, names) if can_search else names
    found = _search(table, mapping, repeated, columns, can_search=can_search)
    if others := [one for one in found if one.column != mapping.id]:
        best = max(others, key=lambda one: one.repeats)
        raise repeat_question(best, mapping, has_given_ids=said_id is not None)
    watched = () if can_search else tuple(name for name in names if name != mapping.id and _names_event(name))
    mapping = msgspec.structs.replace(mapping, merges_repeats=is_event_id or bool(found), watched_ids=watched)
    return mapping, _differing_properties(
        table, mapping, can_search=can_search
    ) if found and creates else set()


def _names_event(name: str) -> bool:
    """Return whether a column is named as the id of one event: `requestId`, `message.id`."""
    text = plain(name)
    return text.endswith(("idempotencykey", *(event + last for event in EVENTS for last in ("id", "uuid"))))


def _may_have_ids(table: Table, mapping: Mapping, name: str) -> bool:
    """Return whether a column's ids may identify the events, and the caller hasn't said that they don't."""
    value = mapping.measures[0].value or ""
    return (
        name not in {mapping.account, mapping.time, value}
        and (plain(name) in IDS or _names_event(name) or bool(_LAST_WORDS.intersection(words_of(name)[-1:])))
        and is_within(name, table.list_name) == is_within(value, table.list_name)
        and Condition(name, "*") not in mapping.where
    )


def _columns_of_rows(table: Table, mapping: Mapping) -> list[str]:
    """Return the columns that can be read without making a row of each entry of a list."""
    is_unfolded = isinstance(table, JsonTable) and table.is_unfolded
    if is_unfolded or any(is_within(name, table.list_name) for name in mapping.columns()):
        return table.names
    return [name for name in table.names if not is_within(name, table.list_name)]


def _parts(table: Table, columns: set[str], *, can_search: bool) -> Iterator[Rows]:
    """Yield the rows of a file, or the first rows of a stream. The first part is the file's sample."""
    parts = table.rows(columns) if can_search else iter([table.first_rows(columns)])
    for number, rows in enumerate(parts):
        for part in (slice(SAMPLE_ROWS), slice(SAMPLE_ROWS, None)) if number == 0 else (slice(None),):
            yield rows._replace(
                columns={name: rows.columns[name][part] for name in columns}, lines=rows.lines[part]
            )


def _with_repeated_ids(table: Table, mapping: Mapping, names: Sequence[str]) -> list[str]:
    """Return the columns in which an id comes again. Only these are worth reading whole rows for."""
    if not names:
        return []
    with ExitStack() as stack:
        unique = {name: stack.enter_context(closing(EventIds())) for name in names}
        for rows in table.rows({*names, mapping.measures[0].value or ""}):
            for name, ids in [*unique.items()]:
                cells = {name: rows.columns[name].drop_null()}
                if not are_first(ids.next(keys_of(cells, [name]))).all():
                    del unique[name]
            if not unique:
                break
    return [name for name in names if name not in unique]


def _search(
    table: Table, mapping: Mapping, names: Sequence[str], columns: Sequence[str], *, can_search: bool
) -> list[Repeats]:
    """Return the counts of the columns under whose ids a value is repeated."""
    if not names:
        return []
    found: list[Repeats] = []
    with closing(RepeatSearch(mapping, names)) as search:
        for rows in _parts(table, {*columns, *mapping.columns()}, can_search=can_search):
            search.look(rows)
            for one in [*search.open]:
                if _shows_repeats(one, mapping):
                    found.append(one)
                if one in found or _is_hopeless(one):
                    search.drop(one)
            if not search.open or any(one.column != mapping.id for one in found):
                return found
        return [*found, *filter(_ends_with_repeats, search.open)]


def _shows_repeats(found: Repeats, mapping: Mapping) -> bool:
    """Return whether the rows so far show that a value is repeated, whatever rows follow."""
    name, value = found.column, mapping.measures[0].value or ""
    if _names_event(name):
        return found.is_one_event
    if not found.repeats or found.differing:
        return False
    subject = words_of(name)[:-1]
    if subject and words_of(value)[: len(subject)] == subject and "." not in name + value:
        return True
    # Without such names, equal values may be chance, or a product's fixed quantity.
    is_regular = 2 * found.shared > found.ids and len(found.values) > 1
    return is_regular and mapping.time is not None and not found.moved


def _ends_with_repeats(found: Repeats) -> bool:
    """Return whether the counts of a whole file are those of events, and not those of resources."""
    if FEW_ONE_OF * found.differing >= found.repeats or found.rows > _ROWS_OF_EVENT_MAX * found.ids:
        return False
    if FEW_ONE_OF * found.shared <= found.ids:  # nearly every row has an id of its own
        return bool(found.values - {ONE})
    # All resources have several rows, and are measured at the same times.
    has_singles = _SINGLE_ONE_OF * (found.ids - found.shared) >= found.ids
    return len(found.values) >= VALUES_KEPT and (has_singles or 2 * found.times > found.rows)


def _is_hopeless(found: Repeats) -> bool:
    """Return whether the rows so far show that a column has no ids of events."""
    if _names_event(found.column):
        return found.differing > SAMPLE_ROWS
    has_own_values = found.differing > _DIFFERING_MAX and FEW_ONE_OF * found.differing >= found.repeats
    return has_own_values or found.rows > max(SAMPLE_ROWS, _ROWS_OF_PARENT_MAX * found.ids)


def _differing_properties(table: Table, mapping: Mapping, *, can_search: bool) -> set[str]:
    """Return the keys of the properties that differ among rows with one event id."""
    differing: set[str] = set()
    row_filter = RowFilter(mapping.where)
    with ExitStack() as stack:
        ids = stack.enter_context(closing(EventIds()))
        seen = {key: stack.enter_context(closing(EventIds())) for key, _ in mapping.properties}
        for rows in _parts(table, mapping.columns(), can_search=can_search) if seen else ():
            cells = usage_cells(rows, mapping, row_filter)
            named = keys_of(cells, (mapping.id, mapping.account, mapping.metric))
            is_repeat = ~are_first(ids.next(named)) & ~missing_in(cells[mapping.id or ""])
            for key, column in mapping.properties:
                if np.any(are_first(seen[key].next([*named, *keys_of(cells, [column])])) & is_repeat):
                    differing.add(key)
    return differing
