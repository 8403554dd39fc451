"""Splits a partition's archive: each file becomes one file per successor, with the same offset range."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import msgspec
import numpy as np

from tallymark_runtime.disk import Disk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.cut import RowCopyWriter, row_groups
from tallymark_store.archive.parquet_files import compact_dictionaries, offsets_metadata, open_file
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.split.successors import UNKNOWN, Owners, Successors


class ArchiveSplit:
    """Splits one partition's archive.

    Args:
        successors: the partition's successors.
        disks: the folder of each successor's archive.
        owners: is filled with the successor of each event.
    """

    def __init__(self, successors: Successors, disks: Sequence[Disk], owners: Owners) -> None:
        self._successors = successors
        self._disks = disks
        self._owners = owners
        self._files: list[list[ArchiveFile]] = [[] for _ in disks]

    def add(self, source: Disk, file: ArchiveFile) -> None:
        """Split the next file, whose checksum was verified. Raises ArchiveError, DiskError."""
        start, end = file.start_offset, file.end_offset
        owners = np.full(end - start, UNKNOWN, np.int16)
        with contextlib.ExitStack() as stack:
            writers = [
                stack.enter_context(
                    RowCopyWriter(disk, file, file.name, offsets_metadata(number, start, end))
                )
                for number, disk in zip(self._successors.numbers, self._disks, strict=True)
            ]
            for group in row_groups(open_file(source, file.name)):
                row_successors = self._successors.of(group.column("account").to_numpy())
                owners[group.column("offset").to_numpy() - start] = row_successors
                for writer, rows in zip(writers, self._successors.rows(row_successors), strict=True):
                    if len(rows):
                        # Compact the dictionaries: an erasure clears only the files of the account's own
                        # partition, so no text of another successor's account may remain.
                        writer.add(compact_dictionaries(group.take(rows), also_small=True))
            for files, writer in zip(self._files, writers, strict=True):
                if (made := writer.finish()) is not None:
                    files.append(made)
        self._owners.note(start, owners)

    def publish(self, successor: int, old: manifests.Manifest, copy_id: str) -> None:
        """Write a successor's archive manifest, with the offset range and gaps of the `old` manifest."""
        manifest = msgspec.structs.replace(
            old,
            partition=self._successors.numbers[successor],
            copy_id=copy_id,
            files=tuple(self._files[successor]),
            # The owners of dropped events are unknown, so the counts become upper bounds.
            dropped=tuple(msgspec.structs.replace(item, is_at_most=True) for item in old.dropped),
        )
        manifests.publish(self._disks[successor], manifest)
