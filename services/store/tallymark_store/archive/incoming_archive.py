"""Stages an archive that arrives with a snapshot, under temporary names in the partition's archive folder.

A replica that installs a snapshot of offset X also receives the events below X: the sender's files, except
those that it already has. Stores archive independently, so the sender's archive may extend beyond X. The file
that contains X is then cut, so that the archive ends where the log begins. The result carries this replica's
id.

The sender's archive may begin later, have gaps or damaged files, or not exist. Activation deletes every other
file of the folder, so those offsets are first filled from all that the folder has (`_with_local_events`).
Committed events are the same on every replica, so it doesn't matter which replica wrote a file, or whether a
manifest lists it. Offsets that nothing fills become gaps.

A file that is damaged at the sender isn't sent. It stays listed, so it is damaged here too, and can be put
back. If only a part of it is needed, a `placeholder` is listed for that part. A gap there would let this
replica count as intact, and have replicas discarded that still have the events. The steps on disk::

    in-events-<from>-<to>.parquet ...              incomplete: kept for a retry, removed at startup
    in-events-... in-MANIFEST.json                 complete: activated once the log from X on is on disk
    events-... in-events-... in-MANIFEST.json      the files are being renamed
    events-... in-MANIFEST.json MANIFEST.json      active; in-MANIFEST.json and unlisted files are removed

`activate` runs these steps, resuming after the last completed step. The snapshot's checkpoint is published
only afterwards, so startup calls `activate` (again) when it finds a log without a checkpoint.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive import listing
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.cut import write_offset_range
from tallymark_store.archive.manifest import INCOMING, ArchiveError, Manifest
from tallymark_store.archive.parquet_files import offsets_metadata
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped
from tallymark_store.whole_files import read_file, replace_file

MANIFEST_BYTES_MAX = 64 * 1024 * 1024  # limits a received manifest to a few hundred thousand files
_FILE_BYTES_MAX = 1 << 44
_STAGED = INCOMING + manifests.NAME


def staged_name(name: str) -> str:
    """Return a file's temporary name while it is being received."""
    return INCOMING + name


def decode_offered_manifest(data: bytes, partition: int, offset: int) -> Manifest:
    """Decode and validate the manifest that was sent with a snapshot of `offset`.

    Raises:
        ArchiveError: the manifest is damaged, belongs to another partition, or ends below the snapshot.
    """
    manifest = manifests.decode(data)
    if manifest.partition != partition or manifest.end_offset < offset:
        raise ArchiveError(
            f"the offered archive belongs to partition {manifest.partition}, and ends at offset "
            f"{manifest.end_offset}"
        )
    if any(not 0 < file.bytes <= _FILE_BYTES_MAX for file in manifest.files):
        raise ArchiveError("the offered archive has a file with an invalid size")
    return manifest


def plan_downloads(disk: Disk, manifest: Manifest, offset: int) -> list[int]:
    """Return the indexes of the offered files that must be fetched for a snapshot of `offset`.

    A file from this replica's archive or from an earlier attempt is reused if its checksum matches. Other
    incoming files are removed.

    Raises:
        DiskError: the disk can't be read.
    """
    wanted = {
        file.name: index
        for index, file in enumerate(manifest.files)
        if file.start_offset < offset and not file.is_damaged
    }
    names = set(disk.list())
    if _STAGED in names:
        disk.remove(_STAGED)
        disk.sync_dir()
    for name in names:
        if name.startswith(INCOMING) and name != _STAGED and name[len(INCOMING) :] not in wanted:
            disk.remove(name)
    missing = []
    for name, index in wanted.items():
        file = manifest.files[index]
        # This replica's archive ends at or below `offset`, so it can't have a file that reaches further.
        if file.end_offset <= offset and matches_checksum(disk, name, file):
            if staged_name(name) in names:
                disk.remove(staged_name(name))  # otherwise `activate` would overwrite the intact file with it
        elif not matches_checksum(disk, staged_name(name), file):
            missing.append(index)
    return missing


def matches_checksum(disk: Disk, name: str, file: ArchiveFile) -> bool:
    """Return whether the file `name` has the size and checksum of a manifest entry. Raises DiskError."""
    try:
        StoredFile(disk, -1, file, name).verify()
    except FileDamagedError:
        return False
    return True


# ---------------------------------------------------------------- combining two archives


class FileRange(NamedTuple):
    """Offsets [first, last) of a file of this replica's archive."""

    file: ArchiveFile
    first: int
    last: int

    @property
    def is_whole(self) -> bool:
        """Whether the range covers the whole file."""
        return (self.first, self.last) == (self.file.start_offset, self.file.end_offset)


def missing_offsets(manifest: Manifest, offset: int) -> list[tuple[int, int]]:
    """Return the ranges of offsets below `offset` that an archive lacks."""
    return manifests.subtract_ranges([(0, offset)], manifest.covered_ranges(offset))


def without_damaged_files(manifest: Manifest) -> Manifest:
    """Return an offered manifest with a gap in place of each damaged file."""
    for file in (file for file in manifest.files if file.is_damaged):
        manifest = manifests.with_gap(manifest, file.start_offset, file.end_offset)
    return manifest


def placeholder(start: int, end: int, times: tuple[int, int], offset: int) -> ArchiveFile:
    """Return an entry for the offsets [start, end), which the sender of a snapshot of `offset` can't read.

    No file matches the entry, so the replica has a damaged file until it is rebuilt or repaired. `times` are
    inclusive bounds of the events' times, and the row count is an upper bound. Earlier erasures don't wait
    for the entry, because a repair applies them.
    """
    name = manifests.file_name(start, end)
    return ArchiveFile(name, start, end, end - start, 1, 0, *times, erased_below=offset, is_damaged=True)


def local_ranges_to_keep(own: Manifest, offered: Manifest, offset: int) -> list[FileRange]:
    """Return the ranges of this replica's files that have offsets which the sender's archive lacks."""
    parts = []
    for low, high in missing_offsets(offered, min(offset, own.end_offset)):
        parts += [
            FileRange(file, max(file.start_offset, low), min(file.end_offset, high))
            for file in own.files
            if file.start_offset < high and file.end_offset > low
        ]
    return parts


def _with_damaged_files(made: Manifest, offered: Manifest) -> Manifest:
    """List the sender's damaged files that the archive doesn't cover, or placeholders for parts of them."""
    holes = missing_offsets(made, made.end_offset)
    added = [
        msgspec.structs.replace(file, is_remote=False)
        if (start, end) == (file.start_offset, file.end_offset)
        else placeholder(start, end, (file.min_time_ns, file.max_time_ns), made.end_offset)
        for file in offered.files
        if file.is_damaged
        for low, high in holes
        if (start := max(low, file.start_offset)) < (end := min(high, file.end_offset))
    ]
    ranges = [(file.start_offset, file.end_offset) for file in added]
    start = min([made.start_offset, *(low for low, _ in ranges)])
    return msgspec.structs.replace(
        made,
        start_offset=start,
        gaps=tuple(manifests.subtract_ranges(holes, sorted([(0, start), *ranges]))),
        files=tuple(sorted([*made.files, *added], key=lambda file: file.start_offset)),
    )


def read_local_manifest(disk: Disk, partition: int) -> Manifest | None:
    """Return the partition's manifest, which may be stale or a discarded replica's; None without one.

    Raises DiskError.
    """
    try:
        found = manifests.decode(read_file(disk, manifests.NAME))
    except FileMissingError, ArchiveError:
        return None
    except DiskError as error:
        if not error.is_bad_sector:
            raise
        return None
    return found if found.partition == partition else None


def names_within(names: Iterable[str], ranges: Sequence[tuple[int, int]]) -> list[str]:
    """Return the names of the archive files or remote objects that have some of these offsets."""
    return [
        name
        for name in names
        if (parts := manifests.parse_file_name(name))
        and any(parts[0] < high and parts[1] > low for low, high in ranges)
    ]


def remove_offered_files(disk: Disk, holes: Sequence[tuple[int, int]], offset: int) -> None:
    """Remove the files below `offset` that have no offset in the offered archive's holes.

    Raises DiskError.
    """
    names = names_within(disk.list(), [(0, offset)])
    for name in sorted(set(names) - set(names_within(names, holes))):
        disk.remove(name)


def combine_coverage(
    offered: Manifest, own: Manifest | None, lost: Sequence[FileRange], offset: int
) -> Manifest:
    """Combine two archives' coverage and dropped events below `offset` into a manifest without files.

    Args:
        offered: the sender's archive.
        own: this replica's archive, which fills the holes of the offered archive; None if there is none.
        lost: the ranges of `own` that can't be read.
        offset: the exclusive end of the combined archive.
    """
    covered = offered.covered_ranges(offset)
    dropped = manifests.dropped_within(offered.dropped, [(0, offset)])
    if own is not None:
        kept = manifests.subtract_ranges(own.covered_ranges(offset), covered)
        kept = manifests.subtract_ranges(kept, sorted((part.first, part.last) for part in lost))
        # The sender's count may include offsets of its damaged or lost files, which `own` counts too.
        dropped = [
            msgspec.structs.replace(item, is_at_most=True) if manifests.dropped_within([item], kept) else item
            for item in dropped
        ]
        dropped += manifests.dropped_within(own.dropped, kept)
        covered = sorted([*covered, *kept])
    start = covered[0][0] if covered else offset
    gaps = manifests.subtract_ranges([(start, offset)], covered)
    return msgspec.structs.replace(
        offered,
        start_offset=start,
        end_offset=offset,
        gaps=tuple(gaps),
        files=(),
        dropped=manifests.merge_dropped((), dropped),
    )


class LocalEvents(NamedTuple):
    """What is known about the files that a folder has before a snapshot."""

    manifest: Manifest | None  # it may be stale, or a discarded replica's
    possibly_dropped: tuple[Dropped, ...] = ()  # what retention may have removed from an unlisted file


def assemble(
    disk: Disk,
    offered: Manifest,
    copy_id: str,
    offset: int,
    local: LocalEvents,
    check: Callable[[], None] = lambda: None,
) -> Manifest:
    """Build an archive that ends at `offset` from received and own files, and mark it complete.

    Raises:
        ArchiveError: an offered file is damaged.
        DiskError: a disk operation failed.
    """
    number, intact = offered.partition, without_damaged_files(offered)
    files = []
    for file in (file for file in intact.files if file.start_offset < offset):
        file = msgspec.structs.replace(file, is_remote=False)  # the sender's remote copy isn't this replica's
        files += _trim_received_file(disk, number, file, offset, check)
    made = combine_coverage(intact, None, (), offset)
    made = msgspec.structs.replace(made, copy_id=copy_id, files=tuple(files))
    made = _with_damaged_files(_with_local_events(disk, made, local, check), offered)
    mark_complete(disk, made)
    return made


def _with_local_events(disk: Disk, made: Manifest, local: LocalEvents, check: Callable[[], None]) -> Manifest:
    """Fill an archive's holes from the files that the folder's manifest lists, and then from any file."""
    number, offset = made.partition, made.end_offset
    if local.manifest is not None:
        made = _filled_from(disk, made, local.manifest, check)
    for name in sorted(disk.list()):
        check()
        is_needed = names_within([name], missing_offsets(made, offset))
        if is_needed and (file := listing.intact_file(disk, number, name)):
            start, end = file.start_offset, file.end_offset
            alone = Manifest(number, "", end, (file,), start_offset=start, dropped=local.possibly_dropped)
            made = _filled_from(disk, made, alone, check)
    return made


def _filled_from(disk: Disk, made: Manifest, own: Manifest, check: Callable[[], None]) -> Manifest:
    """Fill an archive's holes from the readable files of another manifest of the same folder."""
    files, lost = list(made.files), []
    for part in local_ranges_to_keep(own, made, made.end_offset):
        check()
        if part.is_whole and part.file.is_remote and own.copy_id == made.copy_id:
            files.append(part.file)  # another replica's object would be deleted with its remote folder
            continue
        try:
            files += _extract_local_range(disk, made.partition, part, check)
        except ArchiveError:
            lost.append(part)
    files.sort(key=lambda file: file.start_offset)
    return msgspec.structs.replace(combine_coverage(made, own, lost, made.end_offset), files=tuple(files))


def _trim_received_file(
    disk: Disk, partition: int, file: ArchiveFile, offset: int, check: Callable[[], None]
) -> list[ArchiveFile]:
    """Return a received file truncated at `offset`, or [] if no event remains. Raises ArchiveError."""
    staged = staged_name(file.name)
    is_whole = file.end_offset <= offset
    if not matches_checksum(disk, staged, file) and not (
        is_whole and matches_checksum(disk, file.name, file)
    ):
        raise ArchiveError(
            f"the archive's file {file.name} doesn't match the size or checksum that the leader offered"
        )
    if is_whole:
        return [file]
    first = file.start_offset
    name = staged_name(manifests.file_name(first, offset))
    head = write_offset_range(
        disk, staged, file, offset, name, offsets_metadata(partition, first, offset), check
    )
    disk.remove(staged)
    return [] if head is None else [head]


def _extract_local_range(
    disk: Disk, partition: int, part: FileRange, check: Callable[[], None]
) -> list[ArchiveFile]:
    """Return a local file with a range of a file on this disk, or [] if the range has no event.

    Raises ArchiveError.
    """
    file, first, last = part
    if not matches_checksum(disk, file.local_name, file):
        raise ArchiveError(f"the archive's file {file.name} is damaged")
    if part.is_whole and not file.is_remote:
        return [file]
    name = staged_name(manifests.file_name(first, last))
    metadata = offsets_metadata(partition, first, last)
    made = write_offset_range(disk, file.local_name, file, last, name, metadata, check, first=first)
    return [] if made is None else [made]


# ---------------------------------------------------------------- a complete archive


def mark_complete(disk: Disk, manifest: Manifest) -> None:
    """Durably write `in-MANIFEST.json`, which says that all files are present, synced and verified.

    Each file may have its temporary or its final name.
    """
    disk.sync_dir()
    replace_file(disk, _STAGED, manifests.encode(manifest))


def is_complete(disk: Disk) -> bool:
    """Return whether a complete incoming archive is waiting to be activated."""
    return _STAGED in disk.list()


def activate(disk: Disk, partition: int, offset: int, pinned: frozenset[str] = frozenset()) -> None:
    """Durably activate the archive received with a snapshot of `offset`. This is idempotent.

    Files with `pinned` names aren't removed, because they are being read.

    Raises:
        ArchiveError: the incoming archive is damaged, or not of this snapshot; nothing has changed.
        DiskError: a disk operation failed. The call may be repeated.
    """
    names = set(disk.list())
    if _STAGED not in names:
        return
    manifest = manifests.decode(read_file(disk, _STAGED))
    if (manifest.partition, manifest.end_offset) != (partition, offset):
        raise ArchiveError(f"the received archive ends at offset {manifest.end_offset}")
    for listed in manifest.files:
        staged = staged_name(listed.name)
        try:
            if not listed.is_damaged and (not listed.is_remote or staged in names):
                StoredFile(disk, partition, listed, staged if staged in names else listed.name).open()
        except FileDamagedError as error:
            if isinstance(error.__cause__, DiskError):
                raise error.__cause__ from None  # the failure may be transient
            raise ArchiveError(error.message) from error
    for listed in manifest.files:
        if staged_name(listed.name) in names:
            disk.rename(staged_name(listed.name), listed.name)
    files = tuple(msgspec.structs.replace(file, is_damaged=msgspec.UNSET) for file in manifest.files)
    manifests.publish(disk, msgspec.structs.replace(manifest, files=files), pinned)
    remove_incoming(disk)


def remove_incoming(disk: Disk) -> None:
    """Remove all incoming files.

    `in-MANIFEST.json` is removed first, durably, so that an incomplete archive never looks complete.
    """
    names = [name for name in disk.list() if name.startswith(INCOMING)]
    for name in sorted(names, key=lambda name: name != _STAGED):
        with contextlib.suppress(FileMissingError):  # the archiver and a snapshot may both clear the folder
            disk.remove(name)
        if name == _STAGED:
            disk.sync_dir()
