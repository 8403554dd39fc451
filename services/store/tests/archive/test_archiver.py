"""When the archiver archives events, and which guarantees hold through crashes, damage and full disks."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from tallymark_protocol.model import AggType
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk
from tallymark_runtime.system.clock import ManualClock
from tallymark_store.archive import archiver as module
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, slices
from tallymark_store.archive.archiver import Archiver
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.parquet_files import open_file
from tallymark_store.archive.threads import StoreClosingError
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.queries.scan.archived_rows import Wanted
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.replication.effects import Role

from ..payload_builder import event
from ..power_cut import CHANGES, CountingDisk, CrashAt
from ..store_driver import BASE, Driver, metric

SECOND = 10**9
SUM = metric(5, code="sum", agg_type=AggType.SUM)


async def inline(function: Any, *args: Any) -> Any:
    return function(*args)


class World:
    """A store's log and partitions on a disk in memory, with an archiver that can be started again."""

    def __init__(self, partitions: int = 1, **others: Any) -> None:
        self.driver = Driver(partition_count=partitions)
        self.clock = ManualClock(BASE)
        self.copies = dict.fromkeys(range(partitions), "first")
        self.others = others
        self.reports: list[str] = []
        self.refused: list[tuple[int, str]] = []
        for number in range(partitions):
            self.driver.schema(number, SUM, BASE)
        self.driver.sync()
        self.sequence = 0
        self.start()

    def start(self, disk: Any = None) -> None:
        """Begin a life of the archiver."""
        for partition in self.driver.partitions.values():
            partition.damaged_files.clear()
        self.store = SimpleNamespace(
            wal=self.driver.wal,
            partitions=self.driver.partitions,
            replicas={
                number: SimpleNamespace(
                    copy_id=copy_id, role=Role.FOLLOWER, durable_end=2**62, is_member=True
                )
                for number, copy_id in self.copies.items()
            },
            stopped=asyncio.Event(),
            events_folded=0,
            replicating=SimpleNamespace(file=SimpleNamespace(is_new=False)),
            report_damage=self._on_damage,
        )
        self.archiver = Archiver(
            self.store,  # type: ignore[arg-type]
            disk or self.driver.disk.at("archive"),
            self.clock,
            report=self.reports.append,
            **{"events": 10, "interval_s": 60.0, "offload": inline, **self.others},
        )

    def _on_damage(self, partition: Any, error: Any) -> None:
        """Act as a store does whose verifier confirms the damage."""
        if not isinstance(error, FileDamagedError):
            self.refused.append((partition.partition, error.message))
        elif not self.archiver.archives.rebuild_if_in_log(partition.partition, error.message):
            partition.damaged_files[error.file_name] = error.message

    def damaged(self, number: int = 0) -> list[str]:
        return list(self.driver.partitions[number].damaged_files)

    def send(self, n: int, number: int = 0, *, repeat: bool = False) -> None:
        """Append n events, of which one is a duplicate where there was an event before, and sync."""
        events = [
            event(
                i % 3, "sum", value=i + 1, id=encode_event_id(f"{self.sequence}-{i}"), properties={"z": "1"}
            )
            for i in range(n)
        ]
        if repeat:
            events[0] = event(0, "sum", value=1, id=encode_event_id("0-0"), properties={"z": "1"})
        now = BASE + self.sequence * SECOND
        self.driver.append(number, events, [(7, self.sequence, BASE, n, self.sequence)], now)
        self.sequence += 1
        self.driver.sync()

    def folder(self, number: int = 0) -> MemoryDisk:
        return self.driver.disk.at("archive").at(folder(number))

    def manifest(self, number: int = 0) -> Manifest | None:
        return manifests.load(self.folder(number))

    def in_log(self, number: int = 0, end: int | None = None) -> list[tuple[int, int, int]]:
        """The accepted events below an offset: offset, account, value."""
        scan = EventsScan(
            WalSource(self.driver.wal, number), account=None, metric=None, start_ns=0, end_ns=2**62,
            applied=self.driver.partitions[number].applied if end is None else end,
        )  # fmt: skip
        scan.run()
        return [(e.offset, e.account_id, int(e.value)) for e in scan.events]

    def in_archive(self, number: int = 0) -> list[tuple[int, int, int]]:
        manifest = self.manifest(number)
        found = []
        for file in manifest.files if manifest else ():
            table = open_file(self.folder(number), file.name).read()
            columns = [table.column(name).to_pylist() for name in ("offset", "account", "value")]
            found += list(zip(*columns, strict=True))
        return sorted(found)

    def check(self, number: int = 0) -> None:
        """The archive holds just the accepted events below its end, and the folder nothing else."""
        manifest = self.manifest(number)
        assert manifest is not None
        assert manifest.copy_id == self.copies[number]
        assert self.in_archive(number) == self.in_log(number, manifest.end_offset)
        assert sum(file.rows for file in manifest.files) == len(self.in_archive(number))
        assert set(self.folder(number).list()) == {"MANIFEST.json", *(file.name for file in manifest.files)}

    @property
    def end(self) -> int:
        return self.driver.partitions[0].log_end


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make slices of a record or two, and merge files by threes."""
    monkeypatch.setattr(slices, "SLICE_EVENTS", 8)
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 10)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 90)


async def test_a_partition_is_archived_when_it_is_due() -> None:
    """A partition is due with enough offsets, or after the interval; nothing is written before."""
    world = World()
    await world.archiver.archive_due()
    world.send(5)
    await world.archiver.archive_due()
    assert world.manifest() is None
    world.send(5, repeat=True)
    await world.archiver.archive_due()
    assert world.manifest().end_offset == world.end  # type: ignore[union-attr]
    assert len(world.in_archive()) == 9
    world.check()
    world.send(1)
    world.clock.advance(59 * SECOND)
    await world.archiver.archive_due()
    assert len(world.in_archive()) == 9
    world.clock.advance(SECOND)
    await world.archiver.archive_due()
    assert len(world.in_archive()) == 10
    world.check()
    assert world.archiver.counters.events_archived == 10
    assert sum(world.archiver.counters.took_ns.counts) == 2
    before = world.folder().list()
    world.clock.advance(1_000 * SECOND)
    await world.archiver.archive_due()
    assert world.folder().list() == before


@pytest.mark.ci
async def test_a_busy_store_is_archived_later_and_within_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The archiver waits while there is space for the log, goes on where there is none, and catches up in the
    end.
    """
    monkeypatch.setattr(slices, "SLICE_EVENTS", 400)
    segment = 64 * 1024
    world = World(2, lag_bytes_max=2 * segment)

    def pass_second(events: int) -> None:
        world.clock.advance(SECOND)
        world.store.events_folded += events

    def lag(number: int) -> int:
        manifest = world.manifest(number)
        index = world.driver.partitions[number].index
        first = index.row(index.find(0 if manifest is None else manifest.end_offset)).segment
        return (world.driver.wal.synced_end.segment - first) * segment

    world.send(3, 1)  # less than is due
    pass_second(merge_policy.BUSY_EVENTS)
    while lag(0) < 2 * segment:
        world.send(400)
        await world.archiver.archive_due()
    assert world.manifest() is world.manifest(1) is None
    for _ in range(8):
        world.send(400)
        pass_second(merge_policy.BUSY_EVENTS)
        await world.archiver.archive_due()
        assert lag(0) <= 2 * segment
        assert lag(0) > 0, "no more than has to be"
    assert world.in_archive(1) == world.in_log(1), "it held the log of the other"
    free = world.driver.disk.free_bytes()
    monkeypatch.setattr(MemoryDisk, "free_bytes", lambda _: segment)
    await world.archiver.archive_due()
    assert lag(0) <= segment
    monkeypatch.setattr(MemoryDisk, "free_bytes", lambda _: free)
    world.send(400)
    pass_second(merge_policy.BUSY_EVENTS - 1)
    await world.archiver.archive_due()
    assert world.manifest().end_offset == world.end  # type: ignore[union-attr]
    world.check()


async def test_a_forced_round_archives_everything() -> None:
    """A busy store makes no difference."""
    world = World(lag_bytes_max=2**40)
    world.send(20)
    world.clock.advance(SECOND)
    world.store.events_folded = merge_policy.BUSY_EVENTS
    await world.archiver.archive_due()
    assert world.manifest() is None
    await world.archiver.archive_all()
    assert world.manifest().end_offset == world.end  # type: ignore[union-attr]


async def test_only_folded_and_durable_events_are_archived() -> None:
    """An archive must not hold more than the log beside it."""
    world = World()
    world.send(6)
    world.send(6)
    world.store.replicas[0].durable_end = 7
    await world.archiver.archive_all()
    assert world.manifest().end_offset == 7  # type: ignore[union-attr]
    world.store.replicas[0].durable_end = 2**62
    events = [event(1, "sum") for _ in range(3)]
    world.driver.append(0, events, [(9, 0, BASE, 3, 1)], BASE + 100 * SECOND)
    await world.archiver.archive_all()
    archived = world.manifest().end_offset  # type: ignore[union-attr]
    assert archived == world.end - 3 == world.driver.partitions[0].applied
    world.check()


async def lives_through_power_cut(step: int, *, lose_all: bool) -> bool:
    """Archive, with slices and merges, and lose power at a change of the disk; False where there are fewer
    changes.

    What the manifest lists is whole right after that, and everything is archived once in the end.
    """
    world = World()
    for n in (6, 5, 4, 3):
        world.send(n, repeat=n < 6)
    await world.archiver.archive_all()
    world.check()
    for n in (4, 7, 2):
        world.send(n)
    world.start(CountingDisk(world.driver.disk.at("archive"), [step], CHANGES))
    has_crashed = False
    try:
        for _ in range(3):
            await world.archiver.archive_all()
    except CrashAt:
        has_crashed = True
    else:
        assert world.archiver.counters.merges > 0
    world.driver.crash(lose_all=lose_all)
    world.start()
    await world.archiver.archives.open_all()  # which removes the files whose removal wasn't durable
    if has_crashed:
        world.check()  # whatever is archived at that moment
        world.send(2)
        for _ in range(3):
            await world.archiver.archive_all()
        assert world.manifest().end_offset == world.end  # type: ignore[union-attr]
    world.check()
    assert world.reports == []
    return has_crashed


@pytest.mark.ci
async def test_power_may_go_at_some_steps(small: None) -> None:
    """The power goes while a slice is written, a manifest switched, or files merged and removed."""
    for step in (1, 4, 7, 11, 16, 21, 25, 29):
        assert await lives_through_power_cut(step, lose_all=step % 2 == 0)


@pytest.mark.long
@pytest.mark.parametrize("lose_all", [False, True])
async def test_power_may_go_at_every_step(small: None, lose_all: bool) -> None:
    """The power goes at each change of the disk."""
    step = 0
    while await lives_through_power_cut(step, lose_all=lose_all):
        step += 1

    assert step > 30


async def test_small_files_become_larger_ones(small: None) -> None:
    """A few merged files hold the same events."""
    world = World()
    for _ in range(30):
        world.send(3)
        await world.archiver.archive_due()
        world.clock.advance(60 * SECOND)
    for _ in range(9):
        await world.archiver.archive_all()
    world.check()
    assert len(world.manifest().files) <= 4  # type: ignore[union-attr]
    assert max(file.rows for file in world.manifest().files) > 40  # type: ignore[union-attr]
    assert world.archiver.counters.merges >= 10


async def test_a_copy_that_begins_anew_discards_its_archive() -> None:
    """The archive also goes if the store restarts in between, or if the copy is removed."""
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    before = world.manifest()
    world.copies[0] = "second"
    world.store.replicas[0].copy_id = "second"
    await world.archiver.archive_all()
    assert world.manifest().copy_id == "second"  # type: ignore[union-attr]
    assert world.manifest().files == before.files  # type: ignore[union-attr]
    world.copies[0] = "third"
    world.start()
    await world.archiver.archive_due()
    assert world.manifest().copy_id == "third"  # type: ignore[union-attr]
    world.check()
    del world.store.replicas[0]
    await world.archiver.archive_due()
    assert world.folder().list() == []
    assert world.archiver.archives == {}


async def test_a_copy_that_was_removed_leaves_no_archive() -> None:
    """The archive also goes after a restart, and if it was refused; other partitions keep theirs."""
    world = World(3)
    for number in range(3):
        world.send(12, number)
    world.driver.partitions[2].index.log_start = 1
    await world.archiver.archive_all()
    del world.copies[1]
    world.start()
    world.store.replicating.file.is_new = True  # nobody knows whether it was removed
    await world.archiver.archives.open_all()
    await world.archiver.archive_all()
    assert world.manifest(1) is not None
    world.folder(2).flip_bit("MANIFEST.json", 20)
    world.start()
    await world.archiver.archives.open_all()
    await world.archiver.archive_all()
    assert world.folder(1).list() == []
    assert "left untouched" in world.reports[0]
    assert world.folder(2).list()
    world.folder(2).create("in-MANIFEST.json")
    del world.store.replicas[2]
    world.archiver.snapshots.on_replica_discarded(2)
    await world.archiver.archive_due()
    assert world.folder(2).list() == []
    world.check(0)


async def test_a_copy_may_begin_anew_while_it_is_archived() -> None:
    """The new copy's manifest never lists a file of the earlier copy."""
    for moment in range(12):
        world = World()
        world.send(12)
        calls = 0

        async def offload(function: Any, *args: Any, world: World = world, moment: int = moment) -> Any:
            nonlocal calls
            calls += 1
            if calls == moment:
                world.copies[0] = world.store.replicas[0].copy_id = "second"
            found = function(*args)
            if calls == -moment:
                world.copies[0] = world.store.replicas[0].copy_id = "second"
            return found

        world.others["offload"] = offload
        world.start()
        calls = 0
        await world.archiver.archive_all()
        for _ in range(2):
            await world.archiver.archive_all()
        world.check()
        assert world.manifest().end_offset == world.end  # type: ignore[union-attr]


@pytest.mark.parametrize(
    "kind", ["flip manifest", "cut", "remove", "flip when merged", "unreadable when merged"]
)
async def test_a_damaged_archive_is_made_anew_from_the_log(small: None, kind: str) -> None:
    """A whole log has all events, and the store reports the damage."""
    world = World()
    world.send(9)
    world.send(9)
    await world.archiver.archive_all()
    name = world.manifest().files[0].name  # type: ignore[union-attr]
    disk = world.folder()
    if kind == "flip manifest":
        disk.flip_bit("MANIFEST.json", 30)
    elif kind == "cut":
        disk.cut(name, 90)
    elif kind == "remove":
        disk.remove(name)
    else:
        if kind == "flip when merged":
            disk.flip_bit(name, 90)
        else:
            disk.fail_next("read", name=name)
        world.send(9)
    world.start()
    for _ in range(3):
        await world.archiver.archive_all()
    world.check()
    assert world.manifest().end_offset == world.end  # type: ignore[union-attr]
    assert len(world.reports) == 1
    assert "archiving from the beginning" in world.reports[0]


async def test_an_archive_that_the_log_cannot_replace_is_left_alone() -> None:
    """The files stay if the archive is damaged and the log begins later, or if the archive holds more than
    the log.
    """
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    world.folder().flip_bit("MANIFEST.json", 30)
    world.driver.partitions[0].index.log_start = 1
    before = world.folder().list()
    world.start()
    for _ in range(3):
        await world.archiver.archive_all()
    assert world.folder().list() == before
    assert len(world.reports) == 1
    assert "left untouched" in world.reports[0]
    assert world.archiver.archives == {}

    world = World()
    world.send(12)
    await world.archiver.archive_all()
    longer = world.manifest()
    assert longer is not None
    manifests.publish(world.folder(), Manifest(0, "first", longer.end_offset + 5, longer.files))
    before = world.folder().list()
    world.start()
    for _ in range(3):
        await world.archiver.archive_all()
    assert world.folder().list() == before
    assert len(world.reports) == 1
    assert "holds more than the log" in world.reports[0]


async def test_damage_in_the_log_refuses_the_copy() -> None:
    """The archiver refuses the partition's copy, and archives the other partitions."""
    world = World(partitions=2)
    world.send(12)
    world.send(12, number=1)
    row = world.driver.wal.partitions[0].row(1)
    wal = world.driver.disk.at("wal")
    wal.flip_bit(wal.list()[0], row.position + 100)
    await world.archiver.archive_all()
    assert [number for number, _ in world.refused] == [0]
    assert "damaged" in world.refused[0][1]
    world.driver.partitions[0].error = object()  # type: ignore[assignment]
    await world.archiver.archive_all()
    assert len(world.refused) == 1
    world.check(1)
    assert world.manifest(0) is None


async def test_a_damaged_copy_is_not_archived() -> None:
    """The copy's archive stays as it is."""
    world = World()
    world.send(12)
    world.store.replicas[0].role = Role.DAMAGED
    await world.archiver.archive_all()
    assert world.manifest() is None


@pytest.mark.parametrize("operation", ["create", "write", "sync", "rename", "sync_dir", "remove"])
async def test_archiving_goes_on_after_the_disk_refused(small: None, operation: str) -> None:
    """Finished slices stay, and the next rounds archive the rest."""
    world = World()
    for n in (6, 6, 6, 6):
        world.send(n)
    await world.archiver.archive_all()
    world.send(9)
    world.folder().fail_next(operation, number=28)

    async def take_thrice() -> None:
        for _ in range(3):
            await world.archiver.archive_all()

    with pytest.raises(DiskFullError):
        await take_thrice()
    for _ in range(3):
        await world.archiver.archive_all()
    world.check()
    assert world.manifest().end_offset == world.end  # type: ignore[union-attr]


async def test_merges_wait_for_space_and_hold_up_nothing(
    small: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The archiver still archives slices of all partitions, so that the log can be dropped."""
    world = World(2)
    free = world.driver.disk.free_bytes()
    monkeypatch.setattr(MemoryDisk, "free_bytes", lambda _: world.driver.wal.segment_bytes)
    for index in range(4):
        world.send(6, 0)
        world.send(1, 1)
        if index < 2:
            await world.archiver.archive_all()
        else:
            with pytest.raises(DiskFullError):
                await world.archiver.archive_all()
        for number in (0, 1):
            assert world.archiver.archives.end_offset(number) == world.driver.partitions[number].log_end
            world.check(number)
    assert world.archiver.counters.merges == 0
    monkeypatch.setattr(MemoryDisk, "free_bytes", lambda _: free)
    await world.archiver.archive_all()
    assert world.archiver.counters.merges == 2
    world.check()


@pytest.mark.parametrize("operation", ["write", "sync"])
async def test_a_file_that_does_not_fit_on_the_disk_is_removed(small: None, operation: str) -> None:
    """An incomplete slice or merged file would take space that the log needs."""
    world = World(2)
    world.send(6, 0)
    world.send(6, 1)
    world.folder().fail_next(operation, name="events-", number=28)
    with pytest.raises(DiskFullError):
        await world.archiver.archive_all()
    assert world.folder().list() == []
    assert world.archiver.archives.end_offset(1) == world.driver.partitions[1].log_end
    for _ in range(2):
        await world.archiver.archive_all()
        world.send(6, 0)
    world.folder().fail_next(operation, name=manifests.file_name(0, world.end), number=28)
    with pytest.raises(DiskFullError):
        await world.archiver.archive_all()
    assert world.archiver.archives.end_offset(0) == world.end
    world.check()


async def test_an_unreadable_file_holds_up_no_other_partition(small: None) -> None:
    """If the log can't replace the file, it is reported, and the other files are still merged."""
    world = World(2)
    for _ in range(2):
        world.send(6, 0)
        await world.archiver.archive_all()
    world.driver.partitions[0].index.log_start = 1
    name = world.manifest().files[1].name  # type: ignore[union-attr]
    world.folder().fail_next("read", name=name)
    for _ in range(4):
        world.send(6, 0)
        world.send(6, 1)
        await world.archiver.archive_all()
    assert world.damaged() == [name]
    for number, partition in world.driver.partitions.items():
        assert world.archiver.archives.end_offset(number) == partition.log_end
    files = world.archiver.archives[0].manifest.files
    assert files[1].name == name
    assert files[2].rows == 18


async def test_the_archiver_goes_on_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The task counts a failure and tries again."""
    monkeypatch.setattr(module, "POLL_S", 0.0)
    monkeypatch.setattr(module, "RETRY_S", 0.0)
    world = World()
    world.send(12)
    for error in (DiskError("write", "x", 5), ValueError("a defect")):
        failing = [error]

        async def offload(function: Any, *args: Any, failing: list[Exception] = failing) -> Any:
            if failing:
                raise failing.pop()
            return function(*args)

        world.others["offload"] = offload
        world.start()
        task = asyncio.get_running_loop().create_task(world.archiver.run())

        def archived_end(archiver: Archiver) -> int:
            archive = archiver.archives.get(0)
            return 0 if archive is None else archive.manifest.end_offset

        async with asyncio.timeout(30):
            while archived_end(world.archiver) < world.end:  # noqa: ASYNC110 - it is there when it is
                await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert world.archiver.counters.failures == 1
    world.check()


async def test_a_closing_store_waits_for_the_archivers_thread() -> None:
    """The thread stops after its piece of work; no manifest lists its file, and the next start removes the
    file.
    """
    world = World()
    world.send(12)
    begun, go_on = asyncio.Event(), asyncio.Event()
    ended: list[str] = []

    async def offload(function: Any, *args: Any) -> Any:
        if function is not slices.write_slice:
            return function(*args)
        begun.set()
        await go_on.wait()
        try:
            return function(*args)
        except StoreClosingError:
            ended.append("stopped")
            raise

    world.others["offload"] = offload
    world.start()
    task = asyncio.get_running_loop().create_task(world.archiver.archive_all())
    await begun.wait()
    task.cancel()
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.sleep(0)
    assert not task.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended == ["stopped"]
    assert world.manifest() is None
    world.others["offload"] = inline
    world.start()
    await world.archiver.archive_all()
    world.check()


async def test_metrics_that_are_made_again_keep_their_events_apart() -> None:
    """A code may get another uid between two slices, or within one."""
    world = World()
    world.send(4)
    await world.archiver.archive_all()
    world.driver.schema(0, metric(9, code="sum", agg_type=AggType.SUM), BASE + 50 * SECOND)
    world.driver.sync()
    world.sequence = 60
    world.send(4)
    await world.archiver.archive_all()
    world.check()
    uids = [
        open_file(world.folder(), file.name).read(columns=["metric_uid"]).column(0).to_pylist()
        for file in world.manifest().files  # type: ignore[union-attr]
    ]
    assert uids == [[5] * 4, [9] * 4]
    manifests.discard(world.folder())
    world.start()
    await world.archiver.archive_all()
    (file,) = world.manifest().files  # type: ignore[union-attr]
    table = open_file(world.folder(), file.name).read()
    assert table.column("metric_uid").to_pylist() == [5] * 4 + [9] * 4
    assert set(table.column("metric").to_pylist()) == {"sum"}


# ------------------------------------------------------------ what reads and the log rely on


async def test_the_log_is_needed_for_events_that_no_manifest_lists() -> None:
    """Only events count that a manifest on the disk lists, and only those of the present copy."""
    world = World()
    assert (world.archiver.archives.end_offset(0), world.archiver.archives.view(0)) == (0, None)
    world.send(12)
    await world.archiver.archive_all()
    first = world.end
    assert world.archiver.archives.end_offset(0) == first
    world.send(5)
    world.folder().fail_next("rename")
    with pytest.raises(DiskError):
        await world.archiver.archive_all()
    assert world.archiver.archives.end_offset(0) == first  # and reads still have what was there before
    view = world.archiver.archives.view(0)
    assert view is not None
    assert view.end_offset == first
    await world.archiver.archive_all()
    assert world.archiver.archives.end_offset(0) == world.end
    world.store.replicas[0].copy_id = "second"
    assert (world.archiver.archives.end_offset(0), world.archiver.archives.view(0)) == (0, None)


async def test_archives_are_open_from_the_start() -> None:
    """Queries read the archive before anything is due."""
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    world.start()
    assert world.archiver.archives.view(0) is None
    await world.archiver.archives.open_all()
    assert world.archiver.archives.end_offset(0) == world.end


async def test_an_archive_is_made_anew_only_from_a_whole_log() -> None:
    """Until it is made anew, the log is kept."""
    world = World()
    world.send(12)
    await world.archiver.archive_all()
    world.archiver.archives.rebuild_if_in_log(0, "a read has found it")
    assert (world.archiver.archives.end_offset(0), world.archiver.archives.view(0)) == (0, None)
    await world.archiver.archive_all()
    await world.archiver.archive_all()
    assert world.archiver.archives.end_offset(0) == world.end
    assert "archiving from the beginning: a read has found it" in world.reports[0]
    world.driver.partitions[0].index.log_start = 1
    assert not world.archiver.archives.rebuild_if_in_log(0, "again")
    assert world.archiver.archives.end_offset(0) == world.end


async def test_the_archive_of_a_copy_from_a_snapshot_begins_where_its_log_does() -> None:
    """An archive that ends before the log begins gets no further files."""
    world = World()
    world.send(12)
    world.driver.partitions[0].index.log_start = 1
    await world.archiver.archive_all()
    manifest = world.manifest()
    assert manifest is not None
    assert (manifest.start_offset, manifest.end_offset) == (1, world.end)
    world.driver.partitions[0].index.log_start = world.end + 3
    world.send(12)
    await world.archiver.archive_all()
    assert world.manifest() == manifest
    assert (world.archiver.archives.end_offset(0), world.archiver.archives.view(0)) == (0, None)
    assert "it ends at offset" in world.reports[0]
    world.start()
    await world.archiver.archive_all()
    assert world.manifest() == manifest
    assert world.archiver.archives == {}


async def test_a_snapshot_may_come_in_while_a_slice_is_written(small: None) -> None:
    """The manifest never covers the offsets between the archive's end and the new log's start."""
    world = World()
    for _ in range(4):
        world.send(8)
    start = world.end + 5

    async def offload(function: Any, *args: Any) -> Any:
        found = function(*args)
        if function is slices.write_slice:
            world.driver.partitions[0].index.log_start = start
        return found

    world.others["offload"] = offload
    world.start()
    for _ in range(3):
        await world.archiver.archive_all()
    manifest = world.manifest()
    assert manifest is not None
    assert manifest.end_offset <= 9
    assert "the log begins at offset" in world.reports[0]


async def test_views_can_read_merged_files(small: None) -> None:
    """A view that is taken while the manifest is switched still reads removed files."""
    world = World()
    found: list[tuple[int, Any]] = []

    def look() -> None:
        view = world.archiver.archives.view(0)
        if view is not None:
            end = view.end_offset
            cursor = view.events(Wanted(5, None, np.array([0]), np.array([2**62]), 0, end), 1_000)
            found.append((end, cursor))

    async def offload(function: Any, *args: Any) -> Any:
        look()
        result = function(*args)
        look()
        return result

    world.others["offload"] = offload
    world.start()
    for _ in range(12):
        world.send(9)
        await world.archiver.archive_all()
    assert world.archiver.counters.merges > 3
    everything = world.in_archive()
    sizes = set()
    for end, cursor in found:
        events = []
        while cursor.advance():
            events += [(e.offset, e.account_id, e.value) for _, e in cursor.found]
        assert events == [row for row in everything if row[0] < end]
        sizes.add(len(events))
    assert max(sizes) >= 81


async def test_archived_segments_are_unmapped() -> None:
    """Their pages would count as the process's memory."""
    world = World()
    while len(world.driver.wal.segments.numbers()) < 4:
        world.send(500)
    await world.archiver.archive_due()
    assert list(world.driver.wal.segments._resident) == [world.driver.wal.synced_end.segment]
    world.check()
