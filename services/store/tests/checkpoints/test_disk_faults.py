"""A disk that refuses once, or was left in the middle of a change: the store goes on by itself, and loses
nothing.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import BackupPiece, StoreBackup, StoreBackupRead
from tallymark_protocol.model import AggType
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import Disk, DiskError, DiskFullError
from tallymark_store.archive import merge_policy
from tallymark_store.checkpoints import checkpoint, checkpointer, id_merger, log_recycler, writer
from tallymark_store.checkpoints.checkpointer import Checkpointer
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.node import StoreNode
from tallymark_store.partition.folder import folder

from ..archive.test_recycling import ARCHIVED, BATCH, TIME, archive, archiver, fill
from ..cluster_driver import Cluster
from ..payload_builder import event
from ..store_driver import BASE, Driver, metric
from .test_spilling import filled

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Yield the only store of a cluster, with two partitions, whose log is dropped where it may be."""
    monkeypatch.setattr(log_recycler, "DROP_NS", 0)
    monkeypatch.setattr(checkpointer, "POLL_S", 0.01)
    monkeypatch.setattr(checkpointer, "RETRY_S", 0.01)
    settings: dict[str, Any] = {**ARCHIVED, "partition_count": 2, "lease_ttl_s": 1.5}
    cluster = Cluster(("a",), replication_factor=1, **settings)
    await cluster.create()
    await cluster.start()
    yield cluster
    await cluster.close()


def taker(cluster: Cluster) -> Checkpointer:
    found = cluster.nodes["a"].checkpointer
    assert found is not None
    return found


def written_to(node: StoreNode, number: int) -> Disk:
    return node.disk.at("checkpoints").at(folder(number))


async def test_a_refused_checkpoint_is_tried_again_though_no_event_comes(cluster: Cluster) -> None:
    """Else an idle partition would keep the log of all partitions until the next start."""
    await fill(cluster, 0, 1)
    node = cluster.nodes["a"]
    await node.store.wait_applied(node.store.partitions[0])
    cluster.disks["a"].fail_next("write", name="state-")
    with pytest.raises(DiskError):
        await taker(cluster).take()
    assert 0 not in node.manifests
    taker(cluster)._interval_ns = 1
    await cluster.until(lambda: 0 in node.manifests)
    assert node.manifests[0].offset == node.store.partitions[0].applied


async def test_a_partition_whose_checkpoint_is_refused_keeps_no_others_log(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records that no partition needs are dropped, which frees space on a full disk.

    Files of ids are merged, too.
    """
    await fill(cluster, 0, 12)
    await archive(cluster)
    await taker(cluster).take()
    events = [event(1, "sum", value=1, time=TIME + n) for n in range(BATCH)]
    for i in range(12):
        await cluster.append_anywhere(events, (2, i), partition=1)
    await fill(cluster, 12, 1)
    for partition in cluster.nodes["a"].store.partitions.values():
        await cluster.nodes["a"].store.wait_applied(partition)
    await archive(cluster)
    before = taker(cluster).recycled_bytes
    woken = asyncio.Event()
    monkeypatch.setattr(taker(cluster).merger, "wake", woken.set)
    cluster.disks["a"].fail_next("write", name="state-", number=errno.ENOSPC)
    with pytest.raises(DiskFullError):
        await taker(cluster).take()
    assert taker(cluster).recycled_bytes > before
    assert woken.is_set()


@pytest.mark.parametrize("is_switched", [False, True])
async def test_the_disk_tells_which_manifest_it_has_where_publishing_failed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_switched: bool
) -> None:
    """A failed sync leaves that open. The files of both checkpoints stay until it is known."""
    put = checkpoint.publish
    await fill(cluster, 0, 2)
    node = cluster.nodes["a"]
    await node.store.wait_applied(node.store.partitions[0])
    assert node.spilling is not None
    await node.spilling.catch_up()  # or the day's spill by age could add files after the last checkpoint
    await taker(cluster).take()
    before = node.manifests[0]
    await fill(cluster, 2, 2)
    await node.store.wait_applied(node.store.partitions[0])

    def fail(disk: Disk, manifest: checkpoint.Manifest) -> None:
        if is_switched:
            put(disk, manifest)
        raise DiskError("sync", "p-0000", errno.EIO)

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "publish", fail)
        with pytest.raises(DiskError):
            await taker(cluster).take([0])
    assert node.manifests[0] is before
    disk = written_to(node, 0)
    in_force = checkpoint.load_manifest(disk)
    assert in_force is not None
    written: list[str] = []
    write = checkpoint.write_container
    monkeypatch.setattr(
        checkpoint,
        "write_container",
        lambda disk, name, parts: (written.append(name), write(disk, name, parts)),
    )
    await taker(cluster).take([0])
    assert not set(written) & set(checkpoint.files_of(in_force))
    assert node.manifests[0].offset == node.store.partitions[0].applied
    assert set(disk.list()) == {"MANIFEST", *checkpoint.files_of(node.manifests[0])}
    cluster.kill("a")
    await cluster.start()
    assert await cluster.count("a", 1, at_ns=TIME) == 4 * BATCH


async def test_rot_that_is_found_while_ids_are_merged_does_not_outlive_the_log(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory has the ids, too, and the next checkpoint writes them anew: a start without the log finds them
    there.
    """
    monkeypatch.setattr(id_merger, "_SMALL_IDS", 1)
    node, sequence = cluster.nodes["a"], 0
    for turn in range(6):
        if turn == 2:
            (name, _, _), *_ = node.manifests[0].id_files
            cluster.disks["a"].at("checkpoints").at(folder(0)).flip_bit(name, 1_000)
        sequence = await fill(cluster, sequence, 6)
        await archive(cluster)
        await taker(cluster).take()
    await cluster.until(lambda: name not in [listed for listed, _, _ in node.manifests[0].id_files])
    await taker(cluster).take()
    assert node.store.partitions[0].index.log_start > 0
    cluster.kill("a")
    await cluster.start()
    assert cluster.nodes["a"].store.partitions[0].error is None
    assert await cluster.count("a", 1, at_ns=TIME) == sequence * BATCH


@pytest.mark.parametrize("damage", ["rot", "missing", "bad sector"])
async def test_a_file_of_ids_that_can_not_be_opened_stops_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    """When the ids are to leave memory, it still has them.

    The next checkpoint writes them anew, and the logs are dropped.
    """
    node, sequence = cluster.nodes["a"], 0
    monkeypatch.setattr(taker(cluster).merger, "wake", lambda: None)  # who might find it, too
    disk = cluster.disks["a"].at("checkpoints").at(folder(0))
    for turn in range(3):
        sequence = await fill(cluster, sequence, 12)
        await cluster.append_anywhere([event(1, "sum", value=1, time=TIME)], (2, turn), partition=1)
        await node.store.wait_applied(node.store.partitions[1])
        await archive(cluster)
        await taker(cluster).take()
        await node.verifier.verify_damaged_files()
        assert node.manifests[1].offset == node.store.partitions[1].applied
        if turn == 0:
            ((name, _, _),) = node.manifests[0].id_files
            start = node.store.partitions[0].index.log_start
            if damage == "rot":
                disk.flip_bit(name, 20)
            elif damage == "missing":
                disk.remove(name)
            else:
                for _ in range(2):  # a read that fails only once is no damage
                    disk.fail_next("read", name=name)
            taker(cluster)._ids._budget.limit_bytes = 0
    partition = node.store.partitions[0]
    assert partition.index.log_start > start
    assert partition.judged.dedup.spilled_end == partition.applied
    cluster.kill("a")
    await cluster.start()
    assert cluster.nodes["a"].store.partitions[0].error is None
    assert await cluster.count("a", 1, at_ns=TIME) == sequence * BATCH


def test_a_checkpoint_that_does_not_fit_leaves_nothing_behind() -> None:
    """Else each attempt would leave more files, and take the space that the log needs."""
    driver = Driver()
    driver.schema(0, metric(5, code="sum", agg_type=AggType.SUM), BASE)
    for sequence in range(3):
        events = [event(i, "sum", value=1, id=encode_event_id(sequence * 500 + i)) for i in range(500)]
        driver.append(0, events, [(7, sequence, BASE, 500, sequence)], BASE + sequence * 10**9)
        driver.sync()
        if sequence == 0:
            driver.checkpoint(0)
            continue
        driver.checkpoints(0).fail_next("write", name="state-", number=errno.ENOSPC)
        with pytest.raises(DiskFullError):
            driver.checkpoint(0)
        assert set(driver.checkpoints(0).list()) == {"MANIFEST", *checkpoint.files_of(driver.manifests[0])}
    driver.checkpoint(0)
    driver.check_digests()


def test_a_segment_from_before_a_kill_is_there_after_a_power_cut() -> None:
    """The process was killed between the segment's renaming and the folder's sync.

    The next process relies on the name.
    """
    driver = Driver()
    driver.schema(0, metric(5, code="sum", agg_type=AggType.SUM), BASE)
    driver.sync()
    driver.disk.at("wal").fail_next("sync_dir")
    with pytest.raises(DiskError):
        driver.wal.prepare_ahead()
    driver.open()
    first, sequence = driver.wal.synced_end.segment, 0
    while driver.wal.synced_end.segment == first:
        driver.append(0, [event(1, "sum", value=1)] * 100, [(7, sequence, BASE, 100, sequence)], BASE)
        driver.sync()
        sequence += 1
    end = driver.partitions[0].log_end
    driver.crash(lose_all=True)
    assert driver.partitions[0].log_end == end


def test_a_checkpoint_from_before_a_kill_is_there_after_a_power_cut() -> None:
    """The process was killed before the manifest's name was synced.

    The log may lack the checkpoint's records by now.
    """
    driver = filled()
    driver.send(3)
    written = driver.write_checkpoint(0)
    driver.sync()
    driver.checkpoints(0).fail_next("sync_dir")
    with pytest.raises(DiskError):
        driver.publish(0, written)
    driver.open()
    assert driver.manifests[0] == written
    driver.crash(lose_all=True)
    assert driver.manifests[0] == written


@pytest.mark.parametrize("error", [DiskFullError("write", "state", errno.ENOSPC), ValueError("a defect")])
async def test_a_checkpoint_that_always_fails_holds_up_no_others(cluster: Cluster, error: Exception) -> None:
    """The other partition has its checkpoint, even where the failing one is due at once, as its files have
    rotted.
    """
    node = cluster.nodes["a"]
    await fill(cluster, 0, 1)
    await cluster.append_anywhere([event(1, "sum", value=1, time=TIME)], (2, 0), partition=1)
    for partition in node.store.partitions.values():
        await node.store.wait_applied(partition)
    node.store.partitions[0].needs_log = True
    write = writer.write

    def refuse(disk: Disk, *args: Any, manifest: checkpoint.Manifest, **fields: Any) -> checkpoint.Manifest:
        if manifest.partition == 0:
            raise error.with_traceback(None)  # which would grow each time
        return write(disk, *args, manifest=manifest, **fields)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writer, "write", refuse)
        patch.setattr(checkpointer, "NEEDS_LOG_RETRY_NS", 0)
        taker(cluster)._interval_ns = 1
        await cluster.until(lambda: 1 in node.manifests)


async def with_small_id_files(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> StoreNode:
    """Return a store with four files of ids, which are merged when the test says so."""
    node = cluster.nodes["a"]
    monkeypatch.setattr(taker(cluster).merger, "wake", lambda: None)
    for turn in range(4):
        await fill(cluster, turn, 1)
        await node.store.wait_applied(node.store.partitions[0])
        await node.parts.spilling.catch_up()  # else it writes files of cells at a time of its own
        await taker(cluster).take([0])
    assert len(node.manifests[0].id_files) == 4
    return node


async def test_a_merge_of_ids_that_does_not_fit_leaves_nothing_behind(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A merge doesn't begin where the disk has no space for its inputs once more."""
    node = await with_small_id_files(cluster, monkeypatch)
    merger, disk = taker(cluster).merger, written_to(node, 0)
    before = disk.list()
    cluster.disks["a"].fail_next("write", name="ids-", number=errno.ENOSPC)
    with pytest.raises(DiskFullError):
        await merger.merge(0)
    assert disk.list() == before
    monkeypatch.setattr(merger, "_reserve", DiskReserve(2**62))
    with pytest.raises(DiskFullError, match="make room"):
        await merger.merge(0)
    assert not node.store.partitions[0].needs_log


async def test_a_bad_sector_in_a_file_of_ids_is_left_behind(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory has the ids.

    So the next checkpoint lists a new file instead of this one, which no start could read.
    """
    node = await with_small_id_files(cluster, monkeypatch)
    name = node.manifests[0].id_files[1][0]
    for _ in range(2):
        cluster.disks["a"].fail_next("read", name=name)
    with pytest.raises(FileDamagedError):
        await taker(cluster).merger.merge(0)
    await cluster.until(lambda: node.store.partitions[0].needs_log)
    await taker(cluster).take([0])
    assert name not in checkpoint.files_of(node.manifests[0])
    assert not node.store.partitions[0].needs_log


async def test_files_of_a_manifest_that_may_be_published_stay(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Publishing failed for a merge of ids, whose manifest is on the disk, and then for a checkpoint."""
    node = await with_small_id_files(cluster, monkeypatch)
    disk, put = written_to(node, 0), checkpoint.publish

    def switch(disk: Disk, manifest: checkpoint.Manifest) -> None:
        put(disk, manifest)
        raise DiskError("sync", "p-0000", errno.EIO)

    def refuse(disk: Disk, manifest: checkpoint.Manifest) -> None:
        raise DiskError("write", "MANIFEST.new", errno.EIO)

    def check() -> None:
        found = checkpoint.load_manifest(disk)
        assert found is not None
        assert set(checkpoint.files_of(found)) <= set(disk.list())

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "publish", switch)
        with pytest.raises(DiskError):
            await taker(cluster).merger.merge(0)
        await fill(cluster, 4, 1)
        await node.store.wait_applied(node.store.partitions[0])
        patch.setattr(checkpoint, "publish", refuse)
        for _ in range(2):
            with pytest.raises(DiskError):
                await taker(cluster).take([0])
            check()
    await taker(cluster).take([0])
    check()
    cluster.kill("a")
    await cluster.start()
    assert await cluster.count("a", 1, at_ns=TIME) == 5 * BATCH


async def test_an_archive_outlives_a_read_that_fails_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The path to the disk may have been away for a moment.

    Only a file that can't be read twice is damaged.
    """
    monkeypatch.setattr(
        merge_policy, "next_merge", lambda files, gaps, damaged: (0, len(files)) if len(files) > 2 else None
    )
    sequence = 0
    for _ in range(2):
        sequence = await fill(cluster, sequence, 12)
        await archive(cluster)
    await taker(cluster).take()
    assert cluster.nodes["a"].store.partitions[0].index.log_start > 0
    sequence = await fill(cluster, sequence, 1)
    cluster.disks["a"].fail_next("read", name="events-")
    await archive(cluster)
    await cluster.nodes["a"].verifier.verify_damaged_files()
    await archive(cluster)
    found = archiver(cluster)
    assert (found.archives.problem(0), cluster.nodes["a"].store.partitions[0].damaged_files) == ("", {})
    assert found.counters.merges > 0


async def test_a_merge_that_fails_touches_no_file_of_a_checkpoint(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile a checkpoint has written all ids anew, as a file had rotted, in a file of the same range."""
    node = await with_small_id_files(cluster, monkeypatch)
    merger, disk = taker(cluster).merger, written_to(node, 0)
    cluster.disks["a"].at("checkpoints").at(folder(0)).flip_bit(node.manifests[0].id_files[2][0], 5_000)
    offload, is_first = merger._offload, True

    async def slow(call: Any, *args: Any) -> Any:
        nonlocal is_first
        if call is id_merger._merge_step_or_clean_up and is_first:
            is_first = False
            node.store.partitions[0].needs_log = True
            await taker(cluster).take([0])
        return await offload(call, *args)

    monkeypatch.setattr(merger, "_offload", slow)
    with pytest.raises(FileDamagedError):
        await merger.merge(0)
    assert len(node.manifests[0].id_files) == 1
    assert set(disk.list()) == {"MANIFEST", *checkpoint.files_of(node.manifests[0])}
    assert not node.store.partitions[0].needs_log


async def test_a_missing_file_of_ids_is_written_anew(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The merger notices that the file is missing, long before a start does."""
    node = await with_small_id_files(cluster, monkeypatch)
    written_to(node, 0).remove(node.manifests[0].id_files[0][0])
    with pytest.raises(FileDamagedError):
        await taker(cluster).merger.merge(0)
    await cluster.until(lambda: node.store.partitions[0].needs_log)
    await taker(cluster).take([0])
    assert set(checkpoint.files_of(node.manifests[0])) <= set(written_to(node, 0).list())


async def test_an_archive_is_lent_after_a_read_that_fails_once(cluster: Cluster) -> None:
    """The reader that wanted the archive asks again, and the archive is as good as before."""
    await fill(cluster, 0, 12)
    await archive(cluster)
    await taker(cluster).take()
    node = cluster.nodes["a"]
    assert node.store.partitions[0].index.log_start > 0

    async def first_piece() -> BackupPiece:
        plan = await node.call(StoreBackup(0, data_format=DATA_FORMAT))
        file = next(file for file in plan.files if file.kind == "archive")
        assert not file.damage
        return await node.call(StoreBackupRead(plan.token, file.name, 0, 4))

    cluster.disks["a"].fail_next("read", name="events-")
    with pytest.raises(UnavailableError):
        await first_piece()
    assert (archiver(cluster).archives.problem(0), node.store.partitions[0].damaged_files) == ("", {})
    assert (await first_piece()).data == b"PAR1"
