"""`tallymark verify` on a real server's data directory, with the coordinator's state."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_store.verify import advice


def run(folder: Path, *arguments: str):
    return CliRunner().invoke(cli, ["verify", "--data-dir", str(folder), *arguments])


async def test_verify_finds_a_damaged_byte(tmp_path: Path) -> None:
    """It finds nothing wrong in a sound directory and changes no file.

    It also checks the coordinator's state and CLUSTER.
    """
    folder = tmp_path / "data"
    settings = Settings(port=0, data_dir=str(folder), partition_count=2, wal_segment_bytes=1024 * 1024)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event(account_id=i, metric_code="calls") for i in range(50)])
        await node._store.checkpointer.take()
        await client.ingest([Event(account_id=i, metric_code="calls") for i in range(50)])
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    result = run(folder)
    assert result.exit_code == 0, result.output
    assert result.output.endswith("nothing is wrong\n")
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before
    for name in ("coordinator/coordinator.state", "store/CLUSTER", "store/wal/wal-0000000000000000.seg"):
        content = before[folder / name]
        (folder / name).write_bytes(content[:20] + bytes([content[20] ^ 4]) + content[21:])
        found = json.loads(run(folder, "--json").output)
        assert not found["ok"]
        assert any(finding["file"] == name for finding in found["findings"]), found
        assert len(found["advice"]) == 1
        assert f"what to do:\n  - {found['advice'][0]}\n" in run(folder).output
        (folder / name).write_bytes(content)
    assert run(folder).exit_code == 0
    assert run(tmp_path).exit_code == 2


ACCOUNTS = 10


def settings_of(folder: Path) -> Settings:
    return Settings(
        port=0,
        data_dir=str(folder),
        partition_count=1,
        wal_segment_bytes=1024 * 1024,
    )


async def send(client: AsyncClient, first: int) -> None:
    events = [
        Event(
            account_id=i % ACCOUNTS,
            metric_code="calls",
            id=f"{first + i}",
            properties={"text": f"{first + i}" * 100},
        )
        for i in range(500)
    ]
    assert (await client.ingest(events)).ok


async def counts(client: AsyncClient) -> list[int]:
    return [(await client.query_realtime(account, "calls")).value.count for account in range(ACCOUNTS)]


async def keep(node: dev.Node, client: AsyncClient) -> None:
    """Fold all events, and write them to the archive and to a checkpoint."""
    await counts(client)  # a query waits for the fold
    await node._store.archiver.archive_all()
    await node._store.checkpointer.take()


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if len(data) < 100_000 else 20] ^= 4
    path.write_bytes(data)


@pytest.mark.long
async def test_the_advice_of_verify_mends_a_directory(tmp_path: Path) -> None:
    """The test follows each piece of advice on a copy.

    The server starts with right totals, and `verify` finds nothing more.
    """
    whole, short = tmp_path / "whole", tmp_path / "short"
    async with dev.running(settings_of(whole)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await send(client, 0)
        await keep(node, client)
        await send(client, 500)
    shutil.copytree(whole, short)
    async with dev.running(settings_of(short)) as node, AsyncClient([node.address]) as client:
        sent = 1_000
        while node._store.store.partitions[0].index.log_start == 0:
            assert sent < 50_000, "the log is dropped as far as checkpoint and archive reach"
            await send(client, sent)
            sent += 500
            await keep(node, client)
    checkpoints, archive = "store/checkpoints/p-0000", "store/archive/p-0000"
    cases = [
        (whole, "store/REPLICAS", advice.REPLICAS, False),
        (whole, "store/checkpoints/wal-start", advice.WAL_START, False),
        (whole, f"{checkpoints}/state-*", advice.REPAIR, False),
        (whole, f"{checkpoints}/ids-*", advice.REPAIR, False),
        (whole, f"{archive}/events-*", advice.REPAIR, False),
        (short, "store/checkpoints/wal-start", advice.WAL_START, False),
        (short, f"{checkpoints}/ids-*", advice.REPAIR, False),
        (short, f"{archive}/events-*", advice.REPAIR, True),
        (short, f"{archive}/MANIFEST.json", advice.REPAIR, False),
    ]
    for number, (source, pattern, sentence, is_lost) in enumerate(cases):
        folder = tmp_path / f"case-{number}"
        shutil.copytree(source, folder)
        flip(min(folder.glob(pattern)))
        found = json.loads(run(folder, "--json").output)
        assert found["advice"] == [sentence], (pattern, found)
        if sentence == advice.REPAIR:
            repaired = run(folder, "--repair")
            assert repaired.exit_code == is_lost, (pattern, repaired.output)
        if is_lost:
            assert "--accept-loss" in repaired.output
            assert run(folder, "--repair", "--accept-loss").exit_code == 0
        events = 1_000 if source is whole else sent
        async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
            assert await counts(client) == [events // ACCOUNTS] * ACCOUNTS, pattern
            await send(client, 500)  # these events are duplicates
            await send(client, events)
            await keep(node, client)
            assert await counts(client) == [(events + 500) // ACCOUNTS] * ACCOUNTS, pattern
        result = run(folder)
        assert result.exit_code == 0, (pattern, result.output)
