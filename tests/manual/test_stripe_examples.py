"""The worked examples of docs/reference/stripe.md. Stripe is played by the stand-in.

Each test begins on 10 March 2027 at 14:00 UTC. The plans Free, Small, Large and Team are the site's.
"""

from fractions import Fraction

import pytest
from services.node.tests.stripe.stripe_site import at, running

from tallymark import AggType, Allowance, Draw, Event, Feature, MetricSchema, Plan

pytestmark = pytest.mark.ci

SMALL, LARGE, PRO, ULTRA = {"price_small": 1}, {"price_large": 1}, {"pro": 1}, {"ultra": 1}


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as site:
        for code, amount in {"pro": 600, "ultra": 6_000}.items():
            plan = Plan(code, {"api": Allowance(amount)}, stripe_prices=[code], on_upgrade="prorated")
            await site.client.plans.create(plan)
        stop_stripes_clock(site, "03-10 14:00")
        yield site


def seconds(time):
    return int(at(time).timestamp())


def stop_stripes_clock(site, time):
    """Let Stripe act at exactly this second, however slow the machine is."""
    site.stripe.now_s = lambda: seconds(time)


async def go(site, time):
    """Move both clocks, and deliver what Stripe has done meanwhile."""
    await site.move(time)
    stop_stripes_clock(site, time)
    site.stripe.catch_up()
    await site.deliver()


async def change(site, subscription, prices=None, **fields):
    """Change a subscription at Stripe, and return the causes of the mismatches."""
    site.stripe.update(subscription, prices, **fields)
    return await site.deliver()


async def has(site, account="acme"):
    """Return an account's plan, and the calls that it has left."""
    (plan,) = await site.plans(account)
    return plan, await site.left(account)


async def resets(site):
    return f"{(await site.client.entitlement('acme', 'api')).resets_at:%m-%d %H:%M}"


async def buy(site, *, amount, quantity=1, used=0, valid_days=None, is_delayed=False):
    """Define a pack of credits, let Acme buy and use it, and return the checkout."""
    await site.client.metrics.create(MetricSchema(code="credits", agg_type=AggType.SUM))
    await site.client.features.create(Feature("credits", [Draw("credits")]))
    features = {"credits": Allowance(amount, every=None)}
    await site.client.plans.create(
        Plan("top_up", features, kind="pack", stripe_prices=["top_up"], valid_days=valid_days)
    )
    customer = site.stripe.customer()
    checkout = site.stripe.buy(customer, {"top_up": quantity}, reference="acme", is_delayed=is_delayed)
    await site.deliver()
    if used:
        await site.client.ingest(Event("acme", "credits", used))
    return checkout


async def credits_left(site, account="acme"):
    await site.deliver()
    return await site.left(account, "credits")


# ---------------------------------------------------------------- subscriptions


async def test_a_subscription_from_checkout_to_cancellation(site):
    made = await site.subscribe(SMALL)
    assert await has(site) == ("small", 1_000)
    await site.use(1_000)
    await go(site, "04-10 13:59")
    assert await has(site) == ("small", 0)
    await go(site, "04-10 14:00")
    assert await has(site) == ("small", 1_000)
    await go(site, "04-20")
    await change(site, made, cancel_at_period_end=True)
    await go(site, "05-10 13:59")
    assert await site.plans() == ["small"]
    await go(site, "05-10 14:00")
    assert await site.plans() == ["free"]


async def test_a_yearly_price(site):
    site.stripe.price("price_year", interval="year")
    await site.subscribe({"price_year": 1})
    await site.use(8_000)
    assert (await has(site), await resets(site)) == (("large", 0), "04-10 14:00")
    await go(site, "04-10 14:00")
    assert await has(site) == ("large", 8_000)
    (ours,) = await site.client.subscriptions("acme")
    assert (f"{ours.anchor:%F}", f"{ours.term_ends_at:%F %R}") == ("2027-03-10", "2028-03-10 14:00")


async def test_an_upgrade_and_an_immediate_downgrade(site):
    made = await site.subscribe(SMALL)
    await site.use(900)
    await go(site, "03-15")
    await change(site, made, LARGE)
    assert await has(site) == ("large", 8_000 - 900) == ("large", 7_100)
    await site.use(2_100)
    await go(site, "03-20")
    await change(site, made, SMALL)
    assert (await has(site), await resets(site)) == (("small", 0), "04-10 14:00")
    (line,) = (await site.client.bill("acme")).features
    assert (line.included, line.over) == (3_000, 0)


async def test_a_prorated_upgrade(site):
    await go(site, "04-10 14:00")
    made = await site.subscribe(PRO)
    await go(site, "04-25 14:00")
    await change(site, made, ULTRA)
    assert await site.left() == 600 + (6_000 - 600) * 15 // 30 == 3_300
    await go(site, "05-10 14:00")
    assert await site.left() == 6_000


async def test_a_trial_of_14_days(site):
    await site.subscribe(SMALL, trial_days=14)
    await site.use(400)
    (ours,) = await site.client.subscriptions("acme")
    assert (ours.state, await site.left()) == ("trial", 600)
    await go(site, "03-24 14:00")
    (ours,) = await site.client.subscriptions("acme")
    assert (ours.state, await site.left(), await resets(site)) == ("active", 1_000, "04-24 14:00")
    assert (at("03-24 14:00") - at("03-10 14:00")).days == 14
    assert (await site.client.accounts.billing("acme")).day == 24


async def test_a_renewal_is_paid_late(site):
    made = await site.subscribe(SMALL)
    site.stripe.decline(made["customer"])
    await go(site, "04-10 16:00")
    await site.use(300)
    assert (made["status"], await has(site)) == ("past_due", ("small", 700))
    await go(site, "04-25 16:00")
    assert (made["status"], await site.plans()) == ("unpaid", ["free"])
    await site.use(50)
    await go(site, "04-28")
    site.stripe.pay_invoices(made["customer"])
    await site.deliver()
    assert (await has(site), await resets(site)) == (("small", 650), "05-10 14:00")
    assert await site.lines() == [("small", 1, "04-10 14:00")]


async def test_a_downgrade_at_the_renewal(site):
    await go(site, "04-10 14:00")
    made = await site.subscribe(PRO)
    await go(site, "05-09")
    site.stripe.update(made, ULTRA)
    site.stripe.schedule(made, PRO)
    await site.deliver()
    await site.client.advance_clock(to=at("05-10 14:00"))
    assert made["items"]["data"][0]["price"]["lookup_key"] == "ultra"
    assert await has(site) == ("pro", 600)
    await go(site, "05-10 15:00")
    assert await site.lines() == [("pro", 1, "05-10 14:00")]


async def test_changes_by_hand(site):
    await site.subscribe({"team": 2})
    await go(site, "03-12")
    await site.client.change_subscription(
        "acme", "team", quantity=5, overrides={"api": Allowance(700, per_seat=True)}
    )
    assert await site.left() == 3_500
    await site.compare()
    (ours,) = await site.client.subscriptions("acme")
    assert (ours.quantity, await site.left()) == (2, 1_400)


async def test_a_short_first_period(site):
    await site.subscribe(SMALL, anchor_s=seconds("03-24 14:00"))
    assert [(at("03-24") - at(start)).days for start in ("03-10", "02-24")] == [14, 28]
    assert await site.left() == 1_000 * 14 // 28 == 500
    await go(site, "03-24 14:00")
    assert await site.left() == 1_000


async def test_a_reset_of_the_billing_cycle(site):
    made = await site.subscribe(SMALL)
    await site.use(1_000)
    assert (await site.left(), await resets(site)) == (0, "04-10 14:00")
    await go(site, "03-20 09:00")
    await change(site, made, restarts=True)
    assert (await site.left(), await resets(site)) == (1_000, "04-20 09:00")


@pytest.mark.parametrize(("prorates", "carried"), [(True, 400), (False, 900)])
async def test_a_reset_with_a_rollover(site, prorates, carried):
    made = await site.subscribe({"price_saver": 1})
    await site.use(100)
    await go(site, "03-26 02:00")
    await change(site, made, restarts=True, prorates=prorates)
    assert await site.left() == 1_000 + carried == (1_400 if prorates else 1_900)
    assert carried == (500 if prorates else 1_000) - 100


async def test_a_second_subscription_for_one_day(site):
    older = await site.subscribe(SMALL)
    assert older["created"] == seconds("03-10 14:00")
    await site.use(900)
    await go(site, "03-12")
    newer = await site.subscribe(LARGE, customer=older["customer"])
    await site.use(50)
    await go(site, "03-13")
    site.stripe.cancel(newer)
    assert await site.deliver() == ["refilled"]
    assert (await has(site), await resets(site)) == (("small", 950), "04-10 14:00")


async def test_a_pause_ends_in_the_middle_of_a_period(site):
    pro, small = await site.subscribe(PRO), await site.subscribe(SMALL, "globex")
    await go(site, "03-20")
    for made in (pro, small):
        site.stripe.pause(made)
    await go(site, "04-25 14:00")
    for made in (pro, small):
        site.stripe.resume(made, restarts=False)
    await site.deliver()
    assert await resets(site) == "05-10 14:00"
    assert await site.left() == 600 * 15 // 30 == 300
    assert await site.left("globex") == 1_000


# ---------------------------------------------------------------- customers


async def test_one_customer_pays_for_two_teams(site):
    customer = (await site.subscribe(SMALL, "red"))["customer"]
    await site.subscribe(LARGE, "blue", customer)
    assert (await site.plans("red"), await site.plans("blue")) == (["small"], ["large"])
    assert await site.customer("red") == await site.customer("blue") == customer
    await site.subscribe({"team": 1}, None, customer)
    assert await site.listed() == ["no_account"]


async def test_the_reference_is_a_carts_id(site):
    customer = site.stripe.customer()
    await site.client.senders.set_customers({"acme": customer})
    await site.subscribe(SMALL, "cart-17", customer)
    assert (await site.plans(), await site.plans("cart-17")) == (["small"], ["free"])


async def test_a_stranger_names_acme_in_a_checkout(site):
    own = await site.subscribe(LARGE)
    await go(site, "03-12")
    other = await site.subscribe(SMALL)
    assert (await site.plans(), await site.listed()) == (["large"], ["plan_conflict"])
    assert await site.customer() == own["customer"]
    await go(site, "03-25")
    site.stripe.cancel(own)
    assert (await site.deliver(), await site.plans()) == ([], ["small"])
    assert await site.customer() == other["customer"]


async def test_a_checkout_meets_a_contract(site):
    for account in ("acme", "globex"):
        await site.client.subscribe(account, "team", quantity=4)
        assert await site.left(account) == 2_000
    await go(site, "03-12")
    await site.subscribe(SMALL)
    assert (await site.plans(), await site.listed()) == (["team"], ["plan_conflict"])
    made = await site.subscribe(LARGE, "globex")
    assert await has(site, "globex") == ("large", 8_000)
    await go(site, "03-20")
    site.stripe.cancel(made)
    await site.deliver()
    (ours,) = await site.client.subscriptions("globex")
    assert (ours.plan, ours.quantity) == ("team", 4)


async def test_a_checkout_interrupts_a_trial(site):
    await site.client.subscribe("acme", "large", trial_ends_at=at("03-25"))
    await go(site, "03-12")
    made = await site.subscribe(SMALL)
    assert await site.plans() == ["small"]
    await go(site, "03-14")
    site.stripe.cancel(made)
    await site.deliver()
    (ours,) = await site.client.subscriptions("acme")
    assert (ours.plan, ours.state, ours.trial_ends_at) == ("large", "trial", at("03-25"))


async def test_an_unpaid_subscription_returns(site):
    own = await site.subscribe(LARGE)
    await site.client.change_subscription("acme", "large", overrides={"api": Allowance(9_000)})
    await go(site, "03-12")
    await change(site, own, status="unpaid")
    await go(site, "03-13")
    await site.subscribe(SMALL)
    assert await site.plans() == ["small"]
    await go(site, "03-14")
    await change(site, own, status="active")
    assert await has(site) == ("large", 9_000)
    assert await site.lines() == [("small", 1, "03-13 00:00"), ("large", 1, "03-14 00:00")]


# ---------------------------------------------------------------- packs, refunds and disputes


async def test_three_packs_by_bank_debit(site):
    checkout = await buy(site, amount=1_000, quantity=3, valid_days=30, is_delayed=True)
    assert (checkout["created"], await credits_left(site)) == (seconds("03-10 14:00"), 0)
    await go(site, "03-15")
    site.stripe.pay(checkout)
    assert await credits_left(site) == 3_000
    (grant,) = await site.client.grants("acme", "credits")
    assert (f"{grant.expires_at:%m-%d}", grant.paid, grant.label) == ("04-14", True, "top_up")


async def test_a_payment_takes_37_days(site):
    checkout = await buy(site, amount=1_000, is_delayed=True)
    await go(site, "04-16 14:00")
    assert (seconds("04-16 14:00") - seconds("03-10 14:00")) // 86_400 == 37
    site.stripe.pay(checkout)
    assert (await credits_left(site), await site.compare()) == (0, ["late_payment"])
    await site.start()
    async with site.http.get("/v1/stripe") as response:
        (listed,) = (await response.json())["mismatches"]
    name = listed["detail"].rpartition("(")[2].removesuffix(")")
    assert listed["stripe_id"] == checkout["id"]
    await site.client.grant("acme", "credits", 1_000, id=name, paid=True)
    site.stripe.refund(checkout, 20)
    assert await credits_left(site) == 800


async def test_a_pack_beside_a_subscription(site):
    await buy(site, amount=1_000, quantity=0)
    site.stripe.price("price_small", cents=20_00)
    site.stripe.price("top_up", cents=10_00)
    made = await site.subscribe(SMALL, packs={"top_up": 1})
    (payment,) = site.stripe.objects["payment_intent"].values()
    assert (payment["amount"] / 100, site.stripe.refund(made, Fraction(100, 3))["amount"] / 100) == (30, 10)
    assert (await credits_left(site), await site.listed()) == (1_000, ["refund"])


async def test_a_pack_is_refunded_in_two_steps(site):
    checkout = await buy(site, amount=1_000, used=100)
    site.stripe.refund(checkout, 20)
    assert await credits_left(site) == 700
    assert [one.amount for one in await site.client.grants("acme", "credits")] == [800]
    site.stripe.refund(checkout)
    assert await credits_left(site) == 0
    (line,) = [one for one in (await site.client.bill("acme")).features if one.feature == "credits"]
    assert (line.included, line.over) == (100, 0)


async def test_a_refund_and_a_lost_dispute(site):
    checkout = await buy(site, amount=1_000, used=100)
    site.stripe.refund(checkout, 20)
    dispute = site.stripe.dispute(checkout, 30)
    assert (await credits_left(site), await site.listed()) == (700, ["dispute"])
    site.stripe.close_dispute(dispute, is_won=False)
    assert (await credits_left(site), await site.listed()) == (400, [])
    assert [one.amount for one in await site.client.grants("acme", "credits")] == [500]
    site.stripe.close_dispute(dispute, is_won=True)
    assert await credits_left(site) == 700


async def test_disputed_credits_are_used_already(site):
    checkout = await buy(site, amount=1_000, used=700)
    site.stripe.refund(checkout, 20)
    site.stripe.close_dispute(site.stripe.dispute(checkout, 30), is_won=False)
    assert await credits_left(site) == 0
    async with site.http.get("/v1/revenue") as response:
        found = await response.json()
    assert 1_000 * (100 - 20 - 30) // 100 == 500 == 700 - 200
    assert [(one["cause"], one["amount"]) for one in found["unpaid"]] == [("disputed_credits", "200")]


# ---------------------------------------------------------------- what is late or unknown


async def test_an_upgrade_during_an_outage(site):
    made = await site.subscribe(SMALL)
    await site.use(1_000)
    await site.start(follows=False)
    await site.move("03-15 10:00")
    stop_stripes_clock(site, "03-15 10:00")
    site.stripe.update(made, LARGE)
    site.stripe.events.clear()
    await site.move("03-16")
    await site.use(600)
    assert (await site.client.bill("acme")).features[0].over == 600
    await site.move("03-20")
    await site.start()
    bill = await site.client.bill("acme")
    assert (await site.lines())[-1] == ("large", 1, "03-15 10:00")
    assert (bill.features[0].included, bill.features[0].over) == (1_600, 0)


async def test_a_price_gets_its_plan_two_days_late(site):
    made = await site.subscribe(SMALL)
    await go(site, "03-12 09:00")
    assert (await change(site, made, {"price_new": 1}), await site.plans()) == (["unknown_price"], ["small"])
    await go(site, "03-14 09:00")
    await site.client.plans.update(Plan("large", {"api": Allowance(8_000)}, stripe_prices=["price_new"]))
    await go(site, "03-14 09:15")
    assert (await site.listed(), (await site.lines())[-1]) == ([], ("large", 1, "03-12 09:00"))
