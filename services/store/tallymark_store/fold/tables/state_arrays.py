"""The arrays of a fold's state, in the form in which they are passed to the core."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.library import ArrayGroup, Structure, core

Ints = npt.NDArray[np.int64]


class StateArrays(ArrayGroup):
    """The state that events change, except for the dimensions: the core's `tm_fold`.

    Attributes:
        cells: int64[n, CELL_WORDS].
        table: the cells' index; `shards` describes its shards.
        members: int64[n, MEMBER_WORDS].
        member_table: the members' index; `member_shards` describes its shards.
        rows: int64[n, 2], the totals at which thresholds fire next.
        alerts: int64[n, ALERT_WORDS].
        counters: `layouts.Counters`.
        files: int64[n, FILE_FIELDS], see `units`.
        floors: int64[n, FLOORS_WORDS], see `cell_floors`.
        seed: of the hashes.
    """

    cells: Ints
    table: npt.NDArray[np.uint64]
    shards: Ints
    members: Ints
    member_table: npt.NDArray[np.uint64]
    member_shards: Ints
    rows: Ints
    alerts: Ints
    counters: Ints
    files: Ints
    floors: Ints
    seed: int

    def _as_native(self) -> Structure:
        return core.structures["fold"](
            cells=self.cells,
            cell_capacity=len(self.cells),
            cell_index=(self.table, self.shards),
            members=self.members,
            member_index=(self.member_table, self.member_shards),
            rows=self.rows,
            alerts=self.alerts,
            counters=self.counters,
            files=self.files,
            file_count=len(self.files),
            floors=self.floors,
            floor_count=len(self.floors),
            seed=self.seed,
        )
