"""Credits that a join has moved stay right when one of the accounts is erased.

The shops and their units are those of `test_node_finance_stories`.
"""

from decimal import Decimal

import pytest

from ..features.test_node_draws import at
from ..stripe import stripe_site
from ..stripe.test_node_payment_stories import unpaid
from .test_node_finance_stories import (  # noqa: F401
    buy_at_stripe,
    eventually,
    load,
    shop,
    stripe_figures,
    stripe_shop,
)

# ruff: noqa: F811
pytestmark = pytest.mark.long


async def settles_at(shop, account, dollars, closing):
    """Wait until an account has some dollars left, and June closes with an amount."""

    async def read():
        left = (await shop.client.entitlement(account, "ai")).left / 10**6
        return left, (await shop.figures(6)).get("closing", 0)

    await eventually(read, (dollars, closing))


@pytest.mark.parametrize("payers", [["globex"], ["globex", "initech"]], ids=len)
async def test_late_usage_draws_on_credits_that_erased_payers_have_returned(shop, payers):
    await shop.buy(100, 90)
    await shop.go_to(5, 20)
    for payer in payers:
        await shop.join("acme", payer)
        await shop.use(1_000, account=payer)
        await shop.client.accounts.separate("acme")
    for payer in payers:
        await shop.erase(payer)
    await shop.close_month(5)
    await shop.use(4_000, at(5, 10))
    left = 60 - 10 * len(payers)
    await settles_at(shop, "acme", left, left * 0.9)
    await shop.use(10_000)
    await eventually(shop.unpaid, {"open_debt": 100 - left})


async def test_late_usage_reaches_the_credits_behind_an_erased_account(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 20)
    await shop.join("acme", "globex")
    await shop.use(1_000, account="globex")
    await shop.client.accounts.separate("acme", move_credits=False)
    await shop.join("globex", "initech")
    await shop.erase("globex")
    await shop.close_month(5)
    await shop.use(4_000, at(5, 10))
    await settles_at(shop, "initech", 50, 45)


@pytest.mark.parametrize(("amount", "left"), [(None, 100), (70, 70), (20, 20), (0, 0)])
async def test_a_revert_gives_the_payer_what_the_erased_buyer_has_paid_for(shop, amount, left):
    await shop.buy(100, 90)
    await shop.go_to(5, 20)
    await load(shop, 4_000, at(5, 10))
    await shop.join("acme", "globex")
    if amount is not None:
        await shop.change(amount)
    await shop.erase()
    await shop.close_month(5)
    await shop.client.loads.revert("calls", "logs")
    await settles_at(shop, "globex", left, left * 0.9)


async def test_a_change_and_late_usage_both_pass_an_erased_payer(shop):
    await shop.buy(100, 90)
    await shop.go_to(5, 20)
    await shop.join("acme", "globex")
    await shop.use(1_000, account="globex")
    await shop.change(90)
    await shop.client.accounts.separate("acme")
    await shop.erase("globex")
    await shop.close_month(5)
    await shop.use(2_000, at(5, 10))
    await settles_at(shop, "acme", 60, 54)
    await shop.change(50)
    await settles_at(shop, "acme", 20, 18)
    await shop.use(1_000, at(5, 11))
    await settles_at(shop, "acme", 10, 9)


async def test_the_payer_keeps_an_amount_that_support_has_given_its_grant(shop):
    await shop.buy(100, 90)
    await shop.join("acme", "globex")
    await shop.change(80)
    (moved,) = await shop.client.grants("globex", "ai")
    await shop.client.change_grant("globex", "ai", moved.id, amount=30 * 10**6)
    await shop.erase()
    await shop.go_to(6, 2)
    await settles_at(shop, "globex", 30, 27)


async def erase_a_joined_buyer(shop, cents):
    """Acme buys $50, uses some, joins Globex, and is erased. Return the purchase."""
    bought = await buy_at_stripe(shop)
    await shop.use(cents)
    await shop.use(500, "globex")  # its free $5
    await shop.client.accounts.join("acme", into="globex")
    await shop.client.accounts.erase("acme", wait=60)
    await shop.move("03-13")
    return bought


async def test_refunds_after_the_buyers_erasure_take_the_moved_credits(stripe_shop):
    shop = stripe_shop
    bought = await erase_a_joined_buyer(shop, 1_000)
    for day, percent, cents in [("03-14", 40, 2_000), ("03-15", 20, 1_000)]:
        shop.stripe.refund(bought, percent)
        assert await shop.deliver() == []
        await shop.move(day)
        await eventually(lambda: shop.balance("globex"), (cents, 0))
    assert await stripe_figures(shop, 3) == [{"bought": 50, "used": -10, "refunded": -30, "closing": 10}]


async def test_the_payer_owes_what_it_uses_after_an_erased_buyers_refund(stripe_shop):
    shop = stripe_shop
    shop.stripe.refund(await erase_a_joined_buyer(shop, 0))
    await shop.deliver()
    await shop.move("03-14")
    await shop.use(5_000, "globex")
    await shop.move("03-15")
    assert await unpaid(shop) == {"open_debt": 5_000}


async def test_an_erased_buyers_lost_dispute_takes_the_moved_credits_and_is_listed_once(stripe_shop):
    shop = stripe_shop
    dispute = shop.stripe.dispute(await erase_a_joined_buyer(shop, 1_000))
    await shop.use(1_500, "globex")
    await shop.move("03-14")
    shop.stripe.close_dispute(dispute, is_won=False)
    await shop.deliver()
    await shop.move("03-15")
    await eventually(lambda: shop.balance("globex"), (0, 0))
    assert sum((await unpaid(shop)).values()) == 2_500


@pytest.mark.parametrize(
    "steps",
    [
        "refund, erase acme",
        "refund, join, erase acme",
        "join, refund, erase acme",
        "refund, join, leave, erase globex",
        "join, refund, leave, erase globex",
        "join, refund, erase acme, erase globex",
        "join, refund, separate, erase acme",
    ],
)
async def test_a_refund_that_fails_after_an_erasure_comes_back_as_at_stripe(stripe_shop, steps):
    shop, accounts = stripe_shop, stripe_shop.client.accounts
    bought = await buy_at_stripe(shop)
    await shop.use(1_000)
    await shop.use(500, "globex")  # its free $5
    for day, step in enumerate(steps.split(", "), 13):
        await shop.move(f"03-{day}")
        if step == "refund":
            refund = shop.stripe.refund(bought, 60)
            await shop.deliver()
            if steps.startswith("join"):
                await eventually(lambda: shop.balance("globex"), (1_000, 0))
        elif step == "join":
            await accounts.join("acme", into="globex")
        elif step in {"separate", "leave"}:
            await accounts.separate("acme", move_credits=step == "separate")
        else:
            await accounts.erase(step.split()[1], wait=60)
    await shop.move("04-02")
    await shop.client.close_bills("2027-03")
    shop.stripe.fail_refund(refund)
    await shop.deliver()
    await shop.move("04-03")
    if steps.endswith(("join, erase acme", "join, refund, erase acme")):
        await eventually(lambda: shop.balance("globex"), (4_500, 0))  # with April's free $5
        assert await stripe_figures(shop, 4) == [{"opening": 10, "refunded": 30, "closing": 40}]
    else:
        assert await stripe_figures(shop, 4) == [{"refunded": 30, "written_off": -30}]


@pytest.mark.parametrize("heir", [None, "initech"])
async def test_a_refund_shows_after_the_erasure_of_a_payer_that_has_kept_the_credits(stripe_shop, heir):
    shop, accounts = stripe_shop, stripe_shop.client.accounts
    bought = await buy_at_stripe(shop)
    await shop.use(1_000)
    await shop.use(500, "globex")  # its free $5
    await shop.use(500, "initech")
    await accounts.join("acme", into="globex")
    await accounts.separate("acme", move_credits=False)
    if heir:
        await accounts.join("globex", into=heir)
    await accounts.erase("globex", wait=60)
    await shop.move("04-02")
    shop.stripe.refund(bought, 90)
    await shop.deliver()
    await shop.move("04-03")
    await shop.compare()
    rest = {"opening": 40} if heir else {"written_off": 40}
    assert await stripe_figures(shop, 4) == [{"refunded": -45, "used": 5, **rest}]
    assert await unpaid(shop) == {"refunded_credits": 500}
    await eventually(lambda: shop.balance("initech"), (500, 0))  # April's free $5


@pytest.mark.parametrize("dollars", [40, 20])
async def test_an_erased_grant_stays_as_low_as_support_has_set_it(stripe_shop, dollars):
    shop = stripe_shop
    bought = await buy_at_stripe(shop)
    (pack,) = (one for one in await shop.client.grants("acme", "ai") if one.paid)
    await shop.client.change_grant("acme", "ai", pack.id, amount=Decimal(dollars))
    await shop.move("03-14")
    refund = shop.stripe.refund(bought, 60)
    await shop.deliver()
    await shop.client.accounts.erase("acme", wait=60)
    await shop.move("04-02")
    shop.stripe.fail_refund(refund)
    await shop.deliver()
    await shop.move("04-03")
    assert await stripe_figures(shop, 3) == [{"bought": 50, "refunded": -30, "written_off": -20}]
    back = {"refunded": dollars - 20, "written_off": 20 - dollars}
    assert await stripe_figures(shop, 4) == [back if dollars > 20 else {}]


async def test_an_erasure_leaves_the_payer_what_support_has_given_back_after_a_refund(stripe_shop):
    shop = stripe_shop
    bought = await buy_at_stripe(shop)
    await shop.use(500, "globex")  # its free $5
    shop.stripe.refund(bought, 60)
    await shop.deliver()
    await shop.move("03-14")
    (pack,) = (one for one in await shop.client.grants("acme", "ai") if one.paid)
    await shop.client.change_grant("acme", "ai", pack.id, amount=Decimal(45))
    await load(shop, 1_000, stripe_site.at("03-13"))
    await shop.client.accounts.join("acme", into="globex")
    await shop.client.accounts.erase("acme", wait=60)
    await shop.client.loads.revert("calls", "logs")
    await eventually(lambda: shop.balance("globex"), (4_500, 0))
