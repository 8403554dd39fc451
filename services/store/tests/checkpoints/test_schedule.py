"""Which partition's checkpoint is due: a start never has much to fold, and checkpoints write no more than
they must.
"""

from __future__ import annotations

import itertools

import pytest

from tallymark_store.checkpoints.schedule import PENDING_BYTES, Backlog, due

HOUR = 3_600 * 10**9


@pytest.mark.ci
@pytest.mark.parametrize("partitions", [1, 2, 4, 12])
@pytest.mark.parametrize("cells", [0, 1_000, 40_000])
def test_turns_come_one_after_the_other(partitions: int, cells: int) -> None:
    """About half the events of a round lie beyond all checkpoints, and each round writes every cell once."""
    events_max = 12_000
    behind = dict.fromkeys(range(partitions), 0)
    turns: list[int] = []
    most = events = 0
    step = 10
    round_events = max(events_max, cells)
    while events < 20 * round_events:
        for number in behind:
            behind[number] += step
        events += step * partitions
        backlogs = {number: Backlog(count, 0, cells // partitions) for number, count in behind.items()}
        numbers = due(backlogs, interval_ns=HOUR, events_max=events_max)
        if events > 3 * round_events:
            most = max(most, sum(behind.values()))
            turns += numbers
        for number in numbers:
            behind[number] = 0
    assert most <= round_events * (partitions + 1) / (2 * partitions) + step * partitions
    # As often as each would have had one if all had had theirs together.
    assert len(turns) <= 17.5 * partitions
    if partitions > 1:
        assert all(one != other for one, other in itertools.pairwise(turns))


def test_time_brings_a_turn_where_anything_happened() -> None:
    """A partition with few events has its turn after the interval, and one without events never."""
    backlogs = {
        0: Backlog(1, HOUR, 10),
        1: Backlog(0, 2 * HOUR, 10),
        2: Backlog(5, HOUR - 1, 10, 0, 1_000),
    }
    assert due(backlogs, interval_ns=HOUR, events_max=100) == [0]
    assert due({}, interval_ns=HOUR, events_max=100) == []
    assert due({1: backlogs[1]}, interval_ns=HOUR, events_max=100) == []


def test_the_partition_with_most_events_beyond_its_checkpoint_is_first() -> None:
    """After a start that has folded many events, partitions differ much."""
    backlogs = {0: Backlog(50, 0, 10), 1: Backlog(90, 0, 10)}
    assert due(backlogs, interval_ns=HOUR, events_max=100) == [1]


MINUTE = HOUR // 60


@pytest.mark.parametrize(
    ("waited_ns", "log_bytes", "interval_ns", "is_due"),
    [
        (MINUTE, 1_000, HOUR, True),
        (MINUTE - 1, 10**9, HOUR, False),
        (HOUR - 1, 999, HOUR, False),
        (10**9, 1, 10**9, True),
        (23 * MINUTE, 10**9, 24 * HOUR, False),
        (24 * MINUTE, 10**9, 24 * HOUR, True),
    ],
)
def test_a_log_of_a_tenth_of_the_state_brings_a_turn(
    waited_ns: int, log_bytes: int, interval_ns: int, is_due: bool
) -> None:
    """The state of all partitions counts.

    Such turns are a minute apart, or more where the interval is long.
    """
    backlogs = {0: Backlog(1, waited_ns, 10, log_bytes, 4_000), 1: Backlog(0, waited_ns, 10, 0, 6_000)}
    assert due(backlogs, interval_ns=interval_ns, events_max=100) == ([0] if is_due else [])


def test_a_turn_comes_before_a_small_log_is_full() -> None:
    """A tenth of the state may be more than the log can hold."""
    backlogs = {0: Backlog(1, MINUTE, 10, 250, 10**9)}
    assert due(backlogs, interval_ns=HOUR, events_max=100) == []
    assert due(backlogs, interval_ns=HOUR, events_max=100, log_bytes_max=1_000) == [0]


def test_many_month_records_bring_a_turn() -> None:
    """They leave memory with a checkpoint, so the partition with the most has its turn at once."""
    few = {0: Backlog(1, 0, 10, pending_bytes=1), 1: Backlog(1, 0, 10, pending_bytes=PENDING_BYTES - 2)}
    assert due(few, interval_ns=HOUR, events_max=100) == []
    assert due({**few, 2: few[0]}, interval_ns=HOUR, events_max=100) == [1]
