"""An account that is refused for lack of balance gets its alert at 100 %, once."""

import contextlib
import itertools

import pytest

from tallymark import Allowance, Cap, Draw, Event, Feature, LimitReachedError, Plan
from tallymark.limits.reservations import hold_event
from tallymark_protocol.definitions.features import SHARE_PROPERTIES

from ..plans.test_node_terms import at, business, soft

__all__ = ["business"]
pytestmark = pytest.mark.ci

PLANS = (
    Plan("pro", {"api": Allowance(100)}),
    Plan("max", {"api": Allowance(200)}),
    Plan("metered", {"api": soft(100, caps=[Cap("spend", 0, "month", counts="overage")])}),
)
CALLS = itertools.count()


async def define(shop, default=None):
    await shop.features.update(Feature("api", [Draw("calls")], default, alert_at_percent=[90, 100]))


@pytest.fixture
async def shop(business):
    async with business("03-10 09:00", *PLANS) as opened:
        await define(opened)
        yield opened


async def chat(shop):
    """Call until a refusal. Each call reserves 30, and costs 20."""
    with contextlib.suppress(LimitReachedError):
        for call in CALLS:
            await shop.hold("acme", "api", 30, id=f"call-{call}")
            await shop.settle("acme", "api", f"call-{call}", {"calls": 20})


async def alerts(shop, account="acme"):
    await shop.advance_clock()
    return [(one.threshold_code, one.left) for one in await shop.list_alerts(account)]


async def test_a_refused_reservation_alerts_once_in_a_window(business):
    async with business("03-10 09:00", *PLANS) as shop:
        await define(shop, Allowance(100))
        await chat(shop)
        assert await alerts(shop) == [("100%", 20)]
    async with business("03-10 09:00") as shop:
        await chat(shop)
        await shop.use("acme", 20)
        await chat(shop)
        assert await alerts(shop) == [("100%", 20), ("90%", 0)]
        await shop.move_to("04-02 09:00")
        assert not any(await shop.take_all([Event(one, "calls", 101) for one in ("acme", "acme", "new")]))
        assert (await alerts(shop))[2:] == await alerts(shop, "new") == [("100%", 100)]


async def test_prepaid_credits_alert_once_for_each_top_up(shop):
    await chat(shop)
    for count in (1, 2):
        await shop.grant("acme", "api", 60, id=f"payment-{count}")
        await chat(shop)
        await chat(shop)
        assert await alerts(shop) == [("100%", 20)] * count


async def test_after_a_top_up_the_next_alert_waits_for_the_next_refusal(shop):
    await shop.subscribe("acme", "pro")
    await chat(shop)
    await shop.grant("acme", "api", 60, id="payment")
    await chat(shop)
    assert await alerts(shop) == [("100%", 20), ("90%", 60), ("100%", 20)]


@pytest.mark.long
async def test_an_upgrade_rearms_the_alert_and_a_pause_or_a_void_does_not(shop):
    await shop.subscribe("acme", "pro")
    await shop.ingest(Event("acme", "calls", 20, id="mistake"))
    await chat(shop)
    await shop.void("acme", "calls", id="mistake")
    await chat(shop)
    for pause, resumption in (("now", "now"), (at("03-11 09:00"), at("03-12 09:00"))):
        await shop.pause("acme", when=pause)
        await shop.resume("acme", when=resumption)
        await chat(shop)
    await shop.move_to("03-13 09:00")
    await chat(shop)
    assert await alerts(shop) == [("100%", 20)]
    await shop.subscribe("acme", "max")
    await shop.use("acme", 120)
    await chat(shop)
    assert await alerts(shop) == [("100%", 20), ("90%", 0), ("100%", 0)]


async def test_a_budget_that_refuses_raises_the_alert_of_the_feature(shop):
    await shop.subscribe("acme", "metered")
    await chat(shop)
    assert await alerts(shop) == [("100%", 20)]


@pytest.mark.parametrize("plan", ["pro", "metered"])
@pytest.mark.parametrize("is_one_call", [False, True])
async def test_a_reservation_that_is_in_the_way_leaves_the_alert_for_later(shop, plan, is_one_call):
    await shop.subscribe("acme", plan)
    events = [hold_event("acme", "api", 60, "job", 600, {}, None), Event("acme", "calls", 50)]
    calls = [events] if is_one_call else [events[:1], events[1:]]
    assert [bool(one) for call in calls for one in await shop.take_all(call)] == [True, False]
    assert await alerts(shop) == []
    await shop.settle("acme", "api", "job", {"calls": 60})
    assert not await shop.take("acme", "calls", 50)
    assert await alerts(shop) == [("100%", 40)]


async def test_a_refused_take_waits_until_enough_reservations_have_expired(shop):
    await shop.grant("acme", "api", 100)
    await shop.hold("acme", "api", 30, id="long", seconds=900)
    await shop.hold("acme", "api", 30, id="short", seconds=300)
    takes = [Event("acme", "calls", value) for value in (40, 41, 71, 101)]
    _, *refused = await shop.take_all([hold_event("acme", "api", 30, "new", 600, {}, None), *takes])
    assert [one.retry_after and round(one.retry_after, -2) for one in refused] == [300, 600, 900, None]


@pytest.mark.parametrize("top_up", [0, 30])
async def test_late_takes_that_use_up_an_ended_window_raise_no_alert(shop, top_up):
    await shop.subscribe("acme", "pro")
    if top_up:
        await shop.grant("acme", "api", top_up)
    await shop.move_to("04-11 09:00")
    taken = await shop.take_all([Event("acme", "calls", 30, at("04-09 09:00"))] * 5)
    assert sum(map(bool, taken)) == (100 + top_up) // 30
    assert await alerts(shop) == []


async def test_a_share_a_cap_and_an_ended_window_raise_no_alert(shop):
    await shop.subscribe("acme", "pro")
    await shop.use("acme", 80)
    with pytest.raises(LimitReachedError):
        await shop.hold("acme", "api", 30, id="share", properties=SHARE_PROPERTIES)
    assert (await shop.refusals("acme", "api")).count == 0
    await shop.hold("acme", "api", 10, id="share", properties=SHARE_PROPERTIES)
    assert not await shop.take("acme", "calls", 20)
    await shop.move_to("04-11 09:00")
    assert not any(await shop.take_all([Event("acme", "calls", 30, at("04-09 09:00"))]))
    await shop.caps.set("acme", "api", Cap("daily", 10, "day"))
    await chat(shop)
    assert await alerts(shop) == []
    assert not await shop.take("acme", "calls", 101)
    assert await alerts(shop) == [("100%", 100)]
