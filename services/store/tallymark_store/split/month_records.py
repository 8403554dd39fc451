"""Splits a partition's month files: each successor gets its accounts' records under the same file name."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.month_writer import MonthFileWriter, write_months
from tallymark_store.fold import Fold
from tallymark_store.fold.files.month_files import MonthFile
from tallymark_store.split.successors import Successors


class MonthsSplit:
    """Splits one partition's month records. `disks` has the folder of each successor's checkpoint."""

    def __init__(self, successors: Successors, disks: Sequence[Disk]) -> None:
        self._successors = successors
        self._disks = disks
        self._has_records: dict[str, list[bool]] = {}  # by split file: whether each successor got records

    def split(self, fold: Fold, folder: Disk) -> list[list[str]]:
        """Flush the fold's new month records to `folder`, and split all files that aren't split yet.

        Returns:
            The names of each successor's files.

        Raises:
            DamagedError, DiskError: a file can't be read or written.
        """
        records = fold.month_records
        flush = records.begin_flush()
        flushed = write_months(folder, fold.partition, fold.applied, flush)
        for error in flushed.damage:
            if not error.is_lost:
                raise error
        records.end_flush(flush, flushed)
        for file in records.files:
            if file.is_lost:  # it may have had records of any successor
                self._has_records[file.name] = [True] * len(self._disks)
            elif file.name not in self._has_records:
                self._has_records[file.name] = self._split_file(file)
        return [
            [name for name in records.names if self._has_records[name][successor]]
            for successor in range(len(self._disks))
        ]

    def _split_file(self, file: MonthFile) -> list[bool]:
        with contextlib.ExitStack() as stack:
            writers = [
                stack.enter_context(contextlib.closing(MonthFileWriter(disk, file.name, number, file.month)))
                for disk, number in zip(self._disks, self._successors.numbers, strict=True)
            ]
            for kind, account, records in file.entries():
                writers[self._successors.of_account(account)].add(kind, account, records)
            return [writer.finish() for writer in writers]
