"""The repair of a stopped store's archive: where it takes events from, and what it gives up."""

from __future__ import annotations

import random
from typing import Any

import google_crc32c
import msgspec
import pytest

from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import incoming_archive, merge_policy
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.repair.archive_repair import repair_archive
from tallymark_store.repair.context import BackedUpFile, BackedUpPartition, RepairContext, Result
from tallymark_store.whole_files import read_file

from ..archive.test_retention import Kept
from ..power_cut import CHANGES, CountingDisk, CrashAt


def backup_of(world: Kept) -> BackedUpPartition:
    manifest, files = listed(world), {}
    for file in manifest.files:
        data = read_file(world.folder(), file.name)
        files[file.name] = BackedUpFile(len(data), google_crc32c.value(data), lambda data=data: iter([data]))
    return BackedUpPartition("backup 1", True, b"", msgspec.json.encode(manifest), files, None)


def listed(world: Kept) -> Manifest:
    found = world.manifest()
    assert found is not None
    return found


def rows(world: Kept) -> list[dict[str, Any]]:
    files = (StoredFile(world.folder(), 0, file).verified().read() for file in listed(world).files)
    return sorted((row for table in files for row in table.to_pylist()), key=lambda row: row["offset"])


def repair(
    world: Kept, *backups: BackedUpPartition, accepts_loss: bool = False, disk: Any = None
) -> list[Result]:
    context = RepairContext(
        disk or world.driver.disk, "", world.driver.wal, 0, backups, accepts_loss=accepts_loss
    )
    repair_archive(context, world.driver.partitions[0], "first", MemoryDisk())
    return context.results


async def archived(days: range, world: Kept | None = None) -> Kept:
    world = world or Kept()
    for day in days:
        world.send_day(day)
        await world.archiver.archive_all()
    return world


def drop_log(world: Kept) -> None:
    index, end = world.driver.partitions[0].index, listed(world).end_offset
    index.start_append_ns, index.log_start = index.append_ns_before(end), end


async def test_the_same_bytes_come_from_a_backup() -> None:
    """The damaged file is kept."""
    world = await archived(range(2))
    backup, before = backup_of(world), listed(world)
    world.folder().flip_bit(before.files[0].name, 40)
    assert [result.sentence for result in repair(world, backup)] == ["copied from backup 1"]
    assert listed(world) == before
    assert len(world.driver.disk.at("replaced").list()) == 1
    assert repair(world, backup) == []


async def test_a_placeholder_is_filled_from_a_backup() -> None:
    world = await archived(range(3))
    backup, before, events = backup_of(world), listed(world), rows(world)
    drop_log(world)
    entry = incoming_archive.placeholder(0, before.end_offset, (0, TIME_END_NS - 1), before.end_offset)
    entry = msgspec.structs.replace(entry, is_damaged=msgspec.UNSET)
    manifests.publish(world.folder(), msgspec.structs.replace(before, files=(entry,)))
    assert "are in neither the log nor a backup" in repair(world)[0].sentence
    assert [result.sentence for result in repair(world, backup)] == ["written again from backup 1"]
    assert (rows(world), listed(world).gaps) == (events, ())


@pytest.mark.parametrize("source", ["the log", "backup 1"])
async def test_events_are_written_again_without_the_dropped_ones(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup is from before the files were merged and their old events were dropped."""
    world = await archived(range(2))
    backup = backup_of(world)
    monkeypatch.setattr(merge_policy, "FAN_IN", 2)
    await world.settle()
    monkeypatch.setattr(merge_policy, "FAN_IN", 16)
    await (await archived(range(3, 4), world)).settle()
    before, right = listed(world), rows(world)
    assert before.dropped
    if source != "the log":
        drop_log(world)
    world.folder().remove(before.files[0].name)
    assert [result.sentence for result in repair(world, backup)] == [f"written again from {source}"]
    assert (rows(world), listed(world).dropped) == (right, before.dropped)
    assert repair(world, backup) == []
    assert set(world.folder().list()) == {manifests.NAME, *(file.name for file in listed(world).files)}


async def test_a_later_erasure_is_applied_to_a_backups_events() -> None:
    """No file of the folder has the erased account's ids afterwards."""
    world = Kept()
    world.send(9)
    await world.archiver.archive_all()
    backup = backup_of(world)
    fold = world.driver.partitions[0].fold
    fold.erased = fold.erased.plus([1], world.end)
    await world.settle()
    right = rows(world)
    assert {row["id"] is None for row in right} == {True, False}
    drop_log(world)
    world.folder().cut(listed(world).files[0].name, 9)
    assert not repair(world, backup)[0].is_lost
    assert rows(world) == right
    assert len(world.folder().list()) == 2


async def test_a_lost_file_becomes_a_gap_only_with_consent() -> None:
    """The result gives its offsets and times, and a backup can still fill the gap."""
    world = await archived(range(2))
    backup, right = backup_of(world), rows(world)
    drop_log(world)
    before = listed(world)
    file = before.files[0]
    world.folder().flip_bit(file.name, 40)
    (result,) = repair(world)
    assert result.is_lost
    assert f"offsets 0 up to {file.end_offset}, timed from 20" in result.sentence
    assert listed(world) == before
    assert repair(world, accepts_loss=True)[0].is_lost
    assert (listed(world).gaps, listed(world).files) == (((0, file.end_offset),), before.files[1:])
    assert repair(world) == []
    assert not repair(world, backup)[0].is_lost
    assert (listed(world).gaps, rows(world)) == ((), right)


async def test_a_manifest_is_built_from_the_files() -> None:
    """Queries of events that retention may have dropped are refused."""
    world = await archived(range(6))
    await world.settle()
    drop_log(world)
    before = listed(world)
    world.folder().remove(manifests.NAME)
    assert not repair(world)[0].is_lost
    after = listed(world)
    assert after.files == tuple(msgspec.structs.replace(file, due=()) for file in before.files)
    (was,), (now,) = before.dropped, after.dropped
    assert now.is_at_most
    assert now.start_ns <= was.start_ns < was.end_ns <= now.end_ns < TIME_END_NS
    assert (after.end_offset, after.gaps) == (before.end_offset, ())


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_file_that_is_lost_with_the_manifest_is_missed(has_backup: bool) -> None:
    """Its offsets come from a backup, or become a gap with the operator's consent."""
    world = await archived(range(2))
    backup, right, last = backup_of(world), rows(world), listed(world).files[-1]
    drop_log(world)
    world.folder().flip_bit(manifests.NAME, 9)
    world.folder().flip_bit(last.name, 40)
    names = world.folder().list()
    assert repair(world)[0].is_lost
    assert world.folder().list() == names
    if has_backup:
        assert not repair(world, backup)[0].is_lost
        assert rows(world) == right
    else:
        repair(world, accepts_loss=True)
        assert listed(world).gaps == ((last.start_offset, last.end_offset),)
    assert len(world.driver.disk.at("replaced").list()) == 2


@pytest.mark.long
async def test_power_may_go_at_every_step_of_a_repair() -> None:
    """The next repair finishes the work."""
    for step in range(100):
        world = await archived(range(2))
        first = listed(world).files[0]
        backup = backup_of(world)
        await archived(range(3, 4), world)
        await world.settle()
        right = rows(world)
        assert listed(world).files[0].name != first.name
        drop_log(world)
        world.folder().cut(listed(world).files[0].name, 9)
        try:
            repair(world, backup, disk=CountingDisk(world.driver.disk, [step], CHANGES))
        except CrashAt:
            world.driver.disk.crash(random.Random(step), lose_all=step % 2 == 0)
        else:
            break
        assert not any(result.is_lost for result in repair(world, backup))
        assert rows(world) == right
    assert 5 < step < 99
