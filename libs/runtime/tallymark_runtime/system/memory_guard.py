"""Refuses heavy work while a small machine has no memory for it (ADR 67).

The limits of `memory` each fit a small machine, but not if all are reached at once. So heavy work first asks
`GUARD`, which measures the process. Takes, single events and running totals never ask.

`malloc` gives a large block its own pages, and so doesn't fill the gaps that small blocks have left in its
heap. On a full server with 512 MB these gaps take up to 80 MiB, so work in threads first returns them.
"""

from __future__ import annotations

import contextlib
import gc
import re
from collections.abc import Callable, Iterator
from typing import Final

from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.system.clock import Clock, RealClock
from tallymark_runtime.system.memory import IS_SMALL, MIB, TOTAL_BYTES
from tallymark_runtime.system.system_calls import process_facts, release_memory

BATCH_BYTES_MIN: Final = 4 * 1024  # from which on a chunk is heavy work
_MARGIN_BYTES: Final = 128 * MIB  # for code, sockets, the page cache, checkpoints and archiving
_RELEASE_MARGIN_BYTES: Final = 48 * MIB  # this near the limit, work in threads returns freed memory,
_RELEASE_GROWTH_BYTES: Final = 16 * MIB  # if the process has grown so much. That takes about 10 ms.
_BATCH_COPIES: Final = 4  # of a chunk, on its way to the log
_SECOND_NS: Final = 10**9


class MemoryGuard:
    """Decides whether heavy work may begin. Each refusal is a BackpressureError.

    Args:
        limit_bytes: the most that the process should use; None: nothing is refused.
        used_bytes: measures the process.
        clock: paces garbage collections and batches.
    """

    def __init__(self, limit_bytes: int | None, used_bytes: Callable[[], int], clock: Clock) -> None:
        self._limit_bytes = limit_bytes
        self._used_bytes = used_bytes
        self._clock = clock
        self._reserved_bytes = 0  # for child processes
        self._is_spilling_behind = False
        self._next_collection_ns = self._next_batch_ns = 0
        self._next_collection_bytes = (limit_bytes or 0) // 2  # garbage is collected before memory is short
        self._least_bytes = 0  # that `release_freed` has measured since it last returned memory

    def check(self, needed_bytes: int) -> None:
        """Refuse work that needs more memory than is free."""
        self._check_free(needed_bytes + self._reserved_bytes)

    @contextlib.contextmanager
    def reserved(self, needed_bytes: int) -> Iterator[None]:
        """Keep memory free for a child process during a block, or refuse."""
        self.check(needed_bytes)
        self._reserved_bytes += needed_bytes
        try:
            yield
        finally:
            self._reserved_bytes -= needed_bytes

    def set_spilling_behind(self, is_behind: bool) -> None:
        """Note whether this process's store has much more state in memory than its budgets allow."""
        self._is_spilling_behind = is_behind and self._limit_bytes is not None

    def check_batch(self, size: int) -> None:
        """Refuse a chunk of `size` bytes if memory is short, or if events come faster than they are spilled.

        One chunk a second still passes in that case, because spilling may be unable to reach its budget.
        """
        if self._is_spilling_behind:
            now_ns = self._clock.monotonic_ns()
            if now_ns < self._next_batch_ns:
                raise BackpressureError("events arrive faster than the server moves them out of its memory")
            self._next_batch_ns = now_ns + _SECOND_NS
        self._check_free(_BATCH_COPIES * size)  # a child with reserved memory must be able to send its events

    def release_freed(self) -> None:
        """Return freed memory to the system if the process has grown near its limit. For any thread."""
        if self._limit_bytes is None:
            return
        used_bytes = self._used_bytes()
        self._least_bytes = min(self._least_bytes, used_bytes)
        if used_bytes > max(
            self._limit_bytes - _RELEASE_MARGIN_BYTES, self._least_bytes + _RELEASE_GROWTH_BYTES
        ):
            release_memory()
            self._least_bytes = self._used_bytes()

    def _check_free(self, needed_bytes: int) -> None:
        if self._limit_bytes is None:
            return
        used_bytes, allowed_bytes = self._used_bytes(), self._limit_bytes - needed_bytes
        if (
            used_bytes > min(allowed_bytes, self._next_collection_bytes)
            and self._clock.monotonic_ns() >= self._next_collection_ns
        ):
            gc.collect()  # the tracebacks of failed calls keep their tables in reference cycles
            release_memory()
            used_bytes = self._used_bytes()
            self._next_collection_ns = self._clock.monotonic_ns() + _SECOND_NS
            self._next_collection_bytes = max(used_bytes + self._limit_bytes // 8, self._limit_bytes // 2)
        if used_bytes > allowed_bytes:
            raise BackpressureError(
                "the server has too little free memory for this request: retry later, or give it more memory"
            )


def unreclaimable_bytes(status: str) -> int:
    """Return the memory of a process that the kernel can't take back, from the text of its `status` file."""
    return 1_024 * sum(map(int, re.findall(r"(?:RssAnon|RssShmem|VmPTE):\s+(\d+) kB", status)))


# All roles of a process share its memory.
GUARD: Final = MemoryGuard(
    TOTAL_BYTES - _MARGIN_BYTES if IS_SMALL else None,
    lambda: unreclaimable_bytes(process_facts("status")),
    RealClock(),
)
