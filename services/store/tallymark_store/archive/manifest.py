"""An archive's manifest: a small JSON file that lists the archive's files and is replaced atomically.

A partition's archive folder holds::

    MANIFEST.json                     the list of files, and the offset up to which they are complete
    events-<from>-<to>.parquet        accepted events with offsets in [from, to)
    events-<from>-<to>-r<n>.parquet   the same, after the n-th rewrite that dropped or redacted events
    home-events-...                   cached files from remote storage (`remote_storage`)
    in-...                            an archive that is arriving with a snapshot (`incoming_archive`)

First the files are written and synced, and the folder is synced. Then the manifest is written under a
temporary name, synced and renamed, and the folder is synced again. Only then are files removed that the new
manifest doesn't list. A crash at any step therefore leaves either the old archive or the new archive intact.
Unlisted files are garbage, unless they show that the manifest is damaged (`manifest_check`).

Other tools can read the manifest: it is one line of JSON that ends with the CRC-32C of the preceding bytes.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterable

import google_crc32c
import msgspec

from tallymark_runtime.disk import Disk
from tallymark_store.queries.scan.archived_files import CACHED, SUFFIX, ArchiveFile, Dropped, GapTimes
from tallymark_store.whole_files import read_file, replace_file, write_synced

FORMAT_VERSION = 1
LACKS_VERSION = 2  # needed for gaps, dropped events or remote files, which older releases ignore
NAME = "MANIFEST.json"
LACKS = "LACKS.json"  # says that a partition was restored without its archive
INCOMING = "in-"  # the prefix of incoming files, which this module never removes
_CHECK = ',"crc32c":"%08x"}\n'  # replaces the JSON object's closing brace
_CHECK_BYTES = len(_CHECK % 0)
_FILE_NAME = re.compile(rf"(?:{CACHED})?events-(\d{{20}})-(\d{{20}})(?:-r(\d+))?(?:-[0-9a-f]{{8}})?\{SUFFIX}")


def merge_dropped(before: Iterable[Dropped], more: Iterable[Dropped]) -> tuple[Dropped, ...]:
    """Combine `Dropped` entries into one entry per metric, sorted by uid."""
    found: dict[int, Dropped] = {}
    for item in (*before, *more):
        known = found.get(item.metric_uid)
        found[item.metric_uid] = item if known is None else known.plus(item)
    return tuple(found[uid] for uid in sorted(found))


def dropped_within(dropped: Iterable[Dropped], ranges: Iterable[tuple[int, int]]) -> list[Dropped]:
    """Return the `Dropped` entries that overlap the given offset ranges, clipped to those ranges.

    If an entry extends beyond a range, its count becomes an upper bound.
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

    The files are sorted by offset and don't overlap. Offsets between two files or after the last file, other
    than `gaps`, have no events to keep.
    """

    partition: int
    copy_id: str  # the replica whose log was archived; a new replica starts a new archive
    # Exclusive. Every accepted event from `start_offset` up to here is in a file, was dropped, or lies in a
    # gap.
    end_offset: int = 0
    files: tuple[ArchiveFile, ...] = ()
    format_version: int = FORMAT_VERSION
    start_offset: int = 0  # inclusive; this replica's log and archive never had the earlier offsets
    # Ranges of offsets [from, to) that the archive lacks, because the sender of a snapshot lacked them or a
    # repair gave them up. They are sorted and disjoint, and no file spans a gap.
    gaps: tuple[tuple[int, int], ...] = ()
    dropped: tuple[Dropped, ...] = ()  # one entry per metric, sorted by uid
    gap_times: tuple[GapTimes, ...] = ()  # of the gaps that a repair has made

    @property
    def bytes(self) -> int:
        """The size of all files."""
        return sum(file.bytes for file in self.files)

    @property
    def rows(self) -> int:
        """The number of events in all files."""
        return sum(file.rows for file in self.files)

    def covered_ranges(self, end: int) -> list[tuple[int, int]]:
        """Return the sorted, disjoint, non-empty ranges of offsets below `end` that the archive covers."""
        return subtract_ranges([(self.start_offset, min(self.end_offset, end))], self.gaps)


class Lacks(msgspec.Struct, frozen=True):
    """The content of `LACKS.json`."""

    from_offset: int  # the raw events below this offset are lost
    why: str


class ArchiveError(Exception):
    """An archive is damaged, or belongs to another replica; the message says how."""


def subtract_ranges(
    ranges: Iterable[tuple[int, int]], holes: Iterable[tuple[int, int]]
) -> list[tuple[int, int]]:
    """Subtract sorted holes from sorted ranges. The result has no empty range."""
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
    """Return the name of the archive file for an offset range.

    The names sort in offset order, and an archive never reuses a name for different content.
    """
    again = f"-r{rewritten}" if rewritten else ""
    return f"events-{start_offset:020d}-{end_offset:020d}{again}{SUFFIX}"


def parse_file_name(local_name: str) -> tuple[int, int, int] | None:
    """Return the arguments of `file_name` for a file or its cached copy; None for any other name."""
    found = _FILE_NAME.fullmatch(local_name)
    return None if found is None else (int(found[1]), int(found[2]), int(found[3] or 0))


def as_all_local(manifest: Manifest) -> Manifest:
    """Return the manifest with every file marked local, for a receiver that gets all files."""
    return msgspec.structs.replace(
        manifest, files=tuple(msgspec.structs.replace(file, is_remote=False) for file in manifest.files)
    )


def extend_with_gap(manifest: Manifest, log_start: int) -> Manifest:
    """Extend an archive without files to the log's start, recording the skipped offsets as a gap."""
    gap = manifest.end_offset, log_start
    before = manifest.gaps
    if before and before[-1][1] == gap[0]:
        gap, before = (before[-1][0], log_start), before[:-1]
    return msgspec.structs.replace(manifest, end_offset=log_start, gaps=(*before, gap))


def with_gap(manifest: Manifest, start: int, end: int) -> Manifest:
    """Return the manifest with a gap at the offsets [start, end), and without the files there."""
    whole = [(manifest.start_offset, manifest.end_offset)]
    covered = subtract_ranges(manifest.covered_ranges(manifest.end_offset), [(start, end)])
    files = tuple(file for file in manifest.files if not start <= file.start_offset < end)
    return msgspec.structs.replace(manifest, files=files, gaps=tuple(subtract_ranges(whole, covered)))


def with_lowest_version(manifest: Manifest) -> Manifest:
    """Return the manifest with the lowest format version that can express it."""
    is_whole = (
        not manifest.gaps and not manifest.dropped and not any(file.is_remote for file in manifest.files)
    )
    version = FORMAT_VERSION if is_whole else LACKS_VERSION
    return msgspec.structs.replace(manifest, format_version=version)


def encode(manifest: Manifest) -> bytes:
    """Return a manifest's bytes."""
    body = msgspec.json.encode(with_lowest_version(manifest))[:-1]
    return body + _checksum_suffix(body)


def _checksum_suffix(body: bytes) -> bytes:
    text: str = _CHECK % google_crc32c.value(body)
    return text.encode()


def decode(data: bytes) -> Manifest:
    """Decode and validate a manifest.

    Raises:
        ArchiveError: the bytes are damaged, or of a format version that this software doesn't know.
    """
    body = data[:-_CHECK_BYTES]
    if data[-_CHECK_BYTES:] != _checksum_suffix(body):
        raise ArchiveError("the archive's manifest is damaged: its checksum doesn't match")
    return decode_json(body + b"}")


def decode_json(data: bytes) -> Manifest:
    """Decode and validate a manifest without a checksum, as a backup has it. Raises as `decode`."""
    try:
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise ArchiveError(f"the archive's manifest can't be read: {error}") from None
    if not FORMAT_VERSION <= manifest.format_version <= LACKS_VERSION:
        raise ArchiveError(
            f"the archive has format version {manifest.format_version}; this software reads versions up to "
            f"{LACKS_VERSION}"
        )
    # Normalize the version in memory, so that equal archives compare equal.
    manifest = msgspec.structs.replace(manifest, format_version=FORMAT_VERSION)
    problem = _find_inconsistency(manifest)
    if problem:
        raise ArchiveError(f"the archive's manifest is invalid: {problem}")
    return manifest


def _find_inconsistency(manifest: Manifest) -> str:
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


def load(disk: Disk) -> Manifest | None:
    """Return a folder's manifest, or None if there is none. Nothing is changed.

    Raises:
        ArchiveError: the manifest is damaged.
        DiskError: the disk can't be read.
    """
    return decode(read_file(disk, NAME)) if NAME in disk.list() else None


def remove_unlisted(disk: Disk, manifest: Manifest, pinned: frozenset[str] = frozenset()) -> None:
    """Remove the files that the manifest doesn't list, unless they are `pinned`. Raises DiskError."""
    # A crash may have followed the manifest's rename. Make the rename durable before relying on it.
    disk.sync_dir()
    _remove_files_except(disk, {NAME, *(listed.local_name for listed in manifest.files), *pinned})


def publish(disk: Disk, manifest: Manifest, pinned: frozenset[str] = frozenset()) -> None:
    """Durably replace the manifest, then remove unlisted files. The listed files must be synced.

    Files with `pinned` names aren't removed, because they are being read.

    Raises:
        DiskError: a disk operation failed. The disk may have either manifest: `load` it again.
    """
    disk.sync_dir()  # makes the names of new files durable
    replace_file(disk, NAME, encode(manifest))
    _remove_files_except(disk, {NAME, *(listed.local_name for listed in manifest.files), *pinned})


def write_lacks_file(disk: Disk, lacks: Lacks) -> None:
    """Durably write `LACKS.json`, which records that the partition's archive is missing.

    A later archive removes the file.

    Raises:
        DiskError: a disk operation failed.
    """
    write_synced(disk, LACKS, msgspec.json.encode(lacks) + b"\n")
    disk.sync_dir()


def discard(disk: Disk) -> None:
    """Remove an archive. The manifest goes first, so that a crash never leaves it without its files.

    Incoming files stay, because they belong to the next replica. Cached files stay too, for the uploader to
    remove.
    """
    if NAME in disk.list():
        disk.remove(NAME)
        disk.sync_dir()
    _remove_files_except(disk, set())
    disk.sync_dir()


def _remove_files_except(disk: Disk, kept: Collection[str]) -> None:
    for name in disk.list():
        if name not in kept and not name.startswith((INCOMING, CACHED)):
            disk.remove(name)
