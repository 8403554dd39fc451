"""The steps in examples/missing_events.sql restore all totals after a backup was restored."""

from __future__ import annotations

import asyncio
import re
import shlex
import time
from pathlib import Path

import duckdb
import pytest
from click.testing import CliRunner

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    OperationType,
    Period,
    PeriodType,
    UniqueType,
    current_month,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.instants import rfc3339

SCRIPT = Path(__file__).parents[2] / "examples" / "missing_events.sql"
ACCOUNTS = 9
METRICS = [
    MetricSchema(
        code="sum",
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="region")],
    ),
    MetricSchema(code="gigabytes", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, decimals=3),
    MetricSchema(code="micros", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, scaled=6),
    MetricSchema(code="calls", period_type=PeriodType.CALENDAR),
    MetricSchema(code="calls_again", period_type=PeriodType.CALENDAR, source=EventSource(metric="calls")),
    MetricSchema(
        code="sum_again",
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        source=EventSource(metric="sum"),
    ),
    MetricSchema(
        code="users",
        agg_type=AggType.COUNT_UNIQUE,
        unique_type=UniqueType.STRING,
        period_type=PeriodType.CALENDAR,
    ),
]
NEWER = MetricSchema(code="newer", agg_type=AggType.SUM, decimals=2)  # than the backup


def settings_of(folder: Path) -> Settings:
    return Settings(port=0, data_dir=str(folder), partition_count=3)


async def send(client: AsyncClient, first: int) -> None:
    """Send events of every metric, with and without ids, with repeats, and with values that are removed
    again.
    """
    events = [Event(account_id=0, metric_code="gigabytes", value=2**61 + 1)]  # too exact for a float
    for i in range(first, first + 300):
        account = i % ACCOUNTS
        events += [
            Event(
                account_id=account,
                metric_code="sum",
                value=i - 200,
                id=f"sum-{i // 2}",
                properties={"region": f"r{i % 4}"},
            ),
            Event(account_id=account, metric_code="gigabytes", value=(i - 300) * 17),
            Event(account_id=account, metric_code="micros", value=i),
            Event(account_id=account, metric_code="calls", value=i % 3),  # a count ignores the value
            Event(account_id=account, metric_code="calls_again"),  # equal to the copy beside it
            Event(
                account_id=account,
                metric_code="sum_again",
                value=1_000 + i,
                id=f"direct-{i}" if i % 2 else None,
            ),
            Event(
                account_id=account,
                metric_code="users",
                value=f"user-{i % 40}",
                operation_type=OperationType.REMOVE if i % 7 == 3 else OperationType.ADD,
            ),
        ]
    await client.ingest(events)


async def answers(client: AsyncClient) -> list[object]:
    """Return the totals of every account and metric, without the times of their last change."""
    found: list[object] = []
    for account in range(ACCOUNTS):
        for metric in METRICS:
            value = (await client.query(account, metric.code, current_month())).value
            found.append((account, metric.code, value.count, value.sum, value.unique))
        rows = await client.breakdown(account, "sum", current_month(), group_by=["region"])
        found.append(sorted((str(row.group), row.value.sum) for row in rows))
        found.append((await client.query(account, "sum", Period(0, 2**63 - 1))).total)
    found.append((await client.entitlement(1, "credits")).left)
    return found


async def command(*arguments: str) -> str:
    result = await asyncio.to_thread(CliRunner().invoke, cli, list(arguments))
    assert result.exit_code == 0, result.output
    return result.stdout


async def correct(node: dev.Node, client: AsyncClient, folder: Path) -> None:
    """Replace a load, void and amend events, and make a grant, as an operator repeats after a restore."""
    bill = folder / "bill.csv"
    rows = [f"{account},{100 + account}" for account in range(ACCOUNTS)]
    bill.write_text("\n".join(["account,cost", *rows, ""]), encoding="utf-8")
    words = [
        "--metric",
        "sum",
        "--value",
        "cost",
        "--at",
        "2026-12-01",
        "--load",
        "bill",
        "--replace",
        "--apply",
    ]
    await command("ingest", str(bill), *words, "--server", node.address)
    await client.void(0, "sum", id="sum-135")
    for event_id in ("sum-9", "sum-225"):  # older and newer than the backup
        await client.amend(0, "sum", id=event_id, value=77)
    await client.grant(1, "credits", 50, id="paid")


async def resend(node: dev.Node, folder: Path, stored_before: str = "2200-01-01") -> None:
    """Run the script, and the commands in its header."""
    script = SCRIPT.read_text(encoding="utf-8")
    for given, own in {
        "'old'": f"'{folder}/old'",
        "missing.jsonl": f"{folder}/missing.jsonl",
        "'metrics.json'": f"'{folder}/metrics.json'",
        "/backups/tallymark/backups/00000012": f"{folder}/target/backups/00000001",
        "2200-01-01 00:00:00": stored_before,
    }.items():
        assert given in script
        script = script.replace(given, own)
    listing, loading = re.findall(r"^--   tallymark ([^>\n]*)", script, re.MULTILINE)
    (folder / "metrics.json").write_text(await command(*listing.split(), "--server", node.address))
    duckdb.connect().execute(script)
    await command(*shlex.split(loading), "--server", node.address)


@pytest.mark.ci
async def test_what_came_after_a_backup_is_sent_again(tmp_path: Path) -> None:
    """The file's own lines, used on an old directory and an older backup, restore every total, also when run
    twice.
    """
    old, target = tmp_path / "old", tmp_path / "target"
    async with dev.running(settings_of(old)) as node, AsyncClient([node.address]) as client:
        for schema in METRICS:
            await client.metrics.create(schema)
        await client.features.create(Feature("credits"))
        await send(client, 0)
        await command("backup", str(target), "--server", node.address)
        await client.metrics.create(NEWER)
        await client.ingest(Event(0, NEWER.code, 150))
        await send(client, 250)
        await correct(node, client, tmp_path)
        expected = await answers(client)
        await node._store.archiver.archive_all()
    await command("restore", str(target), "--data-dir", str(tmp_path / "new"))
    async with dev.running(settings_of(tmp_path / "new")) as node, AsyncClient([node.address]) as client:
        assert await answers(client) != expected
        with pytest.raises(duckdb.Error, match="lacks the metric newer"):
            await resend(node, tmp_path)
        await client.metrics.create(NEWER)
        for _ in range(2):
            await resend(node, tmp_path)
            await correct(node, client, tmp_path)
            assert await answers(client) == expected
            assert (await client.query(0, NEWER.code, Period(0, 2**63 - 1))).value.sum == 150


@pytest.mark.long
async def test_names_ids_and_the_order_of_changes_survive(tmp_path: Path) -> None:
    derived = MetricSchema(code="later", agg_type=AggType.SUM, source=EventSource(metric="sum"))
    names, region = (
        ["acme", "-", "N/A", "1,000", "true", '="7"', "null", "Total", "1.0", "1.5E+1", "e\u0301"],
        {"region": "eu"},
    )
    async with dev.running(settings_of(tmp_path / "old")) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        await client.metrics.create(METRICS[-1])
        await command("backup", str(tmp_path / "target"), "--server", node.address)
        await client.ingest(
            [Event(name, "sum", 10, id=key, properties=region) for name in names for key in ("k", "k ")]
        )
        await client.metrics.create(derived)
        created = rfc3339(time.time_ns())
        for name in names:  # the archive gets only events that are counted
            assert (await client.query(name, "sum", current_month())).total == 20
        await client.ingest([Event("acme", "sum", 1), Event("acme", "users", "padded ")])
        assert (await client.query("acme", "later", current_month())).total == 1
        await node._store.archiver.archive_all()
    said = await command("restore", str(tmp_path / "target"), "--data-dir", str(tmp_path / "new"), "--json")
    (tmp_path / "target/backups/00000001.json").write_text(said)  # the script reads this like a manifest
    async with dev.running(settings_of(tmp_path / "new")) as node, AsyncClient([node.address]) as client:
        await resend(node, tmp_path, stored_before=created)
        assert {
            name: (await client.query(name, "sum", current_month())).total for name in names
        } == dict.fromkeys(names, 20)
        assert "acme" in await command("accounts", "list", "--server", node.address)
        await client.metrics.create(derived)
        with pytest.raises(AssertionError, match="value is empty"):
            await resend(node, tmp_path)
        totals = [
            (await client.query("acme", code, current_month())).total for code in ("sum", "later", "users")
        ]
        assert totals == [21, 1, 0]
