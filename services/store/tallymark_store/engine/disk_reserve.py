"""Checks free disk space before writing files other than the log.

The log stops accepting events when its disk is full. A file that can wait is therefore not started if it
might not fit, and a partly written file is removed after a failure.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator

import msgspec

from tallymark_runtime.disk import Disk, DiskError, DiskFullError


class DiskReserve(msgspec.Struct, frozen=True):
    """The disk space that files other than the log must leave free."""

    reserve_bytes: int

    def check(self, disk: Disk, name: str, size: int) -> None:
        """Check that a file of `size` bytes fits.

        Raises:
            DiskFullError: the file doesn't fit, or would use the reserved space.
        """
        self.check_free(disk.free_bytes(), name, size)

    def check_free(self, free_bytes: int, name: str, size: int) -> None:
        """Like `check`, for a disk that has `free_bytes` free."""
        if free_bytes < size + self.reserve_bytes:
            raise DiskFullError("make room for", name, errno.ENOSPC)

    @contextlib.contextmanager
    def removed_on_failure(self, disk: Disk, name: str) -> Iterator[None]:
        """Remove a file if the block that writes it fails."""
        try:
            yield
        except BaseException:
            # If the removal fails too, the next cleanup of the folder removes the file.
            with contextlib.suppress(DiskError):
                disk.remove(name)
            raise


NO_RESERVE = DiskReserve(0)
