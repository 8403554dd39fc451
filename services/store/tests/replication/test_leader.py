"""Details of leading that no transcript shows: the rate of a learner's records, majorities, damaged
copies.
"""

from tallymark_store.replication.effects import AppendMembership, Role, Send
from tallymark_store.replication.memory_log import MemoryLog
from tallymark_store.replication.messages import (
    Append,
    Appended,
    Mismatch,
    Promised,
    Rebuild,
    Record,
    Withdraw,
)
from tallymark_store.replication.ports import DurableState, Member, Membership, ReplicaConfig
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import RecordKind, RecordMeta

from ..replication_world import effects_of

MS = 1_000_000
START = 1_000_000 * MS


def leader_with(log_bytes, rate):
    """Return the single member of a partition, which leads a log of this size in records of 1,000 bytes.

    It is to get a second copy.
    """
    log = MemoryLog([])
    config = ReplicaConfig(catch_up_bytes_per_s=rate, message_bytes=10_000)
    replica = Replica(
        0,
        node_id="a",
        instance="a-1",
        log=log,
        state=DurableState(copy_id="a1"),
        config=config,
        history=[Membership((Member("a", "a1"),))],
        new_copy_id=lambda: "new",
        is_damaged=False,
        now_ns=START,
    )
    replica.key_changed("", 1, START)
    replica.key_created(5, START)
    payloads = [b"start", *[bytes(1_000)] * (log_bytes // 1_000)]
    for offset, payload in enumerate(payloads):
        kind = RecordKind.EVENTS if offset else RecordKind.EPOCH_START
        log.append([Record(RecordMeta(0, kind, 5, offset, 1, 0), (payload,))])
    replica.appended(START)
    replica.synced(log.log_end, START)
    return replica


def test_a_learner_is_brought_up_at_a_bounded_rate():
    """It acknowledges at once, and still gets no more than the rate and one burst of a quarter second
    allow.
    """
    rate = 200_000
    replica = leader_with(2_000_000, rate)
    effects = effects_of(replica.set_assignment, ("a", "b"), START)
    sent = 0
    now = START
    while now < START + 4_000 * MS:
        queue, effects = effects, []
        for effect in queue:
            if not isinstance(effect, Send) or not isinstance(effect.message, Append):
                continue
            message, records = effect.message, effect.records
            sent += sum(len(part) for record in records for part in record.parts)
            if message.base > 0 and not sent:
                answer = Mismatch(0, 5, message.base, 5, "b1", 0, 0, [], True)
            else:
                answer = Appended(0, 5, "b1", records[-1].end if records else message.base)
            effects += effects_of(replica.step, "b", answer, [], now)
        if not effects:
            now += 100 * MS
            effects = effects_of(replica.tick, now)
    assert 4 * rate * 0.9 < sent < 4 * rate + rate // 4 + 30_000


def test_a_member_is_not_slowed_down():
    """Records that the quorum needs are sent as fast as the window allows."""
    replica = leader_with(0, 1)
    replica.history.append(Membership((Member("a", "a1"), Member("b", "b1")), 0))
    replica.set_assignment(("a", "b"), START)
    replica.step("b", Appended(0, 5, "b1", 1), [], START)
    for offset in range(1, 101):
        replica.log.append([Record(RecordMeta(0, RecordKind.EVENTS, 5, offset, 1, 0), (bytes(1_000),))])
    effects = effects_of(replica.appended, START)
    sent = [effect for effect in effects if isinstance(effect, Send)]
    assert sum(len(record.parts[0]) for effect in sent for record in effect.records) == 100_000


def leader_of(*followers):
    """Return the leader "a" of these nodes and itself.

    Copies are named after their nodes, and the epoch start is committed.
    """
    log = MemoryLog([])
    replica = Replica(
        0,
        node_id="a",
        instance="a-1",
        log=log,
        state=DurableState(copy_id="a1"),
        config=ReplicaConfig(),
        history=[Membership((Member("a", "a1"), *[Member(node, f"{node}1") for node in followers]))],
        new_copy_id=lambda: "new",
        is_damaged=False,
        now_ns=START,
    )
    replica.key_changed("", 1, START)
    replica.key_created(5, START)
    for node in followers:
        replica.step(node, Promised(0, 5, True, 5, f"{node}1", 0, 0, []), [], START)
    write(replica, RecordKind.EPOCH_START)
    for node in followers:
        replica.step(node, Appended(0, 5, f"{node}1", 1), [], START)
    assert replica.role is Role.LEADER
    return replica


def write(replica, kind=RecordKind.EVENTS):
    """Append a record at the leader, and sync it."""
    log = replica.log
    log.append([Record(RecordMeta(0, kind, 5, log.log_end, 1, 0), (b"x",))])
    return effects_of(replica.appended, START) + effects_of(replica.synced, log.log_end, START)


def damaged(node, end):
    """Return the answer of a damaged copy."""
    return Mismatch(0, 5, end, 5, f"{node}1", end, 0, [], is_obeyed=False, is_damaged=True)


def test_copies_that_commit_nothing_are_no_majority():
    """The leader hears from damaged copies and from copies that are not members: without a majority of
    members it steps down.
    """
    replica = leader_of("b", "c", "d", "e")
    now = START
    while replica.role is Role.LEADER and now < START + 10_000 * MS:
        now += 100 * MS
        replica.step("b", Appended(0, 5, "b1", 1), [], now)
        replica.step("c", damaged("c", 1), [], now)
        replica.step("d", Appended(0, 5, "d2", 0), [], now)
        replica.tick(now)
    assert replica.role is Role.FOLLOWER
    assert now <= START + 2_300 * MS


def test_a_damaged_copy_is_kept_until_others_have_all_committed_records():
    """It may have the only other bytes of a committed record: it begins anew once a majority without it has
    all of them.
    """
    replica = leader_of("b", "c")
    write(replica)
    replica.step("c", Appended(0, 5, "c1", 2), [], START)
    assert replica.high_watermark == 2, "committed by the leader and c"
    replica.step("b", Appended(0, 5, "b1", 1), [], START)
    effects = effects_of(replica.step, "c", damaged("c", 2), [], START)
    assert not [e for e in effects if isinstance(e, Send) and isinstance(e.message, Rebuild)]
    replica.step("b", Appended(0, 5, "b1", 2), [], START)
    effects = effects_of(replica.step, "c", damaged("c", 2), [], START)
    assert [e.message for e in effects if isinstance(e, Send)] == [Rebuild(0, 5, "c1")]


def leader_that_has_replaced_c1():
    """Return a leader whose member c1 was replaced with c2, and a time at which c2 has long been silent."""
    replica = leader_of("b", "c")
    replica.step("c", Appended(0, 5, "c2", 1), [], START)
    replica.membership_due = None  # the next line stands for both changes: c1's removal, and c2's addition
    replica.history.append(Membership((Member("a", "a1"), Member("b", "b1"), Member("c", "c2")), 0))
    later = START + replica.config.lease_ns + MS
    replica.step("b", Appended(0, 5, "b1", 1), [], later)
    return replica, later


def test_a_damaged_replica_that_returns_under_an_earlier_id_is_rebuilt():
    """An old file REPLICAS brings back an id that this leader has seen replaced."""
    replica, later = leader_that_has_replaced_c1()
    assert effects_of(replica.step, "c", damaged("c", 1), [], START + MS) == [], "the message is a late one"
    effects = effects_of(replica.step, "c", damaged("c", 1), [], later)
    assert [e.message for e in effects if isinstance(e, Send)] == [Rebuild(0, 5, "c1")]


def test_an_intact_replica_that_returns_under_an_earlier_id_replaces_the_member():
    """An old disk is attached again. The first step is the removal of the node's present member."""
    replica, later = leader_that_has_replaced_c1()
    assert effects_of(replica.step, "c", Appended(0, 5, "c1", 1), [], START + MS) == []
    replica.set_assignment(("a", "b", "c"), later)
    effects = effects_of(replica.step, "c", Appended(0, 5, "c1", 1), [], later)
    (change,) = [effect for effect in effects if isinstance(effect, AppendMembership)]
    assert [member.copy_id for member in change.membership.members] == ["a1", "b1"]


def test_a_very_late_response_of_an_earlier_replica_does_not_shut_out_the_member():
    replica, later = leader_that_has_replaced_c1()
    replica.step("c", damaged("c", 1), [], later)
    write(replica)
    replica.step("c", Appended(0, 5, "c2", 2), [], later)
    assert replica.high_watermark == 2


def test_a_late_acknowledgement_of_a_discarded_member_commits_nothing():
    """Its records are gone, however long the node's new replica has been silent."""
    replica = leader_of("b", "c")
    write(replica)
    replica.step("c", Appended(0, 5, "c2", 0), [], START)
    replica.step("c", Appended(0, 5, "c1", 2), [], START + replica.config.lease_ns + MS)
    assert replica.high_watermark == 1


def withdrawals(replica, nodes, now):
    effects = effects_of(replica.rebuild_damaged_member, frozenset(nodes), now)
    return [e.message.copy_id for e in effects if isinstance(e, Send) and isinstance(e.message, Withdraw)]


def test_members_with_damaged_files_withdraw_one_at_a_time():
    """A member may have withdrawn, or lost its disk, since its last response. Two such members would leave
    the leader without a majority.
    """
    replica = leader_of("b", "c")
    write(replica)
    for node in "bc":
        replica.step(node, Appended(0, 5, f"{node}1", 2), [], START)
    assert withdrawals(replica, "b", START + 1_000 * MS) == [], "c has been silent"
    assert withdrawals(replica, "bc", START) == ["b1"]
    assert withdrawals(replica, "c", START + MS) == []
    later = START + replica.config.lease_ns + MS
    replica.step("b", Appended(0, 5, "b1", 2), [], later)
    assert withdrawals(replica, "c", later) == ["c1"], "the file of b is back, and b hasn't withdrawn"


def test_of_unwanted_members_an_absent_one_is_removed_first():
    """The other members would be no majority beside it, so while it is a member none of them can be
    removed.
    """
    replica = leader_of("b", "c")
    now = START
    while now < START + 3_000 * MS:
        now += 100 * MS
        replica.step("b", Appended(0, 5, "b1", 1), [], now)
        replica.tick(now)
    replica.set_assignment(("a",), now)
    effects = effects_of(replica.tick, now + 100 * MS)
    (change,) = [effect for effect in effects if isinstance(effect, AppendMembership)]
    assert [member.node_id for member in change.membership.members] == ["a", "b"]
