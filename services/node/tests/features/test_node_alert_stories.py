"""Stories on the test clock in which a feature's alerts meet pauses and trials."""

import pytest

from tallymark import Allowance, Draw, Event, Feature, Plan

from ..plans.test_node_term_stories import at, client

__all__ = ["client"]
pytestmark = pytest.mark.long

ALL = ["80%", "100%", "below"]


@pytest.fixture(autouse=True)
async def plans(client):
    await client.features.update(Feature("api", [Draw("calls")], alert_at_percent=[80, 100], alert_below=[5]))
    await client.plans.create(Plan("free", {"api": Allowance(50)}, default=True))
    await client.plans.create(Plan("pro", {"api": Allowance(100, per_seat=True)}))
    await client.plans.create(Plan("max", {"api": Allowance(1_000)}))
    await client.plans.create(Plan("boost", {"api": Allowance(100)}, kind="add_on"))
    await client.advance_clock(to=at("03-02"))


async def use(client, value, **more):
    await client.ingest(Event("acme", "calls", value, **more))


async def alerts(client):
    await client.advance_clock()
    return [one.threshold_code for one in await client.list_alerts("acme")]


async def pause(client):
    await client.pause("acme")
    await client.advance_clock(days=3)
    await client.resume("acme")


async def scheduled_pause(client):
    now = (await client.entitlement("acme", "api")).as_of
    await client.pause("acme", when=now.replace(day=now.day + 1))
    await client.advance_clock(days=2)
    await client.resume("acme", when=now.replace(day=now.day + 3))
    await client.advance_clock(days=2)


async def trial(client):
    await client.subscribe("acme", "max", trial_days=3)
    await use(client, 10)
    await client.advance_clock(days=4)


@pytest.mark.parametrize("interruption", [pause, scheduled_pause, trial])
async def test_an_alert_fires_once_in_a_paid_window(client, interruption):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await use(client, 85)
    await interruption(client)
    assert await alerts(client) == ["80%"]
    await use(client, 15)
    await interruption(client)
    assert await alerts(client) == ALL
    await client.advance_clock(to=at("04-01"))
    await interruption(client)
    await use(client, 100)
    assert await alerts(client) == ALL * 2


async def test_the_default_allowance_alerts_once_after_a_trial(client):
    await client.accounts.set_billing("acme", day=1, time_zone="UTC")
    await use(client, 47)
    await trial(client)
    assert await alerts(client) == ["80%", "below"]
    await use(client, 3)
    assert await alerts(client) == ["80%", "below", "100%"]


async def test_each_allowance_has_its_own_alerts_in_two_pauses(client):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await client.pause("acme")
    await use(client, 50)
    await client.resume("acme")
    await pause(client)
    assert await alerts(client) == ALL
    await use(client, 100)
    assert await alerts(client) == ALL * 2


async def test_a_late_event_in_a_pause_alerts_at_the_resumption_and_a_void_rearms_nothing(client):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await use(client, 70)
    await client.advance_clock(days=2)
    await client.pause("acme")
    await use(client, 20, timestamp=at("03-03"), id="late")
    await client.resume("acme")
    assert await alerts(client) == ["80%"]
    await client.void("acme", "calls", id="late")
    await pause(client)
    await use(client, 20)
    assert await alerts(client) == ["80%"]


@pytest.mark.parametrize(("month", "fired"), [("03", ALL), ("04", ["80%", *ALL])])
@pytest.mark.parametrize("is_resumed_later", [False, True])
async def test_a_late_event_in_a_scheduled_pause_alerts_too(client, month, fired, is_resumed_later):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await use(client, 85)
    await client.pause("acme", when=at(f"{month}-05"))
    await client.advance_clock(to=at(f"{month}-06"))
    await use(client, 100, timestamp=at(f"{month}-04"))
    await client.resume("acme", when=at(f"{month}-07") if is_resumed_later else "now")
    await client.advance_clock(days=2)
    assert await alerts(client) == fired


async def test_a_seat_that_is_added_in_a_pause_rearms_the_alerts(client):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await use(client, 100)
    await client.pause("acme")
    await client.change_subscription("acme", "pro", quantity=2)
    await client.resume("acme")
    assert await alerts(client) == ALL
    await use(client, 100)
    assert await alerts(client) == ALL * 2


@pytest.mark.parametrize(("used", "fired"), [(100, []), (200, ALL)])
async def test_a_plan_and_its_add_on_pause_as_one(client, used, fired):
    for plan in ("pro", "boost"):
        await client.subscribe("acme", plan, anchor=at("03-02"))
    await use(client, used)
    await pause(client)
    assert await alerts(client) == fired


@pytest.mark.parametrize("has_paused", [False, True])
async def test_a_scheduled_end_or_anchor_repeats_no_alert(client, has_paused):
    await client.subscribe("acme", "pro", anchor=at("03-02"))
    await use(client, 10)
    if has_paused:
        await pause(client)
    await use(client, 75)
    await client.subscribe("acme", "pro", ends_at=at("06-25"))
    assert await alerts(client) == ["80%"]
    await use(client, 15)
    await client.subscribe("acme", "max", when=at("04-02"), anchor=at("04-02"))
    assert await alerts(client) == ALL
