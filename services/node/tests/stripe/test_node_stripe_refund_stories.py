"""A refund that fails in a later month is taken back, whatever has happened to its credits meanwhile.

Nobody has a free allowance. A pack has $100 of credits. Usage is in cents, and the figures are in dollars.
"""

from decimal import Decimal

import pytest

from tallymark import AsyncClient, Draw, Feature, Unit

from ..bills.test_node_finance_stories import eventually, stripe_figures
from .shop_site import CENT, PLANS, running
from .test_node_payment_stories import unpaid

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    async with running(tmp_path / "data", monkeypatch, follows=True) as found:
        await found.client.plans.delete("free")
        await found.use(0, "globex")  # a join needs an account that exists
        yield found


async def follow(shop):
    """Deliver Stripe's events, and leave their second, in which the order of usage is open."""
    assert await shop.deliver() == []
    await shop.client.advance_clock(hours=1)


async def buy(shop, **terms):
    bought = shop.stripe.buy(shop.stripe.customer(), {"price_top_up": 10}, reference="acme", **terms)
    await follow(shop)
    return bought


async def take(shop, cents, account="acme"):
    assert await shop.take(cents, account)
    await shop.client.advance_clock(hours=1)


async def refund(shop, bought, percent):
    made = shop.stripe.refund(bought, percent)
    await follow(shop)
    return made


async def fail(shop, made):
    shop.stripe.fail_refund(made)
    await follow(shop)


async def close(shop, month):
    """Close a month on the 2nd of the next one, and return its figures."""
    await shop.move(f"{month + 1:02}-02")
    await shop.client.close_bills(f"2027-{month:02}")
    (figures,) = await stripe_figures(shop, month)
    return figures


async def test_a_refund_that_support_has_promised_is_booked_once_and_stays_when_it_fails(shop):
    bought = await buy(shop)
    await take(shop, 1_000)
    (pack,) = await shop.client.grants("acme", "ai")
    key = await shop.client.keys.create("support", ["credit"], accounts=["acme"])
    async with AsyncClient(shop.address, key=key.secret) as support:
        await support.change_grant("acme", "ai", pack.id, amount=Decimal(60))
    assert await close(shop, 3) == {"bought": 100, "used": -10, "refunded": -40, "closing": 50}
    made = await refund(shop, bought, 40)
    assert await close(shop, 4) == {"opening": 50, "closing": 50}
    await fail(shop, made)
    assert await close(shop, 5) == {"opening": 50, "closing": 50}


async def test_credits_that_come_back_are_used_at_their_own_price_before_a_cheaper_pack(shop):
    bought = await buy(shop)
    await buy(shop, percent_off=40)
    await take(shop, 5_000)
    first = await refund(shop, bought, 30)
    await refund(shop, bought, 20)
    await take(shop, 4_000)
    march = {"bought": 160, "used": -50 - 24, "refunded": -50, "closing": 36}
    assert await close(shop, 3) == march
    await fail(shop, first)
    await take(shop, 4_000)
    assert await close(shop, 4) == {"opening": 36, "used": -30 - 6, "refunded": 30, "closing": 30}
    assert await stripe_figures(shop, 3) == [march]


async def test_the_payer_gets_a_pack_whose_full_refund_fails_after_the_join(shop):
    made = await refund(shop, await buy(shop), 100)
    await shop.client.accounts.join("acme", into="globex")
    assert await close(shop, 3) == {"bought": 100, "refunded": -100}
    await fail(shop, made)
    await eventually(lambda: shop.balance("globex"), (10_000, 0))
    assert await shop.balance() == (0, 0)
    assert await close(shop, 4) == {"refunded": 100, "closing": 100}


async def test_moved_credits_of_a_deleted_feature_are_written_off_again_when_their_refund_fails(shop):
    bought = await buy(shop)
    await take(shop, 2_000)
    await shop.client.accounts.join("acme", into="globex")
    await take(shop, 3_000, "globex")
    for plan in ("pro", "top_up"):
        await shop.client.plans.delete(plan)
    await shop.client.features.delete("ai")
    assert await close(shop, 3) == {"bought": 100, "used": -50, "written_off": -50}
    made = await refund(shop, bought, 70)
    assert await close(shop, 4) == {"used": 20, "refunded": -70, "written_off": 50}
    await fail(shop, made)
    assert await close(shop, 5) == {"used": -20, "refunded": 70, "written_off": -50}


async def test_a_failed_refund_first_pays_for_what_a_greedy_payer_has_used(shop):
    bought = await buy(shop, percent_off=20, tax_percent=25)
    await take(shop, 2_000)
    first = await refund(shop, bought, 30)
    await shop.client.accounts.join("acme", into="globex")
    assert [await shop.take(2_500, "globex") for _ in range(3)] == [True, True, False]
    await shop.move("03-20")
    await refund(shop, bought, 40)
    await eventually(lambda: unpaid(shop), {"refunded_credits": 4_000})
    assert await close(shop, 3) == {"bought": 80, "used": -24, "refunded": -24 - 32}
    await fail(shop, first)
    await eventually(lambda: unpaid(shop), {"refunded_credits": 1_000})
    assert not await shop.take(1, "globex")
    assert await close(shop, 4) == {"used": -24, "refunded": 24}


@pytest.mark.parametrize("between", [0, 3_000])
async def test_the_payer_gets_its_credits_back_when_a_refund_after_the_buyers_erasure_fails(shop, between):
    bought = await buy(shop)
    await take(shop, 2_000)
    await shop.client.accounts.join("acme", into="globex")
    await shop.client.accounts.erase("acme")
    await shop.move("03-14")
    made = await refund(shop, bought, 50)
    await eventually(lambda: shop.balance("globex"), (3_000, 0))
    if between:
        await take(shop, between, "globex")
    await shop.move("03-20")
    await fail(shop, made)
    await eventually(lambda: shop.balance("globex"), (8_000 - between, 0))
    assert await close(shop, 3) == {"bought": 100, "used": -20 - between / 100, "closing": 80 - between / 100}


async def lower_the_moved_grant(shop, dollars, *, erases):
    await shop.client.accounts.join("acme", into="globex")
    await shop.move("03-14")
    (moved,) = await shop.client.grants("globex", "ai")
    await shop.client.change_grant("globex", "ai", moved.id, amount=Decimal(dollars))
    if erases:
        await shop.client.accounts.erase("acme")


@pytest.mark.parametrize("erases", [False, True])
async def test_a_small_refund_leaves_a_moved_grant_as_support_has_lowered_it(shop, erases):
    bought = await buy(shop)
    await take(shop, 2_000)
    await lower_the_moved_grant(shop, 30, erases=erases)
    assert await close(shop, 3) == {"bought": 100, "used": -20, "refunded": -50, "closing": 30}
    await refund(shop, bought, 10)
    assert await close(shop, 4) == {"opening": 30, "closing": 30}
    assert await shop.balance("globex") == (3_000, 0)
    await refund(shop, bought, 60)
    assert await close(shop, 5) == {"opening": 30, "refunded": -20, "closing": 10}
    assert await shop.balance("globex") == (1_000, 0)


@pytest.mark.parametrize("erases", [False, True])
async def test_a_refund_that_fails_leaves_a_moved_grant_as_support_has_lowered_it(shop, erases):
    bought = await buy(shop)
    await lower_the_moved_grant(shop, 60, erases=erases)
    assert await close(shop, 3) == {"bought": 100, "refunded": -40, "closing": 60}
    made = await refund(shop, bought, 50)
    assert await close(shop, 4) == {"opening": 60, "refunded": -10, "closing": 50}
    await fail(shop, made)
    assert await close(shop, 5) == {"opening": 50, "refunded": 10, "closing": 60}
    assert await shop.balance("globex") == (6_000, 0)


async def test_a_later_change_of_the_original_grant_wins_over_supports_also_after_an_erasure(shop):
    bought = await buy(shop)
    (pack,) = await shop.client.grants("acme", "ai")
    await lower_the_moved_grant(shop, 30, erases=False)
    await shop.client.change_grant("acme", "ai", pack.id, amount=Decimal(90))
    await shop.client.accounts.erase("acme")
    await shop.move("03-16")
    assert await shop.balance("globex") == (9_000, 0)
    await refund(shop, bought, 20)
    await eventually(lambda: shop.balance("globex"), (8_000, 0))


async def create_the_feature_again(shop):
    for plan in await shop.client.plans.list():
        await shop.client.plans.delete(plan.code)
    await shop.client.features.delete("ai")
    await shop.move("03-20")
    feature = Feature("ai", [Draw("calls", CENT)], unit=Unit("USD", 9), carry_debt=True)
    await shop.client.features.create(feature)
    await shop.client.plans.create(PLANS[2])


async def money_in_march(shop):
    await shop.move("03-30")
    lines = await stripe_figures(shop, 3)
    return [sum(one.get(name, 0) for one in lines) for name in ("bought", "refunded", "closing")]


@pytest.mark.parametrize(("percent_off", "refunded"), [(0, 0), (0, 10), (100, 0)])
async def test_a_checkout_is_not_granted_again_to_a_new_feature_with_the_same_code(
    shop, percent_off, refunded
):
    bought = await buy(shop, percent_off=percent_off)
    await take(shop, 4_000)
    await create_the_feature_again(shop)
    if refunded:
        await refund(shop, bought, refunded)
    assert await shop.compare() == []
    assert await money_in_march(shop) == [100 - percent_off, -refunded, 0]
    assert await shop.client.grants("acme", "ai") == []
