"""Snapshots of dimension tables, for `Dimensions.restore`: as they are, after an erasure, or with a new file.

A snapshot has the rows that its file lacks. Later folding doesn't change it.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Dimension, DimensionValue
from tallymark_store.fold.files.dimension_files import DimensionFile
from tallymark_store.fold.metrics.dimension_tables import (
    PLACEHOLDER_FIRST,
    PLACEHOLDER_PARTITIONS,
    Bytes,
    Combinations,
    DimensionTables,
    Ints,
    in_batches,
)

Parts = dict[str, npt.NDArray[Any]]

NONE_ERASED: Final = np.zeros(0, np.uint64)


def snapshot_of(tables: DimensionTables) -> Parts:
    """Return a snapshot that goes with the tables' file. It shares their rows."""
    combos, values, pool_bytes = tables.unfiled
    rows = tables.combos[:combos], tables.values[:values], tables.pool[:pool_bytes]
    return _parts(tables, tables.dimensions.copy(), *rows, tables.filed)


def snapshot_without_file(tables: DimensionTables) -> Parts:
    """Return a snapshot that has the rows of the file too. Raises FileDamagedError."""
    parts = _parts_from(tables, 0, 0)
    parts.pop("dimension_erasures", None)  # these values were read without their texts
    return parts


def snapshot_after_erasure(
    tables: DimensionTables, serials: npt.NDArray[np.uint32], partition: int, offset: int
) -> Parts:
    """Return a snapshot in which the record at `offset` has erased each value whose serial isn't 0."""
    filed, unfiled = np.split(serials, [tables.filed[1]])
    values, rows = tables.values[: len(unfiled)].copy(), np.flatnonzero(unfiled)
    placeholders = unfiled[rows].astype(np.int64) * PLACEHOLDER_PARTITIONS + partition
    values[rows, DimensionValue.END] = values[rows, DimensionValue.START]
    values[rows, DimensionValue.SINCE] = PLACEHOLDER_FIRST - placeholders
    erased = np.concatenate((tables.erased, _erased_entries(np.flatnonzero(filed), filed[filed != 0])))
    erased.sort()
    changed = tables.replace(
        values=values,
        erased=erased,
        purged_end=tables.purged_end if len(tables.erased) else offset,
        next_serial=int(serials.max()) + 1,
    )
    return _parts_from(changed, *tables.filed)


def snapshot_for_file(
    tables: DimensionTables, file: DimensionFile, written: DimensionTables, offset: int
) -> Parts:
    """Return a snapshot that goes with a new file. The file has `written`: the tables as of `offset`."""
    erased = NONE_ERASED
    if tables.next_serial > written.next_serial:  # an erasure came while the file was written
        values = tables.values[: file.counts.values - tables.filed[1]]
        serials = (PLACEHOLDER_FIRST - values[:, DimensionValue.SINCE]) // PLACEHOLDER_PARTITIONS
        rows = np.flatnonzero(serials > 0)
        erased = np.concatenate((tables.erased, _erased_entries(tables.filed[1] + rows, serials[rows])))
        erased = erased[erased.astype(np.uint32) >= written.next_serial]
    changed = tables.replace(erased=erased, purged_end=offset)
    return _parts_from(changed, file.counts.combinations, file.counts.values)


def _erased_entries(numbers: Ints, serials: npt.NDArray[Any]) -> npt.NDArray[np.uint64]:
    return numbers.astype(np.uint64) << np.uint64(32) | serials.astype(np.uint64)


def _parts_from(tables: DimensionTables, combo: int, value: int) -> Parts:
    """Return a snapshot for a file that has the numbers below these, without unused bytes of text."""
    keys, texts = tables.dimensions.copy(), tables.keys()
    lengths = np.array([len(text) for text in texts], np.int64)
    keys[:, Dimension.KEY_END] = lengths.cumsum()
    keys[:, Dimension.KEY_START] = keys[:, Dimension.KEY_END] - lengths
    pools, size = [np.frombuffer(b"".join(texts), np.uint8)], int(lengths.sum())
    values = [np.zeros((0, DimensionValue.WORDS), np.int64)]
    for rows, pool in map(tables.read_values, in_batches(value, tables.value_count)):
        rows[:, DimensionValue.START : DimensionValue.END + 1] += size
        values.append(rows)
        pools.append(pool)
        size += len(pool)
    combos = tables.read_combinations(np.arange(combo, tables.combo_count))
    return _parts(tables, keys, combos, np.concatenate(values), np.concatenate(pools), (combo, value))


def _parts(
    tables: DimensionTables,
    keys: Ints,
    combos: Combinations,
    values: Ints,
    pool: Bytes,
    filed: tuple[int, int],
) -> Parts:
    parts: Parts = {
        "dimension_keys": keys,
        "combos": combos,
        "dimension_values": values,
        "dimension_pool": pool,
    }
    if any(filed) or tables.next_serial > 1:
        parts["dimension_counts"] = np.array([*filed, tables.next_serial, tables.purged_end], np.int64)
    if len(tables.erased):
        parts["dimension_erasures"] = tables.erased
    return parts
