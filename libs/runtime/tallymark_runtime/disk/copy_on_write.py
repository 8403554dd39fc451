"""A folder that begins as a copy of another folder, and copies a file only when that file is written.

The original never changes. New and written files are in a scratch folder, under numbers. Names are only in
memory, so nothing here is durable.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import threading
from collections.abc import Sequence
from typing import Final

from tallymark_runtime.disk.port import ByteArray, BytesLike, Disk, File, FileMissingError

_PIECE_BYTES: Final = 1 << 20


class _Scratch:
    """The scratch folder. Its lock guards the names and the copying of all folders."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.lock = threading.RLock()
        self._numbers = itertools.count()

    def create(self) -> File:
        return self.disk.create(str(next(self._numbers)))


class _Place:
    """Where a file's bytes are. All its handles share this object, so they all see a write."""

    def __init__(self, disk: Disk, name: str) -> None:
        self.disk, self.name = disk, name
        self.handles: list[_CopyOnWriteFile] = []


class _CopyOnWriteFile:
    """An open file. A view from `map` doesn't show the writes that make the copy."""

    def __init__(self, name: str, place: _Place, scratch: _Scratch) -> None:
        self.name = name
        self._place = place
        self._scratch = scratch
        self._files = [place.disk.open(place.name)]  # a thread may still read the original
        place.handles.append(self)

    def _writable(self) -> File:
        place, scratch = self._place, self._scratch
        with scratch.lock:
            if place.disk is not scratch.disk:
                with contextlib.closing(scratch.create()) as copy:
                    for position in range(0, self.size(), _PIECE_BYTES):
                        copy.write(position, [self.read(position, _PIECE_BYTES)])
                place.disk, place.name = scratch.disk, copy.name
                for handle in place.handles:
                    handle.reopen()
        return self._files[-1]

    def reopen(self) -> None:
        self._files.append(self._place.disk.open(self._place.name))

    def size(self) -> int:
        return self._files[-1].size()

    def read(self, position: int, length: int) -> ByteArray:
        return self._files[-1].read(position, length)

    def map(self) -> ByteArray:
        return self._files[-1].map()

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        self._writable().write(position, parts)

    write_sync = write

    def sync(self) -> None:
        """Do nothing."""

    def truncate(self, size: int) -> None:
        self._writable().truncate(size)

    def close(self) -> None:
        with self._scratch.lock:
            if self in self._place.handles:
                self._place.handles.remove(self)
        for file in self._files:
            file.close()


class CopyOnWriteDisk:
    """A copy of `original`, which nobody may change meanwhile. The caller deletes `scratch` afterwards."""

    def __init__(self, original: Disk, scratch: Disk | _Scratch) -> None:
        self._original = original
        self._scratch = scratch if isinstance(scratch, _Scratch) else _Scratch(scratch)
        self._places = {name: _Place(original, name) for name in original.list()}
        self._inner: dict[str, CopyOnWriteDisk] = {}

    def at(self, folder: str) -> CopyOnWriteDisk:
        """Return the copy of a folder inside this one."""
        with self._scratch.lock:
            if folder not in self._inner:
                self._inner[folder] = CopyOnWriteDisk(self._original.at(folder), self._scratch)
            return self._inner[folder]

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        with self._scratch.lock:
            return sorted(self._places)

    def create(self, name: str) -> File:
        """Create or empty a file."""
        with self._scratch.lock, contextlib.closing(self._scratch.create()) as file:
            self._put(name, _Place(self._scratch.disk, file.name))
            return self.open(name)

    def open(self, name: str) -> File:
        """Open an existing file."""
        with self._scratch.lock:
            return _CopyOnWriteFile(name, self._find("open", name), self._scratch)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        with self._scratch.lock:
            place = self._find("rename", old)
            del self._places[old]
            self._put(new, place)

    def remove(self, name: str) -> None:
        """Remove a file."""
        with self._scratch.lock:
            place = self._find("remove", name)
            del self._places[name]
            if place.disk is self._scratch.disk:
                place.disk.remove(place.name)

    def _find(self, operation: str, name: str) -> _Place:
        if name not in self._places:
            raise FileMissingError(operation, name, errno.ENOENT)
        return self._places[name]

    def _put(self, name: str, place: _Place) -> None:
        if name in self._places:
            self.remove(name)
        self._places[name] = place

    def sync_dir(self) -> None:
        """Do nothing."""

    def free_bytes(self) -> int:
        """Return how many bytes can still be written."""
        return self._scratch.disk.free_bytes()

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten; None if overwriting takes no space."""
        return self._scratch.disk.overwrite_bytes()

    def lock(self, name: str) -> None:
        """Do nothing: no other process sees this folder."""

    def unlock(self) -> None:
        """Do nothing."""
