"""Finding the increment of a time, in a bucket of three million increments."""

import pytest

from tallymark_node.backup.continuous import increments, moments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Base, Contents, Increment, WriterState
from tallymark_runtime.cluster.records import Cluster

NEWEST = 3_000_500
CLUSTER = Cluster(cluster_id="c", partition_count=0, dedup_window_ns=1)


class Bucket:
    """Increment n has the time 10 n. Every 1,000th is a claim, and a full backup follows each 10,000th."""

    def __init__(self, *, expired=2_000_000, lost=(), time_of=lambda number: 10 * number):
        self.requests = 0
        self._expired, self._lost, self._time_of = expired, lost, time_of

    def _has(self, number):
        return (
            0 < number <= NEWEST
            and number not in self._lost
            and (number > self._expired or number % 1000 == 0)
        )

    def size(self, name):
        return 1 if self._has(number_of(name)) else None

    def names(self, folder):
        if folder == "backups":  # backup 150 stays as the last of an older format
            return [f"{number}.json" for number in (150, *range(self._expired // 10_000, 301))]
        return [f"{last:03d}" for last in range(1000) if self._has(number_of(folder) * 1000 + last)]

    def read(self, name):
        number = number_of(name)
        if not self._has(number):
            raise FileNotFoundError
        claim, backup = max(1, number - number % 1000), (number - 5) // 10_000
        time_ns, base = self._time_of(number - (number == claim)), Base(backup, 0, 14, backup * 10_000)
        contents = Contents(CLUSTER, "node", b"", time_ns, 1, (), base, 0) if backup >= 0 else None
        yield increments.encode(
            Increment(number, "w", WriterState.AHEAD, claim, max(0, claim - 1000), contents)
        )

    async def run(self, call, *args):
        self.requests += 1
        return call(*args)

    async def at(self, time_ns):
        found = await moments.at_or_before(Chain(self, self.run), time_ns, NEWEST)
        return found and found.number


def number_of(name):
    return int("".join(name.split("/")[1:]))


@pytest.mark.parametrize("expired", [0, 2_000_000, 3_000_000])
async def test_the_oldest_moment_is_the_first_that_names_a_kept_full_backup(expired):
    bucket = Bucket(expired=expired)
    assert await bucket.at(10 * (expired + 5)) == expired + 5
    assert bucket.requests < 120
    assert await bucket.at(10 * (expired + 5) - 1) is None
    assert await bucket.at(10**18) == NEWEST


async def test_lost_increments_hide_no_other_moment():
    bucket = Bucket(lost=range(2_249_100, 2_251_900))
    assert await bucket.at(21_000_019) == 2_100_001
    assert await bucket.at(22_510_000) == 2_249_099
    assert await bucket.at(29_000_079) == 2_900_007


@pytest.mark.parametrize("claim", [2_400_000, 2_500_000, 3_000_000])
async def test_a_time_that_two_writers_had_means_the_earlier_writer(claim):
    bucket = Bucket(time_of=lambda number: 10 * number - 7_000 * (number > claim))
    for number in (claim - 600, claim - 300, claim - 2):
        assert await bucket.at(10 * number) == number
