"""Ranges of mapped files: whether the loop may read them, and how a thread loads them."""

import numpy as np
import pytest

from tallymark_runtime.disk import RealDisk
from tallymark_store.wal.errors import WouldWaitError
from tallymark_store.wal.pages import RANGES_MAX, Pages, check_loaded

MIB = 2**20


@pytest.fixture
def view(tmp_path):
    """Return the mapping of a file of which no page was ever read or written."""
    file = RealDisk(tmp_path).create("sparse")
    file.truncate(256 * MIB)
    mapped = file.map()
    file.close()
    return mapped


def pages_of(view, starts, length):
    pages = Pages()
    pages.add(view, starts, np.array(starts) + length)
    return pages


def test_the_check_passes_once_the_pages_are_loaded(view):
    pages = pages_of(view[7:], [100 * MIB - 10, 3, 256 * MIB - 20], 20_000)
    with pytest.raises(WouldWaitError) as raised:
        check_loaded(pages)
    raised.value.wait()
    check_loaded(pages)
    assert not pages_of(view, [200 * MIB], 1).are_loaded()


def test_many_ranges_are_left_to_a_thread(view):
    pages = pages_of(view, list(range(RANGES_MAX + 1)), 1)
    pages.load()
    assert not pages.are_loaded()


def test_ranges_outside_the_view_are_left_out(view):
    pages = pages_of(view[:MIB], [-10, MIB, 2**50], 10)
    assert len(pages) == 0
    pages.load()
    assert pages.are_loaded()
