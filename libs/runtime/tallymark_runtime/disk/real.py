"""Implements the disk port on the operating system's files."""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from tallymark_framing.system_calls import sync_folder
from tallymark_runtime.disk.file_systems import overwrites_take_space
from tallymark_runtime.disk.mappings import map_file
from tallymark_runtime.disk.port import ByteArray, BytesLike, DiskError, DiskFullError, mapped, raise_error
from tallymark_runtime.system.system_calls import SYNCED_WRITE, has_name, read_at, sync_data, write_at

IOV_MAX = 1_000  # buffers in one write; Linux allows 1,024
# So that no thread uses a folder that another thread has created and not yet synced.
_MAKING = threading.Lock()


class RealFile:
    """A file of the operating system."""

    def __init__(self, descriptor: int, name: str) -> None:
        self._descriptor = descriptor
        self._name = name
        self._takes_space: bool | None = None  # whether overwriting takes space; None until asked

    @property
    def name(self) -> str:
        """The name by which the file was opened."""
        return self._name

    def size(self) -> int:
        """Return the file's length."""
        with mapped("stat", self._name):
            return os.fstat(self._descriptor).st_size

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write all of `parts` from `position` on."""
        self._write(position, parts, 0)

    def write_sync(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write `parts` durably.

        `SYNCED_WRITE` does the write and its sync in one system call, so a thread that does nothing else
        releases the interpreter lock once instead of twice. It doesn't tell which of the two has failed. So
        if a lack of space is likely, and may pass, there are two calls, as on a system without that flag.
        """
        if self._takes_space is None:
            with mapped("stat", self._name):
                self._takes_space = overwrites_take_space(self._descriptor)
        takes_space = self._takes_space
        flags = 0 if takes_space else SYNCED_WRITE
        try:
            self._write(position, parts, flags)
        except DiskFullError as error:
            if takes_space:
                raise
            raise DiskError(error.operation, error.name, error.errno) from error
        if not flags:
            try:
                self.sync()
            except DiskFullError as error:
                raise DiskError(error.operation, error.name, error.errno) from error
        try:
            is_there = has_name(self._descriptor)
        except OSError as error:
            raise_error("sync", self._name, error.errno or errno.EIO, error)
        if not is_there:  # the data directory was deleted
            raise_error("sync", self._name, errno.ENOENT)

    def _write(self, position: int, parts: Sequence[BytesLike], flags: int) -> None:
        if flags and len(parts) > IOV_MAX:
            buffers: Sequence[Any] = parts
            parts = [b"".join(buffers)]  # one call, and so one sync
        try:
            for first in range(0, len(parts), IOV_MAX):
                batch: Sequence[Any] = parts[first : first + IOV_MAX]
                total = sum(map(len, batch))
                written = write_at(self._descriptor, batch, position, flags)
                position += written
                while written < total:  # rare: a signal, or more bytes than one call takes
                    rest = _skip(batch, written)
                    step = write_at(self._descriptor, rest, position, flags)
                    position += step
                    written += step
        except OSError as error:
            raise_error("write", self._name, error.errno or errno.EIO, error)

    def sync(self) -> None:
        """Make the content written so far durable."""
        with mapped("sync", self._name):
            sync_data(self._descriptor)

    def truncate(self, size: int) -> None:
        """Cut or extend the file."""
        with mapped("truncate", self._name):
            os.ftruncate(self._descriptor, size)

    def read(self, position: int, length: int) -> ByteArray:
        """Read up to `length` bytes."""
        with mapped("read", self._name):
            length = max(0, min(length, os.fstat(self._descriptor).st_size - position))
            data = np.empty(length, np.uint8)
            done = 0
            while done < length:
                step = read_at(self._descriptor, [data[done:].data], position + done)
                if step == 0:
                    break  # another process has cut the file
                done += step
            return data[:done]

    def map(self) -> ByteArray:
        """Return a read-only view of the whole file."""
        size = self.size()
        if size == 0:
            return np.empty(0, np.uint8)
        with mapped("map", self._name):
            return map_file(self._descriptor, size)

    def close(self) -> None:
        """Give the descriptor back."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            with mapped("close", self._name):
                os.close(descriptor)


def _skip(parts: Sequence[Any], count: int) -> list[memoryview]:
    """Return what is left of `parts` without the first `count` bytes."""
    rest: list[memoryview] = []
    for part in parts:
        size = len(part)
        if count >= size:
            count -= size
            continue
        rest.append(memoryview(part)[count:])
        count = 0
    return rest


class RealDisk:
    """A folder of the operating system; created when it is missing."""

    _takes_space: bool | None = None  # whether overwriting takes space; None until asked

    def __init__(self, root: Path, *, is_lazy: bool = False) -> None:
        """Create the folder: now, or with `is_lazy` at its first use."""
        self._path = root
        self._is_made = False
        self._lock_descriptor = -1
        if not is_lazy:
            self._make()

    @property
    def _root(self) -> Path:
        if not self._is_made:
            self._make()
        return self._path

    def _make(self) -> None:
        root = self._path
        with _MAKING, mapped("create", str(root)):
            missing = [folder for folder in (root, *root.parents) if not folder.exists()]
            root.mkdir(parents=True, exist_ok=True)
            for folder in missing:
                sync_folder(folder.parent)
        self._is_made = True

    def at(self, folder: str) -> RealDisk:
        """Return the port for a folder inside this one, without touching the disk."""
        return RealDisk(self._path / folder, is_lazy=True)

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        with mapped("list", str(self._root)):
            return sorted(entry.name for entry in self._root.iterdir() if entry.is_file())

    def create(self, name: str) -> RealFile:
        """Create or empty a file."""
        return self._open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)

    def open(self, name: str) -> RealFile:
        """Open an existing file."""
        return self._open(name, os.O_RDWR)

    def _open(self, name: str, flags: int) -> RealFile:
        with mapped("open", name):
            return RealFile(os.open(self._root / name, flags | os.O_CLOEXEC, 0o640), name)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        with mapped("rename", old):
            (self._root / old).replace(self._root / new)

    def remove(self, name: str) -> None:
        """Remove a file."""
        with mapped("remove", name):
            (self._root / name).unlink()

    def sync_dir(self) -> None:
        """Make creations, renames and removals durable."""
        with mapped("sync", str(self._root)):
            sync_folder(self._root)

    def free_bytes(self) -> int:
        """Return how many bytes can still be written."""
        with mapped("stat", str(self._root)):
            status = os.statvfs(self._root)
            return status.f_bavail * status.f_frsize

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten; None if overwriting takes no space."""
        if self._takes_space is None:
            with mapped("stat", str(self._root)):
                descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    self._takes_space = overwrites_take_space(descriptor)
                finally:
                    os.close(descriptor)
        return self.free_bytes() if self._takes_space else None

    def lock(self, name: str) -> None:
        """Take the folder for this process."""
        with mapped("lock", name):
            descriptor = os.open(self._root / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(descriptor)
                raise
            self._lock_descriptor = descriptor  # the end of the process closes it, and so unlocks the folder

    def unlock(self) -> None:
        """Unlock the folder."""
        if self._lock_descriptor >= 0:
            descriptor, self._lock_descriptor = self._lock_descriptor, -1
            os.close(descriptor)
