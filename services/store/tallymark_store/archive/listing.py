"""Finds out what a lost manifest of an archive listed, from the files and from earlier manifests."""

from __future__ import annotations

from collections.abc import Sequence

import google_crc32c
from msgspec.structs import replace

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.cut import row_groups
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.parquet_files import offsets_metadata, open_file
from tallymark_store.archive.retention import retention_rules
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_files import CACHED, ArchiveFile, Dropped
from tallymark_store.whole_files import checksum


def intact_files(disk: Disk, old: Manifest, log_start: int, log_end: int) -> list[ArchiveFile]:
    """Return entries for a folder's intact files that the log can't replace, sorted and without overlaps.

    Of overlapping files, the merged or rewritten one is taken. Raises DiskError.
    """
    parsed = {name: parts for name in disk.list() if (parts := manifests.parse_file_name(name)) is not None}
    known = {file.local_name: file for file in old.files}
    files: list[ArchiveFile] = []
    for name in sorted(parsed, key=lambda name: (parsed[name][0] - parsed[name][1], -parsed[name][2], name)):
        start, end, _ = parsed[name]
        if start >= log_start or end > log_end:
            continue
        if any(file.start_offset < end and file.end_offset > start for file in files):
            continue
        if (file := intact_file(disk, old.partition, name, known.get(name))) is not None:
            files.append(file)
    return sorted(files, key=lambda file: file.start_offset)


def intact_file(disk: Disk, number: int, name: str, known: ArchiveFile | None = None) -> ArchiveFile | None:
    """Return a file's entry, or None unless it is an intact file of this partition's archive.

    `known` is its entry in an earlier manifest. Raises DiskError.
    """
    if (parts := manifests.parse_file_name(name)) is None:
        return None
    try:
        file = known or _entry(disk, number, name, *parts)
        for _ in row_groups(StoredFile(disk, number, file).verified()):
            pass  # each read verifies its blocks
    except ArchiveError, FileDamagedError, FileMissingError, pa.ArrowInvalid, OSError:
        return None
    except DiskError as error:
        if not error.is_bad_sector:
            raise
        return None
    return file


def _entry(disk: Disk, number: int, name: str, start: int, end: int, rewritten: int) -> ArchiveFile:
    """Return the entry of a file that passes its own checks, and whose footer agrees with its name."""
    opened = open_file(disk, name)
    footer = opened.metadata
    for key, value in offsets_metadata(number, start, end).items():
        if (footer.metadata or {}).get(key.encode()) != value.encode():
            raise ArchiveError(f"{name} is another file")
    bounds, pages_end = [], 0
    for index, table in enumerate(row_groups(opened)):
        times = table.column("time_ns").to_numpy()
        bounds += [int(times.min()), int(times.max())]
        last = footer.row_group(index).column(footer.num_columns - 1)
        first_page = last.dictionary_page_offset if last.has_dictionary_page else last.data_page_offset
        pages_end = first_page + last.total_compressed_size
    size, crc = checksum(disk, name)
    if not bounds or not 0 < pages_end < size:
        raise ArchiveError(f"{name} has a corrupt footer")
    file = ArchiveFile(
        name=manifests.file_name(start, end, rewritten),
        start_offset=start,
        end_offset=end,
        rows=footer.num_rows,
        bytes=size,
        crc32c=crc,
        min_time_ns=min(bounds),
        max_time_ns=max(bounds),
        tail_bytes=size - pages_end,
        is_remote=name.startswith(CACHED),
        rewritten=rewritten,
    )
    tail = StoredFile(disk, number, file).read(pages_end, file.tail_bytes)
    return replace(file, tail_crc32c=int(google_crc32c.value(tail)))


def ranges_without_events(manifest: Manifest) -> list[tuple[int, int]]:
    """Return the ranges of offsets in which an archive has no event, other than dropped events."""
    in_files = [(file.start_offset, file.end_offset) for file in manifest.files]
    return manifests.subtract_ranges(manifest.covered_ranges(manifest.end_offset), in_files)


def possibly_dropped(
    state: Partition, known: Sequence[Manifest], end_offset: int, now_ns: int
) -> tuple[Dropped, ...]:
    """Return entries for all events below an offset that retention may have dropped.

    They follow from the `known` earlier manifests, and from the metrics' present retention at `now_ns`.
    """
    rules = retention_rules(state.fold.schemas, now_ns, state.fold.rules.horizons)
    found = [
        Dropped(rule.metric, uid, end_offset, 0, rule.cutoff_ns, 0, end_offset, rule.cutoff_ns)
        for uid, rule in rules.items()
        if end_offset
    ]
    for manifest in known:
        found += manifests.dropped_within(manifest.dropped, [(0, end_offset)])
    return tuple(replace(item, is_at_most=True) for item in manifests.merge_dropped((), found))
