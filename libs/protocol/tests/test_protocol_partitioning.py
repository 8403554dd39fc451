"""Partitions, their successors, and the places of events, in a cluster that has moved from 2 to 4 to 12
partitions.
"""

from hypothesis import given
from hypothesis import strategies as st

from tallymark_protocol.values.identifiers import partition_of
from tallymark_protocol.values.partitions import Move, Partitioning

MOVED = Partitioning(12, (Move((10, 20), 1_000), Move((30, 40, 50, 60), 2_000)))


@given(st.integers(0, 2**64 - 1))
def test_an_account_has_had_one_partition_of_each_number(account: int) -> None:
    assert MOVED.partitions_of(account) == sorted({partition_of(account, count) for count in (2, 4, 12)})
    assert all(MOVED.partition_of(account) in MOVED.successors(old) for old in MOVED.partitions_of(account))


def test_an_offset_tells_which_partition_has_given_it() -> None:
    assert [MOVED.origin(11, offset) for offset in (0, 19, 20, 59, 60)] == [1, 1, 3, 3, 11]
    assert [MOVED.count_at(6, offset) for offset in (9, 10, 49, 50)] == [2, 4, 4, 12]


def test_an_instant_tells_the_partitions_so_far() -> None:
    assert [MOVED.count_when(time_ns) for time_ns in (999, 1_000, 2_000)] == [2, 4, 12]
    assert [MOVED.lineage(11, until_ns) for until_ns in (1_000, 1_001, 2_001)] == [[1], [1, 3], [1, 3, 11]]


def test_a_partition_has_successors_from_its_own_time_on() -> None:
    assert [MOVED.successors(partition) for partition in (1, 3, 7)] == [[1, 3, 5, 7, 9, 11], [3, 7, 11], [7]]
