"""Writes a partition's new month records to month files, in a thread, as a part of its checkpoint.

Each month with new records gets a new file. The month's newest files are merged into that file, as long as
each is at most twice as large as everything merged so far. A month therefore has few files, and a late
adjustment doesn't rewrite its large file. Files of different months are never merged, so that a backup stores
an ended month once and retention deletes whole files.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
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
    found = {group: list(files) for group, files in flush.files.items()}
    changed = flush.changed_groups()
    kept_counts = {
        group: _count_unmerged_files(found.get(group, ()), size) for group, size in changed.items()
    }
    damage: list[FileDamagedError] = []
    purged, purged_end = set[FileGroup](), flush.erased.end
    for group, files in found.items():
        try:
            if any(map(flush.has_erased_texts, files)):
                purged.add(group)
        except FileDamagedError as error:
            damage.append(error)
            purged_end = flush.purged_end
    kept_counts |= dict.fromkeys(purged, 0)
    if not kept_counts:
        return Flushed(found, purged_end, damage)
    taken, written = {*disk.list(), *(file.name for files in found.values() for file in files)}, list[str]()

    def rewrite(group: FileGroup, kept_count: int) -> list[MonthFile]:
        # Never reuse the name of an existing file, which a manifest or a reader may still need.
        names = (
            checkpoint.month_file_name(group.month, offset, number, has_texts=group.has_texts)
            for number in itertools.count()
        )
        name, files = next(one for one in names if one not in taken), found.get(group, [])
        written.append(name)
        with contextlib.closing(MonthFileWriter(disk, name, partition, group.month)) as writer:
            for entry in flush.entries(group, files[kept_count:]):
                writer.add(*entry)
            has_records = writer.finish()
        return [*files[:kept_count], *([MonthFile.written(disk, partition, name)] if has_records else [])]

    try:
        for group, kept_count in sorted(kept_counts.items()):
            try:
                found[group] = rewrite(group, kept_count)
            except FileDamagedError as error:
                if error.file_name in written:
                    raise
                damage.append(error)
                purged_end = flush.purged_end if group in purged else purged_end
                found[group] = rewrite(group, len(found[group]))
        disk.sync_dir()
    except BaseException:
        with contextlib.suppress(DiskError):
            checkpoint.remove(disk, written)
        raise
    return Flushed({group: files for group, files in found.items() if files}, purged_end, damage)


def _count_unmerged_files(files: Sequence[MonthFile], new_bytes: int) -> int:
    """Return how many of a month's oldest files are too large to be merged with its new records."""
    count = len(files)
    while count and files[count - 1].record_bytes <= max(2 * new_bytes, SMALL_BYTES):
        count -= 1
        new_bytes += files[count].record_bytes
    return count
