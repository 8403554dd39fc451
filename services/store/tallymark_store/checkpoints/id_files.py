"""Opens, counts and merges a checkpoint's files of remembered event ids.

`partition.dedup.id_file` defines the file format. This module raises `CheckpointError` for a missing or
damaged file.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

import numpy.typing as npt

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.checkpoint import CheckpointError, ids_name, open_file
from tallymark_store.partition.dedup import IdFile, IdFileError, IdMerge, open_id_file

ID_FILE_BYTES = 33  # the minimum size of an id in a file

Entry = tuple[str, int, int]  # a manifest's entry for a file: name, start offset, end offset


def open_ids(disk: Disk, entries: Iterable[Entry], known: Iterable[IdFile] = ()) -> list[IdFile]:
    """Open files of event ids. A file in `known` with the same offsets is reused.

    Raises:
        CheckpointError: a file is missing, or the part that opening reads is damaged.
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
    """Return all ids of a file. Raises CheckpointError if it is damaged."""
    try:
        return file.entries()
    except IdFileError as error:
        raise CheckpointError(str(error)) from None


def id_counts(disk: Disk, entries: Iterable[Entry]) -> list[int]:
    """Estimate the number of ids in each file from the file's size.

    Raises CheckpointError if a file is missing.
    """
    counts = []
    for name, _, _ in entries:
        with contextlib.closing(open_file(disk, name)) as file:
            counts.append(file.size() // ID_FILE_BYTES)
    return counts


def begin_merge(
    disk: Disk, entries: Sequence[Entry], id_floor: int, written_as: str = ""
) -> tuple[IdMerge, Entry]:
    """Start merging adjacent files. Return the merge, and the manifest entry of its output.

    Args:
        disk: the partition's folder.
        entries: the adjacent files, ascending.
        id_floor: ids of events below this offset are dropped.
        written_as: a temporary name for the output; "": write under the final name.

    Raises:
        CheckpointError: one of the files is missing or damaged.
    """
    start, end = entries[0][1], entries[-1][2]
    name = ids_name(start, end)
    return IdMerge(disk, open_ids(disk, entries), written_as or name, id_floor), (name, start, end)


def merge_step(merge: IdMerge) -> bool:
    """Run one step of a merge. Return False when the merge is complete.

    Raises:
        CheckpointError: one of the files is damaged.
        DiskError: a disk operation failed.
    """
    try:
        return merge.step()
    except IdFileError as error:
        raise CheckpointError(str(error)) from None


def merge_id_files(disk: Disk, entries: Sequence[Entry], id_floor: int) -> list[Entry]:
    """Merge adjacent files in one call. Return the output's entry, or no entry if no id remains."""
    merge, entry = begin_merge(disk, entries, id_floor)
    try:
        while merge_step(merge):
            pass
    finally:
        merge.close()
    return [entry] if merge.count else []
