"""The usage after a restored moment comes back from the bucket, and counts once."""

import re
import shutil
from pathlib import Path

import pytest

from tallymark import AggType, Event, EventSource, MetricSchema
from tallymark_ingest.audit import log as audit_log
from tallymark_node.backup import layout
from tallymark_node.backup.continuous import copier, full_backups, increments
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.catalogs.operations import RECORDS
from tallymark_runtime.object_stores.targets import FolderTarget

from ..accounts.test_node_erasures import until as until_true
from .backed_up_servers import command, served, until
from .test_node_continuous import refusal, total_at, writer_in
from .test_node_restore_moments import added, restore, time_of
from .test_node_set_aside import load_twice

pytestmark = pytest.mark.long


@pytest.mark.parametrize("waits", [False, True])
async def test_a_wrong_deletion_is_undone_without_the_old_disk(tmp_path, caplog, waits):
    bucket, retried = tmp_path / "bucket", Event("acme", "calls", 20, id="retried")
    async with served(tmp_path / "old", bucket, backup_wait=waits) as server:
        client = server.client
        await server.add(1)
        await client.metrics.create(MetricSchema(code="requests", source=EventSource(metric="calls")))
        await client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM))
        before = await added(server, 2)
        await client.ingest([retried, Event("acme", "calls", 300), Event("newcomer", "calls", 7)])
        await client.ingest([Event("gone", "calls", 1, id="private"), Event("acme", "cost", 4)])
        for code in ("requests", "calls", "cost"):
            await client.metrics.delete(code)
        said = await restore(tmp_path, "new", "--at", time_of(before))
        await server.add(4_000)  # creates the metric again
        await client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM, decimals=2))
        await client.ingest(Event("acme", "cost", 150))
        await client.accounts.erase("gone")
    shutil.rmtree(tmp_path / "old")
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said), backup_wait=waits) as server:
        folder = tmp_path / "new/set-aside/rolled-back"
        assert b"private" not in b"".join(map(Path.read_bytes, folder.rglob("*.jsonl")))
        assert "metric_delete: calls" in (folder / "changes.txt").read_text()
        assert "redefined has 1 event" in caplog.text
        assert await server.total() == 3
        await load_twice(server, caplog.text)
        await server.client.ingest(retried)
        assert (await server.total(), await server.total("newcomer")) == (4_323, 7)
        assert (await server.client.query("acme", "requests", ALL_TIME)).total == 4
        assert (await server.client.query("acme", "cost", ALL_TIME)).total == 4
        await command("cluster", "end-restore", "--server", server.node.address)
    caplog.clear()
    assert await total_at(tmp_path / "new", bucket) == await total_at(tmp_path / "empty", bucket) == 4_323
    assert "rolled back" not in caplog.text


async def test_the_list_of_changes_has_only_those_that_the_restore_lacks(tmp_path, monkeypatch):
    """Earlier entries of the audit log become events after the moment, and the restore repeats erasures."""
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket) as server:
        await server.add(1, "gone")
        await server.client.metrics.create(MetricSchema(code="early"))
        before = await added(server, 2)
        monkeypatch.setattr(audit_log, "KEPT_RECORDS", 0)
        monkeypatch.setattr(audit_log, "_MOVED_AT_ONCE", 1)
        await server.client.accounts.erase("gone")
        await server.client.metrics.create(MetricSchema(code="late"))

        async def has_become_an_event():
            return all(
                b"early" not in one.value for one in (await server.node.coordinator.range(RECORDS)).items
            )

        await until_true(has_become_an_event)
    said = await restore(tmp_path, "new", "--at", time_of(before))
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said)):
        lines = (tmp_path / "new/set-aside/rolled-back/changes.txt").read_text().splitlines()
    assert [line.partition(" ")[2] for line in lines] == ["metric_create: late"]


async def test_events_that_a_later_full_backup_has_only_in_its_archive_come_back(
    tmp_path, caplog, monkeypatch
):
    bucket, often = (
        tmp_path / "bucket",
        {"archive_interval_seconds": 0.02, "checkpoint_interval_seconds": 0.02},
    )

    def has_left_the_log(number):
        parts = layout.load_manifest(FolderTarget(bucket), number).partitions
        return any(part.raw_start > 1_000 for part in parts)

    async with served(tmp_path / "old", bucket, **often) as server:
        before = await added(server, 1)
        for batch in range(40):
            await server.client.ingest(
                [
                    Event("acme", "calls", 1, properties=dict.fromkeys("abcd", f"{batch} {one} " * 40))
                    for one in range(100)
                ]
            )
        # The log is dropped at a checkpoint, and only as far as the bucket has it by then.
        while all(index.log_start <= 1_000 for index in server.node._store.store.wal.partitions.values()):
            await added(server, 0)
        await server.client.metrics.delete("calls")
        with monkeypatch.context() as patch:
            patch.setattr(full_backups, "AGE_NS_MAX", 0)
            await until(lambda: has_left_the_log(server.copier.contents.base.backup))
    said = await restore(tmp_path, "new", "--at", time_of(before))
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said)) as server:
        await load_twice(server, caplog.text)
        assert await server.total() == 4_001


async def test_a_failed_export_is_repeated_and_a_second_undo_says_what_it_lacks(tmp_path, caplog):
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket) as server:
        before, _ = await added(server, 1), await added(server, 20)
        base = await server.copier.rebase(server.node.backup.full_backups._take)
    said = await restore(tmp_path, "new", "--at", time_of(before))
    path = bucket / layout.manifest_name(base.number)
    path.rename(tmp_path / "away")
    assert "restored-moment.json" in await refusal(tmp_path / "new", bucket, backup_replaces=writer_in(said))
    (tmp_path / "away").rename(path)
    async with served(tmp_path / "new", bucket) as server:
        await load_twice(server, caplog.text)
        await added(server, 300)
        assert await server.total() == 321
    caplog.clear()
    said = await restore(tmp_path, "second", "--at", time_of(before))
    assert "the export ends there" in said
    async with served(tmp_path / "second", bucket, backup_replaces=writer_in(said)) as server:
        assert "aren't exported" in caplog.text
        await load_twice(server, caplog.text)
        assert await server.total() == 21


@pytest.mark.parametrize("harm", ["flipped", "missing", "part", "last"])
async def test_the_increments_after_a_lost_one_are_exported(tmp_path, caplog, monkeypatch, harm):
    """The lost increments have an event, a new account's name, and a new metric."""
    bucket = tmp_path / "bucket"
    monkeypatch.setattr(copier, "INLINE_BYTES", 0 if harm == "part" else copier.INLINE_BYTES)
    async with served(tmp_path / "old", bucket, backup_wait=True) as server:
        first = (await added(server, 1)).number + 1
        await server.client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM))
        await server.client.ingest([Event("newcomer", "calls", 20), Event("newcomer", "cost", 20)])
        lost = range(first, server.copier.writer.newest.number + 1)
        await server.client.ingest([Event("newcomer", "calls", 300), Event("newcomer", "cost", 400)])
        await server.add(5_000)
    shutil.rmtree(tmp_path / "old")
    paths = [bucket / increments.name_of(number) for number in lost]
    if harm == "part":
        paths = [part for path in paths for part in path.parent.glob(f"{path.name}.*")]
    elif harm == "last":
        paths.append(max(paths[0].parent.iterdir()))
    for path in paths:
        path.unlink() if harm == "missing" else path.write_bytes(path.read_bytes()[::-1])
    moment = re.search(r"--at (\S+Z)", await refusal(tmp_path / "refused", bucket))[1]
    said = await restore(tmp_path, "new", "--at", moment)
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said)) as server:
        assert "The export lacks the events of" in caplog.text
        changes = (tmp_path / "new/set-aside/rolled-back/changes.txt").read_text()
        assert paths[0].name in changes
        assert "the metric cost was defined in a damaged increment" in changes
        if harm != "part":  # a part has only records, so the restored moment has the metric
            await server.client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM))
        await load_twice(server, caplog.text)
        await server.add(60_000, "newcomer")
        assert (await server.total(), await server.total("newcomer")) == (5_001, 60_300)
        assert (await server.client.query("newcomer", "cost", ALL_TIME)).total == 400
    assert await total_at(tmp_path / "empty", bucket) == 5_001
