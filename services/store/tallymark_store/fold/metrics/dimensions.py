"""Interns dimension values and their combinations as numbers.

Each dimension of an event has a **code**: MISSING, OTHER (an undeclared value), or VALUES + the number of an
interned value. An event's **combination** is the tuple of codes for all dimensions of its metric.
Combinations are interned too, and number 0 stands for metrics without dimensions. Numbers are assigned in log
order, so they are the same on every replica, and are never freed.

Memory has only the newest numbers. A checkpoint moves the others to the partition's **dimension file** once
they take much memory (ADR 77), so never index the arrays by a number: see `dimension_tables`.

An erased value keeps its number, and has a **placeholder** in place of its text, such as
`tallymark.erased.3-17`: the partition, and a serial number. No event finds it again.

A value that a later schema version declares counts as declared from that version's offset on. Earlier events
stay in `other`.

Property sets are resolved once per payload, metric and set: a small direct-mapped cache in front of the
tables maps (metric, set) to a combination. A combination gets a number only when a day cell needs it, so the
excess 10,001st combination of a day uses no memory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Dimension, DimensionCounters, DimensionValue
from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import GroupValue
from tallymark_runtime.system.memory import by_memory
from tallymark_store.fold.files.dimension_files import DimensionFile
from tallymark_store.fold.metrics.dimension_snapshots import NONE_ERASED, Parts, snapshot_of
from tallymark_store.fold.metrics.dimension_tables import (
    COMBO_FIELDS,
    DIMENSIONS_DAMAGED,
    PLACEHOLDER_FIRST,
    Combinations,
    DimensionTables,
    placeholder_of,
    since_of_placeholder,
)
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
_CACHED_VALUES_MAX = by_memory(2_000, limits.QUERY_ROWS_MAX)

# The file is written anew only for rows of this fraction of its size, so a row is written about this often.
FILE_DIVISOR = 16


def passes_filters(combinations: Combinations, selection: Ints) -> npt.NDArray[np.bool_]:
    """Return which rows of `read_combinations` pass a selection of their metric."""
    mask = np.zeros(len(combinations), dtype=np.bool_)
    core.mask_combinations(combinations, selection, len(selection), mask, len(mask))
    return mask


class Dimensions:
    """The interned values and combinations of one partition; see the module's docstring.

    `seed` affects only the layout of the hash tables. Each method that reads may raise FileDamagedError.

    Attributes:
        arrays: the tables. Any change may replace this object.
        file: the dimension file, if there is one.
    """

    def __init__(self, *, seed: int = 0, file: DimensionFile | None = None) -> None:
        self.file = file
        self._combos = Arena(np.int32, columns=COMBO_FIELDS, reserve_rows=1 << 29, initial_rows=1_024)
        self._values = Arena(np.int64, columns=DimensionValue.WORDS, reserve_rows=1 << 28, initial_rows=1_024)
        self._pool = Arena(np.uint8, reserve_rows=1 << 36, initial_rows=64 * 1_024)
        self._combo_index = Index()
        self._value_index = Index()
        self._dimensions: Ints = np.zeros((0, Dimension.WORDS), dtype=np.int64)
        self.counters: Ints = np.zeros(DimensionCounters.WORDS, dtype=np.int64)
        self._values_of: dict[int, GroupValue] = {}
        self.arrays = DimensionTables(
            **self._growing_arrays(),
            counters=self.counters,
            seed=file.counts.seed if file else seed,  # one hash then serves both indexes
            file=file,
            erased=NONE_ERASED,
            purged_end=0,
            next_serial=1,
        )
        counts = self.arrays.filed if file else (1, 0)  # combination 0 stands for metrics without dimensions
        self.counters[[DimensionCounters.COMBINATIONS, DimensionCounters.VALUES]] = counts

    def _growing_arrays(self) -> Parts:
        return {
            "dimensions": self._dimensions,
            "combos": self._combos.array,
            "combo_table": self._combo_index.table,
            "combo_shards": self._combo_index.shards,
            "values": self._values.array,
            "value_table": self._value_index.table,
            "value_shards": self._value_index.shards,
            "pool": self._pool.array,
        }

    def _build_arrays(self) -> DimensionTables:
        return self.arrays.replace(**self._growing_arrays())

    @property
    def combo_count(self) -> int:
        """The number of interned combinations, including combination 0."""
        return self.arrays.combo_count

    @property
    def has_unfiled_rows(self) -> bool:
        """Whether memory has any value, or any combination but number 0."""
        combos, values, _ = self.arrays.unfiled
        return combos > (self.file is None) or values > 0

    @property
    def unfiled_bytes(self) -> int:
        """The bytes of the values and combinations that are in memory, with their indexes."""
        combos, values, pool_bytes = self.arrays.unfiled
        rows = self._combos.row_bytes * combos + self._values.row_bytes * values
        return rows + pool_bytes + self._combo_index.memory_bytes + self._value_index.memory_bytes

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory that the dimensions use, or will use before their file is written again."""
        expected = self.file.size // FILE_DIVISOR if self.file else 0
        return max(self.unfiled_bytes, expected) + self.arrays.erased.nbytes

    @property
    def is_consistent(self) -> bool:
        """Whether every combination in memory refers only to dimension values that exist."""
        codes = self._combos.array[: self.arrays.unfiled[0], C_CODES:]
        return bool(codes.max(initial=0) < VALUES + self.arrays.value_count and codes.min(initial=0) >= 0)

    def has_erased_texts(self, end_offset: int = 2**63) -> bool:
        """Return whether the file may have texts that an erasure below `end_offset` has removed."""
        return len(self.arrays.erased) > 0 and self.arrays.purged_end < end_offset

    def ensure(self, combos: int, values: int, pool_bytes: int) -> None:
        """Reserve capacity for this many more combinations, values and bytes of text."""
        counts = self.arrays.unfiled
        has_moved = self._combos.ensure(counts[0] + combos)
        has_moved |= self._values.ensure(counts[1] + values)
        has_moved |= self._pool.ensure(counts[2] + pool_bytes + 8)
        if has_moved:
            self.arrays = self._build_arrays()
        self.make_room()

    def make_room(self) -> None:
        """Enlarge the indexes that the core has reported as full."""
        if self._combo_index.make_room() | self._value_index.make_room():
            self.arrays = self._build_arrays()

    def check_not_stuck(self) -> None:
        """Raise FileDamagedError if the fold has stopped at a damaged part of the file."""
        if self.counters[DimensionCounters.IS_STUCK]:
            self.counters[DimensionCounters.IS_STUCK] = 0
            self.arrays.check(DIMENSIONS_DAMAGED)

    def put(self, schemas: SchemaTable, slot: int, offset: int) -> None:
        """Intern the keys and the declared values that the schema record at `offset` adds to a metric."""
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
            for text in (value.encode() for value, since in values.items() if since == offset):
                self.ensure(0, 1, len(text))
                core.add_value(self.arrays.native, text, len(text), slot * WIDTH + d, offset)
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
                owner = slot * WIDTH + d
                numbers = (
                    self.number_of(value.encode("utf-8", "surrogatepass"), owner),
                    self._with_placeholder(value, owner),
                )
                rows += [(d, VALUES + number) for number in numbers if number >= 0]
        rows.sort()
        return np.array(rows, dtype=np.int64).reshape(len(rows), 2)

    def number_of(self, encoded: bytes, owner: int) -> int:
        """Return a value's number, or -1. `owner` is `slot * WIDTH` plus the dimension's index."""
        return self.arrays.check(core.find_value(self.arrays.native, encoded, len(encoded), owner))

    def _with_placeholder(self, text: str, owner: int) -> int:
        """Return the number of the erased value whose placeholder is this text, or -1."""
        since = since_of_placeholder(text)
        return (
            -1
            if since is None
            else self.arrays.check(core.find_erased_value(self.arrays.native, since, owner))
        )

    def free_owners_by_key(self) -> dict[bytes, list[int]]:
        """Return the owners that are free dimensions, by their keys."""
        keys, found = self.arrays.keys(), defaultdict[bytes, list[int]](list)
        for owner in np.flatnonzero(self._dimensions[:, Dimension.ANY]).tolist():
            found[keys[owner]].append(owner)
        return found

    def group_values(self, codes: Iterable[int]) -> dict[int, GroupValue]:
        """Return the dimension values that some codes stand for."""
        cached, found, lacking = self._values_of, {MISSING: _MISSING_VALUE, OTHER: _OTHER_VALUE}, []
        for code in set(codes) - found.keys():
            if (value := cached.get(code)) is None:
                lacking.append(code)
            else:
                found[code] = value
        if lacking:
            for code, text in zip(lacking, self.value_texts(np.array(lacking, np.int64)), strict=True):
                if len(cached) >= _CACHED_VALUES_MAX:
                    cached.clear()
                found[code] = cached[code] = GroupValue(0, text)
        return found

    def value_texts(self, codes: Ints) -> list[str]:
        """Return the texts of some codes, which are at least `VALUES`."""
        rows, pool = self.arrays.read_values(codes - VALUES)
        texts, (_, starts, ends, sinces) = pool.tobytes(), rows.T.tolist()
        return [
            placeholder_of(since) if since <= PLACEHOLDER_FIRST else texts[start:end].decode()
            for start, end, since in zip(starts, ends, sinces, strict=True)
        ]

    def group_keys(self, codes: Combinations) -> list[tuple[tuple[int, str], ...]]:
        """Return the kind and the text of each code in some rows of codes."""
        keys = {
            code: (one.kind, one.value) for code, one in self.group_values(codes.ravel().tolist()).items()
        }
        return [tuple(map(keys.__getitem__, row)) for row in codes.tolist()]

    def groups(self, combos: Ints, dimensions: list[int]) -> Iterator[list[GroupValue]]:
        """Yield each combination's values in the given dimensions."""
        if not dimensions:
            return ([] for _ in combos)
        codes = self.arrays.read_combinations(combos).T.tolist()
        columns = [codes[C_CODES + dimension] for dimension in dimensions]
        values = self.group_values(set().union(*columns))
        return map(list, zip(*[map(values.__getitem__, column) for column in columns], strict=True))

    # ------------------------------------------------------------ snapshots

    def snapshot(self) -> Parts:
        """Return all data that `restore` needs besides the file. Later folding doesn't change it."""
        return snapshot_of(self.arrays)

    @classmethod
    def restore(cls, parts: Parts, *, seed: int = 0, file: DimensionFile | None = None) -> Dimensions:
        """Restore the dimensions from a snapshot, and the file that existed with it.

        Raises ValueError if they don't fit together.
        """
        self = cls(seed=seed, file=file)
        *filed, next_serial, purged_end = np.asarray(parts.get("dimension_counts", [0, 0, 1, 0])).tolist()
        if tuple(filed) != self.arrays.filed or not 0 < next_serial < 2**32:
            raise ValueError("the dimension file is missing, or is not the snapshot's")
        erased = np.array(parts.get("dimension_erasures", NONE_ERASED), np.uint64).reshape(-1)
        self.arrays = self.arrays.replace(erased=erased, purged_end=purged_end, next_serial=next_serial)
        combos, values, pool = parts["combos"], parts["dimension_values"], parts["dimension_pool"]
        self._dimensions = np.array(parts["dimension_keys"], dtype=np.int64).reshape(-1, Dimension.WORDS)
        values = np.asarray(values, np.int64).reshape(-1, DimensionValue.WORDS)
        for table, first in ((values, DimensionValue.START), (self._dimensions, Dimension.KEY_START)):
            starts, ends = table[:, first], table[:, first + 1]
            if ((starts < 0) | (starts > ends) | (ends > len(pool))).any():
                raise ValueError("a dimension's key or value lies outside the string data")
        if (
            (values[:, DimensionValue.OWNER] < 0) | (values[:, DimensionValue.OWNER] >= len(self._dimensions))
        ).any():
            raise ValueError("a value belongs to no dimension")
        self.ensure(len(combos), len(values), len(pool))
        self._combos.array[: len(combos)] = combos
        self._values.array[: len(values)] = values
        self._pool.array[: len(pool)] = pool
        self.counters[:] = (filed[0] + len(combos), filed[1] + len(values), len(pool), 0)
        self._combo_index = Index(len(combos))
        self._value_index = Index(len(values))
        self.arrays = self._build_arrays()
        self._rebuild_indexes()
        return self

    def _rebuild_indexes(self) -> None:
        """Rebuild the empty indexes, growing them whenever a shard fills up."""
        combo, value = max(self.arrays.filed[0], 1), self.arrays.filed[1]  # combination 0 has no entry
        while combo < self.combo_count:
            combo = core.reindex_combinations(self.arrays.native, combo)
            self.make_room()
        while value < self.arrays.value_count:
            value = core.reindex_values(self.arrays.native, value)
            self.make_room()
