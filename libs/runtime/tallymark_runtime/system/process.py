"""Settings of the interpreter and the C library for serving processes, and turns between processes.

`tune` is called once, before anything else runs.

Settings, each for a cost that was measured:

- Threads hand the interpreter lock over at its switch interval, 5 ms by default. The log's thread needs it for some
  microseconds after each sync, and a receipt waits for that.
- glibc gives large freed blocks back to the system, and every column array is such a block: the next batch pays for
  fresh pages with a page fault each. Kept instead, splitting a batch takes a third of the time.
- Each connection has a descriptor, and so has each mapped file; a partition may map some hundred files. A server would
  reach a soft limit of 1,024, usual for shells, one day. `tune` raises the soft limit to the hard limit.
- With each full collection the garbage collector looks at every object of the compiler and of all modules, which takes
  tens of milliseconds. These objects stay for the server's life: `settle` takes them out of the collector's sight.

One setting has no measured cost: a process that ends by a signal such as SIGSEGV or SIGBUS (a defect in a compiled
library, a disk that fails beneath a mapped file) prints each thread's stack on standard error.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import fcntl
import gc
import os
import resource
import select
import signal
import sys

SWITCH_INTERVAL_S = 0.0005
GC_THRESHOLDS = (20_000, 20, 50)  # allocations between collections of the youngest objects, and so on
KEEP_BYTES = 256 * 1024 * 1024  # freed memory that is kept for the next batch
_M_TRIM_THRESHOLD = -1  # of glibc's malloc.h
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
_TOP_PAD_BYTES = 16 * 1024 * 1024


def tune() -> None:
    """Apply all settings but `settle`."""
    with contextlib.suppress(RuntimeError, OSError, ValueError, AttributeError):  # stderr may be closed
        faulthandler.enable()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(
        ValueError, OSError
    ):  # some systems refuse a soft limit as high as their hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    tune_memory()


def tune_memory() -> None:
    """Apply the settings of the garbage collector and of `malloc`; a C library without `mallopt` keeps its own."""
    gc.set_threshold(*GC_THRESHOLDS)
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return
    mallopt(_M_MMAP_THRESHOLD, KEEP_BYTES)
    mallopt(_M_TRIM_THRESHOLD, KEEP_BYTES)
    mallopt(_M_TOP_PAD, _TOP_PAD_BYTES)


def release_memory() -> None:
    """Give freed memory back that KEEP_BYTES keeps, after work that took much of it.

    The next batches pay for fresh pages. On a C library without `malloc_trim` nothing happens.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def settle() -> None:
    """Have the garbage collector skip all present objects. Call this once, when the server is ready."""
    gc.collect()
    gc.freeze()


def end_with(pipe: int) -> None:
    """Have the system end this process when the other end of a pipe is closed, whatever the process does then."""
    signal.signal(signal.SIGIO, signal.SIG_DFL)
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    if select.select([pipe], [], [], 0)[0]:  # it was closed before
        os._exit(1)
