"""Counts the rows that repeat an earlier row's id and value, as the lines of one model response do.

The counts are evidence only. Such rows may be one event, or usage of their own, so the user has to decide.
"""

from __future__ import annotations

from collections.abc import Mapping as MappingOf
from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import Bools, UnclearError, missing_in
from tallymark_files.formats.tables import Rows
from tallymark_files.mapping import Mapping, plain
from tallymark_files.rows.event_ids import EventIds, Words, are_first, cell_keys, numbers_of
from tallymark_files.rows.row_filter import RowFilter

FEW_ONE_OF: Final = 10  # rows: fewer than one of so many rows are an exception
VALUES_KEPT: Final = 3  # different values of repeats
ONE: Final = "1"  # a value that rows share without being repeats
# The ends of the names of ids under which a streamed response reports its usage so far.
_STREAMED: Final = ("messageid", "responseid", "completionid")


class Repeats:
    """What the rows so far show of one column of ids. An id belongs to its account and metric.

    Attributes:
        column: the column's name.
        rows: the rows with an id, and with a value other than 0.
        ids: their different ids.
        shared: the ids that several rows have.
        differing: the rows with an earlier row's id, and a new value.
        repeats: the rows with an earlier row's id and value. Copies of a whole row aren't among them.
        moved: the repeats that have a new time. A repeat of the value 1 needs the same properties, too.
        times: the different times of the rows.
        rises: the rows of a streamed response with another time and a higher value than its previous row.
        falls: the rows of a streamed response with a lower value than its previous row.
        values: the first `VALUES_KEPT` different values of the repeats.
        example: the id of the first repeat.
        rising_example: the id of the first rise.
    """

    def __init__(self, column: str) -> None:
        self.column = column
        self.rows = self.ids = self.shared = self.differing = self.repeats = self.moved = self.times = 0
        self.rises = self.falls = 0
        self.values: set[str] = set()
        self.example = self.rising_example = ""
        self._ids, self._valued, self._timed, self._ones = (EventIds() for _ in range(4))

    @property
    def is_growing(self) -> bool:
        """Whether each row seems to include the usage of the earlier rows with its id."""
        return not self.falls and 2 * self.rises > self.differing

    @property
    def is_one_event(self) -> bool:
        """Whether rows seem to repeat one event, given that the column's name is that of an event's id."""
        if self.is_growing or FEW_ONE_OF * self.moved > self.differing:
            return True
        # Rows with one id and one time may be the items of a request, whose values are equal by chance.
        return not self.differing and bool(self.values - {ONE})

    def add(self, cells: MappingOf[str, pa.Array], mapping: Mapping, is_new_row: Bools) -> None:
        """Count the next rows. `is_new_row` is false for a copy of an earlier row."""
        value = cells[mapping.measures[0].value or ""]
        named = keys_of(cells, (self.column, mapping.account, mapping.metric))
        valued = [*named, cell_keys(value)]
        numbers = numbers_of(self._ids.next(named))
        is_new_value = are_first(self._valued.next(valued))
        is_new_time = are_first(self._timed.next([*valued, *keys_of(cells, (mapping.time, mapping.clock))]))
        is_repeat = ~is_new_value & is_new_row
        # A message that is sent and then opened has the value 1 twice. Its properties tell the events apart.
        ones = np.flatnonzero(pc.equal(value, ONE).to_numpy(zero_copy_only=False))
        if len(ones):
            described = [*named, *keys_of(cells, [column for _, column in mapping.properties])]
            is_new_time[ones] &= ~are_first(self._ones.next([keys[ones] for keys in described]))
        self.rows += len(numbers)
        self.ids += int(np.count_nonzero(numbers == 1))
        self.shared += int(np.count_nonzero(numbers == 2))
        self.differing += int(np.count_nonzero(is_new_value & (numbers > 1)))
        self.repeats += int(np.count_nonzero(is_repeat))
        self.moved += int(np.count_nonzero(is_repeat & is_new_time))
        if is_repeat.any() and len(self.values) < VALUES_KEPT:
            self.values.update(value.filter(pa.array(is_repeat)).unique()[:VALUES_KEPT].to_pylist())
            self.example = self.example or cells[self.column][int(np.argmax(is_repeat))].as_py()
        if self.differing and not self.falls and plain(self.column).endswith(_STREAMED):
            self._compare_values(cells, mapping, named)

    def _compare_values(self, cells: MappingOf[str, pa.Array], mapping: Mapping, named: list[Words]) -> None:
        """Count rises and falls among the next rows. The first row of each id has no previous row."""
        texts = cells[mapping.measures[0].value or ""]
        is_whole = pc.match_substring_regex(texts, r"^[0-9]{1,18}$")
        values = pc.cast(pc.if_else(is_whole, texts, "0"), pa.int64()).to_numpy()
        keys = np.hstack(named)
        order = np.lexsort(keys.T)  # stable, so the rows of an id keep their order
        has_previous = ~np.diff(keys[order], axis=0).any(axis=1)
        has_other_time = np.zeros_like(has_previous)
        for times in keys_of(cells, (mapping.time, mapping.clock)):
            has_other_time |= np.diff(times[order], axis=0).any(axis=1)
        change = np.diff(values[order])
        rising = order[1:][has_previous & has_other_time & (change > 0)]
        self.rises += len(rising)
        self.falls += int(np.count_nonzero(has_previous & (change < 0)))
        if len(rising):
            self.rising_example = self.rising_example or cells[self.column][int(rising.min())].as_py()

    def close(self) -> None:
        """Delete temporary files."""
        for ids in (self._ids, self._valued, self._timed, self._ones):
            ids.close()


class RepeatSearch:
    """Counts repeats under several columns of ids, in one reading of a file.

    Args:
        mapping: the file's columns by meaning. Its only measure has a column of values.
        columns: those with ids.

    Attributes:
        open: the columns that are still counted.
    """

    def __init__(self, mapping: Mapping, columns: Sequence[str]) -> None:
        self._mapping = mapping
        self._filter = RowFilter(mapping.where)
        self._rows, self._events, self._times = EventIds(), EventIds(), EventIds()
        self.open = [Repeats(column) for column in columns]

    def look(self, rows: Rows) -> None:
        """Count the next rows."""
        mapping = self._mapping
        cells = usage_cells(rows, mapping, self._filter)
        if not len(cells[mapping.measures[0].value or ""]):
            return
        is_new_row = are_first(self._rows.next(keys_of(cells, sorted(cells))))
        is_new_time = np.zeros_like(is_new_row)
        if mapping.time is not None:
            is_new_time = are_first(self._times.next(keys_of(cells, (mapping.time, mapping.clock))))
        # A row that repeats the id of an event counts once already.
        is_counted = np.ones_like(is_new_row)
        if mapping.id is not None:
            is_counted = are_first(
                self._events.next(keys_of(cells, (mapping.id, mapping.account, mapping.metric)))
            )
        for found in self.open:
            is_chosen = ~missing_in(cells[found.column]) & (is_counted | (found.column == mapping.id))
            if is_chosen.any():
                found.add(_chosen(cells, is_chosen), mapping, is_new_row[is_chosen])
                found.times += int(np.count_nonzero(is_new_time[is_chosen]))

    def drop(self, found: Repeats) -> None:
        """Stop counting a column."""
        self.open.remove(found)
        found.close()

    def check(self, rows: Rows) -> None:
        """Count the next rows of a stream. Raises UnclearError if rows seem to repeat one event."""
        self.look(rows)
        for found in self.open:
            if found.is_one_event:
                raise repeat_question(found, self._mapping, has_given_ids=self._mapping.id is not None)

    def close(self) -> None:
        """Delete temporary files."""
        for ids in (self._rows, self._events, self._times):
            ids.close()
        for found in self.open:
            found.close()


def repeat_question(found: Repeats, mapping: Mapping, *, has_given_ids: bool) -> UnclearError:
    """Return the question whether repeats count. `has_given_ids`: the caller names another column of ids."""
    name, value = found.column, mapping.measures[0].value
    if found.is_growing:
        return UnclearError(
            f"{value} grows from row to row with the same {name}, such as {found.rising_example!r:.60}, as "
            "the usage of a streamed response does: keep only the last row of each response with a filter "
            "(--where), or say that every row counts",
            "where",
            [(f"{name}=*", "every row counts")],
        )
    message = f"rows with the same {name}, such as {found.example!r:.60}, repeat their {value}"
    if has_given_ids:
        return UnclearError(
            f"{message}: give --id {name} to count it once, or say that every row counts (--where)",
            "where",
            [(f"{name}=*", "every row counts")],
        )
    return UnclearError(
        f"{message}: say whether it counts once (--id), or name another column of values (--value)",
        "id",
        [(name, f"{value} counts once for each {name}"), ("", "every row counts")],
    )


def usage_cells(rows: Rows, mapping: Mapping, row_filter: RowFilter) -> dict[str, pa.Array]:
    """Return by column the cells of the rows that the filter keeps, and that have a value other than 0."""
    value = rows.columns[mapping.measures[0].value or ""]
    has_value = pc.not_equal(value, "0").fill_null(fill_value=False).to_numpy(zero_copy_only=False)
    return _chosen(rows.columns, has_value & row_filter.keeps(rows.columns, len(rows.lines)))


def keys_of(cells: MappingOf[str, pa.Array], columns: Sequence[str | None]) -> list[Words]:
    """Return the words that stand for the cells of some columns. None stands for no column."""
    return [cell_keys(cells[column]) for column in columns if column is not None]


def _chosen(cells: MappingOf[str, pa.Array], is_chosen: Bools) -> dict[str, pa.Array]:
    if is_chosen.all():
        return dict(cells)
    mask = pa.array(is_chosen)
    return {name: column.filter(mask) for name, column in cells.items()}
