"""A customer who games trials or upgrades gets nothing beyond its trial and its payments.

April has 30 days.
"""

import pytest
from msgspec.structs import replace

from tallymark import Allowance, Feature, Plan, Rollover, UnavailableError
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..stripe import stripe_site
from .test_node_terms import at, business, soft

__all__ = ["business"]
pytestmark = pytest.mark.ci


def prorating(code, allowance, **more):
    return Plan(code, {"api": allowance}, on_upgrade="prorated", **more)


PRO, ULTRA = prorating("pro", Allowance(600)), prorating("ultra", Allowance(6_000))
TEAM = prorating("team", Allowance(720, per_seat=True, rollover=Rollover(months=3)))
CREW = prorating("crew", Allowance(10, per_seat=True))
EXTRA = prorating("extra", Allowance(300), kind="add_on")


async def begin(shop, account, plan, start="04-01", **more):
    await shop.subscribe(account, plan, when=at(start), anchor=at(start), **more)


async def served(shop, account, most=8):
    """Take 10 at a time, and return the sum that is allowed."""
    return 10 * sum([(await shop.take(account, "calls", 10)).allowed for _ in range(most)])


async def test_a_trial_goes_over_by_no_more_than_its_limit(business):
    limits = {"none": 0, "some": 30, "any": "unlimited", "unstated": None}
    plans = [Plan(code, {"api": soft(20, trial_overage=most)}) for code, most in limits.items()]
    async with business("04-01 09:00", *plans) as shop:
        for code in limits:
            await shop.subscribe(code, code, trial_days=14, after_trial="continue")
        await shop.subscribe("override", "none", trial_days=14, overrides={"api": soft(40)})
        assert [await served(shop, one) for one in (*limits, "override")] == [20, 50, 80, 80, 40]
        await shop.pause("some")
        await shop.resume("some")
        assert await served(shop, "some") == 0
        await shop.move_to("04-16")
        assert await served(shop, "none") == 80


async def test_all_windows_of_a_trial_share_its_overage(business):
    daily = Plan("daily", {"api": soft(10, every="day", max_overage=20, trial_overage=30)})
    extra = Plan("extra", {"api": soft(0, every="day", trial_overage=10)}, kind="add_on")
    async with business("04-01 09:00", daily, extra) as shop:
        for account, plan in (("one", "daily"), ("two", "daily"), ("two", "extra")):
            await shop.subscribe(account, plan, trial_days=200)
        found = []
        for day in ("04-02", "04-03", "04-06", "04-07", "04-08", "08-10", "08-11"):
            await shop.move_to(day)
            found.append((await served(shop, "one", 5), await served(shop, "two", 5)))
        assert found == [(30, 40), (20, 10), *[(10, 10)] * 5]


async def test_an_upgrade_in_a_trial_waits_for_its_payment(business):
    async with business("04-01 09:00", PRO, ULTRA, TEAM, prorating("all", Allowance(None))) as shop:
        trial = {"trial_days": 10, "after_trial": "continue"}
        for account, plan in (("ultra", "pro"), ("all", "pro"), ("gift", "pro"), ("seats", "team")):
            await shop.subscribe(account, plan, **trial)
        await shop.subscribe("ultra", "ultra", **trial)
        await shop.subscribe("all", "all", **trial)
        await shop.subscribe("gift", "ultra", first_month="whole", **trial)
        await shop.change_subscription("seats", "team", quantity=100)
        accounts = "ultra", "all", "gift", "seats"
        assert [await shop.left(one) for one in accounts] == [600, 600, 6_000, 720]
        await shop.move_to("04-12")
        assert [await shop.left(one) for one in accounts] == [6_000, None, 6_000, 72_000]


async def test_a_trial_gets_nothing_from_a_plan_with_other_windows(business):
    plans = [prorating(every or "once", Allowance(9_000, every=every)) for every in ("day", "year", None)]
    async with business("04-01 09:00", PRO, *plans) as shop:
        trial, codes = {"trial_ends_at": at("04-11"), "after_trial": "continue"}, [one.code for one in plans]
        for account in (*codes, "gift"):
            await shop.subscribe(account, "pro", **trial)
            await shop.use(account, 590)
        await shop.move_to("04-03")
        for code in codes * 2:
            await shop.subscribe(code, code, **trial)
        await shop.subscribe("gift", "year", first_month="whole", **trial)
        assert [await shop.left(one) for one in (*codes, "gift")] == [10, 10, 10, 9_000]
        await shop.move_to("04-12")
        assert [await shop.left(one) for one in codes] == [9_000] * 3


async def test_the_allowance_follows_the_payment(business):
    async with business("04-30 09:00", PRO, ULTRA, EXTRA) as shop:
        expected = {"last": 780, "whole": 6_000, "yo-yo": 960, "deal": 630, "add-on": 610, "paused": 780}
        for account in expected:
            await begin(shop, account, "pro")
        await shop.subscribe("whole", "ultra", when=at("04-30"), first_month="whole")
        await shop.subscribe("yo-yo", "ultra", when=at("04-10"))
        await shop.subscribe("yo-yo", "pro", when=at("04-11"))
        for account in ("last", "yo-yo", "paused"):
            await shop.subscribe(account, "ultra", when=at("04-30"))
        await shop.pause("paused", when=at("04-30"))
        await shop.resume("paused")
        await shop.change_subscription("deal", "pro", overrides={"api": Allowance(1_500)}, when=at("04-30"))
        await shop.subscribe("add-on", "extra", when=at("04-10"))
        await shop.cancel("add-on", "extra", when=at("04-12"))
        await shop.use("add-on", 20, "04-11")
        await shop.subscribe("add-on", "extra", when=at("04-30"))
        assert {one: await shop.left(one) for one in expected} == expected

        assert (await shop.subscribe("last", "pro")).next.at == at("05-01")
        await shop.subscribe("paused", "ultra", first_month="new", anchor=at("04-30 09:00"))
        await shop.subscribe("new", "ultra")
        await shop.subscribe("paid", "ultra", anchor=at("04-30 08:00"))
        assert [await shop.left(one) for one in ("last", "paused", "new", "paid")] == [780, *[6_000] * 3]
        await shop.move_to("05-01 01:00")
        assert [await shop.left(one) for one in ("last", "yo-yo")] == [600, 6_000]


async def test_seats_roll_over_only_what_they_paid_and_count_in_full(business):
    async with business("04-30 23:45", PRO) as shop:
        await shop.features.create(Feature("seats"))
        await shop.plans.create(
            replace(TEAM, features=TEAM.features | {"seats": Allowance(1, per_seat=True)})
        )
        await begin(shop, "acme", "team")
        await shop.change_subscription("acme", "team", quantity=100, when=at("04-30 23:00"))
        await shop.change_subscription("acme", "team", quantity=98, when=at("04-30 23:30"))
        await shop.change_subscription("acme", "team", quantity=1)
        assert (await shop.entitlement("acme", "seats")).left == 98
        await shop.move_to("05-01 01:00")
        assert await shop.left("acme") == 720 + 720 + 98


async def test_daily_yearly_and_one_time_allowances_follow_the_payment(business):
    amounts = {"day": 24, "year": 720, None: 720}
    plans = [prorating(str(every), Allowance(one, every, per_seat=True)) for every, one in amounts.items()]
    annual = prorating("annual", Allowance(8_784, "year", per_seat=True), term="year")
    async with business("04-30 23:00", *plans, annual) as shop:
        for plan in (*plans, annual):
            await begin(shop, plan.code, plan.code, "04-01 01:00")
            await shop.change_subscription(plan.code, plan.code, quantity=11, when=at("04-30 22:00"))
            await shop.use(plan.code, 1)
        accounts = "day", "year", "None"
        assert [await shop.left(one) for one in accounts] == [43, 749, 749]
        await shop.move_to("05-01 00:30")
        assert [await shop.left(one) for one in accounts] == [34, 749, 749]
        await shop.use("year", 759)
        await shop.move_to("05-01 01:30")
        assert [await shop.left(one) for one in accounts] == [264, 7_170, 7_919]
        assert await shop.left("annual") == 8_783 + 10 * (8_784 - 717)


async def test_proration_starts_from_the_default_allowance_only_if_that_was_in_force(business):
    async with business("03-31", PRO, Plan("free", {"api": Allowance(100)}, default=True)) as shop:
        accounts = "free", "granted", "backdated"
        for account in accounts:
            await shop.accounts.set_billing(account, day=1, time_zone="UTC")
        grant = {"every": "month", "starts_at": at("04-01"), "expires_at": at("04-16")}
        await shop.grant("granted", "api", 50, **grant)
        await shop.move_to("04-17")
        for account in accounts:
            await shop.subscribe(account, "pro", when=at("04-16"))
        await shop.grant("backdated", "api", 50, **grant)
        assert [await shop.left(one) for one in accounts] == [350, 300, 300]


@pytest.mark.long
async def test_amounts_that_an_earlier_version_has_prorated_go_on(business, monkeypatch):
    plan = Plan("seats", {"api": Allowance(300, per_seat=True)})
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V14_PRORATED_WINDOWS - 1)
        async with business("04-22", plan, PRO) as shop:
            await begin(shop, "acme", "seats")
            await shop.change_subscription(
                "acme", "seats", quantity=2, when=at("04-11"), first_month="prorated"
            )
            with pytest.raises(UnavailableError, match="finish the upgrade"):
                await shop.subscribe("acme", "pro", timeout=2)
    async with business("04-22") as shop:
        await shop.subscribe("acme", "seats", source="shop", when=at("04-15"))
        await shop.use("acme", 1, "04-02")
        assert await shop.left("acme") == 499
        await shop.change_subscription("acme", "seats", quantity=3, when=at("04-21"), first_month="prorated")
        assert await shop.left("acme") == 599


async def add_a_seat_each_day(shop, days, *, seats):
    for quantity, day in enumerate(days, seats + 1):
        await shop.change_subscription("acme", "crew", quantity=quantity, when=at(f"04-{day:02}"))


async def test_seats_that_are_added_one_by_one_lose_nothing_to_rounding(business):
    """Acme pays for 29 + 28 + ... + 10 days of a seat, which are 13 whole months."""
    async with business("04-25", CREW) as shop:
        await begin(shop, "acme", "crew")
        await add_a_seat_each_day(shop, range(2, 22), seats=1)
        assert await shop.left("acme") == 10 + 130
        assert await served(shop, "acme", 15) == 140


@pytest.mark.long
async def test_changes_that_an_earlier_version_has_rounded_stay_so(business, monkeypatch):
    """29 and 28 days bring 9 each. After the upgrade, 8 and 7 days bring 5 together."""
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V15_EXACT_PRORATION - 1)
        async with business("04-22", CREW) as shop:
            await begin(shop, "acme", "crew")
            await add_a_seat_each_day(shop, [2, 3], seats=1)
            assert await shop.left("acme") == 28
    async with business("04-22") as shop:
        await shop.subscribe("other", "crew")  # raises the rules
        await shop.use("acme", 1, "04-02")
        assert await shop.left("acme") == 27
        await shop.move_to("04-25")
        await add_a_seat_each_day(shop, [23, 24], seats=3)
        assert await shop.left("acme") == 32
    async with business("04-22") as shop:
        assert await shop.left("acme") == 32


async def test_customers_at_stripe_get_what_they_pay_for(tmp_path, monkeypatch):
    async with stripe_site.running(tmp_path, monkeypatch) as site:
        for plan in (
            PRO,
            ULTRA,
            EXTRA,
            replace(TEAM, code="crew"),
            prorating("try", soft(20, trial_overage=0)),
        ):
            await site.client.plans.create(replace(plan, stripe_prices=[f"price_{plan.code}"]))
        stripe, away = site.stripe, await site.subscribe({"price_ultra": 1}, "away")
        await site.move("03-20")
        stripe.pause(away)
        await site.move("04-10 14:00")
        acme, adds = [await site.subscribe({"price_pro": 1}, one) for one in ("acme", "adds")]
        crew = await site.subscribe({"price_crew": 1}, "crew")
        trial = await site.subscribe({"price_try": 1}, "stranger", trial_days=14)
        assert [(await site.client.take("stranger", "api", 10)).allowed for _ in range(3)] == [
            True,
            True,
            False,
        ]
        await site.use(600)
        await site.move("04-12 13:58")
        stripe.update(adds, {"price_pro": 1, "price_extra": 1})
        stripe.update(trial, {"price_ultra": 1})
        assert (await site.deliver(), await site.left("adds"), await site.left("stranger")) == ([], 880, 0)
        await site.move("05-09 13:58")
        stripe.update(acme, {"price_ultra": 1})
        stripe.schedule(acme, {"price_pro": 1})
        stripe.resume(away, restarts=False)
        assert (await site.deliver(), await site.left(), await site.left("away")) == ([], 180, 200)
        await site.move("05-10 13:00")
        stripe.update(crew, {"price_crew": 100})
        stripe.schedule(crew, {"price_crew": 1})
        await site.move("05-10 16:00")
        assert (await site.deliver(), await site.left(), await site.left("away")) == ([], 600, 6_000)
        assert await site.left("crew") == pytest.approx(720 + 720 + 99, abs=1)  # the clock runs meanwhile


async def test_a_resumption_that_resets_the_anchor_at_stripe_starts_a_new_period(tmp_path, monkeypatch):
    """Also within three days of a renewal, where a new anchor alone would lengthen the running period."""
    async with stripe_site.running(tmp_path, monkeypatch) as site:
        await site.client.plans.create(replace(PRO, stripe_prices=["price_pro"]))
        stripe, late = site.stripe, await site.subscribe({"price_pro": 1}, "late")
        soon = await site.subscribe({"price_small": 1}, "soon")
        await site.use(900, "soon")
        await site.move("03-11 14:00")
        for one in (soon, late):
            stripe.pause(one)
        await site.move("03-12 14:00")
        stripe.resume(soon, restarts=True)
        assert (await site.deliver(), await site.left("soon")) == ([], 1_000)

        await site.move("04-11 14:00")
        stripe.resume(late, restarts=True)
        assert (await site.deliver(), await site.left("late")) == ([], 600)
        await site.move("04-20 14:00")
        stripe.pause(late)
        await site.move("04-30 13:00")
        stripe.resume(late, restarts=False)
        assert (await site.deliver(), await site.left("late")) == ([], 400)  # 20 of 30 days are paid
        period = (await site.client.bill("late")).period
        assert [f"{one:%m-%d %H:%M}" for one in (period.start, period.end)] == ["04-11 14:00", "05-11 14:00"]
