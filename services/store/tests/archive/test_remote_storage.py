"""Final files go to the archive's remote storage, and are fetched when they are read; no event is lost on the
way.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import StoreEvents
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.disk import DiskError, MemoryDisk
from tallymark_runtime.object_stores.targets import FolderTarget, MemoryTarget
from tallymark_store.archive import local_files, merge_policy, retention, slices
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import uploader as uploader_module
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.partition_archive import PartitionArchive
from tallymark_store.archive.remote_storage import RemoteStorage
from tallymark_store.archive.uploader import Uploader
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError, FileNotLocalError
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.wal import WalConfig

from ..cluster_driver import Cluster
from .test_archiver import World
from .test_retention import DAY_NS, Kept
from .test_snapshots import BATCH, archiver, behind, installed, manifest_of

pytestmark = pytest.mark.ci

FOLDER = "p-0000/first"  # of the objects of `World`'s copy


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Merge three files into one, which is final."""
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 10)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 40)


class Death(BaseException):
    """The process ends: nothing in it can go on."""


class Wrong:
    """A remote storage that fails, or ends the process, at its n-th call."""

    def __init__(self, target: Any, calls: int, error: type[BaseException] = OSError) -> None:
        self._target = target
        self._error = error
        self._of: Wrong = self
        self.calls = calls

    def __getattr__(self, name: str) -> Any:
        inner = getattr(self._target, name)
        if name == "abort":
            return inner

        def call(*args: Any) -> Any:
            self._of.calls -= 1
            if self._of.calls < 0:
                raise self._error(name)
            found = inner(*args)
            if name != "create":
                return found
            writer = Wrong(found, 0, self._error)
            writer._of = self._of
            return writer

        return call


def uploaded(world: World, target: Any, cache_bytes: int = 1) -> Uploader:
    """Start the archiver with remote storage."""
    world.others |= {"remote": RemoteStorage(lambda: target), "cache_bytes": cache_bytes}
    world.start()
    return uploader(world)


def uploader(world: World) -> Uploader:
    found = world.archiver.uploader
    assert found is not None
    return found


async def settle(world: World) -> None:
    for _ in range(8):
        await world.archiver.archive_all()
    while await uploader(world).run_round():
        pass


async def filled(world: World, rounds: int) -> None:
    for _ in range(rounds):
        world.send(9)
        await settle(world)


def own_manifest(world: World) -> Manifest:
    found = manifests.load(world.folder())
    assert found is not None
    return found


def away(world: World) -> list[manifests.ArchiveFile]:
    return [file for file in own_manifest(world).files if file.is_remote]


def cached(world: World) -> list[str]:
    return [name for name in world.folder().list() if name.startswith(manifests.CACHED)]


async def events(world: World) -> list[tuple[int, int, int]]:
    """Read all events as a store does: wait for files that are fetched, and fetch damaged ones again."""
    reads = Reads(
        world.driver.partitions[0].fold,
        WalSource(world.driver.wal, 0),
        archive=lambda: world.archiver.archives.view(0),
    )
    call = StoreEvents(0, None, None, 0, TIME_END_NS, 0, 1_000)
    while True:
        read = reads.plan_events(call)
        try:
            while not read.done:
                try:
                    read.step()
                except FileNotLocalError as error:
                    async with world.archiver.files.local_copy(0, error.file):
                        read.step()
        except ArchiveDamagedError as error:
            if not world.archiver.files.work_around(error):
                raise
            continue
        return [(event.offset, event.account_id, int(event.value)) for event in read.result().events]


async def test_final_files_are_uploaded_and_are_read_from_there() -> None:
    """The disk has files that aren't final, and as many cached ones as there is space for; the disk and
    remote storage have only listed files.
    """
    world, target = World(), MemoryTarget()
    uploaded(world, target)
    await filled(world, 12)
    files = away(world)
    assert len(files) >= 3
    assert all(merge_policy.is_full_size(file) == file.is_remote for file in own_manifest(world).files)
    assert cached(world) == []
    assert not {file.name for file in files} & set(world.folder().list())
    assert target.names(FOLDER) == [file.object_name for file in files]
    assert b'"format_version":2' in manifests.encode(own_manifest(world))
    assert world.archiver.files.fetched_bytes == 0
    assert await events(world) == world.in_log()
    assert world.archiver.files.fetched_bytes == sum(file.bytes for file in files)
    await uploader(world).run_round()
    assert cached(world) == []
    # After a restart, with space for all: each is fetched once, and is there after another start.
    uploaded(world, target, 10**9)
    await world.archiver.archives.open_all()
    for _ in range(3):
        assert await events(world) == world.in_log()
    assert world.archiver.files.fetched_bytes == sum(file.bytes for file in files)
    uploaded(world, MemoryTarget(), 10**9)
    await world.archiver.archives.open_all()
    assert await events(world) == world.in_log()
    assert world.reports == []


async def test_the_cache_keeps_what_was_read_last() -> None:
    """With space for one file, the last read file stays, though it isn't the newest."""
    world, target = World(), MemoryTarget()
    uploaded(world, target, 10**9)
    await filled(world, 12)
    files = away(world)
    assert cached(world) == [file.local_name for file in files]
    world.archiver.files.cache._bytes_max = max(file.bytes for file in files)
    view = world.archiver.archives.view(0)
    assert view is not None
    view._reader.map(files[0], view._generation)
    await uploader(world).run_round()
    assert cached(world) == [files[0].local_name]
    assert world.archiver.files.cache.bytes == files[0].bytes


async def test_without_its_remote_storage_an_archive_is_not_taken_for_whole() -> None:
    """A store without the setting of remote storage doesn't use the archive, and doesn't change it."""
    world = World()
    uploaded(world, MemoryTarget())
    await filled(world, 6)
    world.driver.partitions[0].index.log_start = 1
    world.others.clear()
    before = own_manifest(world)
    world.start()
    await world.archiver.archives.open_all()
    with pytest.raises(UnavailableError, match="archive_url is not set"):
        world.archiver.archives.view(0).rows()
    assert "is in remote storage, but archive_url is not set" in world.reports[0]
    assert own_manifest(world) == before


def rot(target: MemoryTarget) -> None:
    for name, data in target.objects.items():
        target.objects[name] = bytes([data[0] ^ 1]) + data[1:]


async def test_objects_in_remote_storage_are_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    """The manifest never lists a damaged object as remote; reading an object that rots later is an
    error.
    """
    world, target = World(), MemoryTarget()
    uploaded(world, target)
    commit = "tallymark_runtime.object_stores.targets._MemoryWriter.commit"
    with monkeypatch.context() as patch:
        patch.setattr(commit, lambda self: self._objects.update({self._name: bytes(len(self._data))}))
        await filled(world, 4)
        assert "doesn't match the local file after the upload" in uploader(world).problem
        assert away(world) == []
    assert await events(world) == world.in_log()
    await filled(world, 6)
    assert uploader(world).problem == ""
    assert len(world.reports) == 2  # that it failed, and that it does no more
    rot(target)
    with pytest.raises(UnavailableError, match="doesn't match the file that was uploaded") as caught:
        await events(world)
    assert caught.value.retriable
    assert cached(world) == []
    rot(target)
    assert await events(world) == world.in_log()


async def test_a_cached_file_that_has_rotted_is_fetched_again() -> None:
    """The archive stays in use, because remote storage has the file."""
    world, target = World(), MemoryTarget()
    uploaded(world, target, 10**9)
    await filled(world, 12)
    world.start()
    await world.archiver.archives.open_all()
    for file in away(world):
        world.folder().overwrite(file.local_name, file.bytes // 2, bytes(file.bytes // 2))
    assert await events(world) == world.in_log()
    assert world.archiver.files.fetched_bytes == sum(file.bytes for file in away(world))
    assert world.archiver.archives.problem(0) == ""


async def with_final_files(world: World) -> list[manifests.ArchiveFile]:
    """Return final files that are still to be sent."""
    for _ in range(12):
        world.send(9)
        for _ in range(8):
            await world.archiver.archive_all()
    files = [file for file in own_manifest(world).files if merge_policy.is_full_size(file)]
    assert len(files) >= 3
    return files


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_a_final_file_that_has_rotted_keeps_no_other_from_its_remote_storage(is_dropped: bool) -> None:
    """A damaged file is never sent.

    If the log has its events, the archive is made again; otherwise a report names the file, and it stays.
    """
    world, target = World(), MemoryTarget()
    uploaded(world, target)
    first, *others = await with_final_files(world)
    world.folder().flip_bit(first.name, 300)
    if is_dropped:
        world.driver.partitions[0].index.log_start = first.end_offset
    for _ in range(3):
        await settle(world)
    assert target.names(FOLDER) == [file.object_name for file in away(world)]
    assert uploader(world).problem == ""
    if is_dropped:
        assert [file.name for file in away(world)] == [file.name for file in others]
        assert world.damaged() == [first.name]
        assert world.archiver.archives.problem(0) == ""
    else:
        assert "archiving from the beginning" in world.reports[0]
        assert first.name in world.reports[0]
        assert uploader(world).waiting_bytes == 0
        assert await events(world) == world.in_log()


async def test_a_final_file_that_could_not_be_read_is_sent_once_it_is_intact() -> None:
    """The other files are sent meanwhile."""
    world, target = World(), MemoryTarget()
    uploaded(world, target)
    first, *others = await with_final_files(world)
    world.driver.partitions[0].index.log_start = first.end_offset
    world.folder().fail_next("read", name=first.name)
    await settle(world)
    assert (world.damaged(), len(away(world))) == ([first.name], len(others))
    world.driver.partitions[0].damaged_files.clear()
    await settle(world)
    assert len(away(world)) == len(others) + 1


@pytest.mark.parametrize("is_missing", [False, True])
async def test_a_damaged_manifest_deletes_no_remote_file(is_missing: bool) -> None:
    """It is missing, or from before the uploads, and the disk has no copy of the files."""
    world, target = World(), MemoryTarget()
    uploaded(world, target)
    await with_final_files(world)
    stale = own_manifest(world)
    await settle(world)
    objects = target.names(FOLDER)
    world.driver.partitions[0].index.log_start = stale.end_offset
    for name in world.folder().list():
        world.folder().remove(name)
    if not is_missing:
        manifests.publish(world.folder(), stale)
    world.start()
    await settle(world)
    assert world.damaged()
    assert target.names(FOLDER) == objects != []


async def test_a_remote_storage_without_the_earlier_files_gets_no_others() -> None:
    """A mount may be missing: no file goes into the empty folder, and local files stay."""
    world, target = World(), MemoryTarget()
    uploaded(world, target, 10**9)
    await filled(world, 6)
    before = cached(world)
    assert before
    empty = MemoryTarget()
    uploaded(world, empty)  # with no space for what is here
    await filled(world, 6)
    assert "same location" in uploader(world).problem
    assert empty.objects == {}
    assert cached(world) == before
    assert await events(world) == world.in_log()
    uploaded(world, target)
    await settle(world)
    assert cached(world) == []
    assert await events(world) == world.in_log()


async def test_a_partition_knows_its_remote_storage_by_the_files_of_other_partitions() -> None:
    """The partition's first final file comes while a mount is missing, and doesn't go into the empty
    folder.
    """
    world, target, empty = World(partitions=2), MemoryTarget(), MemoryTarget()
    uploaded(world, target)
    await filled(world, 6)
    uploaded(world, empty)
    for _ in range(6):
        world.send(9, 1)
        await settle(world)
    assert "partition 1: previously uploaded files are missing" in uploader(world).problem
    assert empty.objects == {}
    uploaded(world, target)
    await settle(world)
    files = manifests.load(world.folder(1)).files  # type: ignore[union-attr]
    assert target.names("p-0001/first") == [file.object_name for file in files if file.is_remote] != []


async def test_one_missing_object_of_another_partition_stops_nothing() -> None:
    """One of the last files in remote storage is enough to recognize the location."""
    world, target = World(partitions=2), MemoryTarget()
    uploaded(world, target)
    await filled(world, 12)
    *_, newest = sorted(target.names("p-0000/first"))
    assert len(target.names("p-0000/first")) > 1
    target.delete(f"p-0000/first/{newest}")
    for _ in range(6):
        world.send(9, 1)
        await settle(world)
    assert target.names("p-0001/first")


async def test_a_manifest_whose_fate_is_unknown_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk refuses while a merge is published: the uploader must not write an older manifest over the new
    one.
    """
    world, target = World(), MemoryTarget()
    uploaded(world, target, 10**9)
    for _ in range(3):
        world.send(9)
        await world.archiver.archive_all()
    for _ in range(4):
        await world.archiver.archive_all()
    with monkeypatch.context() as patch:
        patch.setattr(PartitionArchive, "merge_next", lambda _: asyncio.sleep(0))
        for _ in range(3):
            world.send(9)
            await world.archiver.archive_all()
    assert any(merge_policy.is_full_size(file) for file in own_manifest(world).files)
    removed: list[str] = []
    inner = MemoryDisk.remove

    def remove(disk: MemoryDisk, name: str) -> None:
        if name.startswith("events-"):
            removed.append(name)
            if len(removed) == 2:
                raise DiskError("remove", name, errno.EIO)
        inner(disk, name)

    with monkeypatch.context() as patch:
        patch.setattr(MemoryDisk, "remove", remove)
        with pytest.raises(DiskError):
            await world.archiver.archive_all()
    await uploader(world).run_round()
    assert {file.name for file in own_manifest(world).files} <= set(world.folder().list())
    await settle(world)
    assert await events(world) == world.in_log()
    assert away(world)
    assert world.reports == []


async def test_a_remote_storage_that_fails_holds_up_nothing() -> None:
    """At any failed call, archiving and reads of local files go on, and files are sent later."""
    for calls in range(0, 40, 3):
        world, target = World(), MemoryTarget()
        uploaded(world, Wrong(target, calls))
        for _ in range(6):
            world.send(9)
            await world.archiver.archive_all()
            await uploader(world).run_round()
        for _ in range(4):
            await world.archiver.archive_all()
        assert own_manifest(world).end_offset == world.end
        uploaded(world, target)
        await settle(world)
        assert await events(world) == world.in_log()
        assert target.names(FOLDER) == [file.object_name for file in away(world)]


def dying(patch: pytest.MonkeyPatch, of: Wrong) -> None:
    """Count changes of the disk as calls to remote storage."""
    for name in ("create", "rename", "remove", "sync_dir"):
        inner = getattr(MemoryDisk, name)

        def call(*args: Any, name: str = name, inner: Callable[..., Any] = inner) -> Any:
            of.calls -= 1
            if of.calls < 0:
                raise Death(f"disk.{name}")
            return inner(*args)

        patch.setattr(MemoryDisk, name, call)


@pytest.mark.long
@pytest.mark.parametrize(("before", "lose_all"), [(0, True), (1, True), (0, False)])
async def test_a_crash_during_an_upload(monkeypatch: pytest.MonkeyPatch, before: int, lose_all: bool) -> None:
    """After a crash at any step, remote storage has all files that the manifest lists there, and the disk and
    remote storage have no others.
    """
    crashes: list[str] = []
    is_over = False
    while not is_over:
        world, target = World(), MemoryTarget()
        uploaded(world, target)
        await filled(world, 3 * before + 2)
        world.send(9)
        for _ in range(4):
            await world.archiver.archive_all()
        assert len(away(world)) == before
        of = Wrong(target, len(crashes), Death)
        uploaded(world, of)
        await world.archiver.archives.open_all()
        with monkeypatch.context() as patch:
            dying(patch, of)
            try:
                while await uploader(world).run_round():
                    pass
                is_over = True
            except Death as death:
                crashes.append(str(death))
        world.driver.crash(lose_all=lose_all)
        uploaded(world, target)
        await world.archiver.archives.open_all()
        assert await events(world) == world.in_log()
        await settle(world)
        assert await events(world) == world.in_log()
        assert len(away(world)) == before + 1
        assert target.names(FOLDER) == [file.object_name for file in away(world)]
        await uploader(world).run_round()
        assert cached(world) == []
        assert world.reports == []
    assert crashes == [
        # The first upload records the replica; a later one looks for an earlier upload.
        *(["size"] if before else ["disk.create", "disk.rename", "disk.sync_dir"]),
        *["size", "create", "write", "commit", "read"],  # the object is written and read back
        *["disk.sync_dir", "disk.create", "disk.rename", "disk.sync_dir"],  # the manifest lists it
        *["disk.rename", "size", "disk.remove"],  # the local file becomes a cached copy, and is evicted
        "names",  # objects that aren't listed are looked for
    ]


async def test_a_discarded_copy_leaves_no_objects() -> None:
    """The objects of the next copy stay, though they have the same offsets."""
    world, target = World(), MemoryTarget()
    uploaded(world, target, 10**9)
    await filled(world, 6)
    before = target.names(FOLDER)
    assert before
    world.copies[0] = "second"
    uploaded(world, target, 1)
    await uploader(world).run_round()  # its archive is still here: who knows whether it is needed
    assert target.names(FOLDER) == before
    await settle(world)
    assert target.names(FOLDER) == []
    assert target.names("p-0000/second") == [file.object_name for file in away(world)]
    assert await events(world) == world.in_log()
    assert world.reports == []


async def test_a_copy_that_moves_away_leaves_no_files_and_no_objects() -> None:
    """Cached files go, too."""
    world, target = World(partitions=2), MemoryTarget()
    uploaded(world, target, 10**9)
    for _ in range(6):
        world.send(9, 1)
        await filled(world, 1)
    assert cached(world)
    others = target.names("p-0001/first")
    assert others
    del world.store.replicas[0]
    await settle(world)
    assert world.folder().list() == []
    assert target.names(FOLDER) == []
    assert target.names("p-0001/first") == others
    assert world.archiver.files.cache.bytes == sum(
        len(target.objects[f"p-0001/first/{name}"]) for name in others
    )
    assert world.reports == []


async def test_readers_of_a_file_share_one_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is fetched once; fetches are bounded; a cancelled reader doesn't stop the others."""
    world, target = World(), MemoryTarget()
    begun, gate = asyncio.Event(), asyncio.Event()

    async def offload(function: Any, *args: Any) -> Any:
        if function.__name__ == "fetch":
            begun.set()
            await gate.wait()
        return function(*args)

    world.others["remote_offload"] = offload
    uploaded(world, target)
    await filled(world, 8)
    first, second = away(world)[:2]

    async def read(file: manifests.ArchiveFile) -> int:
        async with world.archiver.files.local_copy(0, file) as name:
            return world.folder().open(name).size()

    readers = [asyncio.create_task(read(first)) for _ in range(3)]
    await begun.wait()
    monkeypatch.setattr(local_files, "FETCHES_MAX", 1)
    with pytest.raises(UnavailableError, match="too many"):
        await read(second)
    readers[0].cancel()
    gate.set()
    assert await asyncio.gather(*readers[1:]) == [first.bytes] * 2
    assert world.archiver.files.fetched_bytes == first.bytes
    await uploader(world).run_round()
    assert cached(world) == []


async def test_files_in_remote_storage_are_written_again_when_events_are_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The uploader fetches them while nobody waits. The old object goes once a new manifest is in force."""
    target = FolderTarget(tmp_path / "remote")
    monkeypatch.setattr(retention, "DAY_NS", 10**9 * DAY_NS)
    world = Kept()
    uploaded(world, target)
    for day in range(12):
        world.send_day(day, 9)
        await settle(world)
    before = {file.object_name for file in away(world)}
    assert before
    monkeypatch.setattr(retention, "DAY_NS", DAY_NS)
    uploaded(world, Wrong(target, 0))
    for _ in range(3):
        await world.archiver.archive_all()  # they can't be had now
        await uploader(world).run_round()
    assert uploader(world).problem
    assert world.archiver.counters.failures == 0
    uploaded(world, target)
    await world.archiver.archives.open_all()
    async with world.archiver.files.local_copy(
        0, away(world)[0]
    ) as name:  # for somebody who reads it by an earlier manifest
        for _ in range(6):
            await settle(world)
        assert cached(world) == [name]
    await uploader(world).run_round()
    assert cached(world) == []
    assert uploader(world).problem == ""
    manifest = own_manifest(world)
    assert manifest.dropped[0].events == 4 * 9  # of days that are over
    after = {file.object_name for file in away(world)}
    assert set(target.names(FOLDER)) == after
    assert before - after
    listed = {event[0] for event in world.in_log()}
    assert sum(file.rows for file in manifest.files) + manifest.dropped[0].events == len(listed)


async def test_a_snapshot_brings_the_files_in_remote_storage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The receiver gets the files' bytes, because remote storage is another folder."""
    monkeypatch.setattr(slices, "SLICE_EVENTS", 200)
    monkeypatch.setattr(uploader_module, "POLL_S", 0.01)
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 300)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 900)
    cluster = Cluster(
        recycle=True, wal=WalConfig(segment_bytes=8_192), archive="on", archive_events=10**9,
        archive_interval_s=1e6, archive_url=str(tmp_path), archive_cache_bytes=1,
    )  # fmt: skip
    await cluster.create()
    try:
        _, name, sequence = await behind(cluster)
        for other in cluster.nodes:
            for _ in range(4):
                await archiver(cluster, other).archive_all()
            await cluster.until(
                lambda other=other: any(file.is_remote for file in manifest_of(cluster, other).files)
            )
        await cluster.start(name)
        await installed(cluster, name)
        reads = Reads(
            cluster.nodes[name].store.partitions[0].fold,
            WalSource(cluster.nodes[name].store.wal, 0),
            archive=lambda: archiver(cluster, name).archives.view(0),
        )
        found: list[int] = []
        at: int | None = 0
        while at is not None:
            read = reads.plan_events(StoreEvents(0, None, None, 0, TIME_END_NS, at, 1_000))
            while not read.done:
                try:
                    read.step()
                except FileNotLocalError as error:
                    async with archiver(cluster, name).files.local_copy(0, error.file):
                        read.step()
            page = read.result()
            found += [event.offset for event in page.events]
            at = page.next_offset
        assert len(found) == len(set(found)) == (BATCH - 1) * sequence
        assert not [report for report in cluster.reports if "archive" in report]
    finally:
        await cluster.close()
