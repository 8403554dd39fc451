"""Damage in a backup's target is mended, and damage at a store costs a backup only the damaged file."""

from __future__ import annotations

import errno
import json
from collections.abc import Iterator
from pathlib import Path

import google_crc32c
import msgspec
import numpy as np
import pytest

from tallymark import AsyncClient
from tallymark_core.layouts import Alert
from tallymark_node import dev
from tallymark_node.backup import layout, reuse, writer
from tallymark_node.backup.continuous.repair_source import RepairSource
from tallymark_node.cli.common import failure
from tallymark_protocol.errors import ErrorCode, ServerError, UnavailableError
from tallymark_protocol.messages import BackupPlan, StoreBackup
from tallymark_runtime.object_stores.targets import FolderTarget, MemoryTarget
from tallymark_store.checkpoints import checkpoint
from tallymark_store.fold.files import alert_files
from tallymark_store.wal import DamagedError

from .backup_stand_in import STATE, StandIn, flip, flipped, read_back
from .test_node_backup import METRICS, command, send, settings_of, totals, wait_spilled

MONTH, EVENTS = "month-2027-01-1-0", "events-0-1"


class Watched(MemoryTarget):
    """Notes which objects are read, and fails to read those with a bad sector."""

    def __init__(self) -> None:
        super().__init__()
        self.reads: set[str] = set()
        self.bad_sectors: set[str] = set()

    def read(self, name: str) -> Iterator[bytes]:
        self.reads.add(name)
        if name in self.bad_sectors:
            self.bad_sectors.remove(name)
            raise OSError(errno.EIO, "Input/output error")
        return super().read(name)


@pytest.mark.parametrize("damage", ["flipped", "cut", "missing", "unreadable"])
async def test_a_damaged_object_is_stored_again(damage: str) -> None:
    """That also mends the earlier backups."""
    target = Watched()
    store = StandIn(target, MONTH, EVENTS)
    await store.back_up()
    intact = dict(target.objects)
    names = sorted(layout.load_manifest(target, 1).objects)
    for name in names:
        if damage == "flipped":
            flip(target, name)
        elif damage == "cut":
            target.objects[name] = intact[name][:-1]
        elif damage == "missing":
            del target.objects[name]
        else:
            target.bad_sectors.add(name)
    summary = await store.back_up()
    assert (summary.stored_again, summary.verified_objects) == (names, 0)
    assert intact.items() <= target.objects.items()
    summary = await store.back_up()
    assert (summary.stored_again, summary.verified_objects) == ([], len(names))
    assert summary.verified_bytes == summary.reused_bytes > 0


def alert_file(value: int) -> bytes:
    rows = np.full((3, Alert.WORDS), value, np.int64)
    return b"".join(data.tobytes() for _, data in sorted(alert_files.encode(0, 0, iter([rows]), 3)))


async def test_an_alert_file_is_told_from_another_with_its_length_and_checksum() -> None:
    target = Watched()
    store, own, foreign = StandIn(target), alert_file(1), alert_file(2)
    assert google_crc32c.value(own) == google_crc32c.value(foreign)
    store.files["alerts-1"] = own
    await store.back_up()
    name = store.object_of("alerts-1")
    target.objects[name] = foreign
    with pytest.raises(layout.DamagedObjectError, match=name):
        read_back(target, 1)
    assert (await store.back_up()).stored_again == [name]
    assert target.objects[name] == own


@pytest.mark.ci
async def test_any_seven_backups_of_a_cluster_read_every_object(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster gets every seventh number of a shared target, and its old backups are deleted."""
    monkeypatch.setattr(reuse, "READ_BYTES_MIN", 0)
    target = Watched()
    store = StandIn(target, *(f"month-{number:03d}" for number in range(70)))
    other = StandIn(target, cluster_id="theirs")
    last = (await store.back_up()).number
    objects = set(layout.load_manifest(target, last).objects)
    reads = []
    for _ in range(9):
        taken = (await other.back_up()).number
        target.objects[layout.manifest_name(taken + 5)] = b"damaged"
        target.reads = set()
        summary = await store.back_up()
        assert summary.number == last + 7
        assert summary.reused_bytes / 7 <= summary.verified_bytes < summary.reused_bytes / 2
        reads.append(target.reads)
        target.delete(layout.manifest_name(last))
        last = summary.number
    for first in range(3):
        assert objects <= set().union(*reads[first : first + 7])
    assert (await store.back_up(verifies_all=True)).verified_objects == len(objects)
    monkeypatch.setattr(reuse, "READ_BYTES_MIN", summary.reused_bytes * 3 // 4)
    assert reuse.READ_BYTES_MIN <= (await store.back_up()).verified_bytes < summary.reused_bytes


async def test_an_object_that_the_previous_backup_does_not_list_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It may have missed its turn while another replica was the leader."""
    monkeypatch.setattr(reuse, "READ_BYTES_MIN", 0)
    target, names = Watched(), [f"month-{number}" for number in range(10)]
    store = StandIn(target)
    for files in (names, [], names):
        store.have(*files)
        await store.back_up()
    assert {store.object_of(name) for name in names} <= target.reads


@pytest.mark.parametrize(("name", "kind"), [(MONTH, "checkpoint"), (EVENTS, "archive")])
@pytest.mark.parametrize("damage", ["known", "no checksum", "refused", "flipped", "cut", "longer"])
async def test_a_backup_lacks_only_the_damaged_file(name: str, kind: str, damage: str) -> None:
    target = MemoryTarget()
    store = StandIn(target, MONTH, "month-2027-02-1-0", EVENTS, "events-1-2")
    data = store.files[name]
    served = {"flipped": flipped(data), "cut": data[:-1], "longer": data + b"x"}
    if damage in served:
        store.served[name] = served[damage]
    elif damage == "refused":
        store.served[name] = DamagedError("a bad sector", partition=0)
    else:
        store.known_damage[name] = "a bad block"
        store.unknown = {name} if damage == "no checksum" else set()
    summary = await store.back_up()
    assert [(file.partition, file.name, file.kind) for file in summary.lacking] == [(0, name, kind)]
    assert (summary.incomplete, summary.damaged_at_store, store.cuts) == ([], [], 1)
    assert read_back(target, 1) == set(store.files) - {name}
    assert not layout.load_manifest(target, 1).is_whole
    assert not any(name in found for found in target.objects)


async def test_the_target_may_have_the_last_intact_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The object is read whether or not its turn has come."""
    monkeypatch.setattr(reuse.ReuseCheck, "_is_due", lambda *_: False)
    target = MemoryTarget()
    store = StandIn(target, MONTH)
    await store.back_up()
    store.known_damage = {MONTH: "a bad block", STATE: "a bad part"}
    summary = await store.back_up()
    assert [file.reason for file in summary.damaged_at_store] == ["a bad part", "a bad block"]
    assert layout.load_manifest(target, 2).is_whole
    flip(target, store.object_of(MONTH))
    summary = await store.back_up()
    assert ([file.name for file in summary.lacking], summary.stored_again) == ([MONTH], [])


async def test_no_backup_lacks_a_state_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "RETRY_S", 0)
    store = StandIn(MemoryTarget(), MONTH)
    store.served[STATE] = b""
    with pytest.raises(ServerError, match=f"no backup was made: .* damaged file {STATE}") as caught:
        await store.back_up()
    assert (failure(caught.value).exit_code, store.cuts) == (1, writer.CUTS_MAX)
    assert layout.numbers(store.target) == []


async def test_a_change_of_leaders_is_no_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "RETRY_S", 0)
    store = StandIn(MemoryTarget(), MONTH)
    store.served[MONTH] = UnavailableError("another replica takes over", code=ErrorCode.NOT_LEADER)
    with pytest.raises(ServerError, match="takes over"):
        await store.back_up()
    assert layout.numbers(store.target) == []


async def test_a_repair_gets_the_readable_backups_newest_first() -> None:
    target = MemoryTarget()
    store = StandIn(target)
    for name in ("month-a", "month-b", "month-c"):
        store.have(name)
        await store.back_up()
    await StandIn(target, "month-d", cluster_id="theirs").back_up()
    flip(target, layout.manifest_name(2))
    source = RepairSource(target, "ours")
    found = [(part.label, part.is_of_this_cluster, list(part.files)[-1]) for part in source.partition(0)]
    assert found == [
        ("backup 4", False, "month-d"),
        ("backup 3", True, "month-c"),
        ("backup 1", True, "month-a"),
    ]
    assert source.partition(1) == []


async def fill(node: dev.Node, client: AsyncClient) -> None:
    """Make a log, an archive, and a checkpoint with files of cells."""
    for schema in METRICS:
        await client.metrics.create(schema)
    await send(client, 0, 100)
    await wait_spilled(node)
    await node._store.archiver.archive_all()
    await node._store.checkpointer.take()


@pytest.mark.ci
async def test_a_backup_of_a_server_mends_every_kind_of_object(tmp_path: Path) -> None:
    target = tmp_path / "target"
    settings = settings_of(tmp_path / "first", memory_bytes=1)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await fill(node, client)
        await send(client, 100, 100, filler="x" * 2_000)  # a small part of the log is never reused
        await node._store.archiver.archive_all()
        expected = await totals(client)
        arguments = ("cluster", "backup", str(target), "--server", node.address)
        assert (await command(*arguments)).exit_code == 0
        for path in target.glob("objects/*/*"):
            path.write_bytes(flipped(path.read_bytes()))
        mended = await command(*arguments, "--digests")
        verified = json.loads((await command(*arguments, "--verify", "--keep", "0s", "--json")).stdout)
    assert mended.exit_code == 0, mended.output
    for kind in ("checkpoint", "archive", "log", "coordinator"):
        assert f"stored again: objects/{kind}" in mended.stdout
    assert verified["verified_bytes"] == verified["reused_bytes"] > 0
    assert (verified["stored_again"], verified["pruned"]["deleted_backups"]) == ([], [1, 2])
    made = await command("cluster", "restore", str(target), "--data-dir", str(tmp_path / "made"))
    assert made.exit_code == 0, made.output
    async with dev.running(settings_of(tmp_path / "made")) as node, AsyncClient([node.address]) as client:
        assert await totals(client) == expected


@pytest.mark.long
async def test_the_commands_name_the_files_that_they_lack(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store lists its files of cells as damaged. Later, objects are damaged in the target."""
    target = tmp_path / "target"

    async def restore(folder: str, *options: str):
        return await command(
            "cluster", "restore", str(target), "--data-dir", str(tmp_path / folder), *options
        )

    settings = settings_of(tmp_path / "first", memory_bytes=1)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await fill(node, client)
        begin = node._store.backups.begin

        async def with_damage(call: StoreBackup) -> BackupPlan:
            plan = await begin(call)
            files = [
                msgspec.structs.replace(file, damage="a bad block" * file.name.startswith("cells-"))
                for file in plan.files
            ]
            return msgspec.structs.replace(plan, files=files)

        arguments = ("cluster", "backup", str(target), "--server", node.address, "--digests")
        with monkeypatch.context() as patch:
            patch.setattr(node._store.backups, "begin", with_damage)
            lacking = await command(*arguments)
        assert (await command(*arguments)).exit_code == 0
    file = layout.load_manifest(FolderTarget(target), 1).lacking[0]
    told = f"lacking: the checkpoint file {file.name} of partition {file.partition}: a bad block"
    assert (lacking.exit_code, told in lacking.stderr) == (4, True), lacking.output
    assert told in (await command("cluster", "restore", str(target), "--list")).stdout
    listed = json.loads((await command("cluster", "restore", str(target), "--list", "--json")).stdout)
    assert [bool(backup["lacking"]) for backup in listed["backups"]] == [True, False]

    made = await restore("made", "--backup", "1")
    assert (made.exit_code, told in made.stderr) == (4, True), made.output
    assert f"tallymark check data --repair {target} --data-dir {tmp_path / 'made'}" in made.stderr
    assert f"the digest of partition {file.partition} wasn't compared" in made.stderr
    assert not list((tmp_path / "made").rglob("cells-*"))

    part = layout.load_manifest(FolderTarget(target), 2).partitions[0]
    cells = next(item for item in part.checkpoint_files if item.name.startswith(checkpoint.CELLS))
    events = part.archive_files[0]
    (target / cells.object).write_bytes(flipped((target / cells.object).read_bytes()))
    (target / events.object).unlink()
    refused = await restore("skipped")
    assert (refused.exit_code, (tmp_path / "skipped").exists()) == (1, False)
    assert cells.object in refused.stderr
    assert "--skip-damaged" in refused.stderr
    skipped = await restore("skipped", "--skip-damaged", "--json")
    assert skipped.exit_code == 4, skipped.output
    assert [file["name"] for file in json.loads(skipped.stdout)["lacking"]] == [cells.name, events.name]
    present = {path.name for path in (tmp_path / "skipped").glob("store/*/p-0000/*")}
    names = {item.name for item in (*part.checkpoint_files, *part.archive_files)}
    assert names - present == {cells.name, events.name}

    (target / part.checkpoint_files[0].object).unlink()
    no_state = await restore("none", "--skip-damaged")
    assert (no_state.exit_code, "--skip-damaged" in no_state.stderr) == (1, False)
    assert "is missing\nselect another backup with --backup N" in no_state.stderr
