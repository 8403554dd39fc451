"""What a damaged file or manifest of the archive costs a single server, and how the damage ends."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import StoreBackup, StoreBackupRead
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import incoming_archive
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest import Manifest
from tallymark_store.corrections.event_reader import is_loss_of_events
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.whole_files import read_file, write_synced

from ..cluster_driver import Cluster
from .test_archiver import World
from .test_recycling import ARCHIVED, BATCH, TIME, archive, archiver, checkpoint, fill, raw_count

pytestmark = pytest.mark.ci

FILE = 4 * BATCH  # events in each file


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """A server with three archive files, whose log no longer has the first."""
    cluster = Cluster(("a",), replication_factor=1, **ARCHIVED)
    await cluster.create()
    await cluster.start()
    for sequence in (0, 4, 8):
        await fill(cluster, sequence, 4)
        await archive(cluster)
    assert await checkpoint(cluster) > FILE
    yield cluster
    await cluster.close()


def folder(cluster: Cluster) -> MemoryDisk:
    return cluster.disks["a"].at("archive").at("p-0000")


def damaged(cluster: Cluster) -> list[str]:
    return list(cluster.nodes["a"].store.partitions[0].damaged_files)


async def restart(cluster: Cluster) -> None:
    await cluster.nodes.pop("a").close()
    await cluster.start()
    await cluster.wait_leader()


@pytest.mark.parametrize(
    ("kind", "is_running"),
    [("missing", False), ("cut", False), ("cut", True), ("bit", True), ("other", True)],
)
async def test_a_damaged_file_costs_only_its_events(cluster: Cluster, kind: str, is_running: bool) -> None:
    """Archiving, dropping the log and backups go on, and the file is read again once it is back."""
    disk, (file, other, _) = folder(cluster), archiver(cluster).archives[0].manifest.files
    right, start = read_file(disk, file.name), await checkpoint(cluster)
    if kind == "missing":
        disk.remove(file.name)
    elif kind == "bit":
        disk.flip_bit(file.name, 50)
    else:
        write_synced(disk, file.name, right[:-9] if kind == "cut" else read_file(disk, other.name))
    if not is_running:
        await restart(cluster)
        assert damaged(cluster) == [file.name]
    with pytest.raises(FileDamagedError, match=file.name) as caught:
        await raw_count(cluster, 5, 90)
    assert not is_loss_of_events(caught.value)
    assert damaged(cluster) == [file.name]
    assert await raw_count(cluster, FILE + 5, FILE + 90) == 85
    await fill(cluster, 12, 4)
    await archive(cluster)
    assert await checkpoint(cluster) > start
    assert await cluster.count("a", 1, at_ns=TIME) == 16 * BATCH
    assert f"damaged file {file.name}" in await archiver(cluster).locations_awaiting_erasure(0, 10**6)

    node = cluster.nodes["a"]
    plan = await node.call(StoreBackup(0, data_format=DATA_FORMAT))
    assert not plan.archive_problem
    assert [one.name for one in plan.files if one.damage] == [file.name]
    piece = await node.call(
        StoreBackupRead(token=plan.token, name=other.name, position=0, length=other.bytes)
    )
    assert piece.data == read_file(disk, other.name)

    write_synced(disk, file.name, right)
    await node.verifier.verify_damaged_files()
    assert damaged(cluster) == []
    assert await raw_count(cluster, 5, 90) == 85


async def test_a_backup_finds_the_damage_in_a_file_that_it_reads(cluster: Cluster) -> None:
    """The damage is reported, and no byte of the file is sent."""
    node, file = cluster.nodes["a"], archiver(cluster).archives[0].manifest.files[0]
    folder(cluster).flip_bit(file.name, file.bytes - 1)
    plan = await node.call(StoreBackup(0, data_format=DATA_FORMAT))
    with pytest.raises(FileDamagedError, match=file.name):
        await node.call(StoreBackupRead(token=plan.token, name=file.name, position=0, length=10))
    assert damaged(cluster) == [file.name]


@pytest.mark.parametrize("kind", ["missing", "cut", "stale", "partition", "replica"])
async def test_a_damaged_manifest_leaves_the_files_alone(cluster: Cluster, kind: str) -> None:
    """Totals are served, raw events are refused as damaged, and the right manifest opens the archive."""
    disk, manifest = folder(cluster), archiver(cluster).archives[0].manifest
    first = manifest.files[0]
    wrong = {
        "stale": replace(manifest, files=(first,), end_offset=first.end_offset),
        "partition": replace(manifest, partition=1),
        "replica": replace(manifest, copy_id="other"),
    }
    disk.remove(manifests.NAME)
    if kind != "missing":
        write_synced(disk, manifests.NAME, manifests.encode(wrong[kind]) if kind in wrong else b"{")
    names = disk.list()
    await restart(cluster)
    await fill(cluster, 12, 1)
    await archive(cluster)
    await cluster.nodes["a"].verifier.verify_damaged_files()
    assert (disk.list(), damaged(cluster)) == (names, [manifests.NAME])
    assert await cluster.count("a", 1, at_ns=TIME) == 13 * BATCH
    with pytest.raises(UnavailableError, match=manifests.NAME) as caught:
        await raw_count(cluster, 5, 90)
    assert not is_loss_of_events(caught.value)

    write_synced(disk, manifests.NAME, manifests.encode(manifest))
    await cluster.nodes["a"].verifier.verify_damaged_files()
    assert damaged(cluster) == []
    assert await raw_count(cluster, 5, 90) == 85


async def test_a_manifest_from_before_a_merge_leaves_the_merged_file_alone() -> None:
    """It reaches the log, but its files are gone."""
    world = World()
    for _ in range(16):
        stale = world.manifest()
        world.send(2)
        await world.archiver.archive_all()
    assert stale is not None
    names = world.folder().list()
    assert len(names) == 2
    write_synced(world.folder(), manifests.NAME, manifests.encode(stale))
    world.driver.partitions[0].index.log_start = stale.end_offset
    world.start()
    await world.archiver.archive_all()
    assert (world.folder().list(), world.damaged()) == (names, [manifests.NAME])


async def test_a_running_server_writes_its_manifest_anew() -> None:
    """It does so within a minute, without new events."""
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    world.folder().remove(manifests.NAME)
    world.clock.advance(60 * 10**9)
    await world.archiver.archive_due()
    world.check()


def test_a_senders_damaged_file_that_contains_the_snapshots_offset_leaves_a_placeholder() -> None:
    """The receiver can't cut a file that it doesn't have. What the sender never had stays a gap."""
    file = ArchiveFile(manifests.file_name(3, 9), 3, 9, 6, 100, 7, 40, 50, is_damaged=True)
    offered = Manifest(0, "sender", 9, (file,), start_offset=1, gaps=((2, 3),))
    made = incoming_archive.assemble(MemoryDisk(), offered, "receiver", 5, incoming_archive.LocalEvents(None))
    assert made.files == (incoming_archive.placeholder(3, 5, (40, 50), 5),)
    assert (made.start_offset, made.gaps, made.end_offset) == (1, ((2, 3),), 5)
    assert manifests.decode(manifests.encode(made)) == made
