"""The in-memory arrays of a partition's totals: cells, sets, threshold rows and alert records.

`FoldState` owns the arrays and their indexes. The core updates them in place, but never grows them. Instead
it stops, and `FoldState` adds capacity, or reloads the cell group that an event needs from a file.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import gt
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Alert, Cell, Counters, Floors, Member
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.fold.files import cell_groups
from tallymark_store.fold.files.cell_files import SpilledFile, SpilledFiles
from tallymark_store.fold.tables.cells import CELL_BYTES
from tallymark_store.fold.tables.growing_arrays import Arena, StoredTable, transient_rows
from tallymark_store.fold.tables.hash_index import Index
from tallymark_store.fold.tables.legacy_freed_rows import link_freed_rows
from tallymark_store.fold.tables.state_arrays import StateArrays
from tallymark_store.fold.tables.uniques import MEMBER_BYTES

Ints = npt.NDArray[np.int64]

_CELLS_RESERVED = 1 << 30
_MEMBERS_RESERVED = 1 << 31
_ROWS_RESERVED = 1 << 28
_ALERTS_RESERVED = 1 << 27
_SPARE_ROWS = 1 << 16  # extra rows to reserve whenever capacity runs out
_INDEX_BYTES = 24  # index bytes per cell: one or two entries at a load factor of nearly one half
HELD = "the totals must not change while a thread reads them"
NO_FLOORS: Ints = np.zeros((0, Floors.WORDS), dtype=np.int64)


class SavedTables(NamedTuple):
    """A snapshot's tables, and the counts against which `FoldState` validates them."""

    tables: Sequence[Ints | StoredTable]  # cells, entries of sets, rows of thresholds, alert records
    # The numbers of spilled cells and set entries; None: no row was ever freed.
    spilled: tuple[int, int] | None
    metrics: int
    combinations: int
    floors: Ints = NO_FLOORS
    has_dropped: bool = False


class FoldState:
    """The arrays that events change, except those of the dimensions, and the list of cell files.

    Attributes:
        held: whether a thread is reading the state. Nothing may be changed or spilled meanwhile.
        cells: the cells; see `cells`.
        members: the entries of sets; see `uniques`.
        rows: the totals at which thresholds fire next; see `thresholds`.
        alerts: the alert records in memory.
        counters: `layouts.Counters`.
        spilled: the cell files.
        floors: by slot; see `cell_floors`. The array is replaced, never modified in place.
        has_dropped: whether files may still contain cell groups below the floors.
        arrays: all of the above, for the core. The object is replaced when an array is reallocated.
    """

    def __init__(self, spilled: SpilledFiles, *, seed: int = 0, saved: SavedTables | None = None) -> None:
        """Start empty, or with a snapshot's tables.

        Raises:
            RemoteProtocolError: the snapshot's tables are inconsistent.
        """
        self.held = False
        self.spilled = spilled
        self.floors = NO_FLOORS if saved is None else saved.floors
        self.has_dropped = saved is not None and saved.has_dropped
        self.cells = Arena(np.int64, columns=Cell.WORDS, reserve_rows=_CELLS_RESERVED)
        self.members = Arena(np.int64, columns=Member.WORDS, reserve_rows=_MEMBERS_RESERVED)
        self.rows = Arena(np.int64, columns=2, reserve_rows=_ROWS_RESERVED)
        self.alerts = Arena(np.int64, columns=Alert.WORDS, reserve_rows=_ALERTS_RESERVED)
        self.counters: Ints = np.zeros(Counters.WORDS, dtype=np.int64)
        self._arenas = self.cells, self.members, self.rows, self.alerts
        self._capacity: tuple[int, ...] = (0, 0, 0, 0)  # the reserved rows of the four arenas
        # The seed randomizes the hash tables, so that callers can't choose accounts that collide.
        self._seed = seed
        self.cell_index = Index()
        self.member_index = Index()
        self.arrays = self._build_arrays()
        if saved is not None:
            self._load_saved_tables(saved)

    def _build_arrays(self) -> StateArrays:
        return StateArrays(
            self.cells.array,
            self.cell_index.table,
            self.cell_index.shards,
            self.members.array,
            self.member_index.table,
            self.member_index.shards,
            self.rows.array,
            self.alerts.array,
            self.counters,
            self.spilled.table,
            self.floors,
            self._seed,
        )

    def _load_saved_tables(self, saved: SavedTables) -> None:
        """Load a snapshot's tables, and build their indexes."""
        for number, (arena, table) in enumerate(zip(self._arenas, saved.tables, strict=True)):
            arena.fill(table)
            self.counters[number] = table.shape[0]
        is_sound = True
        if saved.spilled is not None:
            self.counters[[Counters.SPILLED, Counters.SPILLED_MEMBERS]] = saved.spilled
            is_sound = link_freed_rows(
                self.cells.array[: self.cell_rows], self.members.array[: self.member_rows], self.rows.array,
                self.counters,
            )  # fmt: skip
        # Validate all references: a wrong row number would make the core access memory out of bounds.
        slots = self.alerts.array[: int(self.counters[Counters.ALERTS]), Alert.METRIC] & 0xFFFFFFFF
        entries = -1
        if is_sound and slots.max(initial=-1) < saved.metrics:
            entries = core.check_references(self._build_arrays().native, saved.metrics, saved.combinations)
        if entries < 0:
            raise RemoteProtocolError(
                f"malformed snapshot of partition {self.spilled.partition}: a cell or set refers to a "
                "missing row"
            )
        self.cell_index = Index(entries)
        self.member_index = Index(self.member_rows)
        self.arrays = self._build_arrays()
        cell, member = 0, 0
        while cell < self.cell_rows:
            cell = core.reindex_cells(self.arrays.native, cell)
            self.enlarge_indexes()
        while member < self.member_rows:
            member = core.reindex_set_entries(self.arrays.native, member)
            self.enlarge_indexes()

    # ------------------------------------------------------------ capacity

    def make_room(self, events: int, thresholds_each: int) -> None:
        """Reserve all rows that this many events can add, because the core can't grow arrays.

        `thresholds_each` is the largest number of thresholds of a metric that the events name.
        """
        cells, members, rows, alerts = self.counters[: Counters.ALERTS + 1].tolist()
        crossings = thresholds_each * events
        needed = (cells + 2 * events, members + events, rows + crossings, alerts + crossings)
        if self.spilled.files:  # an event may reload the cell groups of its period and its day
            needed = (
                needed[0] + 3 * events,
                needed[1] + 2 * events,
                needed[2] + limits.THRESHOLD_POSITIONS_MAX * events,
                needed[3],
            )
        if any(map(gt, needed, self._capacity, strict=True)):
            # Reserve extra rows, so that most batches skip this branch. Reserving doesn't touch the memory.
            self._capacity = tuple(count + _SPARE_ROWS for count in needed)
            moves = [arena.ensure(count) for arena, count in zip(self._arenas, self._capacity, strict=True)]
            if any(moves):
                self.arrays = self._build_arrays()
            self.cell_index.advise()
            self.member_index.advise()

    def enlarge_indexes(self) -> None:
        """Enlarge the indexes that the core has reported as full."""
        if self.cell_index.make_room() | self.member_index.make_room():
            self.arrays = self._build_arrays()

    # ------------------------------------------------------------ files

    def reload_group(self, combinations: int) -> None:
        """Reload the spilled cell group that the core needs in order to continue.

        `combinations` is the number of interned combinations, for validation.

        Raises:
            DamagedError: the group's file is damaged.
        """
        length, number, record = self.counters[
            [Counters.NEED, Counters.NEED_FILE, Counters.NEED_RECORD]
        ].tolist()
        self.counters[Counters.NEED] = 0
        if length < 0:
            raise self.spilled.damaged(number)
        has_moved = self.cells.ensure(self.cell_rows + length)
        has_moved |= self.rows.ensure(int(self.counters[Counters.ROWS]) + limits.THRESHOLD_POSITIONS_MAX)
        has_moved |= self.members.ensure(self.member_rows + cell_groups.MEMBERS_PER_RECORD * length)
        if has_moved:
            self.arrays = self._build_arrays()
        done = 0
        while True:
            done = core.load_group(self.arrays.native, number, record, length, done, combinations)
            if done < 0:
                raise self.spilled.damaged(number)
            self.enlarge_indexes()
            if done == length:
                return

    def add_file(self, file: SpilledFile) -> None:
        """Add a new cell file whose groups are still in memory. Call `cold_groups.evict` next."""
        assert not self.held, HELD
        self.spilled.add(file)
        self.arrays = self._build_arrays()

    def replace_files(self, old: Sequence[SpilledFile], *new: SpilledFile) -> None:
        """Replace adjacent cell files with their merged files; see `SpilledFiles.replace`."""
        assert not self.held, HELD
        self.spilled.replace(old, new)
        self.arrays = self._build_arrays()

    def raise_floors(self, floors: Ints) -> None:
        """Raise the floors: delete the groups below them in memory, and hide those in files."""
        assert not self.held, HELD
        core.drop_groups(self.arrays.native, floors, len(floors))
        self.cell_index.check()
        self.member_index.check()
        self.floors, self.has_dropped = floors, True
        self.arrays = self._build_arrays()

    def reduce_spilled_counts(self, cells: int, members: int) -> None:
        """Reduce the counts of spilled cells and set entries, after retention removed these from files.

        The counts are statistics. Damaged files can't be counted, which makes them inexact until no file is
        left.
        """
        counts = [Counters.SPILLED, Counters.SPILLED_MEMBERS]
        left = np.maximum(self.counters[counts] - (cells, members), 0)
        self.counters[counts] = left if self.spilled.files else 0

    # ------------------------------------------------------------ snapshots

    def copy_used_rows(self) -> tuple[Ints, Ints, Ints]:
        """Return copies of the cells, the entries of sets and the rows of thresholds, without freed rows."""
        cells = transient_rows(np.int64, self.cell_count - self.spilled_cell_count, columns=Cell.WORDS)
        members = transient_rows(np.int64, self._set_entries_in_memory, columns=Member.WORDS)
        rows = np.empty((int(self.counters[Counters.ROWS]), 2), dtype=np.int64)
        new_rows = np.empty(self.cell_rows, dtype=np.uint32)
        return cells, members, rows[: core.copy_used_rows(self.arrays.native, cells, members, rows, new_rows)]

    def without_freed_rows(self, metrics: int, combinations: int) -> FoldState:
        """Return a copy of the cells, sets and thresholds in new memory, for `take_rows_of`."""
        tables = *self.copy_used_rows(), self.alerts.array[:0]
        saved = SavedTables(tables, None, metrics, combinations)
        return FoldState(SpilledFiles(self.spilled.partition), seed=self._seed, saved=saved)

    def take_rows_of(self, copy: FoldState) -> None:
        """Give the memory of freed rows back to the system. Nothing may have changed since the copy."""
        assert not self.held, HELD
        self.cells, self.members, self.rows = copy.cells, copy.members, copy.rows
        self.cell_index, self.member_index = copy.cell_index, copy.member_index
        self._arenas, self._capacity = (self.cells, self.members, self.rows, self.alerts), (0, 0, 0, 0)
        self.counters[: Counters.ALERTS] = copy.counters[: Counters.ALERTS]
        self.counters[Counters.FREE_CELLS : Counters.SPILLED] = 0
        self.counters[[Counters.FREE_MEMBERS, Counters.FREE_MEMBER]] = 0
        self.arrays = self._build_arrays()

    # ------------------------------------------------------------ sizes

    @property
    def cell_count(self) -> int:
        """The number of period and day cells, in memory and in files."""
        return int(
            self.counters[Counters.CELLS]
            - self.counters[Counters.FREE_CELLS]
            + self.counters[Counters.SPILLED]
        )

    @property
    def cell_rows(self) -> int:
        """The number of rows for cells, freed ones included."""
        return int(self.counters[Counters.CELLS])

    @property
    def spilled_cell_count(self) -> int:
        """The number of cells that are only in files."""
        return int(self.counters[Counters.SPILLED])

    @property
    def member_count(self) -> int:
        """The number of entries of all COUNT_UNIQUE sets, removed values included, in memory and in files."""
        return int(
            self.counters[Counters.MEMBERS]
            - self.counters[Counters.FREE_MEMBERS]
            + self.counters[Counters.SPILLED_MEMBERS]
        )

    @property
    def member_rows(self) -> int:
        """The number of rows for set entries, freed ones included."""
        return int(self.counters[Counters.MEMBERS])

    def cell_bytes(self) -> int:
        """Return the bytes of memory used by cells, including their index entries."""
        return (self.cell_count - self.spilled_cell_count) * (CELL_BYTES + _INDEX_BYTES)

    def freed_bytes(self) -> int:
        """Return the bytes of the rows that spilling has freed, which only new cells and set entries use."""
        cells, members = self.counters[[Counters.FREE_CELLS, Counters.FREE_MEMBERS]].tolist()
        return int(cells * (CELL_BYTES + _INDEX_BYTES) + members * (MEMBER_BYTES + _INDEX_BYTES))

    def set_bytes(self) -> int:
        """Return the bytes of memory used by set entries, including their index entries."""
        return self._set_entries_in_memory * (MEMBER_BYTES + _INDEX_BYTES)

    @property
    def _set_entries_in_memory(self) -> int:
        return self.member_count - int(self.counters[Counters.SPILLED_MEMBERS])

    def memory_bytes(self) -> int:
        """Return the bytes of memory that the state uses, with its files' indexes and filters."""
        return (
            (self.cell_count - self.spilled_cell_count) * CELL_BYTES
            + self._set_entries_in_memory * MEMBER_BYTES
            + int(self.counters[Counters.ROWS]) * self.rows.row_bytes
            + int(self.counters[Counters.ALERTS]) * self.alerts.row_bytes
            + self.spilled.memory_bytes
            + self.cell_index.memory_bytes
            + self.member_index.memory_bytes
        )
