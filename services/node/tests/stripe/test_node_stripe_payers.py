"""Which account a subscription at Stripe belongs to, and what is listed about its payments."""

import pytest

from tallymark import Allowance, AsyncClient, Plan, UnavailableError
from tallymark_api.stripe import records
from tallymark_runtime.catalogs.reloaded_customers import all_reloaded

from .stripe_site import at, running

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


async def test_loading_the_mapping_of_a_checkout_makes_it_win(site):
    payer = (await site.subscribe({"price_small": 1}))["customer"]
    await site.client.senders.set_customers({"acme": payer})
    site.stripe.buy(payer, {"price_pack": 1}, reference="cart 1")
    await site.subscribe({"price_phone": 1}, "cart 2", payer)
    assert (await site.listed(), await site.plans(), await site.left()) == ([], ["phone", "small"], 1_030)
    assert len(await site.client.senders.customers()) == 1
    await site.client.senders.set_customers({"acme": ""})
    assert await all_reloaded(site.coordinator) == {}


async def test_the_followers_repeated_call_does_not_count_as_loading(site):
    payer = (await site.subscribe({"price_small": 1}, "red"))["customer"]
    await site.client.senders._set_customers({"red": payer}, None, is_followed=True)
    await site.subscribe({"price_large": 1}, "blue", payer)
    assert (await site.plans("red"), await site.plans("blue")) == (["small"], ["large"])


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


async def held(site, account="acme"):
    (one,) = await site.client.subscriptions(account)
    return one.plan, one.version, one.quantity, one.source


async def revise(site, code, price):
    await site.client.plans.update(Plan(code, {"api": Allowance(1_100)}, stripe_prices=[price]))


@pytest.mark.parametrize(
    ("prices", "end"),
    [({"price_large": 1}, "canceled"), ({"team": 4}, "canceled"), ({"team": 4}, "unpaid")],
)
async def test_a_subscription_by_hand_returns_after_the_buyers(site, prices, end):
    await site.client.subscribe("acme", "team", quantity=3)
    await revise(site, "team", "team")
    await site.move("03-12")
    other = await site.subscribe(prices)
    assert (await held(site))[3] == "stripe"
    await site.move("03-14")
    site.stripe.update(other, status=end)
    await site.move("03-14 00:05")
    assert (await site.deliver(), await held(site)) == ([], ("team", 1, 3, ""))
    assert (await site.lines())[-1] == ("team", 3, "03-14 00:00")
    await site.start()
    assert (await site.listed(), await held(site)) == ([], ("team", 1, 3, ""))


async def test_a_free_plan_by_hand_holds_whenever_its_upgrade_is_not_paid_for(site):
    await site.client.subscribe("acme", "free", source="app")
    await site.move("03-12")
    made = await site.subscribe({"price_small": 1})
    await site.client.change_subscription("acme", "small", overrides={"api": Allowance(2_000)})
    await revise(site, "small", "price_small")
    await site.move("03-14")
    site.stripe.update(made, status="unpaid")
    assert (await site.deliver(), await held(site)) == ([], ("free", 1, 1, "app"))
    await site.move("03-16")
    site.stripe.update(made, status="active", cancel_at_period_end=True)
    await site.deliver()
    await site.start()
    assert (await held(site), await site.left()) == (("small", 1, 1, "stripe"), 2_000)
    await site.move("04-12 00:05")
    assert (await site.deliver(), await held(site)) == ([], ("free", 1, 1, "app"))


async def test_a_buyers_downgrade_below_the_replaced_subscription_is_listed(site):
    await site.client.subscribe("acme", "small")
    await site.move("03-12")
    other = await site.subscribe({"team": 2})
    await site.move("03-13")
    site.stripe.update(other, {"team": 1})
    assert (await site.deliver(), await site.compare()) == (["plan_conflict"], ["plan_conflict"])


@pytest.mark.parametrize("is_buyer_first", [False, True])
async def test_an_unpaid_subscription_keeps_its_version_and_overrides(site, is_buyer_first):
    own = await site.subscribe({"price_large": 1})
    await site.client.change_subscription("acme", "large", overrides={"api": Allowance(9_000)})
    await revise(site, "large", "price_large")
    await site.move("03-11")
    if is_buyer_first:
        await site.subscribe({"price_small": 1})
    await site.move("03-12")
    site.stripe.update(own, status="unpaid")
    await site.move("03-13")
    if not is_buyer_first:
        await site.subscribe({"price_small": 1})
    await site.start()
    assert await site.plans() == ["small"]
    await site.move("03-14")
    site.stripe.update(own, status="active")
    await site.deliver()
    assert (await held(site), await site.left()) == (("large", 1, 1, "stripe"), 9_000)


@pytest.mark.parametrize("end", ["03-14", "03-26"])
async def test_the_rest_of_a_trial_returns_and_then_the_former_plan(site, end):
    await site.client.subscribe("acme", "team", quantity=2, source="sales")
    await site.move("03-11")
    await site.client.subscribe("acme", "large", quantity=1, trial_ends_at=at("03-25"))
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1})
    assert await site.plans() == ["small"]
    await site.move(end)
    site.stripe.cancel(other)
    assert await site.deliver() == []
    await site.start()
    (one,) = await site.client.subscriptions("acme")
    assert (one.plan, one.trial_ends_at) == (("large", at("03-25")) if end < "03-25" else ("team", None))
    await site.move("03-27")
    assert await held(site) == ("team", 1, 2, "sales")


async def test_a_trial_returns_though_a_call_fails(site, monkeypatch):
    await site.client.subscribe("acme", "free", source="app")
    await site.client.subscribe("acme", "small", trial_ends_at=at("03-25"))
    await site.move("03-12")
    other = await site.subscribe({"price_small": 1})
    await site.move("03-14")
    subscribe = AsyncClient.subscribe

    async def failing(client, *args, **options):
        if options["trial_ends_at"]:
            raise UnavailableError("no answer")
        return await subscribe(client, *args, **options)

    monkeypatch.setattr(AsyncClient, "subscribe", failing)
    site.stripe.cancel(other)
    with pytest.raises(AssertionError, match="no answer"):
        await site.deliver()
    await site.stop()
    monkeypatch.setattr(AsyncClient, "subscribe", subscribe)
    await site.start()
    assert await site.plans() == ["small"]
    await site.move("03-26")
    assert await held(site) == ("free", 1, 1, "app")


async def test_a_contract_by_hand_outlasts_the_cancellation_that_follows_it(site):
    await site.client.subscribe("acme", "free")
    await site.move("03-12")
    made = await site.subscribe({"price_small": 1})
    await site.move("03-14")
    await site.client.subscribe("acme", "large")
    site.stripe.cancel(made)
    assert (await site.deliver(), await site.plans()) == ([], ["large"])


async def test_a_trial_does_not_expose_the_contract_beneath_it(site):
    await site.client.subscribe("acme", "large")
    await site.client.subscribe("acme", "team", trial_days=14)
    await site.move("03-12")
    await site.subscribe({"price_small": 1})
    assert (await site.listed(), await site.plans()) == (["plan_conflict"], ["team"])


async def test_subscribers_keep_their_plan_when_its_lookup_key_moves(site):
    made = await site.subscribe({"team": 5})
    site.stripe.transfer_lookup_key("team")
    await site.start()
    site.stripe.update(made, {made["items"]["data"][0]["price"]["id"]: 7})
    await site.subscribe({"team": 2}, "new")
    assert (await site.listed(), await site.left(), await site.left("new")) == ([], 3_500, 1_000)


async def test_paused_collection_is_listed(site):
    made = await site.subscribe({"price_small": 1})
    site.stripe.update(made, pause_collection={"behavior": "void", "resumes_at": None})
    assert (await site.deliver(), await site.plans()) == (["paused_collection"], ["small"])
    site.stripe.update(made, pause_collection=None)
    assert await site.deliver() == []


async def test_an_erased_account_loses_its_links(site):
    made = await site.subscribe({"price_small": 1})
    await site.client.accounts.erase("acme")
    await site.move("03-10 14:15")
    assert not any(
        made["customer"].encode() in one.value for one in (await site.coordinator.range(records.PAYERS)).items
    )
