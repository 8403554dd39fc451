"""Stories of businesses in which trials, upgrades, debt, disputes and budgets meet the other features.

The values are what each business expects. Each story begins on Thursday, 1 April 2027.
"""

import asyncio
import datetime as dt

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    LimitReachedError,
    MetricSchema,
    NotAllowedError,
    Plan,
    Rollover,
)
from tallymark_node.stand_in.server import KEY

from ..stripe.stripe_site import at, running
from .test_node_revenue import check, unpaid

pytestmark = pytest.mark.long

BUDGET = Cap("budget", 500, "month", counts="overage", alert_at_percent=[50, 100])
ALLOWANCES = {
    "metered": Allowance(1_000, limit="soft", trial_overage=0),
    "lenient": Allowance(500, limit="soft", trial_overage=100),
    "pro": Allowance(3_000, rollover=Rollover(months=3)),
    "ultra": Allowance(30_000, rollover=Rollover(months=3)),
    "seats": Allowance(720, per_seat=True, rollover=Rollover(months=3)),
}


def feature(*, carry_debt=True):
    return Feature("ai", [Draw("ai")], carry_debt=carry_debt, alert_at_percent=[100])


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """A site that sells the feature `ai` with the safe settings. Each plan's Stripe price has its code."""
    async with running(tmp_path, monkeypatch, webhook_allow_private=True) as found:
        client = found.client
        await client.metrics.create(MetricSchema(code="ai", agg_type=AggType.SUM))
        await client.features.create(feature())
        for code, allowance in ALLOWANCES.items():
            await client.plans.create(
                Plan(code, {"ai": allowance}, on_upgrade="prorated", stripe_prices=[code])
            )
        pack = {"ai": Allowance(1_000, every=None)}
        await client.plans.create(Plan("credits", pack, kind="pack", stripe_prices=["credits"]))
        await found.move("04-01 00:00")
        yield found


async def restart(site):
    await site.start(webhook_allow_private=True)


async def go(site, *times):
    for time in times:
        await site.move(time)
        await site.deliver()


async def use(site, amount, account="acme", time=None, **fields):
    assert not (await site.client.ingest(Event(account, "ai", amount, time and at(time), **fields))).rejected


async def take(site, amount, account="acme", **options):
    return (await site.client.take(account, "ai", amount, **options)).allowed


async def hold(site, amount, job):
    try:
        await site.client.hold("acme", "ai", amount, id=job)
    except LimitReachedError:
        return False
    return True


async def has_room_for_exactly(site, amount, account="acme"):
    """Take the amount, after trying one more."""
    return not await take(site, amount + 1, account) and await take(site, amount, account)


async def load(site, name, amount, time):
    made = await site.client.loads.create("ai", name)
    await site.client.ingest(Event("acme", made.code, amount, at(time)))
    await site.client.loads.apply("ai", name)


async def balance(site, account="acme"):
    """Return what is left, and the debt."""
    found = await site.client.entitlement(account, "ai")
    return found.left, found.debt


async def estimate(site, account="acme"):
    return (await site.client.entitlement(account, "ai")).estimate


async def line(site, month):
    (found,) = [one for one in (await site.client.bill("acme", month)).features if one.feature == "ai"]
    return found


async def alerts(site, cap=None):
    return [one.threshold_code for one in await site.client.list_alerts("acme") if (one.cap or None) == cap]


async def overdraw(site, account="acme"):
    """Buy 100 credits, and make a call that costs 130."""
    await site.client.grant(account, "ai", 100, id="first")
    await use(site, 130, account, id="call")


async def buy(site, account="acme"):
    bought = site.stripe.buy(site.stripe.customer(), {"credits": 1}, reference=account)
    await site.deliver()
    return bought


async def lose_dispute(site, bought):
    site.stripe.close_dispute(site.stripe.dispute(bought), is_won=False)
    await site.deliver()


async def subscribe_with_invoices(site, **terms):
    site.stand_in.keeps_time = True  # a sender reads Stripe's events while the clock moves
    site.stripe.price("overage", meter="overage")
    url = f"{site.stand_in.url}/v1/billing/meter_events"
    await site.client.senders.create(
        "tallymark.overage.ai", event_name="overage", kind="stripe", url=url, secret=KEY, late="next_invoice"
    )
    return await site.subscribe({"metered": 1, "overage": 0}, customer=site.stripe.customer("cus_a"), **terms)


def invoiced(site):
    return [one.quantity for one in site.stripe.invoices.usage["cus_a"]]


async def get(site, path, key):
    async with site.http.get(path, headers={"Authorization": f"Bearer {key}"}) as response:
        return response.status, await response.json()


# Trials


async def test_a_writing_tools_trial_stops_at_its_allowance_and_the_paid_month_goes_over(site):
    await subscribe_with_invoices(site, trial_days=14)
    assert await has_room_for_exactly(site, 1_000)
    await restart(site)
    assert not await take(site, 1)
    await go(site, "04-16 09:00")
    assert await take(site, 1_300)
    await go(site, "04-17 09:00", "05-16 09:00")
    assert (sum(invoiced(site)), await unpaid(site, period="all")) == (300, {})


async def test_a_voided_transcript_returns_its_room_to_the_trial(site):
    await site.client.subscribe("acme", "lenient", trial_days=14)
    assert await take(site, 60, id="garbled")
    assert await has_room_for_exactly(site, 540)
    assert await unpaid(site) == {"trial_overage": {"acme": 100}}
    await site.client.void("acme", "ai", id="garbled")
    assert await unpaid(site) == {"trial_overage": {"acme": 40}}
    assert await has_room_for_exactly(site, 60)


async def test_logs_of_a_trial_that_are_loaded_afterwards_are_neither_debt_nor_invoiced(site):
    await subscribe_with_invoices(site, trial_days=14)
    await go(site, "04-20 09:00")
    await load(site, "logs", 1_200, "04-10 09:00")
    await site.client.grant("acme", "ai", 1_000)
    assert await balance(site) == (2_000, 0)
    await go(site, "04-21 09:00", "05-16 09:00")
    assert (sum(invoiced(site)), await unpaid(site, period="all")) == (0, {"trial_overage": {"acme": 200}})


async def test_a_greedy_trial_gains_nothing_by_parallel_calls_pauses_or_other_plans(site):
    client = site.client
    await client.subscribe("acme", "lenient", trial_days=14)
    assert sum(await asyncio.gather(*(take(site, 10) for _ in range(200)))) == 60
    await go(site, "04-03 09:00")
    await client.pause("acme")
    await client.resume("acme")
    assert not await take(site, 1)
    for plan in ("lenient", "ultra", "lenient"):
        await client.subscribe("acme", plan, trial_days=14)
        assert not await take(site, 1), plan
    assert await unpaid(site) == {"trial_overage": {"acme": 100}}


# Upgrades


async def test_a_studio_that_upgrades_on_the_last_day_of_an_outage_gets_one_days_worth(site):
    subscription = await site.subscribe({"pro": 1})
    await site.start(follows=False)
    await site.move("04-29 23:59")
    site.stripe.update(subscription, {"ultra": 1})
    await site.move("04-30 12:00")
    await restart(site)
    await site.deliver()
    assert await balance(site) == (3_900, 0)
    await go(site, "05-02 09:00")
    assert await balance(site) == (33_900, 0)


async def test_an_agencys_99_seats_for_one_hour_roll_over_99_seat_hours(site):
    await site.client.subscribe("acme", "seats")
    await go(site, "04-30 23:00")
    await site.client.change_subscription("acme", "seats", quantity=100, when=at("04-30 23:00"))
    await site.client.change_subscription("acme", "seats", quantity=1)
    await go(site, "05-02 09:00")
    assert await balance(site) == (720 + 99 + 720, 0)


async def test_switching_up_and_down_brings_no_more_than_one_upgrade(site):
    await site.client.subscribe("acme", "pro")
    await site.client.subscribe("acme", "ultra", when=at("04-16 00:00"))
    for day, plan in enumerate(("pro", "ultra", "pro", "ultra"), 17):
        await go(site, f"04-{day} 09:00")
        await site.client.subscribe("acme", plan)
        assert await balance(site) == (16_500, 0)


async def test_an_upgrade_in_auckland_counts_the_hour_that_the_clocks_go_back(site):
    """Auckland's April has 721 hours, and its last day begins on the 29th at 12:00 UTC."""
    zone = {"billing_day": 1, "time_zone": "Pacific/Auckland"}
    await site.client.subscribe("acme", "pro", when=at("03-31 11:00"), **zone)
    await go(site, "04-29 13:00")
    await site.client.subscribe("acme", "ultra", when=at("04-29 12:00"))
    assert await balance(site) == (3_000 + 27_000 * 24 // 721, 0)


async def test_an_upgrade_that_sales_enters_late_returns_the_credits_that_paid_the_debt(site):
    await site.client.subscribe("acme", "pro")
    await go(site, "04-20 09:00")
    await use(site, 3_500)
    await site.client.grant("acme", "ai", 1_000)
    assert await balance(site) == (500, 0)
    await go(site, "05-03 09:00")
    await site.client.close_bills("2027-04")
    closed = await line(site, "2027-04")
    await site.client.subscribe("acme", "ultra", when=at("04-16 00:00"))
    assert await balance(site) == (1_000 + 16_500 - 3_500 + 30_000, 0)
    assert (await line(site, "2027-04"), await unpaid(site)) == (closed, {})


# Debt


async def test_an_image_shops_customer_pays_off_a_dear_call_in_two_top_ups(site):
    await site.client.grant("acme", "ai", 100)
    async with site.client.reserve("acme", "ai", 90) as job:
        job.use({"ai": 130})
    assert await unpaid(site) == {"open_debt": {"acme": 30}}
    await site.client.grant("acme", "ai", 20)
    await restart(site)
    assert (await take(site, 1), await unpaid(site)) == (False, {"open_debt": {"acme": 10}})
    await site.client.grant("acme", "ai", 100)
    assert (await balance(site), await unpaid(site)) == ((90, 0), {})


async def test_aprils_debt_outlasts_renewals_and_rollover_and_is_paid_on_octobers_bill(site):
    await site.client.subscribe("acme", "pro")
    await use(site, 3_030)
    await go(site, "05-03 09:00")
    await site.client.close_bills("2027-04")
    closed = await line(site, "2027-04")
    await go(site, "10-03 09:00")
    await restart(site)
    assert (await balance(site), await unpaid(site)) == ((12_000, 30), {"open_debt": {"acme": 30}})
    await buy(site)
    assert (await balance(site), await unpaid(site, period="all")) == ((12_970, 0), {})
    assert (await line(site, "2027-04"), (await line(site, "2027-10")).debt_paid) == (closed, 30)
    assert (await site.client.bill("acme")).adjustments == []


async def test_support_voids_a_runaway_call_whose_debt_the_parent_company_has_paid(site):
    await overdraw(site)
    await site.client.grant("parent", "ai", 500)
    await site.client.accounts.join("acme", into="parent")
    await go(site, "04-02 09:00")
    await site.client.void("acme", "ai", id="call")
    await go(site, "04-02 10:00")
    assert [await balance(site), await balance(site, "parent"), await unpaid(site)] == [(0, 0), (600, 0), {}]


async def test_a_refund_of_the_pack_that_paid_a_debt_reopens_the_debt(site):
    await overdraw(site)
    await go(site, "04-02 09:00")
    bought = await buy(site)
    assert await balance(site) == (970, 0)
    site.stripe.refund(bought)
    await site.deliver()
    assert (await balance(site), await unpaid(site)) == ((0, 30), {"open_debt": {"acme": 30}})


async def test_a_freelancers_debt_is_paid_once_through_two_employers(site):
    await overdraw(site)
    for day, (employer, owed) in enumerate((("globex", 20), ("initech", 10)), 2):
        await site.client.grant(employer, "ai", 10)
        await site.client.accounts.join("acme", into=employer)
        await go(site, f"04-0{day} 09:00")
        assert await unpaid(site) == {"open_debt": {employer: owed}}
        await site.client.accounts.separate("acme")
        assert await unpaid(site) == {"open_debt": {"acme": owed}}
    await site.client.void("acme", "ai", id="call")
    await go(site, "04-05 09:00")
    assert [await balance(site, one) for one in ("acme", "globex", "initech")] == [(100, 0), (10, 0), (10, 0)]


async def test_a_render_farms_loads_are_debt_only_from_the_day_of_its_new_terms(site):
    await site.client.features.update(feature(carry_debt=False))
    await overdraw(site)
    await go(site, "04-10 00:00")
    await site.client.features.update(feature())
    await go(site, "04-20 00:00")
    await load(site, "old", 200, "04-05 09:00")
    await load(site, "new", 70, "04-15 09:00")
    assert await unpaid(site) == {"over_hard_limit": {"acme": 230}, "open_debt": {"acme": 70}}
    await site.client.grant("acme", "ai", 100)
    await site.client.loads.revert("ai", "new")
    assert (await balance(site), await unpaid(site)) == ((100, 0), {"over_hard_limit": {"acme": 230}})


async def test_erased_customers_lose_their_names_and_their_unpaid_usage_stays_listed(site):
    client = site.client
    await overdraw(site, "ann")
    await overdraw(site, "member")
    await client.grant("team", "ai", 10)
    await client.accounts.join("member", into="team")
    await client.subscribe("bob", "lenient", trial_days=14)
    await use(site, 570, "bob")
    await go(site, "04-02 09:00")
    ann, bob, _ = [str((await client.accounts.erase(one)).account_id) for one in ("ann", "bob", "member")]
    for time in ("04-03 09:00", "09-03 09:00"):
        await go(site, time)
        await restart(site)
        assert await unpaid(site, period="all") == {
            "open_debt": {"team": 20},
            "written_off_debt": {ann: 30},
            "trial_overage": {bob: 70},
        }
    assert await unpaid(site) == {"open_debt": {"team": 20}}


# Late usage


async def test_a_fleets_late_upload_is_on_one_invoice_and_leaves_that_months_budget_alone(site):
    await subscribe_with_invoices(site)
    await site.client.caps.set("acme", "ai", BUDGET)
    await use(site, 1_100)
    await go(site, "04-02 09:00", "05-03 09:00")
    await site.client.close_bills((await site.client.bill("acme", "last")).month)
    await load(site, "truck", 40, "04-28 09:00")
    assert await has_room_for_exactly(site, 1_500)
    await go(site, "05-04 09:00")
    await restart(site)
    await go(site, "06-02 09:00", "07-02 09:00")
    assert (invoiced(site), await unpaid(site, period="all")) == ([100, 540, 0], {})


async def test_a_mailers_credit_for_a_voided_campaign_is_spread_over_two_invoices(site):
    await subscribe_with_invoices(site)
    await go(site, "04-20 09:00")
    await use(site, 1_300, id="campaign")
    await go(site, "04-21 09:00", "05-03 09:00")
    await site.client.void("acme", "ai", id="campaign")
    await use(site, 1_100)
    await go(site, "05-04 09:00", "06-03 09:00")
    await restart(site)
    await use(site, 1_500)
    await go(site, "06-04 09:00", "07-03 09:00")
    assert (invoiced(site), await unpaid(site, period="all")) == ([300, 0, 300], {})


async def test_late_usage_of_a_customer_who_has_left_stays_listed_when_the_customer_returns(site):
    site.stripe.update(await subscribe_with_invoices(site), cancel_at_period_end=True)
    await use(site, 1_100)
    await go(site, "04-02 09:00", "05-03 09:00")
    await use(site, 40, time="04-28 09:00")
    await go(site, "05-04 09:00")
    assert await unpaid(site) == {"uninvoiced": {"acme": 40}}
    await site.subscribe({"metered": 1, "overage": 0}, customer="cus_a")
    await go(site, "05-05 09:00", "06-05 09:00")
    assert (invoiced(site), await unpaid(site, period="all")) == ([100, 0], {"uninvoiced": {"acme": 40}})


# Disputes


async def test_a_stolen_cards_credits_are_taken_from_the_account_that_they_moved_to(site):
    bought = await buy(site)
    await use(site, 300, id="call")
    await site.client.account_number("friend", registers=True)
    await site.client.accounts.join("acme", into="friend")
    await use(site, 100, "friend")
    dispute = site.stripe.dispute(bought)
    await go(site, "04-05 09:00", "06-20 09:00")
    listed = {"disputed_credits": {"acme": 400}}
    assert (await balance(site, "friend"), await unpaid(site)) == ((600, 0), listed)
    site.stripe.close_dispute(dispute, is_won=False)
    await go(site, "06-21 09:00")
    await restart(site)
    assert (await balance(site, "friend"), await unpaid(site, period="all")) == ((0, 0), listed)
    assert (await unpaid(site), await unpaid(site, period="2027-04")) == (listed, {})


async def test_a_disputed_pack_that_paid_a_debt_has_each_unit_under_one_cause(site):
    await overdraw(site)
    await go(site, "04-02 09:00")
    bought = await buy(site)
    await use(site, 400)
    await go(site, "04-03 09:00")
    await lose_dispute(site, bought)
    assert await unpaid(site) == {"disputed_credits": {"acme": 400}, "open_debt": {"acme": 30}}
    await buy(site)
    assert (await balance(site), await unpaid(site)) == ((970, 0), {"disputed_credits": {"acme": 400}})


async def test_late_usage_and_a_void_after_a_lost_dispute_change_the_loss_and_return_no_credits(site):
    bought = await buy(site)
    await use(site, 400, id="call")
    await go(site, "04-10 09:00")
    await lose_dispute(site, bought)
    await use(site, 50, time="04-05 09:00")
    assert (await balance(site), await unpaid(site)) == ((0, 0), {"disputed_credits": {"acme": 450}})
    await site.client.void("acme", "ai", id="call")
    await go(site, "10-10 09:00")
    await restart(site)
    assert await balance(site) == (0, 0)
    assert await unpaid(site, period="2027-04") == {"disputed_credits": {"acme": 50}}


async def test_disputed_credits_that_have_expired_before_the_bank_decides_stay_listed(site):
    pack = {"ai": Allowance(1_000, every=None)}
    await site.client.plans.update(
        Plan("credits", pack, kind="pack", stripe_prices=["credits"], valid_days=30)
    )
    bought = await buy(site)
    await use(site, 400)
    await go(site, "05-20 09:00")
    dispute = site.stripe.dispute(bought)
    await go(site, "05-21 09:00", "08-10 09:00")
    await restart(site)
    assert await unpaid(site) == {"disputed_credits": {"acme": 400}}
    site.stripe.close_dispute(dispute, is_won=False)
    await site.deliver()
    assert await unpaid(site) == {"disputed_credits": {"acme": 400}}


# Budgets, alerts and estimates


async def test_a_budget_from_the_15th_alerts_once_for_each_invoice(site):
    await site.client.subscribe("acme", "phone")
    await go(site, "04-15 09:00")
    await subscribe_with_invoices(site)
    await site.client.caps.set("acme", "ai", BUDGET)
    assert await take(site, 1_250)
    await go(site, "05-02 09:00")
    assert await has_room_for_exactly(site, 250)
    await restart(site)
    assert (await take(site, 1), await alerts(site, "budget")) == (False, ["50%", "100%"])
    await go(site, "05-03 09:00", "05-16 09:00")
    assert await take(site, 1_500)
    assert (invoiced(site), await alerts(site, "budget")) == ([500], ["50%", "100%"] * 2)


async def test_a_chatbot_that_retries_in_a_loop_gets_one_alert_for_each_top_up(site):
    for count in (1, 2):
        await site.client.grant("acme", "ai", 100)
        assert await take(site, 95)
        for attempt in range(50):
            assert not await hold(site, 30, f"{count}/{attempt}")
        await restart(site)
        assert (await take(site, 30), await alerts(site)) == (False, ["100%"] * count)


async def test_a_runaway_agent_stops_at_the_budget_that_its_owner_has_set(site):
    client = site.client
    await client.subscribe("acme", "metered")
    await client.caps.set("acme", "ai", BUDGET, by_customer=True)
    holds = [hold(site, 10, f"job-{number}") for number in range(100)]
    results = await asyncio.gather(*holds, *(take(site, 10) for _ in range(100)))
    for number, is_held in enumerate(results[:100]):
        if is_held:
            await client.settle("acme", "ai", f"job-{number}", {"ai": 10})
    assert ((await line(site, "2027-04")).over, await unpaid(site)) == (500, {})
    assert sorted(await alerts(site, "budget")) == ["100%", "50%"]


async def test_estimates_come_true_beside_a_budget_a_paid_debt_and_a_prorated_seat(site):
    """Each account asks for 100 a day."""
    client = site.client
    await client.subscribe("acme", "metered")
    await client.caps.set("acme", "ai", BUDGET)
    await client.grant("debtor", "ai", 500)
    await client.grant("debtor", "ai", 2_000, starts_at=at("04-08 18:00"))
    await client.subscribe("team", "seats", when=at("03-01 00:00"))
    await client.change_subscription("team", "seats", quantity=2, when=at("04-08 12:00"))
    totals = {"acme": 1_500, "debtor": 2_500, "team": 720 + 720 + 540}
    await go(site, "04-09 00:00")
    for account, total in totals.items():
        for day in range(1, 9):
            await use(site, 100, account, f"04-0{day} 12:00")
        assert (await estimate(site, account)).month_total == total, account
    for account, time in (("acme", "04-11 00:00"), ("debtor", "04-26 00:00"), ("team", "04-20 19:12")):
        assert abs((await estimate(site, account)).runs_out_at - at(time)) < dt.timedelta(hours=1)
        assert await has_room_for_exactly(site, totals[account] - 800, account)


async def test_an_offices_estimate_knows_weekends_and_a_newcomer_gets_no_distant_date(site):
    for account in ("acme", "newcomer"):
        await site.client.subscribe(account, "pro")
    await go(site, "04-17 00:00")
    for day in (1, 2, *range(5, 10), *range(12, 17)):
        await use(site, 100, time=f"04-{day:02} 12:00")
    for day in (14, 15, 16):
        await use(site, 200, "newcomer", f"04-{day} 12:00")
    assert (await estimate(site)).month_total == 22 * 100
    assert (await estimate(site, "newcomer")).runs_out_at is None


# Rights


async def test_only_finance_reads_the_revenue_check_and_a_customer_sees_its_own_debt(site):
    keys = site.client.keys
    await overdraw(site)
    await overdraw(site, "rival")
    backend = await keys.create("backend", ["read", "credit"])
    async with AsyncClient(site.address, key=backend.secret) as issuer:
        token = await issuer.keys.token("acme", sets_caps=True)
    finance = await keys.create("finance", ["read", "manage"])
    others = [
        await keys.create("app", ["ingest"]),
        await keys.create("dashboard", ["read"]),
        await keys.create("reseller", ["read", "manage"], accounts=["acme"]),
        await keys.create("product", ["read", "manage"], metric_codes=["phone"]),
    ]
    for key in (token, *(one.secret for one in others)):
        assert (await get(site, "/v1/revenue", key))[0] == 403
    _, found = await get(site, "/v1/revenue", finance.secret)
    assert ([row["amount"] for row in found["unpaid"]], found["unanswered"]) == (["60"], [])
    async with AsyncClient(site.address, key=token) as customer:
        assert (await customer.entitlement("acme", "ai")).debt == 30
        with pytest.raises(NotAllowedError):
            await customer.entitlement("rival", "ai")
        with pytest.raises(NotAllowedError):
            await customer.grant("acme", "ai", 30)
        with pytest.raises(NotAllowedError):
            await customer.subscribe("acme", "ultra", first_month="whole")


async def test_an_accountants_months_add_up_and_a_mistyped_period_is_refused(site):
    await site.client.features.update(feature(carry_debt=False))
    await site.client.accounts.set_billing("tokyo", day=1, time_zone="Asia/Tokyo")
    await go(site, "04-30 20:00")
    await use(site, 5)
    await use(site, 70, "tokyo")
    await go(site, "09-03 09:00")
    for query, accounts in (
        ({"period": "2027-04"}, {"acme": 5}),
        ({"period": "2027-05"}, {"tokyo": 70}),
        ({"from": "2027-04-01", "to": "2027-07-01"}, {"acme": 5, "tokyo": 70}),
    ):
        assert await unpaid(site, **query) == {"over_hard_limit": accounts}
    await subscribe_with_invoices(site)  # overage without a sender would be a leak
    assert not {one["code"] for one in (await check(site))["leaks"]} & {"ai", "credits", *ALLOWANCES}
    for query in ("period=2027-13", "accounts=-1", "from=2027-05-01&to=2027-04-01", "month=2027-04"):
        async with site.http.get(f"/v1/revenue?{query}") as response:
            assert response.status == 400, query


async def test_an_erasure_after_a_lost_dispute_keeps_the_loss_listed(site):
    bought = await buy(site)
    await use(site, 400)
    await lose_dispute(site, bought)
    await site.client.accounts.erase("acme")
    await go(site, "04-03 09:00")
    await site.compare()
    assert await unpaid(site) == {"disputed_credits": {"(erased)": 400}}


async def test_after_an_erasure_of_the_account_that_got_disputed_credits_their_use_is_unknown(site):
    bought = await buy(site)
    await site.client.account_number("friend", registers=True)
    await site.client.accounts.join("acme", into="friend")
    await use(site, 400, "friend")
    await site.client.accounts.separate("acme")
    await lose_dispute(site, bought)
    assert await unpaid(site) == {"disputed_credits": {"acme": 400}}
    await site.client.accounts.erase("friend")
    async with site.http.get("/v1/revenue") as response:
        (text,) = (await response.json())["unanswered"]
    assert "erased" in text
