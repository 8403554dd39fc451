"""Splits a partition's files of remembered event ids among its successors.

An id is stored as a hash, which doesn't reveal the account. The account is found in the archive, by the
offset of the id's event. If the archive dropped that event, every successor gets the id; it can't match an
event of another account.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import numpy as np

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_files import merge_id_files
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE, ENTRY_WORDS, IdFile, IdWriter
from tallymark_store.partition.dedup.id_index import stored_offsets
from tallymark_store.split.successors import UNKNOWN, Owners, Successors

_MERGED_FILES = 8  # if a successor has too many id files, this many of the newest are merged


class IdSplit:
    """Splits one partition's event ids.

    Args:
        successors: the partition's successors.
        disks: the folder of each successor's checkpoint.
        owners: the successor of each event.

    Attributes:
        files: each successor's id files.
    """

    def __init__(self, successors: Successors, disks: Sequence[Disk], owners: Owners) -> None:
        self.files: list[list[IdFile]] = [[] for _ in disks]
        self._successors = successors
        self._disks = disks
        self._owners = owners

    def add(self, file: IdFile) -> None:
        """Split the next id file, after its events' archive files. Raises FileDamagedError, DiskError."""
        counts = np.zeros(1 + len(self._disks), np.int64)  # element 0: the ids that every successor gets
        for words in file.pieces():
            row_successors = self._owners.of(stored_offsets(words.view(ENTRY_DTYPE)))
            counts += np.bincount(row_successors - UNKNOWN, minlength=len(counts))
        name = checkpoint.ids_name(file.start, file.end)
        with contextlib.ExitStack() as stack:
            writers = {
                successor: stack.enter_context(
                    contextlib.closing(
                        IdWriter(self._disks[successor], name, start=file.start, end=file.end, capacity=count)
                    )
                )
                for successor, count in enumerate((counts[0] + counts[1:]).tolist())
                if count
            }
            for words in file.pieces():
                row_successors = self._owners.of(stored_offsets(words.view(ENTRY_DTYPE)))
                for successor, rows in enumerate(self._successors.rows(row_successors)):
                    if len(rows):
                        writers[successor].add(words.reshape(-1, ENTRY_WORDS)[rows].reshape(-1))
            for successor, writer in writers.items():
                writer.finish()
                number = self._successors.numbers[successor]
                self.files[successor].append(IdFile.written(self._disks[successor], number, name))

    def limit_files(self) -> None:
        """Merge id files of each successor that has as many as a checkpoint can list.

        Raises FileDamagedError, DiskError.
        """
        for disk, files in zip(self._disks, self.files, strict=True):
            while len(files) >= checkpoint.ID_FILES_MAX:
                newest = files[-_MERGED_FILES:]
                files[-_MERGED_FILES:] = merge_id_files(disk, newest, 0)
                checkpoint.remove(disk, [file.name for file in newest])
