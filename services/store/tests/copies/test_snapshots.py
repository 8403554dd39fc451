"""Snapshots between real nodes, for copies that the leader's log no longer reaches, and crashes in
between.
"""

from __future__ import annotations

import asyncio
import copy
import errno
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import google_crc32c
import pytest

from tallymark_protocol.errors import ErrorCode, Reason, RemoteProtocolError, UnavailableError
from tallymark_protocol.messages import Appended, StoreDigest, StoreEvents
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk
from tallymark_runtime.system.clock import ManualClock
from tallymark_store.archive.switch import Archiving
from tallymark_store.checkpoints import (
    checkpoint,
    incoming_checkpoint,
    log_recycler,
    wal_start,
    writer,
)
from tallymark_store.replicas import pin_sets, snapshot_installer
from tallymark_store.replicas import snapshots as snapshots_module
from tallymark_store.replicas.snapshot_fetcher import Fetcher
from tallymark_store.replicas.snapshot_installer import Installer
from tallymark_store.replicas.snapshot_sender import PIECE_BYTES, PIN_LIMITS
from tallymark_store.replicas.transfers import WINDOW, PieceId, Transfer, TransferAbandonedError
from tallymark_store.replication.effects import Role
from tallymark_store.replication.messages import Offer, Piece
from tallymark_store.replication.ports import ReplicaConfig
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.wal import LogFullError, Wal, WalConfig

from ..cluster_driver import WAIT_S, Cluster
from ..payload_builder import event

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster(recycle=True, wal=WalConfig(segment_bytes=8_192))
    await cluster.create()
    yield cluster
    await cluster.close()


def ids(n: int, start: int = 0) -> list[dict[str, Any]]:
    return [event(1, "sum", value=1, id=encode_event_id(start + i)) for i in range(n)]


def mixed() -> list[dict[str, Any]]:
    """Return three events that are stored, and repeats of them in between."""
    return [event(1, "sum", value=1, id=encode_event_id(-i)) for i in (1, 1, 2, 2, 3, 1)]


async def fill(cluster: Cluster, sequence: int, *, batches: int = 6) -> int:
    """Append some segments full of events; return the next sequence."""
    for i in range(sequence, sequence + batches):
        answer = await cluster.append_anywhere(ids(120, 120 * i), (1, i))
        assert isinstance(answer, Appended)
    return sequence + batches


async def recycle(cluster: Cluster, *names: str) -> None:
    """Take checkpoints, and drop the log below them."""
    for name in names or sorted(cluster.nodes):
        await cluster.nodes[name].checkpointer.take()  # type: ignore[union-attr]


def log_start(cluster: Cluster, name: str) -> int:
    return cluster.nodes[name].store.partitions[0].index.log_start


async def settled(cluster: Cluster, *names: str) -> None:
    """Wait until copies hold the same state at the same offset."""
    async with asyncio.timeout(WAIT_S):
        while True:
            leader = await cluster.wait_leader()
            end = cluster.nodes[leader].store.partitions[0].log_end
            copies = [cluster.nodes[name].store for name in names or sorted(cluster.nodes)]
            await cluster.until(
                lambda end=end, copies=copies: all(s.partitions[0].high_watermark >= end for s in copies)
            )
            found = set()
            for name in names or sorted(cluster.nodes):
                status: Any = await cluster.nodes[name].call(StoreDigest(partition=0))
                found.add((status.applied, status.digest))
            if len({applied for applied, _ in found}) == 1:  # else a record came in between
                break
    assert len(found) == 1, found


async def behind(cluster: Cluster) -> tuple[str, str, int]:
    """Stop a member, and have the others' logs begin behind its end; return leader, member and next
    sequence.
    """
    if not cluster.nodes:
        await cluster.start()
    leader = await cluster.wait_leader()
    sequence = await fill(cluster, 0, batches=2)
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    await settled(cluster)
    end = cluster.nodes[name].store.partitions[0].log_end
    cluster.kill(name)
    sequence = await fill(cluster, sequence)
    await settled(cluster)
    await recycle(cluster)
    assert all(log_start(cluster, other) > end for other in cluster.nodes)
    return leader, name, sequence


async def test_a_snapshot_that_could_not_be_prepared_keeps_no_log(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the reason was, its pin is removed, and the member gets the next snapshot."""
    tried, verify = [], pin_sets.PinSets._verify

    def fail_once(*args: Any) -> None:
        monkeypatch.setattr(pin_sets.PinSets, "_verify", verify)
        tried.append(args)
        raise MemoryError

    monkeypatch.setattr(pin_sets.PinSets, "_verify", fail_once)
    _, name, _ = await behind(cluster)
    await cluster.start(name)
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    assert len(tried) == 1
    await settled(cluster)


async def test_a_discarded_copy_does_not_keep_the_log_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the log is full of the copy's records, it has no room for the record that says that they are
    gone.
    """
    monkeypatch.setattr(log_recycler, "DROP_NS", 0)
    cluster = Cluster(partition_count=2, recycle=True, wal=WalConfig(segment_bytes=8_192))
    try:
        await cluster.create()
        await cluster.start()
        await cluster.append_anywhere(ids(50), (1, 0), partition=0)
        for sequence in range(6):
            await cluster.append_anywhere(ids(120, 120 * sequence), (1, sequence), partition=1)
        leader = await cluster.wait_leader(0)
        name = next(name for name in sorted(cluster.nodes) if name != leader)
        store = cluster.nodes[name].store
        await cluster.until(lambda: store.partitions[0].log_end >= 50 and store.partitions[1].applied >= 720)
        log, reset, segment = store.replicating.logs[0], WalLog.reset, first_segment(store.wal)

        def reset_with_room(self: WalLog, *args: int, **more: int) -> None:
            if self is log and first_segment(store.wal) == segment:
                raise LogFullError("the log may not be larger")
            reset(self, *args, **more)

        monkeypatch.setattr(WalLog, "reset", reset_with_room)
        store.replicating.call(0, store.replicas[0].damaged, "a read found rot")
        await cluster.until(lambda: store.replicating.discarded)
        await cluster.until(lambda: not store.replicating.discarded)
        await cluster.append_anywhere(ids(10, 10**6), (3, 0), partition=0)
        end = cluster.nodes[await cluster.wait_leader(0)].store.partitions[0].log_end
        await cluster.until(lambda: store.partitions[0].log_end >= end)
    finally:
        await cluster.close()


def first_segment(wal: Wal) -> int:
    return wal.segments.numbers()[0]


async def test_a_member_that_was_away_gets_a_snapshot(cluster: Cluster) -> None:
    """The snapshot replaces the copy's state under the same copy id, and brings all remembered ids and
    chunks.
    """
    await cluster.start()
    first = await cluster.append_anywhere(mixed(), (9, 0))
    leader, name, sequence = await behind(cluster)
    await cluster.start(name)
    copy_id = cluster.nodes[name].store.replicas[0].copy_id
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    await settled(cluster)
    assert cluster.nodes[name].store.replicas[0].copy_id == copy_id
    assert log_start(cluster, name) > 0
    assert sum(node.snapshots.sending.sent for node in cluster.nodes.values() if node.snapshots) == 1
    leader = await cluster.wait_leader()
    # It leads: ids and chunks from before its log's start are known to it, and answered as they were first.
    replica = cluster.nodes[leader].store.replicas[0]
    cluster.nodes[leader].store.replicating.call(0, replica.hand_over, name)
    await cluster.until(lambda: cluster.leads(name))
    again = await cluster.append_anywhere(ids(120, 0), (2, 0))
    assert [reason for _, reason, _ in again.chunks[0].exceptions] == [int(Reason.DUPLICATE)] * 120
    repeat = await cluster.append_anywhere(mixed(), (9, 0))
    assert repeat.chunks == first.chunks
    assert cluster.leads(name)
    sequence = await fill(cluster, sequence)
    await settled(cluster)
    assert await cluster.count(name, 1) == 120 * sequence + 3


async def test_a_snapshot_survives_restarts(cluster: Cluster) -> None:
    """A start begins from the snapshot's checkpoint, and the next checkpoint adds to it."""
    _, name, sequence = await behind(cluster)
    await cluster.start(name)
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    await settled(cluster)
    for _ in range(2):
        cluster.kill(name)
        await cluster.start(name)
        await settled(cluster)
        sequence = await fill(cluster, sequence, batches=1)
        await recycle(cluster)
    assert cluster.nodes[name].store.replicas[0].role is not Role.DAMAGED
    assert not [report for report in cluster.reports if "cannot be used" in report]


async def test_a_new_copy_gets_a_snapshot(cluster: Cluster) -> None:
    """A wiped disk begins anew as another copy, and becomes a member with the snapshot."""
    _, name, sequence = await behind(cluster)
    cluster.wipe(name)
    await cluster.start(name)
    await cluster.until(
        lambda: (
            0 in cluster.nodes[name].store.replicas
            and cluster.nodes[name].store.replicas[0].is_member
            and cluster.nodes[name].snapshots.installed  # type: ignore[union-attr]
        )
    )
    await fill(cluster, sequence)
    await settled(cluster)


async def test_a_member_that_is_needed_gets_a_snapshot(cluster: Cluster) -> None:
    """The third member is gone for good, so no event could be committed without this one."""
    leader, name, sequence = await behind(cluster)
    third = next(x for x in cluster.nodes if x != leader)
    cluster.kill(third)
    await cluster.start(name)
    await fill(cluster, sequence)
    await settled(cluster)


async def test_reads_of_dropped_records_are_refused(cluster: Cluster) -> None:
    """Raw events and a recount from before the log's start get an error that says so."""
    await cluster.start()
    await fill(cluster, 0, batches=12)
    await settled(cluster)
    await recycle(cluster)
    leader = await cluster.wait_leader()
    start = log_start(cluster, leader)
    assert start > 0
    for call in (
        StoreEvents(partition=0, account_id=1, metric_code=None, start_ns=0, end_ns=2**62),
        StoreDigest(partition=0, recount=True),
    ):
        with pytest.raises(UnavailableError) as caught:
            await cluster.nodes[leader].call(call)
        assert str(start) in caught.value.message
        assert not caught.value.retriable
        assert caught.value.code != ErrorCode.NOT_LEADER
    assert await cluster.count(leader, 1) == 1_440


# ------------------------------------------------------------ crashes


class Stop:
    """A call that fails, as if the process had ended there."""

    def __init__(self) -> None:
        self.is_reached = False

    def __call__(self, *_: Any, **__: Any) -> Any:
        self.is_reached = True
        raise DiskError("end", "here", errno.EIO)


def after(call: Callable[..., Any], stop: Stop) -> Callable[..., Any]:
    """Return a call that stops behind another one."""

    def wrapped(*args: Any, **options: Any) -> Any:
        call(*args, **options)
        return stop()

    return wrapped


def at_complete(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_checkpoint, "complete", stop)


def before_the_reset(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Installer, "_replace_log_and_state", stop)


def at_the_reset(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Installer, "_publish", stop)


def at_publishing(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_checkpoint, "publish", stop)


def before_the_manifest(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint, "publish", stop)


def behind_the_manifest(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_checkpoint, "publish", after(incoming_checkpoint.publish, stop))


STEPS = (
    at_complete,
    before_the_reset,
    at_the_reset,
    at_publishing,
    before_the_manifest,
    behind_the_manifest,
)


@pytest.mark.parametrize("is_wiped", [False, True])
@pytest.mark.parametrize("step", STEPS)
async def test_a_crash_while_a_snapshot_is_installed(
    cluster: Cluster, step: Any, is_wiped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before the emptied log is on the disk the copy is as it was; after that it is what was installed."""
    await crash_while_installing(cluster, step, is_wiped, monkeypatch)


async def crash_while_installing(
    cluster: Cluster, step: Any, is_wiped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Have a member end at a step of installing a snapshot, and start again."""
    _, name, sequence = await behind(cluster)
    if is_wiped:
        cluster.wipe(name)
    stop = Stop()
    with monkeypatch.context() as patch:
        step(stop, patch)
        await cluster.start(name)
        await cluster.until(lambda: stop.is_reached)
        await asyncio.sleep(0)
        # Until it was said to be on disk, it may be or not.
        copy_id = cluster.nodes[name].store.replicas[0].copy_id
        cluster.kill(name)
    await cluster.start(name)
    replica = cluster.nodes[name].store.replicas[0]
    assert replica.copy_id == copy_id
    assert replica.role is not Role.DAMAGED
    has_come_in = any("received" in report for report in cluster.reports)
    if step in (at_publishing, before_the_manifest):
        assert has_come_in
        assert log_start(cluster, name) > 0
    elif step is not at_the_reset:
        assert not has_come_in
    if step in (at_complete, before_the_reset):
        assert log_start(cluster, name) == 0
    await fill(cluster, sequence)
    await settled(cluster)
    assert await cluster.count(await cluster.wait_leader(), 1) == 120 * (sequence + 6)
    folder = cluster.disks[name].at("checkpoints").at("p-0000")
    await cluster.until(lambda: not [file for file in folder.list() if file.startswith(checkpoint.INCOMING)])


async def test_a_snapshot_that_is_lost_in_between_damages_the_copy(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log that begins where no checkpoint reaches isn't whole, and the copy begins anew."""
    _, name, sequence = await behind(cluster)
    stop = Stop()
    with monkeypatch.context() as patch:
        at_publishing(stop, patch)
        await cluster.start(name)
        await cluster.until(lambda: stop.is_reached)
        copy_id = cluster.nodes[name].store.replicas[0].copy_id
        cluster.kill(name)
    folder = cluster.disks[name].at("checkpoints").at("p-0000")
    folder.flip_bit("in-0", 100)
    await cluster.start(name)
    assert any("the log begins at offset" in report for report in cluster.reports)
    await cluster.until(lambda: cluster.nodes[name].store.replicas[0].copy_id != copy_id)
    await cluster.until(lambda: cluster.nodes[name].store.replicas[0].is_member)
    await fill(cluster, sequence)
    await settled(cluster)


async def test_a_checkpoint_is_needed_where_the_log_does_not_begin(cluster: Cluster) -> None:
    """With a whole log, the loss of a checkpoint only costs time.

    Without one, the copy counts for nothing.
    """
    await cluster.start()
    await fill(cluster, 0, batches=12)
    await settled(cluster)
    await recycle(cluster)
    name = next(name for name in sorted(cluster.nodes) if not cluster.leads(name))
    before = cluster.nodes[name].store.replicas[0].copy_id
    assert log_start(cluster, name) > 0
    cluster.kill(name)
    folder = cluster.disks[name].at("checkpoints").at("p-0000")
    folder.flip_bit(next(file for file in folder.list() if file.startswith("state-")), 100)
    await cluster.start(name)
    assert any("the checkpoint cannot be used" in report for report in cluster.reports)
    await cluster.until(lambda: cluster.nodes[name].store.replicas[0].copy_id != before)
    await settled(cluster)


def partition_folder(cluster: Cluster, name: str) -> MemoryDisk:
    return cluster.disks[name].at("checkpoints").at("p-0000")


async def test_a_snapshot_without_its_files_is_not_installed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files go after they were checked. The log stays as it is, and the next snapshot is taken."""
    _, name, sequence = await behind(cluster)
    real = incoming_checkpoint.complete
    calls = []

    def complete(disk: Any, manifest: Any, offered: Any) -> None:
        real(disk, manifest, offered)
        calls.append(offered.snapshot)
        if len(calls) == 1:
            disk.remove("in-0")

    monkeypatch.setattr(incoming_checkpoint, "complete", complete)
    await cluster.start(name)
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    assert len(calls) == 2
    assert [file for file in partition_folder(cluster, name).list() if file.startswith("state-")]
    cluster.kill(name)
    await cluster.start(name)
    assert cluster.nodes[name].store.replicas[0].role is not Role.DAMAGED
    await fill(cluster, sequence)
    await settled(cluster)


async def test_a_late_checkpoint_of_a_discarded_copy_leaves_the_incoming_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The checkpoint's own files are removed, and no others."""
    cluster = Cluster(("a",), replication_factor=1)
    try:
        await cluster.create()
        await cluster.start()
        await fill(cluster, 0, batches=1)
        status: Any = await cluster.nodes["a"].call(StoreDigest(partition=0))
        assert status.applied
        folder = partition_folder(cluster, "a")
        for file in ("in-0", "in-COMPLETE"):
            checkpoint.write_container(folder, file, {"x": b"y"})
        partitions = cluster.nodes["a"].store.partitions
        before = partitions[0]
        real = checkpoint.publish

        def publish(*args: Any) -> None:
            real(*args)
            partitions[0] = copy.copy(before)  # as if it had begun anew

        with monkeypatch.context() as patch:
            patch.setattr(checkpoint, "publish", publish)
            await cluster.nodes["a"].checkpointer.take()  # type: ignore[union-attr]
        partitions[0] = before
        assert sorted(folder.list()) == ["in-0", "in-COMPLETE"]
        checkpoint.discard(folder)
        assert folder.list() == []
    finally:
        await cluster.close()


async def test_a_snapshot_is_not_published_without_its_files() -> None:
    """No manifest lists a missing file."""
    disk = MemoryDisk()
    manifest = incoming_checkpoint.manifest_of(offer())
    for place in (0, 2):
        disk.create(f"in-{place}").close()
    assert not incoming_checkpoint.is_complete(disk, manifest)
    with pytest.raises(checkpoint.CheckpointError, match="missing"):
        incoming_checkpoint.publish(disk, manifest)
    assert checkpoint.load_manifest(disk) is None
    disk.create("in-1").close()
    incoming_checkpoint.publish(disk, manifest)
    assert checkpoint.load_manifest(disk) == manifest


def rename_is_refused_once(patch: pytest.MonkeyPatch) -> list[str]:
    """Have the disk refuse to rename a snapshot's second file; the first one has its own name by then."""
    rename = MemoryDisk.rename
    refused: list[str] = []

    def refuse(self: MemoryDisk, old: str, new: str) -> None:
        if old == "in-1" and not refused:
            refused.append(old)
            raise DiskError("rename", old, errno.EIO)
        rename(self, old, new)

    patch.setattr(MemoryDisk, "rename", refuse)
    return refused


async def published_late(cluster: Cluster, name: str) -> None:
    """See that a start finds the snapshot published, and none of its files under another name."""
    manifest = checkpoint.load_manifest(partition_folder(cluster, name))
    assert manifest is not None
    assert manifest.offset >= log_start(cluster, name) > 0
    cluster.kill(name)
    await cluster.start(name)
    assert cluster.nodes[name].store.replicas[0].role is not Role.DAMAGED
    assert not [report for report in cluster.reports if "the log begins at" in report]


async def test_the_next_offer_does_not_remove_an_unpublished_snapshot(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy has nothing else on the disk than that snapshot and a log that begins there."""
    leader, name, sequence = await behind(cluster)
    refused = rename_is_refused_once(monkeypatch)
    await cluster.start(name)
    snapshots: Any = cluster.nodes[name].snapshots
    await cluster.until(lambda: snapshots.installed)
    assert refused
    await cluster.until(lambda: not snapshots._transfers)
    assert checkpoint.load_manifest(partition_folder(cluster, name)) is None
    replica = cluster.nodes[name].store.replicas[0]
    snapshots.install(0, leader, offer(epoch=replica.epoch, offset=40))
    await cluster.until(lambda: 0 in cluster.nodes[name].snapshots._manifests)  # type: ignore[union-attr]
    await published_late(cluster, name)
    await fill(cluster, sequence)
    await settled(cluster)


async def test_a_checkpoint_publishes_an_unpublished_snapshot_first(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint's files may have the same names as the snapshot's."""
    _, name, sequence = await behind(cluster)
    refused = rename_is_refused_once(monkeypatch)
    await cluster.start(name)
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    assert refused

    def write(*_: Any, **__: Any) -> None:
        raise DiskError("write", "state", errno.ENOSPC)

    with monkeypatch.context() as patch:
        patch.setattr(writer, "write", write)
        await fill(cluster, sequence, batches=1)
        node = cluster.nodes[name]
        await cluster.until(lambda: node.store.partitions[0].applied > log_start(cluster, name))
        with pytest.raises(DiskError):
            await node.checkpointer.take()  # type: ignore[union-attr]
    await published_late(cluster, name)
    await fill(cluster, sequence + 1)
    await settled(cluster)


@pytest.mark.parametrize("error", [KeyError("windows"), ValueError("a shape"), MemoryError()])
async def test_a_snapshot_that_cannot_be_loaded_is_not_fetched_without_end(
    cluster: Cluster, error: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged, whatever it is, and the next snapshot is taken after a pause."""
    _, name, sequence = await behind(cluster)

    def restore(*_: Any) -> None:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(snapshot_installer, "restore", restore)
        patch.setattr(snapshots_module, "BACK_OFF_NS", 10**15)
        patch.setattr(snapshots_module, "BACK_OFF_NS_MAX", 10**15)
        await cluster.start(name)
        snapshots: Any = cluster.nodes[name].snapshots
        await cluster.until(lambda: snapshots._failed)
        await cluster.until(lambda: not snapshots._transfers)
        assert "no snapshot was installed" in caplog.text
        assert type(error).__name__ in caplog.text
        received = snapshots.received_bytes
        snapshots.install(0, "a", offer())
        assert not snapshots._transfers
        assert snapshots.received_bytes == received
    failures, until_ns = snapshots._failed[0]
    assert failures == 1
    snapshots._failed[0] = (failures, until_ns - 10**15)
    await cluster.until(lambda: snapshots.installed)
    assert not snapshots._failed
    await fill(cluster, sequence)
    await settled(cluster)


async def test_a_snapshot_that_does_not_fit_leaves_the_room_to_the_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No piece is fetched, and other partitions go on. The snapshot comes once there is room."""
    monkeypatch.setattr(snapshots_module, "BACK_OFF_NS_MAX", 10_000_000)
    cluster = Cluster(partition_count=2, recycle=True, wal=WalConfig(segment_bytes=8_192))
    try:
        await cluster.create()
        leader, name, _ = await behind(cluster)
        folder = partition_folder(cluster, leader)
        size = sum(folder.open(file).size() for file in folder.list() if file.startswith(("state-", "ids-")))
        disk = cluster.disks[name]
        disk.capacity = disk._memory.used() + size
        await cluster.start(name)
        snapshots: Any = cluster.nodes[name].snapshots
        for sequence in range(12):
            await cluster.append_anywhere(ids(60, 60 * sequence), (2, sequence), partition=1)
        end = cluster.nodes[await cluster.wait_leader(1)].store.partitions[1].log_end
        store = cluster.nodes[name].store
        await cluster.until(lambda: store.partitions[1].log_end >= end)
        await cluster.until(lambda: snapshots._failed.get(0, (0, 0))[0] > 1)
        assert snapshots.received_bytes == 0
        assert not [file for file in partition_folder(cluster, name).list() if file.startswith("in-")]
        disk.capacity = None
        await cluster.until(lambda: snapshots.installed)
        await settled(cluster)
    finally:
        await cluster.close()


# ------------------------------------------------------------ dropping the log


def at_the_start_of_the_log(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal_start, "write_wal_start", stop)


def behind_the_start_of_the_log(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal_start, "write_wal_start", after(wal_start.write_wal_start, stop))


def between_two_files(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    remove = MemoryDisk.remove
    gone = []

    def remove_one(self: MemoryDisk, name: str) -> None:
        if name.startswith("wal-"):
            if gone:
                stop()
            gone.append(name)
        remove(self, name)

    patch.setattr(MemoryDisk, "remove", remove_one)


@pytest.mark.parametrize("step", [at_the_start_of_the_log, behind_the_start_of_the_log, between_two_files])
async def test_a_crash_while_the_log_is_dropped(step: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Log and checkpoints together have everything, whichever files are gone. The next checkpoint goes on."""
    cluster = Cluster(("a",), replication_factor=1, recycle=True, wal=WalConfig(segment_bytes=8_192))
    try:
        await cluster.create()
        await cluster.start()
        await fill(cluster, 0, batches=20)
        status: Any = await cluster.nodes["a"].call(StoreDigest(partition=0))
        stop = Stop()
        with monkeypatch.context() as patch:
            step(stop, patch)
            with pytest.raises(DiskError):
                await recycle(cluster)
            assert stop.is_reached
            cluster.kill("a")
        await cluster.start()
        assert cluster.reports == []
        again: Any = await cluster.nodes["a"].call(StoreDigest(partition=0))
        assert again.digest.split("-")[:2] == status.digest.split("-")[:2]
        assert await cluster.count("a", 1) == 20 * 120
        sequence = await fill(cluster, 20, batches=4)
        before = len(cluster.disks["a"].at("wal").list())
        await recycle(cluster)
        assert log_start(cluster, "a") > 120 * 16
        assert len(cluster.disks["a"].at("wal").list()) < min(before, 8)
        cluster.kill("a")
        await cluster.start()
        repeats = await cluster.append_anywhere(ids(120, 0), (3, 0))
        assert len(repeats.chunks[0].exceptions) == 120
        assert await cluster.count("a", 1) == sequence * 120
    finally:
        await cluster.close()


async def test_a_lent_checkpoint_keeps_the_log(cluster: Cluster) -> None:
    """The pin set ends when the other store has asked for nothing in a while."""
    leader, name, sequence = await behind(cluster)
    snapshots: Any = cluster.nodes[leader].snapshots
    pinned = snapshots._pin_sets._pin_sets
    replica = cluster.nodes[leader].store.replicas[0]
    snapshots.offer(0, name, replica.epoch)
    (pin_set,) = pinned.values()
    await cluster.until(lambda: pin_set.is_ready)
    await fill(cluster, sequence, batches=12)
    await settled(cluster)
    await recycle(cluster)
    offset = pin_set.manifest.offset
    assert log_start(cluster, leader) <= offset
    folder = cluster.disks[leader].at("checkpoints").at("p-0000")
    assert {file.name for file in pin_set.files} <= set(folder.list())
    pin_set.asked_ns -= PIN_LIMITS.idle_ns + 1
    await cluster.until(lambda: not pinned)  # at the checkpointer's next poll
    await fill(cluster, sequence + 12, batches=2)
    await settled(cluster)  # folded: else there is nothing to take a checkpoint of
    await recycle(cluster, leader)
    await fill(cluster, sequence + 14, batches=1)
    await settled(cluster)
    await recycle(cluster, leader)
    assert not pinned
    assert log_start(cluster, leader) > offset
    assert pin_set.files[0].name not in folder.list()
    await cluster.start(name)
    await settled(cluster)


# ------------------------------------------------------------ bytes of a peer


def offer(**changes: Any) -> Offer:
    fields: dict[str, Any] = {
        "partition": 0,
        "epoch": 5,
        "instance": "a-1",
        "snapshot": "x",
        "offset": 40,
        "last_epoch": 5,
        "append_ns": 7,
        "members": [("a", "a1"), ("b", "b1")],
        "members_offset": -1,
        "files": [
            (checkpoint.state_name(40), 2_000_000, 1),
            (checkpoint.ids_name(3, 30), 10, 2),
            (checkpoint.ids_name(30, 40), 10, 2),
        ],
    }
    return Offer(**{**fields, **changes})


def test_an_offer_is_a_manifest() -> None:
    """This store makes the names of files itself."""
    manifest = incoming_checkpoint.manifest_of(offer())
    assert (manifest.partition, manifest.offset, manifest.epoch, manifest.last_append_ns) == (0, 40, 5, 7)
    assert manifest.id_files == [(checkpoint.ids_name(3, 30), 3, 30), (checkpoint.ids_name(30, 40), 30, 40)]
    assert manifest.memberships == [(-1, [("a", "a1"), ("b", "b1")])]


STATE = (checkpoint.state_name(40), 9, 1)


@pytest.mark.parametrize(
    "changes",
    [
        {"files": []},
        {
            "files": [
                STATE,
                *[(checkpoint.ids_name(k, k + 1), 9, 1) for k in range(incoming_checkpoint.FILES_MAX)],
            ]
        },
        {"files": [("../../etc/passwd", 9, 1)]},
        {"files": [(checkpoint.state_name(41), 9, 1)]},
        {"files": [STATE, ("MANIFEST", 9, 1)]},
        {"files": [STATE, ("../" + checkpoint.ids_name(1, 2), 9, 1)]},
        {"files": [STATE, (checkpoint.ids_name(1, 2) + "\n", 9, 1)]},
        {"files": [STATE, (checkpoint.ids_name(5, 5), 9, 1)]},
        {"files": [STATE, (checkpoint.ids_name(5, 41), 9, 1)]},
        {"files": [STATE, (checkpoint.ids_name(5, 9), 9, 1), (checkpoint.ids_name(8, 12), 9, 1)]},
        {"files": [(STATE[0], 0, 1)]},
        {"files": [(STATE[0], -4, 1)]},
        {"files": [(STATE[0], 1 << 60, 1)]},
        {"files": [(STATE[0], 9, 2**32)]},
        {"members": []},
        {"members": [("a", "1"), ("a", "2")]},
        {"members": [(f"n{k}", "1") for k in range(65)]},
        {"members_offset": -2},
        {"members_offset": 40},
        {"offset": 0},
    ],
)
def test_an_offer_that_makes_no_sense_is_refused(changes: dict[str, Any]) -> None:
    """The store writes, fetches and believes nothing of it."""
    with pytest.raises(RemoteProtocolError):
        incoming_checkpoint.manifest_of(offer(**changes))


def transfer_of(offered: Offer, rate: int, now_ns: int = 0) -> Transfer:
    """Return a snapshot that is to be fetched, at so many bytes a second."""
    manifest = incoming_checkpoint.manifest_of(offered)
    return Transfer("a", offered, manifest, ReplicaConfig(catch_up_bytes_per_s=rate), now_ns)


def piece(place: PieceId, data: bytes, **changes: Any) -> Piece:
    fields = {"snapshot": "x", "file": place.file, "position": place.position, "data": data}
    return Piece(0, **{**fields, "checksum": google_crc32c.value(data), **changes})  # type: ignore[arg-type]


def test_pieces_are_asked_for_a_few_at_a_time_at_a_rate_and_again() -> None:
    """Only pieces that were asked for are taken, once, and whole."""
    now = 10**12
    transfer = transfer_of(offer(), 4 * PIECE_BYTES, now)
    transfer.expect({0: 40 * PIECE_BYTES + 5}, now)
    assert transfer.left == 41
    first = transfer.pieces_to_request(now)
    assert 0 < len(first) <= WINDOW
    assert transfer.pieces_to_request(now) == []
    now += ReplicaConfig().resend_ns
    assert transfer.pieces_to_request(now)[0] == first[0], "a piece that does not come is asked for again"
    data, place = bytes(PIECE_BYTES), first[0]
    for wrong in (
        piece(place, data[1:]),
        piece(place, data, checksum=1),
        piece(place, data, snapshot="y"),
        piece(place, data, file=7),
        piece(place, data, position=place.position + 1),
        piece(place, data, position=30 * PIECE_BYTES),
    ):
        assert not transfer.take(wrong, now)
    assert transfer.take(piece(place, data), now)
    assert not transfer.take(piece(place, data), now)
    assert len(transfer.arrived) == 1
    began, asked = now, set(first)
    while now < began + 3 * 10**9:
        transfer.arrived.clear()
        for place in list(transfer._asked):
            assert transfer.take(piece(place, bytes(transfer._piece_bytes(place))), now)
        now += 10_000_000
        asked |= set(transfer.pieces_to_request(now))
        assert len(transfer._asked) + len(transfer.arrived) <= WINDOW
    assert 3 * 4 * 0.8 <= len(asked) <= 3 * 4 + WINDOW + 2


async def test_snapshots_that_come_in_together_have_to_fit_together() -> None:
    """Files that are still coming in count as if they were on the disk."""
    sent: list[Any] = []
    replicating = SimpleNamespace(send=lambda number, to, message: sent.append(message))
    store = SimpleNamespace(
        replicating=replicating,
        wal=SimpleNamespace(segment_bytes=100),
        clock=ManualClock(),
        offload=asyncio.to_thread,
    )
    files: Any = SimpleNamespace(store=store, archiving=Archiving())
    fetcher = Fetcher(files, ReplicaConfig())
    disk = MemoryDisk(2 * PIECE_BYTES + 99)
    other, transfer = transfer_of(offer(), PIECE_BYTES), transfer_of(offer(), PIECE_BYTES)
    other.expect({0: PIECE_BYTES}, 0)
    fetcher._running[other] = asyncio.Event()
    with pytest.raises(DiskFullError):
        await fetcher.fetch(transfer, disk, {0: ("in-0", PIECE_BYTES)})
    assert not sent
    disk.capacity = 2 * PIECE_BYTES + 100
    transfer.is_dropped = True  # as soon as anything was asked for
    with pytest.raises(TransferAbandonedError):
        await fetcher.fetch(transfer, disk, {0: ("in-0", PIECE_BYTES)})
    assert sent


def test_a_snapshot_is_waited_for_while_it_is_offered() -> None:
    """The next piece may have to come from the archive's remote storage first.

    An offer of other bytes doesn't prolong the wait.
    """
    transfer, now = transfer_of(offer(archive=(100, 1)), PIECE_BYTES), 0
    for _ in range(6):
        now += ReplicaConfig().lease_ns
        assert not transfer.handle_offer(offer(archive=(100, 1), epoch=6), now)
        assert not transfer.is_silent(now)
    for _ in range(6):
        now += ReplicaConfig().lease_ns
        assert not transfer.handle_offer(offer(archive=(100, 2)), now)
    assert transfer.is_silent(now)
