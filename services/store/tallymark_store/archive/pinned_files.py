"""Tracks the archive files that must stay on disk because they are being read."""

from __future__ import annotations

from collections.abc import Iterable

from tallymark_store.queries.scan.archived_files import ArchiveFile


class PinnedFiles:
    """Files that stay on disk until their reader unpins them, even if no manifest lists them."""

    def __init__(self) -> None:
        self._pins: dict[object, tuple[int, tuple[ArchiveFile, ...]]] = {}  # by reader: partition and files

    def pin(self, reader: object, partition: int, files: Iterable[ArchiveFile]) -> None:
        """Pin files of a partition's archive for a reader, replacing the reader's previous pins."""
        self._pins[reader] = partition, tuple(files)

    def unpin(self, reader: object) -> None:
        """Release the files of a reader, if it has any."""
        self._pins.pop(reader, None)

    def files_of(self, partition: int) -> list[ArchiveFile]:
        """Return the pinned files of a partition's archive."""
        return [file for number, files in self._pins.values() if number == partition for file in files]

    def names(self, partition: int) -> frozenset[str]:
        """Return the names of the pinned files of a partition's archive."""
        return frozenset(file.name for file in self.files_of(partition))
