"""The disk port: the few file operations that durable state needs. It has a real and an in-memory version.

A `Disk` is a folder. Names are file names within it, and `at(folder)` returns the same port for a subfolder.
Only the following is guaranteed to be durable:

- bytes: after `File.sync`, or after `File.write_sync` returns, for the bytes of that call;
- names (create, rename, remove): after `Disk.sync_dir`.

Anything else may survive a crash completely, partly or not at all.

`RealDisk` uses POSIX. `MemoryDisk` tracks synced and unsynced bytes separately, so `crash` can lose or tear
unsynced writes; it can also simulate I/O errors, a full disk and corruption. Both pass the same contract
tests. Every `OSError` becomes a `DiskError`. Callers can distinguish a full disk (`DiskFullError`) and a
missing file (`FileMissingError`) from all other errors, after which the file's content is unknown.

Overwriting existing bytes needs no free space, except on copy-on-write file systems (`Disk.overwrite_bytes`,
`file_systems`).
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from typing import NoReturn, Protocol

import numpy as np
import numpy.typing as npt

BytesLike = bytes | bytearray | memoryview | npt.NDArray[np.uint8]
"""Bytes to write: any contiguous run. They aren't copied, so they mustn't change until they are written."""

ByteArray = npt.NDArray[np.uint8]


class DiskError(Exception):
    """A file operation failed; `errno` says how.

    After a failed write or sync the file's content is unknown.
    """

    def __init__(self, operation: str, name: str, number: int) -> None:
        super().__init__(f"{operation} {name!r}: {os.strerror(number)}")
        self.operation = operation
        self.name = name
        self.errno = number

    @property
    def is_bad_sector(self) -> bool:
        """Whether the disk could not read its bytes, which then count as damaged."""
        return self.operation == "read" and self.errno == errno.EIO


class DiskFullError(DiskError):
    """The disk is full, or the quota is exhausted."""


class FileMissingError(DiskError):
    """The named file does not exist."""


_KINDS: dict[int | None, type[DiskError]] = {
    errno.ENOSPC: DiskFullError,
    errno.EDQUOT: DiskFullError,
    errno.ENOENT: FileMissingError,
}


def raise_error(operation: str, name: str, number: int, cause: OSError | None = None) -> NoReturn:
    """Raise the `DiskError` that callers know for an error number."""
    raise _KINDS.get(number, DiskError)(operation, name, number) from cause


@contextlib.contextmanager
def mapped(operation: str, name: str) -> Iterator[None]:
    """Turn an `OSError` inside into the `DiskError` that callers know."""
    try:
        yield
    except OSError as error:
        raise_error(operation, name, error.errno or errno.EIO, error)


class File(Protocol):
    """An open file. Positions and lengths are bytes."""

    @property
    def name(self) -> str:
        """The name by which the file was opened."""
        ...

    def size(self) -> int:
        """Return the file's length."""
        ...

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write all of `parts`, one after the other, from `position` on; durable after `sync`."""
        ...

    def write_sync(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write like `write`, and return only when these bytes are durable.

        Raises:
            DiskFullError: there was no space for these bytes, and nothing was synced. They may be written
                again.
            FileMissingError: the file was removed, so its bytes would be lost with the process.
            DiskError: the file's content is unknown.
        """
        ...

    def sync(self) -> None:
        """Make the content written so far durable (and the length, as far as reading it back needs it)."""
        ...

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes, or extend it with zeros."""
        ...

    def read(self, position: int, length: int) -> ByteArray:
        """Read up to `length` bytes; fewer only at the end of the file."""
        ...

    def map(self) -> ByteArray:
        """Return a read-only view of the whole file at its present length; later writes show in it.

        The view stays valid after `close` and after the file's removal, and keeps no descriptor. `mappings`
        loads and releases its pages.
        """
        ...

    def close(self) -> None:
        """Give the descriptor back; closing twice is allowed."""
        ...


class Disk(Protocol):
    """A folder of files."""

    def at(self, folder: str) -> Disk:
        """Return the port for a folder inside this one, without waiting.

        Its first use creates it durably if it is missing.
        """
        ...

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        ...

    def create(self, name: str) -> File:
        """Create a file, or empty an existing one, for reading and writing."""
        ...

    def open(self, name: str) -> File:
        """Open an existing file for reading and writing."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Give a file another name, replacing what had it; atomic, durable after `sync_dir`."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file; durable after `sync_dir`."""
        ...

    def sync_dir(self) -> None:
        """Make creations, renames and removals in this folder durable."""
        ...

    def free_bytes(self) -> int:
        """Return how many bytes can still be written."""
        ...

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten; None if overwriting takes no space."""
        ...

    def lock(self, name: str) -> None:
        """Take the folder for this process, through a file of that name, until the process ends.

        Raises `DiskError` (EWOULDBLOCK) when another process has it.
        """
        ...

    def unlock(self) -> None:
        """Unlock the folder, if `lock` has locked it, before the process ends."""
        ...
