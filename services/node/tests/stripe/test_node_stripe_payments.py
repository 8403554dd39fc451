"""Every payment reaches the balance: packs, recharges, and grants with a PaymentIntent's id."""

from decimal import Decimal

import aiohttp
import msgspec
import pytest

from tallymark import AggType, Allowance, Draw, Feature, MetricSchema, Plan
from tallymark_api.stripe import records
from tallymark_api.stripe.disputes import disputed_credits
from tallymark_api.stripe.paid_grants import find_grants
from tallymark_node.stand_in.invoices import charge
from tallymark_node.stand_in.server import KEY
from tallymark_protocol.definitions.payments import Returned, hashed

from .shop_site import CENT, running
from .stripe_site import at
from .test_node_stripe_refund_stories import create_the_feature_again, money_in_march

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch, follows=True) as found:
        found.acme = found.stripe.customer()
        yield found


async def pay(shop, due, **changes):
    """Charge Acme's saved method as an application does, and return the PaymentIntent."""
    form = {"amount": due["amount"], "currency": due["currency"].lower(), "customer": shop.acme}
    form |= {"payment_method": "pm_1", "confirm": "true", "off_session": "true"}
    form |= {"metadata[tallymark_recharge]": due["id"], **changes}
    url, headers = f"{shop.stand_in.url}/v1/payment_intents", {"Authorization": f"Bearer {KEY}"}
    async with aiohttp.request("POST", url, data=form, headers=headers) as response:
        assert response.status in {200, 402}, await response.text()
    return [*shop.stripe.objects["payment_intent"].values()][-1]


async def due(shop):
    """Let Acme use $4 of its $5, and return its recharge."""
    await shop.agree()
    await shop.use(400)
    (found,) = await shop.posts()
    return found


async def buy(shop, prices=None, **terms):
    bought = shop.stripe.buy(shop.acme, prices or {"price_top_up": 1}, reference="acme", **terms)
    await shop.deliver()
    return bought


async def payments(shop, feature="ai", account="acme"):
    return [
        (one.price, one.currency, one.stripe_id)
        for one in await shop.client.grants(account, feature)
        if one.paid
    ]


async def left(shop, account="acme"):
    return (await shop.balance(account))[0]


async def upgrade(shop):
    """Start as after an upgrade from a release that has followed Stripe until now."""
    await shop.coordinator.delete(records.PAYMENTS)
    await shop.restart()


# ---------------------------------------------------------------- recharges


@pytest.mark.ci
async def test_a_recharge_is_granted_once_under_its_payments_id(shop):
    payment = await pay(shop, await due(shop))
    shop.stripe.events *= 2
    assert (await shop.deliver(), await shop.compare(), await left(shop)) == ([], [], 1_100)
    assert await payments(shop) == [(10, "USD", payment["id"])]
    assert (await shop.open_price(), (await shop.state()).rule.spent) == (None, 10)
    await shop.client.change_grant("acme", "ai", payment["id"], amount=Decimal(7))
    assert (await shop.compare(), await left(shop)) == ([], 800)


async def test_a_recharge_without_its_webhook_is_found_within_a_quarter_of_an_hour(shop):
    await pay(shop, await due(shop))
    shop.stripe.events.clear()
    await shop.use(600, time="03-10 14:00:50")
    await shop.move("03-10 14:15")
    assert (await shop.listed(), await shop.balance()) == ([], (500, 0))


async def test_a_comparison_finds_a_recharge_if_the_key_may_not_read_events(shop):
    shop.stand_in.api.forbidden = ("/v1/events",)
    await pay(shop, await due(shop))
    shop.stripe.events.clear()
    await shop.compare()
    assert await left(shop) == 1_100


async def test_a_debit_starts_its_credits_when_it_succeeds_even_after_a_failure(shop):
    shop.stripe.debited.add(shop.acme)
    payment = await pay(shop, await due(shop))
    assert (await shop.deliver(), await shop.compare(), await shop.open_price()) == ([], [], 10)
    shop.stripe.settle(payment, succeeds=False)
    await shop.deliver()
    assert (await shop.open_price(), (await shop.state()).rule.failures) == (None, 1)
    await shop.move("03-14 09:00")
    shop.stripe.settle(payment, succeeds=True)
    shop.stripe.events.clear()
    await shop.move("03-14 09:15")
    await shop.listed()
    (grant,) = (one for one in await shop.client.grants("acme", "ai") if one.paid)
    assert at("03-14 09:00") <= grant.paid_at == grant.starts_at < at("03-14 09:01")
    assert (await shop.state()).rule.spent == 10


async def test_the_stand_in_declines_a_test_card_and_refunds_a_recharge(shop):
    async def act(action, **form):
        async with aiohttp.request(
            "POST", f"{shop.stand_in.url}/{action}", data={"account": "acme", **form}
        ) as response:
            return next(one for one in (await response.text()).split() if one.startswith("cus_"))

    shop.acme = await act("buy", price="price_top_up")
    await act("refund")
    await shop.deliver()
    recharge = await due(shop)
    await pay(shop, recharge, payment_method="pm_card_chargeCustomerFail")
    assert (await shop.deliver(), (await shop.state()).rule.failures) == ([], 1)
    await pay(shop, recharge)
    assert (await shop.deliver(), await left(shop)) == ([], 1_100)
    await act("refund")
    assert (await shop.deliver(), await left(shop)) == ([], 100)


async def test_a_decline_counts_once_however_often_it_is_heard(shop):
    shop.stripe.decline(shop.acme)
    await pay(shop, await due(shop))
    shop.stripe.events *= 3
    await shop.deliver()
    await shop.restart()
    assert (await shop.compare(), (await shop.state()).rule.failures, await left(shop)) == ([], 1, 100)


@pytest.mark.ci
async def test_a_refund_and_a_lost_dispute_take_a_recharge_back_and_charge_nobody(shop):
    payment = await pay(shop, await due(shop))
    await shop.deliver()
    await shop.use(500)
    shop.stripe.refund(payment, 30)
    assert (await shop.deliver(), await left(shop)) == ([], 300)
    shop.stripe.close_dispute(shop.stripe.dispute(payment, 70), is_won=False)
    assert (await shop.deliver(), await shop.balance(), await shop.posts()) == ([], (0, 0), [])
    (found,) = await disputed_credits(shop.client, shop.coordinator)
    assert (found.amount, found.used) == (700 * CENT, 400 * CENT)


async def test_a_payment_that_is_refunded_before_it_is_heard_of_gives_nothing(shop):
    shop.stripe.refund(await pay(shop, await due(shop)))
    shop.stripe.events.reverse()
    await shop.move("03-10 14:05")
    await shop.use(300)
    assert (await shop.deliver(), await shop.balance()) == ([], (0, 200))


@pytest.mark.parametrize(
    ("changes", "listed", "price"),
    [
        ({"amount": 1_190}, [], (10, "USD")),
        ({"amount": 100}, ["recharge_price"], (1, "USD")),
        ({"amount": 100_000}, ["recharge_price"], (1_000, "USD")),
        ({"currency": "eur"}, ["recharge_price"], (10, "EUR")),
    ],
)
async def test_a_payment_beyond_the_price_is_tax_and_a_wrong_one_is_listed(shop, changes, listed, price):
    payment = await pay(shop, await due(shop), **changes)
    assert (await shop.deliver(), await left(shop)) == (listed, 1_100)
    assert await payments(shop) == [(*price, payment["id"])]


async def test_a_payment_with_a_wrong_id_or_of_an_erased_account_is_listed(shop):
    recharge = await due(shop)
    mistyped = await pay(shop, recharge | {"id": "rc_ai_mistyped"})
    assert (await shop.deliver(), await left(shop)) == (["refused"], 100)
    await shop.client.accounts.erase("acme")
    payment = await pay(shop, recharge)
    assert await shop.deliver() == ["erased", "refused"]
    shop.stripe.refund(payment)
    assert await shop.compare() == ["refused"]
    shop.stripe.refund(mistyped)
    assert await shop.compare() == []


# ---------------------------------------------------------------- packs


@pytest.mark.ci
async def test_a_pack_starts_at_its_payment_although_its_webhook_is_lost(shop):
    await shop.subscribe({"price_pro": 1}, customer=shop.acme)
    await shop.use(2_000)
    await shop.move("03-20 14:00")
    await shop.listed()
    shop.stripe.buy(shop.acme, {"price_top_up": 1}, reference="acme")
    shop.stripe.events.clear()
    await shop.move("03-20 14:01")
    await shop.use(600)
    assert await shop.balance() == (0, 0)
    await shop.move("03-20 14:15")
    await shop.listed()
    assert (await left(shop), (await shop.client.entitlement("acme", "ai")).overage) == (400, 0)


@pytest.mark.parametrize(
    ("percents", "prices"), [({}, ["7.50", "7.50"]), ({"ai": 80, "sms": 20}, ["12", "3"])]
)
async def test_a_packs_grants_share_what_was_paid_after_discounts_and_without_tax(shop, percents, prices):
    await shop.client.metrics.create(MetricSchema(code="sms", agg_type=AggType.SUM))
    await shop.client.features.create(Feature("sms", [Draw("sms")]))
    features = {"ai": Allowance(Decimal(5), every=None), "sms": Allowance(50, every=None)}
    await shop.client.plans.create(
        Plan("both", features, kind="pack", stripe_prices=["price_both"], price_percent=percents)
    )
    bought = await buy(shop, {"price_both": 2}, percent_off=25, tax_percent=19)
    assert await payments(shop) + await payments(shop, "sms") == [
        (Decimal(one), "USD", bought["payment_intent"]) for one in prices
    ]
    shop.stripe.refund(bought, 40)
    assert (await shop.deliver(), await left(shop), await shop.left("acme", "sms")) == ([], 1_100, 60)


async def test_a_pack_that_a_coupon_pays_for_has_the_price_zero(shop):
    await buy(shop, percent_off=100)
    assert (await shop.compare(), await payments(shop), await left(shop)) == ([], [(0, "USD", None)], 1_500)


@pytest.mark.ci
async def test_a_pack_beside_a_subscription_goes_with_a_full_refund_and_a_part_is_listed(shop):
    made = await shop.subscribe({"price_pro": 1}, packs={"price_top_up": 1})
    assert await left(shop) == 3_000
    shop.stripe.refund(made, 50)
    assert (await shop.deliver(), await left(shop)) == (["refund"], 3_000)
    shop.stripe.refund(made)
    await shop.deliver()
    assert await left(shop) == 2_000


async def test_a_pack_beside_a_subscription_gets_its_payment_once_the_key_may_read_invoices(shop):
    shop.stand_in.api.forbidden = ("/v1/invoice_payments",)
    made = await shop.subscribe({"price_pro": 1}, packs={"price_top_up": 1})
    assert (await shop.listed(), await left(shop)) == (["refused"], 3_000)
    shop.stripe.refund(made)
    await shop.deliver()
    shop.stand_in.api.forbidden = ()
    assert (await shop.compare(), await left(shop)) == ([], 2_000)


async def test_a_part_of_the_payment_for_two_packs_is_listed(shop):
    large = Plan(
        "large", {"ai": Allowance(Decimal(50), every=None)}, kind="pack", stripe_prices=["price_large"]
    )
    await shop.client.plans.create(large)
    shop.stripe.refund(await buy(shop, {"price_top_up": 1, "price_large": 1}), 50)
    assert (await shop.deliver(), await left(shop)) == (["refund"], 6_500)


@pytest.mark.parametrize(("chosen", "after"), [(None, 1_300), (Decimal(7), 1_200)])
async def test_a_refund_that_fails_gives_the_credits_back_up_to_what_somebody_has_set(shop, chosen, after):
    bought = await buy(shop)
    if chosen:
        await shop.client.change_grant("acme", "ai", f"stripe/{bought['id']}/price_top_up", amount=chosen)
    shop.stripe.refund(bought, 20)
    refund = shop.stripe.refund(bought)
    assert (await shop.deliver(), await left(shop)) == ([], 500)
    await shop.move("03-18")
    shop.stripe.fail_refund(refund)
    assert (await shop.deliver(), await shop.compare(), await left(shop)) == ([], [], after)


async def test_an_erasure_keeps_no_id_of_a_payment_and_its_refund_is_still_noted(shop):
    bought = await buy(shop)
    number = await shop.client.account_number("acme")
    await shop.client.accounts.erase("acme")
    shop.stripe.refund(bought, 40)
    assert await shop.deliver() == []
    assert await payments(shop, account=number) == [(10, "USD", None)]
    (found,) = await find_grants(shop.client, bought["payment_intent"])
    assert (found.payment.stripe_id, found.payment.returned) == (
        hashed(bought["payment_intent"]),
        Returned(refunded=400, charged=1_000),
    )


# ---------------------------------------------------------------- other grants, and upgrades


@pytest.mark.parametrize("field", ["id", "stripe_id"])
async def test_a_grant_of_the_application_follows_its_payment(shop, field):
    payment = charge(shop.stripe, shop.acme, 2_500)
    await shop.client.grant("acme", "ai", Decimal(30), **{"id": "order-17", field: payment["id"]}, paid=True)
    shop.stripe.refund(payment, 50)
    assert (await shop.deliver(), await left(shop)) == ([], 2_000)
    assert await payments(shop) == [(25, "USD", payment["id"])]


async def test_a_refund_from_before_the_upgrade_is_only_listed(shop):
    untouched, lowered = charge(shop.stripe, shop.acme, 1_000), charge(shop.stripe, shop.acme, 1_000)
    for account, payment in (("acme", untouched), ("globex", lowered)):
        await shop.client.grant(account, "ai", Decimal(10), id=payment["id"], paid=True)
    await shop.restart(follows=False)
    await shop.client.change_grant("globex", "ai", lowered["id"], amount=Decimal(5))
    shop.stripe.refund(untouched, 50), shop.stripe.refund(lowered, 50)
    shop.stripe.events.clear()
    await shop.move("03-12")
    followed_s = int(at("03-11").timestamp())
    cursor = msgspec.msgpack.encode(records.Cursor(followed_s, followed_s, 0))
    await shop.coordinator.put(records.CURSOR, cursor)
    await upgrade(shop)
    assert (await shop.listed(), await left(shop), await left(shop, "globex")) == (["refund"], 1_500, 1_000)
    shop.stripe.refund(untouched, 20)
    await shop.deliver()
    assert await left(shop) == 1_300


async def test_an_earlier_pack_gets_its_price_after_the_upgrade(shop):
    await shop.restart(follows=False)
    bought = shop.stripe.buy(shop.acme, {"price_top_up": 1}, reference="acme", percent_off=10)
    await shop.client.grant("acme", "ai", Decimal(10), id=f"stripe/{bought['id']}/price_top_up", paid=True)
    shop.stripe.events.clear()
    await shop.move("06-01")
    await upgrade(shop)
    assert (await shop.listed(), await payments(shop)) == ([], [(9, "USD", bought["payment_intent"])])
    assert await left(shop) == 1_500


async def test_a_recharge_is_not_granted_again_to_a_new_feature_with_the_same_code(shop):
    intent = await pay(shop, await due(shop))
    await shop.deliver()
    await create_the_feature_again(shop)
    await shop.agree()
    await shop.restart()
    assert await shop.compare() == []
    assert await money_in_march(shop) == [intent["amount"] / 100, 0, 0]
    assert await shop.client.grants("acme", "ai") == []
