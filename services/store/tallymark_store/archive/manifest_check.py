"""Judges whether the manifest in an archive's folder is the right one, without changing anything.

Nothing lists the manifest, so the evidence is the folder and the log. A crash leaves unlisted files, but only
with events that the log or the listed files have too. Any other unlisted file may be the only copy of its
events, and shows that the manifest is missing, stale or another archive's.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.immutable_files import Fault, FileDamagedError, FileEntry, ImmutableFile
from tallymark_store.partition.folder import folder
from tallymark_store.queries.scan.archived_files import CACHED
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.whole_files import read_file

REPLICAS_FILE: Final = "HOMES.json"  # lists this store's replicas that may have remote objects


class Found(NamedTuple):
    """What an archive's folder has."""

    manifest: Manifest | None  # None unless it is this replica's. It is stale if there is a `problem`
    problem: str = ""  # how the manifest is damaged, or ""
    damaged: tuple[FileDamagedError, ...] = ()  # the listed files that are missing, or have another length
    not_local: tuple[str, ...] = ()  # the listed files that are only in remote storage


def examine(
    root: Disk, number: int, copy_id: str, log_start: int, pinned: Collection[str], evidence: str
) -> Found:
    """Read a replica's manifest, and compare it with the folder. `root` is the folder of all archives.

    `evidence` is from `evidence_of_archive`: the folder may be gone as a whole.

    Raises DiskError.
    """
    disk = root.at(folder(number))
    try:
        manifest = manifests.load(disk)
    except ArchiveError as error:
        return Found(None, str(error))
    except DiskError as error:
        if not error.is_bad_sector or _is_readable(disk):
            raise
        return Found(None, f"the archive's manifest can't be read: {error}")
    if manifest is not None and manifest.partition != number:
        return Found(None, f"the archive's manifest belongs to partition {manifest.partition}")
    names = set(disk.list())
    if manifest is None or manifest.copy_id != copy_id:
        # A discarded replica's files are replaced only by a snapshot's archive, or by a log that begins at 0.
        earlier = manifest or Manifest(number, "")
        is_needed = log_start > 0 and (
            evidence
            or earlier.files
            or earlier.end_offset >= log_start
            or _only_copy(earlier, {name for name in names if not name.startswith(CACHED)}, pinned, log_start)
            or has_uploaded(root, number, copy_id)
        )
        problem = (
            "the archive's manifest is missing"
            if manifest is None
            else "the archive's manifest belongs to another replica"
        )
        return Found(None, problem if is_needed else "")
    if name := _only_copy(manifest, names, pinned, log_start):
        return Found(manifest, f"the archive's manifest is stale: it doesn't list {name}")
    damaged = []
    for file in manifest.files:
        try:
            if not file.is_remote:
                StoredFile(disk, number, file).open()
        except FileDamagedError as error:
            damaged.append(error)
    not_local = tuple(file.name for file in manifest.files if file.is_remote and file.local_name not in names)
    return Found(manifest, "", tuple(damaged), not_local)


def _is_readable(disk: Disk) -> bool:
    """Read the manifest once more, because a single failed read may be transient."""
    try:
        read_file(disk, manifests.NAME)
    except DiskError:
        return False
    return True


def _only_copy(manifest: Manifest, names: set[str], pinned: Collection[str], log_start: int) -> str:
    """Return an unlisted file with events that neither the log nor the listed files have, or ""."""
    missing = [file for file in manifest.files if not file.is_remote and file.name not in names]
    for name in sorted(names.difference(pinned, (file.local_name for file in manifest.files))):
        if (parts := manifests.parse_file_name(name)) is None:
            continue
        start, end = parts[0], min(parts[1], log_start)
        replaces = any(file.start_offset < end and file.end_offset > start for file in missing)
        if start < end and (end > manifest.end_offset or replaces):
            return name
    return ""


class StoppedStore(NamedTuple):
    """The folder of a store that isn't running, and the numbers of its partitions."""

    disk: Disk
    numbers: Collection[int]


def evidence_of_archive(
    number: int, copy_id: str | None, archived_by: str, stopped: StoppedStore | None = None
) -> str:
    """Return the evidence that a replica had an archive, or "". `archived_by` is as in `Partition`.

    A log that begins late is no evidence, because the replica may have started from a snapshot. With
    archiving on, a manifest then says where the archive begins. If archiving was never on, there is no
    archive at all, and no log segment was ever removed.

    The folder counts only if the store is `stopped`: a running store creates its archives one by one.
    """
    found = "" if stopped is None else _evidence_in_folder(number, *stopped)
    return found or ("the checkpoint says that there was one" if archived_by == copy_id else "")


def _evidence_in_folder(number: int, store: Disk, numbers: Collection[int]) -> str:
    root = store.at("archive")
    names = root.at(folder(number)).list()
    if manifests.NAME in names:
        return ""  # `examine` judges it
    if manifests.LACKS in names:
        return "it was not in the backup that this was restored from"
    if any(name.startswith("events-") for name in names):
        return "archive files exist, but no manifest"
    for other in numbers:
        if manifests.NAME in root.at(folder(other)).list():
            return f"archiving was on, as the archive of partition {other} shows"
    if "wal-0000000000000000.seg" not in store.at("wal").list():
        return "files of the log were removed, which happens only after their events are archived"
    return ""


def has_uploaded(root: Disk, number: int, copy_id: str) -> bool:
    """Return whether a replica may have remote objects. Raises DiskError."""
    try:
        return (number, copy_id) in replicas_with_uploads(root)
    except ArchiveError:
        return True


def replicas_with_uploads(root: Disk) -> set[tuple[int, str]]:
    """Return the partition and id of each replica that may have remote objects.

    Raises ArchiveError, DiskError.
    """
    try:
        return set(msgspec.json.decode(read_file(root, REPLICAS_FILE), type=list[tuple[int, str]]))
    except FileMissingError:
        return set()
    except msgspec.DecodeError as error:
        raise ArchiveError(f"{REPLICAS_FILE} in the archive's folder can't be read: {error}") from None


class _ManifestFile(ImmutableFile):
    @property
    def contents(self) -> str:
        return "the list of the archive's files"


def manifest_damage(disk: Disk, number: int, problem: str) -> ArchiveDamagedError:
    """Return the error for a damaged manifest."""
    file = _ManifestFile(disk, number, manifests.NAME, FileEntry(0, 0))
    return ArchiveDamagedError(file, problem, -1, Fault.FOREIGN, listed=None)
