"""Renewals of event ids: the window runs from an id's last repeat, wherever the id is stored and whichever
copy judges (DEDUP-1).
"""

from __future__ import annotations

import random
from typing import Any, NamedTuple

import numpy as np
import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.partition.dedup import (
    CONFLICT,
    DUPLICATE,
    DedupIndex,
    IdFile,
    IdMerge,
    write_id_file,
)
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE
from tallymark_store.partition.dedup.id_index import SHARD_COUNT

from ..written_files import opened

Row = tuple[int, int, int]  # key lo, key hi, fingerprint


def append(index: DedupIndex, rows: list[Row], base: int, floor: int = 0) -> list[tuple[int, int]]:
    """Judge rows as a leader does, with repeats that renew; return verdicts and the stored events'
    offsets.
    """
    lo, hi, prints = (np.array(column, dtype=np.uint64) for column in zip(*rows, strict=True))
    verdict = np.zeros(len(rows), dtype=np.uint8)
    original = np.full(len(rows), -1, dtype=np.int64)
    known = index.judge(lo, hi, prints, np.ones(len(rows), np.uint8), base, floor, verdict, original)
    at = np.flatnonzero(verdict)
    index.renew(lo[at], hi[at], known[at], base + at, original[at])
    return list(zip(verdict.tolist(), original.tolist(), strict=True))


def table(index: DedupIndex, low: int, end: int) -> np.ndarray[Any, Any]:
    return np.concatenate([index.entries(shard, low, end) for shard in range(SHARD_COUNT)])


def test_a_repeat_keeps_the_id_and_the_stored_events_offset() -> None:
    """The offset stays when the stored event has left the window; a conflict renews the id, and changes
    nothing else.
    """
    index = DedupIndex()
    assert append(index, [(1, 1, 7), (1, 1, 7)], 10) == [(0, -1), (DUPLICATE, 10)]
    assert append(index, [(1, 1, 7)], 50, floor=11) == [(DUPLICATE, 10)]
    assert append(index, [(1, 1, 8)], 90, floor=50) == [(CONFLICT, 10)]
    assert append(index, [(1, 1, 8), (1, 1, 7)], 130, floor=90) == [(CONFLICT, 10), (DUPLICATE, 10)]
    assert append(index, [(1, 1, 8), (1, 1, 7)], 170, floor=132) == [(0, -1), (CONFLICT, 170)]


def test_many_repeats_in_one_record_make_one_renewal() -> None:
    """Each further entry would lengthen the id's probe chain. Keys that share a half stay apart."""
    index = DedupIndex()
    rows = [(1, 1, 7), (1, 2, 8), (2, 2, 9)]
    append(index, rows, 0)
    offsets = np.arange(3, 3_000)
    index.renew_record(*np.array(rows * 999, np.uint64).T, offsets, offsets % 3)
    assert len(index) == 3 + 3 * 2
    assert append(index, rows, 5_000, floor=2_998) == [
        (0, -1),
        (DUPLICATE, 1),
        (DUPLICATE, 2),
    ]


def test_truncation_takes_a_renewal_back() -> None:
    """An uncommitted repeat that is truncated leaves the id with its earlier window."""
    index = DedupIndex()
    append(index, [(1, 1, 7)], 10)
    append(index, [(1, 1, 7)], 20)
    before = index.digest(0, 30)
    append(index, [(1, 1, 7)], 30)
    index.truncate(30)
    assert index.digest(0, 30) == before
    assert append(index, [(1, 1, 7)], 30, floor=20) == [(DUPLICATE, 10)]
    index.truncate(30)
    assert append(index, [(1, 1, 7)], 30, floor=21) == [(0, -1)]


@pytest.mark.ci
def test_an_id_that_is_sent_every_day_takes_no_more_space_every_day() -> None:
    """Neither the table nor merged files grow, and the verdicts stay the same."""
    rng = np.random.default_rng(1)
    n = 2_000
    rows = [tuple(map(int, row)) for row in rng.integers(0, 2**64, (n, 3), dtype=np.uint64)]
    index, twin = DedupIndex(salt=1), DedupIndex(salt=2)
    disk = MemoryDisk()
    files = []
    for day in range(12):
        base, end = day * n, (day + 1) * n
        expected = [(DUPLICATE, i) if day else (0, -1) for i in range(n)]
        assert append(index, rows, base) == expected
        assert append(twin, rows, base) == expected
        write_id_file(disk, f"f{day}", table(index, base, end), base, end)
        files.append(opened(IdFile, disk, f"f{day}"))
        index.sweep(0, SHARD_COUNT, end)
        assert len(index) <= 2 * n
        assert index.digest(0, end) == twin.digest(0, end)
    merge = IdMerge(disk, files, "merged", 0)
    while merge.step():
        pass
    merge.close()
    assert merge.count == 2 * n
    for spilled in ([opened(IdFile, disk, "merged")], files):
        index = DedupIndex(salt=3)
        index.spill(end, spilled)
        assert index.digest(0, end) == twin.digest(0, end)
        assert append(index, rows, end, floor=end - n) == expected
        assert append(index, rows, end + n, floor=end) == expected


class Logged(NamedTuple):
    """An event of the model's log."""

    key: int
    fingerprint: int
    verdict: int
    original: int
    last_ns: int  # append time


class Model:
    """The log, and the ids that follow from it: the stored event's offset and payload, and when the id was
    seen last.
    """

    def __init__(self, window_ns: int) -> None:
        self.window_ns = window_ns
        self.log: list[Logged] = []

    @property
    def last_ns(self) -> int:
        return self.log[-1].last_ns if self.log else 0

    def floor(self, end: int, now_ns: int) -> int:
        """Return the first offset in the window, by the append times of the log below `end`."""
        times = (i for i in range(end) if self.log[i].last_ns >= now_ns - self.window_ns)
        return next(times, end)

    def append(self, rows: list[tuple[int, int]], now_ns: int) -> list[tuple[int, int]]:
        ids: dict[int, tuple[int, int, int]] = {}  # key -> offset, fingerprint, last seen
        for offset, event in enumerate(self.log):
            if event.verdict == 0:
                ids[event.key] = offset, event.fingerprint, event.last_ns
            else:
                ids[event.key] = *ids[event.key][:2], event.last_ns
        answers = []
        for key, fingerprint in rows:
            known = ids.get(key)
            if known is None or known[2] < now_ns - self.window_ns:
                ids[key] = len(self.log), fingerprint, now_ns
                answer = (0, -1)
            else:
                ids[key] = known[0], known[1], now_ns
                answer = (DUPLICATE if known[1] == fingerprint else CONFLICT, known[0])
            self.log.append(Logged(key, fingerprint, *answer, now_ns))
            answers.append(answer)
        return answers

    def replay(self, start: int, end: int, index: DedupIndex) -> None:
        """Bring an index from one offset to another, as a copy does that has verdicts from the log."""
        prints = {offset: event.fingerprint for offset, event in enumerate(self.log)}
        for offset in range(start, end):
            event = self.log[offset]
            lo, hi = (np.array([word], dtype=np.uint64) for word in key_of(event.key))
            at = np.array([offset])
            if event.verdict == 0:
                index.apply(lo, hi, np.array([event.fingerprint], np.uint64), at)
            else:
                known = np.array([prints[event.original]], np.uint64)
                index.renew(lo, hi, known, at, np.array([event.original]))


def key_of(key: int) -> tuple[int, int]:
    """Return a key. Some keys share their first half, and the others are spread over all files."""
    return key % 5 * 2**61, key


@pytest.mark.parametrize("seed", range(12))
def test_any_history_with_repeats_agrees_with_the_model(seed: int) -> None:
    """Steps of time over the window's edge, truncations, checkpoints, merges, spills and restarts; a twin
    replays the log.
    """
    rng = random.Random(seed)
    model, disk = Model(window_ns=100), MemoryDisk()
    index = DedupIndex(salt=seed, slots_max=2**15)
    files: list[Any] = []
    committed = written = 0
    for step in range(150):
        draw = rng.random()
        end = len(model.log)
        if draw < 0.6:
            now = model.last_ns + rng.choice([0, 0, 1, 10, 30, 60, 99, 100, 101])
            rows = [(rng.randrange(14), int(rng.random() < 0.2)) for _ in range(rng.randint(1, 6))]
            floor = model.floor(end, now)
            assert append(index, [(*key_of(k), f) for k, f in rows], end, floor) == model.append(rows, now)
        elif draw < 0.7:
            end = rng.randint(committed, end)
            index.truncate(end)
            del model.log[end:]
        elif draw < 0.8:
            committed = rng.randint(committed, end)
        elif committed > written:
            floor = model.floor(committed, model.log[committed - 1].last_ns)
            entries = table(index, written, committed)
            if len(entries):
                write_id_file(disk, f"f{step}", entries, written, committed)
                files.append(opened(IdFile, disk, f"f{step}"))
            written = committed
            files = [file for file in files if file.end > floor]
            if len(files) > 2:
                merge = IdMerge(disk, files[:2], f"m{step}", floor)
                while merge.step():
                    pass
                made = [opened(IdFile, disk, f"m{step}")] if merge.count else []
                files[:2] = made
            if (
                rng.random() < 0.4
            ):  # a restart: some files are mapped, others are loaded, and the rest of the log is replayed
                index = DedupIndex(salt=step, slots_max=2**15)
                mapped = rng.randint(0, len(files))
                if mapped:
                    index.spill(files[mapped - 1].end, files[:mapped])
                for file in files[mapped:]:
                    index.load(file.entries())
                model.replay(written, end, index)
            ends = [file.end for file in files if file.end >= index.spilled_end]
            spilled_end = rng.choice([index.spilled_end, *ends])
            index.spill(spilled_end, [file for file in files if file.start < spilled_end])
            index.sweep(floor, rng.choice([7, SHARD_COUNT]), written)
        end = len(model.log)
        twin = DedupIndex(salt=99, slots_max=2**15)
        model.replay(0, end, twin)
        floor = model.floor(end, model.last_ns)
        assert index.digest(floor, end) == twin.digest(floor, end)


def test_entries_of_a_file_are_the_newest_of_their_keys() -> None:
    """The order in which entries are written doesn't matter."""
    entries = np.zeros(6, dtype=ENTRY_DTYPE)
    for row, offset in enumerate([3, 5, 4, 9, 8, 7]):
        entries[row] = (1, row // 3, offset, offset)
    disk = MemoryDisk()
    write_id_file(disk, "f", entries, 0, 10)
    assert opened(IdFile, disk, "f").entries().tolist() == [(1, 0, 5, 5), (1, 1, 9, 9)]
