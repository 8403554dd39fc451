"""Read-only mappings of files, and control over which of their pages are in memory.

A mapping keeps no descriptor, unlike one of Python's `mmap`, so a store can map thousands of files. It ends
with its last view. The functions take any contiguous view of the result of `File.map`. Other arrays, such as
those of a `MemoryDisk`, count as loaded and are left alone.
"""

from __future__ import annotations

import _thread
import asyncio
import collections
import ctypes
import resource
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_runtime.disk.port import ByteArray
from tallymark_runtime.system import system_calls

_COPIED_BYTES_MAX: Final = 2**18  # in one step of `load_pages`


class _OffLoop:
    """Makes system calls on mappings, but never on an event loop.

    The end of a removed file's mapping frees its disk blocks.
    """

    def __init__(self) -> None:
        self._calls: collections.deque[Callable[[], object]] = collections.deque()
        self._busy = threading.Lock()  # held while a thread makes the calls

    def call(self, function: Callable[[], object]) -> None:
        """Call a function, now or soon. The garbage collector calls this, so it never waits for a lock."""
        if asyncio._get_running_loop() is None:
            function()
            return
        self._calls.append(function)
        if self._busy.acquire(blocking=False):
            try:
                # `Thread.start` would take locks, and wait for the thread.
                _thread.start_new_thread(self._drain, ())
            except RuntimeError:  # no thread can be started
                self._drain()

    def _drain(self) -> None:
        while True:
            while self._calls:
                self._calls.popleft()()
            self._busy.release()
            if not self._calls or not self._busy.acquire(blocking=False):
                return


_OFF_LOOP: Final = _OffLoop()


class _Mapping:
    """The owner of a mapping's addresses, which numpy keeps as the base of all views."""

    def __init__(self, address: int, length: int) -> None:
        self._range = (address, length)
        self.__array_interface__ = {
            "version": 3,
            "typestr": "|u1",
            "shape": (length,),
            "data": (address, True),
        }

    def __del__(self, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_ending():
            _OFF_LOOP.call(partial(system_calls.unmap, *self._range))


def map_file(descriptor: int, length: int) -> ByteArray:
    """Return a read-only view of the first `length` bytes of a file, at least one. Raises OSError."""
    return np.asarray(_Mapping(system_calls.map_file(descriptor, length), length))


def is_mapped(view: npt.NDArray[Any]) -> bool:
    """Return whether an array is a view of a mapping."""
    owner: object = view
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    return isinstance(owner, _Mapping)


def is_loaded(view: npt.NDArray[Any]) -> bool:
    """Return whether a view can be read now without waiting for the disk."""
    return all(system_calls.is_in_memory(*pages) for pages in _page_ranges([view]))


def load_pages(views: Iterable[npt.NDArray[Any]]) -> None:
    """Read the pages of a few views from the disk.

    Call it in a thread: it waits without the interpreter's lock.
    """
    for address, length in _page_ranges(views):
        scratch = ctypes.create_string_buffer(min(length, _COPIED_BYTES_MAX))
        for done in range(0, length, _COPIED_BYTES_MAX):
            ctypes.memmove(scratch, address + done, min(length - done, _COPIED_BYTES_MAX))


def release_pages(view: npt.NDArray[Any]) -> None:
    """Take a view's pages out of the process's resident memory.

    The view stays valid, and the page cache keeps them.
    """
    _OFF_LOOP.call(partial(_advise, view, system_calls.NOT_NEEDED))


def expect_random_reads(view: npt.NDArray[Any]) -> None:
    """Tell the operating system that single pages of a view will be read, so that it doesn't read ahead."""
    _advise(view, system_calls.RANDOM_READS)


def _advise(view: npt.NDArray[Any], advice: int | None) -> None:
    for address, length in _page_ranges([view]):
        system_calls.advise_at(address, length, advice)


def _page_ranges(views: Iterable[npt.NDArray[Any]]) -> Iterator[tuple[int, int]]:
    """Yield for each view of a mapping its first page's address, and the length from there to its end."""
    for view in views:
        if view.nbytes and is_mapped(view):
            assert view.flags.c_contiguous, "a view with gaps has no single range"
            address = view.ctypes.data
            into_page = address % resource.getpagesize()
            yield address - into_page, view.nbytes + into_page
