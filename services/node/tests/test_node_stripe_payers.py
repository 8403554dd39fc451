"""Which account a subscription at Stripe belongs to, and what is listed about its payments."""

import pytest
from services.node.tests.stripe_site import running

from tallymark_api.stripe import records

pytestmark = pytest.mark.long


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as found:
        yield found


@pytest.mark.ci
async def test_one_customer_pays_for_two_teams(site):
    first = await site.subscribe({"price_small": 1}, "red")
    payer = first["customer"]
    site.stripe.buy(payer, {"price_pack": 1}, reference="blue")
    second = await site.subscribe({"price_large": 1}, "blue", payer)
    assert (await site.left("red"), await site.left("blue")) == (1_000, 8_030)
    site.stripe.cancel(first)
    site.stripe.update(second, {"team": 3})
    assert (await site.deliver(), await site.compare()) == ([], [])
    assert (await site.plans("red"), await site.plans("blue")) == (["free"], ["team"])
    assert await site.customer("red") == await site.customer("blue") == payer
    await site.subscribe({"price_phone": 1}, None, payer)
    assert await site.listed() == ["no_account"]


async def test_a_subscription_waits_for_its_checkout(site):
    payer = (await site.subscribe({"price_small": 1}, "red"))["customer"]
    made = site.stripe.subscribe(payer, {"price_large": 1}, reference="blue")
    checkout = list(site.stripe.objects["checkout.session"].values())[-1]
    checkout |= {"status": "open", "subscription": None}
    with pytest.raises(AssertionError, match="isn't complete yet"):
        await site.deliver()
    checkout |= {"status": "complete", "subscription": made["id"]}
    await site.start()
    assert (await site.plans("red"), await site.plans("blue")) == (["small"], ["large"])


async def test_a_loaded_mapping_wins_over_references(site):
    payer = site.stripe.customer()
    await site.client.senders.set_customers({"acme": payer})
    await site.subscribe({"price_small": 1}, "cart 1", payer)
    await site.subscribe({"price_phone": 1}, "cart 2", payer)
    site.stripe.buy(payer, {"price_pack": 1}, reference="cart 3")
    assert (await site.deliver(), await site.plans(), await site.left()) == ([], ["phone", "small"], 1_030)
    assert len(await site.client.senders.customers()) == 1


async def test_a_loaded_customer_keeps_its_account_after_the_mapping_has_moved(site):
    payer = site.stripe.customer()
    await site.client.senders.set_customers({"acme": payer})
    site.stripe.cancel(await site.subscribe({"price_small": 1}, "cart 1", payer))
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1})
    assert await site.customer() == other["customer"]
    await site.move("03-14")
    site.stripe.buy(payer, {"price_pack": 1})
    await site.subscribe({"price_large": 1}, "cart 2", payer)
    assert (await site.left(), await site.customer()) == (8_030, payer)


async def test_a_changed_mapping_moves_the_subscription(site):
    made = await site.subscribe({"price_small": 1}, "cart 1")
    await site.client.senders.set_customers({"cart 1": "", "acme": made["customer"]})
    assert (await site.compare(), await site.plans()) == (["no_customer"], ["small"])


async def test_a_customer_that_is_mapped_later_has_its_plan_from_stripes_time(site):
    made = await site.subscribe({"team": 1}, None)
    await site.move("03-11 09:00")
    site.stripe.update(made, {"team": 2})
    assert await site.deliver() == ["no_account"]
    await site.move("03-12 09:00")
    await site.client.senders.set_customers({"acme": made["customer"]})
    await site.move("03-12 09:15")
    assert await site.lines() == [("team", 1, "03-10 14:00"), ("team", 2, "03-11 09:00")]
    assert await site.listed() == []


@pytest.mark.parametrize("status", ["canceled", "unpaid"])
async def test_a_returning_buyer_gets_the_plan_as_a_new_customer(site, status):
    first = await site.subscribe({"price_small": 1})
    await site.use(1_000)
    site.stripe.update(first, status=status)
    await site.deliver()
    await site.move("03-25 11:00")
    second = await site.subscribe({"price_small": 1})
    assert (await site.compare(), await site.left(), await site.customer()) == ([], 1_000, second["customer"])


async def test_an_edited_link_takes_nothing_from_a_subscriber(site):
    own = await site.subscribe({"price_large": 1})
    await site.use(3_000)
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1, "price_phone": 1})
    assert (await site.left(), await site.left(feature="phone")) == (5_000, 60)
    assert (await site.listed(), await site.customer()) == (["plan_conflict"], own["customer"])
    site.stripe.cancel(other)
    assert (await site.deliver(), await site.plans(), await site.left()) == ([], ["large"], 5_000)


async def test_a_later_customers_subscription_holds_once_the_first_one_ends(site):
    own = await site.subscribe({"price_large": 1})
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1})
    await site.move("03-25 09:00")
    site.stripe.cancel(own)
    assert (await site.deliver(), await site.customer()) == ([], other["customer"])
    assert (await site.lines())[:2] == [("large", 1, "03-10 14:00"), ("small", 1, "03-25 09:00")]


async def test_an_edited_link_does_not_keep_the_former_customer_out(site):
    own = await site.subscribe({"price_large": 1})
    site.stripe.cancel(own)
    await site.move("03-12")
    await site.subscribe({"price_small": 1})
    await site.start()
    await site.move("03-14")
    await site.subscribe({"price_large": 1}, customer=own["customer"])
    assert (await site.plans(), await site.customer()) == (["large"], own["customer"])


async def test_an_edited_link_does_not_lower_a_contract(site):
    await site.client.subscribe("acme", "large")
    await site.client.subscribe("tries", "large", trial_days=14)
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1})
    await site.subscribe({"price_small": 1}, "tries")
    assert (await site.listed(), await site.plans(), await site.plans("tries")) == (
        ["plan_conflict"],
        ["large"],
        ["small"],
    )
    site.stripe.cancel(other)
    assert (await site.deliver(), await site.plans()) == ([], ["large"])


async def test_subscribers_keep_their_plan_when_its_lookup_key_moves(site):
    made = await site.subscribe({"team": 5})
    site.stripe.transfer_lookup_key("team")
    await site.start()
    site.stripe.update(made, {made["items"]["data"][0]["price"]["id"]: 7})
    await site.subscribe({"team": 2}, "new")
    assert (await site.listed(), await site.left(), await site.left("new")) == ([], 3_500, 1_000)


async def test_paused_collection_and_disputes_are_listed(site):
    made = await site.subscribe({"price_small": 1})
    site.stripe.update(made, pause_collection={"behavior": "void", "resumes_at": None})
    assert (await site.deliver(), await site.plans()) == (["paused_collection"], ["small"])
    site.stripe.update(made, pause_collection=None)
    dispute = site.stripe.dispute(made)
    assert await site.deliver() == ["dispute"]
    await site.move("03-20")
    assert await site.listed() == []
    site.stripe.close_dispute(dispute, is_won=False)
    await site.move("03-20 00:15")
    await site.start()
    assert await site.listed() == ["dispute"]


async def test_an_erased_account_loses_its_links(site):
    made = await site.subscribe({"price_small": 1})
    await site.client.accounts.erase("acme")
    await site.move("03-10 14:15")
    assert not any(
        made["customer"].encode() in one.value for one in (await site.coordinator.range(records.PAYERS)).items
    )
