"""Interns dimension values and their combinations as numbers.

Each dimension of an event has a **code**: MISSING, OTHER (an undeclared value), or VALUES + the number of an
interned value. An event's **combination** is the tuple of codes for all dimensions of its metric.
Combinations are interned too, and number 0 stands for metrics without dimensions. Numbers are assigned in log
order, so they are the same on every replica, and are never freed.

A value that a later schema version declares counts as declared from that version's offset on. Earlier events
stay in `other`.

Property sets are resolved once per payload, metric and set: a small direct-mapped cache in front of the
tables maps (metric, set) to a combination. A combination gets a number only when a day cell needs it, so the
excess 10,001st combination of a day uses no memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Dimension, DimensionCounters, DimensionValue
from tallymark_core.library import ArrayGroup, Structure, core
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import GroupValue
from tallymark_runtime.system.memory import by_memory
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.fold.tables.hash_index import STEP_MAX, Index

Ints = npt.NDArray[np.int64]

MISSING = 0
OTHER = 1
VALUES = 2
_MISSING_VALUE, _OTHER_VALUE = GroupValue(kind=1), GroupValue(kind=2)

WIDTH = limits.DIMENSIONS_MAX
assert WIDTH <= STEP_MAX  # one event may add a value for each dimension

# Columns of a combination: its slot, then one code per dimension (MISSING beyond the last).
C_SLOT = 0
C_CODES = 1
COMBO_FIELDS = 1 + WIDTH
_CACHED_VALUES_MAX = by_memory(2_000, limits.QUERY_ROWS_MAX)


class DimensionArrays(ArrayGroup):
    """The arrays passed to the core as `tm_dimensions`. `seed` is the hash seed."""

    dimensions: Ints
    combos: npt.NDArray[np.int32]
    combo_table: npt.NDArray[np.uint64]
    combo_shards: Ints
    values: Ints
    value_table: npt.NDArray[np.uint64]
    value_shards: Ints
    pool: npt.NDArray[np.uint8]
    counters: Ints
    seed: int

    def _as_native(self) -> Structure:
        return core.structures["dimensions"](
            dimensions=self.dimensions,
            combinations=self.combos,
            combination_index=(self.combo_table, self.combo_shards),
            values=self.values,
            value_index=(self.value_table, self.value_shards),
            pool=self.pool,
            counters=self.counters,
            seed=self.seed,
        )


class Dimensions:
    """The interned values and combinations of one partition; see the module's docstring.

    `seed` affects only the layout of the hash tables.
    """

    def __init__(self, *, seed: int = 0) -> None:
        self._seed = seed
        self._combos = Arena(np.int32, columns=COMBO_FIELDS, reserve_rows=1 << 29, initial_rows=1_024)
        self._values = Arena(np.int64, columns=DimensionValue.WORDS, reserve_rows=1 << 28, initial_rows=1_024)
        self._pool = Arena(np.uint8, reserve_rows=1 << 36, initial_rows=64 * 1_024)
        self._combo_index = Index()
        self._value_index = Index()
        self._dimensions: Ints = np.zeros((0, Dimension.WORDS), dtype=np.int64)
        self.counters: Ints = np.zeros(DimensionCounters.WORDS, dtype=np.int64)
        self.counters[DimensionCounters.COMBINATIONS] = 1  # number 0 stands for metrics without dimensions
        self._values_of: dict[int, GroupValue] = {}
        self.arrays = self._build_arrays()

    def _build_arrays(self) -> DimensionArrays:
        return DimensionArrays(
            self._dimensions,
            self._combos.array,
            self._combo_index.table,
            self._combo_index.shards,
            self._values.array,
            self._value_index.table,
            self._value_index.shards,
            self._pool.array,
            self.counters,
            self._seed,
        )

    @property
    def combo_count(self) -> int:
        """The number of interned combinations, including combination 0."""
        return int(self.counters[DimensionCounters.COMBINATIONS])

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory used by the values, the combinations and their indexes."""
        return (
            self._combos.row_bytes * int(self.counters[DimensionCounters.COMBINATIONS])
            + self._values.row_bytes * int(self.counters[DimensionCounters.VALUES])
            + int(self.counters[DimensionCounters.POOL_BYTES])
            + self._combo_index.memory_bytes
            + self._value_index.memory_bytes
        )

    @property
    def is_consistent(self) -> bool:
        """Whether every combination refers only to dimension values that exist."""
        codes = self._combos.array[: self.combo_count, C_CODES:]
        return bool(
            codes.max(initial=0) < VALUES + int(self.counters[DimensionCounters.VALUES])
            and codes.min(initial=0) >= 0
        )

    def ensure(self, combos: int, values: int, pool_bytes: int) -> None:
        """Reserve capacity for this many more combinations, values and bytes of text."""
        counters = self.counters.tolist()
        has_moved = self._combos.ensure(counters[DimensionCounters.COMBINATIONS] + combos)
        has_moved |= self._values.ensure(counters[DimensionCounters.VALUES] + values)
        has_moved |= self._pool.ensure(counters[DimensionCounters.POOL_BYTES] + pool_bytes + 8)
        if has_moved:
            self.arrays = self._build_arrays()
        self.make_room()

    def make_room(self) -> None:
        """Enlarge the indexes that the core has reported as full."""
        if self._combo_index.make_room() | self._value_index.make_room():
            self.arrays = self._build_arrays()

    def put(self, schemas: SchemaTable, slot: int) -> None:
        """Intern the keys and declared values of a new or updated metric."""
        filters = schemas.record(slot).schema.filters
        declared = schemas.declared(slot)
        if len(self._dimensions) < (slot + 1) * WIDTH:
            grown = np.zeros(((slot + 1) * WIDTH, Dimension.WORDS), dtype=np.int64)
            grown[: len(self._dimensions)] = self._dimensions
            self._dimensions = grown
            self.arrays = self._build_arrays()
            self.ensure(0, 0, sum(len(f.key.encode()) for f in filters))
            for d, dimension in enumerate(filters):
                key = np.frombuffer(dimension.key.encode(), dtype=np.uint8)
                start = int(self.counters[DimensionCounters.POOL_BYTES])
                self._pool.array[start : start + len(key)] = key
                self.counters[DimensionCounters.POOL_BYTES] = start + len(key)
                self._dimensions[slot * WIDTH + d] = (start, start + len(key), int(not dimension.values))
        for d, values in enumerate(declared):
            for value, since in values.items():
                data = np.frombuffer(value.encode() or b"\x00", dtype=np.uint8)
                length = len(value.encode())
                self.ensure(0, 1, length)
                core.intern_value(self.arrays.native, data, length, slot * WIDTH + d, since)
        self.ensure(0, 0, 0)

    # ------------------------------------------------------------ reading

    def dimension(self, schemas: SchemaTable, slot: int, key: str) -> int:
        """Return the position of a key among a metric's dimensions.

        Raises:
            InvalidRequestError: the metric doesn't declare it.
        """
        schema = schemas.record(slot).schema
        for d, dimension in enumerate(schema.filters):
            if dimension.key == key:
                return d
        declared = ", ".join(repr(f.key) for f in schema.filters) or "none"
        raise InvalidRequestError(
            f"metric {schema.code!r} has no dimension {key!r}; its dimensions are: {declared}"
        )

    def selection(self, schemas: SchemaTable, slot: int, filters: list[tuple[str, list[str]]]) -> Ints:
        """Translate filters into rows of dimension and accepted code. A combination must pass all filters.

        Raises:
            InvalidRequestError: a key is undeclared or repeated, or a value is undeclared (events with such a
                value are counted in `other`).
        """
        rows: list[tuple[int, int]] = []
        seen: set[int] = set()
        for key, values in filters:
            d = self.dimension(schemas, slot, key)
            if d in seen:
                raise InvalidRequestError(f"dimension {key!r} is filtered twice")
            seen.add(d)
            declared = schemas.declared(slot)[d]
            rows.append((d, -1))  # a filter without values passes no combination
            for value in values:
                if declared and value not in declared:
                    raise InvalidRequestError(
                        f"dimension {key!r} doesn't declare the value {value!r:.200}: such events are in "
                        "the OTHER row of a breakdown, which can't be filtered"
                    )
                number = self.number_of(value.encode("utf-8", "surrogatepass"), slot * WIDTH + d)
                if number >= 0:
                    rows.append((d, VALUES + number))
        rows.sort()
        return np.array(rows, dtype=np.int64).reshape(len(rows), 2)

    def mask(self, selection: Ints) -> npt.NDArray[np.bool_]:
        """Return a mask of the combinations that pass a `selection`.

        The mask is valid only for combinations of the selection's metric.
        """
        mask = np.zeros(self.combo_count, dtype=np.bool_)
        core.mask_combinations(self.arrays.combos, selection, len(selection), mask, len(mask))
        return mask

    def number_of(self, encoded: bytes, owner: int) -> int:
        """Return a value's number, or -1. `owner` is `slot * WIDTH` plus the dimension's index."""
        data = np.frombuffer(encoded or b"\x00", dtype=np.uint8)
        return core.find_value(self.arrays.native, data, len(encoded), owner)

    def group_value(self, code: int) -> GroupValue:
        """Return the dimension value that a code stands for."""
        if code < VALUES:
            return _OTHER_VALUE if code == OTHER else _MISSING_VALUE
        found = self._values_of.get(code)
        if found is None:
            _, start, end, _ = self._values.array[code - VALUES].tolist()
            found = GroupValue(0, self._pool.array[start:end].tobytes().decode())
            if len(self._values_of) >= _CACHED_VALUES_MAX:
                self._values_of.clear()
            self._values_of[code] = found
        return found

    def group(self, combo: int, dimensions: list[int]) -> list[GroupValue]:
        """Return the values of a combination in the given dimensions."""
        codes = self._combos.array[combo].tolist()
        return [self.group_value(codes[C_CODES + d]) for d in dimensions]

    def groups(self, combos: Ints, dimensions: list[int]) -> Iterator[list[GroupValue]]:
        """Yield each combination's values in the given dimensions."""
        if not dimensions:
            return ([] for _ in combos)
        codes = self._combos.array.take(combos, axis=0).T.tolist()
        columns = [codes[C_CODES + dimension] for dimension in dimensions]
        values = {code: self.group_value(code) for code in set().union(*columns)}
        return map(list, zip(*[map(values.__getitem__, column) for column in columns], strict=True))

    # ------------------------------------------------------------ snapshots

    def snapshot(self) -> dict[str, npt.NDArray[Any]]:
        """Copy all data that `restore` needs besides the schemas."""
        combos, values, pool = self.counters.tolist()
        return {
            "dimension_keys": self._dimensions.copy(),
            "combos": self._combos.array[:combos].copy(),
            "dimension_values": self._values.array[:values].copy(),
            "dimension_pool": self._pool.array[:pool].copy(),
        }

    @classmethod
    def restore(cls, parts: dict[str, npt.NDArray[Any]], *, seed: int = 0) -> Dimensions:
        """Restore the dimensions from a snapshot.

        Raises ValueError if a key or a value lies outside the string data.
        """
        self = cls(seed=seed)
        combos, values, pool = parts["combos"], parts["dimension_values"], parts["dimension_pool"]
        for rows, fields in ((values, DimensionValue.WORDS), (parts["dimension_keys"], Dimension.WORDS)):
            table = np.asarray(rows, np.int64).reshape(-1, fields)
            first = DimensionValue.START if fields == DimensionValue.WORDS else Dimension.KEY_START
            starts, ends = table[:, first], table[:, first + 1]
            if ((starts < 0) | (starts > ends) | (ends > len(pool))).any():
                raise ValueError("a dimension's key or value lies outside the string data")
        self.ensure(len(combos), len(values), len(pool))
        self._dimensions = np.array(parts["dimension_keys"], dtype=np.int64).reshape(-1, Dimension.WORDS)
        self._combos.array[: len(combos)] = combos
        self._values.array[: len(values)] = values
        self._pool.array[: len(pool)] = pool
        self.counters[:] = (len(combos), len(values), len(pool))
        self._combo_index = Index(len(combos))
        self._value_index = Index(len(values))
        self.arrays = self._build_arrays()
        self._rebuild_indexes()
        return self

    def _rebuild_indexes(self) -> None:
        """Rebuild the empty indexes, growing them whenever a shard fills up."""
        combo, value = 1, 0  # combination 0 has no entry
        while combo < self.combo_count:
            combo = core.reindex_combinations(self.arrays.native, combo)
            self.make_room()
        while value < int(self.counters[DimensionCounters.VALUES]):
            value = core.reindex_values(self.arrays.native, value)
            self.make_room()
