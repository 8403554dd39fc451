"""A month carries over only what was paid for: Stripe credits the unused time at a reset and at a pause.

Acme has 1,000 calls a month from 10 March at 14:00. That month has 31 days.
"""

import pytest

from tallymark import Allowance, Plan, Rollover
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from .stripe_site import at, running

pytestmark = pytest.mark.long

ROLLING = {"price_rolling": 1}


async def create_plan(site, on_upgrade="prorated"):
    features = {"api": Allowance(1_000, rollover=Rollover(months=1))}
    await site.client.plans.create(Plan("rolling", features, stripe_prices=[*ROLLING], on_upgrade=on_upgrade))


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as found:
        yield found


def reset(stripe, made):
    stripe.update(made, restarts=True)


def pause_and_resume(stripe, made):
    stripe.pause(made)
    stripe.resume(made)


@pytest.mark.parametrize("restart", [reset, pause_and_resume])
@pytest.mark.parametrize("on_upgrade", ["prorated", None])
async def test_restarts_in_quick_succession_multiply_no_rollover(site, on_upgrade, restart):
    await create_plan(site, on_upgrade)
    made = await site.subscribe(ROLLING)
    for minute in range(1, 6):
        await site.move(f"03-10 14:0{minute}")
        restart(site.stripe, made)
        await site.deliver()
    assert await site.left() == 1_000


@pytest.mark.parametrize("has_events", [True, False])
@pytest.mark.parametrize(("used", "carried"), [(100, 400), (900, 0)])
async def test_a_reset_carries_the_part_for_the_time_that_ran_less_its_usage(site, used, carried, has_events):
    site.stand_in.api.forbidden = () if has_events else ("/v1/events",)
    await create_plan(site)
    made = await site.subscribe(ROLLING)
    await site.use(used)
    await site.move("03-26 02:00")
    reset(site.stripe, made)
    for again in (site.deliver, site.compare, site.start):
        await again()
        assert await site.left() == 1_000 + carried
    await site.use(50, time="03-20")
    assert await site.left() == 1_000 + max(carried - 50, 0)


@pytest.mark.parametrize(
    ("resumed", "restarts", "own"),
    [("04-01", True, 1_000), ("04-20", True, 1_000), ("04-25 14:00", False, 500)],
)
async def test_a_pause_carries_nothing_for_its_credited_time(site, resumed, restarts, own):
    await create_plan(site)
    made = await site.subscribe(ROLLING)
    await site.use(100)
    await site.move("03-26 02:00")
    site.stripe.pause(made)
    await site.deliver()
    await site.move(resumed)
    site.stripe.resume(made, restarts=restarts)
    for again in (site.deliver, site.start):
        await again()
        assert await site.left() == own + 400


async def test_a_month_that_stays_paid_for_is_carried_whole(site):
    """Neither a cancellation at Stripe credits the unused time, nor an early renewal by hand."""
    await create_plan(site)
    first = await site.subscribe(ROLLING)
    await site.client.subscribe("globex", "rolling", anchor=at("03-10 14:00"))
    await site.move("03-12")
    site.stripe.subscribe(first["customer"], ROLLING)
    site.stripe.cancel(first)
    await site.deliver()
    await site.client.subscribe("globex", "rolling", anchor=at("03-12"), first_month="new")
    assert (await site.left(), await site.left("globex")) == (2_000, 2_000)


@pytest.mark.parametrize(("prorates", "carried"), [(False, 900), (True, 400)])
@pytest.mark.parametrize("before", [None, {"price_rolling": 2}, ROLLING | {"price_other": 1}])
async def test_a_reset_without_a_credit_carries_the_whole_month(site, before, prorates, carried):
    """Also after an earlier change in that month has credited the time of another quantity or price."""
    await create_plan(site, None)
    await site.client.plans.create(Plan("other", {}, kind="add_on", stripe_prices=["price_other"]))
    made = await site.subscribe(before or ROLLING)
    await site.use(100)
    await site.move("03-12")
    site.stripe.update(made, ROLLING)
    await site.move("03-26 02:00")
    site.stripe.update(made, restarts=True, prorates=prorates)
    for again in (site.deliver, site.compare, site.start):
        await again()
        assert await site.left() == 1_000 + carried


@pytest.mark.parametrize("kept_by", ["override", "version"])
async def test_a_reset_without_a_credit_carries_a_rollover_that_no_present_plan_has(site, kept_by):
    plain = {"api": Allowance(1_000)}
    await site.client.plans.update(Plan("saver", plain, stripe_prices=["price_saver"]))
    await create_plan(site, None)
    without = Plan("rolling", plain, stripe_prices=[*ROLLING])
    if kept_by == "override":
        await site.client.plans.update(without)
    made = await site.subscribe(ROLLING)
    if kept_by == "version":
        await site.client.plans.update(without)
    else:
        overrides = {"api": Allowance(1_000, rollover=Rollover(months=2))}
        await site.client.change_subscription("acme", "rolling", overrides=overrides, when="now")
    await site.use(100)
    await site.move("03-26 02:00")
    site.stripe.update(made, restarts=True, prorates=False)
    assert (await site.deliver(), await site.left()) == ([], 1_900)


async def test_a_reset_without_a_credit_is_read_from_an_invoice_of_many_lines(site):
    await create_plan(site, None)
    made = await site.subscribe(ROLLING)
    await site.use(100)
    for minute in range(1, 7):
        await site.move(f"03-12 09:0{minute}")
        site.stripe.update(made, {"price_rolling": 1 + minute % 2})
    await site.move("03-26 02:00")
    site.stripe.update(made, restarts=True, prorates=False)
    assert len(site.stripe.invoices.of(made["customer"])[-1]["lines"]["data"]) > 10
    assert (await site.deliver(), await site.left()) == ([], 1_900)


async def test_a_reset_counts_as_credited_and_is_listed_if_the_key_may_not_read_invoices(site):
    site.stand_in.api.forbidden = ("/v1/invoices",)
    await create_plan(site)
    made = await site.subscribe(ROLLING)
    await site.move("03-26 02:00")
    site.stripe.update(made, restarts=True, prorates=False)
    assert (await site.deliver(), await site.left()) == (["refused"], 1_500)


async def test_a_new_subscription_with_a_short_period_carries_the_month_that_it_cuts_short(site):
    await create_plan(site)
    first = await site.subscribe(ROLLING)
    await site.use(100)
    await site.move("03-16 12:00")
    site.stripe.subscribe(first["customer"], ROLLING, anchor_s=int(at("04-01").timestamp()))
    site.stripe.cancel(first)
    await site.deliver()
    assert await site.left() == 500 + 900


async def test_a_month_that_an_earlier_version_has_carried_stays_so(tmp_path, monkeypatch):
    version = fitness.RULES_VERSION
    monkeypatch.setattr(fitness, "RULES_VERSION", rules.V15_EXACT_PRORATION - 1)
    async with running(tmp_path, monkeypatch) as site:
        await create_plan(site)
        made = await site.subscribe(ROLLING)
        await site.move("03-10 14:01")
        reset(site.stripe, made)
        await site.deliver()
        assert await site.left() == 2_000
        monkeypatch.setattr(fitness, "RULES_VERSION", version)
        await site.start()
        await site.client.subscribe("other", "small")  # raises the rules
        await site.use(1, time="03-10 14:00:30")
        await site.move("03-10 14:05")
        reset(site.stripe, made)
        await site.deliver()
        assert await site.left() == 1_999


@pytest.mark.parametrize("anchor", [None, at("04-01")])
async def test_a_pause_by_hand_carries_nothing_if_its_end_is_prorated(site, anchor):
    await create_plan(site)
    await site.move("04-01 00:01")
    for account in ("acme", "globex"):
        await site.client.subscribe(account, "rolling", when=at("04-01"), anchor=anchor)
        await site.use(100, account)
        await site.client.pause(account, when=at("04-16"))
    await site.move("06-17")
    await site.client.subscribe("acme", "rolling", when=at("06-16"), first_month="prorated")
    await site.client.resume("globex", when=at("06-16"))
    assert (await site.left(), await site.left("globex")) == (500 + 400, 1_000 + 900)
