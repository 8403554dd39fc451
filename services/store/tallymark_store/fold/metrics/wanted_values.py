"""Reads the dimension file ahead of the fold, to load its pages in a thread and to find damage in time."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import WantedSet
from tallymark_core.library import core
from tallymark_protocol.chunks.payload import C_EVENTS
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.metrics.schemas import SchemaTable

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]

_READ_ALL, _READ_LOADED, _READ_FILE = range(3)  # the core's READ_… constants
# The event loop asks the system about the pages of at most this many sets, which takes some µs for each.
_PROBED_SETS_MAX: Final = 64


def property_sets(
    schemas: SchemaTable,
    payload: tuple[Bytes, Ints],
    verdicts: Bytes | None,
    slots: Ints,
    *,
    skips_repeats: bool = True,
) -> Ints:
    """Return the property sets that the fold will look up for a payload, as rows of `layouts.WantedSet`."""
    rows = np.empty((payload[1].item(C_EVENTS), WantedSet.WORDS), np.int64)
    count = core.list_property_sets(*payload, verdicts, slots, schemas.arrays.native, skips_repeats, rows)
    return rows[:count]


class WantedValues:
    """The parts of the dimension file that some property sets in `data` lead to. It is a `Loadable`."""

    def __init__(self, dimensions: Dimensions, data: Bytes, sets: Ints) -> None:
        self._file, self._arrays = dimensions.file, dimensions.arrays
        self._data, self._sets = data, sets

    @classmethod
    def of_run(
        cls, dimensions: Dimensions, schemas: SchemaTable, run: tuple[Bytes, Ints, Ints], slots: Ints
    ) -> WantedValues:
        """Return what a run needs, given the arguments of `Fold.fold_batches`."""
        data, columns, batches = run
        rows = np.empty((int(columns[:, C_EVENTS].sum()), WantedSet.WORDS), np.int64)
        count = core.list_run_property_sets(
            data, batches, len(batches), columns, slots, schemas.arrays.native, rows
        )
        return cls(dimensions, data, rows[:count])

    def __len__(self) -> int:
        return len(self._sets)

    def _count_failures(self, reading: int, is_unreadable: npt.NDArray[np.bool_] | None = None) -> int:
        sets = self._sets
        return core.read_property_sets(
            self._arrays.native, reading, self._data, sets, len(sets), is_unreadable
        )

    def are_loaded(self) -> bool:
        """Return whether the event loop can look up the sets without waiting for the disk."""
        if not len(self._sets) or self._file is None or not self._file.is_mapped:
            return True
        if len(self._sets) <= _PROBED_SETS_MAX and not self._count_failures(_READ_LOADED):
            return True
        self._detach()
        return False

    def _detach(self) -> None:
        """Copy the sets out of `data`, which its owner may use again while a thread loads the pages."""
        bounds = self._sets[:, WantedSet.START : WantedSet.END + 1]
        start = int(bounds.min())
        self._data = self._data[start : int(bounds.max())].copy()
        self._sets = self._sets.copy()
        self._sets[:, WantedSet.START : WantedSet.END + 1] -= start

    def load(self) -> None:
        """Load the pages into the page cache. Call it in a thread."""
        self._count_failures(_READ_FILE)

    def are_readable(self) -> bool:
        """Return whether no set needs a damaged part of the file."""
        return not self._count_failures(_READ_ALL)

    def unreadable_events(self, event_count: int) -> npt.NDArray[np.bool_]:
        """Return a mask of the events whose sets need a damaged part. Each event must have its own row."""
        events = np.zeros(event_count, np.bool_)
        self._count_failures(_READ_ALL, events)
        return events
