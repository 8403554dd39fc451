"""Leaps of log time: the store counts only time that has surely passed, and stores no chunk twice
(DEDUP-1).
"""

from __future__ import annotations

import random

import pytest

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode
from tallymark_store.partition.dedup import ElapsedTime
from tallymark_store.partition.dedup.elapsed_time import STEP_NS_MAX
from tallymark_store.partition.dedup.producer_windows import SHARD_COUNT
from tallymark_store.partition.prepared import Prepared

from ..payload_builder import event
from ..store_driver import BASE, DAY, Driver, metric

SECOND = 10**9
MINUTE = 60 * SECOND


def test_a_leap_of_log_time_counts_for_little() -> None:
    """Chunks from before the leap are kept for the whole time, measured by the pace of later records."""
    elapsed = ElapsedTime()
    assert elapsed.log_time_ago(0) == 0
    for second in range(0, 100, 5):
        elapsed.advance_to(BASE + second * SECOND)
    assert elapsed.total_ns == 95 * SECOND
    assert elapsed.log_time_ago(40 * SECOND) == BASE + 55 * SECOND
    assert elapsed.log_time_ago(96 * SECOND) == 0
    for second in range(0, 50, 5):
        elapsed.advance_to(BASE + DAY + second * SECOND)
    assert elapsed.total_ns == 95 * SECOND + STEP_NS_MAX + 45 * SECOND
    assert elapsed.log_time_ago(60 * SECOND) == BASE + 90 * SECOND
    assert elapsed.log_time_ago(45 * SECOND) == BASE + DAY
    assert elapsed.log_time_ago(40 * SECOND) == BASE + DAY + 5 * SECOND


class Lives:
    """A store that restarts with a new clock each time, and clients that retry for 15 minutes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.driver = Driver(seed=seed)
        self.now = BASE  # the right time
        self.driver.schema(0, metric(5, code="sum"), self.now)
        self.stored: dict[tuple[int, int], int] = {}  # chunk -> offset
        self.sent: list[
            tuple[int, int, int, int]
        ] = []  # producer, sequence, dated, first sent by the right time
        self.ahead = 0  # lead of the store's clock
        self.days = 0
        self.start()

    def start(self) -> None:
        self.days += 1  # each wrong clock is ahead of all earlier ones
        self.ahead = self.rng.choice([0, 0, self.days * DAY])
        self.driver.partitions[0].begin_to_serve(1, self.now + self.ahead)

    def send(self, producer: int, sequence: int, dated: int) -> Prepared:
        chunks = [(producer, sequence, dated, 1, 1)]
        return self.driver.append(0, [event(1, "sum")], chunks, self.now + self.ahead)

    def new(self) -> None:
        """Send a new chunk. Its client dates it by the server's clock, with a difference of some minutes."""
        producer, sequence = self.rng.randrange(5), len(self.sent)
        dated = self.now + self.ahead + (producer - 1) * MINUTE
        self.sent.append((producer, sequence, dated, self.now))
        answer = self.send(producer, sequence, dated).answer
        if self.ahead == 0:
            assert answer.chunks is None, "the store's clock is right: it can tell that the chunk is new"
        if answer.chunks is None:
            self.stored[producer, sequence] = answer.base_offset

    def retry(self) -> None:
        recent = [one for one in self.sent if self.now - one[3] < limits.CHUNK_RETRY_NS_MAX]
        if not recent:
            return
        producer, sequence, dated, _ = self.rng.choice(recent)
        prepared = self.send(producer, sequence, dated)
        known = self.stored.get((producer, sequence))
        if prepared.stored:
            assert known is None, "it was stored before"
            self.stored[producer, sequence] = prepared.answer.base_offset
            return
        assert prepared.answer.chunks is not None
        (outcome,) = prepared.answer.chunks
        if outcome.error is None:
            assert outcome.base_offset == known
        else:
            assert outcome.error.code == ErrorCode.OUTCOME_UNKNOWN


@pytest.mark.parametrize("seed", range(5))
def test_no_chunk_is_stored_twice_over_restarts_with_wrong_clocks(seed: int) -> None:
    """With and without checkpoints, in a busy partition and an idle one; a store with the right clock takes
    all new chunks.
    """
    lives = Lives(seed)
    for _ in range(250):
        lives.now += lives.rng.choice([0, SECOND, 5 * SECOND, 20 * SECOND, 2 * MINUTE])
        draw = lives.rng.random()
        if draw < 0.5:
            lives.new()
        elif draw < 0.9:
            lives.retry()
        else:
            lives.driver.sync()
            for shard in range(SHARD_COUNT):
                # a full table drops all entries that it may drop
                lives.driver.partitions[0].judged.windows._rebuild_shard(shard)
            if draw < 0.97:
                lives.driver.checkpoint(0)
            if draw > 0.93:
                lives.driver.crash()
                lives.start()
    lives.driver.sync()
    lives.driver.check_digests()
