"""A budget limits the overage of one invoice, and warns on the way."""

import pytest

from tallymark import Cap, Event, LimitReachedError, Plan, UnavailableError
from tallymark_protocol.periods.instants import to_ns
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..plans.test_node_terms import at, business, soft

__all__ = ["business"]
pytestmark = pytest.mark.ci

SEATS, PRO, PLUS = (
    Plan("seats", group="seats"),
    Plan("pro", {"api": soft(20)}),
    Plan("plus", {"api": soft(60)}),
)


def budget(amount=50, *percents, code="spend"):
    return Cap(code, amount, "month", counts="overage", alert_at_percent=[*percents])


async def served(shop, account="acme"):
    """Return how much an account gets, if it takes all that it can."""
    return 5 * sum(map(bool, await shop.take_all([Event(account, "calls", 5)] * 30)))


async def counted(shop, account="acme"):
    (state,) = await shop.caps.list(account, "api")
    return state.used, state.resets_at


async def alerts(shop):
    await shop.advance_clock()
    return [(one.cap, one.threshold_code, one.used) for one in await shop.list_alerts("acme")]


async def add_second_product(shop, *accounts):
    """The bills run from the 1st, and the invoices of the plan "pro" from the 20th."""
    for account in accounts:
        await shop.subscribe(account, "seats")
    await shop.move_to("03-20 10:01")
    for account in accounts:
        await shop.subscribe(account, "pro", anchor=at("03-20 10:00"))


async def test_a_spend_limit_warns_and_outlasts_an_upgrade(business):
    async with business("03-10 14:01", PRO, PLUS) as shop:
        await shop.subscribe("acme", "pro", anchor=at("03-10 14:00"))
        await shop.caps.set("acme", "api", budget(50, 75), by_customer=True)
        assert await served(shop) == 70
        await shop.move_to("03-20 09:00")
        await shop.subscribe("acme", "plus")
        assert await served(shop) == 40
        await shop.move_to("04-10 13:00")
        assert await served(shop) == 0
        assert await alerts(shop) == [("spend", "75%", 50)]
        await shop.move_to("04-10 15:00")
        assert await served(shop) == 110
        assert await alerts(shop) == [("spend", "75%", 50)] * 2


async def test_a_second_product_gets_its_limit_once_for_each_invoice(business):
    async with business("03-01 10:00", SEATS, PRO) as shop:
        await add_second_product(shop, "acme")
        await shop.ingest(Event("acme", "calls", 30, id="mistake"))
        await shop.caps.set("acme", "api", budget(), by_customer=True)
        assert await served(shop) == 40
        await shop.move_to("04-05 09:00")
        refused = await shop.take("acme", "calls")
        assert (refused.cap, refused.retry_at) == ("spend", at("04-20 10:00"))
        assert not (await shop.entitlement("acme", "api")).allowed
        await shop.void("acme", "calls", id="mistake")
        await shop.use("acme", 5, "03-25 09:00")
        await shop.pause("acme", "pro")
        assert await counted(shop) == (25, at("04-20 10:00"))
        await shop.resume("acme", "pro")
        assert await served(shop) == 25
        await shop.move_to("04-20 10:01")
        (late,) = await shop.take_all([Event("acme", "calls", 1, at("04-20 09:59"))])
        assert late.cap == "spend"
        assert await served(shop) == 70


@pytest.mark.parametrize(("every", "renewal"), [("month", "04-01 00:00"), ("year", "2032-03-01 00:00")])
async def test_a_take_above_the_budget_waits_until_the_grants_cover_the_rest(business, every, renewal):
    async with business("03-01 10:00", Plan("pro", {"api": soft(1_000, every=every)})) as shop:
        await shop.subscribe("acme", "pro")
        await shop.caps.set("acme", "api", budget(500))
        assert (await shop.take("acme", "calls", 5_000)).retry_after is None
        await shop.use("acme", 1_200)
        refused = await shop.take_all([Event("acme", "calls", one) for one in (500, 501, 1_500, 1_501)])
        assert [one.cap for one in refused] == ["spend"] * 4
        assert [one.retry_at for one in refused] == [at("04-01 00:00"), at(renewal), at(renewal), None]


@pytest.mark.parametrize("every", ["year", pytest.param("day", marks=pytest.mark.long)])
async def test_a_budget_resets_though_the_allowance_does_not(business, every):
    async with business(
        "03-01 10:00", SEATS, Plan("pro", {"api": soft(20, every=every, caps=[budget()])})
    ) as shop:
        await add_second_product(shop, "acme")
        await shop.move_to("04-20 09:00")
        assert await served(shop) == 70
        await shop.move_to("04-20 11:00")
        await shop.ingest(Event("acme", "calls", 10, id="mistake"))
        assert await served(shop) == 40
        await shop.void("acme", "calls", id="mistake")
        await shop.move_to("05-02 11:00")
        assert await counted(shop) == (40, at("05-20 10:00"))


@pytest.mark.long
async def test_a_trial_leaves_the_budget_of_the_first_paid_month(business):
    async with business("03-01 10:00", SEATS, PRO) as shop:
        await shop.subscribe("acme", "seats")
        trial = await shop.subscribe("acme", "pro", trial_days=7, after_trial="continue")
        await shop.caps.set("acme", "api", budget())
        assert await served(shop) == 70
        assert await counted(shop) == (50, trial.trial_ends_at)
        await shop.move_to("03-09 10:00")
        assert (await counted(shop))[0] == 0


async def test_a_budget_that_runs_at_the_upgrade_keeps_its_window(business, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V14_BUDGETS - 1)
        async with business("03-01 10:00", SEATS, PRO) as shop:
            await add_second_product(shop, "acme", "globex")
            await shop.caps.set("acme", "api", budget())
            await shop.use("acme", 50)
            assert await counted(shop) == (30, at("04-01 00:00"))
            with pytest.raises(UnavailableError, match="finish the upgrade"):
                await shop.caps.set("acme", "api", budget(50, 75), timeout=1)
    async with business("03-01 10:00") as shop:
        await shop.caps.set("globex", "api", budget())
    async with business("03-01 10:00") as shop:
        assert await counted(shop) == (30, at("04-01 00:00"))
        assert await counted(shop, "globex") == (0, at("04-20 10:00"))
        await shop.move_to("04-01 00:01")
        assert await counted(shop) == (30, at("04-20 10:00"))
        assert await served(shop) == 20


async def test_the_alerts_of_a_budget_follow_late_events_voids_and_raises(business):
    async with business("03-01 10:00", SEATS, PRO) as shop:
        await add_second_product(shop, "acme")
        await shop.use("acme", 30)
        await shop.caps.set("acme", "api", budget(50, 10, 80, 100))
        await shop.move_to("04-05 09:00")
        await shop.ingest(Event("acme", "calls", 45, at("03-25 09:00"), id="late"))
        assert await alerts(shop) == [("spend", "80%", 55), ("spend", "100%", 55)]
        alert = (await shop.list_alerts("acme"))[0]
        assert (alert.included, alert.left, alert.period.end_ns) == (50, 0, to_ns(at("04-20 10:00")))
        await shop.void("acme", "calls", id="late")
        await shop.use("acme", 40)
        await shop.caps.set("acme", "api", budget(55, 10, 80, 100))
        assert await served(shop) == 5
        assert (await alerts(shop))[2:] == [
            ("spend", "80%", 50),
            ("spend", "100%", 50),
            ("spend", "100%", 55),
        ]


async def test_the_lowest_budget_that_refuses_alerts_once(business):
    async with business("03-01 10:00", PRO) as shop:
        await shop.subscribe("acme", "pro")
        await shop.caps.set("acme", "api", budget(60, 100, code="ceiling"))
        await shop.caps.set("acme", "api", budget(50, 90, 100), by_customer=True)
        await shop.use("acme", 60)
        with pytest.raises(LimitReachedError):
            await shop.hold("acme", "api", 30, id="call")
        assert await alerts(shop) == [("spend", "100%", 40)]
    async with business("03-01 10:00") as shop:
        assert await served(shop) == 10
        assert await alerts(shop) == [("spend", "100%", 40), ("spend", "90%", 50)]
