"""The ledger posts the overage that nobody agreed to pay for a second time, and each interval keeps its own
overage.
"""

import contextlib
import datetime as dt

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci


def march(day, hour=0):
    return dt.datetime(2027, 3, day, hour, tzinfo=dt.UTC)


@contextlib.asynccontextmanager
async def site(folder):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2027-03-01")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("api", [Draw("calls")], alert_at_percent=[100]))
        await client.plans.create(Plan("free", {"api": Allowance(100)}, default=True))
        await client.plans.create(Plan("metered", {"api": Allowance(100, limit="soft")}))
        await client.plans.create(Plan("large", {"api": Allowance(10_000, limit="soft")}))
        await client.accounts.set_billing("acme", day=1, time_zone="UTC")
        yield client


async def use(client, day, amount, account="acme"):
    await client.advance_clock(to=march(day, 12))
    await client.ingest(Event(account, "calls", amount, id=f"day-{day}"))


async def posted(client, first, end):
    """Return the overage of some days, and its withheld part."""
    await client.entitlement("acme", "api")  # waits for a recount
    span = march(first), march(end)
    codes = "tallymark.overage.api", "tallymark.alerts.api"
    return tuple([(await client.query("acme", code, span)).value.sum for code in codes])


async def test_a_backdated_upgrade_makes_excess_payable_from_its_instant_on(tmp_path):
    async with site(tmp_path) as client:
        for day, amount in ((2, 130), (4, 7), (6, 50)):
            await use(client, day, amount)
        assert await posted(client, 1, 7) == (87, 87)
        assert len(await client.latest_alerts()) == 1
        await client.subscribe("acme", "metered", when=march(5))
        assert (await posted(client, 1, 5), await posted(client, 5, 7)) == ((37, 37), (50, 0))
        await client.ingest(Event("acme", "calls", 3, march(3)))
        await client.void("acme", "calls", id="day-6")
        assert (await posted(client, 1, 5), await posted(client, 5, 7)) == ((40, 40), (0, 0))


async def test_a_backdated_change_leaves_earlier_overage_at_its_time(tmp_path):
    """The earlier overage may be on an invoice already."""
    async with site(tmp_path) as client:
        await client.subscribe("acme", "metered")
        for day, amount in ((2, 130), (4, 7), (6, 50)):
            await use(client, day, amount)
        await client.subscribe("acme", "large", when=march(5))
        assert [await posted(client, day, day + 1) for day in (2, 4, 6)] == [(30, 0), (7, 0), (0, 0)]
        events = client.list_events("acme", march(1), march(7), metric_code="tallymark.overage.api")
        assert [one.value async for one in events] == [30, 7, 50, -50]


async def test_the_overage_of_a_trial_is_withheld_also_in_a_recount(tmp_path):
    async with site(tmp_path) as client:
        await client.subscribe("acme", "metered", trial_days=5, after_trial="continue")
        await use(client, 2, 130)
        await use(client, 8, 104)
        assert await posted(client, 1, 9) == (34, 30)
        await client.ingest(Event("acme", "calls", 7, march(3)))
        assert await posted(client, 1, 9) == (41, 37)
        (line,) = (await client.bill("acme")).features
        assert (line.over, line.over_hard_limit) == (41, 37)
