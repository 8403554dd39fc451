"""Three stores: writes, leader changes, returning stores, and the same state everywhere in the end."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator
from typing import Any

import google_crc32c
import msgspec
import pytest

from tallymark_protocol.errors import ErrorCode, RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AppendHeader,
    Consistency,
    FrameType,
    PartitionStatus,
    RealtimeResult,
    StoreEndRestore,
    StoreRealtime,
)
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_protocol.wire.codec import encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.assignments import DiskVersion, copy_key, disk_version_key
from tallymark_runtime.cluster.epochs import raise_base
from tallymark_runtime.cluster.records import decode_value, leader_key, metric_key
from tallymark_store.checkpoints import partition_checkpoint
from tallymark_store.engine import fold_scheduler, histories
from tallymark_store.replicas import hosted as hosting
from tallymark_store.replication.effects import Role
from tallymark_store.replication.messages import Announce, HandOver
from tallymark_store.replication.wire import Outgoing
from tallymark_store.replication.wire import encode as encode_bundle
from tallymark_store.wal import LogBusyError, LogFullError, RecordKind, RecordMeta
from tallymark_store.wal.format import segment_name

from ..cluster_driver import Cluster
from ..payload_builder import event
from ..store_driver import payload_of

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    await cluster.create()
    yield cluster
    await cluster.close()


def ids(n: int, first: int = 0) -> list[dict[str, Any]]:
    return [event(1, "sum", value=i, id=encode_event_id(first + i)) for i in range(n)]


async def test_writes_are_on_every_replica(cluster: Cluster) -> None:
    """Acknowledged events are committed; followers fold them from their own logs to the same state."""
    await cluster.start()
    leader = await cluster.wait_leader()
    for i in range(5):
        answer = await cluster.append(leader, ids(10, 10 * i), (1, i))
        assert answer.chunks is None
    assert await cluster.count(leader, 1) == 50
    await cluster.check_digests()


async def test_a_killed_leader_is_followed_by_another(cluster: Cluster) -> None:
    """No acknowledged event is lost, repeats and ids are known; the old leader comes back as a follower."""
    await cluster.start()
    first = await cluster.wait_leader()
    events = ids(20)
    answer = await cluster.append(first, events, (1, 0))
    cluster.kill(first)
    second = await cluster.wait_leader(other_than=first)
    again = await cluster.append_anywhere(events, (1, 0))
    assert again.chunks is not None
    assert again.chunks[0].base_offset == answer.base_offset
    assert again.chunks[0].exceptions == []
    duplicates = await cluster.append_anywhere(events, (2, 0))
    assert duplicates.chunks is not None
    assert len(duplicates.chunks[0].exceptions) == 20
    await cluster.append_anywhere(ids(5, 100), (1, 1))
    await cluster.start(first)
    await cluster.append_anywhere(ids(5, 200), (1, 2))
    assert await cluster.count(await cluster.wait_leader(), 1) == 30
    await cluster.check_digests()
    assert second != first


async def test_a_cut_off_leader_keeps_no_uncommitted_record(cluster: Cluster) -> None:
    """Its log and its judge's state are cut to the committed records; its clients are sent to other
    stores.
    """
    await cluster.start()
    first = await cluster.wait_leader()
    await cluster.append(first, ids(10), (1, 0))
    cluster.isolate(first)
    lost = cluster.send(first, ids(10, 500), (7, 0))
    second = await cluster.until(
        lambda: next((name for name in cluster.nodes if name != first and cluster.leads(name)), "")
    )
    answer = await cluster.until(lambda: cluster.answer(lost))
    assert answer.retriable
    fresh = await cluster.append(second, ids(10, 1_000), (1, 1))
    assert fresh.chunks is None
    cluster.cut.clear()
    stored = await cluster.append_anywhere(ids(10, 500), (7, 0))
    assert stored.chunks is None or stored.chunks[0].exceptions == []
    assert await cluster.count(await cluster.wait_leader(), 1) == 30
    await cluster.check_digests()


async def test_events_survive_a_kill_of_all_stores(cluster: Cluster) -> None:
    """All stores are killed together and started again. Every acknowledged event is there once."""
    await cluster.start()
    leader = await cluster.wait_leader()
    for i in range(3):
        await cluster.append(leader, ids(10, 10 * i), (1, i))
    for name in sorted(cluster.nodes):
        cluster.kill(name)
    await cluster.start()
    answer = await cluster.append_anywhere(ids(10, 20), (1, 2))
    assert answer.chunks is not None
    assert answer.chunks[0].exceptions == []
    assert await cluster.count(await cluster.wait_leader(), 1) == 30
    await cluster.check_digests()


async def test_a_wiped_store_begins_anew(cluster: Cluster) -> None:
    """Its replica doesn't count until a leader has it begin anew; then it becomes a member under another
    replica id.
    """
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    before = cluster.nodes[name].store.replicas[0].copy_id
    cluster.kill(name)
    cluster.wipe(name)
    await cluster.append_anywhere(ids(10, 100), (1, 1))
    await cluster.start(name)
    replica = await cluster.until(lambda: cluster.nodes[name].store.replicas.get(0))
    await cluster.until(lambda: replica.copy_id != before and replica.membership.has(name, replica.copy_id))
    await cluster.append_anywhere(ids(10, 200), (1, 2))
    await cluster.check_digests()
    assert len(replica.membership.members) == 3


async def test_a_store_that_stops_hands_its_leaderships_over(cluster: Cluster) -> None:
    """Another store leads before the stopped one is gone."""
    await cluster.start()
    first = await cluster.wait_leader()
    await cluster.append(first, ids(10), (1, 0))
    await cluster.nodes[first].hand_over()
    second = await cluster.wait_leader(other_than=first)
    await cluster.nodes.pop(first).close()
    await cluster.append(second, ids(10, 100), (1, 1))
    assert await cluster.count(second, 1) == 20
    await cluster.check_digests()


async def test_a_replica_that_is_moved_leaves_nothing_behind() -> None:
    """A new store gets a replica and becomes a member; the old store's replica ends empty, also after a
    restart.
    """
    cluster = Cluster(("a", "b", "c", "d"))
    try:
        await cluster.create()
        await cluster.start("a", "b", "c")
        leader = await cluster.wait_leader()
        await cluster.append(leader, ids(10), (1, 0))
        await cluster.start("d")
        leaving = next(name for name in "abc" if name != leader)
        staying = [name for name in "abc" if name != leaving]
        await cluster.assign(0, *staying, "d")
        await cluster.until(lambda: 0 in cluster.nodes["d"].store.replicas)
        replica = cluster.nodes["d"].store.replicas[0]
        await cluster.until(lambda: replica.membership.has("d", replica.copy_id))
        await cluster.until(lambda: 0 not in cluster.nodes[leaving].store.replicas)
        await cluster.until(lambda: leaving not in cluster.registered(0))
        await cluster.append_anywhere(ids(10, 100), (1, 1))
        await cluster.check_digests()
        assert await cluster.statuses(leaving) == []
        assert cluster.nodes[leaving].store.partitions[0].log_end == 0
        cluster.kill(leaving)
        await cluster.start(leaving)
        assert await cluster.statuses(leaving) == []
        await cluster.assign(0, leaving, *staying[:1], "d")
        back = await cluster.until(lambda: cluster.nodes[leaving].store.replicas.get(0))
        await cluster.until(lambda: back.membership.has(leaving, back.copy_id))
        await cluster.append_anywhere(ids(10, 200), (1, 2))
        await cluster.check_digests()
    finally:
        await cluster.close()


async def test_stale_reads_are_answered_by_every_replica(cluster: Cluster) -> None:
    """The answer says how far behind the replica is; other reads are answered by the leader only, while its
    lease lasts.
    """
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    await cluster.check_digests()
    for name in sorted(cluster.nodes):
        assert await cluster.count(name, 1, consistency=Consistency.STALE) == 10
        if name != leader:
            for consistency in (Consistency.LEADER, Consistency.QUORUM):
                with pytest.raises(UnavailableError) as caught:
                    await cluster.count(name, 1, consistency=consistency)
                assert caught.value.code == ErrorCode.NOT_LEADER
                assert caught.value.retriable
    assert await cluster.count(leader, 1, consistency=Consistency.QUORUM) == 10
    cluster.nodes[leader].lease.deadline_ns = 0
    with pytest.raises(UnavailableError) as caught:
        await cluster.count(leader, 1)
    assert caught.value.code == ErrorCode.NOT_LEADER


async def test_a_running_total_is_answered_at_once_if_no_fold_is_due(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It counts all committed events; a replica that isn't surely the leader says so; other reads are left to
    `call`.
    """
    monkeypatch.setattr(fold_scheduler, "FOLD_DELAY_S", 3_600.0)  # only reads fold records
    monkeypatch.setattr(fold_scheduler, "EAGER_COMMITS", 0)
    await cluster.start()
    leader = await cluster.wait_leader()
    node = cluster.nodes[leader]
    await cluster.append(leader, ids(10), (1, 0))
    await cluster.append(leader, ids(10, 50), (1, 1))
    monkeypatch.setattr(fold_scheduler, "CATCH_UP_NS", 10**12)  # no limit, however slow the machine is
    ask = StoreRealtime(0, "sum", 1)
    found = node._running_parts().calls.reads.answer_now(ask)
    assert isinstance(found, RealtimeResult)
    assert (found.stats.count, found.as_of) == (20, node.store.partitions[0].high_watermark)
    assert found == await node.call(ask)
    for other in (
        msgspec.structs.replace(ask, consistency=Consistency.QUORUM),
        msgspec.structs.replace(ask, consistency=Consistency.STALE),
        msgspec.structs.replace(ask, metric_code="unheard_of"),
        msgspec.structs.replace(ask, at_ns=-1),
    ):
        assert node._running_parts().calls.reads.answer_now(other) is None
    await cluster.append(leader, ids(1, 100), (1, 2))
    with monkeypatch.context() as patched:
        patched.setattr(fold_scheduler, "CATCH_UP_NS", -1)
        assert node._running_parts().calls.reads.answer_now(ask) is None  # the fold would take too long
        await asyncio.sleep(0)  # the time of this turn of the event loop is used up
    follower = next(name for name in sorted(cluster.nodes) if name != leader)
    with pytest.raises(UnavailableError) as caught:
        cluster.nodes[follower]._running_parts().calls.reads.answer_now(ask)
    assert caught.value.code == ErrorCode.NOT_LEADER
    node.lease.deadline_ns = 0
    with pytest.raises(UnavailableError) as caught:
        node._running_parts().calls.reads.answer_now(ask)
    assert caught.value.code == ErrorCode.NOT_LEADER


async def test_a_running_total_waits_for_held_totals_only_if_its_account_has_news(cluster: Cluster) -> None:
    await cluster.start()
    leader = await cluster.wait_leader()
    store, reads = cluster.nodes[leader].store, cluster.nodes[leader]._running_parts().calls.reads
    partition = store.partitions[0]

    def counted(account: int) -> tuple[int, int] | None:
        found = reads.answer_now(StoreRealtime(0, "sum", account))
        return None if found is None else (found.stats.count, found.as_of)

    for round_number in (1, 2):  # the second round knows nothing of the first
        await cluster.append(leader, [event(account, "sum") for account in (1, 2, 3)], (round_number, 0))
        await store.wait_applied(partition)
        partition.fold.state.held = True
        assert counted(2) == (2 * round_number - 1, partition.high_watermark)
        await cluster.append(leader, [event(2, "sum")], (round_number, 1))
        assert (counted(1), counted(2)) == ((round_number, partition.high_watermark), None)
        assert counted(3) is not None
        await cluster.append(leader, [event(4, "sum"), event(3, "sum")], (round_number, 2))
        assert (counted(1), counted(3)) == ((round_number, partition.high_watermark), None)
        store.control_records.start_epoch(partition, partition.epoch)
        await store.wait_committed(partition, partition.log_end)
        assert counted(1) is None, "a control record may concern any account"
        partition.fold.state.held = False


async def test_a_metric_that_was_created_again_is_known_by_the_log(cluster: Cluster) -> None:
    """A new leader may not have heard of the metric: its acknowledged events are counted all the same, on
    every replica.
    """
    await cluster.start()
    first = await cluster.wait_leader()
    await cluster.append(first, ids(3), (1, 0))
    followers = [name for name in sorted(cluster.nodes) if name != first]
    for name in followers:
        cluster.nodes[name].catalog.halt()  # the watch of the coordinator is silent
    assert await cluster.coordinator.delete(metric_key("sum"))
    await cluster.create()
    await cluster.nodes[first].catalog.wait_revision(cluster.coordinator.revision)
    await cluster.append(first, ids(5), (1, 1))
    assert await cluster.count(first, 1) == 5
    end = cluster.nodes[first].store.partitions[0].log_end
    hosting = [cluster.nodes[name].store.partitions[0] for name in followers]
    await cluster.until(lambda: all(copy.applied >= end for copy in hosting))
    assert await cluster.count(followers[0], 1, consistency=Consistency.STALE) == 5
    cluster.kill(first)
    assert await cluster.count(await cluster.wait_leader(other_than=first), 1) == 5


async def test_a_cut_off_leader_confirms_nothing(cluster: Cluster) -> None:
    """A quorum read waits for a majority, and fails with the leadership."""
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    assert await cluster.count(leader, 1, consistency=Consistency.QUORUM) == 10
    cluster.isolate(leader)
    with pytest.raises(UnavailableError):
        await cluster.count(leader, 1, consistency=Consistency.QUORUM)


async def test_quorum_reads_at_one_time_share_a_confirmation(cluster: Cluster) -> None:
    """Reads that arrive while a confirmation is on its way wait for the next one together."""
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    partition = cluster.nodes[leader].store.partitions[0]
    end = partition.log_end
    reads = [cluster.count(leader, 1, consistency=Consistency.QUORUM) for _ in range(50)]
    assert await asyncio.gather(*reads) == [10] * 50
    assert 1 <= partition.log_end - end <= 2


async def test_a_lost_lease_is_replaced(cluster: Cluster) -> None:
    """The leader steps down, a store leads again, and the old leader takes part without a restart."""
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    lease = cluster.nodes[leader].lease.lease
    epoch = cluster.nodes[leader].store.replicas[0].epoch
    await cluster.coordinator.lease_revoke(lease)
    await cluster.until(
        lambda: cluster.leader() and cluster.nodes[cluster.leader()].store.replicas[0].epoch > epoch
    )
    await cluster.until(lambda: cluster.nodes[leader].lease.lease not in (0, lease))
    await cluster.append_anywhere(ids(10, 100), (1, 1))
    await cluster.check_digests()


async def test_bundles_of_other_clusters_and_nodes_are_refused(cluster: Cluster) -> None:
    """A bundle names its cluster, its sender and its receiver; a bundle with a wrong name is refused."""
    await cluster.start()
    await cluster.wait_leader()
    node = cluster.nodes["a"]
    message = [Outgoing(HandOver(0, 1), [])]
    own = node.store.replicating.identity.cluster_id
    for cluster_id, sender, receiver in (("x", "b", "a"), (own, "b", "c"), (own, "a", "a"), (own, "", "a")):
        data = b"".join(bytes(part) for part in encode_bundle(cluster_id, sender, receiver, message)[0])
        with pytest.raises(RemoteProtocolError):
            node.on_bundle("", data)
    data = b"".join(bytes(part) for part in encode_bundle(own, "b", "a", message)[0])
    with pytest.raises(RemoteProtocolError):
        node.on_bundle("c", data)
    node.on_bundle("b", data)


async def test_a_lost_log_is_never_taken_for_an_empty_one(cluster: Cluster) -> None:
    """If REPLICAS is there and the log begins anew, the replica begins anew as well."""
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    before = cluster.nodes[name].store.replicas[0].copy_id
    cluster.kill(name)
    wal = cluster.disks[name].at("wal")
    for file in wal.list():
        wal.remove(file)
    wal.sync_dir()
    await cluster.start(name)
    replica = cluster.nodes[name].store.replicas[0]
    await cluster.until(lambda: replica.copy_id != before and replica.membership.has(name, replica.copy_id))
    await cluster.append_anywhere(ids(10, 100), (1, 1))
    await cluster.check_digests()


async def test_checkpoints_are_taken_of_every_replica(cluster: Cluster) -> None:
    """Leaders and followers take them, and folding the records behind them after a restart gives the same
    state.
    """
    await cluster.start()
    leader = await cluster.wait_leader()
    for i in range(3):
        await cluster.append(leader, ids(10, 10 * i), (1, i))
        await cluster.check_digests()
        for name in sorted(cluster.nodes):
            await cluster.nodes[name].checkpointer.take()  # type: ignore[union-attr]
    await cluster.append(leader, ids(10, 50), (1, 3))
    for name in sorted(cluster.nodes):
        cluster.kill(name)
    await cluster.start()
    await cluster.append_anywhere(ids(10, 90), (1, 4))
    assert await cluster.count(await cluster.wait_leader(), 1) == 50
    await cluster.check_digests()
    assert not [report for report in cluster.reports if "checkpoint" in report]


async def test_a_key_that_was_overtaken_is_given_up(cluster: Cluster) -> None:
    """If the log has seen a higher epoch since the key was asked for, the coordinator is all right. If the
    log had seen it before, the coordinator has lost state: the partition is refused, and the error says
    what to do.
    """
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    node = cluster.nodes[name]
    node.news.on_created(0, 1, 0)
    assert node.store.partitions[0].error is None
    await cluster.append(leader, ids(10, 100), (1, 1))
    await cluster.check_digests()
    node.news.on_created(0, 1, node.news.seen(0))
    error = node.store.partitions[0].error
    assert error is not None
    assert not error.retriable
    assert "recover" in error.message
    # The replica tries for the key again when epochs have a base above the log's.
    cluster.kill(leader)
    await raise_base(cluster.coordinator, 10**18)
    await cluster.until(lambda: node.store.partitions[0].error is None)
    successor = await cluster.wait_leader()
    await cluster.append(successor, ids(10, 200), (1, 2))
    assert cluster.nodes[successor].store.replicas[0].epoch > 10**15


async def test_a_key_of_the_base_before_is_tried_again(cluster: Cluster) -> None:
    """The epoch base was raised while the key was created: the key is given up, and nothing is refused."""
    await cluster.start()
    leader = await cluster.wait_leader()
    node = cluster.nodes[leader]
    await raise_base(cluster.coordinator, 10**18)
    await cluster.until(lambda: node.store.replicating.keys.epoch_base > 0)
    node.news.on_created(0, 1, node.news.seen(0))
    assert node.store.partitions[0].error is None
    await cluster.append_anywhere(ids(10), (1, 0))
    await cluster.check_digests()


async def test_a_raised_base_hides_no_damage(cluster: Cluster) -> None:
    """A replica that was found damaged while its epochs were outdated reports the damage afterwards."""
    await cluster.start()
    leader = await cluster.wait_leader()
    node = cluster.nodes[next(name for name in sorted(cluster.nodes) if name != leader)]
    node.news.on_created(0, 1, node.news.seen(0))
    replica = node.store.replicas[0]
    cluster.isolate(node._config.node_id)  # otherwise the replica would begin anew
    node.store.replicating.call(0, replica.damaged, "a bit has rotted")
    await raise_base(cluster.coordinator, 10**18)
    await cluster.until(
        lambda: (
            (error := node.store.partitions[0].error) is not None
            and error.code == ErrorCode.NOT_LEADER  # another replica can be asked
            and "a bit has rotted" in error.message
        )
    )


async def test_all_replicas_remember_ids_as_long_as_the_first_store_was_told(cluster: Cluster) -> None:
    """The log's meaning depends on the length of the id window: a store with another setting reports it and
    keeps the log's window.
    """
    await cluster.start()
    name = min(cluster.nodes)
    window_ns = cluster.nodes[name].store.partitions[0].dedup_window_ns
    cluster.kill(name)
    cluster.config = msgspec.structs.replace(cluster.config, dedup_window_ns=7 * 10**9)
    await cluster.start(name)
    assert cluster.nodes[name].store.partitions[0].dedup_window_ns == window_ns
    assert [report for report in cluster.reports if "setting of 7 s is ignored" in report]


async def test_a_replica_without_a_registration_is_registered_again(cluster: Cluster) -> None:
    """The process ended between the two writes: a partition without the registration would never be
    founded.
    """
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    copy_id = cluster.nodes[name].store.replicas[0].copy_id
    cluster.kill(name)
    await cluster.coordinator.delete(copy_key(0, name))
    await cluster.start(name)
    await cluster.until(lambda: name in cluster.registered(0))
    assert cluster.nodes[name].store.replicas[0].copy_id == copy_id
    await cluster.check_digests()


async def test_replicas_that_were_rebuilt_are_there_after_every_restart(cluster: Cluster) -> None:
    """One store after the other loses its log; records from after the loss lie in the new log, and count."""
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    for name in sorted(cluster.nodes):
        before = cluster.nodes[name].store.replicas[0].copy_id
        cluster.kill(name)
        wal = cluster.disks[name].at("wal")
        for file in wal.list():
            wal.remove(file)
        wal.sync_dir()
        await cluster.wait_leader()
        await cluster.start(name)
        replica = cluster.nodes[name].store.replicas[0]
        await cluster.until(
            lambda before=before, name=name, replica=replica: (
                replica.copy_id != before
                and replica.membership.has(name, replica.copy_id)
                and replica.membership.offset < replica.high_watermark
            )
        )
    await cluster.append_anywhere(ids(10, 100), (1, 1))
    await cluster.check_digests()
    for name in sorted(cluster.nodes):
        cluster.kill(name)
    await cluster.start()
    assert [node.store.replicas[0].role for node in cluster.nodes.values()].count(Role.DAMAGED) == 0
    await cluster.append_anywhere(ids(10, 200), (1, 2))
    assert await cluster.count(await cluster.wait_leader(), 1) == 30
    await cluster.check_digests()


@pytest.mark.parametrize("is_image", [False, True])
async def test_a_disk_from_a_backup_is_another_replica(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_image: bool
) -> None:
    """The disk lacks records that the replica has acknowledged: a majority with it could lose them silently.

    The same is true of a disk image that was taken while the store ran, and is put back before the store has
    started again.
    """
    monkeypatch.setattr(hosting, "POLL_S", 0.05)
    monkeypatch.setattr(hosting, "POLLS_PER_SAVE", 1)
    await cluster.start()
    leader = await cluster.wait_leader()
    await cluster.append(leader, ids(10), (1, 0))
    name, other = (name for name in sorted(cluster.nodes) if name != leader)
    await cluster.check_digests()
    if not is_image:
        await cluster.nodes.pop(name).close()
    backup = copy.deepcopy(cluster.disks[name])
    if is_image:
        backup.unlock()
    else:
        await cluster.start(name)
    cluster.isolate(other)
    await cluster.append(leader, ids(10, 100), (1, 1))
    replica = cluster.nodes[name].store.replicas[0]
    copy_id, end = replica.copy_id, cluster.nodes[leader].store.partitions[0].log_end
    await cluster.until(lambda: replica.durable_end >= end)
    noted = cluster.nodes[name].store.replicating.file
    await cluster.until(lambda: noted.states[0].high_watermark >= end)
    key = disk_version_key(name)

    async def recorded_version() -> int:
        return decode_value(DiskVersion, await cluster.coordinator.get(key)).number

    while await recorded_version() < noted.disk_version:  # noqa: ASYNC110
        await asyncio.sleep(0.005)
    cluster.kill(name)
    cluster.kill(leader)
    cluster.disks[name] = backup
    await cluster.start(name)
    for _ in range(2):  # the replica doesn't count after another start either
        restored = cluster.nodes[name].store.replicas[0]
        assert restored.role is Role.DAMAGED
        assert restored.copy_id == copy_id
        cluster.kill(name)
        await cluster.start(name)
    cluster.cut.clear()
    await cluster.start(leader)
    await cluster.until(lambda: cluster.nodes[name].store.replicas[0].copy_id != copy_id)
    await cluster.append_anywhere(ids(10, 200), (1, 2))
    restored = cluster.nodes[name].store.replicas[0]
    await cluster.until(lambda: restored.is_member and restored.membership.offset < restored.high_watermark)
    assert await cluster.count(await cluster.wait_leader(), 1) == 30
    await cluster.check_digests()
    cluster.kill(name)
    await cluster.start(name)
    assert cluster.nodes[name].store.replicas[0].role is not Role.DAMAGED


async def test_the_only_replica_may_come_from_a_backup() -> None:
    """No other store has the missing records, and the store reports that. Its alerts get new names, and no
    period is sealed until the restore is ended.
    """
    cluster = Cluster(("a",), replication_factor=1)
    try:
        await cluster.create()
        await cluster.start()
        await cluster.append("a", ids(10), (1, 0))
        end_ns = cluster.nodes["a"].store.partitions[0].judged.last_append_ns
        await cluster.nodes.pop("a").close()
        backup = copy.deepcopy(cluster.disks["a"])
        await cluster.start()
        assert not cluster.nodes["a"].store.partitions[0].judged.rules.history
        await cluster.append("a", ids(10, 100), (1, 1))
        cluster.kill("a")
        cluster.disks["a"] = backup
        await cluster.start()
        assert await cluster.count("a", 1) == 10
        assert [report for report in cluster.reports if "are lost" in report]
        partition = cluster.nodes["a"].store.partitions[0]
        history = partition.judged.rules.history
        assert history
        assert partition.judged.rules.restored_ns == end_ns
        await cluster.until(lambda: histories.NAME not in cluster.disks["a"].list())
        await cluster.nodes.pop("a").close()
        await cluster.start()
        partition = cluster.nodes["a"].store.partitions[0]
        assert (partition.judged.rules.history, partition.judged.rules.restored_ns) == (history, end_ns)
        for _ in range(2):
            status = await cluster.nodes["a"].call(StoreEndRestore(0))
            assert isinstance(status, PartitionStatus)
            assert (status.restored_ns, partition.judged.rules.restored_ns) == (-1, -1)
    finally:
        await cluster.close()


async def test_the_number_of_a_life_is_noted_once_the_coordinator_is_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens without any event, too: otherwise an old disk image would be taken for the present
    disk.
    """
    monkeypatch.setattr(hosting, "POLL_S", 0.01)
    monkeypatch.setattr(hosting, "POLLS_PER_SAVE", 1)
    await cluster.start()
    put, refused = cluster.coordinator.put, []

    async def refuse(key: bytes, value: bytes, *, lease: int = 0) -> int:
        if key == disk_version_key("a"):
            refused.append(value)
            raise UnavailableError("away")
        return await put(key, value, lease=lease)

    monkeypatch.setattr(cluster.coordinator, "put", refuse)
    await cluster.append_anywhere(ids(10), (1, 0))
    file = cluster.nodes["a"].store.replicating.file
    end = cluster.nodes["a"].store.partitions[0].log_end
    await cluster.until(lambda: refused and file.states[0].high_watermark == end)
    monkeypatch.setattr(cluster.coordinator, "put", put)

    def noted() -> int:
        item = cluster.coordinator._state.get(disk_version_key("a"))
        assert item is not None
        return decode_value(DiskVersion, item).number

    await cluster.until(lambda: noted() == file.disk_version)


async def test_a_damaged_only_replica_reports_it_though_others_are_wanted() -> None:
    """Other stores can't join without a leader; callers learn of the damage, also after a restart."""
    cluster = Cluster(replication_factor=1)
    await cluster.create()
    try:
        await cluster.start("a")
        await cluster.append_anywhere(ids(10), (1, 0))
        store = cluster.nodes["a"].store
        store.replicating.call(0, store.replicas[0].declare_damaged, "records are lost")
        await cluster.start("b")
        await cluster.assign(0, "a", "b")
        for _ in range(2):
            node = cluster.nodes["a"]
            await cluster.until(lambda: cluster.registered(0) == ["a", "b"])
            await cluster.until(lambda node=node: node.store.replicas[0].registered == {"a", "b"})
            await cluster.until(lambda node=node: node.store.replicas[0].key_holder == "a")
            cluster.nodes["a"].store.replicating.call(0, node.store.replicas[0].tick)
            assert node.store.replicas[0].is_only_and_damaged
            with pytest.raises(TallymarkError) as caught:
                await cluster.count("a", 1)
            assert caught.value.code == ErrorCode.PARTITION_DAMAGED
            cluster.kill("a")
            await cluster.start("a")
    finally:
        await cluster.close()


async def test_a_damaged_only_replica_has_a_leader_key_again_after_a_lost_lease() -> None:
    """Gateways find the replica by the key and report the damage.

    The first try for the key still uses the lost lease.
    """
    cluster = Cluster(("a",), replication_factor=1)
    await cluster.create()
    try:
        await cluster.start("a")
        await cluster.append_anywhere(ids(10), (1, 0))
        store = cluster.nodes["a"].store
        epoch = store.replicas[0].epoch
        store.replicating.call(0, store.replicas[0].damaged, "rot")

        def has_key(*, after: int = 0, other_than: int = 0) -> bool:
            item = cluster.coordinator._state.get(leader_key(0))
            return item is not None and item.create_revision > after and item.lease != other_than

        await cluster.until(lambda: has_key(after=epoch))
        lease = cluster.nodes["a"].lease.lease
        await cluster.coordinator.lease_revoke(lease)
        await cluster.until(lambda: has_key(other_than=lease))
    finally:
        await cluster.close()


async def test_a_replaced_disk_leaves_the_lead_to_replicas_that_joined_later() -> None:
    """The first of three replicas has only the founding membership left, which names itself alone."""
    cluster = Cluster(replication_factor=1)
    await cluster.create()
    try:
        await cluster.start("a")
        await cluster.append_anywhere(ids(10), (1, 0))
        await cluster.start("b", "c")
        await cluster.assign(0, "a", "b", "c")
        replica = cluster.nodes["a"].store.replicas[0]
        await cluster.until(
            lambda: (
                len(replica.membership.members) == 3 and replica.membership.offset < replica.high_watermark
            )
        )
        for name in sorted(cluster.nodes):
            cluster.kill(name)
        cluster.wipe("a")
        await cluster.start("a")
        assert cluster.nodes["a"].store.replicas[0].role is Role.DAMAGED
        await cluster.start("b", "c")
        await cluster.append_anywhere(ids(10, 100), (1, 1))
        assert await cluster.count(await cluster.wait_leader(), 1) == 20
        rebuilt = cluster.nodes["a"].store.replicas[0]
        await cluster.until(lambda: rebuilt.is_member and rebuilt.role is not Role.DAMAGED)
        await cluster.check_digests()
    finally:
        await cluster.close()


async def test_damage_found_by_a_repeat_sends_its_caller_to_another_replica(cluster: Cluster) -> None:
    """The damaged replica gives the lead up, so that the caller only has to ask again."""
    await cluster.start()
    first = await cluster.append_anywhere(ids(10), (1, 0))
    leader = await cluster.wait_leader()
    await cluster.until(lambda: all(node.store.partitions[0].log_end > 10 for node in cluster.nodes.values()))
    partition, replica = cluster.nodes[leader].store.partitions[0], cluster.nodes[leader].store.replicas[0]
    await cluster.until(lambda: replica.durable_end == partition.log_end)  # else memory has the record
    row = partition.index.row(partition.index.find(partition.log_end - 1))
    cluster.disks[leader].at("wal").flip_bit(segment_name(row.segment), row.position + 90)
    request = cluster.send(leader, ids(10), (1, 0))
    await cluster.until(lambda: cluster.answer(request))
    answer = cluster.answer(request)
    assert (answer.code, answer.retriable) == (ErrorCode.NOT_LEADER, True)
    (again,) = (await cluster.append_anywhere(ids(10), (1, 0))).chunks
    assert (again.base_offset, again.error) == (first.base_offset, None)


async def test_events_of_a_metric_that_was_created_again_while_its_end_found_no_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The events are judged by the present metric."""
    cluster = Cluster(("a",), replication_factor=1)
    await cluster.create()
    try:
        await cluster.start()
        await cluster.append_anywhere(ids(3), (1, 0))
        node = cluster.nodes["a"]
        wal = node.store.wal
        append, refused = wal.append, []

        def refuse_once(meta: RecordMeta, parts: list[bytes]) -> None:
            if meta.kind is RecordKind.SCHEMA and not refused:
                refused.append(meta)
                raise LogBusyError("too much waits for the log's disk")
            append(meta, parts)

        monkeypatch.setattr(wal, "append", refuse_once)
        node.store.catalog.halt()  # the catalog is behind for a moment
        await cluster.coordinator.delete(metric_key("sum"))
        revision = await cluster.create()
        payload = payload_of(ids(5, 100), [(2, 1, cluster.clock.now_ns(), 5, 77)])
        header = encode(AppendHeader(0, google_crc32c.value(payload), metrics_revision=revision))
        request = 10**6
        body = len(header).to_bytes(2, "little") + header + payload
        node.store.appends.on_append(cluster._answers, Frame(int(FrameType.APPEND), 0, request, 0, body))
        await cluster.until(lambda: cluster.answer(request))
        assert refused
        assert cluster.answer(request).chunks is None  # all events are stored
    finally:
        await cluster.close()


async def test_a_leader_deposed_in_the_turn_of_its_membership_record_goes_by_that_record() -> None:
    """It may lead again, and must not count by the old membership."""
    cluster = Cluster(("a", "b", "c", "d"))
    await cluster.create()
    deliver = cluster.deliver
    deposed: list[str] = []

    def deliver_and_depose(sender: str, receiver: str, data: bytes) -> None:
        deliver(sender, receiver, data)
        node = cluster.nodes.get(receiver)
        if deposed or node is None or node.store.replicas[0].role is not Role.LEADER:
            return
        replica = node.store.replicas[0]
        memberships = replica.log.memberships()
        if not memberships or len(memberships[-1].members) != 4:
            return
        # Another candidate's announcement comes in the same turn of the event loop.
        other = next(name for name in "abc" if name != receiver)
        announce = Announce(0, replica.epoch + 1, "x", cluster.nodes[other].store.replicas[0].copy_id)
        cluster_id = node.store.replicating.identity.cluster_id
        deposed.append(receiver)
        for parts in encode_bundle(cluster_id, other, receiver, [Outgoing(announce, [])]):
            deliver(other, receiver, b"".join(bytes(part) for part in parts))
        assert replica.role is not Role.LEADER

    try:
        await cluster.start("a", "b", "c")
        await cluster.append_anywhere(ids(1), (1, 0))
        await cluster.start("d")
        cluster.deliver = deliver_and_depose  # type: ignore[method-assign]
        await cluster.assign(0, "b", "a", "c", "d")
        await cluster.until(lambda: deposed)
        replica = cluster.nodes[deposed[0]].store.replicas[0]
        assert replica.membership == replica.log.memberships()[-1]
    finally:
        await cluster.close()


async def test_a_running_total_goes_by_the_logs_time_at_the_end_of_a_period() -> None:
    """READ-1: a clock that goes back, or another leader's clock, takes no confirmed event out of the
    total.
    """
    cluster = Cluster(("a",), replication_factor=1)
    cluster.clock = clock = cluster.clocks["a"]
    period_ns, now = 30 * 86_400 * 10**9, clock.now_ns()
    clock.ahead_ns = (now // period_ns + 1) * period_ns + 3 * 10**9 - now  # the next period has just begun
    await cluster.create()
    try:
        await cluster.start()
        await cluster.append_anywhere([event(7, "sum", value=1)], (1, 0))
        assert await cluster.count("a", 7) == 1
        clock.ahead_ns -= 9 * 10**9
        await cluster.append_anywhere([event(7, "sum", value=1)], (1, 1))
        assert await cluster.count("a", 7) == 2
    finally:
        await cluster.close()


async def test_an_only_replica_whose_files_are_gone_is_known_from_the_next_start_on() -> None:
    """The store knows it before it asks the coordinator, and so doesn't take the rest, perhaps an archive,
    for a removed replica's.
    """
    cluster = Cluster(("a",), replication_factor=1)
    await cluster.create()
    try:
        await cluster.start()
        await cluster.append_anywhere(ids(10), (1, 0))
        copy_id = cluster.nodes["a"].store.replicas[0].copy_id
        cluster.kill("a")
        cluster.wipe("a")
        for _ in range(2):
            await cluster.start()
            node = cluster.nodes["a"]
            await cluster.until(lambda node=node: 0 in node.store.replicas)
            assert node.store.replicas[0].role is Role.DAMAGED
            assert node.store.replicating.file.states[0].copy_id == copy_id
            cluster.kill("a")
    finally:
        await cluster.close()


async def test_a_full_log_drops_records_that_followers_have_no_space_for(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The followers' logs are full, too: the leader cuts off its uncommitted records, and can then drop old
    segments.
    """
    await cluster.start()
    await cluster.append_anywhere(ids(10), (1, 0))
    leader = await cluster.wait_leader()
    node = cluster.nodes[leader]
    partition = node.store.partitions[0]
    await cluster.until(lambda: partition.applied == partition.log_end)
    end = partition.log_end

    def refuse(*_: object) -> None:
        raise LogFullError("the log has no space")

    for name in sorted(cluster.nodes):
        if name != leader:
            monkeypatch.setattr(cluster.nodes[name].store.wal, "append", refuse)
    monkeypatch.setattr(type(node.store.wal), "full", property(lambda _: True))
    monkeypatch.setattr(partition_checkpoint, "FULL_WAIT_S", 0.05)
    cluster.send(leader, ids(5, 100), (1, 1))
    await cluster.until(lambda: partition.judged.end > end)
    async with asyncio.timeout(60):
        await node.checkpointer.take()
    assert node.manifests[0].offset == end
    monkeypatch.undo()
    await cluster.append_anywhere(ids(5, 100), (1, 1))
    assert await cluster.count(await cluster.wait_leader(), 1) == 15
