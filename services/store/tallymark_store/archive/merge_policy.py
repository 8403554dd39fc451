"""Decides when archiving yields to ingestion, and which archive files are merged. Pure.

Archiving an event costs about half as much as ingesting it. The archiver therefore waits while the store is
busy (`Load`), for as long as the log has space, and catches up later. If a store is always busy, the archiver
falls behind up to that limit and then keeps pace with new events.

Files are grouped into **tiers** by row count: below BASE_ROWS, below FAN_IN times that, and so on. FAN_IN
adjacent files of one tier or lower tiers are merged into one, up to the maximum size. A file of more than
half the maximum size is **full**, and is never merged again. An event is therefore rewritten about once per
tier, or once in total on a store under load. No run of FAN_IN adjacent files of one tier and lower tiers
remains.

No merge spans months, so that a backup stores an ended month once. A file's month is that of the latest event
in the file or in any earlier file, so late events belong to the month in which they arrived. A month has
ended when a file of a later month follows. Its files are then merged once more, whatever their tiers, and are
**final**, like full files.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

import numpy as np

from tallymark_runtime.system.memory import by_memory
from tallymark_store.queries.scan.archived_files import ArchiveFile

FAN_IN: Final = by_memory(4, 16)  # a merge has a row group of each file in memory: up to 7 MB
BASE_ROWS: Final = 32_768
ROWS_MAX: Final = 16 * 16 * BASE_ROWS  # per merged file; one log record may exceed it
BYTES_MAX: Final = 512 * 1024 * 1024  # per merged file

BUSY_EVENTS: Final = 500_000  # events per second; at lower rates, archiving takes under half a core
_WINDOW_NS: Final = 1_000_000_000


class Load:
    """Measures whether a store is busy, by the rate at which it folds events."""

    def __init__(self, now_ns: int, events: int) -> None:
        self._since_ns = now_ns
        self._events = events  # the number of folded events at `_since_ns`
        self._is_busy = False

    def is_busy(self, now_ns: int, events: int) -> bool:
        """Return whether the store is busy. The rate is measured between calls at least a second apart.

        Args:
            now_ns: a monotonic time.
            events: the number of events folded so far.
        """
        elapsed = now_ns - self._since_ns
        if elapsed >= _WINDOW_NS:
            self._is_busy = (events - self._events) * 1_000_000_000 >= BUSY_EVENTS * elapsed
            self._since_ns, self._events = now_ns, events
        return self._is_busy


def is_full_size(file: ArchiveFile) -> bool:
    """Whether a file is never merged again, because two such files would be too large."""
    return 2 * file.rows > ROWS_MAX or 2 * file.bytes > BYTES_MAX


def tier_of(file: ArchiveFile) -> int:
    """Return the tier of a file: 0 for the smallest ones."""
    tier = 0
    above = BASE_ROWS
    while file.rows >= above:
        tier += 1
        above *= FAN_IN
    return tier


def next_merge(
    files: Sequence[ArchiveFile], gaps: Sequence[tuple[int, int]] = (), damaged: Container[str] = ()
) -> tuple[int, int] | None:
    """Return the index range [first, last) of the files to merge next, or None.

    The files of an ended month come first, then the lowest tier that has enough adjacent files.

    Args:
        files: an archive's files, in offset order.
        gaps: ranges of offsets that no merged file may span.
        damaged: the names of the damaged files, which are left alone.
    """
    runs = _mergeable_ranges(files, gaps, damaged)
    for run in runs:
        if run.has_ended and run.end - run.first > 1:
            return run.first, _end_within_size_limit(files, run.first, min(run.end, run.first + FAN_IN))
    runs = [run for run in runs if run.end - run.first >= FAN_IN]
    tiers = {index: tier_of(files[index]) for run in runs for index in range(run.first, run.end)}
    for tier, run in itertools.product(sorted(set(tiers.values())), runs):
        first = run.first  # where the current sequence of files of this tier or lower starts
        for index in range(run.first, run.end):
            if tiers[index] > tier:
                first = index + 1
            elif index + 1 - first == FAN_IN:
                return first, _end_within_size_limit(files, first, index + 1)
    return None


def final_files(
    files: Sequence[ArchiveFile], gaps: Sequence[tuple[int, int]] = (), damaged: Container[str] = ()
) -> list[ArchiveFile]:
    """Return the files that will never be merged again and aren't in remote storage yet.

    The arguments are those of `next_merge`.
    """
    alone = {
        run.first
        for run in _mergeable_ranges(files, gaps, damaged)
        if run.has_ended and run.end - run.first == 1
    }
    return [
        file
        for index, file in enumerate(files)
        if index in alone or (is_full_size(file) and not file.is_remote and file.name not in damaged)
    ]


class _MergeableRange(NamedTuple):
    """Adjacent files [first, end) of one month that may be merged."""

    first: int
    end: int
    has_ended: bool


def _mergeable_ranges(
    files: Sequence[ArchiveFile], gaps: Sequence[tuple[int, int]], damaged: Container[str]
) -> list[_MergeableRange]:
    times = np.array([file.max_time_ns for file in files], dtype="datetime64[ns]")
    months = np.maximum.accumulate(times.astype("datetime64[M]").astype(np.int64)).tolist()
    # Two files have no gap between them if the same gap is the next one after both.
    keys = [
        None
        if file.is_remote or is_full_size(file) or file.name in damaged
        else (month, bisect.bisect_right(gaps, (file.start_offset,)))
        for file, month in zip(files, months, strict=True)
    ]
    runs, first = [], 0
    for key, same in itertools.groupby(keys):
        end = first + len(list(same))
        if key is not None:
            runs.append(_MergeableRange(first, end, has_ended=key[0] < months[-1]))
        first = end
    return runs


def _end_within_size_limit(files: Sequence[ArchiveFile], first: int, end: int) -> int:
    """Return the end of the longest prefix of files [first, end) that fits in one merged file.

    At least two files fit, because none of them is full.
    """
    rows = size = 0
    for index in range(first, end):
        rows += files[index].rows
        size += files[index].bytes
        if rows > ROWS_MAX or size > BYTES_MAX:
            return index
    return end
