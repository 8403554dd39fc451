"""A replica that is rebuilt, or gets a snapshot, keeps the raw events that the leader lacks (ARCHIVE-2)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tallymark_protocol.limits import DEDUP_WINDOW_NS
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, slices, uploader
from tallymark_store.readiness import readiness_problem
from tallymark_store.repair.store_repair import RepairInputs, repair_store
from tallymark_store.replicas import snapshots
from tallymark_store.replication.replica import Replica
from tallymark_store.wal import WalConfig
from tallymark_store.whole_files import read_file, replace_file

from ..cluster_driver import Cluster
from ..payload_builder import event
from .test_joining import all_events, begin_late, checkpoint_of, send_the_state_alone
from .test_snapshots import (
    BATCH,
    STEPS,
    Stop,
    archive_and_recycle,
    archive_folder,
    archived_offsets,
    archiver,
    caught_up,
    fill,
    installed,
    log_start,
    manifest_of,
)

pytestmark = pytest.mark.ci


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(slices, "SLICE_EVENTS", 200)  # so that there are many files
    cluster = Cluster(
        recycle=True,
        wal=WalConfig(segment_bytes=8_192),
        archive="on",
        archive_events=10**9,
        archive_interval_s=1e6,
    )
    await cluster.create()
    yield cluster
    await cluster.close()


async def filled(cluster: Cluster) -> tuple[str, str, str]:
    """Archive events on all stores, and drop their logs. Return the leader and the followers."""
    await cluster.start()
    await fill(cluster, 0)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    leader = await cluster.wait_leader()
    first, second = sorted(set(cluster.nodes) - {leader})
    return leader, first, second


def copy_id(cluster: Cluster, name: str) -> str:
    return archiver(cluster, name).archives.copy_id(0)


async def rebuilt(cluster: Cluster, name: str, before: str) -> None:
    """Wait until a store has a new replica, which is a member and has an archive."""
    store, archives = cluster.nodes[name].store, archiver(cluster, name).archives
    await cluster.until(lambda: copy_id(cluster, name) != before)
    await cluster.until(lambda: store.replicas[0].is_member and archives.stable_archive(0))
    await caught_up(cluster)


def damage_log(cluster: Cluster, name: str) -> None:
    """Kill a store, and overwrite the start of each segment of its log."""
    cluster.kill(name)
    wal = cluster.disks[name].at("wal")
    for segment in wal.list():
        cluster.disks[name].overwrite(f"wal/{segment}", 0, b"x" * 8_192)


async def give_up_first_file(cluster: Cluster, name: str) -> None:
    """Lose a store's first archive file, and repair the store with `--accept-loss`."""
    await cluster.nodes.pop(name).close()
    archive_folder(cluster, name).remove(manifest_of(cluster, name).files[0].name)
    inputs = RepairInputs(lambda _: [], MemoryDisk(), "", DEDUP_WINDOW_NS, accepts_loss=True)
    assert [one.is_lost for one in repair_store(cluster.disks[name], inputs)] == [True]
    await cluster.start(name)
    await caught_up(cluster)


async def only_holder(cluster: Cluster) -> tuple[str, list[int]]:
    """Let all stores but one give up their first file. Return that store, and the offsets of its events."""
    leader, name, other = await filled(cluster)
    for one in (other, leader):
        await give_up_first_file(cluster, one)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge_policy, "FAN_IN", 2)  # so that their other files differ from the store's
        for one in (other, leader):
            await archiver(cluster, one).archive_all()
    return name, archived_offsets(cluster, name)


async def test_a_replica_with_a_damaged_log_keeps_what_the_leader_cannot_read(cluster: Cluster) -> None:
    """The new replica is then the only intact one, and rebuilds the others."""
    leader, name, other = await filled(cluster)
    before, events = copy_id(cluster, name), archived_offsets(cluster, name)
    damage_log(cluster, name)
    for one in (leader, other):
        archive_folder(cluster, one).remove(manifest_of(cluster, one).files[0].name)
        await cluster.nodes[one].verifier.verify_all()
    await cluster.start(name)
    await rebuilt(cluster, name, before)
    assert not cluster.nodes[name].store.partitions[0].damaged_files
    await cluster.until(lambda: all(node.verifier.seems_intact(0) for node in cluster.nodes.values()))
    await caught_up(cluster)
    for one in cluster.nodes:
        assert all_events(cluster, one) == events


async def test_a_loss_that_one_store_accepts_costs_the_others_nothing(cluster: Cluster) -> None:
    """Each store has lost another file. The repaired store rebuilds the others, which then have all."""
    leader, *others = await filled(cluster)
    events = archived_offsets(cluster, leader)
    before = {name: copy_id(cluster, name) for name in others}
    for index, name in enumerate([leader, *others]):
        archive_folder(cluster, name).flip_bit(manifest_of(cluster, name).files[index].name, 100)
    for node in cluster.nodes.values():
        node.store.replicas[0].has_damaged_files = True  # on all at once, or the last would rebuild the first
    for node in cluster.nodes.values():
        await node.verifier.verify_all()
    await give_up_first_file(cluster, leader)
    for name in others:
        await rebuilt(cluster, name, before[name])
    for name in others:
        assert manifest_of(cluster, name).gaps == ()
        assert all_events(cluster, name) == events


async def test_a_leader_without_an_archive_costs_a_rebuilt_replica_only_its_damaged_file(
    cluster: Cluster,
) -> None:
    leader, name, _ = await filled(cluster)
    cluster.kill(leader)
    cluster.wipe(leader)
    with_archive, cluster.config = cluster.config, msgspec.structs.replace(cluster.config, archive=False)
    await cluster.start(leader)
    cluster.config = with_archive
    await cluster.until(lambda: not readiness_problem(cluster.nodes[leader]))
    await cluster.assign(0, leader, *sorted(set(cluster.nodes) - {leader}))
    store = cluster.nodes[await cluster.wait_leader()].store
    store.replicating.call(0, store.replicas[0].hand_over, leader)
    await cluster.until(lambda: cluster.leader() == leader)
    assert cluster.nodes[leader].archiver is None
    before, events = manifest_of(cluster, name), archived_offsets(cluster, name)
    lost = before.files[1]
    archive_folder(cluster, name).flip_bit(lost.name, 100)
    await cluster.nodes[name].verifier.verify_all()
    await rebuilt(cluster, name, before.copy_id)
    assert manifest_of(cluster, name).gaps == ((lost.start_offset, lost.end_offset),)
    assert archived_offsets(cluster, name) == [
        offset for offset in events if not lost.start_offset <= offset < lost.end_offset
    ]


@pytest.mark.parametrize("way", ["flipped", "missing", "stale"])
async def test_a_lagging_replica_with_a_damaged_manifest_keeps_its_files_and_its_log(
    cluster: Cluster, way: str
) -> None:
    """Its last events are only in its log, which the snapshot replaces."""
    _, name, _ = await filled(cluster)
    folder = archive_folder(cluster, name)
    stale = read_file(folder, manifests.NAME)
    sequence = await fill(cluster, 6)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    sequence = await fill(cluster, sequence, batches=3)
    await caught_up(cluster)
    await cluster.nodes[name].checkpointer.take()
    end = checkpoint_of(cluster, name)
    cluster.kill(name)
    sequence = await fill(cluster, sequence)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    begin_late(cluster, end - 200)
    if way == "flipped":
        folder.flip_bit(manifests.NAME, 100)
    elif way == "missing":
        folder.remove(manifests.NAME)
    else:
        replace_file(folder, manifests.NAME, stale)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replica, "rebuild_damaged_member", lambda *_: None)  # it stays the same replica
        await cluster.start(name)
        await installed(cluster, name)
    assert (manifest_of(cluster, name).start_offset, manifest_of(cluster, name).gaps) == (0, ())
    assert len(all_events(cluster, name)) == (BATCH - 1) * sequence


async def test_a_replica_archives_its_log_before_it_is_discarded(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, name, _ = await filled(cluster)
    sequence = await fill(cluster, 6)
    await caught_up(cluster)
    await archive_and_recycle(cluster, *set(cluster.nodes) - {name})
    send_the_state_alone(monkeypatch)
    before, store = copy_id(cluster, name), cluster.nodes[name].store
    store.replicating.call(0, store.replicas[0].damaged, "a record is corrupt")
    await rebuilt(cluster, name, before)
    assert len(all_events(cluster, name)) == (BATCH - 1) * sequence


async def test_files_stay_until_a_complete_log_has_arrived(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader's log begins at offset 0, so there is no snapshot."""
    await cluster.start()
    await fill(cluster, 0)
    await caught_up(cluster)
    leader = await cluster.wait_leader()
    name = min(set(cluster.nodes) - {leader})
    await archiver(cluster, name).archive_all()
    before, events = manifest_of(cluster, name), archived_offsets(cluster, name)
    store, discarded = cluster.nodes[name].store, cluster.nodes[name].store.discarded
    monkeypatch.setattr(store, "discarded", lambda *about: (discarded(*about), cluster.isolate(name)))
    store.replicating.call(0, store.replicas[0].damaged, "a record is corrupt")
    await cluster.until(lambda: copy_id(cluster, name) != before.copy_id)
    await archiver(cluster, name).archive_all()
    assert manifest_of(cluster, name) == before
    assert archived_offsets(cluster, name) == events
    cluster.cut.clear()
    await rebuilt(cluster, name, before.copy_id)
    await archiver(cluster, name).archive_all()
    assert manifest_of(cluster, name).copy_id == copy_id(cluster, name)
    assert (log_start(cluster, name), archived_offsets(cluster, name)) == (0, events)


@pytest.mark.parametrize("step", STEPS)
async def test_a_crash_during_a_rebuild_loses_no_only_copy(
    cluster: Cluster, step: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, events = await only_holder(cluster)
    before, stop = copy_id(cluster, name), Stop()
    damage_log(cluster, name)
    with monkeypatch.context() as patch:
        step(stop, patch)
        await cluster.start(name)
        await cluster.until(lambda: stop.is_reached)
        cluster.kill(name)
    await cluster.start(name)
    await rebuilt(cluster, name, before)
    assert all_events(cluster, name) == events


async def test_a_disk_without_room_for_two_archives_is_rebuilt(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The files whose events the leader has intact make room, and no others."""
    monkeypatch.setattr(snapshots, "BACK_OFF_NS", 0)
    name, events = await only_holder(cluster)
    before = manifest_of(cluster, name)
    damage_log(cluster, name)
    folder, free_bytes = archive_folder(cluster, name), MemoryDisk.free_bytes

    def little(disk: MemoryDisk) -> int:
        is_tight = before.files[1].name in folder.list() and disk.list() == folder.list()
        return cluster.config.wal.segment_bytes + 3_000 if is_tight else free_bytes(disk)

    monkeypatch.setattr(MemoryDisk, "free_bytes", little)
    await cluster.start(name)
    await rebuilt(cluster, name, before.copy_id)
    assert all_events(cluster, name) == events
    assert "make room for" in caplog.text


async def uploaded(cluster: Cluster, remote: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a follower that has all its files in remote storage. Snapshots come without an archive."""
    monkeypatch.setattr(uploader, "POLL_S", 0.01)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 100)  # each file is final
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 10)
    cluster.config = msgspec.structs.replace(cluster.config, archive_url=str(remote), archive_cache_bytes=1)
    _, name, _ = await filled(cluster)
    await cluster.until(lambda: archive_folder(cluster, name).list() == [manifests.NAME])
    send_the_state_alone(monkeypatch)
    return name


@pytest.mark.parametrize("has_manifest", [True, False])
async def test_a_rebuilt_replica_keeps_events_that_only_its_remote_storage_has(
    cluster: Cluster, has_manifest: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The discarded replica's objects are deleted only afterwards."""
    name = await uploaded(cluster, tmp_path, monkeypatch)
    folder, before = archive_folder(cluster, name), copy_id(cluster, name)
    damage_log(cluster, name)
    if not has_manifest:
        folder.remove(manifests.NAME)
    await cluster.start(name)
    await rebuilt(cluster, name, before)
    await cluster.until(lambda: not list((tmp_path / "p-0000" / before).glob("*")))
    await cluster.until(lambda: folder.list() == [manifests.NAME])
    manifest = manifest_of(cluster, name)
    assert (manifest.start_offset, manifest.gaps, manifest.rows) == (0, (), 6 * (BATCH - 1))
    objects = {path.name for path in (tmp_path / "p-0000" / manifest.copy_id).iterdir()}
    assert objects == {file.object_name for file in manifest.files}


async def test_a_rebuild_waits_for_remote_storage_that_is_not_mounted(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(snapshots, "BACK_OFF_NS", 0)
    name = await uploaded(cluster, tmp_path, monkeypatch)
    before = copy_id(cluster, name)
    damage_log(cluster, name)
    (tmp_path / "p-0000" / before).rename(tmp_path / "away")
    await cluster.start(name)
    await cluster.until(lambda: "is it mounted?" in caplog.text)
    (tmp_path / "away").rename(tmp_path / "p-0000" / before)
    await rebuilt(cluster, name, before)
    assert manifest_of(cluster, name).rows == 6 * (BATCH - 1)


async def test_a_file_without_a_manifest_is_not_taken_for_complete_after_retention(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the lost manifest knew which events were dropped from the file."""
    await cluster.create(MetricSchema(code="brief", agg_type=AggType.SUM, retain_raw_days=1))
    _, name, _ = await filled(cluster)
    await cluster.append_anywhere([event(1, "brief", value=1)], (2, 0))
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    before = copy_id(cluster, name)
    damage_log(cluster, name)
    archive_folder(cluster, name).remove(manifests.NAME)
    send_the_state_alone(monkeypatch)
    await cluster.start(name)
    await rebuilt(cluster, name, before)
    manifest = manifest_of(cluster, name)
    assert manifest.rows == 6 * (BATCH - 1) + 1
    assert [(item.metric, item.is_at_most) for item in manifest.dropped] == [("brief", True)]
