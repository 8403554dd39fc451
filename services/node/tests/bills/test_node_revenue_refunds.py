"""`check revenue` lists the used credits that were paid back, each once. A pack has 1,000 credits."""

import pytest

from tallymark import Allowance, Draw, Event, Feature, Plan

from ..stripe.stripe_site import running
from .test_node_revenue import unpaid

pytestmark = pytest.mark.long


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as found:
        await found.client.features.update(Feature("phone", [Draw("phone")], carry_debt=True))
        pack = {"phone": Allowance(1_000, every=None)}
        await found.client.plans.create(Plan("minutes", pack, kind="pack", stripe_prices=["minutes"]))
        await found.move("03-10 15:00")
        yield found


async def use(site, amount, account="acme", **fields):
    assert (await site.client.ingest(Event(account, "phone", amount, **fields))).ok
    await site.client.advance_clock(seconds=5)


async def buy(site, used):
    bought = site.stripe.buy(site.stripe.customer(), {"minutes": 1}, reference="acme")
    await site.deliver()
    await use(site, used, id="call")
    return bought


async def listed(site, period="all"):
    """Let a change at Stripe apply, which it does from the end of its second, and return the causes."""
    await site.client.advance_clock(seconds=5)
    await site.deliver()
    return await unpaid(site, period=period)


async def join(site, payer):
    await site.client.account_number(payer, registers=True)
    await site.client.accounts.join("acme", into=payer)


def refunded(**amounts):
    return {"refunded_credits": amounts}


@pytest.mark.ci
async def test_used_credits_are_listed_in_the_month_of_their_refund_until_it_fails(site):
    bought = await buy(site, 900)
    site.stripe.refund(bought, 10)
    assert await listed(site) == {}
    site.stripe.refund(bought, 10)
    assert await listed(site) == refunded(acme=100)
    await site.move("05-02")
    rest = site.stripe.refund(bought, 80)
    assert await listed(site) == refunded(acme=900)
    await site.start()
    months = [await listed(site, month) for month in ("2027-03", "2027-04", "2027-05")]
    assert (months, await unpaid(site)) == ([refunded(acme=100), {}, refunded(acme=800)], refunded(acme=800))
    site.stripe.fail_refund(rest)
    assert await listed(site) == refunded(acme=100)


async def test_a_paid_grant_that_is_lowered_by_hand_is_listed_without_stripe_and_a_gift_is_not(site):
    await site.start(follows=False)
    client = site.client
    for account, is_paid in (("acme", True), ("gifted", False)):
        await client.grant(account, "phone", 1_000, id="credits", paid=is_paid)
        await use(site, 700, account, id="call")
        await use(site, 100, account)
        await client.change_grant(account, "phone", "credits", amount=0)
    assert await unpaid(site) == refunded(acme=800)
    await client.void("acme", "phone", id="call")
    await site.move("09-01")  # the month is shed
    assert (await unpaid(site), await unpaid(site, period="2027-03")) == ({}, refunded(acme=100))
    await client.change_grant("acme", "phone", "credits", amount=100)
    assert await unpaid(site, period="all") == {}


async def test_debt_that_a_refund_reopens_is_no_refunded_usage(site):
    await use(site, 300)
    site.stripe.refund(await buy(site, 50))
    assert await listed(site) == {"open_debt": {"acme": 300}} | refunded(acme=50)


async def test_a_refund_and_a_dispute_of_one_payment_each_have_their_own_credits(site):
    bought = await buy(site, 900)
    site.stripe.refund(bought, 20)
    await listed(site)
    await site.move("04-05")
    dispute, disputed = site.stripe.dispute(bought, 30), {"disputed_credits": {"acme": 300}}
    assert await listed(site) == refunded(acme=100) | disputed
    site.stripe.close_dispute(dispute, is_won=False)
    assert await listed(site) == refunded(acme=100) | disputed
    assert (await listed(site, "2027-03"), await listed(site, "2027-04")) == (refunded(acme=100), disputed)
    await site.client.advance_clock(days=431)
    await site.compare()
    assert await listed(site) == refunded(acme=400)


async def test_a_grant_that_is_lowered_during_its_dispute_is_listed_once(site):
    bought = await buy(site, 900)
    dispute = site.stripe.dispute(bought, 50)
    await site.deliver()
    await site.client.change_grant("acme", "phone", f"stripe/{bought['id']}/price_of_minutes", amount=0)
    assert await listed(site) == {"disputed_credits": {"acme": 400}} | refunded(acme=500)
    site.stripe.close_dispute(dispute, is_won=True)
    assert await listed(site) == refunded(acme=900)


@pytest.mark.parametrize("at_stripe", [True, False])
async def test_a_join_is_no_refund_and_a_later_refund_is_listed_where_the_credits_were_used(site, at_stripe):
    bought = await buy(site, 300)
    await join(site, "first")
    await use(site, 20, "first", id="own")
    await site.client.accounts.separate("acme")
    await use(site, 3)
    await join(site, "second")
    await use(site, 400, "second")
    assert await listed(site) == {}
    if at_stripe:
        site.stripe.refund(bought, 90)
    else:
        await site.client.change_grant("acme", "phone", f"stripe/{bought['id']}/price_of_minutes", amount=100)
    assert await listed(site) == refunded(acme=203, first=20, second=400)
    await site.client.void("acme", "phone", id="call")
    await site.start()
    assert await listed(site) == refunded(second=20 + 3 + 400 - 100)


async def test_a_dispute_of_moved_credits_is_no_refund(site):
    bought = await buy(site, 300)
    await join(site, "payer")
    await use(site, 400, "payer")
    site.stripe.close_dispute(site.stripe.dispute(bought), is_won=False)
    assert await listed(site) == {"disputed_credits": {"acme": 700}}


async def test_an_erasure_is_no_refund_and_a_refund_afterwards_is_listed_under_the_number(site):
    bought, number = await buy(site, 900), str(await site.client.account_number("acme"))
    site.stripe.refund(bought, 5)
    await listed(site)
    await site.client.accounts.erase("acme")
    assert await listed(site) == {}
    rest = site.stripe.refund(bought, 95)
    assert await listed(site) == refunded(**{number: 900})
    site.stripe.fail_refund(rest)
    assert await listed(site) == {}


async def test_a_dispute_that_is_lost_after_an_erasure_is_listed_once(site):
    dispute = site.stripe.dispute(await buy(site, 900))
    await site.deliver()
    await site.client.accounts.erase("acme")
    await site.move("03-12")
    site.stripe.close_dispute(dispute, is_won=False)
    assert await listed(site) == {"disputed_credits": {"(erased)": 900}}
