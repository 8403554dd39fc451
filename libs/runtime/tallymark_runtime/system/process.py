"""Tunes the interpreter and the C library for server processes, and ties a process's lifetime to a pipe.

`tune` is called once, before anything else runs.

Each of these settings removes a measured cost:

- Threads hand over the GIL at the switch interval, 5 ms by default. The log's thread needs the GIL for a few microseconds
  after each sync, and receipts wait for that.
- glibc returns large freed blocks to the operating system, and every column array is such a block, so the next batch takes
  a page fault for each new page. If the blocks are kept, splitting a batch takes a third of the time.
- Each connection and each mapped file uses a file descriptor, and a partition may map several hundred files. A server would
  eventually reach the usual soft limit of 1,024. `tune` raises the soft limit to the hard limit.
- Each full garbage collection scans every object of the compiler and of all modules, which takes tens of milliseconds. These
  objects live as long as the server, so `settle` excludes them from collection.

One more setting is for diagnosis: a process that is killed by a signal such as SIGSEGV or SIGBUS (a bug in a compiled library,
a disk failure under a mapped file) prints each thread's stack to standard error.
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


def open_files_max() -> int:
    """Return how many files the process may have open, sockets included."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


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
