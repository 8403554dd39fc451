"""Counts the bytes of a store's files, by kind."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from tallymark_runtime.disk import Disk, FileMissingError
from tallymark_store.checkpoints import checkpoint

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver

KINDS: Final = ("log", "checkpoints", "event_ids", "month_files", "archive")
_OF_MONTHS: Final = (*checkpoint.SPILLED, checkpoint.MONTH, checkpoint.TEXTS)


class CheckpointSizes:
    """The sizes of the files that checkpoints list. A listed file never changes, so each is opened once.

    Args:
        folder_of: returns the folder of a partition's checkpoint.
    """

    def __init__(self, folder_of: Callable[[int], Disk]) -> None:
        self._folder_of = folder_of
        self._sizes: dict[tuple[int, str], int] = {}  # by partition and name

    def count(self, names: Mapping[int, Sequence[str]]) -> dict[str, int]:
        """Return by kind the bytes of some files of each partition. Waits for the disk, and raises DiskError."""
        sizes = {}
        for number, listed in names.items():
            for name in listed:
                with contextlib.suppress(FileMissingError):  # a newer checkpoint has replaced it
                    sizes[number, name] = self._sizes.get((number, name)) or self._size_of(number, name)
        self._sizes = sizes
        kinds = {"checkpoints": 0, "event_ids": 0, "month_files": 0}
        for (_, name), size in sizes.items():
            kinds[_kind_of(name)] += size
        return kinds

    def _size_of(self, number: int, name: str) -> int:
        with contextlib.closing(self._folder_of(number).open(name)) as file:
            return file.size()


def _kind_of(name: str) -> str:
    if name.startswith(_OF_MONTHS):
        return "month_files"
    return "event_ids" if name.startswith(checkpoint.IDS) else "checkpoints"


def archive_bytes(archiver: Archiver | None) -> int:
    """Return the bytes of the archive's files on this disk."""
    if archiver is None:
        return 0
    files = (file for _, archive in archiver.archives.items() for file in archive.manifest.files)
    return archiver.files.cache.bytes + sum(file.bytes for file in files if not file.at_home)
