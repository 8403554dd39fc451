"""Spend in the command, and split bills and exports. A large image costs $1, and a small one $0.10."""

import asyncio
import csv
import datetime as dt
import io
import json
from collections import Counter
from decimal import Decimal

import aiohttp
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Unit,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol import limits

pytestmark = pytest.mark.ci
KEY = "a-made-up-admin-key-for-splits-0123456789"


def at(text):
    return dt.datetime.fromisoformat(f"2041-{text}").replace(tzinfo=dt.UTC)


def feature(small=10):
    draw = Draw("images", by="model", rates={"large": 100, "small": small}, otherwise=100)
    allowance = Allowance(Decimal(5), limit="soft")
    return Feature("ai", [draw], unit=Unit("USD", 2), default=allowance, time_zone="Asia/Tokyo")


class Site:
    def __init__(self, node, client):
        self.node, self.client = node, client

    async def go_to(self, time):
        await self.client.advance_clock(to=at(time))

    async def use(self, model, value, time=None, account="acme", **others):
        properties = {"model": model, **others}
        await self.client.ingest(
            Event(account, "images", value, time and at(time), properties, id=f"{model}/{value}")
        )

    async def run(self, line, status=0, *, with_hints=False):
        result = await asyncio.to_thread(
            CliRunner().invoke, cli, ["--server", self.node.address, *line.split()], catch_exceptions=False
        )
        assert result.exit_code == status, result.output
        return result.output if status or with_hints else result.stdout

    async def words(self, line):
        return " ".join((await self.run(line)).split())

    async def get(self, query, key=KEY):
        async with aiohttp.request(
            "GET",
            f"http://{self.node.api_address}/v1/export?{query}",
            headers={"Authorization": f"Bearer {key}"},
        ) as response:
            return response.status, await response.text()

    async def export(self, month, *keys, more=""):
        """Return the split rows as text, after comparing their sums with the unsplit export."""
        line, difference = f"bills export 2041-{month} --feature ai {more}", Counter()
        split, whole = [
            list(csv.DictReader(io.StringIO(await self.run(one))))
            for one in (" --by ".join([line, *keys]), line)
        ]
        for sign, rows in ((1, split), (-1, whole)):
            for row in rows:
                difference[row["account_id"], row["from"], row["to"], row.get("adjustment")] += (
                    sign * Decimal(row["used"])
                )
        assert not any(difference.values())
        return sorted(
            " ".join([row["account"], *map(row.get, keys), f"{float(row['used']):g}"]) for row in split
        )


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Return a server on 10 March, when Acme has used $10 of the large model."""
    monkeypatch.setenv("TALLYMARK_KEY", KEY)
    settings = Settings(
        port=0,
        data_dir=str(tmp_path / "data"),
        partition_count=2,
        test_clock="2041-02-27",
        admin_key=KEY,
        webhook_allow_private=True,
    )
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        filters = [DimensionFilter(key=key) for key in ("model", "version", "account")]
        await client.metrics.create(
            MetricSchema(
                code="images", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=filters
            )
        )
        await client.features.create(feature())
        found = Site(node, client)
        await found.go_to("03-10 09:00")
        await found.use("large", 10, "03-04 20:00", version="v2")
        yield found


async def test_a_bill_says_what_each_model_cost_though_a_rate_rose(site, tmp_path):
    await site.use("small", 10)
    await site.client.features.update(feature(small=20))
    await site.go_to("03-11 09:00")
    await site.use("small", 11)
    await site.go_to("04-02 09:00")
    assert await site.export("03", "model") == ["acme large 10", "acme small 3.2"]
    assert await site.export("03", "day", "metric") == [
        "acme 2041-03-05 images 10",
        "acme 2041-03-10 images 1",
        "acme 2041-03-11 images 2.2",
    ]
    assert "model=large $10.00 model=small $3.20" in await site.words("bills show acme 2041-03 --by model")
    (line,) = json.loads(await site.run("--json bills show acme last --by metric"))["features"]
    assert line["groups"] == [{"group": {"metric": "images"}, "used": line["used"]}]
    for query, options in (("&feature=ai", "--feature ai"), ("", "")):
        text = await site.run(f"bills export 2041-03 {options} --by model --by version")
        assert await site.get(f"period=2041-03&group_by=model,version{query}") == (200, text)
    await site.run(
        f"bills export last --feature ai --by version --by properties.account -o {tmp_path}/a.parquet"
    )
    table = pq.read_table(tmp_path / "a.parquet").to_pydict()
    assert (table["version"], table["used"]) == (["v2", None], [10, Decimal("3.2")])


async def test_changes_of_a_closed_month_count_once(site):
    await site.use("large", 2, account="globex")
    await site.go_to("04-02 09:00")
    await site.client.close_bills("2041-03")
    assert await site.export("03", "model") == ["acme large 10", "globex large 2"]
    await site.use("small", 30, "03-20 09:00")
    await site.use("large", 7, "03-20 09:00", account="initech")
    await site.client.void("globex", "images", id="large/2")
    await site.use("large", 1)
    march = ["acme (all) -3", "acme large 10", "acme small 3", "globex (all) 2"]
    assert await site.export("03", "model") == march
    assert "model=(all) -$3.00" in await site.words("bills show acme 2041-03 --by model")
    assert await site.export("04", "model") == ["acme large 1"]
    await site.go_to("05-02 09:00")
    await site.client.close_bills("2041-04")
    assert await site.export("04", "model") == [
        "acme (all) 3",
        "acme large 1",
        "globex (all) -2",
        "initech (all) 7",
    ]
    assert await site.export("03", "model") == march
    await site.use("large", 4, "04-20 09:00")
    assert await site.export("05", "model", more="--adjustments may") == ["acme (all) 4"]


@pytest.mark.long
async def test_joins_two_bills_of_one_name_and_more_rows_than_a_response_has(site, monkeypatch):
    await site.client.accounts.set_billing("acme", day=20, time_zone="UTC")
    await site.go_to("03-10 10:00")
    await site.use("large", 3)
    await site.use("small", 40, account="branch")
    await site.use("small", 10, account="globex")
    await site.client.accounts.join("branch", into="globex")
    await site.go_to("04-02 09:00")
    monkeypatch.setattr(limits, "QUERY_ROWS_MAX", 2)
    assert await site.export("03", "model") == ["acme large 10", "acme large 3", "globex small 5"]
    assert await site.export("03", "day") == [
        "acme 2041-03-05 10",
        "acme 2041-03-10 3",
        "globex 2041-03-10 5",
    ]
    assert "(all)" not in await site.run("bills show acme 2041-03 --by day --by model")


@pytest.mark.long
async def test_a_key_splits_only_the_metrics_that_it_may_read(site, monkeypatch):
    own = ["tallymark.grants.ai", "tallymark.overage.ai"]
    for name, metrics, status in (("narrow", own, 403), ("wide", [*own, "images"], 200)):
        key = (await site.client.keys.create(name, "read", metric_codes=metrics)).secret
        assert (await site.get("period=2041-03&feature=ai&group_by=model", key))[0] == status
    monkeypatch.setenv(
        "TALLYMARK_KEY", (await site.client.keys.create("one", "read", accounts=["acme"])).secret
    )
    assert "model=large $10.00" in await site.words("bills show acme --by model")
    monkeypatch.setenv("TALLYMARK_KEY", await site.client.keys.token("acme"))
    assert json.loads(await site.run("--json bills show acme --by model"))["usage"][0]["groups"]


@pytest.mark.long
async def test_the_command_explains_what_could_mislead(site):
    assert "give --feature ai" in await site.run("usage acme ai", status=1)
    for code, warns in ("tallymark.alert.ai", True), ("ai", True), ("tallymark.alerts.ai", False):
        shown = await site.run(
            f"webhooks create http://{site.node.api_address}/ --metric {code}", with_hints=True
        )
        assert ("did you mean 'tallymark.alerts.ai'" in shown) == warns

    await site.client.grant("globex", "ai", Decimal(10))
    await site.use("large", 13, account="globex")
    await site.go_to("04-03 12:00")
    await site.use("large", 1, account="globex")
    assert "this billing month $1.00 used of active grants $9.00" in await site.words("entitlement globex ai")
    assert "ai: $1.00 used this billing month, $9.00" in await site.words("entitlement globex")
    assert "next month" not in await site.run("bills export 2041-03 --feature ai", with_hints=True)

    await site.client.close_bills("2041-03")
    backdate = "features backdate ai --since 2041-03-01 --yes"
    assert "`tallymark apply` first" in await site.run(backdate)
    await site.client.features.update(replace(feature(), draws=[Draw("images", 10)]))
    assert "apply" not in await site.run(backdate)
    await site.go_to("04-04 12:00")
    assert "backdated rate" in await site.words("bills show acme")

    await site.client.accounts.set_billing("initech", day=15, time_zone="UTC")
    await site.go_to("04-20 12:00")
    await site.use("large", 1, account="initech")
    assert "at least 1 account" in await site.run("bills export 2041-04 --feature ai", with_hints=True)


async def test_the_command_shows_spend_and_refuses_what_cannot_apply(site):
    await site.use("small", 5)
    await site.use("small", 200, account="globex")
    for options, text in {
        "acme": "account acme, ai, the current billing month: $10.50",
        "": "all accounts, ai, this calendar month: $30.50",
        "--period 2041-03 --billed": "ai, the bills of 2041-03: $30.50",
        "acme --by day": "2041-03-05 $10.00 2041-03-10 $0.50",
        "acme --by model --unit day": "2041-03-05 large $10.00 2041-03-10 small $0.50 (total) $10.50",
        "--period 2041-03 --by account --limit 1": "globex $20.00 (further rows) $10.50 (total) $30.50",
        "--period all --unit month --filter model=small": "2041-03 $20.50",
        "--from 2041-03-05 --to 2041-03-06": "to 2041-03-06 00:00 (Asia/Tokyo): $10.00",
        "acme --from 2041-03-06 --unit day": "2041-03-10 $0.50 (total) $0.50",
    }.items():
        assert text in await site.words(f"usage --feature ai {options}")
    assert json.loads(await site.run("--json usage acme --feature ai --billed"))["used"] == "10.5"
    for line, text in {
        "usage acme images --feature ai": "with METRIC",
        "usage acme --feature ai --alone": "with --alone",
        "usage acme --feature ai --consistency stale": "with --consistency",
        "usage acme images --limit 3": "require --feature",
        "usage --feature ai --by day --unit month": "one unit",
        "usage acme": "Missing argument 'METRIC'",
        "bills show acme --by modle": "'modle'",
        "bills export 2041-03 --feature ai --by modle": "'modle'",
        "bills export 2041-03 --feature ai --by account": "properties.account",
        "bills export 2041-03 --feature ai --by day --by day": "twice",
        "bills export 2041-03 --feature ai --by model --debt": "not overage or debt",
    }.items():
        assert text in await site.run(line, status=2)
    for query in ("group_by=modle", "feature=ai&group_by=model&plans=true"):
        assert (await site.get(f"period=2041-03&{query}"))[0] == 400
