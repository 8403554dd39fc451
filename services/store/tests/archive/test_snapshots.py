"""Snapshots come with the archive, so that a new copy can list old events."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import Appended, StoreEvents
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import DiskError, MemoryDisk
from tallymark_store.archive import incoming_archive, merge_policy, slices
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.archiver import Archiver
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.parquet_files import open_file
from tallymark_store.archive.snapshot_archives import SnapshotArchives
from tallymark_store.checkpoints import checkpoint, incoming_checkpoint
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.replicas import snapshots
from tallymark_store.replicas.snapshot_installer import Installer
from tallymark_store.replicas.snapshot_sender import SnapshotSender
from tallymark_store.replicas.snapshots import Snapshots
from tallymark_store.replication.effects import Role
from tallymark_store.wal import WalConfig

from ..archive_helpers import PARTITION, events_of, usual_log
from ..cluster_driver import WAIT_S, Cluster
from ..payload_builder import event

pytestmark = pytest.mark.ci

BATCH = 120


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


def archiver(cluster: Cluster, name: str) -> Archiver:
    found = cluster.nodes[name].archiver
    assert found is not None
    return found


def archive_folder(cluster: Cluster, name: str) -> MemoryDisk:
    return cluster.disks[name].at("archive").at("p-0000")


def manifest_of(cluster: Cluster, name: str) -> Manifest:
    disk = archive_folder(cluster, name)
    file = disk.open(manifests.NAME)
    return manifests.decode(file.read(0, file.size()).tobytes())


def log_start(cluster: Cluster, name: str) -> int:
    return cluster.nodes[name].store.partitions[0].index.log_start


async def fill(cluster: Cluster, sequence: int, *, batches: int = 6) -> int:
    """Send some segments full of events, with a duplicate in each batch; return the next sequence."""
    for i in range(sequence, sequence + batches):
        events = [event(1, "sum", value=k, id=encode_event_id(f"{i}-{k}")) for k in range(BATCH - 1)]
        answer = await cluster.append_anywhere([*events, events[0]], (1, i))
        assert isinstance(answer, Appended)
    return sequence + batches


async def caught_up(cluster: Cluster, *names: str) -> None:
    """Wait until all copies have folded everything."""
    async with asyncio.timeout(WAIT_S):
        while True:
            leader = await cluster.wait_leader()
            end = cluster.nodes[leader].store.partitions[0].log_end
            stores = [cluster.nodes[name].store for name in names or sorted(cluster.nodes)]
            if all(store.partitions[0].applied >= end for store in stores):
                return
            await asyncio.sleep(0.005)


async def archive_and_recycle(cluster: Cluster, *names: str) -> None:
    for name in names or sorted(cluster.nodes):
        await archiver(cluster, name).archive_all()
        await cluster.nodes[name].checkpointer.take()  # type: ignore[union-attr]


def archived_offsets(cluster: Cluster, name: str) -> list[int]:
    """Verify the listed files, and return the offsets of their events."""
    disk = archive_folder(cluster, name)
    manifest = manifest_of(cluster, name)
    found: list[int] = []
    for file in manifest.files:
        assert incoming_archive.matches_checksum(disk, file.name, file)
        table = open_file(disk, file.name).read()
        offsets = table.column("offset").to_pylist()
        times = table.column("time_ns").to_pylist()
        assert (file.rows, file.min_time_ns, file.max_time_ns) == (len(offsets), min(times), max(times))
        assert all(file.start_offset <= offset < file.end_offset for offset in offsets)
        found += offsets
    assert len(found) == len(set(found))
    return sorted(found)


def check(cluster: Cluster, name: str, sequence: int) -> None:
    """See that a copy's archive has every accepted event below its end, and that the log begins at or below
    that.
    """
    store = cluster.nodes[name].store
    manifest = manifest_of(cluster, name)
    assert manifest.copy_id == store.replicas[0].copy_id
    assert log_start(cluster, name) <= manifest.end_offset <= store.partitions[0].log_end
    folder = archive_folder(cluster, name).list()
    assert set(folder) == {manifests.NAME, *(file.name for file in manifest.files)}
    events = archived_offsets(cluster, name)
    if manifest.end_offset == store.partitions[0].log_end:
        assert len(events) == (BATCH - 1) * sequence


async def behind(cluster: Cluster, *, is_archived: bool = True) -> tuple[str, str, int]:
    """Stop a member, and drop the other logs behind its end; return leader, member and next sequence."""
    await cluster.start()
    leader = await cluster.wait_leader()
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    sequence = await fill(cluster, 0, batches=4)
    await caught_up(cluster)
    if is_archived:
        await archive_and_recycle(cluster)
    else:
        for other in cluster.nodes:
            await cluster.nodes[other].checkpointer.take()  # type: ignore[union-attr]
    end = cluster.nodes[name].store.partitions[0].log_end
    cluster.kill(name)
    sequence = await fill(cluster, sequence)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    assert all(log_start(cluster, other) > end for other in cluster.nodes)
    return leader, name, sequence


async def installed(cluster: Cluster, name: str) -> None:
    await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
    await cluster.until(lambda: not cluster.nodes[name].snapshots._transfers)  # type: ignore[union-attr]
    await caught_up(cluster)


@pytest.mark.parametrize("is_wiped", [False, True])
async def test_an_archive_comes_with_a_snapshot(cluster: Cluster, is_wiped: bool) -> None:
    """The copy adds files to it, drops its log by it, and opens it after a restart."""
    _, name, sequence = await behind(cluster)
    if is_wiped:
        cluster.wipe(name)
    await cluster.start(name)
    await installed(cluster, name)
    start = log_start(cluster, name)
    assert manifest_of(cluster, name).end_offset == start > 0
    check(cluster, name, sequence)
    for _ in range(2):
        sequence = await fill(cluster, sequence, batches=3)
        await caught_up(cluster)
        await archive_and_recycle(cluster)
        check(cluster, name, sequence)
        assert archived_offsets(cluster, name) == archived_offsets(cluster, await cluster.wait_leader())
        cluster.kill(name)
        await cluster.start(name)
        await caught_up(cluster)
    assert log_start(cluster, name) > start
    assert not [report for report in cluster.reports if "archive" in report]


async def test_only_missing_files_are_sent(cluster: Cluster) -> None:
    """A member that was behind has the older files, and asks only for the others."""
    leader, name, sequence = await behind(cluster)
    before = {file.name: file for file in manifest_of(cluster, name).files}
    assert set(before.values()) & set(manifest_of(cluster, leader).files)
    sending: Any = cluster.nodes[leader].snapshots.sending  # type: ignore[union-attr]
    asked: set[int] = set()
    on_ask = sending.on_ask

    def listen(sender: str, message: Any) -> None:
        asked.add(message.file)
        on_ask(sender, message)

    sending.on_ask = listen
    await cluster.start(name)
    await installed(cluster, name)
    (pin_set,) = sending._pin_sets._pin_sets.values()
    archived = {file.name: index for index, file in enumerate(pin_set.files) if file.archived is not None}
    fetched = {name for name, index in archived.items() if index in asked}
    assert fetched
    assert not fetched & set(before)
    assert set(archived) == fetched | (set(before) & set(archived))
    check(cluster, name, sequence)


async def test_an_archive_that_reaches_beyond_the_snapshot_is_cut(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new copy's archive ends where its log begins."""
    leader, name, sequence = await behind(cluster)
    sequence = await fill(cluster, sequence)
    await caught_up(cluster)
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    for other in sorted(cluster.nodes):
        for _ in range(8):
            await archiver(cluster, other).archive_all()  # and no checkpoint
    newest = checkpoint.load_manifest(cluster.disks[leader].at("checkpoints").at("p-0000"))
    offset = newest.offset  # type: ignore[union-attr]
    files = manifest_of(cluster, leader).files
    assert any(file.start_offset < offset < file.end_offset for file in files)
    await cluster.start(name)
    await installed(cluster, name)
    assert manifest_of(cluster, name).end_offset == log_start(cluster, name) == offset
    check(cluster, name, sequence)
    await archiver(cluster, name).archive_all()
    check(cluster, name, sequence)
    assert archived_offsets(cluster, name) == archived_offsets(cluster, leader)


async def test_the_sender_archives_its_log_first(cluster: Cluster) -> None:
    """A checkpoint may be ahead of the archive; the sent archive reaches up to the checkpoint."""
    _, name, sequence = await behind(cluster)
    sequence = await fill(cluster, sequence)
    await caught_up(cluster)
    for other in cluster.nodes:
        end = archiver(cluster, other).archives.end_offset(0)
        await cluster.nodes[other].checkpointer.take()  # type: ignore[union-attr]
        assert log_start(cluster, other) <= end  # whatever the checkpoint covers
    await cluster.start(name)
    await installed(cluster, name)
    assert manifest_of(cluster, name).end_offset == log_start(cluster, name)
    check(cluster, name, sequence)


async def test_files_that_are_sent_outlive_a_merge(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The files are removed once they are sent."""
    leader, _, sequence = await behind(cluster)
    end = archiver(cluster, leader).archives.end_offset(0)
    lent: Any = await archiver(cluster, leader).snapshots.pin_up_to("who", 0, end)
    monkeypatch.setattr(merge_policy, "FAN_IN", 2)
    sequence = await fill(cluster, sequence, batches=1)  # merges follow a new file
    await caught_up(cluster)
    for _ in range(8):
        await archiver(cluster, leader).archive_all()
    folder = archive_folder(cluster, leader)
    assert len(manifest_of(cluster, leader).files) < len(lent.files)
    assert all(incoming_archive.matches_checksum(folder, file.name, file) for file in lent.files)
    archiver(cluster, leader).snapshots.unpin("who")
    sequence = await fill(cluster, sequence, batches=1)
    await caught_up(cluster)
    for _ in range(4):
        await archiver(cluster, leader).archive_all()
    check(cluster, leader, sequence)


def coming_in(cluster: Cluster, name: str) -> list[str]:
    """Return the files of a snapshot and its archive that aren't in force."""
    folders = cluster.disks[name].at("checkpoints").at("p-0000"), archive_folder(cluster, name)
    return [file for folder in folders for file in folder.list() if file.startswith("in-")]


async def test_incoming_files_are_removed_from_a_full_disk(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log needs the space of the incoming checkpoint and archive."""
    _, name, sequence = await behind(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "BACK_OFF_NS", 10**15)
        patch.setattr(snapshots, "BACK_OFF_NS_MAX", 10**15)
        cluster.disks[name].fail_next("write", name="in-events", number=errno.ENOSPC)
        await cluster.start(name)
        getting: Any = cluster.nodes[name].snapshots
        await cluster.until(lambda: getting._failed and not getting._transfers)
        assert getting.received_bytes > 0
        assert coming_in(cluster, name) == []
    getting._failed.clear()
    await installed(cluster, name)
    check(cluster, name, sequence)


async def test_a_snapshot_that_is_not_wanted_any_more_leaves_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy has caught up by the log meanwhile; the incoming files are removed."""
    _, name, sequence = await behind(cluster)
    before: list[list[str]] = []

    def is_wanted(*_: Any) -> bool:
        before.append(coming_in(cluster, name))
        return False

    with monkeypatch.context() as patch:
        patch.setattr(Installer, "_is_wanted", is_wanted)
        install = Snapshots.install
        patch.setattr(Snapshots, "install", lambda *args: None if before else install(*args))
        await cluster.start(name)
        getting: Any = cluster.nodes[name].snapshots
        await cluster.until(lambda: before and not getting._transfers)
        assert any(file.startswith("in-events") for file in before[0])
        assert coming_in(cluster, name) == []
    await installed(cluster, name)
    check(cluster, name, sequence)


# ------------------------------------------------------------ crashes


class Stop:
    """Stops everything at a certain call, as if the process had ended there."""

    def __init__(self) -> None:
        self.is_reached = False

    def __call__(self, *_: Any, **__: Any) -> Any:
        self.is_reached = True
        raise DiskError("end", "here", errno.EIO)


def _after(call: Any, stop: Stop) -> Any:
    def wrapped(*args: Any, **options: Any) -> Any:
        call(*args, **options)
        return stop()

    return wrapped


def at_the_archive(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_archive, "assemble", stop)


def behind_the_archive(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_checkpoint, "complete", stop)


def at_the_exchange(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotArchives, "install", stop)


def in_the_renames(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    rename = MemoryDisk.rename

    def refuse(self: MemoryDisk, old: str, new: str) -> None:
        if stop.is_reached or (old.startswith("in-events") and not new.startswith("in-")):
            if stop.is_reached:
                stop()
            stop.is_reached = True
        rename(self, old, new)

    patch.setattr(MemoryDisk, "rename", refuse)


def at_the_manifest(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(manifests, "publish", stop)


def behind_the_manifest(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(manifests, "publish", _after(manifests.publish, stop))


def at_the_checkpoint(stop: Stop, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(incoming_checkpoint, "publish", stop)


STEPS = (
    at_the_archive,
    behind_the_archive,
    at_the_exchange,
    in_the_renames,
    at_the_manifest,
    behind_the_manifest,
    at_the_checkpoint,
)


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("is_wiped", [False, True])
async def test_a_crash_while_an_archive_comes_in(
    cluster: Cluster, step: Any, is_wiped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A start finds the earlier copy, or the new one with its whole archive."""
    _, name, sequence = await behind(cluster)
    if is_wiped:
        cluster.wipe(name)
    stop = Stop()
    with monkeypatch.context() as patch:
        step(stop, patch)
        await cluster.start(name)
        await cluster.until(lambda: stop.is_reached)
        copy_id = cluster.nodes[name].store.replicas[0].copy_id
        cluster.kill(name)
    await cluster.start(name)
    replica = cluster.nodes[name].store.replicas[0]
    assert replica.copy_id == copy_id
    assert replica.role is not Role.DAMAGED
    if log_start(cluster, name) == 0:
        await installed(cluster, name)
    await caught_up(cluster)
    sequence = await fill(cluster, sequence, batches=2)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    check(cluster, name, sequence)
    assert manifest_of(cluster, name).end_offset == cluster.nodes[name].store.partitions[0].log_end
    assert not [report for report in cluster.reports if "its archive is left" in report]


async def test_an_archive_that_was_not_put_in_force_is_so_by_the_next_checkpoint(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk refuses once. Until the archive is in force, nothing is archived, and no log is dropped."""
    _, name, sequence = await behind(cluster)
    stop = Stop()
    with monkeypatch.context() as patch:
        at_the_manifest(stop, patch)
        await cluster.start(name)
        await cluster.until(lambda: cluster.nodes[name].snapshots.installed)  # type: ignore[union-attr]
        assert stop.is_reached
    await archiver(cluster, name).archive_all()
    assert 0 not in archiver(cluster, name).archives
    await cluster.nodes[name].checkpointer.take()  # type: ignore[union-attr]
    await archive_and_recycle(cluster, name)
    check(cluster, name, sequence)


# ------------------------------------------------------------ damage, and what is no archive


@pytest.mark.parametrize("index", [0, -1])
async def test_a_snapshot_comes_without_a_file_that_no_member_has_intact(
    cluster: Cluster, index: int
) -> None:
    """The receiver keeps its own copy of the events. If it has none, the file is damaged there too."""
    leader, name, _ = await behind(cluster)
    file = manifest_of(cluster, leader).files[index]
    for other in cluster.nodes:
        archive_folder(cluster, other).flip_bit(manifest_of(cluster, other).files[index].name, 100)
        await cluster.nodes[other].verifier.verify_all()
    partition = cluster.nodes[await cluster.wait_leader()].store.partitions[0]
    assert file.name in partition.damaged_files
    await cluster.start(name)
    await installed(cluster, name)
    await cluster.until(lambda: archiver(cluster, name).archives.current_archive(0))
    manifest = manifest_of(cluster, name)
    assert (manifest.start_offset, manifest.gaps) == (0, ())
    assert manifest.end_offset >= file.end_offset
    damaged = list(cluster.nodes[name].store.partitions[0].damaged_files)
    assert damaged == ([file.name] if index else [])
    assert set(archive_folder(cluster, name).list()) == {
        manifests.NAME,
        *(one.name for one in manifest.files),
    } - {*damaged}


async def damage_first_file(cluster: Cluster, name: str) -> ArchiveFile:
    """Flip a bit in a follower's first archive file, and wait until the leader knows."""
    file = manifest_of(cluster, name).files[0]
    archive_folder(cluster, name).flip_bit(file.name, 100)
    await cluster.nodes[name].verifier.verify_all()
    leader = cluster.nodes[cluster.leader()].store.replicas[0]
    await cluster.until(lambda: name in leader.unfit)
    return file


@pytest.mark.parametrize("is_wiped", [True, False])
async def test_a_replica_from_a_damaged_manifest_waits_for_the_events_of_another(
    cluster: Cluster, is_wiped: bool
) -> None:
    """No replica is intact, so none is discarded. Once one is repaired, all get its events."""
    leader, name, sequence = await behind(cluster)
    (other,) = set(cluster.nodes) - {leader}
    own_end = 0 if is_wiped else manifest_of(cluster, name).end_offset
    file = await damage_first_file(cluster, other)
    archive_folder(cluster, leader).flip_bit(manifests.NAME, 100)
    archiver(cluster, leader).archives.close(0)
    await archiver(cluster, leader).archives.open_all()
    copy_ids = {one: archiver(cluster, one).archives.copy_id(0) for one in cluster.nodes}
    if is_wiped:
        cluster.wipe(name)
    await cluster.start(name)
    await installed(cluster, name)
    store = cluster.nodes[name].store
    await cluster.until(lambda: store.replicas[0].is_member and store.replicas[0].has_damaged_files)
    assert list(store.partitions[0].damaged_files) == [manifests.file_name(own_end, log_start(cluster, name))]
    assert {one: archiver(cluster, one).archives.copy_id(0) for one in copy_ids} == copy_ids

    archive_folder(cluster, other).flip_bit(file.name, 100)
    await cluster.nodes[other].verifier.verify_damaged_files()
    await cluster.until(lambda: all(node.verifier.seems_intact(0) for node in cluster.nodes.values()))
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    for one in cluster.nodes:
        assert len(archived_offsets(cluster, one)) == (BATCH - 1) * sequence


@pytest.mark.parametrize("is_manifest", [True, False])
async def test_a_new_replica_is_mended_once_the_leaders_archive_is_put_back(
    cluster: Cluster, is_manifest: bool
) -> None:
    """With the snapshot that it got during the damage, it would be damaged and rebuilt without end."""
    leader, name, sequence = await behind(cluster)
    (other,) = set(cluster.nodes) - {leader}
    await damage_first_file(cluster, other)
    damaged = manifests.NAME if is_manifest else manifest_of(cluster, leader).files[0].name
    archive_folder(cluster, leader).flip_bit(damaged, 100)
    archiver(cluster, leader).archives.close(0)
    await archiver(cluster, leader).archives.open_all()
    await cluster.nodes[leader].verifier.verify_all()
    cluster.wipe(name)
    await cluster.start(name)
    await installed(cluster, name)
    store = cluster.nodes[name].store
    await cluster.until(lambda: store.replicas[0].is_member and store.replicas[0].has_damaged_files)

    archive_folder(cluster, leader).flip_bit(damaged, 100)
    await cluster.nodes[leader].verifier.verify_damaged_files()
    await cluster.until(lambda: all(node.verifier.seems_intact(0) for node in cluster.nodes.values()))
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    assert len(archived_offsets(cluster, name)) == (BATCH - 1) * sequence


async def test_a_leader_discards_no_replica_until_its_own_archive_is_open(cluster: Cluster) -> None:
    """An archive that isn't open yet may turn out to be damaged."""
    await cluster.start()
    await fill(cluster, 0)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    leader = await cluster.wait_leader()
    name = next(name for name in sorted(cluster.nodes) if name != leader)
    copy_id = archiver(cluster, name).archives.copy_id(0)
    archiver(cluster, leader).archives.awaited.add(0)
    await damage_first_file(cluster, name)
    assert not cluster.nodes[leader].store.replicas[0].followers[name].withdrawn_until_ns > 0
    archiver(cluster, leader).archives.awaited.clear()
    await cluster.until(lambda: archiver(cluster, name).archives.copy_id(0) != copy_id)


async def test_a_replica_with_a_damaged_file_is_rebuilt(cluster: Cluster) -> None:
    """The leader finds the damage in a query, and another member takes over."""
    await cluster.start()
    sequence = await fill(cluster, 0)
    await caught_up(cluster)
    await archive_and_recycle(cluster)
    name = await cluster.wait_leader()
    before = manifest_of(cluster, name)
    archive_folder(cluster, name).remove(before.files[0].name)
    with pytest.raises(UnavailableError, check=lambda error: error.retriable):
        await cluster.nodes[name].call(StoreEvents(0, 1, None, 0, 2**62, 0, 50))
    archives = archiver(cluster, name).archives
    await cluster.until(lambda: archives.copy_id(0) != before.copy_id and archives.end_offset(0))
    await caught_up(cluster)
    await archive_and_recycle(cluster, name)
    check(cluster, name, sequence)


async def test_a_file_that_arrives_damaged_is_not_installed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A verified file may rot before it is sent; the next try verifies it again."""
    leader, name, sequence = await behind(cluster)
    flipped: list[str] = []
    real = SnapshotSender._send_piece

    async def send_piece(self: Any, to: str, pin_set: Any, ask: Any, file: Any) -> None:
        if file.archived is not None and not flipped:
            flipped.append(file.name)
            archive_folder(cluster, leader).flip_bit(file.name, 100)
            await real(self, to, pin_set, ask, file)
            archive_folder(cluster, leader).flip_bit(file.name, 100)
            return
        await real(self, to, pin_set, ask, file)

    monkeypatch.setattr(SnapshotSender, "_send_piece", send_piece)
    await cluster.start(name)
    await installed(cluster, name)
    assert flipped
    check(cluster, name, sequence)


def test_an_offered_manifest_is_checked() -> None:
    """A manifest is refused if it is damaged, of another partition, too short, or has impossible sizes."""
    file = ArchiveFile(manifests.file_name(0, 10), 0, 10, 5, 100, 1, 0, 1)
    good = Manifest(0, "x", 10, (file,))
    assert incoming_archive.decode_offered_manifest(manifests.encode(good), 0, 10) == good
    for data, number, offset in (
        (manifests.encode(good), 1, 10),
        (manifests.encode(good), 0, 11),
        (manifests.encode(good)[:-3] + b"0}\n", 0, 10),
        (manifests.encode(Manifest(0, "x", 10, (ArchiveFile(file.name, 0, 10, 5, 0, 1, 0, 1),))), 0, 10),
    ):
        with pytest.raises(ArchiveError):
            incoming_archive.decode_offered_manifest(data, number, offset)


def test_a_file_that_cannot_be_read_is_fetched() -> None:
    """A copy with a bad sector in its archive can still begin with a snapshot."""
    disk = MemoryDisk()
    (file,) = usual_log().archived(disk)
    offered = Manifest(0, "x", file.end_offset, (file,))
    assert incoming_archive.plan_downloads(disk, offered, file.end_offset) == []
    disk.fail_next("read", name=file.name)
    assert incoming_archive.plan_downloads(disk, offered, file.end_offset) == [0]


def test_files_of_an_interrupted_try_replace_no_sound_file() -> None:
    """An incomplete file of another leader came in under the name of a sound local file."""
    for position, length in ((0, 10**6), (0, 100), (-100, 100)):
        disk = MemoryDisk()
        (file,) = usual_log().archived(disk)
        offered = Manifest(PARTITION, "x", file.end_offset, (file,))
        disk.create(incoming_archive.staged_name(file.name)).write(position % file.bytes, [bytes(length)])
        assert incoming_archive.plan_downloads(disk, offered, file.end_offset) == []
        incoming_archive.assemble(disk, offered, "y", file.end_offset, incoming_archive.LocalEvents(None))
        incoming_archive.activate(disk, PARTITION, file.end_offset)
        assert incoming_archive.matches_checksum(disk, file.name, file)


@pytest.mark.parametrize("offset", [1, 49, 120, 333, 399, 401])
def test_a_file_is_cut_at_any_offset(offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The part holds just the events below, as they were, and is listed as it is."""
    from tallymark_store.archive import cut as module

    monkeypatch.setattr(module, "ROW_GROUP_ROWS", 16)
    log = usual_log()
    disk = MemoryDisk()
    (file,) = log.archived(disk)
    found = module.write_offset_range(disk, file.name, file, offset, "part", {})
    expected = [row for row in log.rows if row["offset"] < offset]
    if not expected:
        assert found is None
        assert "part" not in disk.list()
        return
    assert found is not None
    assert found.name == manifests.file_name(file.start_offset, offset)
    assert (found.start_offset, found.end_offset, found.rows) == (file.start_offset, offset, len(expected))
    assert incoming_archive.matches_checksum(disk, "part", found)
    assert events_of(open_file(disk, "part").read()) == expected
    assert found.min_time_ns == min(row["time_ns"] for row in expected)
    assert found.max_time_ns == max(row["time_ns"] for row in expected)
