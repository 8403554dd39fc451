"""Lists the mapped pages that some work will read, so that a thread takes the page faults, not the loop.

Work on the loop lists its pages before it changes anything, and passes them to a `PageCheck`. If that raises
`WouldWaitError`, the caller has a thread load the pages, and does the work again without a check. No result
depends on the list: a page that is missing from it, or that has left memory again, only costs time.
"""

from __future__ import annotations

import resource
from collections.abc import Callable
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_runtime.disk.mappings import is_mapped
from tallymark_runtime.system.system_calls import is_in_memory
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.wal.errors import WouldWaitError

Ints = npt.NDArray[np.int64]

# The event loop checks the residency of at most this many ranges. Larger sets go to a thread, because their
# page faults are slow even without disk reads.
RANGES_MAX: Final = 16
_PAGE_BYTES: Final = resource.getpagesize()


class Loadable(Protocol):
    """Byte ranges of mapped files; `Pages` implements it."""

    def __len__(self) -> int: ...

    def are_loaded(self) -> bool:
        """Return whether the event loop can read the ranges without waiting for the disk."""
        ...

    def load(self) -> None:
        """Load the ranges from the disk. Call it in a thread."""
        ...


class Pages:
    """Byte ranges of mapped files. The object keeps the mappings alive."""

    def __init__(self) -> None:
        self._parts: list[tuple[npt.NDArray[Any], Ints, Ints]] = []
        self._count = 0

    def __len__(self) -> int:
        """Return the number of ranges."""
        return self._count

    def add(self, view: npt.NDArray[Any], starts: npt.ArrayLike, ends: npt.ArrayLike) -> None:
        """Add ranges [start, end) of a contiguous view, in bytes. Bytes outside the view are left out."""
        firsts = np.maximum(np.asarray(starts, np.int64), 0)
        lasts = np.minimum(np.asarray(ends, np.int64), view.nbytes)
        has_bytes = firsts < lasts
        self._parts.append((view, firsts[has_bytes], lasts[has_bytes]))
        self._count += len(self._parts[-1][1])

    def are_loaded(self) -> bool:
        """Return whether the event loop can read the ranges without waiting for the disk.

        The files of the in-memory disk always count as loaded.
        """
        for view, starts, ends in self._parts:
            if not is_mapped(view):
                continue
            if self._count > RANGES_MAX:
                return False
            address = view.ctypes.data
            for start, end in zip(starts.tolist(), ends.tolist(), strict=True):
                into_page = (address + start) % _PAGE_BYTES
                if not is_in_memory(address + start - into_page, end - start + into_page):
                    return False
        return True

    def load(self) -> None:
        """Load the ranges from the disk. Call it in a thread; it releases the GIL while it waits."""
        numbers = [_page_numbers(*part) for part in self._parts if is_mapped(part[0])]
        if numbers:
            addresses = np.concatenate(numbers) * _PAGE_BYTES
            core.load_pages(addresses, len(addresses), _PAGE_BYTES)


def _page_numbers(view: npt.NDArray[Any], starts: Ints, ends: Ints) -> Ints:
    """Return the addresses of the ranges' pages, divided by the size of a page, ascending."""
    firsts = (view.ctypes.data + starts) // _PAGE_BYTES
    counts = (view.ctypes.data + ends - 1) // _PAGE_BYTES - firsts + 1
    return sorted_distinct(np.repeat(firsts - counts.cumsum() + counts, counts) + np.arange(counts.sum()))


PageCheck = Callable[[Loadable], None]
"""Raises `WouldWaitError` unless the pages may be read on the loop."""


def check_loaded(pages: Loadable) -> None:
    """The production `PageCheck`."""
    if not pages.are_loaded():
        raise WouldWaitError(pages.load)
