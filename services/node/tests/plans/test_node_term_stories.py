"""Stories on the test clock in which paid terms meet time zones, voids and migrations."""

import datetime as dt

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.long


def at(text):
    return dt.datetime.fromisoformat(f"2031-{text}").replace(tzinfo=dt.UTC)


def soft(amount, **more):
    return {"api": Allowance(amount, limit="soft", **more)}


async def left(client, account):
    return (await client.entitlement(account, "api")).left


@pytest.fixture
async def client(tmp_path):
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1, test_clock="2031-03-01")
    async with dev.running(settings) as node, AsyncClient(node.address) as found:
        await found.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        await found.features.create(Feature("api", [Draw("calls")]))
        yield found


@pytest.mark.parametrize(
    ("zone", "paid", "renewal"),
    [("America/New_York", "03-01 05:00", "04-01 04:00"), ("Asia/Tokyo", "03-31 15:00", "04-30 15:00")],
)
async def test_a_term_renews_at_the_customers_midnight(client, zone, paid, renewal):
    await client.plans.create(Plan("pro", soft(100)))
    await client.advance_clock(to=at(paid))
    found = await client.subscribe("acme", "pro", anchor=at(paid), time_zone=zone)
    assert found.term_ends_at == at(renewal)
    await client.advance_clock(to=at(renewal) + dt.timedelta(days=2))
    before = at(renewal) - dt.timedelta(seconds=1)
    await client.ingest([Event("acme", "calls", 110, before), Event("acme", "calls", 120, at(renewal))])
    assert await left(client, "acme") == 0
    assert [(await client.bill("acme", name)).features[0].over for name in ("last", "current")] == [10, 20]


async def test_a_void_early_in_a_prepaid_year_repays_a_later_months_overage(client):
    await client.plans.create(Plan("contract", soft(120, every="year"), term="year"))
    await client.subscribe("acme", "contract", anchor=at("03-01"), when=at("03-01"))
    for month, amount in (("03", 50), ("04", 50), ("05", 30)):
        await client.ingest(Event("acme", "calls", amount, id=month))
        await client.advance_clock(months=1, days=1)
        await client.close_bills(f"2031-{month}")
    await client.void("acme", "calls", id="03")
    await client.advance_clock(days=1)
    assert await left(client, "acme") == 40
    adjusted = [
        (line.period.start, feature.included, feature.over)
        for adjustment in (await client.bill("acme")).adjustments
        for line in adjustment.plans
        for feature in line.features
    ]
    assert sorted(adjusted) == [(at("03-01"), -50, 0), (at("05-01"), 10, -10)]


async def test_a_migration_reaches_paused_trial_and_yearly_subscribers_at_their_own_time(client):
    await client.plans.create(Plan("team", soft(100, per_seat=True)))
    deals = {
        "paused": {},
        "trial": {"trial_days": 14, "after_trial": "continue"},
        "special": {"overrides": soft(777)},
        "yearly": {"term": "year"},
    }
    for account, deal in deals.items():
        await client.subscribe(account, "team", quantity=5, anchor=at("03-01"), **deal)
    await client.advance_clock(days=2)
    await client.pause("paused")
    await client.plans.update(Plan("team", soft(80, per_seat=True)))
    await client.plans.migrate("team")
    await client.change_subscription("yearly", "team", quantity=6)
    await client.advance_clock(to=at("04-03"))
    await client.resume("paused")
    assert [await left(client, account) for account in deals] == [400, 400, 777, 600]
    await client.advance_clock(months=11)
    assert await left(client, "yearly") == 480
