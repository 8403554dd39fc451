"""Opens, counts and merges a checkpoint's files of remembered event ids.

`partition.dedup.id_file` defines the file format. This module raises `CheckpointError` for a missing or
damaged file.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy.typing as npt

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.checkpoint import CheckpointError, ids_name, open_file
from tallymark_store.partition.dedup import IdFile, IdFileError, IdMerge, open_id_file

ID_FILE_BYTES = 33  # an id in a file takes at least so many

Entry = tuple[str, int, int]  # a file as a manifest lists it: name, from, to


def open_ids(disk: Disk, entries: Iterable[Entry], known: Iterable[IdFile] = ()) -> list[IdFile]:
    """Open files of event ids; a file of `known` that covers the same offsets is taken instead.

    Raises:
        CheckpointError: a file is missing, or the part of it that is read at once is damaged.
    """
    open_files = {(file.start, file.end): file for file in known}
    try:
        return [
            open_files.get((start, end)) or open_id_file(disk, name, start, end)
            for name, start, end in entries
        ]
    except IdFileError as error:
        raise CheckpointError(str(error)) from None


def read_ids(file: IdFile) -> npt.NDArray[Any]:
    """Return all ids of a file. Raises CheckpointError where it is damaged."""
    try:
        return file.entries()
    except IdFileError as error:
        raise CheckpointError(str(error)) from None


def id_counts(disk: Disk, entries: Iterable[Entry]) -> list[int]:
    """Return about how many ids each file holds, by its length.

    Raises CheckpointError where a file is missing.
    """
    counts = []
    for name, _, _ in entries:
        file = open_file(disk, name)
        try:
            counts.append(file.size() // ID_FILE_BYTES)
        finally:
            file.close()
    return counts


def begin_merge(
    disk: Disk, entries: Sequence[Entry], id_floor: int, written_as: str = ""
) -> tuple[IdMerge, Entry]:
    """Begin to make one file of neighbouring ones; return the work, and the entry that replaces theirs.

    Args:
        disk: the partition's folder.
        entries: the neighbours, ascending.
        id_floor: ids of events below it are left out.
        written_as: the file's name while it is written; "": the name that will be listed.

    Raises:
        CheckpointError: one of the files is missing or damaged.
    """
    start, end = entries[0][1], entries[-1][2]
    name = ids_name(start, end)
    return IdMerge(disk, open_ids(disk, entries), written_as or name, id_floor), (name, start, end)


def merge_step(merge: IdMerge) -> bool:
    """Do a part of a merge's work; return False when it is done.

    Raises:
        CheckpointError: one of the files is damaged.
        DiskError: the disk refuses.
    """
    try:
        return merge.step()
    except IdFileError as error:
        raise CheckpointError(str(error)) from None


def merged(disk: Disk, entries: Sequence[Entry], id_floor: int) -> list[Entry]:
    """Make one file of neighbouring ones at once; return its entry, or nothing where no id is left."""
    merge, entry = begin_merge(disk, entries, id_floor)
    try:
        while merge_step(merge):
            pass
    finally:
        merge.close()
    return [entry] if merge.count else []
