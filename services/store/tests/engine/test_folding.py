"""The order in which a slice of the event loop's time folds records."""

import asyncio
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from tallymark_store.engine import fold_scheduler
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.partition.prepared import FoldItem
from tallymark_store.partition.record_runs import RUN_BYTES_MAX

MS = 1_000_000


class Clock:
    """A clock that moves while records are folded."""

    def __init__(self):
        self.now = 0

    def monotonic_ns(self):
        """Return the time."""
        return self.now


class Pieces:
    """A partition with this number of records to fold, each of which takes a millisecond."""

    error = None
    is_loading = False
    loaded_end = 0
    high_watermark = 30
    fold = SimpleNamespace(applied=0)

    def __init__(self, name, clock, order, left=30):
        self.name, self.clock, self.order, self.left = name, clock, order, left
        self.judged = SimpleNamespace(ledger=SimpleNamespace(change_bytes=0))

    @property
    def fold_behind(self):
        """Return whether a record is left."""
        return self.left > 0

    def fold_one(self):
        """Fold one record."""
        self.left -= 1
        self.clock.now += MS
        self.order.append(self.name)


class Pieced(Folding):
    """The folding of partitions that only count their records."""

    def fold_next_run(self, partition):
        """Fold one record."""
        partition.fold_one()
        return True

    def _may_alert(self, partition):
        return True


def folding_of(partitions, clock, awaited=(), pause_reading=lambda _: None):
    """Return the driver's folding of these partitions."""
    for number, partition in enumerate(partitions):
        partition.partition = number
    return Pieced(
        None,
        dict(enumerate(partitions)),
        clock,
        pause_reading=pause_reading,
        on_damage=lambda *_: None,
        on_failed=lambda _: None,
        watched={partition.partition for partition in partitions if partition.name in awaited},
    )


async def test_awaited_records_are_folded_first():
    """A slice folds records that a caller waits for, and few others, before the event loop goes on."""
    clock, order, told = Clock(), [], []
    partitions = [Pieces(name, clock, order) for name in "abc"]
    made = folding_of(partitions, clock, awaited="b")
    made.schedule_fold()
    await asyncio.sleep(0)
    told.append("".join(order))
    # Turns of the loop are what is tested.
    while any(partition.fold_behind for partition in partitions):  # noqa: ASYNC110
        await asyncio.sleep(0)
    slice_, others = fold_scheduler.FOLD_SLICE_NS // MS, fold_scheduler.OTHERS_SLICE_NS // MS
    assert told == ["b" * slice_ + "a" * others]
    assert "".join(order).startswith(2 * ("b" * slice_ + "a" * others))
    assert sorted(order) == sorted("abc" * 30)


class Followed(Pieces):
    """A partition that is folded whole at once."""

    left = high_watermark = 0

    def __init__(self):
        self.fold = SimpleNamespace(applied=0, state=SimpleNamespace(held=False))

    @property
    def applied(self):
        """Return how far the fold has come."""
        return self.fold.applied

    @property
    def fold_behind(self):
        """Return whether a record is left."""
        return self.applied < self.high_watermark

    def fold_one(self):
        """Fold all records."""
        self.fold.applied = self.high_watermark


async def test_events_that_reads_follow_are_folded_before_the_read():
    """Once a read has had to fold, the next events are folded at once, as long as reads go on."""
    partition = Followed()
    partition.name = "a"
    made = folding_of([partition], Clock())

    async def is_folded_at_once():
        partition.high_watermark += 1
        made.committed(partition, 1)
        for _ in range(3):
            await asyncio.sleep(0)
        return not partition.fold_behind

    assert not await is_folded_at_once()
    assert made.catch_up(partition)
    for _ in range(3 * fold_scheduler.EAGER_COMMITS):
        assert await is_folded_at_once()
        assert made.catch_up(partition)
    assert [await is_folded_at_once() for _ in range(fold_scheduler.EAGER_COMMITS + 1)] == [
        *[True] * fold_scheduler.EAGER_COMMITS,
        False,
    ]
    made.close()


async def test_a_slice_goes_around(monkeypatch):
    """If no caller waits, a slice takes its full time, and all records are folded in the end."""
    monkeypatch.setattr(fold_scheduler, "FOLD_SLICE_NS", 15 * MS)
    clock, order = Clock(), []
    partitions = [Pieces(name, clock, order, left=10) for name in "abc"]
    made = folding_of(partitions, clock)
    made.schedule_fold()
    await asyncio.sleep(0)
    assert "".join(order) == "a" * 10 + "b" * 5
    # Turns of the loop are what is tested.
    while any(partition.fold_behind for partition in partitions):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert sorted(order) == sorted("abc" * 10)


async def test_other_records_go_on_gathering():
    """Folding awaited records leaves the records of other partitions to gather, and their own slices are
    short, too.
    """
    clock, order = Clock(), []
    partitions = [Pieces(name, clock, order) for name in "abc"]
    made = folding_of(partitions, clock, awaited="b")
    made.schedule_urgent_fold()
    await asyncio.sleep(0)
    assert "".join(order) == "b" * (fold_scheduler.FOLD_SLICE_NS // MS)
    while partitions[1].fold_behind:  # noqa: ASYNC110 - turns of the loop are what is tested
        await asyncio.sleep(0)
    for _ in range(10):
        await asyncio.sleep(0)
    assert "".join(order) == "b" * 30


async def test_committed_records_are_folded_in_the_end():
    """This includes a partition that a caller awaited at the commit and no longer awaits at the fold."""
    clock, order = Clock(), []
    partitions = [Pieces(name, clock, order, left=2) for name in "ab"]
    made = folding_of(partitions, clock, awaited="b")
    made.committed(partitions[1], 2)
    made._watched.clear()
    async with asyncio.timeout(30):
        # There is nothing else to ask.
        while any(partition.fold_behind for partition in partitions):  # noqa: ASYNC110
            await asyncio.sleep(fold_scheduler.FOLD_DELAY_S / 10)
    assert "".join(order) == "aabb"
    made._watched.clear()
    made.committed(partitions[0], fold_scheduler.FOLD_EVENTS)
    partitions[0].left = 1
    for _ in range(2):
        await asyncio.sleep(0)
    assert "".join(order) == "aabba", "so many are not waited with"
    partitions[1].left = 1
    partitions[1].high_watermark = fold_scheduler.BEHIND_EVENTS
    made.committed(partitions[1], 1)
    for _ in range(2):
        await asyncio.sleep(0)
    assert "".join(order) == "aabbab", "nor so many of one partition"
    made.close()


async def test_one_partition_can_be_asked_for():
    """Its records are folded with the awaited ones until none is left, even if no caller waits for them any
    more.
    """
    clock, order = Clock(), []
    partitions = [Pieces(name, clock, order) for name in "ab"]
    made = folding_of(partitions, clock)
    made.fold_soon_if_may_alert(partitions[1])
    while partitions[1].fold_behind:  # noqa: ASYNC110 - turns of the loop are what is tested
        await asyncio.sleep(0)
    for _ in range(5):
        await asyncio.sleep(0)
    assert "".join(order) == "b" * 30
    made.close()


async def test_there_is_one_slice_in_a_turn():
    """If all partitions are due, the awaited ones don't get a second slice."""
    clock, order = Clock(), []
    partitions = [Pieces("a", clock, order, left=100)]
    made = folding_of(partitions, clock, awaited="a")
    made.schedule_fold()
    made.schedule_urgent_fold()
    spent = []
    while partitions[0].fold_behind:
        before = len(order)
        await asyncio.sleep(0)
        spent.append(len(order) - before)
    assert max(spent) == fold_scheduler.FOLD_SLICE_NS // MS
    made.close()


async def test_a_partition_that_is_counted_again_delays_no_other():
    """The rest of its appends waits for the count, and new appends of other partitions don't."""
    clock, paused = Clock(), []
    partitions = [Pieces("a", clock, []), Pieces("b", clock, [], left=1)]
    made = folding_of(partitions, clock, pause_reading=paused.append)
    payload = np.empty(
        fold_scheduler.BACKLOG_HIGH_BYTES + 1, np.uint8
    )  # the memory is never touched, so it takes no space
    made.add(partitions[0], FoldItem(1, 0, 0, payload, None, None, None))
    made.schedule_fold()
    await asyncio.sleep(0)
    assert paused == [True]
    partitions[0].error = "its totals are being recounted"
    made.schedule_fold()
    await asyncio.sleep(0)
    assert paused == [True, False]
    made.close()


async def test_the_ledgers_saved_rows_count_towards_the_backlog():
    clock, paused = Clock(), []
    partition = Pieces("a", clock, [])
    made = folding_of([partition], clock, pause_reading=paused.append)
    made.add(partition, FoldItem(1, 0, 0, np.empty(2**21, np.uint8), None, None, None))
    for saved in (0, fold_scheduler.BACKLOG_HIGH_BYTES, 0):
        partition.judged.ledger.change_bytes = saved
        made.schedule_fold()
        await asyncio.sleep(0)
    assert paused == [True, False]
    made.close()


@pytest.mark.parametrize(("records", "folded"), [(3, 3), (20, 14), (1_000, 46)])
async def test_a_slice_keeps_pace_with_a_flood_of_appends(records, folded):
    """A slice has time for three records.

    It goes on until few events are owed, and makes up for a limited number.
    """
    clock, order = Clock(), []
    partition = Pieces("a", clock, order, left=records)
    partition.applied = 0
    partition.high_watermark = 10_000 * records

    def fold_items(items, _check):
        partition.applied = items[-1].end_offset
        partition.fold_one()

    partition.fold_items = fold_items
    made = folding_of([partition], clock)
    made.fold_next_run = partial(Folding.fold_next_run, made)
    payload = np.empty(RUN_BYTES_MAX + 1, np.uint8)
    for base in range(0, partition.high_watermark, 10_000):
        made.add(partition, FoldItem(base + 10_000, base, 0, payload, None, None, None))
    made.schedule_fold()
    await asyncio.sleep(0)
    made.close()
    assert len(order) == folded


async def test_records_without_events_lengthen_no_slice():
    clock, order = Clock(), []
    partition = Pieces("a", clock, order)
    made = folding_of([partition], clock)
    for offset in range(fold_scheduler.LAG_EVENTS_MIN + 1):
        made.add(partition, FoldItem(offset + 1, offset, 0, b"", b"", None, None))
    made.schedule_fold()
    await asyncio.sleep(0)
    made.close()
    assert len(order) == fold_scheduler.FOLD_SLICE_NS // MS


class Lagging(Pieces):
    """A partition whose reads wait for its fold."""

    fold = SimpleNamespace(state=SimpleNamespace(held=False))

    @property
    def applied(self):
        """Return how far the fold has come."""
        return self.high_watermark - self.left


async def test_waiting_reads_share_their_time_for_folding():
    """However many reads wait, a turn folds as much for them as for one."""
    clock, order, spent = Clock(), [], []
    partitions = [Lagging(name, clock, order) for name in "abc"]
    made = folding_of(partitions, clock)
    reads = asyncio.gather(*(made.wait_applied(partition) for partition in partitions * 5))
    while not reads.done():
        before = len(order)
        await asyncio.sleep(0)
        spent.append(len(order) - before)
    assert max(spent) == fold_scheduler.CATCH_UP_NS // MS + 1
    assert sorted(order) == sorted("abc" * 30)
