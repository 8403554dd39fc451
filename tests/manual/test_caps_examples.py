"""The worked examples of `docs/reference/caps.md`. March 2027 begins with a Monday."""

import datetime as dt

import pytest

from tallymark import AggType, Allowance, Cap, Draw, Event, Feature, InvalidRequestError, MetricSchema, Plan

pytestmark = [pytest.mark.ci, pytest.mark.tallymark(definitions=False, start="2027-03-01T09:00:00Z")]


@pytest.fixture
def server(tallymark_server):
    tallymark_server.client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
    return tallymark_server


def at(text):
    """Return an instant of 2027 in UTC, such as "03-01 09:00"."""
    return dt.datetime.fromisoformat(f"2027-{text}").replace(tzinfo=dt.UTC)


def define(server, *caps, allowance=1_000):
    """Create the feature `ai` with some caps and a soft default allowance, and return the client."""
    server.client.features.create(
        Feature("ai", [Draw("tokens")], Allowance(allowance, limit="soft"), caps=[*caps])
    )
    return server.client


def subscribe(client, plan, *caps, kind="base", **options):
    client.plans.create(Plan(plan, {"ai": Allowance(1_000, caps=[*caps])}, kind=kind))
    client.subscribe("acme", plan, **options)


def take(client, value, **properties):
    return client.take("acme", "tokens", value, properties=properties)


def refused_until(client, **properties):
    """Return the minute until which a cap refuses Acme's smallest take. The test clock runs on."""
    refused = take(client, 1, **properties)
    assert refused.cap
    return refused.retry_at.replace(second=0, microsecond=0)


def caps(client, **options):
    return {one.cap.code: one for one in client.caps.list("acme", "ai", **options)}


def alerts(server):
    server.advance()
    return [(one.threshold_code, one.used) for one in server.client.list_alerts("acme")]


def test_five_hours_from_the_first_use(server):
    client = define(server, Cap("member", 100, "5 hours", from_first_use=True, per="member"))
    for member, start, end in (
        ("ann", "09:00", "14:00"),
        ("bob", "11:00", "16:00"),
        ("ann", "18:00", "23:00"),
    ):
        if server.now() < at(f"03-01 {start}"):
            server.advance(to=at(f"03-01 {start}"))
        assert take(client, 100, member=member)
        assert refused_until(client, member=member) == at(f"03-01 {end}")


def test_an_add_on_replaces_the_daily_cap(server):
    client = define(server, Cap("daily", 20, "day"), Cap("hourly", 10, "hour"))
    subscribe(client, "pro", Cap("daily", 100, "day"))
    assert {code: one.amount for code, one in caps(client).items()} == {"daily": 100, "hourly": 10}
    subscribe(client, "more", Cap("daily", 300, "day"), kind="add_on")
    assert caps(client)["daily"].amount == 300


@pytest.mark.tallymark(start="2027-03-01T09:00:00Z")
def test_a_raise_until_noon(server):
    client = define(server)
    subscribe(client, "pro", Cap("daily", 100, "day"))
    assert take(client, 100)
    (raised,) = client.caps.set("acme", "ai", Cap("daily", 150, "day"), expires_at=at("03-01 12:00"))
    assert raised.left == 50
    assert take(client, 20)
    server.advance(to=at("03-01 12:00"))
    assert (caps(client)["daily"].amount, caps(client)["daily"].used) == (100, 120)
    assert refused_until(client) == at("03-02 00:00")


def test_two_caps_refuse_one_take(server):
    client = define(server, Cap("daily", 100, "day"), Cap("weekly", 150, "week"), allowance=1_000)
    assert take(client, 100)
    refused = take(client, 60)
    assert (refused.cap, refused.cap_left, refused.left) == ("weekly", 50, 900)
    assert refused.retry_after == pytest.approx((at("03-08") - at("03-01 09:00")).total_seconds(), abs=60)


def test_takes_without_a_member(server):
    client = define(server, Cap("member", 100, "day", per="member", if_missing="share"))
    assert take(client, 70)
    refused = take(client, 40)
    assert (refused.allowed, refused.cap_left) == (False, 30)
    assert take(client, 100, member="ann")


def test_a_budget_in_the_middle_of_march(server):
    client = define(server, allowance=1_000)
    assert take(client, 1_200)
    server.advance(to=at("03-10"))
    (budget,) = client.caps.set("acme", "ai", Cap("budget", 500, "month", counts="overage"))
    assert budget.used == 200
    refused = take(client, 400)
    assert (refused.allowed, refused.cap_left) == (False, 300)
    assert take(client, 300)
    client.grant("acme", "ai", 100)
    assert take(client, 100)
    assert caps(client)["budget"].left == 0


def test_a_budget_for_a_second_product(server):
    client = define(server, Cap("budget", 500, "month", counts="overage"))
    client.plans.create(Plan("seats", group="seats"))
    client.plans.create(Plan("pro", {"ai": Allowance(1_000, limit="soft")}))
    client.subscribe("acme", "seats", billing_day=1)
    server.advance(to=at("03-20"))
    client.subscribe("acme", "pro", anchor=at("03-20"))
    assert take(client, 1_000 + 500)
    server.advance(to=at("04-05"))
    assert refused_until(client) == at("04-20")
    server.advance(to=at("04-20"))
    assert caps(client)["budget"].left == 500


def test_a_customer_lowers_the_daily_cap(server):
    client = define(server)
    subscribe(client, "pro", Cap("daily", 100, "day"))
    with pytest.raises(InvalidRequestError, match="can't be higher"):
        client.caps.set("acme", "ai", Cap("own", 200, "day"), by_customer=True)
    client.caps.set("acme", "ai", Cap("own", 60, "day"), by_customer=True)
    assert take(client, 70).cap == "own"


def test_an_alert_fires_again_after_a_raise(server):
    client = define(server, Cap("daily", 100, "day", alert_at_percent=[80]))
    assert take(client, 80)
    client.caps.set("acme", "ai", Cap("daily", 200, "day", alert_at_percent=[80]))
    assert take(client, 80)
    assert alerts(server) == [("80%", 80), ("80%", 160)]


def test_a_budget_alerts_when_it_refuses(server):
    budget = Cap("budget", 500, "month", counts="overage", alert_at_percent=[75, 100])
    client = define(server, budget, allowance=1_000)
    assert take(client, 1_375)
    assert alerts(server) == [("75%", 375)]
    assert not take(client, 200)
    assert alerts(server) == [("75%", 375), ("100%", 375)]
    assert take(client, 125)
    assert (caps(client)["budget"].left, len(alerts(server))) == (0, 2)


def test_an_upgrade_keeps_the_count(server):
    client = define(server)
    subscribe(client, "starter", Cap("daily", 100, "day"))
    assert take(client, 100)
    subscribe(client, "pro", Cap("daily", 500, "day"))
    assert caps(client)["daily"].left == 400


def test_three_new_caps_on_10_march(server):
    client = define(server)
    server.advance(to=at("03-10 09:00"))
    assert take(client, 300, member="ann")
    server.advance(to=at("03-10 12:00"))
    for cap in (
        Cap("daily", 500, "day"),
        Cap("member", 500, "month", per="member"),
        Cap("all", 500, "month"),
    ):
        client.caps.set("acme", "ai", cap)
    found = caps(client, value="ann")
    assert (found["daily"].used, found["member"].values[0].used, found["all"].used) == (0, 0, 300)


def test_events_from_before_midnight(server):
    client = define(server, Cap("daily", 100, "day"))
    server.advance(to=at("03-02 00:10"))
    client.ingest(
        [Event("acme", "tokens", 30, at("03-01 23:57")), Event("acme", "tokens", 40, at("03-01 23:50"))]
    )
    assert caps(client)["daily"].used == 30
    assert client.bill("acme").features[0].used == 70
    assert client.take("acme", "tokens", 1, timestamp=at("03-01 23:50")).cap == "daily"


def test_a_job_runs_past_midnight(server):
    client = define(server, Cap("daily", 100, "day"))
    server.advance(to=at("03-01 23:58"))
    client.hold("acme", "ai", 80, id="job")
    server.advance(to=at("03-02 00:02"))
    assert caps(client)["daily"].left == 20
    client.settle("acme", "ai", "job", {"tokens": 120})
    assert caps(client)["daily"].used == 120
    assert refused_until(client) == at("03-03")


def test_a_trial_ends_on_8_march(server):
    client = define(server)
    subscribe(
        client, "pro", Cap("monthly", 500, "month"), when=at("03-01"), trial_days=7, after_trial="continue"
    )
    assert client.subscriptions("acme")[0].trial_ends_at == at("03-08")
    assert take(client, 400)
    server.advance(to=at("03-09"))
    assert caps(client)["monthly"].left == 500


def test_a_move_to_tokyo(server):
    client = define(server, Cap("daily", 100, "day"))
    assert take(client, 100)
    client.accounts.set_billing("acme", day=1, time_zone="Asia/Tokyo")
    server.advance(to=at("03-01 15:00"))
    assert refused_until(client) == at("03-02 00:00")
    server.advance(to=at("03-02 00:00"))
    assert take(client, 100)
    assert refused_until(client) == at("03-02 15:00")
