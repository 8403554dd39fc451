"""Logs that begin above offset 0, on disk and in memory, and what they still know of dropped records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.checkpoints.log_recycler import recycle_floor
from tallymark_store.partition.dedup import STEPS, WindowTimes
from tallymark_store.pins import Pins
from tallymark_store.replication.memory_log import MemoryLog
from tallymark_store.replication.messages import Record, Tail
from tallymark_store.replication.replica_state import divergence_point
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.wal import PartitionIndex, RecordKind, RecordMeta, WalConfig, WalStart, open_wal

LOG_ID = bytes(range(16))


def record(base: int, epoch: int, *, count: int = 1, payload: bytes = b"x") -> Record:
    return Record(RecordMeta(3, RecordKind.EVENTS, epoch, base, count, 100 + base), (payload,))


class TrimmableLog(Protocol):
    log_start: int
    log_end: int

    def append(self, records: list[Record]) -> None: ...
    def truncate(self, new_end: int) -> None: ...
    def read(self, start: int, bytes_max: int) -> list[Record]: ...
    def tail(self, below: int, count: int) -> Tail: ...
    def epoch_before(self, offset: int) -> int: ...


class _Wal:
    """A write-ahead log with one record in each segment, so that any record can be dropped."""

    def __init__(self) -> None:
        self.wal, _ = open_wal(MemoryDisk(), new_log_id=LOG_ID, config=WalConfig(segment_bytes=4_096))
        self.log = WalLog(self.wal, 3)

    def fill(self, *records: tuple[int, int]) -> WalLog:
        for epoch, count in records:
            self.log.append([record(self.log.log_end, epoch, count=count, payload=bytes(3_000))])
            self.wal.sync_all()
        return self.log

    def trim(self, offset: int) -> None:
        index = self.wal.partitions[3]
        row = index.find(offset)
        self.wal.trim(index.row(row).segment if row >= 0 else self.wal.synced_end.segment + 1)

    def reset(self, offset: int, epoch: int) -> None:
        self.log.reset(offset, epoch=epoch, append_ns=77)


class _Memory:
    def __init__(self) -> None:
        self.log = MemoryLog()

    def fill(self, *records: tuple[int, int]) -> MemoryLog:
        for epoch, count in records:
            self.log.append([record(self.log.log_end, epoch, count=count)])
        return self.log

    def trim(self, offset: int) -> None:
        self.log.trim(offset)

    def reset(self, offset: int, epoch: int) -> None:
        self.log.reset(offset, epoch=epoch)


LOGS: list[Callable[[], _Wal | _Memory]] = [_Wal, _Memory]


@pytest.mark.parametrize("make", LOGS)
def test_a_trimmed_log_knows_the_last_dropped_epoch(make: Callable[[], _Wal | _Memory]) -> None:
    """It knows no earlier epochs. The records above its start are unchanged."""
    held = make()
    log = held.fill((1, 2), (1, 2), (4, 2), (7, 2), (7, 2))
    held.trim(6)
    assert (log.log_start, log.log_end) == (6, 10)
    assert [log.epoch_before(offset) for offset in range(11)] == [-1, -1, -1, -1, -1, -1, 4, -1, 7, -1, 7]
    assert log.tail(10, 10) == [(4, 6), (7, 10)]
    assert log.tail(10, 1) == [(7, 10)]
    assert log.tail(6, 10) == [(4, 6)]
    assert log.tail(5, 10) == []
    assert [found.end for found in log.read(6, 10**6)] == [8, 10]
    log.truncate(6)
    assert (log.log_start, log.log_end, log.epoch_before(6), log.tail(6, 9)) == (6, 6, 4, [(4, 6)])
    log.append([record(6, 9)])
    assert log.tail(7, 9) == [(4, 6), (9, 7)]


@pytest.mark.parametrize("make", LOGS)
def test_a_log_trimmed_within_an_epoch_names_the_epoch_once(make: Callable[[], _Wal | _Memory]) -> None:
    """The tail has one entry for records below the start and above it."""
    held = make()
    log = held.fill((5, 1), (5, 1), (5, 1))
    held.trim(2)
    assert log.tail(3, 9) == [(5, 3)]
    assert log.tail(2, 9) == [(5, 2)]


@pytest.mark.parametrize("make", LOGS)
def test_a_log_can_begin_with_a_snapshot(make: Callable[[], _Wal | _Memory]) -> None:
    """The log is empty, and has the snapshot's epoch at its end."""
    held = make()
    log = held.fill((1, 2), (2, 2))
    held.reset(50, 8)
    assert (log.log_start, log.log_end) == (50, 50)
    assert log.tail(50, 9) == [(8, 50)]
    assert [log.epoch_before(offset) for offset in (0, 2, 49, 50, 51)] == [-1, -1, -1, 8, -1]
    assert log.read(50, 100) == []
    assert log.read(0, 100) == []
    log.append([record(50, 8), record(51, 9)])
    assert log.tail(52, 9) == [(8, 51), (9, 52)]
    held.reset(0, 0)
    assert (log.log_start, log.log_end, log.epoch_before(0), log.tail(0, 9)) == (0, 0, 0, [])


def test_logs_without_a_common_epoch_part_at_the_high_watermark() -> None:
    """The tails of logs that begin above offset 0 may have no epoch in common."""
    assert divergence_point([(4, 6), (7, 10)], 10, [(4, 6)], 6, 6) == 6
    assert divergence_point([(4, 6), (7, 10)], 10, [(2, 3)], 3, 2) == 2
    assert divergence_point([(4, 6), (7, 10)], 10, [], 0, 0) == 0
    assert divergence_point([(4, 60)], 60, [(4, 6)], 6, 6) == 6


def test_the_start_of_a_log_survives_a_restart() -> None:
    """A file beside the checkpoints has the start of a trimmed log.

    A log that was reset has a record of its start.
    """
    disk = MemoryDisk()
    wal, _ = open_wal(disk, new_log_id=LOG_ID, config=WalConfig(segment_bytes=4_096))
    for k in range(6):
        wal.append(record(k, k + 1, payload=bytes(2_500)).meta, [bytes(2_500)])
        wal.sync_all()
    index = wal.partitions[3]
    wal.trim(index.row(3).segment)
    start = wal.snapshot()
    wal.sync_all()
    arrays = start.to_arrays()
    assert wal.remove_segments_before(index.row(0).segment) > 0
    for _ in range(2):
        wal, recovery = open_wal(disk, new_log_id=LOG_ID, start=WalStart.from_arrays(arrays))
        index = wal.partitions[3]
        assert not recovery.is_damaged(3)
        assert (index.log_start, index.start_epoch, index.start_append_ns) == (3, 3, 102)
        assert index.append_ns_before(3) == 102
        assert index.append_ns_before(4) == 103
    wal.reset(3, 90, epoch=12, append_ns=555)
    wal.sync_all()
    wal, _ = open_wal(disk, new_log_id=LOG_ID, start=WalStart.from_arrays(arrays))
    index = wal.partitions[3]
    assert (index.log_start, index.log_end, index.last_epoch(), index.last_append_ns()) == (90, 90, 12, 555)


# ------------------------------------------------------------ dropping segments


def filled(segments: list[int], start: int = 0) -> PartitionIndex:
    index = PartitionIndex(1, start)
    for offset, segment in enumerate(segments, start=start):
        index.append(
            RecordMeta(1, RecordKind.EVENTS, 1, offset, 1, offset), segment=segment, position=0, length=1
        )
    return index


def test_the_log_keeps_every_segment_that_a_partition_needs() -> None:
    """A partition without a checkpoint needs its whole log.

    A partition whose checkpoint covers its log needs none.
    """
    one, two = filled([3, 4, 5, 6]), filled([3, 3, 7])
    assert recycle_floor({1: one, 2: two}, {1: 2, 2: 2}, 9) == 5
    assert recycle_floor({1: one, 2: two}, {1: 4, 2: 2}, 9) == 7
    assert recycle_floor({1: one, 2: two}, {1: 4, 2: 3}, 9) == 9
    assert recycle_floor({1: one, 2: two}, {1: 4}, 9) == 3
    assert recycle_floor({1: one, 2: two}, {1: 4, 2: 3}, 2) == 2
    assert recycle_floor({}, {}, 9) == 9
    empty = PartitionIndex(3, 80)
    assert recycle_floor({1: one, 3: empty}, {1: 3, 3: 0}, 9) == 6
    assert recycle_floor({1: filled([4, 5], start=70)}, {1: 0}, 9) == 4


class _Overtaken(PartitionIndex):
    """An index whose columns grow right after a reader has loaded the first of them."""

    is_overtaken = False

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name in ("_bases", "_last") and self.is_overtaken:
            self.is_overtaken = False
            end = self.log_end
            self.append(RecordMeta(1, RecordKind.EVENTS, 1, end, 1, end), segment=0, position=0, length=1)
        return value


def test_a_record_is_found_while_the_index_grows() -> None:
    """The reader is a thread that recounts committed records."""
    index = _Overtaken(1)
    for base in range(64):
        index.append(RecordMeta(1, RecordKind.EVENTS, 1, base, 1, base), segment=0, position=0, length=1)
    for offset in (0, 31, 62, 63):
        for _ in range(130):  # one of these appends makes the columns grow
            index.is_overtaken = True
            assert index.find(offset) == offset
            assert not index.is_overtaken
    assert len(index) == 64 + 4 * 130


def test_pins_keep_the_log_and_files_of_checkpoints() -> None:
    """Each pin counts until it is removed, whatever other pins there are."""
    pins = Pins()
    assert pins.lowest_needed_offset(1, 9) == 9
    pins.pin("a", 1, {"x", "y"}, log_start=5)
    pins.pin("b", 1, {"y", "z"}, log_start=7)
    pins.pin("c", 1, {"w"})
    with pins.pinned(1, log_start=0):
        assert pins.lowest_needed_offset(1, 9) == 0
    assert (
        pins.lowest_needed_offset(1, 9),
        pins.lowest_needed_offset(1, 3),
        pins.lowest_needed_offset(2, 9),
    ) == (5, 3, 9)
    assert pins.files(1) == {"w", "x", "y", "z"}
    assert pins.files(2) == frozenset()
    pins.unpin("a")
    pins.unpin("a")
    assert (pins.lowest_needed_offset(1, 9), pins.files(1)) == (7, {"w", "y", "z"})


# ------------------------------------------------------------ times


def timed(times: list[int]) -> PartitionIndex:
    index = PartitionIndex(1)
    for offset, append_ns in enumerate(times):
        index.append(
            RecordMeta(1, RecordKind.EVENTS, 1, offset, 1, append_ns), segment=offset, position=0, length=1
        )
    return index


@pytest.mark.parametrize("seed", range(20))
def test_the_dedup_window_begins_at_the_same_offset_in_any_log(seed: int) -> None:
    """The log is whole, was dropped in steps, or began with a checkpoint."""
    rng = np.random.default_rng(seed)
    window = int(rng.integers(1, 40)) * STEPS + int(rng.integers(0, 3))
    times = np.sort(rng.integers(0, 3 * window, 200)).tolist()
    whole, trimmed = timed(times), timed(times)
    reference, own = WindowTimes(window), WindowTimes(window)
    installed: tuple[PartitionIndex, WindowTimes] | None = None
    for offset in sorted(rng.integers(0, 200, 5).tolist()):
        own.drop(trimmed, max(offset, trimmed.log_start))
        trimmed.trim(offset)
        if installed is None and offset > 60:
            index = PartitionIndex(1)
            index.reset(offset, epoch=1, append_ns=times[offset - 1])
            for at in range(offset, 200):
                index.append(
                    RecordMeta(1, RecordKind.EVENTS, 1, at, 1, times[at]), segment=at, position=0, length=1
                )
            installed = (
                index,
                WindowTimes(window, own.step_starts_below(trimmed, max(offset, trimmed.log_start))),
            )
        last = times[offset - 1] if offset else 0
        for now in [last, *rng.integers(last, 4 * window, 30).tolist()]:
            expected = reference.floor(whole, now)
            assert expected == whole.log_end or times[expected] >= now - window - window // STEPS
            assert expected == 0 or times[expected - 1] < now - window
            assert own.floor(trimmed, now) == max(expected, 0)
            if installed is not None:
                assert installed[1].floor(installed[0], now) == expected


def test_the_times_of_the_dedup_window_are_bounded() -> None:
    """There is one time for each step of the window, for any number of records."""
    window = STEPS * 10
    index = timed(list(range(3 * window // 10)))
    for append_ns in range(10):
        index.append(
            RecordMeta(1, RecordKind.EVENTS, 1, index.log_end, 1, 3 * window + append_ns),
            segment=10**6, position=0, length=1,
        )  # fmt: skip
    times = WindowTimes(window)
    assert len(times.step_starts_below(index, index.log_end)) <= STEPS + 2
