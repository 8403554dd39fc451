"""A disk wrapper that reserves free space for overwrites on copy-on-write file systems.

On such a file system an overwrite needs free space, even in a preallocated file. It fails when the disk is
full, and other programs may fill the disk at any time. A file named `RESERVE` therefore occupies some space
from the start. When an overwrite runs out of space, the reserve is deleted and the overwrite is retried. New
and growing files never use the reserve. An overwrite frees the blocks that it replaces, so `restore` soon
recovers most of the reserve, and all of it once the disk has free space again.

The reserve contains incompressible bytes.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from collections.abc import Awaitable, Callable, Sequence

from tallymark_runtime.disk import ByteArray, BytesLike, Disk, DiskError, DiskFullError, File

NAME = "RESERVE"
RESTORE_S = 5.0  # between two attempts to restore a reserve
_PIECE_BYTES = 1024 * 1024  # written at once

_log = logging.getLogger(__name__)


class Reserve:
    """The file that occupies the reserved space.

    Args:
        disk: the folder that it lies in.
        size: how many bytes the file holds when it is whole.
    """

    def __init__(self, disk: Disk, size: int) -> None:
        self._disk = disk
        self._size = size
        self._lock = threading.Lock()
        self.held_bytes = 0  # the space that the file holds now
        self.releases = 0  # how often overwrites got its space
        if NAME in disk.list():
            file = disk.open(NAME)
            self.held_bytes = file.size()
            file.close()

    @property
    def is_whole(self) -> bool:
        """Whether the file holds all its space."""
        return self.held_bytes >= self._size

    def release(self) -> bool:
        """Give the space to overwrites; return False where there is none. Raises DiskError."""
        with self._lock:
            if not self.held_bytes:
                return False
            self._disk.remove(NAME)
            self._disk.sync_dir()
            self.held_bytes = 0
            self.releases += 1
            return True

    def restore(self) -> bool:
        """Grow the reserve, leaving a quarter of its size free. Return whether the reserve is whole.

        Waits for the disk.

        Raises:
            DiskError: the disk failed otherwise than by a lack of space.
        """
        with self._lock:
            end = min(self._size, self.held_bytes + self._disk.free_bytes() - self._size // 4)
            if end > self.held_bytes:
                try:
                    self._extend(end)
                except DiskFullError:
                    self._disk.remove(NAME)  # the file's size on the disk isn't known now
                    self.held_bytes = 0
            return self.is_whole

    def _extend(self, end: int) -> None:
        rng = random.Random(end)  # noqa: S311 - the bytes are no secret
        file = self._disk.open(NAME) if self.held_bytes else self._disk.create(NAME)
        try:
            for start in range(self.held_bytes, end, _PIECE_BYTES):
                file.write(start, [rng.randbytes(min(_PIECE_BYTES, end - start))])
            file.sync()
        finally:
            file.close()
        self._disk.sync_dir()
        self.held_bytes = end


async def keep(reserve: Reserve, offload: Callable[..., Awaitable[bool]]) -> None:
    """Restore a reserve whenever it was used and the disk has space again.

    `offload` runs calls that wait for the disk.
    """
    while True:
        await asyncio.sleep(RESTORE_S)
        if not reserve.is_whole:
            try:
                await offload(reserve.restore)
            except DiskError as error:
                _log.warning("the reserve for overwrites could not be restored: %s", error)


class ReservedFile:
    """A file whose overwrites may use the reserved space."""

    def __init__(self, file: File, reserve: Reserve) -> None:
        self._file = file
        self._reserve = reserve

    @property
    def name(self) -> str:
        """The name by which the file was opened."""
        return self._file.name

    def size(self) -> int:
        """Return the file's length."""
        return self._file.size()

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write all of `parts` from `position` on."""
        releases = self._reserve.releases
        try:
            self._file.write(position, parts)
        except DiskFullError:
            if not self._has_space_since(releases, position, parts):
                raise
            self._file.write(position, parts)

    def write_sync(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write `parts` durably."""
        releases = self._reserve.releases
        try:
            self._file.write_sync(position, parts)
        except DiskFullError:
            if not self._has_space_since(releases, position, parts):
                raise
            self._file.write_sync(position, parts)

    def _has_space_since(self, releases: int, position: int, parts: Sequence[BytesLike]) -> bool:
        """Return whether the reserve has given its space to overwrites, now or in another thread."""
        if position + sum([len(part) for part in parts]) > self._file.size():
            return False
        return self._reserve.release() or self._reserve.releases > releases

    def sync(self) -> None:
        """Make the content written so far durable."""
        self._file.sync()

    def truncate(self, size: int) -> None:
        """Cut or extend the file."""
        self._file.truncate(size)

    def read(self, position: int, length: int) -> ByteArray:
        """Read up to `length` bytes."""
        return self._file.read(position, length)

    def map(self) -> ByteArray:
        """Return a read-only view of the whole file."""
        return self._file.map()

    def close(self) -> None:
        """Give the descriptor back."""
        self._file.close()


class ReservedDisk:
    """A folder whose files may use the reserved space for overwrites."""

    def __init__(self, disk: Disk, reserve: Reserve) -> None:
        self._disk = disk
        self._reserve = reserve

    def at(self, folder: str) -> ReservedDisk:
        """Return the port for a folder inside this one."""
        return ReservedDisk(self._disk.at(folder), self._reserve)

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        return self._disk.list()

    def create(self, name: str) -> File:
        """Create or empty a file."""
        return ReservedFile(self._disk.create(name), self._reserve)

    def open(self, name: str) -> File:
        """Open an existing file."""
        return ReservedFile(self._disk.open(name), self._reserve)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        self._disk.rename(old, new)

    def remove(self, name: str) -> None:
        """Remove a file."""
        self._disk.remove(name)

    def sync_dir(self) -> None:
        """Make creations, renames and removals durable."""
        self._disk.sync_dir()

    def free_bytes(self) -> int:
        """Return how many bytes can still be written, without the reserve."""
        return self._disk.free_bytes()

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten, with the reserve.

        None where overwriting takes no space.
        """
        space = self._disk.overwrite_bytes()
        return None if space is None else space + self._reserve.held_bytes

    def lock(self, name: str) -> None:
        """Take the folder for this process."""
        self._disk.lock(name)

    def unlock(self) -> None:
        """Unlock the folder."""
        self._disk.unlock()
