"""The columnar batches that carry events from a file to the cluster."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import Ints
from tallymark_files.formats.tables import BadRow, Rows
from tallymark_files.rows.texts import tidy_text
from tallymark_protocol.model import PropertySets

SAMPLED: Final = 2_000  # events of a batch by which an earlier load of the file is noticed
_ID_NUMBER = re.compile(r"-?[1-9][0-9]{0,17}|0")


class RowValues(NamedTuple):
    """What some rows count for a metric."""

    metric: str
    indexes: Ints  # of the rows
    values: Any  # as in `EventColumns`, by row
    words: Any  # what stands for them in an event's id
    times: Any  # by row of the file


class EventColumns(NamedTuple):
    """Events of one metric, from rows that follow each other."""

    metric: str
    accounts: Any  # an array of numbers, or a list with names
    values: Any  # an array, a list of texts, or 1 for all
    times: Any  # an array, or one time for all; None: the time when they are stored
    ids: Any  # rows of bytes, or a list; None: not asked for
    made_ids: Any  # rows of bytes, made from what the events say; None: not asked for
    words: Any  # all that the events say, as `identity.joined` returns it; None: not asked for
    given_ids: tuple[pa.Array, ...]  # further columns of ids, by which another load may have known the events
    properties: PropertySets | None
    operations: Any
    indexes: Ints  # of their rows

    def chosen(self, chosen: Any) -> EventColumns:
        """Return some of the events, given by their indexes among these or by a slice."""
        return EventColumns(*(_chosen(column, chosen) for column in self))

    def account_at(self, index: int) -> int | str:
        """Return the account of one event."""
        account = self.accounts[index]
        return account if isinstance(account, str) else int(account)

    def value_at(self, index: int) -> int | str:
        """Return the value of one event."""
        value = self.values if isinstance(self.values, int) else self.values[index]
        return value if isinstance(value, str) else int(value)

    def time_at(self, index: int) -> int | None:
        """Return the time of one event."""
        return int(self.times[index]) if isinstance(self.times, np.ndarray) else self.times

    def arguments(self) -> dict[str, Any]:
        """Return what `ingest_columns` and `check_columns` take beside the metric."""
        return {
            "account_ids": self.accounts,
            "values": self.values,
            "timestamps_ns": self.times,
            "ids": self.ids,
            "properties": self.properties,
            "operations": self.operations,
        }


def _chosen(column: Any, chosen: Any) -> Any:
    if isinstance(column, tuple) and not isinstance(column, PropertySets):
        return tuple(_chosen(one, chosen) for one in column)
    if isinstance(column, PropertySets):
        return PropertySets(column.numbers[chosen], column.sets)
    if isinstance(column, pa.Array):
        return column[chosen] if isinstance(chosen, slice) else column.take(pa.array(chosen))
    if isinstance(column, list):
        return column[chosen] if isinstance(chosen, slice) else [column[n] for n in chosen.tolist()]
    return column[chosen] if isinstance(column, np.ndarray) else column


class Batch(NamedTuple):
    """What becomes of rows that follow each other."""

    rows: int
    events: list[EventColumns]
    rejected: list[BadRow]
    left_out: Counter[str]
    source: Rows
    equal: int  # events that say the same as an earlier one of the file, and have no ids of their own
    repeated: int = 0  # events whose id came before in the file, and which a preview leaves out
    account_cells: Any = None  # the rows' accounts, as the file has them
    untidy_accounts: tuple[str, ...] = ()  # the different texts among them that `tidy_text` changes


def sample_of(count: int) -> Ints:
    """Return the indexes of a few events among some, the first and the last one among them."""
    return np.unique(np.linspace(0, count - 1, min(count, SAMPLED)).astype(np.int64))


def given_ids(cells: pa.Array) -> list[str | int]:
    """Return ids as the SDK takes them.

    An id that is a number equals the same id that a program gives as an integer.
    """
    if pc.all(pc.string_is_ascii(cells)).as_py():
        texts: list[str | int] = pc.utf8_trim_whitespace(cells.fill_null("")).to_pylist()
    else:
        texts = [tidy_text(text or "") for text in cells.to_pylist()]
    if not pc.any(pc.match_substring_regex(cells, r"^\s*-?[0-9]+\s*$")).as_py():
        return texts
    return [int(text) if _ID_NUMBER.fullmatch(str(text)) else text for text in texts]
