"""Writes a partition's new month records to month files, in a thread, as a part of its checkpoint.

Each month with new records gets a new file. The month's newest files are merged into that file, as long as
each is at most twice as large as everything merged so far. A month therefore has few files, and a late
adjustment doesn't rewrite its large file. Files of different months are never merged, so that a backup stores
an ended month once and retention deletes whole files.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Container, Iterable, Sequence
from typing import Final

from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.checkpoints import checkpoint
from tallymark_store.fold.files.month_files import MonthFile, MonthFileEncoder
from tallymark_store.fold.month_records import FileGroup, Flush, Flushed
from tallymark_store.immutable_files import FileDamagedError

SMALL_BYTES: Final = 16 * 1024  # a file with at most this many bytes of records is always merged


class MonthFileWriter:
    """Writes one month file. The file is created with its first record. Close the writer at the end."""

    def __init__(self, disk: Disk, name: str, partition: int, month: int) -> None:
        self._disk, self._name, self._partition, self._month = disk, name, partition, month
        self._stack = contextlib.ExitStack()
        self._open: tuple[PacedFile, MonthFileEncoder] | None = None

    def add(self, kind: int, account: int, records: list[bytes]) -> None:
        """Add an account's records of one kind. Call it in order of kind and account. Raises DiskError."""
        if self._open is None:
            paced = PacedFile(self._stack.enter_context(contextlib.closing(self._disk.create(self._name))))
            self._open = paced, MonthFileEncoder(self._partition, self._month, paced.write)
        self._open[1].add(kind, account, records)

    def finish(self) -> bool:
        """Complete and sync the file, but not its folder.

        Return False if there was no record. Raises DiskError.
        """
        if self._open is not None:
            self._open[0].seal(self._open[1].finish())
        return self._open is not None

    def close(self) -> None:
        """Close the file."""
        self._stack.close()


def write_months(disk: Disk, partition: int, offset: int, flush: Flush) -> Flushed:
    """Write new records durably, and rewrite the files with texts of erased accounts.

    A damaged file stays as it is, and the month's new records go to a file of their own. Its texts are
    removed by the first flush that can read it.

    Raises:
        DiskError: a disk operation failed. The files written so far are removed.
        FileDamagedError: a file that was just written is damaged.
    """
    changed = flush.changed_groups()
    writer = _GroupWriter(disk, partition, offset, flush)
    try:
        found = {group: writer.flush(group, changed.get(group)) for group in sorted({*flush.files, *changed})}
        if writer.written:
            disk.sync_dir()
    except BaseException as error:
        with contextlib.suppress(DiskError):
            checkpoint.remove(disk, writer.written)
        if isinstance(error.__cause__, DiskError) and not isinstance(error, FileDamagedError):
            raise error.__cause__ from None  # a month file couldn't be read
        raise
    is_purged = not any(name.startswith(checkpoint.TEXTS) for name in writer.damage)
    return Flushed(
        {group: files for group, files in found.items() if files},
        flush.erased.end if is_purged else flush.purged_end,
        list(writer.damage.values()),
    )


class _GroupWriter:
    """Writes the files of one flush, group by group.

    Attributes:
        written: the names of the files that were begun.
        damage: the error of each damaged file that was met, by its name.
    """

    def __init__(self, disk: Disk, partition: int, offset: int, flush: Flush) -> None:
        self.written: list[str] = []
        self.damage: dict[str, FileDamagedError] = {}
        self._disk, self._partition, self._offset, self._flush = disk, partition, offset, flush

    def flush(self, group: FileGroup, new_bytes: int | None) -> list[MonthFile]:
        """Return a group's files after the flush. `new_bytes` is None if the group has no new records."""
        files = list(self._flush.files.get(group, ()))
        while True:
            first = max((at + 1 for at, file in enumerate(files) if file.name in self.damage), default=0)
            try:
                # The records keep their order, so no merge reaches across a damaged file.
                earlier = [new for file in files[:first] for new in self._without_erased_texts(group, file)]
                return [*earlier, *self._merge_newest(group, files[first:], new_bytes)]
            except FileDamagedError as error:
                if error.file_name in self.written:
                    raise
                self.damage[error.file_name] = error

    def _without_erased_texts(self, group: FileGroup, file: MonthFile) -> list[MonthFile]:
        if file.name in self.damage or not self._flush.has_erased_texts(file):
            return [file]
        return self._write(group, self._flush._replace(generations=()).entries(group, [file]))

    def _merge_newest(
        self, group: FileGroup, files: list[MonthFile], new_bytes: int | None
    ) -> list[MonthFile]:
        if any(map(self._flush.has_erased_texts, files)):
            return self._write(group, self._flush.entries(group, files))
        if new_bytes is None:
            return files
        kept_count = _count_unmerged_files(files, new_bytes)
        return [*files[:kept_count], *self._write(group, self._flush.entries(group, files[kept_count:]))]

    @functools.cached_property
    def _taken(self) -> set[str]:
        """The names that a manifest or a reader may still need."""
        return {*self._disk.list(), *(file.name for files in self._flush.files.values() for file in files)}

    def _write(self, group: FileGroup, entries: Iterable[tuple[int, int, list[bytes]]]) -> list[MonthFile]:
        name = free_name(group, self._offset, {*self._taken, *self.written})
        self.written.append(name)
        return write_month_file(self._disk, self._partition, name, group.month, entries)


def free_name(group: FileGroup, offset: int, taken: Container[str]) -> str:
    """Return a name for a new file of the checkpoint at `offset`."""
    names = (
        checkpoint.month_file_name(group.month, offset, number, has_texts=group.has_texts)
        for number in itertools.count()
    )
    return next(name for name in names if name not in taken)


def write_month_file(
    disk: Disk, partition: int, name: str, month: int, entries: Iterable[tuple[int, int, list[bytes]]]
) -> list[MonthFile]:
    """Write and sync a file of kinds, accounts and their records. Return it, or no file if there are none."""
    with contextlib.closing(MonthFileWriter(disk, name, partition, month)) as writer:
        for entry in entries:
            writer.add(*entry)
        has_records = writer.finish()
    return [MonthFile.written(disk, partition, name)] if has_records else []


def _count_unmerged_files(files: Sequence[MonthFile], new_bytes: int) -> int:
    """Return how many of a month's oldest files are too large to be merged with its new records."""
    count = len(files)
    while count and files[count - 1].record_bytes <= max(2 * new_bytes, SMALL_BYTES):
        count -= 1
        new_bytes += files[count].record_bytes
    return count
