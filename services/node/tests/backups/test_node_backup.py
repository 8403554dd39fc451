"""Backups of a server that runs, and servers that are restored from them: the same state, and a server that
goes on.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import random
import signal
import threading
from pathlib import Path
from types import SimpleNamespace

import google_crc32c
import msgspec
import pytest
from click.testing import CliRunner

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    MetricSchema,
    PeriodType,
    UniqueType,
    current_month,
    last_month,
)
from tallymark_node import dev
from tallymark_node.backup import cuts, format_marks, history, layout
from tallymark_node.backup import writer as taking
from tallymark_node.backup.restore import Restorer
from tallymark_node.backup.writer import BackupWriter
from tallymark_node.cli.common import failure
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError, ServerError, UnavailableError
from tallymark_protocol.messages import BackupFile, BackupPiece, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.records import CLUSTER, Cluster
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.object_stores.targets import FolderTarget, MemoryTarget, Writer
from tallymark_runtime.object_stores.urls import open_target
from tallymark_runtime.system.clock import RealClock
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.replicas import backups, pin_sets
from tallymark_store.replicas.pin_sets import PinLimits
from tallymark_store.wal import DamagedError

pytestmark = pytest.mark.ci

NOW = 1_800_000_000 * 10**9
METRICS = [
    MetricSchema(code="sum", agg_type=AggType.SUM, filters=[DimensionFilter(key="z", values=["1", "2"])]),
    MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.UINT64),
]


def settings_of(folder: Path, **others: object) -> Settings:
    return Settings(
        port=0, data_dir=str(folder), partition_count=2, wal_segment_bytes=1024 * 1024, archive_events=50,
        **{"archive": "on", **others},
    )  # fmt: skip


async def send(client: AsyncClient, first: int, count: int, filler: str = "") -> None:
    """Send events with ids, some of them repeats of earlier ones."""
    for code in ("sum", "users"):
        events = [
            Event(
                account_id=i % 7,
                metric_code=code,
                value=i % 5 + 1,
                id=f"{code}-{i}",
                properties={"z": str(i % 3), "filler": filler and f"{filler}{i}"},
            )
            for i in range(max(first - 2, 0), first + count)
        ]
        await client.ingest(events)


async def totals(client: AsyncClient) -> list[object]:
    """Return answers that both servers must give."""
    found = []
    for account in range(7):
        for code in ("sum", "users"):
            usage = await client.query(account, code, current_month())
            found.append(usage.value)
    return found


async def wait_spilled(node: dev.Node) -> None:
    """Wait until there are cells, and none of them is in memory."""
    folds = [partition.fold for partition in node._store.store.partitions.values()]
    for _ in range(6_000):
        if all(fold.state.cell_count and not fold.state.cell_bytes() for fold in folds):
            return
        await asyncio.sleep(0.01)
    raise AssertionError("cells are still in memory")


async def take(node: dev.Node, target: Path, *, digests: bool = True):
    coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
    try:
        return await BackupWriter(FolderTarget(target), coordinator, random.Random(2), digests=digests).run(
            NOW
        )
    finally:
        await coordinator.close()


def restored(target: Path, folder: Path, number: int = 0) -> Restorer:
    place = FolderTarget(target)
    backup = layout.load_manifest(place, number or layout.numbers(place)[-1])
    restorer = Restorer(
        place, backup, folder, node_id="node-1", rng=random.Random(3), segment_bytes=1024 * 1024
    )
    restorer.restore()
    return restorer


@pytest.mark.parametrize(("archive", "memory_bytes"), [("on", -1), ("", -1), ("on", 1)])
async def test_a_restored_server_has_the_same_state_and_goes_on(
    tmp_path: Path, archive: str, memory_bytes: int
) -> None:
    """Digests and totals are those at the backup, repeats are still known, and verify finds nothing wrong."""
    target, folder = tmp_path / "target", tmp_path / "restored"
    async with (
        dev.running(settings_of(tmp_path / "first", archive=archive, memory_bytes=memory_bytes)) as node,
        AsyncClient([node.address]) as client,
    ):
        for schema in METRICS:
            await client.metrics.create(schema)
        await send(client, 0, 300)
        if memory_bytes > 0:
            await wait_spilled(node)
        await node._store.checkpointer.take()
        await send(client, 300, 50)
        summary = await take(node, target)
        expected = await totals(client)
        assert summary.number == 1
        assert sum(summary.ends) > 700
        await send(client, 350, 50)  # after the backup
        assert await totals(client) != expected
    restorer = restored(target, folder)
    assert len(restorer.digests) == 2
    assert bool(list(folder.rglob("cells-*"))) == (memory_bytes > 0)
    result = CliRunner().invoke(cli, ["verify", "--data-dir", str(folder), "--json"])
    assert json.loads(result.output)["findings"] == []
    assert result.exit_code == 0
    async with (
        dev.running(settings_of(folder, archive=archive, memory_bytes=memory_bytes)) as node,
        AsyncClient([node.address]) as client,
    ):
        assert await totals(client) == expected
        assert [schema.code for schema in await client.metrics.list()] == ["sum", "users"]
        receipt = await client.ingest(
            [Event(account_id=5, metric_code="sum", value=1, id="sum-5", properties={"z": "2", "filler": ""})]
        )
        assert receipt.n_duplicates == 1
        await client.metrics.create(MetricSchema(code="new", agg_type=AggType.COUNT))
        await client.ingest([Event(account_id=1, metric_code="new"), Event(account_id=1, metric_code="sum")])
        assert (await client.query(1, "new", current_month())).value.count == 1
        # The restored server is another cluster: its first backup gets the next number.
        assert (await take(node, target)).number == 2
    again = restored(target, tmp_path / "again")
    assert len(again.digests) == 2


async def test_loads_and_statements_come_back_with_a_backup(tmp_path: Path) -> None:
    """A statement is the same after the restore. Loads that were applied then count, and can be reverted."""
    target, folder = tmp_path / "target", tmp_path / "restored"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(
            MetricSchema(code="sum", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        at = (await client.query(5, "sum", last_month())).period.start_ns
        await client.ingest([Event(5, "sum", value, at, id=value) for value in (1, 2, 4)])
        load = await client.loads.create("sum", "bill")
        await client.ingest([Event(5, load.code, 8, at), Event(5, load.code, 16)])
        await client.loads.apply("sum", "bill")
        await client.void(5, "sum", id=2)
        schema = await client.metrics.get("sum")
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        statement = await client.statement(5, "sum", last_month())
        assert statement.total == 13
        await take(node, target)
    restored(target, folder)
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        assert await client.statement(5, "sum", last_month()) == statement
        assert await client.verify_statement(statement.text) == []
        assert [load.name for load in await client.loads.list("sum")] == ["bill"]
        assert (await client.query(5, "sum", current_month())).total == 16
        await client.loads.revert("sum", "bill")
        assert (await client.query(5, "sum", current_month())).total == 0
        assert await client.statement(5, "sum", last_month()) == statement


async def test_a_backup_restores_a_log_whose_beginning_was_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint has the state of the dropped records.

    Offsets go on, also after a restore from the second backup.
    """
    made = dev.store_config
    monkeypatch.setattr(
        dev, "store_config", lambda *given: msgspec.structs.replace(made(*given), recycle=True)
    )
    target = tmp_path / "target"
    settings = settings_of(tmp_path / "first", archive="")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        for start in range(0, 3_000, 500):
            await send(client, start, 500, filler="x" * 1_000)
        store = node._store.store
        for partition in store.partitions.values():
            await store.wait_applied(partition)  # a checkpoint has only the events that are folded
        await node._store.checkpointer.take()
        await take(node, target)
        await send(client, 3_000, 100)
        summary = await take(node, target)
        expected = [(await client.query_realtime(a, "sum")).value for a in range(7)]
    backup = layout.load_manifest(FolderTarget(target), 2)
    assert max(part.log[0].start for part in backup.partitions) > 0
    assert [part.end for part in backup.partitions] == summary.ends
    restorer = restored(target, tmp_path / "restored")
    assert [restorer.digests[part.partition] for part in backup.partitions] == [
        part.digest for part in backup.partitions
    ]
    settings = settings_of(tmp_path / "restored", archive="")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        assert [(await client.query_realtime(a, "sum")).value for a in range(7)] == expected
        again = Event(
            account_id=5,
            metric_code="sum",
            value=1,
            id="sum-5",
            properties={"z": "2", "filler": "x" * 1_000 + "5"},
        )
        assert (await client.ingest([again])).n_duplicates == 1


async def test_a_backup_restores_a_partition_whose_whole_log_was_dropped(tmp_path: Path) -> None:
    """The partition is quiet, and others have filled the segments.

    Its log goes on where the checkpoint ends.
    """
    target, folder = tmp_path / "target", tmp_path / "restored"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        await send(client, 0, 100)
        indexes = [partition.index for partition in node._store.store.partitions.values()]
        for turn in range(20):
            await client.ingest(
                [
                    Event(account_id=1, metric_code="sum", properties={"filler": f"{turn}{'x' * 1_000}{i}"})
                    for i in range(1_000)
                ]
            )
            await node._store.archiver.archive_all()
            await node._store.checkpointer.take()
            if any(index.log_start == index.log_end > 0 for index in indexes):
                break
        else:
            raise AssertionError("no log was dropped whole")
        summary = await take(node, target)
        expected = await totals(client)
    backup = layout.load_manifest(FolderTarget(target), 1)
    assert [bool(part.log) for part in backup.partitions].count(False) == 1
    assert [part.end for part in backup.partitions] == summary.ends
    assert len(restored(target, folder).digests) == 2
    result = CliRunner().invoke(cli, ["verify", "--data-dir", str(folder), "--json"])
    assert json.loads(result.output)["findings"] == []
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        assert await totals(client) == expected
        again = [
            Event(
                account_id=i % 7,
                metric_code="sum",
                value=i % 5 + 1,
                id=f"sum-{i}",
                properties={"z": str(i % 3), "filler": ""},
            )
            for i in range(100)
        ]
        assert (await client.ingest(again)).n_duplicates == 100
        await client.ingest(
            [Event(account_id=account, metric_code="users", value=99) for account in range(7)]
        )
        assert all(
            found != before
            for found, before in zip((await totals(client))[1::2], expected[1::2], strict=True)
        )


async def test_all_pin_sets_end_with_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that pins no more than one backup needs can be backed up again at once."""
    monkeypatch.setattr(backups, "PIN_LIMITS", PinLimits(2, backups.PIN_LIMITS.idle_ns))
    monkeypatch.setattr(taking, "CUTS_MAX", 1)
    target = tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node:
        assert (await take(node, target)).number == 1
        assert (await take(node, target)).number == 2


async def test_pin_sets_are_kept_while_a_file_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sending may take longer than a store waits for the next question, so the store is asked for a byte."""
    monkeypatch.setattr(cuts, "KEEP_ALIVE_S", 0.01)
    asked = threading.Event()
    target = MemoryTarget()
    create = target.create

    def slow(name: str) -> Writer:
        writer = create(name)
        commit = writer.commit
        monkeypatch.setattr(writer, "commit", lambda: commit() if asked.wait(10) else None)
        return writer

    monkeypatch.setattr(target, "create", slow)
    async with dev.running(settings_of(tmp_path / "first")) as node:
        read = node._store.backups.read

        async def watched(call: StoreBackupRead) -> BackupPiece:
            if call.length == 1 and not call.has_log:
                asked.set()
            return await read(call)

        monkeypatch.setattr(node._store.backups, "read", watched)
        coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
        await BackupWriter(target, coordinator, random.Random(2)).run(NOW)
        await coordinator.close()
    assert asked.is_set()


async def test_a_backup_begins_again_when_an_archive_file_was_merged_away(tmp_path: Path) -> None:
    """A missing file is damage if the archive's manifest on the disk is sure to list it.

    Otherwise the backup begins again.
    """
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        await with_a_short_log(node, client)  # or the archive would be rebuilt from the log
        archive = node._store.archiver.archives[0]
        kept = node._store.backups
        plan = await kept.begin(StoreBackup(0, data_format=DATA_FORMAT))
        name = next(file.name for file in plan.files if file.kind == "archive")
        archive.disk.remove(name)
        with pytest.raises(DamagedError):
            await kept.read(StoreBackupRead(plan.token, name, 0, 10))
        archive.is_certain = False
        with pytest.raises(UnavailableError, match="begin again"):
            await kept.read(StoreBackupRead(plan.token, name, 0, 10))


async def with_a_short_log(node: dev.Node, client: AsyncClient) -> None:
    """Send events until only archive and checkpoint have the first ones, in both partitions."""
    for schema in METRICS:
        await client.metrics.create(schema)
    partitions = node._store.store.partitions.values()
    for turn in range(100):
        await send(client, turn * 500, 500, filler="x" * 1_000)
        await node._store.archiver.archive_all()
        await node._store.checkpointer.take()
        if all(partition.index.log_start > 0 for partition in partitions):
            return
    raise AssertionError("nothing of the log was dropped")


async def test_a_damaged_checkpoint_is_in_no_backup(tmp_path: Path) -> None:
    """The server writes a new checkpoint from memory instead.

    Later starts and the restored server have the right totals.
    """
    first, target = tmp_path / "first", tmp_path / "target"
    async with dev.running(settings_of(first)) as node, AsyncClient([node.address]) as client:
        await with_a_short_log(node, client)
        expected = [(await client.query_realtime(a, "sum")).value for a in range(7)]
        for number in node._store.store.partitions:
            path = max((first / "store" / "checkpoints" / f"p-{number:04d}").glob("state-*"))
            content = bytearray(path.read_bytes())
            content[-50] ^= 1
            path.write_bytes(content)
        await take(node, target)
    for data in (first, tmp_path / "second"):
        if data != first:
            restored(target, data)
        async with dev.running(settings_of(data)) as node, AsyncClient([node.address]) as client:
            assert [(await client.query_realtime(a, "sum")).value for a in range(7)] == expected


def command(*arguments: str):
    return asyncio.to_thread(CliRunner().invoke, cli, list(arguments))


async def test_a_backup_without_an_archive_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The backup lacks an archive that is refused, but only the one file that is damaged, unreadable or
    missing.

    `restore` and `verify` say so, too.
    """
    read_piece = pin_sets.read_piece
    first, target = tmp_path / "first", str(tmp_path / "target")
    folder = first / "store" / "archive" / "p-0001"
    async with dev.running(settings_of(first)) as node, AsyncClient([node.address]) as client:
        await with_a_short_log(node, client)
        start = node._store.store.partitions[1].index.log_start
        expected = [(await client.query_realtime(a, "sum")).value for a in range(7)]
        file = min(folder.glob("events-*"))
        content = file.read_bytes()
        place = len(content) // 2
        file.write_bytes(content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :])
        arguments = ("backup", target, "--server", node.address)
        rotten = await command(*arguments)
        file.write_bytes(content)
        await node._store.verifier.verify_damaged_files()

        def read(disk: Disk, name: str, position: int, length: int) -> bytes:
            if name == file.name:
                raise DiskError("read", name, errno.EIO)
            return read_piece(disk, name, position, length)

        with monkeypatch.context() as patch:
            patch.setattr(pin_sets, "read_piece", read)
            unreadable = await command(*arguments, "--json")
        file.unlink()
        gone = await command(*arguments, "--json")
        file.write_bytes(content)
        await node._store.verifier.verify_damaged_files()
        assert (await command(*arguments)).exit_code == 0
        node._store.archiver.archives.refuse(1, "as it is of no use")
        refused = await command(*arguments, "--json")
        assert not list(folder.glob("LACKS*"))
    assert rotten.exit_code == 4, rotten.output
    assert rotten.stderr.startswith(f"lacking: the archive file {file.name} of partition 1: ")
    assert "backup 1 is in" in rotten.stdout
    for result, reason in ((unreadable, "can't be read"), (gone, "missing")):
        assert result.exit_code == 4, (reason, result.output)
        assert json.loads(result.stdout)["incomplete"] == []
        (lacking,) = json.loads(result.stdout)["lacking"]
        assert (lacking["partition"], lacking["name"]) == (1, file.name)
        assert reason in lacking["reason"]
    assert refused.exit_code == 4
    told = f"its totals are complete, and its raw events start at offset {start}\n"
    assert told in refused.stderr
    (lacking,) = json.loads(refused.stdout)["incomplete"]
    assert (lacking["partition"], lacking["raw_events_from"]) == (1, start)
    assert "as it is of no use" in lacking["reason"]
    listed = await command("restore", target, "--list")
    assert (listed.output.count("lacking: "), listed.output.count("incomplete: partition 1")) == (3, 1)
    backups = json.loads((await command("restore", target, "--list", "--json")).output)["backups"]
    assert [len(backup["incomplete"]) for backup in backups] == [0, 0, 0, 0, 1]
    assert [backup["number"] for backup in backups] == [1, 2, 3, 4, 5]

    whole = await command("restore", target, "--data-dir", str(tmp_path / "whole"), "--backup", "4")
    assert (whole.exit_code, whole.stderr) == (0, "")
    made = await command("restore", target, "--data-dir", str(tmp_path / "made"))
    assert made.exit_code == 0
    assert told in made.stderr
    assert (await command("verify", "--data-dir", str(tmp_path / "whole"))).exit_code == 0
    found = json.loads((await command("verify", "--data-dir", str(tmp_path / "made"), "--json")).output)
    assert [(finding["file"], finding["partition"]) for finding in found["findings"]] == [
        ("store/archive/p-0001", 1)
    ]
    assert "not in the backup" in found["findings"][0]["sentence"]
    # The archive of the started server records its first offset, so `verify` has nothing to report.
    settings = settings_of(tmp_path / "made")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        assert [(await client.query_realtime(a, "sum")).value for a in range(7)] == expected
    found = json.loads((await command("verify", "--data-dir", str(tmp_path / "made"), "--json")).output)
    assert found["findings"] == []
    assert any("its archive begins at offset" in note for note in found["notes"])


async def test_a_further_backup_copies_only_new_files(tmp_path: Path) -> None:
    """Each backup is complete, and an older one can be restored."""
    target = tmp_path / "target"
    # An archive would make new files in the background.
    settings = settings_of(tmp_path / "first", archive="")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        await send(client, 0, 2_000)
        await node._store.checkpointer.take()
        first = await take(node, target)
        expected = await totals(client)
        second = await take(node, target)
        assert second.bytes == first.bytes
        assert second.written_objects <= 2  # the manifest, and the coordinator's keys where a lease ended
        await send(client, 2_000, 10)
        third = await take(node, target)
        assert third.number == 3
        assert 0 < third.written_bytes < first.written_bytes
        assert (first.written_bytes, first.written_objects) == (first.bytes, first.objects)
        assert third.written_objects < third.objects
    restored(target, tmp_path / "old", 1)
    async with (
        dev.running(settings_of(tmp_path / "old", archive="")) as node,
        AsyncClient([node.address]) as client,
    ):
        assert await totals(client) == expected


async def test_a_damaged_backup_is_not_restored(tmp_path: Path) -> None:
    """A damaged or missing object is an error and leaves no data directory.

    A restore never overwrites a directory.
    """
    target = tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        await send(client, 0, 100)
        await node._store.checkpointer.take()
        await take(node, target)
    mark = target / format_marks.mark()[0]  # no part of a backup
    paths = sorted(path for path in target.rglob("*") if path.is_file())
    paths.remove(mark)
    assert {path.parent.name.split("-")[0] for path in paths} >= {"backups", "log", "checkpoint"}, paths
    for path in paths:
        content = path.read_bytes()
        place = len(content) // 2
        path.write_bytes(content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :])
        with pytest.raises(RemoteProtocolError):
            restored(target, tmp_path / "restored")
        path.write_bytes(content)
        assert not (tmp_path / "restored").exists()
    restored(target, tmp_path / "restored")
    with pytest.raises(InvalidRequestError, match="not empty"):
        restored(target, tmp_path / "restored")


async def test_the_commands_back_up_and_restore_a_server(tmp_path: Path) -> None:
    """`backup` finds coordinator and leaders through the gateway.

    `restore` lists backups, and makes a data directory.
    """
    target = tmp_path / "target"
    runner = CliRunner()
    import asyncio

    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        await send(client, 0, 20)
        arguments = ["backup", f"file://{target}", "--server", node.address, "--json"]
        result = await asyncio.to_thread(runner.invoke, cli, arguments)
        assert result.exit_code == 0, result.output
        assert json.loads(result.output)["number"] == 1
        running = await asyncio.to_thread(
            runner.invoke, cli, ["verify", "--data-dir", str(tmp_path / "first")]
        )
        assert running.exit_code == 1
        assert "stop the server first" in running.output
    listed = await command("restore", str(target), "--list")
    assert listed.output.startswith("backup 1 of ")
    first = layout.load_manifest(FolderTarget(target), 1)
    other = msgspec.structs.replace(
        first, number=3, cluster=msgspec.structs.replace(first.cluster, cluster_id="ab" * 16)
    )
    (target / "backups/00000002.json").write_bytes(b"{}")
    (target / "backups/00000003.json").write_bytes(layout.encode_manifest(other))
    listed = await command("restore", str(target), "--list")
    assert listed.exit_code == 1
    lines = listed.output.splitlines()
    assert [line.split(" of ")[-1] for line in lines[:2]] == [
        f"cluster {first.cluster.cluster_id}",
        f"cluster {'ab' * 16}",
    ]
    assert lines[2].startswith("backup 2: the backup's manifest is damaged")
    for number in (2, 3):
        (target / f"backups/{number:08d}.json").unlink()
    made = await command("restore", str(target), "--data-dir", str(tmp_path / "made"))
    assert made.exit_code == 0, made.output
    assert (await command("restore", str(tmp_path / "none"), "--data-dir", "x")).exit_code == 1
    nowhere = await command("restore", str(tmp_path / "none"), "--list")
    assert nowhere.exit_code == 1
    assert "there is no folder" in nowhere.output


async def test_a_partition_without_a_leader_fails_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the partition. It doesn't say that no server answers, as servers do."""
    monkeypatch.setattr(taking, "RETRY_S", 0)

    coordinator = MemoryCoordinator(RealClock())
    await coordinator.put(CLUSTER, msgspec.msgpack.encode(Cluster(1, cluster_id="a")))
    backup_writer = BackupWriter(FolderTarget(tmp_path), coordinator, random.Random(1))
    with pytest.raises(ServerError, match="partition 0 has no leader, so no backup") as caught:
        await backup_writer.run(NOW)
    await coordinator.close()
    assert failure(caught.value).exit_code == 1


async def test_a_log_that_no_checkpoint_reaches_fails_the_backup(tmp_path: Path) -> None:
    """A restored server would refuse the partition at its first start."""
    backup_writer = BackupWriter(FolderTarget(tmp_path), MemoryCoordinator(RealClock()), random.Random(1))
    older = msgspec.msgpack.encode(Manifest(3, partition=0, offset=4, last_append_ns=1))
    for checkpoint in (b"", older):
        plan = BackupPlan("token", log_start=5, log_end=9, checkpoint=checkpoint, archive=b"", files=[])
        pin_set = cuts.PinSet(0, None, plan, is_listed=False, timeout_s=1)  # type: ignore[arg-type]
        with pytest.raises(UnavailableError, match="no checkpoint that reaches the start of its log"):
            await backup_writer._log(pin_set, ())


async def test_backups_that_end_together_get_different_numbers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No backup overwrites another one's manifest, also where clusters share a target."""
    both = asyncio.Barrier(2)

    async def read(
        backup_writer: BackupWriter, partition_count: int
    ) -> tuple[cuts.Cut, bytes, list[layout.PartitionBackup]]:
        del backup_writer, partition_count
        await both.wait()
        return cuts.Cut([], 1, []), b"", [layout.PartitionBackup(0, 0, b"", b"", (), (), ())]

    async def take_of(cluster_id: str) -> tuple[int, str]:
        coordinator = MemoryCoordinator(RealClock())
        await coordinator.put(CLUSTER, msgspec.msgpack.encode(Cluster(1, cluster_id=cluster_id)))
        summary = await BackupWriter(FolderTarget(tmp_path), coordinator, random.Random(1)).run(NOW)
        await coordinator.close()
        return summary.number, cluster_id

    monkeypatch.setattr(BackupWriter, "_read", read)
    told = await asyncio.gather(take_of("a"), take_of("b"))
    place = FolderTarget(tmp_path)
    assert layout.numbers(place) == [1, 2]
    assert sorted(told) == [(n, layout.load_manifest(place, n).cluster.cluster_id) for n in (1, 2)]


class Forgetful(MemoryTarget):
    """A target that loses the answer to each conditional write.

    The client repeats the write and finds its own object.
    """

    def add(self, name: str, data: bytes) -> bool:
        super().add(name, data)
        return False


def manifest_of(cluster_id: str) -> layout.Backup:
    items = layout.BackupObject("objects/keys", "keys", 0, 0)
    return layout.Backup(layout.FORMAT_VERSION, 0, NOW, Cluster(1, cluster_id=cluster_id), 1, items, ())


def test_a_lost_answer_makes_no_second_backup() -> None:
    """The backup recognises its own manifest under the number that was refused."""
    target = Forgetful()
    assert layout.write_manifest(target, manifest_of("a"))[0] == 1
    assert layout.write_manifest(target, manifest_of("b"))[0] == 2
    assert layout.numbers(target) == [1, 2]


def test_a_backup_succeeds_once_its_manifest_is_written() -> None:
    """A connection that breaks after the write is no failure. A target without room is one."""

    class Silent(MemoryTarget):
        """A target that stores objects and then breaks the connection."""

        def add(self, name: str, data: bytes) -> bool:
            super().add(name, data)
            raise OSError("the connection was reset")

    target = Silent()
    assert layout.write_manifest(target, manifest_of("a"))[0] == 1
    assert layout.load_newest(target, [1]).cluster.cluster_id == "a"
    full = Silent(capacity_bytes=0)
    with pytest.raises(OSError, match="object store is full"):
        layout.write_manifest(full, manifest_of("a"))


@pytest.mark.parametrize("is_torn", [False, True])
async def test_a_killed_backup_hides_no_other(is_torn: bool) -> None:
    """An Azure target keeps the empty or torn manifest of the killed backup.

    A restore names the backup to take instead.
    """
    target = MemoryTarget(shows_early=True)
    layout.write_manifest(target, manifest_of("a"))
    target.create(layout.manifest_name(2))  # the backup is killed here
    if is_torn:
        target.objects[layout.manifest_name(2)] = layout.encode_manifest(manifest_of("a"))[:-9]
    known = layout.numbers(target)
    assert known == [1, 2]
    with pytest.raises(RemoteProtocolError, match=r"backup 2: .* select it with --backup 1"):
        layout.load_newest(target, known)
    assert [backup.number for backup in history.cluster_backups(target, "a")] == [1]
    assert layout.write_manifest(target, manifest_of("a"))[0] == 3
    assert layout.load_newest(target, layout.numbers(target)).number == 3


async def test_a_cancelled_backup_aborts_its_upload() -> None:
    """The uploaded parts would stay in the object store for ever."""
    target = MemoryTarget(shows_early=True)
    is_writing = asyncio.Event()

    async def read(name: str, position: int) -> BackupPiece:
        del name
        if position:
            is_writing.set()
            await asyncio.Event().wait()
        return BackupPiece(b"da")

    backup_writer = BackupWriter(target, MemoryCoordinator(RealClock()), random.Random(1))
    file = BackupFile("checkpoint", "state", 4, google_crc32c.value(b"data"))
    task = asyncio.create_task(backup_writer._file(SimpleNamespace(number=0, read=read), file))
    await is_writing.wait()
    assert len(target.objects) == 1
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert target.objects == {}


def test_sigterm_stops_a_backup_in_order(tally, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command can abort its uploads, says that it stopped, and exits with 130."""

    async def take(backup_writer: BackupWriter, now_ns: int) -> None:
        del backup_writer, now_ns
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

    monkeypatch.setattr(BackupWriter, "run", take)
    result = tally("backup", tmp_path, status=130)
    assert "stopped" in result.output


def test_an_object_of_a_backup_appears_once_it_is_committed(tmp_path: Path) -> None:
    """The target is a local folder, or a file system of pyarrow."""
    from tallymark_runtime.object_stores.targets import ArrowTarget

    for target in (open_target(str(tmp_path / "a")), ArrowTarget(f"file://{tmp_path / 'b'}")):
        assert target.names("objects") == []
        writer = target.create("objects/one")
        writer.write(b"12")
        assert target.size("objects/one") is None
        writer.write(b"3")
        writer.commit()
        assert target.size("objects/one") == 3
        assert b"".join(target.read("objects/one")) == b"123"
        other = target.create("objects/two")
        other.write(b"x")
        other.abort()
        assert target.names("objects") == ["one"]
    with pytest.raises(InvalidRequestError):
        open_target("nowhere://x")


async def test_keys_with_the_same_size_and_checksum_are_two_objects(monkeypatch):
    monkeypatch.setattr(taking, "google_crc32c", SimpleNamespace(value=lambda _: 7))
    backup_writer = BackupWriter(MemoryTarget(), MemoryCoordinator(RealClock()), random.Random(1))
    for value in (b"a", b"b", b"a"):
        await backup_writer._of_coordinator("keys", value)
    assert len(backup_writer._written) == 2


def test_a_backup_writes_little_of_the_log_again() -> None:
    """A large last object stays, and the objects of a log stay few however many backups there are."""
    assert taking.reusable_part_count([taking.PART_BYTES - 1]) == 1
    assert taking.reusable_part_count([taking.PART_BYTES - 1, 100]) == 1
    sizes: list[int] = []
    written, step = 0, 100_000
    for _ in range(500):
        kept = taking.reusable_part_count(sizes)
        full, rest = divmod(sum(sizes[kept:]) + step, taking.PART_BYTES)
        sizes[kept:] = [*[taking.PART_BYTES] * full, rest]
        written += sum(sizes[kept:])
    assert len(sizes) < 16
    assert written < 8 * 500 * step
