"""An in-memory disk that simulates crashes, a full disk, I/O errors and corruption.

It either overwrites in place or behaves like a copy-on-write file system. In copy-on-write mode, every write
needs free space for its blocks, and replaced blocks are freed only at the sync. Zero blocks take no space, as
on a compressing file system.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Sequence

import numpy as np

from tallymark_runtime.disk.port import ByteArray, BytesLike, DiskError, DiskFullError, raise_error

BLOCK_BYTES = 4096  # the unit in which a copy-on-write disk counts
SECTOR_BYTES = 512  # `MemoryDisk.crash` tears writes at sectors, and at any byte if asked to


class _Inode:
    """A file's bytes: as written, as durable, and the changes between the two."""

    def __init__(self) -> None:
        self.data = np.zeros(0, np.uint8)  # the bytes that reads see
        self.durable = np.zeros(0, np.uint8)  # the bytes that survive a crash
        self.pending: list[tuple[int, bytes] | int] = []  # writes (position, bytes) and new lengths, in order
        self.is_removed = False
        self._block_bytes = -1  # the space of the durable bytes on a copy-on-write disk; -1: not counted yet

    @property
    def block_bytes(self) -> int:
        """Return the space that the file takes on a copy-on-write disk."""
        if self._block_bytes < 0:
            whole = _resized(self.durable, blocks_of(len(self.durable)))
            self._block_bytes = int(whole.reshape(-1, BLOCK_BYTES).any(axis=1).sum()) * BLOCK_BYTES
        changes = [change for change in self.pending if not isinstance(change, int)]
        return self._block_bytes + sum(
            [blocks_of(len(content)) for _, content in changes if not _is_zero(content)]
        )

    def apply(self, change: tuple[int, bytes] | int) -> None:
        self._block_bytes = -1
        if isinstance(change, int):
            self.durable = _resized(self.durable, change)
            return
        position, content = change
        if len(self.durable) < position + len(content):
            self.durable = _resized(self.durable, position + len(content))
        self.durable.data[position : position + len(content)] = content

    def settle(self) -> None:
        for change in self.pending:
            self.apply(change)
        self.pending.clear()


def blocks_of(size: int) -> int:
    """Round a number of bytes up to whole blocks."""
    return -(-size // BLOCK_BYTES) * BLOCK_BYTES


def _is_zero(content: bytes) -> bool:
    return content.count(0) == len(content)


def _overlap(change: tuple[int, bytes], position: int, length: int) -> bool:
    return change[0] < position + length and position < change[0] + len(change[1])


def _resized(data: ByteArray, size: int) -> ByteArray:
    """Return `data` cut or zero-filled to `size`; in a new array, as views of the old one may exist."""
    fresh = np.zeros(size, np.uint8)
    if keep := min(size, len(data)):
        fresh[:keep] = data[:keep]
    return fresh


class _Memory:
    """The state that all folders of one `MemoryDisk` share."""

    def __init__(self, capacity: int | None, *, is_copy_on_write: bool) -> None:
        self.capacity = capacity
        self.is_copy_on_write = is_copy_on_write
        self.names: dict[str, _Inode] = {}  # the visible files
        self.durable_names: dict[str, _Inode] = {}  # the files that survive a crash
        self.pending: list[tuple[str, str, _Inode | None]] = []  # (folder, path, new inode or None), in order
        self.faults: list[tuple[str, str, int]] = []  # (operation, part of a name, errno), each used once
        self.locks: set[str] = set()
        self.writes = 0  # calls of write and write_sync, for tests that crash at a certain one

    def used(self) -> int:
        inodes = {id(inode): inode for inode in self.names.values()}.values()
        return sum(inode.block_bytes if self.is_copy_on_write else len(inode.data) for inode in inodes)

    def check_blocks(self, content: bytes, name: str) -> None:
        """Check that a copy-on-write disk has space for new bytes, which don't overwrite the old bytes."""
        if not self.is_copy_on_write or self.capacity is None or _is_zero(content):
            return
        if self.used() + blocks_of(len(content)) > self.capacity:
            raise_error("write", name, errno.ENOSPC)

    def check(self, operation: str, name: str) -> None:
        for index, (wanted, part, number) in enumerate(self.faults):
            if wanted == operation and part in name:
                del self.faults[index]
                raise_error(operation, name, number)


class MemoryFile:
    """A file of a `MemoryDisk`."""

    def __init__(self, memory: _Memory, inode: _Inode, name: str) -> None:
        self._memory = memory
        self._inode = inode
        self._name = name

    @property
    def name(self) -> str:
        """The name by which the file was opened."""
        return self._name

    def size(self) -> int:
        """Return the file's length."""
        return len(self._inode.data)

    def write(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write all of `parts` from `position` on."""
        self._memory.check("write", self._name)
        content = bytes(parts[0]) if len(parts) == 1 else b"".join(map(bytes, parts))
        self._memory.check_blocks(content, self._name)
        self._memory.writes += 1
        inode = self._inode
        end = position + len(content)
        if end > len(inode.data):
            self._grow(end)
        inode.data.data[position:end] = content
        inode.pending.append((position, content))

    def _grow(self, size: int) -> None:
        capacity = None if self._memory.is_copy_on_write else self._memory.capacity
        if capacity is not None and self._memory.used() - len(self._inode.data) + size > capacity:
            raise_error("write", self._name, errno.ENOSPC)
        self._inode.data = _resized(self._inode.data, size)

    def write_sync(self, position: int, parts: Sequence[BytesLike]) -> None:
        """Write `parts` durably. Earlier unsynced writes elsewhere in the file stay unsynced."""
        try:
            self._memory.check("sync", self._name)
        except DiskFullError as error:  # after a sync, a lack of space is a failure like any other
            raise DiskError(error.operation, error.name, error.errno) from error
        self.write(position, parts)
        inode = self._inode
        if inode.is_removed:
            raise_error("sync", self._name, errno.ENOENT)
        _, content = written = inode.pending.pop()  # type: ignore[misc]
        # Earlier writes under the new bytes have reached the disk before them, or never will.
        under = [c for c in inode.pending if isinstance(c, int) or _overlap(c, position, len(content))]
        inode.pending = [change for change in inode.pending if change not in under]
        for change in [*under, written]:
            inode.apply(change)

    def sync(self) -> None:
        """Make the content written so far durable."""
        self._memory.check("sync", self._name)
        self._inode.settle()

    def truncate(self, size: int) -> None:
        """Cut or extend the file."""
        if size > len(self._inode.data):
            self._grow(size)
        else:
            self._inode.data = _resized(self._inode.data, size)
        self._inode.pending.append(size)

    def read(self, position: int, length: int) -> ByteArray:
        """Read up to `length` bytes."""
        self._memory.check("read", self._name)
        return self._inode.data[position : position + max(0, length)].copy()

    def map(self) -> ByteArray:
        """Return a read-only view of the whole file."""
        self._memory.check("map", self._name)
        view = self._inode.data[:]
        view.flags.writeable = False
        return view

    def close(self) -> None:
        """Do nothing: there is no descriptor."""


class MemoryDisk:
    """An in-memory disk that simulates crashes, a full disk, I/O errors and corruption.

    `capacity` bounds the bytes of all its files; None means no bound, and can be changed at any time. With
    `is_copy_on_write` overwriting takes space, too.
    """

    def __init__(self, capacity: int | None = None, *, is_copy_on_write: bool = False) -> None:
        self._memory = _Memory(capacity, is_copy_on_write=is_copy_on_write)
        self._folder = ""
        self._lock = ""  # the name that `lock` took

    @property
    def capacity(self) -> int | None:
        """The number of bytes that fit on the disk."""
        return self._memory.capacity

    @capacity.setter
    def capacity(self, value: int | None) -> None:
        self._memory.capacity = value

    @property
    def write_count(self) -> int:
        """The number of writes so far."""
        return self._memory.writes

    def at(self, folder: str) -> MemoryDisk:
        """Return the port for a folder inside this one, on the same memory."""
        inner = MemoryDisk.__new__(MemoryDisk)
        inner._memory = self._memory
        inner._folder = f"{self._folder}{folder}/"
        inner._lock = ""
        return inner

    def list(self) -> list[str]:
        """Return the names of the files here, sorted."""
        skip = len(self._folder)
        inside = [path[skip:] for path in self._memory.names if path.startswith(self._folder)]
        return sorted([name for name in inside if "/" not in name])

    def create(self, name: str) -> MemoryFile:
        """Create or empty a file."""
        self._memory.check("create", name)
        path = self._folder + name
        inode = self._memory.names.get(path)
        if inode is None:
            inode = _Inode()
            self._change(path, inode)
        else:
            inode.data = np.zeros(0, np.uint8)
            inode.pending.append(0)
        return MemoryFile(self._memory, inode, name)

    def open(self, name: str) -> MemoryFile:
        """Open an existing file."""
        self._memory.check("open", name)
        return MemoryFile(self._memory, self._inode(name, "open"), name)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        self._memory.check("rename", old)
        inode = self._inode(old, "rename")
        # This is one change in the journal: after a crash between two changes the file would exist twice or
        # not at all.
        del self._memory.names[self._folder + old]
        self._memory.names[self._folder + new] = inode
        self._memory.pending.append((self._folder, f"{self._folder}{old}\0{self._folder}{new}", inode))

    def remove(self, name: str) -> None:
        """Remove a file."""
        self._memory.check("remove", name)
        self._inode(name, "remove")
        self._change(self._folder + name, None)

    def sync_dir(self) -> None:
        """Make creations, renames and removals in this folder durable."""
        self._memory.check("sync_dir", self._folder)
        memory = self._memory
        for folder, path, inode in memory.pending:
            if folder == self._folder:
                self._settle(path, inode)
        memory.pending = [change for change in memory.pending if change[0] != self._folder]

    def free_bytes(self) -> int:
        """Return how many bytes can still be written."""
        capacity = self._memory.capacity
        return 1 << 60 if capacity is None else max(0, capacity - self._memory.used())

    def overwrite_bytes(self) -> int | None:
        """Return how many stored bytes can still be overwritten; None if overwriting takes no space."""
        return self.free_bytes() if self._memory.is_copy_on_write else None

    def lock(self, name: str) -> None:
        """Take the folder until the next crash."""
        if self._folder + name in self._memory.locks:
            raise_error("lock", name, errno.EWOULDBLOCK)
        self._memory.locks.add(self._folder + name)
        self._lock = self._folder + name

    def unlock(self) -> None:
        """Unlock the folder."""
        self._memory.locks.discard(self._lock)

    def fail_next(self, operation: str, *, name: str = "", number: int = errno.EIO) -> None:
        """Make the next such operation on a file whose name contains `name` fail.

        Operations: create, open, write, sync, read, map, rename, remove, sync_dir.
        """
        self._memory.faults.append((operation, name, number))

    def flip_bit(self, name: str, position: int, bit: int = 0) -> None:
        """Let one stored bit rot."""
        inode = self._inode(name, "open")
        inode.settle()
        inode.durable[position] ^= 1 << bit
        inode.data[position] ^= 1 << bit

    def overwrite(self, name: str, position: int, content: bytes) -> None:
        """Replace stored bytes without a write of the program."""
        inode = self._inode(name, "open")
        inode.settle()
        inode.apply((position, content))
        inode.data[position : position + len(content)] = np.frombuffer(content, np.uint8)

    def cut(self, name: str, size: int) -> None:
        """Shorten a stored file without a call of the program."""
        inode = self._inode(name, "open")
        inode.settle()
        inode.data = _resized(inode.data, size)
        inode.apply(size)

    def crash(self, rng: random.Random, *, torn: bool = True, lose_all: bool = False) -> None:
        """Lose power. Durable bytes survive; of the others any part may.

        Unsynced writes survive whole or not at all, each by itself and in any order; with `torn` also in part
        (any set of their sectors, or up to any byte). Names survive up to some point of their history. With
        `lose_all` only durable bytes and names survive. Open files must not be used afterwards.
        """
        memory = self._memory
        memory.locks.clear()
        memory.faults.clear()
        keep = 0 if lose_all else rng.randint(0, len(memory.pending))
        for _, path, inode in memory.pending[:keep]:
            self._settle(path, inode)
        memory.pending.clear()
        memory.names = dict(memory.durable_names)
        for inode in {id(i): i for i in memory.names.values()}.values():
            for change in [] if lose_all else inode.pending:
                self._survive(inode, change, rng, torn)
            inode.pending.clear()
            inode.data = inode.durable.copy()

    @staticmethod
    def _survive(inode: _Inode, change: tuple[int, bytes] | int, rng: random.Random, torn: bool) -> None:
        fate = rng.randrange(4 if torn else 2)
        if fate == 0:
            return
        if fate == 1 or isinstance(change, int):
            inode.apply(change)
            return
        position, content = change
        if fate == 2:
            inode.apply((position, content[: rng.randint(0, len(content))]))
            return
        first = 0
        while first < len(content):
            last = min(len(content), first + SECTOR_BYTES - (position + first) % SECTOR_BYTES)
            if rng.random() < 0.5:
                inode.apply((position + first, content[first:last]))
            first = last

    def _inode(self, name: str, operation: str) -> _Inode:
        inode = self._memory.names.get(self._folder + name)
        if inode is None:
            raise_error(operation, name, errno.ENOENT)
        return inode

    def _change(self, path: str, inode: _Inode | None) -> None:
        if inode is None:
            self._memory.names.pop(path).is_removed = True
        else:
            self._memory.names[path] = inode
        self._memory.pending.append((self._folder, path, inode))

    def _settle(self, path: str, inode: _Inode | None) -> None:
        names = self._memory.durable_names
        if "\0" in path:
            old, path = path.split("\0")
            names.pop(old, None)
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode
