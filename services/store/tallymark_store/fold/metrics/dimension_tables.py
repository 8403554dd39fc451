"""`DimensionTables`: a partition's dimension values and combinations by number, in memory and in the file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import DimensionCounters, DimensionValue
from tallymark_core.library import ArrayGroup, Structure, core
from tallymark_protocol import limits
from tallymark_store.fold.erased_accounts import ERASED_TEXT
from tallymark_store.fold.files.dimension_files import DimensionFile

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]
Combinations = npt.NDArray[np.int32]

COMBO_FIELDS: Final = 1 + limits.DIMENSIONS_MAX
DIMENSIONS_DAMAGED: Final = -3  # the core's result for a damaged part of the dimension file
# An erased value's `since` is PLACEHOLDER_FIRST - (serial * PLACEHOLDER_PARTITIONS + partition).
PLACEHOLDER_FIRST: Final = -2
PLACEHOLDER_PARTITIONS: Final = 256
assert limits.PARTITIONS_MAX <= PLACEHOLDER_PARTITIONS
_PLACEHOLDER: Final = re.compile(rf"{re.escape(ERASED_TEXT)}\.(0|[1-9][0-9]{{0,2}})-([1-9][0-9]{{0,9}})")
_BATCH_ROWS: Final = 8_192  # the core reads this many rows without releasing the interpreter's lock
_TEXT_BYTES_USUAL: Final = 64


def placeholder_of(since: int) -> str:
    """Return the placeholder of an erased value."""
    serial, partition = divmod(PLACEHOLDER_FIRST - since, PLACEHOLDER_PARTITIONS)
    return f"{ERASED_TEXT}.{partition}-{serial}"


def since_of_placeholder(text: str) -> int | None:
    """Return the `since` of the erased value with this placeholder; None if the text is no placeholder."""
    found = _PLACEHOLDER.fullmatch(text)
    if found is None or int(found[1]) >= PLACEHOLDER_PARTITIONS:
        return None
    return PLACEHOLDER_FIRST - (int(found[2]) * PLACEHOLDER_PARTITIONS + int(found[1]))


def in_batches(first: int, end: int) -> Iterator[Ints]:
    """Yield the numbers [first, end), in arrays that take a moment to read."""
    return (np.arange(start, min(start + _BATCH_ROWS, end)) for start in range(first, end, _BATCH_ROWS))


class DimensionTables(ArrayGroup):
    """The fields of the core's `tm_dimensions`. The arrays lack the rows that are in `file`.

    Rows are only appended. Each method that reads may raise FileDamagedError.

    Attributes:
        seed: of the hashes.
        erased: the erased values whose texts the file still has: `number << 32 | serial`, ascending.
        purged_end: the erasures of those values lie at this offset or later.
        next_serial: for the placeholder of the next erased value.
    """

    dimensions: Ints
    combos: Combinations
    combo_table: npt.NDArray[np.uint64]
    combo_shards: Ints
    values: Ints
    value_table: npt.NDArray[np.uint64]
    value_shards: Ints
    pool: Bytes
    counters: Ints
    seed: int
    file: DimensionFile | None
    erased: npt.NDArray[np.uint64]
    purged_end: int
    next_serial: int

    def _as_native(self) -> Structure:
        return core.structures["dimensions"](
            dimensions=self.dimensions,
            dimension_count=len(self.dimensions),
            combinations=self.combos,
            combination_index=(self.combo_table, self.combo_shards),
            values=self.values,
            value_index=(self.value_table, self.value_shards),
            pool=self.pool,
            counters=self.counters,
            seed=self.seed,
            file=self.file and self.file.native,
            filed_combinations=self.filed[0],
            filed_values=self.filed[1],
            erased=self.erased,
            erased_count=len(self.erased),
            partition=self.file.partition if self.file else 0,
        )

    def frozen(self) -> DimensionTables:
        """Return a view that a thread may read by number while the fold goes on."""
        return self.replace(counters=self.counters.copy())

    @property
    def combo_count(self) -> int:
        """The number of combinations, including combination 0."""
        return int(self.counters.item(DimensionCounters.COMBINATIONS))

    @property
    def value_count(self) -> int:
        """The number of values."""
        return int(self.counters.item(DimensionCounters.VALUES))

    @property
    def filed(self) -> tuple[int, int]:
        """The numbers of combinations and of values that are in the file."""
        return (self.file.counts.combinations, self.file.counts.values) if self.file else (0, 0)

    @property
    def unfiled(self) -> tuple[int, int, int]:
        """The combinations, the values and the bytes of text that are in memory."""
        (combos, values, pool_bytes, _), filed = self.counters.tolist(), self.filed
        return combos - filed[0], values - filed[1], pool_bytes

    def check(self, result: int) -> int:
        """Return a result of the core, unless it says that the file is damaged."""
        if result == DIMENSIONS_DAMAGED:
            assert self.file is not None, "only the file has checks"
            raise self.file.failed_read()
        return result

    def keys(self) -> list[bytes]:
        """Return the key of each row of `dimensions`."""
        return [self.pool[start:end].tobytes() for start, end, _ in self.dimensions.tolist()]

    def read_combinations(self, numbers: Ints) -> Combinations:
        """Return the combinations with some numbers, as rows of a slot and the codes."""
        numbers = np.ascontiguousarray(numbers, np.int64)
        rows = np.empty((len(numbers), COMBO_FIELDS), np.int32)
        for first in range(0, len(numbers), _BATCH_ROWS):
            some = numbers[first : first + _BATCH_ROWS]
            count = self.check(core.read_combinations(self.native, some, len(some), rows[first:]))
            assert count >= 0, "cells name only combinations that exist"
        return rows

    def read_values(self, numbers: Ints) -> tuple[Ints, Bytes]:
        """Return the values with some numbers, as rows of `layouts.DimensionValue`, and their texts."""
        rows = np.empty((len(numbers), DimensionValue.WORDS), np.int64)
        capacity = _TEXT_BYTES_USUAL * len(numbers)
        while True:
            pool = np.empty(capacity, np.uint8)
            size = self.check(core.read_values(self.native, numbers, len(numbers), rows, pool, capacity))
            assert size >= 0, "combinations name only values that exist"
            if size <= capacity:
                return rows, pool[:size]
            capacity = size
