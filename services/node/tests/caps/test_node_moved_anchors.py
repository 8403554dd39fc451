"""Monthly caps and budgets last until the end to which a new anchor moves their month."""

import datetime as dt
import random

import pytest

from tallymark import Allowance, Cap, Plan
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..plans.test_node_terms import at, business
from . import test_node_budgets as budgets
from .test_node_cap_terms import CAPS, PRO, counted, use

__all__ = ["business"]
pytestmark = pytest.mark.ci

SEATS, BARE = Plan("seats", group="seats"), Plan("bare", {"api": Allowance(1_000)})
STARTS = ["without an anchor", "with the bills", "between two bills"]


async def begin(shop, start, plan="pro"):
    """Begin a month on 1 March."""
    if start == "between two bills":
        await shop.subscribe("acme", "seats")
    await shop.move_to("03-01 09:00")
    await shop.subscribe("acme", plan, anchor=None if start == "without an anchor" else at("03-01 09:00"))


@pytest.mark.parametrize("start", STARTS)
async def test_a_scheduled_anchor_keeps_the_counts(business, start):
    async with business("02-10 09:00", SEATS, PRO) as shop:
        await begin(shop, start)
        await use(shop, 32)
        await use(shop, 8, "mistake")
        await shop.move_to("03-10 09:00")
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"), when=at("03-28 09:00"))
        assert await counted(shop) == (40, 40, at("04-20 09:00"))
        assert await shop.take("acme", "calls", 30, properties={"member": "bob"})
        await shop.move_to("04-02 09:00")
    async with business("02-10 09:00") as shop:
        assert await counted(shop) == (40, 70, at("04-20 09:00"))
        refused = await shop.take("acme", "calls", 21, properties={"member": "ann"})
        assert (refused.cap, refused.retry_at) == ("member", at("04-20 09:00"))
        await shop.void("acme", "calls", id="mistake")
        assert await counted(shop) == (32, 62, at("04-20 09:00"))
        await shop.move_to("04-20 09:01")
        assert await counted(shop) == (0, 0, at("05-20 09:00"))


@pytest.mark.parametrize(
    ("start", "absence"), [*zip(STARTS, ["replaced", "pause", "other plan"], strict=True)]
)
async def test_a_cap_that_returns_in_its_month_has_its_counts(business, start, absence):
    own = absence == "replaced"
    async with business("02-10 09:00", SEATS, PRO, BARE) as shop:
        await begin(shop, start)
        await use(shop, 40)
        await shop.move_to("03-27 09:00")
        if absence == "pause":
            await shop.pause("acme")
        elif own:
            await shop.caps.set("acme", "api", Cap("member", 9, "day"))
        else:
            await shop.subscribe("acme", "bare", when="now")
        await shop.move_to("03-28 09:00")
        await shop.subscribe("acme", "bare" if absence == "other plan" else "pro", anchor=at("03-20 09:00"))
        await shop.move_to("04-02 09:00")
        if absence == "pause":
            await shop.resume("acme")
        elif own:
            await shop.caps.remove("acme", "api", "member")
        else:
            await shop.subscribe("acme", "pro", when="now")
        assert await counted(shop) == (40, 40, at("04-20 09:00"))


@pytest.mark.parametrize(
    ("start", "every", "when"),
    [(STARTS[0], "year", "04-28 09:00"), (STARTS[1], "month", None), (STARTS[2], "month", None)],
)
async def test_a_budget_lasts_through_several_new_anchors(business, start, every, when):
    """April's month lasts until 10 June, after the day on which the ledger would shed April."""
    plan = Plan("pro", {"api": Allowance(20, every, limit="soft")})
    async with business("02-10 09:00", SEATS, plan) as shop:
        await begin(shop, start)
        await shop.caps.set("acme", "api", budgets.budget(50, 50, 100))
        assert await budgets.served(shop) == 70
        await shop.move_to("04-02 09:00")
        assert await budgets.served(shop) == (70 if every == "month" else 50)
        alerts = await budgets.alerts(shop)
        await shop.move_to("04-28 08:00")
        await shop.subscribe("acme", "pro", anchor=at("04-20 09:00"), when=when and at(when))
        await shop.move_to("05-18 09:00")
        assert await budgets.counted(shop) == (50, at("05-20 09:00"))
        await shop.subscribe("acme", "pro", anchor=at("05-10 09:00"))
        await shop.move_to("06-09 09:00")
        assert await budgets.counted(shop) == (50, at("06-10 09:00"))
        assert await budgets.served(shop) == 0
        await shop.use("acme", 1)
        assert await budgets.alerts(shop) == alerts
        await shop.move_to("06-10 09:01")
        assert await budgets.counted(shop) == (0, at("07-10 09:00"))


async def test_a_later_time_of_day_keeps_the_counts(business):
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        await use(shop, 40)
        await shop.move_to("03-10 09:00")
        await shop.subscribe("acme", "pro", anchor=at("03-01 14:00"))
        await shop.move_to("04-01 13:00")
        assert await counted(shop) == (40, 40, at("04-01 14:00"))


async def test_other_windows_keep_their_ends(business):
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        await shop.move_to("03-31 09:00")
        for cap in (Cap("daily", 50, "day"), Cap("own", 50, "month", per="model", if_missing="share")):
            await shop.caps.set("acme", "api", cap)
        assert await shop.take("acme", "calls", 40, properties={"member": "ann", "model": "small"})
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"))
        *_, own, _ = await shop.caps.list("acme", "api")
        assert own.values[0].resets_at == at("04-01 00:00")
        await shop.move_to("04-01 00:01")
        assert await shop.take("acme", "calls", 50, properties={"member": "bob", "model": "small"})


async def test_a_void_in_a_longer_month_lowers_a_cap_that_was_set_later(business):
    async with business("03-01 09:00", Plan("pro", {"api": Allowance(1_000, caps=CAPS[:1])})) as shop:
        await shop.subscribe("acme", "pro")
        await use(shop, 8, "mistake")
        await shop.caps.set("acme", "api", Cap("own", 100, "month"))
        await use(shop, 32)
        await shop.move_to("03-28 09:00")
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"))
        await shop.void("acme", "calls", id="mistake")
        assert (await shop.caps.list("acme", "api"))[1].used == 32


async def test_a_log_of_earlier_rules_keeps_the_reset_of_a_member(business, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V15_LONG_CAP_WINDOWS - 1)
        async with business("03-01 09:00", PRO) as shop:
            await shop.subscribe("acme", "pro")
            await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"), when=at("03-28 09:00"))
            await use(shop, 40)
            await shop.move_to("04-02 09:00")
            await use(shop, 1)
    async with business("03-01 09:00") as shop:
        assert await counted(shop) == (1, 41, at("04-20 09:00"))


async def listed(shop):
    """Return what Ann has used of each cap, by its code."""
    caps = await shop.caps.list("acme", "api", value="ann")
    return {one.cap.code: (one.values or [one])[0].used for one in caps}


async def set_billing_month_caps(shop, prefix):
    """Give Acme caps of the same shapes as the plan's. Their codes sort before or after the plan's."""
    await shop.caps.set("acme", "api", Cap(f"{prefix}.team", 500, "month"))
    await shop.caps.set("acme", "api", Cap(f"{prefix}.member", 500, "month", per="member"))


def expected(prefix, *, plan, billing):
    return {"member": plan, "team": plan, f"{prefix}.member": billing, f"{prefix}.team": billing}


@pytest.mark.parametrize("prefix", ["a", "z"])
async def test_a_longer_month_shares_no_count_with_the_next_billing_month(business, prefix):
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        await set_billing_month_caps(shop, prefix)
        await use(shop, 30)
        await use(shop, 8, "in March")
        await shop.move_to("03-28 09:00")
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"))
        await use(shop, 2)
        assert await listed(shop) == expected(prefix, plan=40, billing=40)
        await shop.move_to("04-02 09:00")
        await use(shop, 1)
        await use(shop, 4, "in April")
    async with business("03-01 09:00") as shop:
        assert await listed(shop) == expected(prefix, plan=45, billing=5)
        await shop.void("acme", "calls", id="in March")
        assert await listed(shop) == expected(prefix, plan=37, billing=5)
        await shop.void("acme", "calls", id="in April")
        assert await listed(shop) == expected(prefix, plan=33, billing=1)
        await shop.move_to("04-21 09:00")
        await use(shop, 2)
        assert await listed(shop) == expected(prefix, plan=2, billing=3)
        await shop.move_to("05-02 09:00")
        await use(shop, 7)
        assert await listed(shop) == expected(prefix, plan=9, billing=7)


@pytest.mark.parametrize("prefix", ["a", "z"])
async def test_a_shorter_month_ends_no_count_of_the_billing_month(business, prefix):
    team = Cap("team", 100, "month", alert_at_percent=[40])
    async with business("03-01 09:00", Plan("pro", {"api": Allowance(1_000, caps=[CAPS[0], team])})) as shop:
        await shop.subscribe("acme", "pro")
        await set_billing_month_caps(shop, prefix)
        await shop.move_to("03-16 09:00")
        await shop.subscribe("acme", "pro", anchor=at("02-20 09:00"))
        await use(shop, 40)
        await shop.move_to("03-21 09:00")
        await use(shop, 1)
        assert await listed(shop) == expected(prefix, plan=1, billing=41)
        await shop.advance_clock()
        assert [one.period.end for one in await shop.list_alerts("acme")] == [at("03-20 09:00")]


async def test_a_cap_on_all_usage_keeps_the_usage_from_before_its_plan(business):
    async with business("03-01 09:00", PRO, BARE) as shop:
        await shop.subscribe("acme", "bare")
        await use(shop, 32)
        await use(shop, 8, "mistake")
        await shop.move_to("03-10 09:00")
        await shop.subscribe("acme", "pro", when="now")
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"), when=at("03-28 09:00"))
        assert await counted(shop) == (0, 40, at("04-20 09:00"))
        await shop.move_to("04-02 09:00")
        await use(shop, 1)
        await shop.void("acme", "calls", id="mistake")
        assert await counted(shop) == (1, 33, at("04-20 09:00"))


async def test_a_cap_on_all_usage_counts_a_month_that_a_backdated_anchor_has_reopened(business):
    async with business("03-01 09:00", Plan("pro", {"api": Allowance(1_000, caps=CAPS[1:])})) as shop:
        await shop.subscribe("acme", "pro")
        await shop.caps.set("acme", "api", Cap("own", 500, "month"))
        await use(shop, 32)
        await use(shop, 8, "mistake")
        await shop.move_to("04-02 09:00")
        await use(shop, 1)
        await shop.subscribe("acme", "pro", anchor=at("03-20 09:00"), when=at("03-28 09:00"))
        assert await listed(shop) == {"own": 1, "team": 41}
        assert (await shop.take("acme", "calls", 60)).cap == "team"
        assert await shop.take("acme", "calls", 2)
        await shop.void("acme", "calls", id="mistake")
        assert await listed(shop) == {"own": 3, "team": 35}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
async def test_caps_agree_with_the_allowance_and_the_bill_under_any_new_anchors(business, seed):
    rng, now, stored = random.Random(seed), at("03-01 09:00"), []
    prefix = rng.choice("az")
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro", anchor=rng.choice([None, now]))
        await set_billing_month_caps(shop, prefix)
        for step in range(40):
            now += dt.timedelta(hours=rng.randrange(1, 150))
            await shop.advance_clock(to=now)
            if (choice := rng.random()) < 0.2:
                anchor = now - dt.timedelta(days=rng.randrange(28))
                when = rng.choice([None, now + dt.timedelta(days=rng.randrange(1, 20))])
                await shop.subscribe("acme", "pro", anchor=anchor, when=when)
            elif choice < 0.35 and stored:
                await shop.void("acme", "calls", id=stored.pop(rng.randrange(len(stored))))
            else:
                await use(shop, rng.randrange(1, 10), f"call-{step}")
                stored = [*stored[-8:], f"call-{step}"]
            plan = (await shop.entitlement("acme", "api")).total_used
            billing = (await shop.query("acme", "calls", (await shop.accounts.billing("acme")).period)).total
            assert await listed(shop) == expected(prefix, plan=plan, billing=billing), (step, now)
