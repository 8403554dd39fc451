"""A read-only variant of `RealDisk`, for inspecting a data directory.

It creates nothing, not even a missing folder, and opens files read-only. Methods that would change the folder
raise a `DiskError` (EROFS).
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

from tallymark_runtime.disk import DiskError, RealDisk, RealFile
from tallymark_runtime.disk.port import mapped


class ReadOnlyDisk(RealDisk):
    """A folder that may be missing; a missing folder has no files."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, is_lazy=True)

    def _make(self) -> None:
        """Leave a missing folder missing."""

    def at(self, folder: str) -> ReadOnlyDisk:
        """Return the port for a folder inside this one."""
        return ReadOnlyDisk(self._root / folder)

    def list(self) -> list[str]:
        """Return the names of the files here, sorted; none where there is no such folder."""
        return super().list() if self._root.is_dir() else []

    def open(self, name: str) -> RealFile:
        """Open a file for reading."""
        return self._open(name, os.O_RDONLY)

    def create(self, name: str) -> RealFile:
        """Refuse."""
        raise DiskError("create", name, errno.EROFS)

    def rename(self, old: str, new: str) -> None:  # noqa: ARG002
        """Refuse."""
        raise DiskError("rename", old, errno.EROFS)

    def remove(self, name: str) -> None:
        """Refuse."""
        raise DiskError("remove", name, errno.EROFS)

    def lock(self, name: str) -> None:
        """Lock the folder for this process if the lock file exists: without it no process has the folder.

        Raises `DiskError` (EWOULDBLOCK) when another process has it.
        """
        if name not in self.list():
            return
        with mapped("lock", name):
            descriptor = os.open(self._root / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(descriptor)
                raise
            self._lock_descriptor = descriptor
