"""Real nodes that drop archived parts of their logs: which queries they answer afterwards, and which they
refuse.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tallymark_protocol.errors import ErrorCode, InvalidRequestError, Reason, UnavailableError
from tallymark_protocol.messages import (
    Appended,
    BackupPlan,
    Consistency,
    EventsResult,
    StoreBackup,
    StoreBackupRead,
    StoreDigest,
    StoreEvents,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.archive.archiver import Archiver
from tallymark_store.archive.switch import Archiving
from tallymark_store.checkpoints import log_recycler
from tallymark_store.wal import WalConfig

from ..cluster_driver import Cluster
from ..payload_builder import event

BATCH = 120
TIME = 1_763_000_000 * 10**9
ARCHIVED = {
    "recycle": True,
    "archive": "on",
    "archive_events": 10**9,  # when the test says so
    "archive_interval_s": 3_600.0,
    "wal": WalConfig(segment_bytes=8_192),
}


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster(("a",), replication_factor=1, **ARCHIVED)
    await cluster.create()
    await cluster.start()
    yield cluster
    await cluster.close()


async def fill(cluster: Cluster, sequence: int, batches: int) -> int:
    """Send events of rising times; return the next sequence."""
    for i in range(sequence, sequence + batches):
        events = [
            event(1, "sum", value=1, time=TIME + i * BATCH + n, id=encode_event_id(i * BATCH + n))
            for n in range(BATCH)
        ]
        await cluster.append_anywhere(events, (1, i))
    return sequence + batches


def archiver(cluster: Cluster, name: str = "a") -> Archiver:
    found = cluster.nodes[name].archiver
    assert found is not None
    return found


async def archive(cluster: Cluster, name: str = "a") -> None:
    """Archive all committed events."""
    store = cluster.nodes[name].store
    await store.wait_applied(store.partitions[0])
    await archiver(cluster, name).archive_all()


async def checkpoint(cluster: Cluster, name: str = "a") -> int:
    """Take a checkpoint, and drop the log below; return where the log begins."""
    await cluster.nodes[name].checkpointer.take()  # type: ignore[union-attr]
    return cluster.nodes[name].store.partitions[0].index.log_start


async def raw_count(cluster: Cluster, first: int, last: int, name: str = "a", **fields: Any) -> int:
    """Return the number of events in a range that needs raw events."""
    call = StoreTotals(0, "sum", 1, [(TIME + first, TIME + last)], **fields)
    result = await cluster.nodes[name].call(call)
    assert isinstance(result, TotalsResult)
    return result.rows[0].stats.count


async def page(cluster: Cluster, at: int = 0, name: str = "a") -> EventsResult:
    result = await cluster.nodes[name].call(StoreEvents(0, 1, None, 0, 2**62, at, 50))
    assert isinstance(result, EventsResult)
    return result


@pytest.mark.ci
async def test_the_log_goes_when_archive_and_checkpoint_have_it(cluster: Cluster) -> None:
    """Either alone isn't enough. Answers stay the same, also after a restart."""
    sequence = await fill(cluster, 0, 12)
    assert await checkpoint(cluster) == 0
    first = await page(cluster)
    assert first.next_offset is not None
    cluster.kill("a")
    await cluster.start()
    await archive(cluster)
    end = archiver(cluster).archives.end_offset(0)
    sequence = await fill(cluster, sequence, 12)
    assert 0 < await checkpoint(cluster) <= end  # the checkpoint reaches further
    await archive(cluster)
    sequence = await fill(cluster, sequence, 2)
    for life in range(2):
        if life:
            cluster.kill("a")
            await cluster.start()
            assert archiver(cluster).archives.end_offset(0) > end  # before anything is due
        assert await raw_count(cluster, 5, 26 * BATCH - 1) == 26 * BATCH - 6
        assert await cluster.count("a", 1, at_ns=TIME) == 26 * BATCH
        again = await page(cluster)
        assert (again.events, again.next_offset) == (first.events, first.next_offset)
        offsets: list[int] = []
        at: int | None = 0
        while at is not None:
            found = await page(cluster, at)
            offsets += [record.offset for record in found.events]
            at = found.next_offset
        assert len(offsets) == len(set(offsets)) == 26 * BATCH
        assert offsets == sorted(offsets)
    assert cluster.nodes["a"].checkpointer.recycled_bytes == 0  # type: ignore[union-attr]
    assert await checkpoint(cluster) > end
    assert cluster.nodes["a"].checkpointer.recycled_bytes > 0  # type: ignore[union-attr]
    with pytest.raises(UnavailableError, match="its log begins at offset"):
        await cluster.nodes["a"].call(StoreDigest(0, recount=True))
    assert cluster.reports == []


async def test_the_log_goes_when_the_archive_catches_up_after_the_last_event(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This needs no further event, and no further checkpoint."""
    monkeypatch.setattr(log_recycler, "DROP_NS", 0)
    await fill(cluster, 0, 24)
    node = cluster.nodes["a"]
    await node.store.wait_applied(node.store.partitions[0])
    assert await checkpoint(cluster) == 0
    await archive(cluster)
    await cluster.until(lambda: node.checkpointer.recycled_bytes)  # type: ignore[union-attr]
    assert node.store.partitions[0].index.log_start > 0
    assert await raw_count(cluster, 5, 24 * BATCH - 1) == 24 * BATCH - 6


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_full_log_is_dropped_once_nobody_needs_it(
    is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full log takes no events, so none can trigger the drop."""
    monkeypatch.setattr(log_recycler, "DROP_NS", 0)
    small = WalConfig(segment_bytes=8_192, log_bytes_max=6 * 8_192)
    cluster = Cluster(("a",), replication_factor=1, **{**ARCHIVED, "wal": small})
    await cluster.create()
    await cluster.start()
    try:
        await fill(cluster, 0, 1)
        node = cluster.nodes["a"]
        plan = await node.call(StoreBackup(0, data_format=DATA_FORMAT))
        assert isinstance(plan, BackupPlan)
        sequence = 0
        for size in (BATCH, 1):
            events = [event(1, "sum", value=1, time=TIME)] * size
            while isinstance(await cluster.append("a", events, (2, sequence)), Appended):
                sequence += 1
        await archive(cluster)
        assert await checkpoint(cluster) == 0
        assert node.store.wal.full
        if is_killed:
            cluster.kill("a")
            await cluster.start()
        else:
            await node.call(StoreBackupRead(plan.token, "", 0, 0))
        await cluster.until(lambda: cluster.nodes["a"].store.partitions[0].index.log_start)
        await fill(cluster, 1, 1)
    finally:
        await cluster.close()


async def test_there_is_no_backup_of_a_log_that_no_checkpoint_reaches(cluster: Cluster) -> None:
    """This happens while a copy's snapshot isn't published: a restored partition would lack the state below
    the log.
    """
    await fill(cluster, 0, 12)
    await archive(cluster)
    start = await checkpoint(cluster)
    node = cluster.nodes["a"]
    manifests = node.manifests._newest
    manifest = manifests.pop(0)
    with pytest.raises(UnavailableError, match=f"begins at offset {start}") as caught:
        await node.call(StoreBackup(0, data_format=DATA_FORMAT))
    assert caught.value.retriable
    manifests[0] = manifest
    plan = await node.call(StoreBackup(0, data_format=DATA_FORMAT))
    assert isinstance(plan, BackupPlan)
    assert plan.checkpoint


async def test_a_checkpoint_that_could_not_be_read_is_tried_again(cluster: Cluster) -> None:
    """The partition is refused, because the log begins behind the checkpoint.

    The checkpoint stays, as the disk may read it yet.
    """
    await fill(cluster, 0, 12)
    await archive(cluster)
    assert await checkpoint(cluster) > 0
    cluster.kill("a")
    cluster.disks["a"].fail_next("read", name="state-")
    await cluster.start()
    partition = cluster.nodes["a"].store.partitions[0]
    assert partition.error is not None
    assert "Input/output error" in partition.error.message
    await cluster.nodes.pop("a").close()  # which notes in the log whose copies are damaged
    await cluster.start()
    await cluster.wait_leader()
    assert await cluster.count("a", 1, at_ns=TIME) == 12 * BATCH


async def test_refused_events_are_counted_as_far_as_the_log_reaches(cluster: Cluster) -> None:
    """The archive has no refused events, so the answer says since when they are counted."""
    await fill(cluster, 0, 2)
    repeats = [event(1, "sum", value=1, time=TIME + n, id=encode_event_id(n)) for n in range(5)]
    await cluster.append_anywhere(repeats, (2, 1))
    call = StoreEvents(0, 1, "sum", TIME, TIME + 4, refused=True)
    node = cluster.nodes["a"]
    found = await node.call(call)
    assert isinstance(found, EventsResult)
    assert (found.refused, found.refused_since_ns, found.events) == ({Reason.DUPLICATE: 4}, 0, [])
    await fill(cluster, 2, 12)
    await archive(cluster)
    assert await checkpoint(cluster) > 2 * BATCH + 5
    found = await node.call(call)
    assert isinstance(found, EventsResult)
    assert found.refused == {}
    assert found.refused_since_ns == node.store.partitions[0].index.start_append_ns > 0
    with pytest.raises(InvalidRequestError, match="an account and a metric"):
        await node.call(StoreEvents(0, 1, None, 0, 1, refused=True))


async def test_events_from_before_their_metric_are_counted_as_refused(cluster: Cluster) -> None:
    """The partition needs no accepted event of the metric for that."""
    await cluster.append_anywhere([event(1, "late", value=1, time=TIME)] * 3, (2, 1))
    await cluster.create(MetricSchema(code="late", agg_type=AggType.SUM))
    node = cluster.nodes["a"]
    found = await node.call(StoreEvents(0, 1, "late", TIME, TIME + 1, refused=True))
    assert isinstance(found, EventsResult)
    assert found.refused == {Reason.UNKNOWN_METRIC: 3}
    everything = await node.call(StoreEvents(0, 1, "late", -(2**64), 2**64, refused=True))
    assert isinstance(everything, EventsResult)
    assert everything.refused == found.refused  # bounds beyond 64 bits include all times


async def test_a_damaged_archive_is_not_missed_while_the_log_is_whole(cluster: Cluster) -> None:
    """The query that finds the damage is answered from the log, and the archive is made again."""
    await fill(cluster, 0, 6)
    await archive(cluster)
    (file,) = archiver(cluster).archives[0].manifest.files
    cluster.disks["a"].at("archive").at("p-0000").flip_bit(file.name, file.bytes - 9)
    assert await raw_count(cluster, 5, 90) == 85
    assert archiver(cluster).archives == {}
    for _ in range(2):
        await archive(cluster)
    assert archiver(cluster).archives.end_offset(0) > 6 * BATCH
    assert await raw_count(cluster, 5, 90) == 85
    assert "archiving from the beginning" in cluster.reports[0]


async def test_a_copy_made_of_a_snapshot_never_answers_for_what_it_lacks() -> None:
    """Queries of raw events below the snapshot fail; later events are all there."""
    cluster = Cluster(**ARCHIVED)
    await cluster.create()
    try:
        await cluster.start()
        leader = await cluster.wait_leader()
        name = next(name for name in sorted(cluster.nodes) if name != leader)
        cluster.kill(name)
        sequence = await fill(cluster, 0, 16)
        leader = await cluster.wait_leader()
        await archive(cluster, leader)
        assert await checkpoint(cluster, leader) > 0
        for node in cluster.nodes.values():
            if node.snapshots is not None:
                node.snapshots.sending._archiving = Archiving()  # as of one that has no archive
        await cluster.start(name)
        await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
        start = cluster.nodes[name].store.partitions[0].index.log_start
        sequence = await fill(cluster, sequence, 3)
        leader = await cluster.wait_leader()
        end = cluster.nodes[leader].store.partitions[0].log_end
        partition = cluster.nodes[name].store.partitions[0]
        await cluster.until(lambda: partition.high_watermark >= end)
        stale: Any = {"consistency": Consistency.STALE}
        for archived in (False, True):
            if archived:
                await archive(cluster, name)
            with pytest.raises(UnavailableError, match="are no longer in the") as caught:
                await raw_count(cluster, 5, 90, name, **stale)
            assert caught.value.code != ErrorCode.NOT_LEADER
            call = StoreEvents(0, 1, None, 0, 2**62, start, 1_000, **stale)
            found = await cluster.nodes[name].call(call)
            assert isinstance(found, EventsResult)
            assert [e.event_time_ns for e in found.events][-3 * BATCH :] == [
                TIME + n for n in range(16 * BATCH, 19 * BATCH)
            ]
        assert await raw_count(cluster, 5, 90, leader) == 85
    finally:
        await cluster.close()


@pytest.mark.ci
async def test_a_store_that_hears_of_an_erasure_from_an_offer_takes_the_archive() -> None:
    """Its archive is off, and the coordinator hasn't told it of the erasure."""
    cluster = Cluster(**{**ARCHIVED, "archive": "", "recycle": False})
    await cluster.create()
    try:
        await cluster.start()
        leader = await cluster.wait_leader()
        name = next(name for name in sorted(cluster.nodes) if name != leader)
        cluster.kill(name)
        await fill(cluster, 0, 16)
        leader = await cluster.wait_leader()
        cluster.nodes[leader]._has_erasure.set()
        await cluster.until(lambda: cluster.nodes[leader].archiver)
        await archive(cluster, leader)
        assert await checkpoint(cluster, leader) > 0
        await cluster.start(name)
        await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
        assert await raw_count(cluster, 5, 90, name, consistency=Consistency.STALE) == 85
    finally:
        await cluster.close()
