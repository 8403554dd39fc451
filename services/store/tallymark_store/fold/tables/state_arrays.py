"""The arrays of a fold's state, in the form in which they are passed to the core."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.library import ArrayGroup, Structure, core

Ints = npt.NDArray[np.int64]


class StateArrays(ArrayGroup):
    """The state that events change, except for the dimensions: the core's `tm_fold`.

    Attributes:
        cells: rows of `layouts.Cell`.
        table: the cells' index; `shards` describes its shards.
        members: rows of `layouts.Member`, the entries of sets.
        member_table: the index of set entries; `member_shards` describes its shards.
        rows: int64[n, 2], the totals at which thresholds fire next.
        alerts: rows of `layouts.Alert`.
        counters: `layouts.Counters`.
        files: a row for each cell file; see `cell_files`.
        floors: rows of `layouts.Floors`; see `cell_floors`.
        seed: the hash seed.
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
