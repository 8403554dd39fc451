"""An account that is on course to run out gets one alert per window."""

import asyncio
import contextlib
import datetime as dt

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Plan,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli

pytestmark = pytest.mark.ci

MINUTE = dt.timedelta(minutes=1)  # the test clock runs on


def march(day, hour=0):
    return dt.datetime(2027, 3, 1, hour, tzinfo=dt.UTC) + dt.timedelta(days=day - 1)


@contextlib.asynccontextmanager
async def site(folder, *, is_new=True):
    settings = Settings(
        port=0, data_dir=str(folder), partition_count=1, test_clock="2027-03-01", webhook_allow_private=True
    )
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        if is_new:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            await client.features.create(Feature("api", [Draw("calls")], alert_on_pace=True))
            await client.plans.create(Plan("pro", {"api": Allowance(2_000)}))
            await client.plans.create(Plan("larger", {"api": Allowance(2_500)}))
        yield client


@contextlib.asynccontextmanager
async def webhook(client):
    """Yield a queue of the alerts that a webhook on loopback gets."""
    found = asyncio.Queue()

    async def receive(request):
        found.put_nowait((await request.json())["data"])
        return web.Response()

    async with RawTestServer(receive, host="127.0.0.1") as server:
        made = await client.webhooks.create(str(server.make_url("/")))
        yield found
        await client.webhooks.delete(made.id)


async def use(client, days, **amounts):
    """Send each account's amount at noon on each day."""
    for day in days:
        await client.advance_clock(to=march(day, 12))
        await client.ingest([Event(account, "calls", amount) for account, amount in amounts.items()])


async def raised(client):
    return [(one.account, one.triggered_at.date()) for one in await client.list_alerts()]


@pytest.mark.long
async def test_an_account_gets_one_alert_in_each_window(tmp_path):
    async with site(tmp_path) as client, webhook(client) as hooked:
        for account in ("acme", "slow"):
            await client.subscribe(account, "pro")
        await use(client, range(1, 9), acme=100, slow=10)
        (alert,) = await client.list_alerts()
        assert (alert.account, alert.feature, alert.threshold_code) == ("acme", "api", "pace")
        assert (alert.used, alert.included, alert.left) == (700, 2_000, 1_300)
        assert abs(alert.runs_out_at - march(21)) < MINUTE
        assert abs(alert.period.end - march(32)) < MINUTE
        posted = await asyncio.wait_for(hooked.get(), 30)
        assert (posted["threshold_code"], posted["runs_out_at"][:16]) == ("pace", "2027-03-21T00:00")
        await client.subscribe("acme", "larger")
        await use(client, [9], acme=100)
    async with site(tmp_path, is_new=False) as client:
        await use(client, range(10, 26), acme=100)
        assert len(await raised(client)) == 1, "neither an upgrade nor a restart repeats the alert"
        await use(client, range(32, 35), acme=100)
        assert [day.month for _, day in await raised(client)] == [3, 4]
    checked = await asyncio.to_thread(CliRunner().invoke, cli, ["verify", "--data-dir", str(tmp_path)])
    assert checked.exit_code == 0, checked.output


async def test_credits_raise_an_alert_two_weeks_ahead_and_again_after_a_top_up(tmp_path):
    async with site(tmp_path) as client:
        await client.grant("acme", "api", 2_250, id="first")
        await use(client, range(1, 11), acme=100)
        assert await raised(client) == [("acme", march(9).date())]
        await client.grant("acme", "api", 600, id="second")
        await use(client, range(11, 17), acme=100)
        assert (await raised(client))[1:] == [("acme", march(15).date())]


async def test_a_daily_allowance_beside_other_grants_neither_hides_nor_repeats_the_alert(tmp_path):
    async with site(tmp_path) as client:
        await client.plans.create(Plan("bonus", {"api": Allowance(10, "day")}, kind="add_on"))
        await client.subscribe("monthly", "pro")
        await client.grant("prepaid", "api", 2_030)
        for account in ("monthly", "prepaid"):
            await client.subscribe(account, "bonus")
        await use(client, range(1, 11), monthly=100, prepaid=100)
        assert await raised(client) == [("monthly", march(8).date()), ("prepaid", march(9).date())]


async def test_a_long_advance_of_the_clock_misses_no_alert(tmp_path):
    async with site(tmp_path) as client:
        await client.subscribe("acme", "pro")
        await use(client, range(1, 4), acme=250)
        await client.advance_clock(to=march(40))
        assert await raised(client) == [("acme", march(4).date())]


@pytest.mark.long
async def test_the_leader_raises_alerts_by_itself_once_the_feature_asks_for_them(tmp_path):
    async with site(tmp_path) as client:
        await client.features.update(Feature("api", [Draw("calls")]))
        await client.subscribe("acme", "pro")
        await use(client, range(1, 7), acme=200)
        assert not await raised(client)
    async with site(tmp_path, is_new=False) as client, client.alerts.subscribe() as alerts:
        await client.features.update(Feature("api", [Draw("calls")], alert_on_pace=True))
        await client.entitlement("acme", "api")
        assert (await alerts.next(timeout=30)).threshold_code == "pace"


@pytest.mark.long
async def test_the_pace_has_the_rates_of_a_second_dimension(tmp_path):
    async with site(tmp_path) as client:
        keys = [DimensionFilter(key="model"), DimensionFilter(key="priced_as")]
        await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM, filters=keys))
        draw = Draw("tokens", by="priced_as", else_by="model", rates={"large": 10}, otherwise=1)
        await client.features.create(Feature("ai", [draw], alert_on_pace=True))
        await client.grant("acme", "ai", 2_250)
        for day in range(1, 11):
            await client.advance_clock(to=march(day, 12))
            await client.ingest([Event("acme", "tokens", 10, properties={"model": "large"})])
        assert await raised(client) == [("acme", march(9).date())]
        assert round((await client.entitlement("acme", "ai")).estimate.per_day) == 100
