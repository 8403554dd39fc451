"""The calls that differ between operating systems and that the SDK needs as well as the servers.

Each name is Linux's call where this Python has it, and otherwise a portable call with the same guarantee. The
choice is made once, at import, so a caller pays nothing for it. `tallymark_runtime.system.system_calls` has
the calls of the servers alone.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

try:
    import fcntl
except ImportError:  # Windows
    _FULL_SYNC = None
else:
    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)

IS_LINUX: Final[bool] = sys.platform == "linux"
IS_MACOS: Final[bool] = sys.platform == "darwin"

# Linux's CLOCK_MONOTONIC stands still while the machine sleeps. On macOS that clock goes on, but
# `time.monotonic` doesn't.
_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
boot_ns: Final[Callable[[], int]] = (
    time.monotonic_ns if _BOOT_CLOCK is None else partial(time.clock_gettime_ns, _BOOT_CLOCK)
)
"""Returns the nanoseconds since some start, time asleep included."""

FSYNC_IS_DURABLE: Final = _FULL_SYNC is None
"""False on macOS, where `fsync` and its relatives leave the bytes in the drive's cache: see fsync(2)."""

_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
_MADV_WIPEONFORK: Final = 18  # of Linux; the module `mmap` doesn't name it
_is_disposable = False


def skip_syncs() -> None:
    """Make `sync_file` do nothing, in a process whose data is deleted when it ends.

    On macOS each sync takes milliseconds.
    """
    global _is_disposable  # noqa: PLW0603
    _is_disposable = True


def sync_file(descriptor: int) -> None:
    """Make the content and the attributes of an open file or folder durable. Raises OSError."""
    if _is_disposable:
        return
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            # A network mount has only `fsync`. Any other error stands: a second sync could succeed though the
            # bytes are lost.
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def sync_folder(folder: Path) -> None:
    """Make the creations, renames and removals in a folder durable. Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def page_wiped_on_fork() -> mmap.mmap | None:
    """Return a page of memory that the child of a fork gets zeroed; None if the system has no such pages."""
    if IS_LINUX:
        page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
        with contextlib.suppress(OSError):
            page.madvise(_MADV_WIPEONFORK)
            return page
    return None
