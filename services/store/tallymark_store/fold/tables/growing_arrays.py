"""Arrays that grow without being copied.

An `Arena` reserves a large address range (an anonymous mapping that commits each page on first touch) and
returns one numpy view of it. Growth therefore costs nothing, causes no stall, and never moves rows that other
code refers to. If the system refuses the reservation (strict overcommit, an address space limit), or the
range is exhausted, the arena doubles by copying. New rows are zero in both cases.

From 8 MiB on, an arena requests huge pages, because random access to millions of cells otherwise spends more
time on address translation than on the cells. Below that size, huge pages would only waste memory.
"""

from __future__ import annotations

import math
import mmap
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from tallymark_runtime.system import system_calls

_HUGE_PAGE = 2 * 1024 * 1024
_HUGE_FROM = 8 * 1024 * 1024
_HUGE_STEP = 32 * 1024 * 1024  # huge pages are requested for this many bytes at a time


class StoredTable(Protocol):
    """A table in a file, which can be read straight into an array."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The table's numpy shape."""
        ...

    @property
    def dtype(self) -> np.dtype[Any]:
        """The table's numpy dtype."""
        ...

    def read_to(self, out: npt.NDArray[Any]) -> None:
        """Read the whole table into an array."""
        ...


def transient_rows(dtype: npt.DTypeLike, rows: int, *, columns: int = 1) -> npt.NDArray[Any]:
    """Allocate an array for a short-lived copy of a table.

    A large array gets its own mapping, because `malloc` wouldn't return the memory to the system.
    """
    is_large = rows * columns * np.dtype(dtype).itemsize >= _HUGE_PAGE
    arena = Arena(dtype, columns=columns, reserve_rows=rows if is_large else 0, initial_rows=rows)
    arena.advise_range(0, rows)
    return arena.array


class Arena:
    """A growable array of rows of one dtype.

    `array` is (rows,) or (rows, columns), and has at least the rows that `ensure` was asked for. The core
    writes the rows, and only the owner knows how many are in use. Read `array` anew after every `ensure`.
    """

    def __init__(
        self, dtype: npt.DTypeLike, *, columns: int = 1, reserve_rows: int, initial_rows: int = 1_024
    ) -> None:
        self._dtype = np.dtype(dtype)
        self._columns = columns
        self.row_bytes = self._dtype.itemsize * columns
        self._map: mmap.mmap | None = None
        self._advised = _HUGE_FROM  # the page size is already chosen for the bytes below this position
        self.array: npt.NDArray[Any]
        if not (reserve_rows and self._reserve_address_range(reserve_rows)):
            self.array = self._allocate_rows(initial_rows)

    @property
    def reserved(self) -> bool:
        """Whether the array lies in a reserved address range, and so grows without copying."""
        return self._map is not None

    def ensure(self, rows: int) -> bool:
        """Make `array` at least `rows` long, and request huge pages if it is large.

        Return whether `array` was reallocated.
        """
        moves = rows > len(self.array)
        if moves:
            larger = self._allocate_rows(max(rows, 2 * len(self.array)))
            larger[: len(self.array)] = self.array
            self.array = larger
            self._map = None
        self.advise(0, rows)
        return moves

    def fill(self, table: npt.NDArray[Any] | StoredTable) -> None:
        """Fill the first rows from a table.

        A `StoredTable` is read straight into the rows, because a temporary copy could double the memory in
        use.
        """
        rows = table.shape[0]
        self.ensure(rows)
        if isinstance(table, np.ndarray):
            self.array[:rows] = table
        else:
            table.read_to(self.array[:rows])

    def advise(self, start_row: int, end_row: int) -> None:
        """Request huge pages up to `end_row`, if the rows from `start_row` on are large enough for them."""
        end = end_row * self.row_bytes
        if self._map is None or end <= self._advised or end - start_row * self.row_bytes < _HUGE_FROM:
            return
        target = min(math.ceil(end / _HUGE_STEP) * _HUGE_STEP, len(self._map))
        self._madvise_huge_pages(self._advised, target)
        self._advised = target

    def advise_range(self, start_row: int, end_row: int) -> None:
        """Request huge pages wherever a whole huge page lies within these rows."""
        start = math.ceil(start_row * self.row_bytes / _HUGE_PAGE) * _HUGE_PAGE
        end = end_row * self.row_bytes // _HUGE_PAGE * _HUGE_PAGE
        if self._map is not None and end > start:
            self._madvise_huge_pages(start, end)

    def _madvise_huge_pages(self, start: int, end: int) -> None:
        if self._map is not None and not system_calls.advise(
            self._map, system_calls.HUGE_PAGES, start, end - start
        ):
            # The operating system has no huge pages, and they are only an optimisation.
            self._advised = len(self._map)

    def _reserve_address_range(self, rows: int) -> bool:
        length = math.ceil(rows * self.row_bytes / _HUGE_PAGE) * _HUGE_PAGE
        try:
            self._map = system_calls.reserve(length)
        except OSError, ValueError, OverflowError:
            return False
        flat = np.frombuffer(self._map, dtype=self._dtype, count=rows * self._columns)
        self.array = flat if self._columns == 1 else flat.reshape(rows, self._columns)
        return True

    def _allocate_rows(self, rows: int) -> npt.NDArray[Any]:
        shape = (rows,) if self._columns == 1 else (rows, self._columns)
        return np.zeros(shape, dtype=self._dtype)
