"""Erases dimension values as rules below version 15 do: it stores a placeholder as the new text.

A placeholder is an ordinary value, which an event can name. Such a fold has no dimension file.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Dimension, DimensionValue
from tallymark_store.fold.erased_accounts import ERASED_TEXT
from tallymark_store.fold.metrics.dimensions import Dimensions

REPLACED: Final = -1  # in the column `DimensionValue.SINCE`: the value's text is a placeholder


def with_replaced_texts(dimensions: Dimensions, partition: int, is_used: npt.NDArray[np.bool_]) -> Dimensions:
    """Return the dimensions with placeholders for the unused values of free dimensions."""
    arrays, keys = dimensions.arrays, dimensions.arrays.keys()
    values = arrays.values[: arrays.value_count]
    is_free = arrays.dimensions[values[:, DimensionValue.OWNER], Dimension.ANY] != 0
    is_free &= values[:, DimensionValue.SINCE] != REPLACED
    owners = dimensions.free_owners_by_key()

    def numbers_of(text: bytes, owner: int) -> list[int]:
        found = (dimensions.number_of(text, other) for other in owners[keys[owner]])
        return [number for number in found if number >= 0]

    replacements: dict[int, bytes] = {}
    for number in np.flatnonzero(is_free & ~is_used).tolist():
        owner, start, end, _ = values[number].tolist()
        equal = [] if number in replacements else numbers_of(arrays.pool[start:end].tobytes(), owner)
        if equal and not is_used[equal].any():
            text = f"{ERASED_TEXT}.{partition}.{number}".encode()
            while numbers_of(text, owner):  # an event happens to use the placeholder as its value
                text += b"+"
            replacements |= dict.fromkeys(equal, text)
    return _replace_value_texts(dimensions, replacements) if replacements else dimensions


def _replace_value_texts(dimensions: Dimensions, texts: dict[int, bytes]) -> Dimensions:
    parts = dimensions.snapshot()
    values, pool = parts["dimension_values"].copy(), parts["dimension_pool"].copy()
    end = len(pool)
    for number, text in texts.items():
        row = values[number]
        pool[row[DimensionValue.START] : row[DimensionValue.END]] = 0
        row[DimensionValue.START], row[DimensionValue.END] = end, end + len(text)
        row[DimensionValue.SINCE] = REPLACED
        end += len(text)
    pool = np.concatenate((pool, np.frombuffer(b"".join(texts.values()), np.uint8)))
    parts |= {"dimension_values": values, "dimension_pool": pool}
    return Dimensions.restore(parts, seed=dimensions.arrays.seed)
