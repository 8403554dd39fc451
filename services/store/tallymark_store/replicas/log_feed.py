"""The store's side of a continuous backup: offers the synced log, and can make commits wait for its copy.

The store must have the only replica of every partition, so that synced records are never truncated (ADR 68).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.damaged_files import DamagedFiles
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.replicas.packed_records import HEADER_BYTES, pack_records
from tallymark_store.wal import Wal
from tallymark_store.wal.partition_index import IntArray, Row

_FREE_DIVISOR: Final = 2  # the kept log may be half as large as the disk's free space
_ASYNC_BYTES_MAX: Final = 4 << 20  # of a partition's uncopied log: every later commit waits for its upload


class LogEnd(msgspec.Struct, frozen=True, array_like=True):
    """An offset of a partition's log, with the epoch and append time of the record that ends there."""

    offset: int
    epoch: int
    append_ns: int


class LogCut(NamedTuple):
    """The synced part of the store's log at one moment."""

    ends: tuple[LogEnd, ...]  # by partition
    held: Mapping[int, tuple[int, int]]  # the syncs that count once the cut is copied


class LogRange(NamedTuple):
    """Consecutive synced records of a partition."""

    wal: Wal
    partition: int
    rows: IntArray  # `PartitionIndex.columns`
    size: int  # the bytes of the packed records

    def read(self) -> bytes:
        """Return the packed records. Blocks. Raises DamagedError (also if they were dropped), DiskError."""
        rows = self.rows.T.tolist()
        return pack_records(self.wal.read_synced(self.partition, Row(*row)) for row in rows)


def end_of(wal: Wal, number: int, offset: int) -> LogEnd:
    """Describe an offset that isn't below the start of a partition's log."""
    index = wal.partitions.get(number)
    if index is None:
        return LogEnd(0, 0, 0)
    return LogEnd(offset, index.epoch_before(offset), index.append_ns_before(offset))


class LogFeed:
    """The log of a store, for one reader. `disk` is the store's folder.

    Attributes:
        holds_commits: while set, a sync commits its records only with `on_copied`.
        damage: the files that the reader may mend.
    """

    def __init__(self, files: StoreFiles, disk: Disk, partition_count: int, damage: DamagedFiles) -> None:
        self.holds_commits = False
        self.damage = damage
        self._store = files.store
        self._wal = files.store.wal
        self._pins = files.pins
        self._disk = disk
        self._numbers = range(partition_count)
        self._held: dict[int, tuple[int, int]] = {}  # by partition: the last held sync's group and end offset
        self._kept: Sequence[int] = ()  # by partition: the offset from which the log is pinned
        self._on_change: Callable[[], None] = lambda: None

    def attach(self, on_change: Callable[[], None]) -> None:
        """Keep the whole log, and call `on_change` after each sync of records."""
        self._on_change = on_change
        self._store.committer.on_synced = self._on_synced
        self._store.committer.is_copied_later = lambda: not self.holds_commits
        self._store.committer.is_behind = self._is_behind
        self.keep([0 for _ in self._numbers])

    def detach(self) -> None:
        """Let commits go on without the reader."""
        self.holds_commits = False
        self._store.committer.on_synced = None
        self._store.committer.count_syncs(self._held)

    def _on_synced(self, ends: Mapping[int, tuple[int, int]]) -> None:
        if ends:
            self._on_change()  # first, so that whoever hears of a commit can wait for its copy
            if self.holds_commits:
                self._held.update(ends)
            else:
                self._store.replicating.synced(ends)

    def cut(self) -> LogCut:
        """Return the synced part of the log."""
        ends = {number: replica.durable_end for number, replica in self._store.replicas.items()}
        ends.update((number, end) for number, (_, end) in self._held.items())
        return LogCut(tuple(end_of(self._wal, n, ends.get(n, 0)) for n in self._numbers), dict(self._held))

    def on_copied(self, cut: LogCut) -> None:
        """Commit the records of a cut, and stop keeping them."""
        self.keep([end.offset for end in cut.ends])
        self._held = {number: sync for number, sync in self._held.items() if cut.held.get(number) != sync}
        self._store.committer.count_syncs(cut.held)

    async def wait_synced(self) -> None:
        """Wait until all records so far are synced, or the log has failed."""
        wanted = [self._wal.log_end(number) for number in self._numbers]
        with contextlib.suppress(UnavailableError):
            while any(end.offset < offset for end, offset in zip(self.cut().ends, wanted, strict=True)):
                self._store.committer.threads.wake()
                await self._store.progress.wait()

    def refuse(self, reason: str) -> None:
        """Refuse all calls for a reason, as a deposed leader does. The reason "" ends that."""
        self._store.refuse(reason)

    # ------------------------------------------------------------ reading

    def has(self, starts: Sequence[int]) -> bool:
        """Return whether the log still has each partition's records from an offset on."""
        return all(index.log_start <= starts[number] for number, index in self._wal.partitions.items())

    def contradicts(self, ends: Sequence[LogEnd]) -> bool:
        """Return whether the log shows that it doesn't continue a log with these ends."""
        indexes = self._wal.partitions
        return any(
            end_of(self._wal, number, end.offset) != end
            for number, end in enumerate(ends)
            if number not in indexes or indexes[number].log_start <= end.offset
        )

    def ranges(self, starts: Sequence[int], cut: LogCut, size: int) -> list[LogRange]:
        """Return the records from `starts` up to a cut, in ranges of about `size` bytes."""
        found = []
        for number, index in sorted(self._wal.partitions.items()):
            first, last = index.rows_of(starts[number], cut.ends[number].offset)
            sums = np.cumsum(index.column("length", first, last) + HEADER_BYTES)
            row = done = 0
            while row < len(sums):
                end = min(int(sums.searchsorted(done + size)) + 1, len(sums))
                total = int(sums[end - 1])
                found.append(
                    LogRange(self._wal, number, index.columns(first + row, first + end), total - done)
                )
                row, done = end, total
        return found

    # ------------------------------------------------------------ keeping the log

    def keep(self, starts: Sequence[int]) -> None:
        """Keep each partition's log from an offset on."""
        self._kept = starts
        for number, start in enumerate(starts):
            self._pins.pin((self, number), number, log_start=start)

    def _kept_bytes(self, number: int) -> int:
        index = self._wal.partitions[number]
        lengths = index.column("length", *index.rows_of(self._kept[number], index.log_end))
        return int(lengths.sum()) + HEADER_BYTES * len(lengths)

    def _is_behind(self, number: int) -> bool:
        return self.holds_commits and bool(self._kept) and self._kept_bytes(number) > _ASYNC_BYTES_MAX

    def release_if_above(self, bytes_max: int) -> bool:
        """Stop keeping the log if that takes more than `bytes_max`, or too much of the disk. Say if so."""
        if not self._kept:
            return False
        size = sum(map(self._kept_bytes, self._wal.partitions))
        # Only whole segments can be dropped.
        if size <= bytes_max and (
            size <= self._wal.segment_bytes or size <= self._disk.free_bytes() // _FREE_DIVISOR
        ):
            return False
        self._kept = ()
        for number in self._numbers:
            self._pins.unpin((self, number))
        return True
