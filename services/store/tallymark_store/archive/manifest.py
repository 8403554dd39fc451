"""An archive's manifest: a small JSON file that lists the archive's files and is replaced atomically.

A partition's archive folder holds::

    MANIFEST.json                        the list of files, and the offset up to which they are complete
    events-<from>-<to>.parquet           accepted events with offsets in [from, to)
    events-<from>-<to>-r<n>.parquet      the same, after the n-th rewrite that dropped or redacted events
    home-events-...                      cached files from remote storage (`remote`)
    in-...                               an archive that is arriving with a snapshot (`incoming_archive`)

First the files are written and synced, and the folder is synced. Then the manifest is written under a
temporary name, synced and renamed, and the folder is synced again. Only then are files removed that the new
manifest doesn't list. A crash at any step therefore leaves either the old archive or the new archive intact.
Unlisted files are garbage: `load` removes them.

Other tools can read the manifest: it is one line of JSON that ends with the CRC-32C of the preceding bytes.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
from collections.abc import Collection, Iterable, Iterator

import google_crc32c
import msgspec

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.queries.scan.archived_files import CACHED, SUFFIX, ArchiveFile, Dropped

FORMAT_VERSION = 1
LACKS_VERSION = 2  # of an archive that lacks events: earlier software would take the archive for whole
NAME = "MANIFEST.json"
LACKS = "LACKS.json"  # says that a partition was restored without its archive
INCOMING = "in-"  # the names of incoming files begin so; the functions here leave them alone
_NEW = NAME + ".new"
_CHECK = ',"crc32c":"%08x"}\n'  # stands in place of the closing brace
_CHECK_BYTES = len(_CHECK % 0)


def added(before: Iterable[Dropped], more: Iterable[Dropped]) -> tuple[Dropped, ...]:
    """Add dropped events up: one entry a metric, in the order of uids."""
    found: dict[int, Dropped] = {}
    for item in (*before, *more):
        known = found.get(item.metric_uid)
        found[item.metric_uid] = item if known is None else known.plus(item)
    return tuple(found[uid] for uid in sorted(found))


def dropped_within(dropped: Iterable[Dropped], ranges: Iterable[tuple[int, int]]) -> list[Dropped]:
    """Return the events dropped at offsets of some ranges.

    Where an entry reaches beyond a range, its number is a maximum.
    """
    found = []
    taken = list(ranges)
    for item in dropped:
        met = [
            (max(low, item.start_offset), min(high, item.end_offset))
            for low, high in taken
            if low < item.end_offset and high > item.start_offset
        ]
        if met == [(item.start_offset, item.end_offset)]:
            found.append(item)
        elif met:
            found.append(
                msgspec.structs.replace(item, start_offset=met[0][0], end_offset=met[-1][1], is_at_most=True)
            )
    return found


class Manifest(msgspec.Struct, frozen=True):
    """The archive of one replica.

    Files are in the order of their offsets, and no offset is in two of them. At offsets between two files, or
    behind the last one, no event was accepted.
    """

    partition: int
    copy_id: str  # of the copy whose log the events come from; another copy begins another archive
    # Exclusive. Every accepted event from `start_offset` up to here is in a file, was dropped, or lies in a
    # gap.
    end_offset: int = 0
    files: tuple[ArchiveFile, ...] = ()
    format_version: int = FORMAT_VERSION
    start_offset: int = 0  # inclusive; neither this copy's log nor its archive ever had what lies below
    # Ranges of offsets [from, to) that the archive lacks, because the sender of a snapshot lacked them.
    # Sorted and disjoint. No file reaches from one side of a gap to the other.
    gaps: tuple[tuple[int, int], ...] = ()
    dropped: tuple[Dropped, ...] = ()  # one entry a metric, in the order of uids

    @property
    def bytes(self) -> int:
        """The size of all files."""
        return sum(file.bytes for file in self.files)

    @property
    def rows(self) -> int:
        """The number of events in all files."""
        return sum(file.rows for file in self.files)

    def covered(self, end: int) -> list[tuple[int, int]]:
        """Return the ranges of offsets below `end` that the archive covers: sorted, disjoint, none of them empty."""
        return subtract([(self.start_offset, min(self.end_offset, end))], self.gaps)


class Lacks(msgspec.Struct, frozen=True):
    """The content of `LACKS.json`."""

    from_offset: int  # raw events from before are gone
    why: str


class ArchiveError(Exception):
    """An archive is damaged, or belongs to another replica; the message says how."""


class UnreadableError(ArchiveError):
    """The disk can't read a file of an archive: the file is damaged, or the disk fails for a moment.

    Attributes:
        name: of the file.
        refusal: the disk's error.
    """

    def __init__(self, name: str, refusal: DiskError) -> None:
        super().__init__(f"the archive's file {name} can't be read: {refusal}")
        self.name = name
        self.refusal = refusal


@contextlib.contextmanager
def unreadable_is_damaged(file: ArchiveFile) -> Iterator[None]:
    """Take a file that is gone, or has a bad sector, for damaged. For a block that only reads the file.

    Raises:
        ArchiveError: the file is gone; `UnreadableError`: it has a bad sector.
        DiskError: the disk refused for another reason, and may be asked again.
    """
    try:
        yield
    except FileMissingError:
        raise ArchiveError(f"the archive's file {file.name} is missing") from None
    except DiskError as error:
        if error.errno != errno.EIO:
            raise
        raise UnreadableError(file.name, error) from error


def subtract(ranges: Iterable[tuple[int, int]], holes: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return sorted ranges without sorted holes; no range of the result is empty."""
    left = []
    taken = list(holes)
    for start, end in ranges:
        at = start
        for low, high in taken:
            if low >= end or high <= at:
                continue
            if at < low:
                left.append((at, low))
            at = max(at, high)
        if at < end:
            left.append((at, end))
    return left


def file_name(start_offset: int, end_offset: int, rewritten: int = 0) -> str:
    """Return the name of the file of a range.

    Names sort as offsets do, and an archive never uses one for other bytes.
    """
    again = f"-r{rewritten}" if rewritten else ""
    return f"events-{start_offset:020d}-{end_offset:020d}{again}{SUFFIX}"


def all_here(manifest: Manifest) -> Manifest:
    """Return a manifest for a receiver who gets all files: none of them is at remote storage."""
    return msgspec.structs.replace(
        manifest, files=tuple(msgspec.structs.replace(file, is_remote=False) for file in manifest.files)
    )


def extended(manifest: Manifest, log_start: int) -> Manifest:
    """Return an archive without files that ends where the log begins, with a gap up to there."""
    gap = manifest.end_offset, log_start
    before = manifest.gaps
    if before and before[-1][1] == gap[0]:
        gap, before = (before[-1][0], log_start), before[:-1]
    return msgspec.structs.replace(manifest, end_offset=log_start, gaps=(*before, gap))


def versioned(manifest: Manifest) -> Manifest:
    """Return a manifest with the format version that it has to be written with."""
    is_whole = (
        not manifest.gaps and not manifest.dropped and not any(file.is_remote for file in manifest.files)
    )
    version = FORMAT_VERSION if is_whole else LACKS_VERSION
    return msgspec.structs.replace(manifest, format_version=version)


def encode(manifest: Manifest) -> bytes:
    """Return a manifest's bytes."""
    body = msgspec.json.encode(versioned(manifest))[:-1]
    return body + _check_of(body)


def _check_of(body: bytes) -> bytes:
    text: str = _CHECK % google_crc32c.value(body)
    return text.encode()


def decode(data: bytes) -> Manifest:
    """Return the manifest that bytes hold.

    Raises:
        ArchiveError: the bytes are damaged, or of a format version that this software doesn't know.
    """
    body = data[:-_CHECK_BYTES]
    if data[-_CHECK_BYTES:] != _check_of(body):
        raise ArchiveError("the archive's manifest is damaged: its checksum doesn't match")
    try:
        manifest = msgspec.json.decode(body + b"}", type=Manifest)
    except msgspec.DecodeError as error:
        raise ArchiveError(f"the archive's manifest can't be read: {error}") from None
    if not FORMAT_VERSION <= manifest.format_version <= LACKS_VERSION:
        raise ArchiveError(
            f"the archive has format version {manifest.format_version}; "
            f"this software reads versions up to {LACKS_VERSION}"
        )
    # In memory all manifests have the same version, so that equal archives are equal.
    manifest = msgspec.structs.replace(manifest, format_version=FORMAT_VERSION)
    problem = _problem(manifest)
    if problem:
        raise ArchiveError(f"the archive's manifest is invalid: {problem}")
    return manifest


def _problem(manifest: Manifest) -> str:
    edges = [
        (manifest.start_offset,) * 2,
        *((f.start_offset, f.end_offset) for f in manifest.files),
        (manifest.end_offset,) * 2,
    ]
    for (_, before), (start, _) in itertools.pairwise(edges):
        if before > start:
            return f"offset {start} comes after {before}"
    at = manifest.start_offset
    for start, end in manifest.gaps:
        if not at <= start < end <= manifest.end_offset:
            return f"a gap from {start} to {end}"
        at = end
        if any(file.start_offset < end and file.end_offset > start for file in manifest.files):
            return f"a file reaches into the gap from {start} to {end}"
    for item in manifest.dropped:
        if item.events <= 0 or item.start_ns >= item.end_ns or item.start_offset >= item.end_offset:
            return f"{item.events} events of metric {item.metric!r:.80} were dropped"
    if any(a.metric_uid >= b.metric_uid for a, b in itertools.pairwise(manifest.dropped)):
        return "the metrics with dropped events are not sorted"
    for file in manifest.files:
        if not 0 < file.rows <= file.end_offset - file.start_offset:
            return f"{file.name} has {file.rows} rows"
        if file.name != file_name(file.start_offset, file.end_offset, file.rewritten):
            return f"{file.name!r} doesn't match its offset range"
        if not 0 <= file.tail_bytes <= file.bytes:
            return f"{file.name} has a tail of {file.tail_bytes} bytes"
    return ""


def load(disk: Disk, pinned: frozenset[str] = frozenset(), has_remote: bool = False) -> Manifest | None:
    """Return the manifest in a folder, and remove files without meaning; None where there is no manifest.

    Files with `pinned` names stay, because somebody reads them.

    Raises:
        ArchiveError: the manifest is damaged, or a file is missing or cut short.
        DiskError: the disk can't be read.
    """
    if NAME not in disk.list():
        _remove_others(disk, pinned)
        return None
    file = disk.open(NAME)
    try:
        manifest = decode(file.read(0, file.size()).tobytes())
    finally:
        file.close()
    # a crash may have followed the rename: the name has to be durable before anything relies on it
    disk.sync_dir()
    _remove_others(disk, {NAME, *(listed.local_name for listed in manifest.files), *pinned})
    names = set(disk.list())
    for listed in manifest.files:
        if not listed.is_remote:
            check_size(disk, listed.name, listed)
        elif not has_remote and listed.local_name not in names:
            raise ArchiveError(
                f"the archive's file {listed.name} is in remote storage, but archive_url is not set"
            )
    return manifest


def check_size(disk: Disk, name: str, listed: ArchiveFile) -> None:
    """See that a listed file is on the disk under a name, and not cut short.

    Raises:
        ArchiveError: it is missing, or has another size.
        DiskError: the disk can't be read.
    """
    try:
        file = disk.open(name)
    except FileMissingError:
        raise ArchiveError(f"the archive's file {listed.name} is missing") from None
    try:
        size = file.size()
    finally:
        file.close()
    if size != listed.bytes:
        raise ArchiveError(f"the archive's file {listed.name} has {size} bytes instead of {listed.bytes}")


def publish(disk: Disk, manifest: Manifest, pinned: frozenset[str] = frozenset()) -> None:
    """Put a manifest in force, durably, whose files are written and synced; then remove the files that it doesn't list.

    Files with `pinned` names stay, because somebody reads them.

    Raises:
        DiskError: the disk refused. Either manifest may be in force: `load` it again.
    """
    disk.sync_dir()  # names of new files
    file = disk.create(_NEW)
    try:
        file.write(0, [encode(manifest)])
        file.sync()
    finally:
        file.close()
    disk.rename(_NEW, NAME)
    disk.sync_dir()
    _remove_others(disk, {NAME, *(listed.local_name for listed in manifest.files), *pinned})


def write_lacks(disk: Disk, lacks: Lacks) -> None:
    """Note durably, in a partition's archive folder, that the archive is missing.

    A later archive removes the note.

    Raises:
        DiskError: the disk refused.
    """
    file = disk.create(LACKS)
    try:
        file.write(0, [msgspec.json.encode(lacks) + b"\n"])
        file.sync()
    finally:
        file.close()
    disk.sync_dir()


def discard(disk: Disk) -> None:
    """Remove an archive: first its manifest, so that no crash leaves a manifest that lists missing files.

    Incoming files stay, as they belong to the next copy, and so do cached files, which the remote storage's
    keeper removes.
    """
    if NAME in disk.list():
        disk.remove(NAME)
        disk.sync_dir()
    _remove_others(disk, set())
    disk.sync_dir()


def _remove_others(disk: Disk, kept: Collection[str]) -> None:
    for name in disk.list():
        if name not in kept and not name.startswith((INCOMING, CACHED)):
            disk.remove(name)
