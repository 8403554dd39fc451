"""An archive that comes with a snapshot may begin later than the copy's own: older events are kept, or their
loss is reported.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import StoreEvents
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import incoming_archive, merge_policy, slices
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.archives import Archives
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.archive.switch import Archiving
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.checkpoints import checkpoint, recovery
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.replicas.snapshot_sender import SnapshotSender
from tallymark_store.replication.effects import OfferSnapshot
from tallymark_store.wal import WalConfig

from ..cluster_driver import Cluster
from .test_archiver import World
from .test_snapshots import (
    BATCH,
    archive_and_recycle,
    archive_folder,
    archived_offsets,
    archiver,
    behind,
    caught_up,
    check,
    fill,
    installed,
    log_start,
    manifest_of,
)


@pytest.fixture
async def late(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(slices, "SLICE_EVENTS", 200)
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


def begin_late(cluster: Cluster, start: int) -> None:
    """Let the archives of running stores begin at the first file from an offset on."""
    for name in cluster.nodes:
        manifest = manifest_of(cluster, name)
        kept = tuple(file for file in manifest.files if file.start_offset >= start)
        manifests.publish(
            archive_folder(cluster, name),
            msgspec.structs.replace(manifest, files=kept, start_offset=kept[0].start_offset),
        )
        archiver(cluster, name).archives.close(0)


def checkpoint_of(cluster: Cluster, name: str) -> int:
    """Return the offset of a copy's newest checkpoint."""
    found = checkpoint.load_manifest(cluster.disks[name].at("checkpoints").at("p-0000"))
    assert found is not None
    return found.offset


def all_events(cluster: Cluster, name: str, from_offset: int = 0) -> list[int]:
    """Return the offsets of all events that a copy lists."""
    store = cluster.nodes[name].store
    reads = Reads(
        store.partitions[0].fold,
        WalSource(store.wal, 0),
        archive=lambda: archiver(cluster, name).archives.view(0),
    )
    found: list[int] = []
    following: int | None = from_offset
    while following is not None:
        page = reads.events(StoreEvents(0, None, None, 0, TIME_END_NS, following, 1_000))
        found += [event.offset for event in page.events]
        following = page.next_offset
    return found


@pytest.mark.ci
@pytest.mark.parametrize(("back", "is_archived"), [(0, True), (150, True), (150, False)])
async def test_a_copy_keeps_files_older_than_the_offered_archive(
    late: Cluster, back: int, is_archived: bool
) -> None:
    """The copy's own files stay, cut where the offered ones begin; its log is archived first."""
    cluster = late
    _, name, sequence = await behind(cluster, is_archived=is_archived)
    own_end = manifest_of(cluster, name).end_offset if is_archived else checkpoint_of(cluster, name)
    begin_late(cluster, own_end - back - 200)
    for other in cluster.nodes:
        assert 0 < manifest_of(cluster, other).start_offset <= own_end
    await cluster.start(name)
    await installed(cluster, name)
    manifest = manifest_of(cluster, name)
    assert (manifest.start_offset, manifest.gaps) == (0, ())
    assert manifest.end_offset == log_start(cluster, name) > own_end
    check(cluster, name, sequence)
    sequence = await fill(cluster, sequence, batches=3)
    await caught_up(cluster)
    await archive_and_recycle(cluster, name)
    check(cluster, name, sequence)
    assert len(all_events(cluster, name)) == len(archived_offsets(cluster, name))


@pytest.mark.ci
async def test_a_gap_between_two_archives_is_reported(late: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The manifest lists offsets that neither archive has; queries that need them are refused."""
    cluster = late
    _, name, sequence = await behind(cluster)
    own = manifest_of(cluster, name)
    begin_late(cluster, own.end_offset + 150)
    offered = manifest_of(cluster, next(iter(cluster.nodes)))
    await cluster.start(name)
    await installed(cluster, name)
    manifest = manifest_of(cluster, name)
    ((gap_start, gap_end),) = manifest.gaps
    assert manifest.start_offset == 0
    assert own.end_offset <= gap_start < gap_end == offered.start_offset
    assert manifest.end_offset == log_start(cluster, name)
    assert any(
        f"neither archive has offsets {gap_start} up to {gap_end}" in report for report in cluster.reports
    )
    offsets = archived_offsets(cluster, name)
    assert [offset for offset in offsets if offset < gap_start]
    assert not [offset for offset in offsets if gap_start <= offset < gap_end]
    with pytest.raises(TallymarkError, match=f"from {gap_start} up to {gap_end}"):
        all_events(cluster, name)
    assert all_events(cluster, name, gap_end)[0] == min(o for o in offsets if o >= gap_end)
    # Merging never reaches across, and the gap stays through restarts.
    monkeypatch.setattr(merge_policy, "FAN_IN", 2)
    for _ in range(8):
        await archiver(cluster, name).archive_all()
    cluster.kill(name)
    await cluster.start(name)
    await caught_up(cluster)
    sequence = await fill(cluster, sequence, batches=2)
    await caught_up(cluster)
    await archive_and_recycle(cluster, name)
    manifest = manifest_of(cluster, name)
    assert manifest.gaps == ((gap_start, gap_end),)
    assert manifest.end_offset == cluster.nodes[name].store.partitions[0].log_end
    assert not [
        file for file in manifest.files if file.start_offset < gap_end and file.end_offset > gap_start
    ]


async def test_a_damaged_own_file_becomes_a_gap(late: Cluster) -> None:
    """The manifest lists the damaged file's offsets as a gap."""
    cluster = late
    _, name, _ = await behind(cluster)
    own = manifest_of(cluster, name)
    begin_late(cluster, own.end_offset)
    archive_folder(cluster, name).flip_bit(own.files[-1].name, 100)
    await cluster.start(name)
    await installed(cluster, name)
    manifest = manifest_of(cluster, name)
    assert manifest.start_offset == 0
    assert manifest.gaps[0][0] == own.files[-1].start_offset
    assert manifest.gaps[0][1] >= own.end_offset
    assert own.files[0] in manifest.files


def send_the_state_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send further snapshots without an archive."""
    lend = SnapshotSender._pin_checkpoint

    def alone(self: Any, number: int, copy_id: str) -> Any:
        self._archiving = Archiving()
        return lend(self, number, copy_id)

    monkeypatch.setattr(SnapshotSender, "_pin_checkpoint", alone)


@pytest.mark.ci
async def test_a_log_is_archived_before_a_snapshot_replaces_it(
    late: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot comes without an archive, and the copy's raw events are in its log only."""
    cluster = late
    _, name, _ = await behind(cluster, is_archived=False)
    committed = checkpoint_of(cluster, name)
    send_the_state_alone(monkeypatch)
    await cluster.start(name)
    await installed(cluster, name)
    manifest = manifest_of(cluster, name)
    assert (manifest.start_offset, manifest.gaps) == (0, ((committed, log_start(cluster, name)),))
    assert manifest.rows == 4 * (BATCH - 1)
    assert manifest.end_offset == log_start(cluster, name) > committed
    assert any(f"neither archive has offsets {committed} up to" in report for report in cluster.reports)


async def test_an_archive_of_an_earlier_snapshot_is_removed(
    late: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An archive that came in for another snapshot is never put in force."""
    cluster = late
    _, name, _ = await behind(cluster)
    before = manifest_of(cluster, name)
    incoming_archive.mark_complete(
        archive_folder(cluster, name), Manifest(0, before.copy_id, before.end_offset + 3, before.files)
    )
    send_the_state_alone(monkeypatch)
    await cluster.start(name)
    await installed(cluster, name)
    folder = archive_folder(cluster, name)
    assert not [file for file in folder.list() if file.startswith(manifests.INCOMING)]
    assert manifest_of(cluster, name) == manifests.extend_with_gap(before, log_start(cluster, name))
    assert not [report for report in cluster.reports if "is skipped" in report]


def archive_of(*ranges: tuple[int, int], start: int = 0, end: int = 0, gaps: Any = ()) -> Manifest:
    files = tuple(ArchiveFile(manifests.file_name(a, b), a, b, b - a, 100, 1, 0, 9) for a, b in ranges)
    return Manifest(0, "x", end, files, start_offset=start, gaps=gaps)


def test_own_files_fill_the_holes_of_an_offered_archive() -> None:
    """Holes are before the offered archive's beginning, and in its gaps."""
    own = archive_of((0, 10), (12, 40), (40, 60), start=0, end=70)
    offered = archive_of((20, 30), (50, 90), start=20, end=100, gaps=((30, 50),))
    parts = incoming_archive.local_ranges_to_keep(own, offered, 80)
    assert [(p.file.start_offset, p.first, p.last) for p in parts] == [
        (0, 0, 10), (12, 12, 20), (12, 30, 40), (40, 40, 50),
    ]  # fmt: skip
    made = incoming_archive.combine_coverage(offered, own, (), 80)
    assert (made.start_offset, made.end_offset, made.gaps) == (0, 80, ())
    made = incoming_archive.combine_coverage(offered, own, parts[:1], 80)
    assert (made.start_offset, made.gaps) == (10, ())
    made = incoming_archive.combine_coverage(offered, own, parts[2:3], 80)
    assert made.gaps == ((30, 40),)
    made = incoming_archive.combine_coverage(offered, archive_of((0, 5), end=8), (), 80)
    assert (made.start_offset, made.gaps) == (0, ((8, 20), (30, 50)))
    made = incoming_archive.combine_coverage(offered, None, (), 40)
    assert (made.start_offset, made.end_offset, made.gaps) == (20, 40, ((30, 40),))
    made = incoming_archive.combine_coverage(archive_of(start=40, end=40), None, (), 40)
    assert (made.start_offset, made.gaps) == (40, ())


def test_a_manifest_with_gaps_is_checked() -> None:
    """Earlier software refuses a manifest with gaps; impossible gaps are damage."""
    good = archive_of((0, 10), (20, 30), end=40, gaps=((10, 15), (30, 40)))
    data = manifests.encode(good)
    assert manifests.decode(data) == good
    assert b'"format_version":2' in data
    assert b'"format_version":1' in manifests.encode(archive_of((0, 10), end=10))
    for gaps in (((10, 10),), ((15, 12),), ((12, 15), (13, 16)), ((9, 12),), ((35, 41),)):
        with pytest.raises(ArchiveError, match="manifest is invalid"):
            manifests.decode(manifests.encode(msgspec.structs.replace(good, gaps=gaps)))


def test_no_merge_reaches_across_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Files on both sides of a gap stay apart, whatever their sizes."""
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    files = archive_of((0, 10), (10, 20), (30, 40), (40, 50), end=50).files
    assert merge_policy.next_merge(files) == (0, 3)
    assert merge_policy.next_merge(files, ((20, 30),)) is None
    more = (*files, *archive_of((50, 60), end=60).files)
    assert merge_policy.next_merge(more, ((20, 30),)) == (2, 5)
    assert merge_policy.next_merge(more, ((20, 25),)) == (2, 5)


def test_a_start_removes_an_incoming_archive_of_another_snapshot() -> None:
    """The archive in force stays as it is."""
    root = MemoryDisk()
    disk = root.at("archive").at("p-0000")
    good = Manifest(0, "x", 40, start_offset=40)
    manifests.publish(disk, good)
    incoming_archive.mark_complete(disk, Manifest(0, "x", 30))
    reports: list[str] = []
    recovery._publish_received_archive(root, 0, 40, reports.append)
    assert disk.list() == [manifests.NAME]
    assert manifests.load(disk) == good
    assert "is skipped: the received archive ends at offset 30" in reports[0]


async def test_a_late_readers_error_does_not_condemn_a_new_archive() -> None:
    """A query that finds damage in a replaced archive begins again with the present one."""
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    earlier = world.archiver.archives[0].reader
    world.archiver.archives.close(0)
    await world.archiver.archives.open_all()
    first = world.manifest().files[0]  # type: ignore[union-attr]
    error = earlier.map(first, earlier.generation).damage()
    assert error.reader is earlier
    assert world.archiver.files.work_around(error)
    assert world.archiver.archives.end_offset(0) == world.end
    unused: Any = None
    store: Any = SimpleNamespace(folding=SimpleNamespace(check_not_discarded=lambda _: None), offload=unused)
    reading: Any = PartitionReads(store, Archiving(world.archiver), aside=unused)
    reads = iter([error, "answer"])

    async def in_steps(*_: Any) -> Any:
        found = next(reads)
        if isinstance(found, Exception):
            raise found
        return found

    reading._run_in_steps = in_steps
    partition: Any = SimpleNamespace(partition=0, index=SimpleNamespace(log_start=7))
    assert await reading.run(partition, lambda: None) == "answer"
    world.driver.partitions[0].index.log_start = 7
    reader = world.archiver.archives[0].reader
    present = reader.map(first, reader.generation).damage()
    reads = iter([present])
    with pytest.raises(ArchiveDamagedError):
        await reading.run(partition, lambda: None)
    assert world.archiver.archives.end_offset(0) == world.end


async def test_nothing_is_offered_before_the_archive_is_at_hand(
    late: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store may lead again before it has started altogether: a snapshot would go without its archive."""
    open_all, offer = Archives.open_all, SnapshotSender.offer
    opened: set[Any] = set()  # stores
    offering: set[Any] = set()

    async def opening(self: Any) -> None:
        # As a replica that leads again would do.
        self._store.replicating._on_offer_snapshot(0, OfferSnapshot("b", 1))
        await open_all(self)
        opened.add(self._store)

    def offered(self: Any, *about: Any) -> None:
        offering.add(self._store)
        assert self._store in opened
        offer(self, *about)

    monkeypatch.setattr(Archives, "open_all", opening)
    monkeypatch.setattr(SnapshotSender, "offer", offered)
    await late.start()
    assert len(opened) == 3
    assert not offering
    late.nodes["a"].store.replicating._on_offer_snapshot(0, OfferSnapshot("b", 1))
    assert offering == {late.nodes["a"].store}
