"""Splits a partition's totals: cells, sets, thresholds, and the dimension values that they use.

The old partition's cell files are split once, while the old cluster is still serving. The cutover
splits only the cells in memory, which supersede older cells in the files, as in any store. A successor
begins with its dimension values in memory.

An undeclared ("free") dimension value that only erased accounts of a successor use loses its text in
that successor, because a later erasure of the value's last account reaches only that account's partition.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Dimension, DimensionValue, Member
from tallymark_core.library import core
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.legacy_record_bins import RecordBins
from tallymark_store.checkpoints.spilled_files import write_cells
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold
from tallymark_store.fold.erased_accounts import NOBODY
from tallymark_store.fold.erased_values import combos_of_unerased_accounts, without_erased_values
from tallymark_store.fold.files import cell_groups
from tallymark_store.fold.files.cell_files import merged_records
from tallymark_store.fold.files.cell_months import KEY_COUNT, keys_of_records
from tallymark_store.fold.legacy_erased_values import REPLACED
from tallymark_store.fold.metrics.dimension_snapshots import snapshot_without_file
from tallymark_store.fold.metrics.dimensions import C_CODES, VALUES, Dimensions
from tallymark_store.fold.tables.cells import FREE, NO_COMBO, PERIOD
from tallymark_store.fold.tables.legacy_freed_rows import close_threshold_gaps
from tallymark_store.partition.prepared import Ints
from tallymark_store.split.successors import Successors

_LOW: Final = 0xFFFFFFFF
_RECORDS: Final = "records"  # the name of a temporary file
_NO_COMBOS: Final = np.zeros(0, np.int64)


class _CellFiles(NamedTuple):
    """A successor's cell files."""

    names: list[str]  # one for each month
    # The old numbers of the combinations in these files, ascending. The new number is the index + 1.
    combos: Ints
    combos_of_unerased_accounts: Ints  # the `combos` that are used by accounts that aren't erased
    cells: int
    members: int


class SuccessorTotals(NamedTuple):
    """A successor's totals."""

    tables: dict[str, npt.NDArray[Any]]  # parts of the fold's snapshot
    cell_files: list[str]
    spilled: tuple[int, int]  # the numbers of cells and of set entries that are only in files


class TotalsSplit:
    """Splits one partition's totals. `disks` has the folder of each successor's checkpoint."""

    def __init__(self, successors: Successors, disks: Sequence[Disk]) -> None:
        self._successors = successors
        self._disks = disks
        self._cell_files = [_CellFiles([], _NO_COMBOS, _NO_COMBOS, 0, 0) for _ in disks]
        self._erased = NOBODY  # the erased accounts at the time when the files were split

    # ------------------------------------------------------------ files

    def split_files(self, fold: Fold, scratch: Disk) -> None:
        """Split the fold's cell files into one file per successor and month.

        The fold must not spill further files afterwards.

        Raises:
            DamagedError, DiskError: a file can't be read or written.
        """
        self._erased = fold.erased
        if not fold.state.spilled.files:
            return
        spilled = fold.state.spilled
        with contextlib.closing(scratch.create(_RECORDS)) as file:
            bins = RecordBins(file)
            for files in [spilled.files] if spilled.unsorted else spilled.by_month().values():
                for records in merged_records(files):
                    row_successors = self._successors.of(records[:, Cell.ACCOUNT]).astype(np.int64)
                    bins.add(row_successors * KEY_COUNT + keys_of_records(records), records)
            for successor, numbers in itertools.groupby(bins.numbers, lambda number: number // KEY_COUNT):
                self._cell_files[successor] = self._write_cell_files(successor, bins, list(numbers))
        scratch.remove(_RECORDS)

    def resplit_after_erasures(self, fold: Fold, scratch: Disk) -> None:
        """Split the cell files again if they have dimension values and more accounts have been erased.

        Raises as `split_files`.
        """
        if fold.erased is not self._erased and any(len(cell_files.combos) for cell_files in self._cell_files):
            self.split_files(fold, scratch)

    def _write_cell_files(self, successor: int, bins: RecordBins, months: list[int]) -> _CellFiles:
        combos, of_others, cells, members = _NO_COMBOS, _NO_COMBOS, 0, 0
        for records in itertools.chain.from_iterable(map(bins.pieces, months)):
            kinds = cell_groups.combos_of(records)
            combos = sorted_distinct(combos, kinds[cell_groups.has_combo(kinds)])
            of_others = sorted_distinct(of_others, combos_of_unerased_accounts(records, self._erased))
            more_cells, more_members = cell_groups.count_cells_and_set_entries(records)
            cells, members = cells + more_cells, members + more_members
        names = [checkpoint.cells_name(0, month % KEY_COUNT) for month in months]
        for name, month in zip(names, months, strict=True):
            renumbered = (_renumber_combos(records.copy(), combos) for records in bins.pieces(month))
            count = bins.count(month)
            number = self._successors.numbers[successor]
            write_cells(self._disks[successor], name, number, renumbered, count, count, is_salted=True)
        return _CellFiles(names, combos, of_others, cells, members)

    # ------------------------------------------------------------ memory

    def split_memory(self, fold: Fold, snapshot: Mapping[str, Any]) -> Iterator[SuccessorTotals]:
        """Yield each successor's totals, given the fold's snapshot. Raises DamagedError."""
        cells, members = snapshot["cells"], snapshot["members"]
        row_successors = self._successors.of(cells[:, Cell.ACCOUNT])
        hidden, all_dimensions = (
            _count_superseded_in_files(fold),
            snapshot_without_file(fold.dimensions.arrays),
        )
        new_rows = np.zeros(len(cells), np.int64)  # each cell's row in its successor's table
        of_cells = self._successors.rows(row_successors)
        of_members = self._successors.rows(row_successors[members[:, Member.OWNER] & _LOW])
        for number, cell_files, rows, entries in zip(
            self._successors.numbers, self._cell_files, of_cells, of_members, strict=True
        ):
            new_rows[rows] = np.arange(len(rows))
            own, own_members = cells[rows], members[entries]
            owner_words = own_members[:, Member.OWNER]
            own_members[:, Member.OWNER] = owner_words & ~_LOW | new_rows[owner_words & _LOW]
            _relink_day_cells(own, new_rows)
            threshold_rows = snapshot["threshold_rows"][close_threshold_gaps(own)]
            kinds = cell_groups.combos_of(own)
            combos = np.concatenate(
                (cell_files.combos, np.setdiff1d(kinds[cell_groups.has_combo(kinds)], cell_files.combos))
            )
            dimensions = _reduce_dimensions(all_dimensions, combos, is_first=number == fold.partition)
            if fold.erased.end:
                kept = sorted_distinct(
                    cell_files.combos_of_unerased_accounts, combos_of_unerased_accounts(own, fold.erased)
                )
                dimensions = _erase_unused_values(np.isin(combos, kept), dimensions, number, fold)
            tables = {
                "cells": _renumber_combos(own, combos),
                "members": own_members,
                "threshold_rows": threshold_rows,
            }
            hidden_cells, hidden_members = hidden[rows].sum(axis=0).tolist()
            spilled = cell_files.cells - hidden_cells, cell_files.members - hidden_members
            yield SuccessorTotals(tables | dimensions, cell_files.names, spilled)


def _count_superseded_in_files(fold: Fold) -> Ints:
    """Count the spilled cells and set entries that have a newer copy in memory. Raises DamagedError.

    The result has a pair of counts for each cell of the snapshot. A cell group's counts are at its first
    cell.
    """
    counts = np.zeros((fold.state.cell_rows, 2), np.int64)
    if fold.state.spilled.files and not core.count_shadowed_groups(
        fold.state.arrays.native, len(counts), counts
    ):
        raise fold.state.spilled.damaged()
    used: Ints = counts[fold.state.cells.array[: len(counts), Cell.KEY] != FREE]
    return used


def _renumber_combos(cells: Ints, combos: Ints) -> Ints:
    """Renumber the cells' combinations in place. `combos` lists the old numbers in their new order."""
    old = cell_groups.combos_of(cells)
    rows = np.flatnonzero(cell_groups.has_combo(old))
    order = np.argsort(combos)
    new = 1 + order[np.searchsorted(combos, old[rows], sorter=order)]
    cells[rows, Cell.KEY] = cells[rows, Cell.KEY] & _LOW | new << 32
    return cells


def _relink_day_cells(cells: Ints, new_rows: Ints) -> None:
    """Update the links between day cells to their new row numbers, in place."""
    links = cells[:, Cell.LINKS]
    linked = np.flatnonzero((cell_groups.combos_of(cells) != PERIOD) & (links & _LOW != 0))
    links[linked] = links[linked] & ~_LOW | new_rows[(links[linked] & _LOW) - 1] + 1


def _reduce_dimensions(
    snapshot: Mapping[str, Any], used: Ints, *, is_first: bool
) -> dict[str, npt.NDArray[Any]]:
    """Return a snapshot's dimension tables without the combinations and free values that aren't `used`."""
    keys, values = snapshot["dimension_keys"].copy(), snapshot["dimension_values"]
    combos = snapshot["combos"][np.concatenate(([NO_COMBO], used))]
    is_kept = np.concatenate(
        (np.ones(VALUES, np.bool_), keys[values[:, DimensionValue.OWNER], Dimension.ANY] == 0)
    )
    is_kept[combos[:, C_CODES:]] = True
    if is_first:
        # The placeholder of an erased value contains the partition's number. The first successor keeps
        # that number, so it must keep all such values, or it would issue the same text again.
        is_kept[VALUES:] |= values[:, DimensionValue.SINCE] == REPLACED
    combos[:, C_CODES:] = (is_kept.cumsum() - 1)[combos[:, C_CODES:]]
    values = values[is_kept[VALUES:]]
    starts = np.concatenate((keys[:, Dimension.KEY_START], values[:, DimensionValue.START]))
    lengths = np.concatenate((keys[:, Dimension.KEY_END], values[:, DimensionValue.END])) - starts
    pool, ends = gathered_texts(snapshot["dimension_pool"], starts, lengths)
    keys[:, Dimension.KEY_END], values[:, DimensionValue.END] = np.split(ends, [len(keys)])
    keys[:, Dimension.KEY_START], values[:, DimensionValue.START] = np.split(ends - lengths, [len(keys)])
    return {
        **snapshot,
        "dimension_keys": keys,
        "combos": combos,
        "dimension_values": values,
        "dimension_pool": pool,
    }


def _erase_unused_values(
    is_kept: npt.NDArray[np.bool_], dimensions: dict[str, npt.NDArray[Any]], partition: int, fold: Fold
) -> dict[str, npt.NDArray[Any]]:
    """Return a successor's dimension tables, without the texts of free values that only erased accounts use.

    `is_kept` is a mask of the combinations from number 1 on that other accounts use.
    """
    if is_kept.all():
        return dimensions
    restored, is_kept = Dimensions.restore(dimensions), np.concatenate(([False], is_kept))
    return without_erased_values(restored, is_kept, partition, fold.applied, fold.rules.version).snapshot()


def gathered_texts(
    pool: npt.NDArray[np.uint8], starts: Ints, lengths: Ints
) -> tuple[npt.NDArray[np.uint8], Ints]:
    """Concatenate the given slices of a text pool. Return the new pool, and the end of each text in it."""
    ends = lengths.cumsum()
    return pool[np.repeat(starts - (ends - lengths), lengths) + np.arange(lengths.sum())], ends
