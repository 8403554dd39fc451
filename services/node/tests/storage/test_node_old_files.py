"""An only replica finds damage in old files, goes on serving, and is mended with a file from a backup."""

import asyncio
import contextlib
import random

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    TallymarkError,
)
from tallymark_node import dev
from tallymark_node.backup.writer import BackupWriter
from tallymark_node.config import Settings
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.object_stores.targets import FolderTarget

from .test_node_move import command

pytestmark = pytest.mark.ci


@contextlib.asynccontextmanager
async def running(folder):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2027-10-10")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        yield node, client


async def fill(node, client, backups):
    """Close January and February, drop the log's beginning, and take a backup."""
    store = node._store.store
    await client.metrics.create(
        MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    for month in (1, 2):
        assert (await client.ingest(Event("acme", "calls", month, f"2027-{month:02}-05T00:00:00Z"))).ok
        await client.close_bills(f"2027-{month:02}")
    while not store.partitions[0].index.log_start:
        store.wal.leave_segment()
        await client.ingest(Event("acme", "calls", 10))
        await node._store.archiver.archive_all()
        await node._store.checkpointer.take()
    coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
    try:
        await BackupWriter(FolderTarget(backups), coordinator, random.Random(1)).run(store.clock.now_ns())
    finally:
        await coordinator.close()


def damage(path, position):
    data = bytearray(path.read_bytes())
    data[position] ^= 1
    path.write_bytes(data)


async def total_of(client, month):
    (line,) = (await client.bill("acme", month)).usage
    return line.total


async def warnings_of(node):
    await node._store.verifier.verify_all()
    return list(node._store.store.partitions[0].damaged_files.values())


@pytest.mark.parametrize("pattern", ["checkpoints/*/month-2027-01-*", "archive/*/events-*"])
async def test_a_damaged_old_file_is_reported_and_replaced_from_a_backup(tmp_path, pattern):
    data, backups = tmp_path / "data", tmp_path / "backups"
    async with running(data) as (node, client):
        await fill(node, client, backups)
        assert await warnings_of(node) == []
    file = min((data / "store").glob(pattern))
    await asyncio.to_thread(damage, file, 80)

    async with running(data) as (node, client):
        (warning,) = await warnings_of(node)
        assert file.name in warning
        if file.name.startswith("month"):
            with pytest.raises(TallymarkError, match="2027-01, is damaged"):
                await total_of(client, "2027-01")
        assert await total_of(client, "2027-02") == 2
        assert (await client.ingest(Event("acme", "calls", 10))).ok

    output = await command("check", "data", "--data-dir", data, status=1)
    assert "--repair" in output
    assert "is refused" not in output
    output = await command("check", "data", "--data-dir", data, "--repair", backups)
    assert f"{file.name}: copied from backup 1" in output
    async with running(data) as (node, client):
        assert await warnings_of(node) == []
        assert await total_of(client, "2027-01") == 1


@pytest.mark.long
async def test_a_damaged_month_holds_up_no_recount_of_other_accounts(tmp_path):
    data, accounts = tmp_path / "data", range(1, 201)
    async with running(data) as (node, client):
        await fill(node, client, tmp_path / "backups")
        await client.features.create(Feature("api", [Draw("calls")], default=Allowance(5, every="month")))
        assert (await client.ingest([Event(one, "calls") for one in accounts])).ok
        await client.advance_clock(months=1)
        assert (await client.ingest([Event(one, "calls") for one in accounts])).ok
        await client.advance_clock(months=3)
        await node._store.checkpointer.take()
    await asyncio.to_thread(damage, min(data.glob("store/checkpoints/*/month-2027-10-*")), 80)

    async with running(data) as (node, client):
        ledger = node._store.store.partitions[0].judged.ledger
        days = {one: "2027-10-20" if one == 1 else "2028-01-20" for one in accounts}
        assert (
            await client.ingest([Event(one, "calls", 1, f"{day}T00:00:00Z") for one, day in days.items()])
        ).ok
        async with asyncio.timeout(30):
            while [account for account, _ in ledger.stale_chains()] != [1]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
