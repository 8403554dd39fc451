"""Details of following that no transcript shows."""

from tallymark_store.replication.memory_log import MemoryLog
from tallymark_store.replication.messages import Append, Record
from tallymark_store.replication.ports import DurableState, Member, Membership, ReplicaConfig
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import RecordKind, RecordMeta


def test_a_follower_has_caught_up_once_it_has_had_all_committed_records():
    """A later lag doesn't take that back, so that a busy store stays ready."""
    replica = Replica(
        0,
        node_id="b",
        instance="b-1",
        log=MemoryLog([]),
        state=DurableState(copy_id="b1"),
        config=ReplicaConfig(),
        history=[Membership((Member("a", "a1"), Member("b", "b1"), Member("c", "c1")))],
        new_copy_id=lambda: "new",
        is_damaged=False,
        now_ns=0,
    )
    found = []
    for offset, committed in enumerate([3, 3, 3, 9]):
        record = Record(
            RecordMeta(0, RecordKind.EVENTS if offset else RecordKind.EPOCH_START, 5, offset, 1, 0), (b"x",)
        )
        message = Append(
            partition=0,
            epoch=5,
            instance="a-1",
            base=offset,
            prev_epoch=5 if offset else 0,
            high_watermark=committed,
            record_count=1,
        )
        replica.step("a", message, [record], 0)
        found.append(replica.has_caught_up)
    assert found == [False, False, True, True]
