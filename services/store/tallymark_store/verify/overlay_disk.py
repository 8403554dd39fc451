"""A disk overlay that keeps changes in memory, so that recovery can run without modifying the log.

New files exist only in memory. Removals and renames are visible only through this object. Writes to files on
the real disk are discarded: recovery only rewrites existing bytes, zeros a torn tail and writes markers, and
never reads any of them back.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from tallymark_runtime.disk import ByteArray, BytesLike, Disk, File, FileMissingError, MemoryDisk


class _WriteIgnoringFile:
    """A file of the real disk. Writes to it are ignored."""

    def __init__(self, file: File) -> None:
        self._file = file
        self.name = file.name

    def size(self) -> int:
        return self._file.size()

    def read(self, position: int, length: int) -> ByteArray:
        return self._file.read(position, length)

    def map(self) -> ByteArray:
        return self._file.map()

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Do nothing."""

    def write_sync(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Do nothing."""

    def sync(self) -> None:
        """Do nothing."""

    def truncate(self, size: int) -> None:
        """Do nothing."""

    def close(self) -> None:
        self._file.close()


class OverlayDisk:
    """A folder of another disk, with changes that are in memory only."""

    def __init__(self, base: Disk) -> None:
        self._base = base
        self._memory = MemoryDisk()
        self._names: dict[str, str] = {name: name for name in base.list()}  # maps visible to real names
        self._inner: dict[str, OverlayDisk] = {}

    def at(self, folder: str) -> OverlayDisk:
        """Return the overlay of a subfolder."""
        if folder not in self._inner:
            self._inner[folder] = OverlayDisk(self._base.at(folder))
        return self._inner[folder]

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        return sorted({*self._names, *self._memory.list()})

    def create(self, name: str) -> File:
        """Create a file in memory."""
        self._names.pop(name, None)
        return self._memory.create(name)

    def open(self, name: str) -> File:
        """Open a file."""
        if name in self._names:
            return _WriteIgnoringFile(self._base.open(self._names[name]))
        return self._memory.open(name)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        if old in self._names:
            if new in self._memory.list():
                self._memory.remove(new)
            self._names[new] = self._names.pop(old)
            return
        self._memory.rename(old, new)
        self._names.pop(new, None)

    def remove(self, name: str) -> None:
        """Hide a file."""
        if name in self._names:
            del self._names[name]
        elif name in self._memory.list():
            self._memory.remove(name)
        else:
            raise FileMissingError("remove", name, errno.ENOENT)

    def sync_dir(self) -> None:
        """Do nothing."""

    def free_bytes(self) -> int:
        """Return how many bytes can still be written."""
        return self._memory.free_bytes()

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten."""
        return self._memory.overwrite_bytes()

    def lock(self, name: str) -> None:
        """Do nothing: the caller has locked the real disk."""

    def unlock(self) -> None:
        """Do nothing."""
