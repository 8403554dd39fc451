"""`tallymark cluster restore` on a continuous backup, and the history that its folder begins."""

import json
import re
import shutil
from unittest import mock

import pytest

from tallymark import AsyncClient, Event, NotAllowedError, Reason
from tallymark_node.backup.continuous import copier, former_archives, increments
from tallymark_node.backup.continuous.former_archives import Owner, sweep
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.catalogs.erasures import erasure_key
from tallymark_runtime.coordinator import MemoryCoordinator, factory
from tallymark_runtime.disk import MemoryDisk
from tallymark_runtime.object_stores.erasure_list import add_to_list
from tallymark_runtime.object_stores.targets import FolderTarget, MemoryTarget, write_object
from tallymark_runtime.system.clock import RealClock
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, uploader

from .backed_up_servers import command, served, until
from .test_node_continuous import refusal, total_at, writer_in


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)


async def restore(root, folder, *options, **others):
    return await command(
        "cluster", "restore", root / "bucket", "--data-dir", root / folder, *options, **others
    )


async def added(server, value):
    """Store usage, and return the increment that has it."""
    await server.add(value)
    assert await server.copier.wait_copied()
    return server.copier.writer.newest


def time_of(increment, later_ns=0):
    return rfc3339(increment.contents.cut_ns + later_ns)


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.ci
async def test_a_wrong_deletion_is_undone_but_no_erasure_or_revocation(tmp_path):
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket) as server:
        client = server.client
        for name in ("kept", "early", "late"):
            await server.add(1, name)
            await client.keys.create(name, "read")
        token = await client.keys.token("acme")
        before = await added(server, 5)
        await client.metrics.delete("calls")
        await client.keys.revoke("early")
        await client.keys.create("early", "read")
        await client.accounts.erase("early")
        assert await server.copier.wait_copied()
        said = await restore(tmp_path, "new", "--at", time_of(before, 1))
        assert f"the state of {time_of(before)} is in" in said
        assert "it lacks all changes after that time" in said
        assert "these keys are valid: kept, late\n" in said
        await client.keys.revoke("late")
        await client.keys.renew_tokens(ends_earlier=True)
        await client.accounts.erase("late")
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said)) as server:
        assert await server.total() == 5
        assert [key.name for key in await server.client.keys.list()] == ["kept"]
        receipt = await server.client.ingest([Event(name, "calls", 1) for name in ("early", "late")])
        assert [one.reason for one in receipt.rejected] == [Reason.ACCOUNT_ERASED] * 2
        with pytest.raises(NotAllowedError):
            async with AsyncClient([server.node.address], key=token) as customer:
                await customer.query("acme", "calls", ALL_TIME)
        assert await server.copier.wait_copied()
    found = json.loads(await restore(tmp_path, "again", "--at", time_of(before), "--json"))
    assert (found["moment"], found["keys"], found["erased_accounts"]) == (time_of(before), ["kept"], 2)
    assert json.loads(await restore(tmp_path, "full", "--backup", 1, "--json"))["erased_accounts"] == 2


@pytest.mark.long
async def test_the_newest_state_is_restored_and_the_bucket_is_only_read(tmp_path):
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket, webhook_allow_private=True) as server:
        webhook = await server.client.webhooks.create("http://127.0.0.1:9/")
        first = await added(server, 5)
        await server.client.webhooks.delete(webhook.id)
        await added(server, 2)
    assert "BACKUP" not in await command("check", "data", "--data-dir", tmp_path / "old")
    files = files_in(bucket)
    kept = json.loads(await command("cluster", "restore", bucket, "--list", "--json"))["moments"]
    assert f"the state of {kept['to']} is in" in await restore(tmp_path, "newest")
    assert await total_at(tmp_path / "newest", tmp_path / "other") == 7
    assert f"--at {kept['from']}" in await restore(tmp_path, "x", "--at", "2020-01-01", status=1)
    assert "in the future" in await restore(tmp_path, "x", "--at", "2200-01-01", status=2)
    await restore(tmp_path, "x", "--at", kept["to"], "--backup", 1, status=2)
    await restore(tmp_path, "oldest", "--at", kept["from"])
    at = ("--at", time_of(first))
    assert f"the webhook {webhook.id} stays deleted" in await restore(tmp_path, "first", *at)
    assert "--without-secrets" in await restore(tmp_path, "x", *at, secret="", status=2)
    assert "REPLACES" not in await restore(tmp_path, "x", *at, "--without-secrets", secret="")
    for options in ((), ("--separate",), ("--backup", 1)):  # these states have nothing encrypted
        assert "another cluster secret" in await restore(tmp_path, "y", *options, secret="w" * 32, status=2)
    assert (await command("cluster", "restore", bucket, "--list")).startswith("--at restores")
    said = await restore(tmp_path, "staging", "--separate")
    assert "without production's backup_url" in said
    assert not re.search(r"REPLACES|new backup_url|resent", said)
    assert "another server" in await refusal(tmp_path / "staging", bucket, backup_replaces=first.writer)
    assert files_in(bucket) == files
    shutil.rmtree(bucket / "increments")
    assert "another server" in await refusal(tmp_path / "staging", bucket)
    assert "--backup N" in await restore(tmp_path, "y", *at, status=1)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["missing", "damaged", "newest", "part"])
async def test_errors_name_the_last_moment_before_damage(tmp_path, monkeypatch, fault):
    bucket = tmp_path / "bucket"
    monkeypatch.setattr(copier, "INLINE_BYTES", 0 if fault == "part" else 2**20)
    async with served(tmp_path / "old", bucket) as server:
        await server.client.keys.create("shop", "read")
        await added(server, 5)
        lost = await added(server, 2)
        await server.client.keys.revoke("shop")
    path = bucket / increments.name_of((server.copier.writer.newest if fault == "newest" else lost).number)
    if fault == "newest":  # the stop's increment, and no other change
        path = bucket / increments.name_of(server.copier.writer.newest.number + 1)
    elif fault == "part":
        path = next(path.parent.glob(f"{path.name}.*"))
    path.write_bytes(b"damaged")
    if fault == "missing":
        path.unlink()
    (time,) = re.findall(r"--at (\S+)", await refusal(tmp_path / "new", bucket))
    assert f"--at {time}" in await restore(tmp_path, "x", "--skip-damaged", status=1)
    if fault != "newest":
        assert f"--at {time}" in await restore(tmp_path, "x", "--at", time_of(lost), status=1)
    said = await restore(tmp_path, "new", "--at", time)  # the failed start has left files there
    assert "are valid" not in said
    assert ("revocations may be missing" in said) == (fault != "part")
    assert await total_at(tmp_path / "new", tmp_path / "other") == (7 if fault == "newest" else 5)
    assert "not empty" in await restore(tmp_path, "new", "--at", time, status=2)


@pytest.mark.long
async def test_a_later_full_backup_is_the_newest_state(tmp_path):
    async with served(tmp_path / "old", tmp_path / "bucket") as server:
        await server.client.keys.create("shop", "read")
        first = await added(server, 5)
    async with served(tmp_path / "old", tmp_path / "other") as server:
        await server.client.keys.revoke("shop")
        last = await added(server, 2)
        await command("cluster", "backup", tmp_path / "bucket", "--server", server.node.address)
    assert "backup 2 of" in await restore(tmp_path, "newest")
    assert "wasn't running" in await restore(tmp_path, "x", "--at", time_of(last), status=1)
    assert "shop stays revoked" in await restore(tmp_path, "first", "--at", time_of(first))


@pytest.mark.long
async def test_a_moment_is_restored_into_a_coordinator_with_a_list_of_erasures(tmp_path):
    async with served(tmp_path / "old", tmp_path / "bucket") as server:
        first = await added(server, 5)
        await server.client.metrics.delete("calls")
    add_to_list(FolderTarget(tmp_path / "list"), [42])
    etcd = MemoryCoordinator(RealClock())
    options = "--coordinator", "etcd://127.0.0.1:9", "--erasure-list", tmp_path / "list", "--json"
    with mock.patch.object(factory, "open_remote", return_value=etcd):
        found = json.loads(await restore(tmp_path, "new", "--at", time_of(first), *options))
    assert (found["ends"], found["backup_replaces"]) == ([end.offset for end in first.contents.ends], None)
    assert {b"metrics/calls", erasure_key(42)} <= {item.key for item in etcd.image().items}


@pytest.mark.long
async def test_a_moved_folder_goes_on_in_its_bucket(tmp_path):
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket) as server:
        await server.client.keys.create("shop", "read")
        before = await added(server, 5)
        await command(
            "cluster",
            "move",
            "--server",
            server.node.address,
            "--partitions",
            4,
            "--data-dir",
            tmp_path / "moved",
        )
    async with served(tmp_path / "moved", bucket, partition_count=4) as server:
        assert [key.name for key in await server.client.keys.list()] == ["shop"]
        await added(server, 2)
    assert await total_at(tmp_path / "empty", bucket, partition_count=4) == 7
    await restore(tmp_path, "earlier", "--at", time_of(before))
    assert await total_at(tmp_path / "earlier", tmp_path / "other") == 5


# ---------------------------------------------------------------- archive_url


@pytest.mark.long
async def test_deployments_leave_no_files_at_archive_url(tmp_path, monkeypatch):
    monkeypatch.setattr(former_archives, "AGAIN_S", 0.02)
    monkeypatch.setattr(uploader, "POLL_S", 0.02)
    monkeypatch.setattr(
        merge_policy, "final_files", lambda files, *_: [one for one in files if not one.is_remote]
    )
    remote, earlier = tmp_path / "remote", set()

    def has_only_new_files():
        folders = {path.parent for path in remote.rglob("*.parquet")}
        return folders and not folders & earlier and len(list(remote.glob("writers/*/*"))) == 1

    for run, folder in enumerate("abc"):
        settings = {
            "archive_url": remote.as_uri(),
            "archive_interval_seconds": 0.02,
            "archive_cache_bytes": 0,
        }
        async with served(tmp_path / folder, tmp_path / "bucket", **settings) as server:
            await server.add(1)
            await until(has_only_new_files)
            assert (
                len([one async for one in server.client.list_events("acme", 0, ALL_TIME.end_ns - 1)])
                == run + 1
            )
        earlier |= set(remote.glob("p-*/*"))


async def test_only_an_earlier_writer_of_the_same_bucket_loses_files_that_its_successor_has():
    remote, archives = MemoryTarget(), MemoryDisk()
    files = [manifests.file_name(0, 10), manifests.file_name(10, 20)]
    for name, backup, claim in (("later", "ours", 9), ("other", "a copy", 1), ("earlier", "ours", 1)):
        await sweep(remote, "id", Owner(backup, claim, {0: name}), archives)
        for file in files:
            write_object(remote, f"p-0000/{name}/{file}", b"")
    manifests.publish(archives.at("p-0000"), manifests.Manifest(0, "own", 20, gaps=((10, 20),)))
    assert not await sweep(remote, "id", Owner("ours", 5, {0: "own"}), archives)
    assert [remote.names(f"p-0000/{name}") for name in ("later", "other", "earlier")] == [
        files,
        files,
        files[1:],
    ]
