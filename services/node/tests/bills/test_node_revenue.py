"""`check revenue` lists each unpaid unit under one cause, and each definition that allows a leak."""

import json

import pytest

from tallymark import AggType, Allowance, DimensionFilter, Draw, Event, Feature, MetricSchema, Plan
from tallymark_node.cli.definitions.commands import TEMPLATES
from tallymark_node.stand_in.server import KEY

from ..stripe.stripe_site import at, running

pytestmark = pytest.mark.ci

UNCHECKED = {"tallymark.unchecked": "true"}


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, webhook_allow_private=True) as found:
        yield found


async def check(site, **query):
    async with site.http.get("/v1/revenue", params=query) as response:
        found = await response.json()
    assert found["unanswered"] == []
    return found


async def unpaid(site, **query):
    rows = (await check(site, **query))["unpaid"]
    return {row["cause"]: {one["account"]: int(one["amount"]) for one in row["accounts"]} for row in rows}


async def test_a_month_with_a_trial_a_hard_limit_and_debt_has_each_unit_once(site):
    client = site.client
    await client.subscribe("acme", "small", trial_days=5)
    await client.subscribe("paying", "small")
    await site.move("03-11 09:00")
    await site.use(1_400)
    await site.use(1_400, "paying")
    await site.move("03-17 09:00")
    await site.use(130)  # on the free plan's 100
    await client.features.update(Feature("api", [Draw("api")], carry_debt=True))
    await site.move("03-18 09:00")
    await site.use(50)
    await client.grant("acme", "api", 20)
    causes = {"trial_overage": {"acme": 400}, "over_hard_limit": {"acme": 30}, "open_debt": {"acme": 30}}
    assert await unpaid(site) == causes

    await site.move("07-20 09:00")  # the month is shed
    await client.close_bills("2027-04")
    assert await unpaid(site) == {"open_debt": {"acme": 30}}
    assert await unpaid(site, period="2027-04") == causes
    await site.use(7, time="03-12 09:00")
    assert await unpaid(site, period="all") == causes | {"trial_overage": {"acme": 407}}


async def test_all_accounts_count_and_the_largest_are_named(site):
    await site.client.ingest([Event(f"free-{over}", "api", 100 + over) for over in range(101)])
    (row,) = (await check(site, accounts=2))["unpaid"]
    assert (row["feature"], row["amount"], row["account_count"]) == ("api", "5050", 100)
    assert [one["account"] for one in row["accounts"]] == ["free-100", "free-99"]


async def test_unchecked_takes_count_once_at_the_rate_and_in_the_month_of_their_time(site):
    client = site.client

    def feature(rate):
        return Feature(
            "ai", [Draw("tokens", by="model", rates={"large": rate}, otherwise=1)], Allowance(None)
        )

    async def unchecked(**query):
        return [(row["requests"], row["amount"]) for row in (await check(site, **query))["unchecked"]]

    await client.metrics.create(
        MetricSchema(code="tokens", agg_type=AggType.SUM, filters=[DimensionFilter(key="model")])
    )
    await client.features.create(feature(10))
    await site.move("03-20 09:00")
    await client.features.update(feature(100))
    await site.move("04-02 09:00")
    large = UNCHECKED | {"model": "large"}
    events = [
        Event("acme", "tokens", 4, at("04-01 09:00"), large, id="april"),
        Event("acme", "tokens", 2, at("03-15 09:00"), large, id="cheap"),
        Event("acme", "tokens", 3, at("03-25 09:00"), large, id="expensive"),
        Event("globex", "tokens", 5, at("03-25 09:00"), UNCHECKED, id="small"),
        Event("acme", "tokens", 9, at("03-25 09:00"), {"model": "large"}, id="checked"),
    ]
    await client.ingest(events)
    await client.ingest([*events, Event("acme", "tokens", 1, properties=UNCHECKED)])
    await client.amend("acme", "tokens", id="expensive", value=8)
    await site.start()
    assert await unchecked(period="2027-03") == [(3, "325")]
    assert await unchecked(period="2027-04") == [(2, "401")]
    assert await unpaid(site) == {}


async def test_reports_on_no_invoice_and_disputed_credits_are_listed(site):
    client, stripe = site.client, site.stripe
    stripe.price("price_overage", meter="overage")
    url = f"{site.stand_in.url}/v1/billing/meter_events"
    await client.senders.create(
        "tallymark.overage.api", event_name="overage", kind="stripe", url=url, secret=KEY
    )
    subscription = await site.subscribe({"price_small": 1, "price_overage": 0})
    await client.subscribe("no-customer", "small")
    bought = stripe.buy(stripe.customer(), {"price_pack": 1}, reference="thief")
    await site.deliver()
    for account, amount in (("acme", 1_070), ("no-customer", 1_005), ("thief", 112)):
        await site.use(amount, account)
    await site.move("03-11 09:00")
    stripe.cancel(subscription)
    dispute = stripe.dispute(bought)
    await site.deliver()
    await site.move("03-12 09:00")
    reports = {"uninvoiced": {"acme": 70}, "unreported": {"no-customer": 5}}
    assert await unpaid(site) == reports | {"disputed_credits": {"thief": 12}}
    assert 'late = "next_invoice"' in [one["line"] for one in (await check(site))["leaks"]]
    stripe.close_dispute(dispute, is_won=True)
    await site.deliver()
    assert await unpaid(site) == reports


async def test_overage_that_stripe_sells_needs_a_sender(site):
    async def unsent():
        return [one["code"] for one in (await check(site))["leaks"] if "no sender" in one["detail"]]

    assert await unsent() == ["api"]
    await site.client.senders.create("tallymark.overage.api", url=site.stand_in.url)
    assert await unsent() == []


async def test_a_closed_leak_stays_listed_until_the_subscribers_are_migrated(site):
    async def commands():
        return [one["command"] for one in (await check(site))["leaks"] if one["code"] == "small"]

    await site.client.subscribe("acme", "small")
    assert await commands() == [None, None]
    safe = Allowance(1_000, limit="soft", trial_overage=0)
    await site.client.plans.update(Plan("small", {"api": safe}, on_upgrade="whole"))
    assert await commands() == ["tallymark plans migrate small"]
    await site.client.plans.migrate("small")
    assert await commands() == []


@pytest.mark.parametrize("words", [*(("init", name) for name in TEMPLATES), ("rates", "gpt-4o")])
def test_templates_have_no_leak(tally, tmp_path, words):
    path = tmp_path / "tallymark.toml"
    tally(*words, "--file", path)
    assert json.loads(tally("--json", "apply", path, "--check", status=1).stdout)["leaks"] == []


FILE = """
[metrics.jobs]
aggregation = "sum"
[features.work]
draws = ["jobs"]
unit = {{ name = "USD", decimals = 2 }}
{}
[plans.crew]
{}
[plans.crew.features.work]
amount = 20
limit = "soft"
{}
"""


def test_apply_warns_until_the_file_states_a_value_and_the_command_shows_the_same(tally, tmp_path):
    path = tmp_path / "tallymark.toml"

    def warnings(*lines):
        path.write_text(FILE.format(*lines))
        return [line.removeprefix("warning: ") for line in tally("apply", path, "--yes").stderr.splitlines()]

    found = warnings("", "", "")
    assert set(found) < set(tally("check", "revenue", status=1).stdout.splitlines())
    debt, trial, upgrade = (line.split("`")[1] for line in found)
    assert warnings(debt, upgrade, trial) == []
    assert warnings("carry_debt = false", 'on_upgrade = "whole"', 'trial_overage = "unlimited"') == []
    tally("check", "revenue")

    tally("subscribe", "[bold]acme", "crew", "--trial-days", 14)
    tally("send", "[bold]acme", "jobs", 125_050)
    shown = " ".join(tally("check", "revenue", status=1).stdout.split())
    assert "work overage in trials $1,230.50 1 [bold]acme ($1,230.50)" in shown
    assert "last-month" in tally("check", "revenue", "--period", "last", status=1).stderr
    tally("check", "revenue", "--from", "2020-01-01", "--to", "2020-02-01")
