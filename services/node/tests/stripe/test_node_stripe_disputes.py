"""A lost dispute takes credits back as a refund does, and an open dispute stays listed."""

import msgspec
import pytest

from tallymark import Allowance, Event, Plan
from tallymark_api import limits
from tallymark_api.stripe import records
from tallymark_api.stripe.disputes import disputed_credits

from .stripe_site import at, running

pytestmark = pytest.mark.long

MINUTES = Plan("minutes", {"phone": Allowance(1_000, every=None)}, kind="pack", stripe_prices=["price_min"])


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as site:
        await site.client.plans.create(MINUTES)
        yield site


async def buy(site, used, account="acme"):
    bought = site.stripe.buy(site.stripe.customer(), {"price_min": 1}, reference=account)
    await site.deliver()
    await use(site, used, account)
    return bought


async def use(site, amount, account="acme"):
    await site.client.ingest(Event(account, "phone", amount))


async def left(site, account="acme"):
    return await site.left(account, "phone")


async def disputed(site):
    found = await disputed_credits(site.client, site.coordinator)
    return [(one.is_open, one.amount, one.used) for one in found]


def lose(site, bought, percent=100):
    dispute = site.stripe.dispute(bought, percent)
    site.stripe.close_dispute(dispute, is_won=False)
    return dispute


@pytest.mark.ci
async def test_a_dispute_is_listed_while_it_is_open_and_takes_the_credits_when_it_is_lost(site):
    dispute = site.stripe.dispute(await buy(site, 40))
    assert (await site.deliver(), await left(site)) == (["dispute"], 960)
    await site.move("05-20")
    await site.start()
    await use(site, 60)
    assert (await site.listed(), await disputed(site)) == (["dispute"], [(True, 1_000, 100)])
    site.stripe.close_dispute(dispute, is_won=False)
    assert (await site.deliver(), await left(site)) == ([], 0)
    await site.client.ingest(Event("acme", "phone", 5, at("05-19")))
    await site.client.advance_clock(days=400)
    account = await site.client.account_number("acme")
    (found,) = await disputed_credits(site.client, site.coordinator)
    assert found[:6] == (account, "phone", found.changed_ns, False, 1_000, 105)
    assert at("05-20").timestamp() <= found.changed_ns // 10**9 < at("05-20 00:10").timestamp()
    await site.client.advance_clock(days=31)
    assert (await site.compare(), await disputed(site)) == ([], [])


@pytest.mark.ci
async def test_partial_disputes_and_refunds_add_up_and_a_reversal_gives_credits_back(site):
    bought = await buy(site, 100)
    site.stripe.refund(bought, 20)
    dispute = lose(site, bought, 30)
    site.stripe.events = site.stripe.events[::-1] * 2
    assert (await site.deliver(), await left(site), await disputed(site)) == ([], 400, [(False, 300, 0)])
    site.stripe.refund(bought, 10)
    assert (await site.deliver(), await left(site)) == ([], 300)
    second = site.stripe.dispute(bought, 35)
    assert (await site.deliver(), await disputed(site)) == (["dispute"], [(True, 650, 50)])
    site.stripe.close_dispute(second, is_won=True)
    dispute["status"] = "appeal_under_review"
    assert (await site.deliver(), await left(site)) == (["dispute"], 300)
    site.stripe.close_dispute(dispute, is_won=True)
    assert (await site.deliver(), await left(site), await disputed(site)) == ([], 600, [])


async def test_a_won_dispute_keeps_an_amount_that_somebody_has_set(site):
    bought = await buy(site, 100)
    await site.client.change_grant("acme", "phone", f"stripe/{bought['id']}/price_min", amount=150)
    dispute = site.stripe.dispute(bought)
    await site.deliver()
    site.stripe.close_dispute(dispute, is_won=True)
    assert (await site.deliver(), await left(site)) == ([], 50)


async def test_a_dispute_follows_the_credits_through_joins(site):
    bought = await buy(site, 100)
    for payer in ("first", "second"):
        await site.client.grant(payer, "api", 1)
    await site.client.accounts.join("acme", into="first")
    await use(site, 20, "first")
    await site.client.accounts.separate("acme")
    await use(site, 3)
    await site.client.accounts.join("acme", into="second")
    await use(site, 400, "second")
    lose(site, bought, 90)
    assert (await site.deliver(), await left(site, "second")) == ([], 0)
    assert await disputed(site) == [(False, 900, 423)]


async def test_old_checkouts_lose_their_credits_without_events_and_after_changes_of_pack_and_mapping(site):
    bought, refunded = await buy(site, 100), await buy(site, 1, "other")
    await site.move("06-01")
    await site.client.plans.update(msgspec.structs.replace(MINUTES, stripe_prices=["price_new"]))
    await site.client.senders.set_customers({"heir": bought["customer"]})
    await site.start(follows=False)
    lose(site, bought)
    await site.move("08-01")
    site.stripe.refund(refunded)
    await site.start()
    assert (await site.listed(), await left(site), await left(site, "other")) == ([], 0, 0)
    assert await disputed(site) == [(False, 1_000, 100)]


async def test_a_checkout_that_finds_its_account_after_the_dispute_keeps_what_is_paid(site):
    bought = site.stripe.buy(site.stripe.customer(), {"price_min": 1})
    lose(site, bought, 75)
    assert await site.deliver() == ["dispute", "no_account"]
    await site.client.senders.set_customers({"acme": bought["customer"]})
    assert (await site.compare(), await left(site)) == ([], 250)


async def test_a_lost_dispute_of_a_subscription_is_listed_for_a_week_also_without_its_webhook(site):
    dispute = site.stripe.dispute(await site.subscribe({"price_small": 1}))
    await site.move("03-20")
    assert await site.listed() == ["dispute"]
    site.stripe.close_dispute(dispute, is_won=False)
    await site.move("03-20 00:15")
    await site.start()
    assert (await site.listed(), await site.plans(), await disputed(site)) == (["dispute"], ["small"], [])
    await site.move("03-28")
    assert await site.compare() == []


async def test_an_erased_account_leaves_the_records_of_its_disputes(site):
    bought = await buy(site, 100)
    site.stripe.dispute(bought)
    await site.deliver()
    before = await disputed(site)
    await site.client.accounts.erase("acme")
    assert await disputed(site) == before != []
    await site.move("03-10 14:15")
    assert await site.compare() == ["dispute"]
    assert await disputed(site) == before
    (stored,) = (await site.coordinator.range(records.DISPUTES)).items
    assert bought["id"].encode() not in stored.value


async def test_a_missing_permission_and_too_many_disputes_are_listed(site, monkeypatch):
    site.stand_in.api.forbidden = ("/v1/disputes",)
    lose(site, await buy(site, 100))
    assert (await site.deliver(), await site.compare(), await left(site)) == (["refused"], ["refused"], 900)
    site.stand_in.api.forbidden = ()
    monkeypatch.setattr(limits, "STRIPE_DISPUTES_MAX", 0)
    assert (await site.compare(), await left(site), await disputed(site)) == (["dispute"], 0, [])


async def test_a_pack_pays_debt_and_its_lost_dispute_reopens_the_debt_without_listing_it_twice(site):
    client = site.client
    await client.features.update(msgspec.structs.replace(await client.features.get("phone"), carry_debt=True))
    await buy(site, 1_300)
    await site.move("03-10 14:05")
    bought = await buy(site, 50)
    assert await left(site) == 650
    lose(site, bought)
    await site.deliver()
    assert (await client.entitlement("acme", "phone")).debt == 300
    assert await disputed(site) == [(False, 1_000, 50)]
