"""Opens, counts and merges a checkpoint's files of remembered event ids.

`partition.dedup.id_file` defines the file format. Functions raise FileDamagedError and DiskError.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.checkpoint import IdRange, Manifest, ids_name
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.partition.dedup import IdFile, IdMerge

ID_FILE_BYTES = 33  # the minimum size of an id in a file


def range_of(file: IdFile) -> IdRange:
    """Return a file as a manifest lists it."""
    return file.name, file.start, file.end


def open_ids(
    disk: Disk, manifest: Manifest, ranges: Iterable[IdRange], known: Iterable[IdFile] = ()
) -> list[IdFile]:
    """Open some of a manifest's id files. A file in `known` with the same offsets is reused as it is."""
    listed, open_files = ListedFiles(disk, manifest), {(file.start, file.end): file for file in known}

    def opened(one: IdRange) -> IdFile:
        file = listed.ids(one)
        file.open()
        return file

    return [open_files.get(one[1:]) or opened(one) for one in ranges]


def id_counts(disk: Disk, manifest: Manifest, ranges: Iterable[IdRange]) -> list[int]:
    """Estimate the number of ids in some of a manifest's id files, from their sizes."""
    listed = ListedFiles(disk, manifest)
    return [listed.ids(one).size // ID_FILE_BYTES for one in ranges]


def merge_id_files(disk: Disk, files: Sequence[IdFile], id_floor: int) -> list[IdFile]:
    """Merge adjacent open files in one call. Return the output, or no file if no id remains.

    Ids of events below the offset `id_floor` are dropped.
    """
    name = ids_name(files[0].start, files[-1].end)
    merge = IdMerge(disk, files, name, id_floor)
    try:
        while merge.step():
            pass
    finally:
        merge.close()
    return [IdFile.written(disk, files[0].partition, name)] if merge.count else []
