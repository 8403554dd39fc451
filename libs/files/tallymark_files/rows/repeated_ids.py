"""Finds the events of a file whose id came before: duplicates, and conflicts."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import Bools
from tallymark_files.rows.event_columns import EventColumns
from tallymark_files.rows.event_ids import EventIds, are_first, cell_keys, text_keys
from tallymark_files.rows.texts import Accounts, Properties


class Repeated(NamedTuple):
    """Which events have an earlier event's id."""

    is_duplicate: Bools  # with the content of an earlier event
    is_conflict: Bools  # with other content


class RepeatedIds:
    """Compares each event with the earlier events of one reading of a file.

    Args:
        compares_times: whether an event with another time has other content.
        finds_conflicts: whether conflicts are looked for. In a load, the store finds them.
    """

    def __init__(self, *, compares_times: bool, finds_conflicts: bool) -> None:
        self._compares_times = compares_times
        self._finds_conflicts = finds_conflicts
        self._ids = EventIds()
        self._whole = EventIds()  # of ids with their content

    def find(
        self, events: EventColumns, ids: pa.Array, accounts: Accounts, properties: Properties
    ) -> Repeated:
        """Compare the next events. The other arguments are by row."""
        cells = pc.utf8_normalize(pc.utf8_trim_whitespace(ids.take(pa.array(events.indexes))), "NFD")
        named: list[Any] = [
            *text_keys([events.metric])[0].tolist(),
            accounts.words(events.indexes),
            cell_keys(cells),
        ]
        said = [
            column if isinstance(column, np.ndarray) else text_keys(column)
            for column in (events.values, events.times if self._compares_times else None)
            if isinstance(column, np.ndarray | list)
        ]
        if events.operations is not None:
            said.append(events.operations.astype(np.uint64))
        says_new = are_first(self._whole.next([*named, *said, properties.words(events.indexes)]))
        if not self._finds_conflicts:
            return Repeated(~says_new, np.zeros_like(says_new))
        return Repeated(~says_new, says_new & ~are_first(self._ids.next(named)))

    def close(self) -> None:
        """Delete temporary files."""
        self._ids.close()
        self._whole.close()
