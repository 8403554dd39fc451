"""The roll-forward has Stripe's payments and refunds in their months, whenever the server hears of them.

Acme has used March's free $5, and buys $50 of credits on 11 March.
"""

import asyncio
import csv
import io
import json
from decimal import Decimal
from unittest.mock import AsyncMock

import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from tallymark import Allowance, Draw, Feature, MetricSchema, Plan
from tallymark_api.stripe import payments
from tallymark_node.main import cli

from ..bills.test_node_roll_forward import figures_of
from .shop_site import running
from .stripe_site import at

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    async with running(tmp_path / "data", monkeypatch, follows=True) as found:
        await found.use(500)
        await found.move("03-11")
        found.bought = found.stripe.buy(found.stripe.customer(), {"price_top_up": 5}, reference="acme")
        await found.deliver()
        await found.move("03-12")
        yield found


def name_of(month):
    return f"{at('03-01').year}-{month:02}"


async def line(shop, month):
    (feature,) = (await shop.client.roll_forward(name_of(month))).features
    (found,) = feature.lines
    return found


async def figures(shop, month):
    return figures_of(await line(shop, month))


@pytest.mark.ci
async def test_a_refund_of_used_credits_is_stripes_refund_and_leaves_no_revenue(shop):
    await shop.use(4_500)
    await shop.move("03-20")
    shop.stripe.refund(shop.bought)
    await shop.deliver()
    assert await figures(shop, 3) == {"bought": 50, "refunded": -50}


async def test_a_refund_that_fails_after_its_grants_events_are_gone_is_owed_again_and_listed(
    shop, monkeypatch
):
    refund = shop.stripe.refund(shop.bought, 20)
    assert await shop.deliver() == []
    await shop.move("04-02")
    monkeypatch.setattr(payments, "read_grant", AsyncMock(return_value=None))
    shop.stripe.fail_refund(refund)
    assert await shop.deliver() == ["refund"]
    assert await figures(shop, 4) == {"opening": 40, "refunded": 10, "closing": 50}


async def test_a_refund_that_fails_and_a_lost_dispute_are_in_their_own_months(shop):
    await shop.use(1_200)
    refund = shop.stripe.refund(shop.bought, 20)
    await shop.deliver()
    await shop.move("04-02")
    shop.stripe.fail_refund(refund)
    await shop.deliver()
    await shop.move("05-02")
    shop.stripe.close_dispute(shop.stripe.dispute(shop.bought), is_won=False)
    await shop.deliver()
    assert await figures(shop, 3) == {"bought": 50, "used": -12, "refunded": -10, "closing": 28}
    assert await figures(shop, 4) == {"opening": 28, "refunded": 10, "closing": 38}
    assert await figures(shop, 5) == {"opening": 38, "used": 12, "lost": -50}


async def buy_a_bundle(shop):
    """Buy $5 of credits and 100 pictures for $10."""
    await shop.client.metrics.create(MetricSchema(code="images"))
    await shop.client.features.create(Feature("pictures", [Draw("images")]))
    bundle = {"ai": Allowance(Decimal(5), every=None), "pictures": Allowance(100, every=None)}
    terms = {"stripe_prices": ["price_bundle"], "price_percent": {"ai": 33, "pictures": 67}}
    await shop.client.plans.create(Plan("bundle", bundle, kind="pack", **terms))
    bought = shop.stripe.buy(shop.stripe.customer(), {"price_bundle": 1}, reference="acme")
    await shop.deliver()
    return bought


async def test_a_partial_refund_of_two_features_ties_to_the_cent(shop):
    bought = await buy_a_bundle(shop)
    assert shop.stripe.refund(bought, 15)["amount"] == 150  # 49.5 and 100.5
    await shop.deliver()
    found = await shop.client.roll_forward(name_of(3))
    assert sum(one.refunded for feature in found.features for one in feature.lines) == Decimal("-1.50")


@pytest.mark.parametrize("codes", [["pictures"], ["ai", "pictures"]], ids=len)
async def test_a_refund_takes_back_what_a_deleted_feature_has_written_off(shop, codes):
    bought = await buy_a_bundle(shop)
    for plan in ("bundle", *("free", "pro", "top_up") * ("ai" in codes)):
        await shop.client.plans.delete(plan)
    for code in codes:
        await shop.client.features.delete(code)
    await shop.move("04-02")
    shop.stripe.refund(bought, 50)
    assert await shop.deliver() == []
    await shop.move("04-03")
    ai, pictures = (await shop.client.roll_forward(name_of(4))).features
    assert figures_of(*pictures.lines) == {"refunded": -3.35, "written_off": 3.35}
    assert figures_of(*ai.lines)["refunded"] == -1.65


@pytest.mark.parametrize("is_erased", [False, True])
async def test_a_refund_that_arrives_after_the_closing_corrects_its_month(shop, is_erased):
    await shop.use(1_500)
    if is_erased:
        await shop.client.accounts.erase("acme", wait=60)
    await shop.restart(follows=False)
    await shop.move("03-30")
    shop.stripe.refund(shop.bought, 70)
    await shop.move("04-02")
    await shop.client.close_bills(name_of(3))
    march = await line(shop, 3)
    await shop.restart()
    await shop.compare()
    april = await line(shop, 4)
    expected = [("refunded", name_of(3), -35), *[("written_off", name_of(3), 35)] * is_erased]
    assert [(one.kind, one.month, one.amount) for one in april.movements] == expected
    assert (await line(shop, 3), april.closing) == (march, 0)


async def test_the_command_and_the_routes_have_the_same_figures(shop, tmp_path):
    async def command(*words):
        words = ["--server", shop.address, *map(str, words)]
        result = await asyncio.to_thread(CliRunner().invoke, cli, words)
        assert result.exit_code == 0, result.output
        return result.stdout

    async def get(path, **query):
        async with shop.http.get(path, params={"month": name_of(3), **query}) as response:
            assert response.status == 200, await response.text()
            return await response.text()

    await shop.use(1_200)
    words = "grants", "roll-forward", name_of(3)
    shown = " ".join((await command(*words)).split())
    assert "can change until the month is closed" in shown
    assert "bought 50.00 used -12.00" in shown
    document = json.loads(await get("/v1/roll-forward"))
    assert json.loads(await command("--json", *words)) == document
    assert document["features"][0]["lines"][0]["closing"] == "38.00"
    for by in ("account", "grant"):
        assert await command(*words, "--by", by) == await get("/v1/roll-forward/export", by=by)
    rows = csv.DictReader(io.StringIO(await command(*words, "--by", "grant")))
    assert next(rows)["stripe_id"] == shop.bought["payment_intent"]
    shop.stripe.refund(shop.bought, 10)
    await shop.deliver()
    await shop.move("03-20")
    (pack,) = (one for one in await shop.client.grants("acme", "ai") if one.paid)
    await shop.client.change_grant("acme", "ai", pack.id, amount=Decimal(38))
    rows = csv.DictReader(io.StringIO(await command(*words, "--by", "grant")))
    refunds = {one["by_hand"]: one["amount"] for one in rows if one["kind"] == "refunded"}
    assert refunds == {"": "-5.00", "yes": "-7.00"}
    await command(*words, "--output", tmp_path / "credits.parquet")
    (row,) = pq.read_table(tmp_path / "credits.parquet").to_pylist()
    assert (row["account"], row["used"], row["closing"], row["debt"]) == ("acme", -12, 26, None)
