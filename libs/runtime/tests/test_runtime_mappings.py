"""Mappings of files: what they cost, when they end, and which of their pages are in memory."""

import asyncio
import errno
import os
import threading

import numpy as np
import psutil
import pytest

from tallymark_runtime.disk import RealDisk
from tallymark_runtime.disk.mappings import is_loaded, load_pages, map_file, release_pages
from tallymark_runtime.system import system_calls

LENGTH = 8 * 2**20


@pytest.fixture
def file(tmp_path):
    """Return an open file of ones."""
    file = RealDisk(tmp_path).create("ones")
    file.write(0, [np.ones(LENGTH, np.uint8)])
    yield file
    file.close()


def test_a_mapping_keeps_no_descriptor(file):
    before = psutil.Process().num_fds()
    views = [file.map() for _ in range(100)]
    assert psutil.Process().num_fds() <= before
    assert all(view[-1] == 1 for view in views)


def test_a_refused_mapping_raises_the_error_of_the_system():
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        map_file(2**30, 1)


async def test_a_mapping_ends_with_its_last_view_and_not_on_the_loop(file, monkeypatch):
    loop, unmap = asyncio.get_running_loop(), system_calls.unmap
    ended_in = loop.create_future()
    whole = file.map()
    address, part = whole.ctypes.data, whole[8:16].view(np.uint64)

    def note_thread(ended, length):
        unmap(ended, length)
        if ended == address:
            loop.call_soon_threadsafe(ended_in.set_result, threading.get_ident())

    monkeypatch.setattr(system_calls, "unmap", note_thread)
    del whole
    assert part[0] == 0x0101010101010101
    del part
    assert await ended_in != threading.get_ident()


def test_released_pages_leave_the_resident_memory_and_can_be_read_again(file):
    view = file.map()
    load_pages([view[1:5], view[5:]])
    assert is_loaded(view)
    loaded_bytes = psutil.Process().memory_info().rss
    release_pages(view[1:])
    if system_calls.IS_LINUX:
        assert psutil.Process().memory_info().rss < loaded_bytes - LENGTH // 2
    assert view.all()


def test_a_page_that_was_never_read_is_not_loaded(file):
    file.truncate(8 * LENGTH)
    end = file.map()[-10:]
    assert not is_loaded(end)
    load_pages([end])
    assert is_loaded(end)


def test_an_array_in_memory_is_left_alone():
    ones = np.ones(2**20, np.uint8)
    release_pages(ones)
    load_pages([ones])
    assert is_loaded(ones)
    assert ones.all()
