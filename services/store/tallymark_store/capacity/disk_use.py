"""Counts the bytes of a store's files, by kind."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.manifests import Manifests

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver

KINDS: Final = ("log", "checkpoints", "event_ids", "month_files", "archive")
_MONTH_FILE_PREFIXES: Final = (*checkpoint.SPILLED, checkpoint.MONTH, checkpoint.TEXTS)


def checkpoint_bytes(manifests: Manifests) -> dict[str, int]:
    """Return the bytes of the checkpoints' files by kind, as of the last `Manifests.measure`."""
    kinds = {"checkpoints": 0, "event_ids": 0, "month_files": 0}
    for number in manifests:
        for name, size in manifests.sizes(number).items():
            kinds[_kind_of_file(name)] += size
    return kinds


def _kind_of_file(name: str) -> str:
    if name.startswith(_MONTH_FILE_PREFIXES):
        return "month_files"
    return "event_ids" if name.startswith(checkpoint.IDS) else "checkpoints"


def archive_bytes(archiver: Archiver | None) -> int:
    """Return the bytes of the archive's files on this disk."""
    if archiver is None:
        return 0
    files = (file for _, archive in archiver.archives.items() for file in archive.manifest.files)
    return archiver.files.cache.bytes + sum(file.bytes for file in files if not file.is_remote)
