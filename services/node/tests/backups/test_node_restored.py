"""Restored servers: their alerts have new ids, their subscriptions skip no alert, and their totals are
right.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tallymark import AggType, AlertThreshold, AsyncClient, Event, MetricSchema, PeriodType
from tallymark.answers.results import Alert
from tallymark_node import dev
from tallymark_node.backup import layout
from tallymark_node.backup.restore import Restorer
from tallymark_node.backup.writer import BackupWriter
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.object_stores.targets import FolderTarget
from tallymark_runtime.system.clock import RealClock

pytestmark = pytest.mark.ci

EACH = MetricSchema(code="calls", thresholds=[AlertThreshold(code="each", value=1, recurring=True)])
ACCOUNTS = range(4)  # some in each partition


def settings_of(folder: Path) -> Settings:
    return Settings(port=0, data_dir=str(folder), partition_count=2, wal_segment_bytes=1024 * 1024)


async def take(node: dev.Node, target: Path) -> None:
    coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
    try:
        await BackupWriter(FolderTarget(target), coordinator, random.Random(2)).run(RealClock().now_ns())
    finally:
        await coordinator.close()


def restore(target: Path, folder: Path, seed: int, number: int = 1) -> Path:
    storage = FolderTarget(target)
    backup = layout.load_manifest(storage, number)
    rng = random.Random(seed)
    Restorer(storage, backup, folder, node_id="node-1", rng=rng, segment_bytes=1024 * 1024).restore()
    return folder


async def raised(client: AsyncClient, since: Any = None) -> list[Alert]:
    """Return all alerts from a position on, by `list_alerts`."""
    found, more, since = [], True, since or {}
    while more:
        page = await client.list_alerts(since=since, limit=5)
        found += page
        since, more = page.next, page.more
    return found


async def follow(client: AsyncClient, since: Any, count: int) -> tuple[list[Alert], dict[str, int]]:
    """Follow this number of alerts from a position on; return them with the subscription's offsets."""
    async with client.alerts.subscribe(since=since) as sub:
        found = [await sub.next(timeout=20) for _ in range(count)]
        assert await sub.next(timeout=0) is None
        return [alert for alert in found if alert is not None], sub.offsets()


class Receiver:
    """A receiver that drops repeated alerts by their id, as the docs advise."""

    def __init__(self) -> None:
        self.seen: dict[str, Alert] = {}

    def take(self, alerts: list[Alert]) -> int:
        """Return the number of new alerts. An alert with a known id must equal the known alert."""
        fresh = [alert for alert in alerts if alert.id not in self.seen]
        assert all(self.seen[alert.id] == alert for alert in alerts if alert not in fresh)
        self.seen.update({alert.id: alert for alert in fresh})
        return len(fresh)


async def work(client: AsyncClient, receiver: Receiver, since: Any) -> dict[str, int]:
    """Raise an alert of each account. A subscription gets all of them from the saved offsets on."""
    await client.ingest([Event(account, "calls") for account in ACCOUNTS])
    found, offsets = await follow(client, since, len(ACCOUNTS))
    assert sorted(alert.account_id for alert in found) == list(ACCOUNTS)
    assert receiver.take(found) == len(ACCOUNTS), "an alert came under the id of another one"
    assert {alert.id for alert in await raised(client, since)} == {alert.id for alert in found}
    return offsets


async def test_restored_servers_raise_alerts_under_new_ids(tmp_path: Path) -> None:
    """Receivers drop alerts with known ids, and subscribers skip alerts below their saved offsets.

    The test restores one backup at two servers that both go on, and then the backup of a restored server.
    """
    receiver, target = Receiver(), tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(EACH)
        offsets = await work(client, receiver, {})
        before = await raised(client)
        assert {alert.partition for alert in before if alert.position == 0} == {0, 1}
        await take(node, target)
        for _ in range(3):  # after the backup
            offsets = await work(client, receiver, offsets)
    for seed, name in enumerate(("second", "third")):
        folder = restore(target, tmp_path / name, seed)
        async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
            assert await raised(client) == before
            assert await raised(client, offsets) == []
            offsets = await work(client, receiver, offsets)
            await take(node, target)
            offsets = await work(client, receiver, offsets)
        verified = CliRunner().invoke(cli, ["verify", "--data-dir", str(folder), "--json"])
        assert json.loads(verified.output)["findings"] == []
    folder = restore(target, tmp_path / "fourth", 4, number=3)
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        assert len(await raised(client)) == 2 * len(ACCOUNTS)
        await work(client, receiver, offsets)
        ahead = {partition: position + 2**40 for partition, position in offsets.items()}
        with pytest.raises(InvalidRequestError, match="ahead of all its alerts"):
            await client.list_alerts(since=ahead)


async def test_a_server_raises_alerts_under_new_ids_after_its_directory_was_copied_back(
    tmp_path: Path,
) -> None:
    """Nobody tells the server of the copy.

    The coordinator's state is in the same directory and can't tell either.
    """
    receiver, folder, copy = Receiver(), tmp_path / "data", tmp_path / "copy"
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(EACH)
        offsets = await work(client, receiver, {})
    shutil.copytree(folder, copy)
    for _ in range(2):
        async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
            offsets = await work(client, receiver, offsets)
    shutil.rmtree(folder)
    shutil.copytree(copy, folder)
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        assert len(await raised(client)) == len(ACCOUNTS)
        await work(client, receiver, offsets)


class LaterClock(RealClock):
    """The machine's clock, some days ahead."""

    days = 0

    def now_ns(self) -> int:
        """Return the wall time."""
        return super().now_ns() + self.days * 86_400 * 10**9


DAILY = MetricSchema(code="gb", agg_type=AggType.SUM, period_type=PeriodType.DAY, grace_seconds=86_400)


async def test_events_after_the_backup_can_be_sent_again_though_their_period_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restored server seals no billing period until `tallymark cluster end-restore`."""
    monkeypatch.setattr(dev, "SteadyClock", lambda *_: LaterClock())
    monkeypatch.setattr(LaterClock, "days", 0)
    target, now = tmp_path / "target", dt.datetime.fromtimestamp(RealClock().now_ns() // 10**9, dt.UTC)

    def events(first: int, count: int) -> list[Event]:
        return [
            Event(account, "gb", value=i, timestamp=now, id=f"{account}-{i}")
            for account in ACCOUNTS
            for i in range(first, first + count)
        ]

    async def totals(client: AsyncClient) -> set[int]:
        period = (now - dt.timedelta(hours=1), now + dt.timedelta(hours=1))
        return {(await client.query(account, "gb", period)).value.sum for account in ACCOUNTS}

    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(DAILY)
        await client.ingest(events(1, 3))
        await take(node, target)
        await client.ingest(events(4, 3))
        assert await totals(client) == {21}
    folder = restore(target, tmp_path / "second", 1)
    monkeypatch.setattr(LaterClock, "days", 10)
    told: list[str] = []
    for _ in range(2):  # the restore stays open over a restart
        async with dev.running(settings_of(folder), told.append):
            pass
        assert "restore was not ended" in told.pop()
    async with dev.running(settings_of(folder)) as node, AsyncClient([node.address]) as client:
        receipt = await client.ingest(events(2, 5))
        assert (receipt.n_stored, receipt.n_duplicates) == (3 * len(ACCOUNTS), 2 * len(ACCOUNTS))
        assert await totals(client) == {21}

        async def command(*words: str) -> Any:
            arguments = ["--server", node.address, *words]
            return await asyncio.to_thread(CliRunner().invoke, cli, arguments)

        status = await command("cluster", "status")
        assert status.output.count("restore not ended") == 2
        status = await command("status")
        assert (status.exit_code, status.output.count("attention: a restore hasn't been ended")) == (1, 1)
        for _ in range(2):
            ended = await command("cluster", "end-restore", "--json")
            assert (ended.exit_code, json.loads(ended.stdout)) == (0, {"is_ended": True, "open": []})
        assert "restore not ended" not in (await command("cluster", "status")).output
        assert "end-restore" not in (await command("status")).output
        receipt = await client.ingest(events(6, 2))
        assert receipt.n_duplicates == len(ACCOUNTS)
        assert [rejected.reason.name for rejected in receipt.rejected] == ["PERIOD_SEALED"] * len(ACCOUNTS)
        assert await totals(client) == {21}
