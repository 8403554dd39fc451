"""A server whose archive has remote storage: reads, backups and `verify` work as with a local archive."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, UnavailableError, current_month
from tallymark_node import dev
from tallymark_node.main import cli
from tallymark_store.archive import merge_policy, uploader

from ..backups.test_node_backup import METRICS, restored, send, settings_of, take, totals

ALWAYS = (0, 2**62)
PAGE = Path(__file__).parents[4] / "docs/reference/archive.md"


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make archive files final at a hundred rows, and move them to remote storage at once."""
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 20)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 180)
    monkeypatch.setattr(uploader, "POLL_S", 0.01)


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Return the URL of an S3-compatible server."""
    from moto.server import ThreadedMotoServer

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "someone")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "something")
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    _, port = server.get_host_and_port()
    options = f"scheme=http&endpoint_override=127.0.0.1:{port}&region=us-east-1&allow_bucket_creation=true"
    yield f"s3://archive/of/us?{options}"
    server.stop()


async def raw_events(client: AsyncClient, timeout: float | None = None) -> list[tuple[object, ...]]:
    """Return the raw events of all accounts, by account and offset."""
    return [
        (event.account_id, event.partition, event.offset, event.metric_code, event.value, event.id)
        for account in range(7)
        async for event in client.list_events(account, *ALWAYS, timeout=timeout)
    ]


async def wait_uploaded(node: dev.Node) -> int:
    """Wait until all final files are in remote storage and the cache is empty; return the number of files
    there.
    """
    archiver = node._store.archiver
    assert archiver is not None
    assert archiver.uploader is not None
    for _ in range(3_000):
        await archiver.archive_all()
        if not archiver.uploader.waiting_bytes and not archiver.files.cache.bytes:
            listed = [file for archive in archiver.archives.values() for file in archive.manifest.files]
            return sum(file.is_remote for file in listed)
        await asyncio.sleep(0.01)
    raise AssertionError(f"it isn't in remote storage: {archiver.uploader.problem}")


async def filled(node: dev.Node, client: AsyncClient) -> int:
    """Send events until three files are in remote storage; return the number of events of each metric."""
    for schema in METRICS:
        await client.metrics.create(schema)
    sent = 0
    while await wait_uploaded(node) < 3:
        await send(client, sent, 50)
        sent += 50
    await node._store.checkpointer.take()
    return sent


@pytest.mark.long
async def test_an_object_store_is_the_remote_storage(tmp_path: Path, s3: str) -> None:
    """The server reads raw events from it, also after a restart.

    A backup has all of them and needs no object store.
    """
    settings = settings_of(tmp_path / "first", archive_url=s3, archive_cache_bytes=0)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        sent = await filled(node, client)
        before = await raw_events(client)
        assert len(before) == 2 * sent
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        assert await raw_events(client) == before
        await take(node, tmp_path / "target")
        expected = await totals(client)
        await wait_uploaded(node)
    result = CliRunner().invoke(cli, ["verify", "--data-dir", settings.data_dir, "--json"])
    found = json.loads(result.output)
    assert found["findings"] == []
    assert any("only in remote storage" in note for note in found["notes"])
    restored(tmp_path / "target", tmp_path / "again")
    async with (
        dev.running(settings_of(tmp_path / "again")) as node,
        AsyncClient([node.address]) as client,
    ):
        assert await raw_events(client) == before
        assert await totals(client) == expected


@pytest.mark.long
async def test_events_are_counted_while_the_remote_storage_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server stores and archives events meanwhile, and keeps new files on its disk.

    Raw events in remote storage can't be read.
    """
    remote, away = tmp_path / "remote", tmp_path / "unmounted"
    settings = settings_of(tmp_path, archive_url=f"file://{remote}", archive_cache_bytes=0)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        sent = await filled(node, client)
        assert len(await raw_events(client)) == 2 * sent
        count = read_by_duckdb(tmp_path, remote, monkeypatch)
        files = await wait_uploaded(node)
        remote.rename(away)
        remote.mkdir()
        with pytest.raises(
            UnavailableError
        ):  # the reason depends on whether the last attempt was answered in time
            await raw_events(client, timeout=1.0)
        archiver = node._store.archiver
        number, file = next(
            (number, file)
            for number, archive in archiver.archives.items()
            for file in archive.manifest.files
            if file.is_remote
        )
        with pytest.raises(
            UnavailableError, match="in the archive's remote storage, which can't be read now"
        ) as caught:
            async with archiver.files.local_copy(number, file):
                pass
        assert caught.value.retriable
        while not node._store.archiver.uploader.waiting_bytes:
            await send(client, sent, 50)
            sent += 50
            await node._store.archiver.archive_all()
        assert (await client.query(1, "sum", current_month())).value.count == sum(
            i % 7 == 1 for i in range(sent)
        )
        assert list(remote.iterdir()) == []
        remote.rmdir()
        away.rename(remote)
        assert await wait_uploaded(node) > files
        assert len(await raw_events(client)) == 2 * sent
        assert read_by_duckdb(tmp_path, remote, monkeypatch) > count


def read_by_duckdb(data: Path, remote: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Return how many events the SQL of docs/reference/archive.md finds."""
    monkeypatch.chdir(data)
    listed, view = (re.search(start + r".*?;\n", PAGE.read_text(), re.DOTALL) for start in (
        "SET VARIABLE files = \\(SELECT list\\(if", "CREATE VIEW events",
    ))  # fmt: skip
    assert listed is not None
    assert view is not None
    connection = duckdb.connect()
    connection.execute(listed[0].replace("s3://bucket/folder", str(remote)))
    connection.execute(view[0])
    ((count,),) = connection.execute("SELECT count(*) FROM events").fetchall()
    return int(count)
