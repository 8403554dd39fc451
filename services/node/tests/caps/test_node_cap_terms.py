"""A plan's monthly caps count in the months of its subscription."""

import pytest

from tallymark import Allowance, Cap, Event, Plan
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..plans.test_node_terms import at, business

__all__ = ["business"]
pytestmark = pytest.mark.ci

CAPS = [Cap("member", 60, "month", per="member"), Cap("team", 100, "month")]
PRO, FREE = (
    Plan("pro", {"api": Allowance(1_000, caps=CAPS)}),
    Plan("free", {"api": Allowance(10)}, default=True),
)


async def use(shop, amount, name=None):
    assert (await shop.ingest(Event("acme", "calls", amount, properties={"member": "ann"}, id=name))).ok


async def counted(shop):
    """Return what the member and the team have used, and when both counts reset."""
    member, team = await shop.caps.list("acme", "api", value="ann")
    assert member.values[0].resets_at == team.resets_at
    return member.values[0].used, team.used, team.resets_at


async def test_a_cap_resets_with_its_subscription_and_not_with_the_bill(business):
    async with business("03-01 09:00", PRO, Plan("other", group="other")) as shop:
        await shop.subscribe("acme", "other")
        await shop.move_to("03-20 14:01")
        await shop.subscribe("acme", "pro", anchor=at("03-20 14:00"))
        await use(shop, 50)
        await use(shop, 10, "mistake")
        await shop.move_to("04-20 13:00")
        refused = await shop.take("acme", "calls", properties={"member": "ann"})
        assert (refused.cap, refused.retry_at) == ("member", at("04-20 14:00"))
        await shop.caps.set("acme", "api", Cap("team", 200, "month"))
        await shop.void("acme", "calls", id="mistake")
        assert await counted(shop) == (50, 50, at("04-20 14:00"))
        await shop.move_to("04-20 14:01")
        assert await shop.take("acme", "calls", 7, properties={"member": "ann"})
        assert await counted(shop) == (7, 7, at("05-20 14:00"))


async def test_a_trial_uses_up_no_cap_of_the_paid_month(business):
    async with business("03-01 09:00", PRO, Plan("max", {"api": Allowance(9_000, caps=CAPS)})) as shop:
        await shop.subscribe("acme", "pro", trial_days=7, after_trial="continue")
        await use(shop, 40)
        await shop.move_to("03-09 09:00")
        await use(shop, 5)
        assert (await counted(shop))[:2] == (5, 5)
        await shop.subscribe("acme", "max", trial_days=3)
        await use(shop, 30, "in the trial")
        assert (await counted(shop))[:2] == (30, 30)
        await shop.move_to("03-13 09:00")
        assert (await counted(shop))[:2] == (5, 5)
        await shop.void("acme", "calls", id="in the trial")
        assert (await counted(shop))[:2] == (5, 5)


async def try_and_pay(shop):
    """Use 40 in a trial and 5 after it, beside caps of the same shapes that count in billing months."""
    await shop.subscribe("acme", "pro", trial_days=3)
    await shop.caps.set("acme", "api", Cap("own", 9_000, "month"))
    await shop.caps.set("acme", "api", Cap("own.member", 9_000, "month", per="member"))
    await use(shop, 40)
    await shop.subscribe("acme", "pro")
    await use(shop, 5, "paid")


async def used(shop):
    """Return the counts of the caps `member`, `own`, `own.member` and `team`."""
    return [(one.values or [one])[0].used for one in await shop.caps.list("acme", "api", value="ann")]


async def test_a_cap_of_the_billing_month_brings_no_trial_into_the_paid_month(business):
    more = Plan("more", {"api": Allowance(1_000, caps=CAPS)}, kind="add_on")
    async with business("03-01 09:00", PRO, more) as shop:
        await try_and_pay(shop)
        assert await used(shop) == [5, 45, 45, 5]
        await shop.subscribe("acme", "more")
        await use(shop, 2)
        assert await used(shop) == [7, 47, 47, 7]
        await shop.void("acme", "calls", id="paid")
    async with business("03-01 09:00") as shop:
        assert await used(shop) == [2, 42, 42, 2]
        await shop.move_to("04-02 09:00")
        await use(shop, 1)
        assert await used(shop) == [1, 1, 1, 1]


async def test_a_void_after_a_trial_lowers_a_cap_that_was_set_later(business):
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro", trial_days=3)
        await shop.subscribe("acme", "pro")
        await use(shop, 5, "paid")
        await shop.caps.set("acme", "api", Cap("own", 9_000, "month"))
        await use(shop, 2)
        await shop.void("acme", "calls", id="paid")
        assert await used(shop) == [2, 2, 2]


async def test_a_paid_month_that_runs_at_the_upgrade_keeps_its_counts(business, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V14_BUDGETS - 1)
        async with business("03-01 09:00", PRO) as shop:
            await try_and_pay(shop)
            assert await used(shop) == [45] * 4
    async with business("03-01 09:00") as shop:
        await use(shop, 1)
        assert await used(shop) == [46] * 4


async def test_a_pause_and_a_later_time_of_day_keep_the_counts(business):
    async with business("03-10 14:01", PRO, FREE) as shop:
        await shop.subscribe("acme", "pro")
        await use(shop, 40)
        await shop.pause("acme")
        assert await shop.caps.list("acme") == []
        await shop.move_to("03-20 09:00")
        await shop.resume("acme")
        assert await counted(shop) == (40, 40, at("04-10 00:00"))
        await shop.subscribe("acme", "pro", anchor=at("03-10 14:00"))
        await use(shop, 1)
        await shop.move_to("04-10 13:00")
        assert await counted(shop) == (41, 41, at("04-10 14:00"))
        await shop.move_to("04-10 14:01")
        assert await counted(shop) == (0, 0, at("05-10 14:00"))


async def test_a_restart_and_the_last_hours_of_a_contract(business):
    async with business("03-10 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        await use(shop, 40)
        await shop.move_to("03-20 14:01")
        paid = at("03-20 14:00")
        await shop.subscribe(
            "acme", "pro", anchor=paid, when=paid, first_month="new", ends_at=at("04-21 00:00")
        )
        await use(shop, 5)
        await shop.move_to("04-20 20:00")
        assert await counted(shop) == (5, 5, at("04-21 00:00"))


async def test_a_void_goes_by_the_caps_that_counted_though_the_plan_was_backdated(business):
    async with business("03-10 09:00", Plan("pro", {"api": Allowance(1_000, caps=CAPS[:1])}), FREE) as shop:
        await shop.subscribe("acme", "pro")
        await use(shop, 40)
        await shop.move_to("03-12 09:00")
        await use(shop, 2, "counted")
        await shop.pause("acme", when=at("03-11 09:00"))
        await shop.move_to("03-14 09:00")
        await use(shop, 8, "uncounted")
        await shop.resume("acme", when=at("03-13 09:00"))
        for name in ("counted", "uncounted"):
            await shop.void("acme", "calls", id=name)
        assert (await shop.caps.list("acme"))[0].values[0].used == 40


LIFTED = [Cap("member", None, "day", per="member"), Cap("team", None, "day", where={"model": "large"})]


async def test_a_lifted_cap_needs_no_property_unless_it_limits_a_value(business):
    async with business("03-01 09:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        for cap in LIFTED:
            await shop.caps.set("acme", "api", cap)
        assert await shop.take("acme", "calls", 200)
        await shop.hold("acme", "api", 200, id="call")
        await shop.caps.set("acme", "api", Cap("member", None, "day", per="member", amounts={"ann": 5}))
        assert (await shop.take("acme", "calls")).cap == "member"


async def test_the_refusal_of_a_lifted_cap_from_before_the_upgrade_stays(business, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V14_BUDGETS - 1)
        async with business("03-01 09:00", Plan("pro", {"api": Allowance(10, caps=LIFTED[:1])})) as shop:
            await shop.subscribe("acme", "pro")
            assert (await shop.take("acme", "calls")).cap == "member"
    async with business("03-01 09:00") as shop:
        assert [one.cap for one in (await shop.refusals("acme", "api")).last] == ["member"]
        assert await shop.take("acme", "calls")
