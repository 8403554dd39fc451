"""Distinct values by sorting are those that numpy finds."""

import numpy as np
import pytest

from tallymark_store.distinct_values import sorted_distinct


@pytest.mark.parametrize("count", [0, 1, 2, 1_000])
@pytest.mark.parametrize(("dtype", "low"), [(np.int64, -50), (np.uint64, 2**64 - 100)])
def test_they_are_the_union_and_the_arrays_stay_unchanged(count, dtype, low):
    arrays = np.random.default_rng(count).integers(low, low + 100, (2, count), dtype)
    before = arrays.copy()
    for found, wanted in (
        (sorted_distinct(*arrays), np.union1d(*before)),
        (sorted_distinct(arrays[0]), np.unique(before[0])),
    ):
        assert (found.dtype, found.tolist()) == (wanted.dtype, wanted.tolist())
    assert (arrays == before).all()
