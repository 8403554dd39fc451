"""Tracks which remote archive files are also cached on this disk, and their eviction order. Pure."""

from __future__ import annotations

import collections
from typing import NamedTuple

from tallymark_store.queries.scan.archived_files import ArchiveFile


class Key(NamedTuple):
    """A cached file of a partition, by its local name."""

    partition: int
    name: str


class Cached(NamedTuple):
    """A cached file, and the remote folder that holds it."""

    folder: str
    file: ArchiveFile


class RemoteCache:
    """Locally cached remote files, in the order of their last use.

    Args:
        bytes_max: the limit for the total size, which only pinned files can exceed.

    Attributes:
        bytes: the total size of the cached files.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._files: collections.OrderedDict[Key, Cached] = collections.OrderedDict()
        self._pins: collections.Counter[Key] = collections.Counter()

    def __contains__(self, key: Key) -> bool:
        return key in self._files

    def files_in_folder(self, folder: str) -> list[ArchiveFile]:
        """Return the cached files of one remote folder."""
        return [cached.file for cached in self._files.values() if cached.folder == folder]

    def add(self, key: Key, cached: Cached) -> None:
        """Register a file that is on the local disk, or is being fetched."""
        if key not in self._files:
            self._files[key] = cached
            self.bytes += cached.file.bytes

    def forget(self, key: Key) -> None:
        """Unregister a file."""
        found = self._files.pop(key, None)
        if found is not None:
            self.bytes -= found.file.bytes

    def mark_used(self, key: Key) -> None:
        """Mark a file as the most recently used."""
        if key in self._files:
            self._files.move_to_end(key)

    def pin(self, key: Key) -> None:
        """Protect a file from eviction until each `pin` is undone by an `unpin`."""
        self._pins[key] += 1

    def unpin(self, key: Key) -> None:
        """Undo one `pin`."""
        assert self._pins[key] > 0, "it was pinned"
        self._pins[key] -= 1
        if not self._pins[key]:
            del self._pins[key]

    def is_pinned(self, key: Key) -> bool:
        """Whether a file is protected from eviction."""
        return key in self._pins

    def files_to_evict(self) -> list[tuple[Key, Cached]]:
        """Return the files to evict to get within the limit, least recently used first.

        Pinned files are never among them.
        """
        found = []
        left = self.bytes
        for key, cached in self._files.items():
            if left <= self._bytes_max:
                break
            if key not in self._pins:
                found.append((key, cached))
                left -= cached.file.bytes
        return found
