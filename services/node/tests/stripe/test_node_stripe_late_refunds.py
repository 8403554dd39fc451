"""A refund or a lost dispute applies from its time at Stripe, whenever the server hears of it.

Acme is on Pro, has used the month's $20, and buys $10 of credits on 11 March. Amounts are cents.
"""

from decimal import Decimal
from unittest.mock import AsyncMock

import msgspec
import pytest

from tallymark_api.stripe import payments

from .shop_site import CENT, running
from .stripe_site import at

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, follows=True) as found:
        made = await found.subscribe({"price_pro": 1})
        await found.use(2_000)
        await found.client.account_number("globex", registers=True)
        await found.move("03-11")
        found.bought = found.stripe.buy(made["customer"], {"price_top_up": 1}, reference="acme")
        await found.deliver()
        yield found


@pytest.fixture(params=["at once", "after an outage"])
async def day(request, shop):
    """Return a function that lets the server hear of Stripe's news, if it follows, and moves to a day."""
    follows = request.param == "at once"
    if not follows:
        await shop.restart(follows=False)

    async def move(text):
        await shop.deliver() if follows else shop.stripe.events.clear()
        await shop.move(text)

    return move


async def caught_up(shop, account="acme"):
    """Return what is left and the overage, once the server has followed Stripe and compared again."""
    await shop.restart()
    assert (await shop.listed(), await shop.compare()) == ([], [])
    found = await shop.client.entitlement(account, "ai")
    return found.left / CENT, found.overage / CENT


async def use(shop, cents, time, account="acme"):
    await shop.move(time)
    await shop.use(cents, account)


@pytest.mark.ci
async def test_usage_after_a_refund_is_overage_and_usage_before_it_stays_covered(shop, day):
    await use(shop, 300, "03-12")
    await shop.move("03-13")
    shop.stripe.refund(shop.bought, 50)
    await day("03-14")
    await shop.use(100)
    await shop.move("03-15")
    shop.stripe.refund(shop.bought)
    await day("03-16")
    await shop.use(250)
    assert await caught_up(shop) == (0, 250)
    history = await shop.client.balance_history("acme", "ai")
    refunded = [(one.time.day, one.amount / CENT) for one in history.entries if one.kind == "refunded"]
    assert refunded == [(13, -500), (15, -100)]


async def test_usage_between_a_refund_and_its_failure_is_overage(shop, day):
    await shop.move("03-12")
    refund = shop.stripe.refund(shop.bought)
    await day("03-13")
    await shop.use(300)
    await shop.move("03-14")
    shop.stripe.fail_refund(refund)
    await day("03-15")
    await shop.use(400)
    assert await caught_up(shop) == (600, 300)


async def test_a_dispute_takes_the_credits_from_its_loss_until_its_reversal(shop, day):
    dispute = shop.stripe.dispute(shop.bought)
    await day("03-12")
    await shop.use(100)
    await shop.move("03-13")
    shop.stripe.close_dispute(dispute, is_won=False)
    await day("03-14")
    await shop.use(200)
    await shop.move("03-15")
    shop.stripe.close_dispute(dispute, is_won=True)
    await day("03-16")
    await shop.use(400)
    assert await caught_up(shop) == (500, 200)


async def test_a_grant_whose_events_are_gone_repeats_no_earlier_step(shop, monkeypatch):
    """The record of the dispute still has the grant, but doesn't say what it has followed."""
    dispute = shop.stripe.dispute(shop.bought, 50)
    await shop.deliver()
    await shop.move("03-12")
    shop.stripe.refund(shop.bought, 20)
    await shop.deliver()
    await use(shop, 700, "03-13")
    await shop.move("03-14")
    shop.stripe.close_dispute(dispute, is_won=False)
    await shop.deliver()
    for time in ("03-15", "03-16"):  # the server's cursor passes the loss
        await shop.move(time)
        await shop.compare()
    monkeypatch.setattr(payments, "read_grant", AsyncMock(return_value=None))
    await shop.restart()
    shop.stripe.refund(shop.bought, 10)
    await shop.deliver()
    assert await caught_up(shop) == (0, 0)


async def test_a_grant_that_somebody_lowers_after_a_refund_keeps_both_times(shop, day):
    await shop.move("03-12")
    shop.stripe.refund(shop.bought, 40)
    await day("03-13")
    await shop.use(700)
    await shop.move("03-14")
    await shop.client.change_grant(
        "acme", "ai", f"stripe/{shop.bought['id']}/price_top_up", amount=Decimal(1)
    )
    assert await caught_up(shop) == (0, 100)


@pytest.mark.parametrize(("percent", "payer", "overage"), [(50, (700, 0), 0), (100, (200, 0), 200)])
async def test_a_join_after_a_refund_moves_only_what_is_still_paid_for(shop, day, percent, payer, overage):
    await shop.move("03-12")
    shop.stripe.refund(shop.bought, percent)
    await day("03-13")
    await shop.use(200)
    await shop.move("03-14")
    await shop.client.accounts.join("acme", into="globex")
    await use(shop, 300 if percent == 100 else 100, "03-15", "globex")
    assert await caught_up(shop, "globex") == payer
    assert (await shop.client.entitlement("acme", "ai")).overage == overage * CENT


async def test_usage_of_a_paying_account_after_a_refund_becomes_its_debt(shop, day):
    await shop.client.accounts.join("acme", into="globex")
    await use(shop, 600, "03-12", "globex")
    await shop.move("03-13")
    shop.stripe.refund(shop.bought)
    await day("03-14")
    await shop.use(300, "globex")
    await caught_up(shop)
    assert await shop.balance("globex") == (0, 300)


async def test_a_closed_bill_gets_an_adjustment_for_a_refund_that_was_missed(shop):
    await shop.restart(follows=False)
    await shop.move("04-08")
    shop.stripe.refund(shop.bought)
    await use(shop, 300, "04-09")
    await shop.move("04-12")
    (bill,) = [one async for one in shop.client.bills((at("04-01"), at("04-11")), account="acme")]
    await shop.client.close_bills(bill.month, account="acme")
    shop.stripe.events.clear()
    await caught_up(shop)
    await shop.client.advance_clock(seconds=60)
    (bill,) = [one async for one in shop.client.bills((at("04-11"), at("05-11")), account="acme")]
    assert [(one.included, one.total) for one in bill.adjustments] == [(-300 * CENT, Decimal(3))]


async def test_a_refund_from_before_the_raw_events_applies_from_now_and_is_listed(shop):
    schema = await shop.client.metrics.get("calls")
    await shop.client.metrics.update(msgspec.structs.replace(schema, retain_raw_days=7))
    await shop.restart(follows=False)
    await use(shop, 100, "03-12")
    await shop.move("03-13")
    shop.stripe.refund(shop.bought)
    shop.stripe.events.clear()
    await use(shop, 200, "03-14")
    await shop.move("03-25")
    await shop.restart()
    found = await shop.listed(), await shop.client.entitlement("acme", "ai")
    assert (found[0], found[1].left, found[1].overage) == (["late_change"], 0, 0)


async def test_a_refund_from_before_the_paying_accounts_raw_events_is_listed(shop):
    """The buyer has no usage in that month, so only the paying account refuses the date."""
    schema = await shop.client.metrics.get("calls")
    await shop.client.metrics.update(msgspec.structs.replace(schema, retain_raw_days=7))
    await shop.client.accounts.join("acme", into="globex")
    await shop.move("04-11")
    await shop.restart(follows=False)
    await use(shop, 600, "04-12", "globex")
    await shop.move("04-13")
    shop.stripe.refund(shop.bought)
    shop.stripe.events.clear()
    await use(shop, 200, "04-14", "globex")
    await shop.move("04-25")
    await shop.restart()
    assert (await shop.listed(), await shop.balance("globex")) == (["late_change"], (0, 0))
