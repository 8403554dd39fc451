"""Dated calls about subscriptions give what a business expects, in whatever order they arrive."""

import itertools
from functools import partial

import pytest
from msgspec.structs import replace

from tallymark import Allowance, Draw, Event, Feature, InvalidRequestError, NotFoundError, Plan
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from .test_node_terms import at, business, soft

__all__ = ["business"]
pytestmark = pytest.mark.ci

PLANS = (
    Plan("starter", {"api": soft(1_000)}),
    Plan("pro", {"api": soft(5_000)}),
    Plan("voice", {"api": soft(500)}, group="voice"),
    Plan("extra", {"api": soft(100)}, kind="add_on"),
)


def subscribe(plan, when, *, is_anchor=False, **options):
    anchor = {"anchor": at(when)} if is_anchor else {}
    return lambda shop, account: shop.subscribe(account, plan, when=at(when), **anchor, **options)


restart = partial(subscribe, is_anchor=True, first_month="new")


def use(amount, when):
    return lambda shop, account: shop.use(account, amount, when)


async def in_each_order(shop, *steps):
    """Yield a new account for each order of some steps, after these steps."""
    for number, order in enumerate(itertools.permutations(steps)):
        for step in order:
            await step(shop, f"customer {number}")
        yield f"customer {number}"


async def balance(shop, account, feature="api"):
    found = await shop.entitlement(account, feature)
    return found.left, found.resets_at


async def bills(shop, account, since):
    """Return the start and the included usage of each bill from an instant until the running one."""
    end = (await shop.accounts.billing(account)).period.end
    found = [one async for one in shop.bills((at(since), end), account=account)]
    return [
        (f"{one.period.start:%m-%d %H:%M}", sum(line.included for line in one.features))
        for one in found
        if at(since) <= one.period.start
    ]


@pytest.mark.parametrize(("anchor", "reset"), [(None, "05-10"), (at("04-10 14:00"), "05-10 14:00")])
async def test_an_upgrade_that_overtakes_its_subscription_brings_no_calls(business, anchor, reset):
    async with business("04-01", *PLANS) as shop:
        await shop.move_to("04-25")
        steps = subscribe("starter", "04-10 14:00", anchor=anchor), subscribe("pro", "04-20", anchor=anchor)
        async for account in in_each_order(shop, *steps, use(900, "04-12")):
            assert await balance(shop, account) == (4_100, at(reset))
            assert await bills(shop, account, "04-02") == [("04-10 14:00", 900)]


async def test_each_early_renewal_has_its_bill_even_months_later(business):
    async with business("01-01", *PLANS) as shop:
        await shop.use("another", 1)
        await shop.move_to("04-25")
        steps = (
            subscribe("starter", "01-10"),
            restart("starter", "01-20 09:00"),
            restart("pro", "03-05 12:00"),
        )
        async for account in in_each_order(shop, *steps, use(700, "02-25")):
            assert await bills(shop, account, "01-02") == [
                ("01-10 00:00", 0),
                ("01-20 09:00", 0),
                ("02-20 09:00", 700),
                ("03-05 12:00", 0),
                ("04-05 12:00", 0),
            ]


async def test_an_add_on_keeps_its_month_when_the_base_plan_renews_early(business):
    async with business("04-25", *PLANS) as shop:
        steps = subscribe("starter", "04-01"), subscribe("extra", "04-05"), restart("starter", "04-20 09:00")
        async for account in in_each_order(shop, *steps):
            ends = {one.plan: one.term_ends_at for one in await shop.subscriptions(account)}
            assert ends == {"starter": at("05-20 09:00"), "extra": at("05-01")}


async def test_a_second_product_that_is_reported_late_takes_a_renewals_bill_back(business):
    async with business("04-01", *PLANS) as shop:
        await shop.move_to("05-25")
        steps = subscribe("starter", "04-01"), subscribe("voice", "05-05"), restart("starter", "05-20 09:00")
        async for account in in_each_order(shop, *steps, use(30, "05-22")):
            assert await bills(shop, account, "04-01") == [("04-01 00:00", 0), ("05-01 00:00", 30)]
            assert (await shop.query_realtime(account, "calls")).total == 30


async def test_a_second_product_that_is_scheduled_after_a_renewal_never_takes_its_bill_back(business):
    async with business("04-25", *PLANS) as shop:
        for step in (
            subscribe("starter", "04-01"),
            restart("starter", "04-20 09:00"),
            subscribe("voice", "05-15"),
            subscribe("extra", "04-10"),  # which decides the renewal again
        ):
            await step(shop, "acme")
        assert await bills(shop, "acme", "04-01") == [("04-01 00:00", 0), ("04-20 09:00", 0)]


async def test_the_first_payment_after_a_trial_sets_the_billing_day(business):
    async with business("04-25", *PLANS) as shop:
        steps = subscribe("pro", "04-01", trial_days=14), subscribe("starter", "04-12 08:00", is_anchor=True)
        async for account in in_each_order(shop, *steps):
            assert await bills(shop, account, "04-01") == [("04-01 00:00", 0), ("04-12 08:00", 0)]


async def test_an_upgrade_that_overtakes_its_trial_doesnt_lengthen_it(business):
    async with business("04-12", *PLANS) as shop:
        steps = subscribe("starter", "04-01", trial_days=14), subscribe("pro", "04-10", trial_days=14)
        async for account in in_each_order(shop, *steps):
            (found,) = await shop.subscriptions(account)
            assert (found.plan, found.term_ends_at) == ("pro", at("04-15"))


async def test_a_new_term_from_now_moves_an_anchor_that_is_reported_late(business):
    async with business("04-20 09:00", *PLANS) as shop:
        await shop.subscribe("acme", "pro", first_month="new")
        await subscribe("starter", "04-10 14:00", is_anchor=True)(shop, "acme")
        assert await bills(shop, "acme", "04-02") == [("04-10 14:00", 0), ("04-20 09:00", 0)]
        assert f"{(await balance(shop, 'acme'))[1]:%m-%d %H:%M}" == "05-20 09:00"


async def test_the_day_and_the_zone_of_a_call_hold_in_either_order(business):
    async with business("04-25", *PLANS) as shop:
        steps = (
            subscribe("starter", "04-10", billing_day=1, time_zone="Asia/Tokyo"),
            subscribe("pro", "04-20"),
        )
        async for account in in_each_order(shop, *steps):
            assert await balance(shop, account) == (5_000, at("04-30 15:00"))
        await subscribe("pro", "04-20", billing_day=1, time_zone="Asia/Tokyo")(shop, "acme")
        for other, problem in (
            ({"billing_day": 2}, "billing_day goes"),
            ({"time_zone": "UTC"}, "Asia/Tokyo"),
        ):
            with pytest.raises(InvalidRequestError, match=problem):
                await subscribe("starter", "04-10", **other)(shop, "acme")
        await subscribe("starter", "04-10")(shop, "acme")
        assert await bills(shop, "acme", "04-02") == [("04-10 00:00", 0)]
        assert await balance(shop, "acme") == (5_000, at("04-30 15:00"))


@pytest.mark.parametrize("name", ["cancel", "pause"])
async def test_an_end_may_overtake_the_first_call_of_a_new_customer(business, name):
    async with business("04-25", *PLANS) as shop:
        end = getattr(shop, name)
        steps = subscribe("starter", "04-10"), lambda _, account: end(account, when=at("04-20"))
        async for account in in_each_order(shop, *steps):
            assert await shop.held(account) == []
        with pytest.raises(NotFoundError, match="misspelt"):
            await end("misspelt", when=at("05-20"))


async def test_a_customer_who_returns_gets_the_current_version(business):
    async with business("04-25", *PLANS) as shop:
        for number in range(2):
            await subscribe("starter", "04-01")(shop, f"customer {number}")
        await shop.plans.update(Plan("starter", {"api": soft(2_000)}))
        steps = lambda _, account: shop.cancel(account, when=at("04-05")), subscribe("starter", "04-10")
        async for account in in_each_order(shop, *steps):
            assert await shop.left(account) == 2_000


@pytest.mark.parametrize(
    ("used", "expected"),
    [("04-05", (20, at("05-01"))), ("04-15", (20, at("05-10")))],
    ids=["before", "after"],
)
async def test_a_first_subscription_refills_no_free_allowance(business, used, expected):
    async with business("04-01", *PLANS) as shop:
        await shop.metrics.create(replace(await shop.metrics.get("calls"), code="pages"))
        await shop.features.create(Feature("print", [Draw("pages")], default=Allowance(100)))
        await shop.entitlement("another", "print")
        await shop.move_to("04-25")
        steps = subscribe("starter", "04-10"), subscribe("pro", "04-20")
        async for account in in_each_order(
            shop, *steps, lambda _, account: shop.ingest(Event(account, "pages", 80, at(used)))
        ):
            assert await balance(shop, account, "print") == expected


# ---------------------------------------------------------------- billing days that stay


@pytest.mark.parametrize("day", [20, 25])
async def test_a_day_that_somebody_has_set_stays(business, day):
    async with business("04-25", *PLANS) as shop:
        await subscribe("pro", "04-20")(shop, "acme")
        await shop.accounts.set_billing("acme", day=day, time_zone="UTC")
    async with business("04-25") as shop:
        await subscribe("starter", "04-10")(shop, "acme")
        billing = await shop.accounts.billing("acme")
        assert (billing.period.start, billing.period.end, billing.next_day) == (at("04-20"), at("05-20"), day)


async def test_a_day_with_a_closed_bill_stays(business):
    async with business("04-01", *PLANS) as shop:
        await shop.move_to("05-25")
        await subscribe("pro", "04-20")(shop, "acme")
        await shop.use("acme", 900, "04-22")
        await shop.close_bills("2031-05")
        await subscribe("starter", "04-10")(shop, "acme")
        assert await bills(shop, "acme", "04-02") == [("04-20 00:00", 900), ("05-20 00:00", 0)]


@pytest.mark.parametrize("account", [None, "acme"])
async def test_a_late_restart_adds_no_bill_to_a_closed_month(business, account):
    async with business("02-01", *PLANS) as shop:
        await shop.move_to("04-05")
        await subscribe("starter", "02-17")(shop, "acme")
        await shop.use("acme", 900, "03-18")
        await shop.close_bills("2031-03", account=account)
        await restart("pro", "03-20")(shop, "acme")
        assert [one.state async for one in shop.bills("2031-03", account="acme")] == ["closed"]
        april = [one async for one in shop.bills("2031-04", account="acme")]
        assert sum(line.used for one in april for line in one.features) == 900


async def test_a_first_subscription_with_a_billing_day_can_be_repeated_after_a_restart(business):
    async with business("04-25", *PLANS) as shop:
        first = subscribe("starter", "04-10", billing_day=31)
        for step in (first, restart("pro", "04-20"), first):
            await step(shop, "acme")
        assert await balance(shop, "acme") == (5_000, at("05-20"))
        with pytest.raises(InvalidRequestError, match="billing_day goes with"):
            await subscribe("pro", "04-22", billing_day=31)(shop, "acme")


async def test_a_closed_month_before_the_first_call_keeps_no_later_day(business):
    async with business("03-01", *PLANS) as shop:
        await shop.use("another", 1)
        await shop.move_to("04-05")
        await shop.close_bills("2031-03")
        async for account in in_each_order(shop, subscribe("starter", "03-25"), subscribe("pro", "04-03")):
            assert await bills(shop, account, "04-01") == [("04-01 00:00", 0)]
            assert await balance(shop, account) == (5_000, at("04-25"))


async def test_the_days_and_anchors_from_before_an_upgrade_stay(business, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V15_DERIVED_BILLINGS - 1)
        async with business("04-25", *PLANS) as shop:
            await subscribe("pro", "04-20")(shop, "acme")
            for step in (
                subscribe("starter", "04-01"),
                subscribe("extra", "04-05"),
                restart("pro", "04-20 09:00"),
            ):
                await step(shop, "globex")
            await shop.subscribe("globex", "starter", first_month="new")
    async with business("04-25") as shop:
        await subscribe("starter", "04-10")(shop, "acme")
        assert await balance(shop, "acme") == (5_000, at("05-20"))
        await shop.change_subscription("globex", "extra", quantity=2, when=at("04-06"))
        ends = {
            one.plan: (one.term_ends_at.day, bool(one.anchor)) for one in await shop.subscriptions("globex")
        }
        assert ends == {"starter": (25, True), "extra": (1, True)}
