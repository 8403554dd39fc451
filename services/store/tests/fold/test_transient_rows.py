"""The arrays for a checkpoint's copies."""

import mmap
import weakref

import numpy as np
import pytest

from tallymark_store.fold.tables.growing_arrays import transient_rows


@pytest.mark.parametrize("rows", [0, 5, 30_001])
def test_an_array_has_exactly_its_rows(rows: int) -> None:
    """A checkpoint writes the whole array."""
    array = transient_rows(np.int64, rows, columns=12)
    array[:] = 7
    assert (array.shape, int(array.sum())) == ((rows, 12), 7 * 12 * rows)


def test_a_large_array_has_a_mapping_that_ends_with_it() -> None:
    """Its memory goes back to the system."""
    array = transient_rows(np.uint64, 1 << 18)
    assert isinstance(array.base, memoryview)
    mapping = weakref.ref(array.base.obj)
    assert isinstance(mapping(), mmap.mmap)
    del array
    assert mapping() is None
