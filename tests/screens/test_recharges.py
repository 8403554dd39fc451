"""What support and a customer see of recharges, and the prices of grants and packs in the forms."""

from decimal import Decimal

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Feature, MetricSchema, Plan, Unit
from tallymark_node import dev
from tallymark_node.config import Settings

from .browser import browser
from .customer_scene import shown
from .test_plans import ADMIN, confirm, submit

pytestmark = pytest.mark.long

RULE = {"below": 200, "credits": 1_000, "price": Decimal("9.90"), "currency": "USD", "monthly_max": 50}


@pytest.fixture
async def world(tmp_path):
    """Return a client of a server at which acme has a rule, a tab, and the address of the screens."""
    settings = Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN, test_clock="2027-03-10T12:00:00Z")
    async with (
        dev.running(settings) as node,
        AsyncClient(node.address, key=ADMIN) as client,
        browser() as page,
    ):
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("ai", [Draw("calls")], name="AI", unit=Unit("credits")))
        await client.recharges.set("acme", "ai", **RULE)
        yield client, page, f"http://{node.api_address}/"
        assert [error for error in page.errors if "status of 4" not in error] == []  # refusals


async def opened(client):
    """Let a refusal make a recharge due, and return its id."""
    assert not await client.take("acme", "calls", 1_001)
    (state,) = await client.recharges.list("acme")
    return state.open.id


async def fail_three_times(client):
    for _ in range(3):
        await client.advance_clock(hours=25)
        await client.recharges.failed(await opened(client))


async def test_support_sees_the_rule_and_what_became_of_its_recharges(world):
    client, page, base = world
    recharge = await opened(client)
    await client.advance_clock(days=3)
    text = await page.go(f"{base}#/accounts/acme")
    assert "AI\t200 credits\t1,000 credits for $9.90\t$0.00 of $50.00" in text
    assert "overdue AI: a recharge of 2,000 credits for $19.80 has waited" in text
    assert (recharge in text, "A recharge is due, 0 credits left" in text) == (True, True)
    assert await page.violations() == []

    await client.recharges.paid(recharge, "payment-17")
    assert await client.take("acme", "calls", 1_500)
    await fail_three_times(client)
    text = await page.go(f"{base}#/operations")
    assert ("rule for recharges set\tAI: 9.90 USD" in text, "recharge failed" in text) == (True, True)
    text = await page.go(f"{base}#/accounts/acme")
    for words in (
        "$19.80 of $50.00",
        "Three payments in a row have failed",
        "Recharges are paused",
        "paid $19.80",
    ):
        assert words in text
    assert "this month\trule" not in await page.go(f"{base}#/accounts/globex")


async def test_a_customer_reads_the_rule_in_a_sentence(world):
    client, page, base = world
    rule = "falls below 200 credits, you automatically buy 1,000 credits for $9.90, up to $50.00 a month"
    await page.load(f"{base}customer#token={await client.keys.token('acme', expires_in=864_000)}")
    text = await shown(page, rule)
    assert ("payment" in text, "buys a multiple of that" in text) == (False, True)
    recharge = await opened(client)
    await page.run("document.querySelector('tallymark-usage').refresh()")
    await shown(page, "A payment of $19.80 is under way.")
    await client.recharges.failed(recharge)
    await client.recharges.set("acme", "ai", **RULE | {"below": 0, "currency": "CHF"})
    await fail_three_times(client)
    await page.load(f"{base}customer#token={await client.keys.token('acme')}")
    text = await shown(page, "Automatic recharge is paused, because your last payments failed.")
    assert "When your balance runs out, you automatically buy 1,000 credits for CHF 9.90" in text


async def test_a_grant_gets_a_price(world):
    client, page, base = world
    await page.go(f"{base}#/accounts/acme")
    await submit(page, "New grant", "Grant the amount", {"amount": "500", "price": "4.5"})
    await page.text_with("together with its currency")
    await submit(page, "New grant", "Grant the amount", {"amount": "500", "price": "4.5", "currency": "eur"})
    assert "bought for €4.50" in await confirm(page, "Grant the amount")
    (grant,) = await client.grants("acme", "ai")
    assert (grant.paid, grant.price, grant.currency) == (True, Decimal("4.50"), "EUR")


async def test_the_form_puts_a_gift_before_bought_credits(world):
    client, page, base = world
    await page.go(f"{base}#/accounts/acme")
    for fields, is_first in (({"paid": True}, False), ({}, True), ({"priority": "0"}, True)):
        await submit(page, "New grant", "Grant the amount", {"amount": "500", **fields})
        assert ("it is used before credits" in await confirm(page, "Grant the amount")) == is_first
    assert [one.priority for one in await client.grants("acme", "ai")] == [50, 10, 0]
    await page.text_with("priority 10")


async def test_a_packs_price_is_divided(world):
    client, page, base = world
    await client.features.create(Feature("images"))
    included = dict.fromkeys(["ai", "images"], Allowance(5, every=None))
    await client.plans.create(Plan("pack", included, kind="pack", price_percent={"ai": 70, "images": 30}))
    assert "ai=70, images=30" in await page.go(f"{base}#/plans")
    await page.go(f"{base}#/plans/pack")
    await submit(page, "Change this plan", "Change the plan", {"percents": "ai=60, images=40"})
    assert "ai=70, images=30 → ai=60, images=40" in await confirm(page, "Change the plan")
    assert (await client.plans.get("pack")).price_percent == {"ai": 60, "images": 40}
