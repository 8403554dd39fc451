"""Hashes archived events, so that two sets of events can be compared by the sums of their hashes.

The hash depends on an event's values, not on their encoding: dictionary entries are hashed as strings. It
detects bugs and corruption, but does not resist deliberate collisions.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from tallymark_core.library import core
from tallymark_store.fold.tables.mix64 import mixed

Words = npt.NDArray[np.uint64]

_STEP = np.uint64(0x9E3779B97F4A7C15)
_NULL = np.uint64(0x6E756C6C)


def row_hashes(table: pa.Table) -> Words:
    """Return the hashes of a table's rows."""
    total: Words = np.zeros(table.num_rows, np.uint64)
    for field in table.schema:
        for_column = [_value_hashes(chunk) for chunk in table.column(field.name).chunks]
        words = np.concatenate(for_column) if for_column else np.zeros(0, np.uint64)
        total = mixed(total ^ words) + _STEP
    return total


def _value_hashes(array: pa.Array) -> Words:
    if pa.types.is_dictionary(array.type):
        if not len(array.dictionary):
            return np.full(len(array), _NULL)
        of_words = _value_hashes(array.dictionary)
        hashes = of_words[array.indices.fill_null(0).to_numpy(zero_copy_only=False)]
    elif pa.types.is_string(array.type):
        hashes = _text_hashes(array)
    elif pa.types.is_boolean(array.type):
        hashes = array.fill_null(False).to_numpy(zero_copy_only=False).astype(np.uint64)
    else:
        hashes = array.fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64).view(np.uint64)
        if array.type == pa.uint64():
            hashes = array.fill_null(0).to_numpy(zero_copy_only=False)
    found = mixed(hashes + _STEP)
    return (
        np.where(array.is_null().to_numpy(zero_copy_only=False), _NULL, found) if array.null_count else found
    )


def _text_hashes(array: pa.Array) -> Words:
    out: Words = np.empty(len(array), np.uint64)
    _, ends, pool = array.buffers()
    if not len(array):
        return out
    data = np.zeros(1, np.uint8) if pool is None or not pool.size else np.frombuffer(pool, np.uint8).copy()
    core.hash_texts(data, np.frombuffer(ends, np.int32)[array.offset :], len(array), 17, out)
    return out
