"""Stories of businesses, in which recharges and payments meet the other features.

The values are worked out by hand. Amounts are cents, and the shop opens on 10 March at 14:00. An account has
$5 a month. Its rule buys $10 for $10 below $2, for up to $50 a month.
"""

import asyncio
import contextlib
import itertools
from decimal import Decimal

import aiohttp
import openai
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    LimitReachedError,
    MetricSchema,
    NotAllowedError,
    Period,
    Plan,
    Rollover,
    billed_to,
)
from tallymark_node.main import cli
from tallymark_node.stand_in.invoices import charge
from tallymark_node.stand_in.server import KEY

from .shop_site import CENT, RULE, running
from .stripe_site import at

pytestmark = pytest.mark.long

YEN_RULE = {"below": 10, "credits": 300, "price": 1_500, "currency": "JPY", "monthly_max": 3_000}


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    """The application reports payments. Acme has agreed to recharges."""
    async with running(tmp_path / "data", monkeypatch, follows=False) as found:
        await found.agree()
        yield found


@pytest.fixture
async def stripe_shop(tmp_path, monkeypatch):
    """The server follows Stripe. Acme has a saved card, and has agreed to recharges."""
    async with running(tmp_path / "data", monkeypatch, follows=True) as found:
        found.acme = found.stripe.customer()
        await found.agree()
        yield found


async def report_payment(shop, payment_id):
    """Report the payment of the only recharge that was posted, and return its amount of money."""
    (due,) = await shop.posts()
    assert await shop.client.recharges.paid(due["id"], payment_id)
    return due["amount"]


async def charge_card(shop, due=None, *, is_heard=True):
    """Charge a recharge at Stripe, by default the only one that was posted. Return the PaymentIntent."""
    (due,) = [due] if due else await shop.posts()
    await shop.client.advance_clock(seconds=5)  # Stripe's whole seconds could date it before the usage
    form = {"amount": due["amount"], "currency": due["currency"].lower(), "customer": shop.acme}
    form |= {"payment_method": "pm_1", "confirm": "true", "off_session": "true"}
    form |= {"metadata[tallymark_recharge]": due["id"]}
    url, headers = f"{shop.stand_in.url}/v1/payment_intents", {"Authorization": f"Bearer {KEY}"}
    async with aiohttp.request("POST", url, data=form, headers=headers) as response:
        assert response.status == 200, await response.text()
    if is_heard:
        assert await shop.deliver() == []
    return [*shop.stripe.objects["payment_intent"].values()][-1]


async def billed(shop, month="current", account="acme"):
    """Return a bill's included usage and its overage."""
    (line,) = (await shop.client.bill(account, month)).features
    return line.included / CENT, line.over / CENT


async def adjusted(shop):
    """Return how the adjustments change the included usage and the overage of closed bills."""
    lines = [one for one in (await shop.client.bill("acme")).adjustments if one.feature]
    return sum(one.included for one in lines) / CENT, sum(one.change.difference for one in lines) / CENT


async def unpaid(shop):
    """Return the cents that `check revenue` lists, by their cause."""
    async with shop.http.get("/v1/revenue") as response:
        found = await response.json()
    assert found["unanswered"] == []
    return {one["cause"]: Decimal(one["amount"]) * 100 for one in found["unpaid"]}


async def add_pictures(shop):
    await shop.client.metrics.create(MetricSchema(code="images", agg_type=AggType.SUM))
    await shop.client.features.create(Feature("pictures", [Draw("images")]))


async def command(*arguments):
    result = await asyncio.to_thread(CliRunner().invoke, cli, list(map(str, arguments)))
    assert result.exit_code == 0, result.output


# ---------------------------------------------------------------- debt, overage, reservations and caps


async def test_a_job_that_overruns_its_reservation_is_paid_by_one_recharge(shop):
    async with shop.client.reserve("acme", "ai", Decimal(4)) as job:
        job.use({"calls": 2_800})
    assert await shop.balance() == (0, 2_300)
    assert await report_payment(shop, "pay-1") == 3_000
    assert (await shop.balance(), await shop.posts()) == ((700, 0), [])
    (line,) = (await shop.client.bill("acme")).features
    assert (line.debt_incurred, line.debt_paid) == (2_300 * CENT, 2_300 * CENT)
    await shop.use(2_701)  # a debt of $20.01 needs $30, and the month has room for $20
    assert await shop.posts() == []
    await shop.move("04-01 09:00")
    assert await shop.take(400)
    assert await report_payment(shop, "pay-2") == 3_000
    assert await shop.balance() == (1_099, 0)


async def test_overage_is_invoiced_or_taken_from_a_recharge_but_not_both(shop):
    await shop.client.subscribe("acme", "pro")
    await shop.use(2_300)
    await shop.move("03-10 14:05")
    assert await report_payment(shop, "pay-1") == 1_000
    assert (await shop.balance(), await billed(shop)) == ((1_000, 0), (2_000, 300))
    await shop.use(700)
    assert (await shop.balance(), await billed(shop), await shop.posts()) == ((300, 0), (2_700, 300), [])


async def test_a_render_that_is_refused_runs_after_its_recharge(shop):
    await shop.use(260)
    with pytest.raises(LimitReachedError):
        await shop.client.hold("acme", "ai", Decimal(25), id="render")
    assert await report_payment(shop, "pay-1") == 3_000
    assert await shop.client.hold("acme", "ai", Decimal(25), id="render")
    await shop.client.settle("acme", "ai", "render", {"calls": 1_800})
    assert (await shop.balance(), await shop.posts()) == ((1_440, 0), [])


async def test_jobs_that_are_cancelled_or_abandoned_charge_no_card(shop):
    for name in ("cancelled", "empty", "abandoned"):
        assert await shop.client.hold("acme", "ai", Decimal("1.60"), id=name)
    await shop.client.release("acme", "ai", "cancelled")
    await shop.client.settle("acme", "ai", "empty", {"calls": 0})
    await shop.move("03-11")
    assert (await shop.balance(), await shop.posts()) == ((500, 0), [])


async def test_a_model_call_that_is_refused_is_answered_after_its_recharge(shop, tmp_path, monkeypatch):
    async def answer(_):
        usage = {"prompt_tokens": 40, "completion_tokens": 10_000, "total_tokens": 10_040}
        return web.json_response({"model": "gpt-4o", "object": "chat.completion", "usage": usage})

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    await command("rates", "gpt-4o", "--feature", "chat")  # a million tokens: $2.50 in, $10 out
    await command("--server", shop.address, "apply", "--yes")
    await shop.client.grant("acme", "chat", Decimal("0.12"))
    await shop.agree(feature="chat", below=0)
    request = {"model": "gpt-4o", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 16_000}
    async with (
        RawTestServer(answer, host="127.0.0.1") as provider,
        openai.AsyncOpenAI(api_key="none", base_url=str(provider.make_url("/v1"))) as plain,
    ):
        completions = shop.client.meter(plain, "chat").chat.completions
        with billed_to("acme"):
            with pytest.raises(LimitReachedError):
                await completions.create(**request)
            assert await report_payment(shop, "pay-1") == 1_000
            await completions.create(**request)
    await shop.client.flush()
    assert (await shop.client.entitlement("acme", "chat")).in_units.left == Decimal("10.0199")


async def test_a_members_cap_charges_no_card_and_the_other_members_usage_does(shop):
    async def take(member, cents):
        return await shop.client.take("acme", "calls", cents, properties={"member": member})

    await shop.client.caps.set("acme", "ai", Cap("seat", Decimal(2), "day", per="member"))
    assert await take("ann", 200)
    assert not await take("ann", 100)
    assert await shop.posts() == []
    assert await take("bob", 150)
    assert await report_payment(shop, "pay-1") == 1_000
    assert not await take("ann", 100)
    assert (await shop.balance(), await shop.posts()) == ((1_150, 0), [])


# ---------------------------------------------------------------- months


async def test_a_rollovers_maximum_does_not_cut_recharged_credits(shop):
    await shop.client.plans.create(
        Plan("saver", {"ai": Allowance(Decimal(10), rollover=Rollover(max=Decimal(2)))})
    )
    await shop.client.subscribe("acme", "saver")
    await shop.use(950)
    await report_payment(shop, "pay-1")
    await shop.move("04-11")
    assert await shop.balance() == (2_050, 0)
    await shop.move("05-11")
    assert await shop.balance() == (2_200, 0)
    await shop.use(2_000)
    assert (await shop.posts(), await shop.balance()) == ([], (200, 0))


async def test_a_trial_that_expires_charges_the_card_only_when_the_customer_returns(shop):
    await shop.client.grant("acme", "ai", Decimal(5), expires_at=at("03-20"))
    await shop.client.subscribe("acme", "pro", overrides={"ai": Allowance(0)})
    await shop.use(100)
    await shop.move("03-25")
    assert (await shop.balance(), await shop.posts()) == ((0, 0), [])
    assert not await shop.take(1)
    assert await report_payment(shop, "pay-1") == 1_000


async def test_the_monthly_maximum_resets_at_midnight_of_the_billing_day_in_tokyo(shop):
    await shop.client.accounts.set_billing("acme", day=15, time_zone="Asia/Tokyo")
    await shop.agree(monthly_max=10)
    await shop.use(400)
    await report_payment(shop, "pay-1")
    await shop.move("03-14 14:59")
    assert await shop.take(1_050)
    rule = (await shop.state()).rule
    assert (await shop.posts(), rule.spent, rule.resets_at) == ([], 10, at("03-14 15:00"))
    await shop.move("03-14 15:00")
    assert await shop.take(400)
    await report_payment(shop, "pay-2")
    await shop.move("04-01 12:00")  # a calendar month changes nothing
    assert not await shop.take(1_200)
    assert await shop.posts() == []


async def test_a_payment_that_is_reported_in_april_counts_towards_march(shop):
    await shop.agree(monthly_max=10)
    await shop.move("03-31 23:50")
    await shop.use(400)
    name = await shop.posted()
    await shop.move("04-01 08:00")
    await shop.client.recharges.paid(name, "pay-1", paid_at=at("03-31 23:55"))
    assert (await shop.state()).rule.spent == 0
    assert (await shop.client.paid_credits("ai", "2027-03")).in_units.outstanding == 10
    assert await shop.take(1_400)
    assert await shop.open_price() == 10


# ---------------------------------------------------------------- joins and erasures


async def test_a_company_is_not_charged_for_a_teams_debt_until_it_works_again(shop):
    await shop.client.grant("acme", "ai", Decimal(5))
    await shop.use(500)
    await shop.use(950, "team")
    await shop.client.accounts.join("team", into="acme")
    assert (await shop.balance(), await shop.posts()) == ((50, 0), [])
    assert await shop.take(1)
    assert await report_payment(shop, "pay-1") == 1_000
    await shop.client.accounts.separate("team")
    assert (await shop.balance(), await shop.balance("team")) == ((1_049, 0), (0, 0))


async def test_a_refund_follows_a_recharge_through_a_join_and_a_separation(stripe_shop):
    shop = stripe_shop
    await shop.use(500)
    payment = await charge_card(shop)
    await shop.use(500, "company")
    await shop.agree("company")
    await shop.client.accounts.join("acme", into="company")
    await shop.use(300, "company")
    shop.stripe.refund(payment, 60)
    assert (await shop.deliver(), await shop.posts()) == ([], [])
    assert await shop.balance("company") == (100, 0)
    await shop.client.accounts.separate("acme")
    assert (await shop.balance(), await shop.balance("company")) == ((100, 0), (0, 0))
    assert await shop.take(1)
    assert (await shop.posts(), (await shop.state()).rule.paused_by) == ([], "join")


# ---------------------------------------------------------------- corrections, loads and closed bills


async def test_a_void_stops_the_posts_of_the_recharge_that_a_wrong_event_caused(shop):
    await shop.client.ingest(Event("acme", "calls", 2_000, id="wrong"))
    (due,) = await shop.posts()
    await shop.client.void("acme", "calls", id="wrong")
    await shop.move("03-12")
    assert (due["amount"], await shop.balance(), await shop.posts()) == (2_000, (500, 0), [])
    assert await shop.client.recharges.paid(due["id"], "pay-1")
    assert (await shop.balance(), (await shop.state()).rule.spent) == ((2_500, 0), 20)


async def test_support_voids_old_usage_after_a_refund_and_no_card_is_charged(shop):
    client = shop.client
    await client.grant("acme", "ai", Decimal(10), id="pack", price=10, currency="USD")
    await client.ingest([Event("acme", "calls", 400), Event("acme", "calls", 50, id="wrong")])
    await shop.move("03-12")
    await client.change_grant("acme", "ai", "pack", amount=0)
    await client.void("acme", "calls", id="wrong")
    await shop.move("03-13")
    assert (await shop.balance(), await shop.posts()) == ((100, 0), [])


async def test_a_loaded_debt_is_recharged_at_the_next_call(shop):
    await shop.move("03-12")
    load = await shop.client.loads.create("calls", "history")
    await shop.client.ingest(Event("acme", load.code, 1_700, at("03-11")))
    await shop.client.loads.apply("calls", "history")
    assert (await shop.balance(), await shop.posts()) == ((0, 1_200), [])
    assert not await shop.take(1)
    assert await report_payment(shop, "pay-1") == 2_000
    await shop.client.loads.revert("calls", "history")
    assert await shop.balance() == (2_500, 0)


async def test_a_pack_that_is_heard_of_after_the_closing_credits_the_overage(stripe_shop):
    shop = stripe_shop
    await shop.client.recharges.remove("acme", "ai")
    await shop.client.subscribe("acme", "pro", billing_day=1)
    await shop.restart(follows=False)
    await shop.move("03-20")
    bought = shop.stripe.buy(shop.acme, {"price_top_up": 1}, reference="acme")
    await shop.move("03-21")
    await shop.use(2_600)
    await shop.move("04-02")
    await shop.client.close_bills("2027-03")
    await shop.restart()
    assert await shop.deliver() == []
    assert (await billed(shop, "2027-03"), await adjusted(shop)) == ((2_000, 600), (600, -600))
    assert await shop.balance() == (2_400, 0)
    shop.stripe.refund(bought, 40)
    assert (await shop.deliver(), await shop.balance()) == ([], (2_000, 0))
    assert (await billed(shop, "2027-03"), await adjusted(shop)) == ((2_000, 600), (600, -600))


async def test_a_restored_server_finds_the_payment_and_the_refund_that_it_lacks(stripe_shop, tmp_path):
    shop = stripe_shop
    await shop.use(500)
    first = await charge_card(shop)
    await shop.use(900)
    (due,) = await shop.posts()
    await command("--server", shop.address, "cluster", "backup", tmp_path / "backups")
    await charge_card(shop, due)
    shop.stripe.refund(first)
    assert (await shop.deliver(), await shop.balance()) == ([], (1_000, 0))
    await shop.stop()
    shop.folder = tmp_path / "restored"
    await command("cluster", "restore", tmp_path / "backups", "--data-dir", shop.folder)
    await shop.restart()
    await shop.move("03-10 14:30")
    assert (await shop.compare(), await shop.balance()) == ([], (1_000, 0))
    assert await shop.take(900)
    state = await shop.state()
    assert (await shop.posts(), state.open, state.rule.paused_by) == ([], None, "restore")
    await shop.agree(monthly_max=20)
    assert await shop.take(1)
    assert (await shop.posts(), (await shop.state()).rule.spent) == ([], 20)


# ---------------------------------------------------------------- currencies, local takes and the gate


async def test_yen_and_dollars_have_their_own_maxima_and_refunds(stripe_shop):
    shop = stripe_shop
    await add_pictures(shop)
    await shop.agree(monthly_max=10)
    await shop.agree(feature="pictures", **YEN_RULE)
    assert not await shop.client.take("acme", "images", 301)
    payment = await charge_card(shop)
    (grant,) = await shop.client.grants("acme", "pictures")
    assert (payment["amount"], grant.amount, grant.price, grant.currency) == (3_000, 600, 3_000, "JPY")
    shop.stripe.refund(payment, 25)
    assert (await shop.deliver(), await shop.left(feature="pictures")) == ([], 450)
    assert not await shop.client.take("acme", "images", 451)
    await shop.use(400)
    assert (await charge_card(shop))["currency"] == "usd"
    spent = {one.feature: one.rule.spent for one in await shop.client.recharges.list("acme")}
    assert spent == {"ai": 10, "pictures": 3_000}


async def test_local_takes_recharge_by_what_is_used_and_not_by_their_shares(shop):
    async def take(count, cents=1):
        taken = [await shop.client.take("acme", "calls", cents, local=True) for _ in range(count)]
        await shop.client.flush()
        return all(taken)

    assert (await take(300), await shop.posts()) == (True, [])
    assert await take(1)
    assert await report_payment(shop, "pay-1") == 1_000
    assert (await take(900), await shop.posts()) == (True, [])
    assert not await take(1, 1_300)
    assert await report_payment(shop, "pay-2") == 2_000
    assert await take(1, 1_300)


async def test_the_gate_serves_again_as_soon_as_the_recharge_is_paid(shop):
    async def status():
        async with shop.http.get("/v1/gate/calls", headers={"Tallymark-Account": "acme"}) as response:
            return response.status

    await shop.agree(below=0)
    await shop.use(400)
    assert ([await status() for _ in range(100)], await shop.posts()) == ([200] * 100, [])
    assert [await status() for _ in range(30)] == [429] * 30
    assert await report_payment(shop, "pay-1") == 1_000
    assert await status() == 200


# ---------------------------------------------------------------- finance


async def test_finance_sees_a_recharge_its_usage_and_its_refund_apart_from_gifts(stripe_shop):
    shop = stripe_shop
    await shop.use(500)
    payment = await charge_card(shop)
    await shop.use(300)
    await shop.client.grant("acme", "ai", Decimal(2), label="Gift")
    assert (await shop.client.paid_credits("ai")).in_units.outstanding == 7
    await shop.move("04-02")
    await shop.client.close_bills("2027-03")
    shop.stripe.refund(payment, 50)
    assert await shop.deliver() == []
    march, april = [
        (await shop.client.balance_history("acme", "ai", one)).in_units for one in ("last", "current")
    ]
    assert [(one.kind, one.amount) for one in march.entries if one.paid] == [("grant", 10), ("used", -3)]
    assert [(one.kind, one.amount) for one in april.entries if one.paid] == [("refunded", -5)]
    assert (march.paid_closing, april.paid_closing, april.closing) == (7, 2, 9)
    assert await unpaid(shop) == {}


async def test_a_chargeback_of_a_recharge_that_paid_a_debt_is_unpaid_once(stripe_shop):
    shop = stripe_shop
    await shop.use(900)
    payment = await charge_card(shop)
    await shop.use(300)
    dispute = shop.stripe.dispute(payment)
    assert await shop.deliver() == ["dispute"]
    assert await unpaid(shop) == {"disputed_credits": 700}
    shop.stripe.close_dispute(dispute, is_won=False)
    assert (await shop.deliver(), await shop.posts()) == ([], [])
    assert sum((await unpaid(shop)).values()) == 700


async def test_a_refund_that_fails_closes_the_debt_that_it_reopened(stripe_shop):
    shop = stripe_shop
    await shop.use(900)
    refund = shop.stripe.refund(await charge_card(shop))
    assert (await shop.deliver(), await shop.balance(), await shop.posts()) == ([], (0, 400), [])
    assert await unpaid(shop) == {"open_debt": 400}
    shop.stripe.fail_refund(refund)
    assert (await shop.deliver(), await shop.balance(), await unpaid(shop)) == ([], (600, 0), {})


async def test_an_invoiced_grant_gets_its_price_later_and_then_follows_a_refund(stripe_shop):
    shop = stripe_shop
    payment = charge(shop.stripe, shop.acme, 8_000)
    await shop.client.grant("acme", "ai", Decimal(100), id="order-7", expires_at=at("06-01"))
    await shop.move("03-15")
    shop.stripe.refund(payment, 25)
    await shop.deliver()
    await shop.client.change_grant("acme", "ai", "order-7", price=80, currency="USD", stripe_id=payment["id"])
    await shop.move("03-16")
    assert (await shop.compare(), await shop.balance()) == ([], (8_000, 0))


# ---------------------------------------------------------------- late payments and dated calls


async def test_a_renewal_that_is_paid_late_gives_back_the_recharged_credits(stripe_shop):
    shop = stripe_shop
    await shop.subscribe({"price_pro": 1}, customer=shop.acme)
    shop.stripe.decline(shop.acme)
    for time in ("04-01", "04-26"):
        await shop.move(time)
        await shop.deliver()
    await shop.use(500)
    await report_payment(shop, "transfer-1")
    await shop.use(700)
    assert await shop.balance() == (300, 0)
    await shop.move("04-28")
    shop.stripe.pay_invoices(shop.acme)
    assert (await shop.deliver(), await shop.posts()) == ([], [])
    assert (await shop.balance(), await billed(shop)) == ((1_800, 0), (1_200, 0))


async def test_a_subscription_an_upgrade_a_recharge_and_an_end_arrive_in_any_order(shop):
    client = shop.client
    await client.plans.create(Plan("max", {"ai": Allowance(Decimal(50), limit="soft")}))
    orders = {"".join(one): one for one in itertools.permutations("sure")}
    for account in orders:
        await shop.agree(account)
        assert not await shop.take(600, account)
    names = {one.account: one.open.id for one in await client.recharges.list() if one.open}
    await shop.move("04-15")
    for account in orders:
        await client.recharges.remove(account, "ai")
        for cents, time in ((2_600, "03-14"), (1_000, "03-25"), (100, "04-13")):
            await shop.use(cents, account, time)
        for step in account:
            match step:
                case "s":
                    await client.subscribe(account, "pro", when=at("03-12"))
                case "r":
                    await client.recharges.paid(names[account], "pay-1", paid_at=at("03-13"))
                case "u":
                    await client.subscribe(account, "max", when=at("03-20"))
                case "e":
                    await client.cancel(account, when=at("04-12"))
    found = {
        account: (
            (await client.accounts.billing(account)).day,
            await billed(shop, "last", account),
            await shop.balance(account),
        )
        for account in orders
    }
    assert found == dict.fromkeys(orders, (12, (3_600, 0), (800, 0)))


# ---------------------------------------------------------------- rights and greedy callers


async def test_only_a_key_with_credit_for_the_account_and_the_feature_changes_recharges(shop):
    await add_pictures(shop)
    await shop.use(400)
    name, keys = await shop.posted(), shop.client.keys
    await shop.agree("globex")

    async def secret(name, allow, **bounds):
        return (await keys.create(name, allow, **bounds)).secret

    admin = await secret("admin", ["admin", "read", "credit"])
    refused = [
        await secret("application", ["ingest", "read", "manage"]),
        await secret("reseller", ["credit", "read"], accounts="globex"),
        await secret("studio", ["credit", "read"], metric_codes=["images", "tallymark.grants.pictures"]),
    ]
    own = await secret("billing", "credit", accounts="acme")
    await keys.require()
    async with contextlib.AsyncExitStack() as stack:

        async def connected(key):
            return await stack.enter_async_context(AsyncClient(shop.address, key=key))

        shop.client = await connected(admin)
        refused += [await shop.client.keys.token(one, sets_caps=True) for one in ("acme", "globex")]
        clients = [await connected(one) for one in refused]
        for recharges in (one.recharges for one in clients):
            with pytest.raises(NotAllowedError):
                await recharges.set("acme", "ai", **RULE | {"price": Decimal("0.01")})
            with pytest.raises(NotAllowedError):
                await recharges.remove("acme", "ai")
            with pytest.raises(NotAllowedError):
                await recharges.paid(name, "never-paid")
            with pytest.raises(NotAllowedError):
                await recharges.failed(name)
        _, reseller, studio, acme, globex = clients
        for stranger in (reseller, studio, globex):
            with pytest.raises(NotAllowedError):
                await stranger.recharges.list("acme", "ai")
            with contextlib.suppress(NotAllowedError):
                assert "acme" not in {one.account for one in await stranger.recharges.list()}
        assert [one.open.id for one in await acme.recharges.list("acme")] == [name]
        assert await shop.balance() == (100, 0)
        assert await (await connected(own)).recharges.paid(name, "pay-1")
        assert await shop.balance() == (1_100, 0)


async def test_one_payment_buys_one_recharge_however_it_is_reported(stripe_shop):
    shop, recharges = stripe_shop, stripe_shop.client.recharges
    await shop.use(400)
    (due,) = await shop.posts()
    payment = await charge_card(shop, due, is_heard=False)
    reports = await asyncio.gather(*(recharges.paid(due["id"], payment["id"]) for _ in range(10)))
    assert (reports.count(True), await shop.deliver(), await shop.balance()) == (1, [], (1_100, 0))
    assert not await recharges.failed(due["id"])
    await shop.use(1_000)
    second = await shop.posted()
    with pytest.raises(AlreadyExistsError):
        await recharges.paid(second, payment["id"])
    shop.stripe.refund(payment)
    await shop.deliver()
    assert not await recharges.paid(due["id"], payment["id"])
    state = await shop.state()
    assert (await shop.balance(), state.open.id, state.rule.spent) == ((0, 0), second, 10)


async def test_refunds_after_use_and_new_rules_get_no_more_than_the_months_maximum(stripe_shop):
    shop = stripe_shop
    await shop.agree(monthly_max=20)
    await shop.use(500)
    for _ in range(2):
        (due,) = await shop.posts()
        await shop.client.recharges.remove("acme", "ai")
        await shop.agree(monthly_max=20)
        assert not await shop.take(1)
        assert {one["id"] for one in await shop.posts()} <= {due["id"]}
        payment = await charge_card(shop, due)
        assert await shop.take(800)
        shop.stripe.refund(payment)
        assert (await shop.deliver(), await shop.posts(), await shop.balance()) == ([], [], (0, 0))
        await shop.client.recharges.remove("acme", "ai")
        await shop.agree(monthly_max=20)
        assert not await shop.take(1)
    assert (await shop.posts(), (await shop.state()).rule.spent) == ([], 20)


async def test_a_flood_of_refusals_makes_one_post_and_holds_up_no_other_recharge(shop):
    async def flood(cents):
        return await asyncio.gather(*(shop.take(cents + one, "greedy") for one in range(1_000)))

    await shop.agree("greedy")
    assert (any(await flood(10**9)), await shop.posts()) == (False, [])
    refusals = asyncio.create_task(flood(501))
    await shop.use(400)
    assert await shop.open_price() == 10
    assert not any(await refusals)
    assert [one["amount"] for one in await shop.posts()] == [1_000, 1_000]
    assert (any(await flood(501)), await shop.posts()) == (False, [])


async def test_a_recharge_admits_the_refused_job_while_another_job_runs(shop):
    await shop.client.hold("acme", "ai", Decimal("4.50"), id="first")
    assert not await shop.take(1_400)
    paid = await report_payment(shop, "pay-1")
    assert (paid, await shop.take(1_400), await shop.posts()) == (2_000, True, [])


@pytest.mark.parametrize("how", ["take", "hold"])
async def test_no_card_is_charged_for_a_request_that_a_cap_would_still_refuse(shop, how):
    await shop.client.caps.set("acme", "ai", Cap("daily", Decimal(10), "day"))
    if how == "take":
        assert not await shop.take(2_500)
    else:
        with pytest.raises(LimitReachedError, match="cap"):
            await shop.client.hold("acme", "ai", Decimal(25), id="render")
    assert [one["price"] for one in await shop.posts()] == []


async def test_a_member_whose_cap_is_used_up_charges_no_card(shop):
    await shop.client.caps.set("acme", "ai", Cap("seat", Decimal(2), "day", per="member"))
    assert await shop.client.take("acme", "calls", 200, properties={"member": "ann"})
    refusal = await shop.client.take("acme", "calls", 5_000, properties={"member": "ann"})
    assert [one["price"] for one in await shop.posts()] == [], refusal.message


async def test_a_refund_takes_an_erased_founders_credits_from_the_company(stripe_shop):
    shop = stripe_shop
    await shop.use(500)
    payment = await charge_card(shop)
    await shop.use(500, "company")
    await shop.client.accounts.join("acme", into="company")
    await shop.client.accounts.erase("acme", wait=60)
    assert (await shop.client.recharges.list(), await shop.balance("company")) == ([], (1_000, 0))
    shop.stripe.refund(payment)
    assert await shop.deliver() == []
    await shop.move("03-11")
    assert await shop.balance("company") == (0, 0)


@pytest.mark.parametrize("how", ["amendment", "correction"])
async def test_support_lowers_old_usage_after_a_refund_and_no_card_is_charged(shop, how):
    client = shop.client
    await client.grant("acme", "ai", Decimal(10), id="pack", price=10, currency="USD")
    await client.ingest([Event("acme", "calls", 400, id="large"), Event("acme", "calls", 50, id="small")])
    await shop.move("03-12")
    await client.change_grant("acme", "ai", "pack", amount=0)
    match how:
        case "amendment":
            await client.amend("acme", "calls", id="large", value=350)
        case "correction":
            day = Period(at("03-10"), at("03-11"))
            preview = await client.corrections.preview("calls", day, id_prefix="large", value=350)
            await client.corrections.apply(preview, "goodwill")
    await shop.move("03-13")
    assert (await shop.balance(), await shop.posts()) == ((100, 0), [])
