"""Tunes the interpreter and the C library for server processes.

`tune` is called once, before anything else runs.

Each of these settings removes a measured cost:

- Threads hand over the GIL at the switch interval, 5 ms by default. The log's thread needs the GIL for a few
  microseconds after each sync, and receipts wait for that.
- glibc returns large freed blocks to the operating system, and every column array is such a block, so the
  next batch takes a page fault for each new page. If the blocks are kept, splitting a batch takes a third of
  the time. A small machine keeps few blocks, in one heap for all threads and libraries. A store that nears
  its memory limit keeps only the blocks of batches: those of queries and merges would add 300 MiB.
- Each connection uses a file descriptor, so a server would reach the usual soft limit of 1,024. `tune` raises
  the soft limit to the hard limit.
- Each full garbage collection scans every object of the compiler and of all modules, which takes tens of
  milliseconds. These objects live as long as the server, so `settle` excludes them from collection.

One more setting is for diagnosis: a process that is killed by a signal such as SIGSEGV or SIGBUS (a bug in a
compiled library, a disk failure under a mapped file) prints the failing thread's stack to standard error. The
other threads keep running meanwhile, and reading their stacks can crash: a SIGBUS would end as a SIGSEGV.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import os
import resource
import sys

from tallymark_runtime.system import system_calls
from tallymark_runtime.system.memory import IS_SMALL, MIB, by_memory

SWITCH_INTERVAL_S = 0.0005
GC_THRESHOLDS = (10_000, 20, 100)  # allocations between collections of the youngest objects, and so on
KEEP_BYTES = by_memory(MIB, 256 * MIB)  # freed memory that is kept for the next batch
_KEEP_BYTES_CROWDED = min(4 * MIB, KEEP_BYTES)
_TOP_PAD_BYTES = by_memory(MIB, 16 * MIB)


def tune() -> None:
    """Apply all settings but `settle`."""
    with contextlib.suppress(RuntimeError, OSError, ValueError, AttributeError):  # stderr may be closed
        faulthandler.enable(all_threads=False)
    system_calls.allow_most_open_files()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    tune_memory()
    if IS_SMALL:
        system_calls.share_one_heap()
        os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")  # Arrow's own pool keeps what it frees
        system_calls.forgo_huge_pages()


def open_files_max() -> int:
    """Return how many files the process may have open, sockets included."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def tune_memory() -> None:
    """Apply the settings of the garbage collector and of `malloc`."""
    gc.set_threshold(*GC_THRESHOLDS)
    system_calls.keep_freed_memory(KEEP_BYTES, pad_bytes=_TOP_PAD_BYTES)


def set_crowded(is_crowded: bool) -> None:
    """Have `malloc` return large blocks at once, for as long as a store's state leaves no room for them."""
    kept_bytes = _KEEP_BYTES_CROWDED if is_crowded else KEEP_BYTES
    system_calls.keep_freed_memory(kept_bytes, pad_bytes=min(kept_bytes, _TOP_PAD_BYTES))


def settle() -> None:
    """Have the garbage collector skip all present objects. Call this once, when the server is ready."""
    gc.collect()
    gc.freeze()
