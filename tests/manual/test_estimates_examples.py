"""The worked examples of `docs/reference/estimates.md`. March 2027 begins with a Monday."""

import datetime as dt

import pytest

from tallymark import AggType, Allowance, Cap, Draw, Event, Feature, MetricSchema, Plan

pytestmark = [pytest.mark.ci, pytest.mark.tallymark(definitions=False, start="2027-03-01")]


@pytest.fixture
def server(tallymark_server):
    tallymark_server.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    tallymark_server.client.features.create(Feature("api", [Draw("calls")], alert_on_pace=True))
    return tallymark_server


def march(day, hour=0):
    """Return an instant of March 2027. Day 0 is the last day of February."""
    return dt.datetime(2027, 3, 1, hour, tzinfo=dt.UTC) + dt.timedelta(days=day - 1)


def april(day):
    return march(31 + day)


def subscribe(server, account, amount, limit="hard", **options):
    """Put an account on a monthly plan of its own, from 1 March."""
    server.client.plans.create(Plan(account, {"api": Allowance(amount, limit=limit)}))
    server.client.subscribe(account, account, when=march(1), **options)


def use(server, account, first, amounts):
    """Send one event for noon of each day, from the day `first` of March on."""
    days = enumerate(amounts, first)
    assert server.client.ingest([Event(account, "calls", one, march(day, 12)) for day, one in days if one]).ok


def use_daily(server, amount, first, last):
    """Move the clock to noon of each day, and send Acme's usage of that day."""
    for day in range(first, last + 1):
        server.advance(to=march(day, 12))
        use(server, "acme", day, [amount])


def estimate(server, account="acme"):
    return server.client.entitlement(account, "api").estimate


def nearest_hour(instant):
    """Round an instant, because the test clock runs on."""
    return instant and (instant + dt.timedelta(minutes=30)).replace(minute=0, second=0, microsecond=0)


def outlook(server, account="acme"):
    """Return an account's run-out date and its month's total."""
    found = estimate(server, account)
    return nearest_hour(found.runs_out_at), found.month_total


def alert_days(server):
    server.advance()
    return [one.triggered_at.date() for one in server.client.list_alerts("acme")]


def test_three_accounts_on_11_march(server):
    server.advance(to=march(11))
    for limit, amount, expected in (
        ("hard", 100, (march(21), 2_000)),
        ("soft", 100, (march(21), 3_100)),
        ("hard", 10, (None, 310)),
    ):
        account = f"{limit}-{amount}"
        subscribe(server, account, 2_000, limit)
        use(server, account, 1, [amount] * 10)
        assert outlook(server, account) == expected


def test_a_remainder_that_is_too_small_to_use(server):
    server.advance(to=march(11))
    for account, per_day, left in (("acme", 197, 30), ("globex", 100, 1_000)):
        subscribe(server, account, 2_000)
        use(server, account, 1, [per_day] * 10)
        assert server.client.entitlement(account, "api").left == left
    assert not estimate(server).has_run_out
    assert not server.client.take("acme", "calls", 99)
    assert not server.client.take("globex", "calls", 5_000)
    server.advance()
    assert (estimate(server).has_run_out, estimate(server, "globex").has_run_out) == (True, False)


def test_one_account_under_different_caps(server):
    server.advance(to=march(9))
    subscribe(server, "acme", 2_000, "soft")
    use(server, "acme", 1, [100] * 8)
    assert outlook(server) == (march(21), 3_100)
    for cap, expected in (
        (Cap("own", 500, "month", counts="overage"), (march(21), 2_500)),
        (Cap("own", 1_200, "month"), (march(13), 1_200)),
        (Cap("own", 90, "day"), (march(22, 7), 2_870)),
    ):
        server.client.caps.set("acme", "api", cap)
        assert outlook(server) == expected


def test_a_smaller_daily_allowance_before_a_full_cap(server):
    client = server.client
    server.advance(to=march(9))
    for code, amount, day in (("large", 100, 1), ("small", 50, 12)):
        client.plans.create(Plan(code, {"api": Allowance(amount, "day")}))
        client.subscribe("acme", code, when=march(day))
    use(server, "acme", 1, [100] * 8)
    assert estimate(server).runs_out_at is None
    client.caps.set("acme", "api", Cap("own", 1_200, "month"))
    assert outlook(server) == (march(12, 12), 1_200)
    assert [row.account for row in client.customers("api", runs_out_before=march(13)).rows] == ["acme"]
    for day, amount in ((9, 100), (10, 100), (11, 100), (12, 50), (13, 50)):
        server.advance(to=march(day, 12))
        assert client.take("acme", "calls", amount)
    server.advance(to=march(14))
    assert client.take("acme", "calls").cap == "own"


def test_one_pace_alert_in_march(server):
    subscribe(server, "acme", 2_000)
    use_daily(server, 100, 1, 8)
    assert alert_days(server) == [march(8).date()]
    (alert,) = server.client.list_alerts("acme")
    assert (alert.threshold_code, nearest_hour(alert.runs_out_at)) == ("pace", march(21))
    server.client.plans.create(Plan("larger", {"api": Allowance(2_500)}))
    server.client.subscribe("acme", "larger")
    server.advance(to=march(9))
    assert outlook(server)[0] == march(26)
    use_daily(server, 100, 9, 25)
    server.advance(to=march(31, 23))
    assert len(alert_days(server)) == 1


def test_pace_alerts_for_prepaid_credits(server):
    server.client.grant("acme", "api", 2_250)
    use_daily(server, 100, 1, 10)
    assert alert_days(server) == [march(9).date()]
    (alert,) = server.client.list_alerts("acme")
    assert alert.runs_out_at - alert.triggered_at < dt.timedelta(days=14)
    server.client.grant("acme", "api", 600)
    use_daily(server, 100, 11, 16)
    assert alert_days(server)[1:] == [march(15).date()]


def test_whom_to_offer_an_upgrade(server):
    server.advance(to=march(11))
    for account, amount in (("acme", 100), ("globex", 10), ("initech", 300)):
        subscribe(server, account, 2_000, "soft")
        use(server, account, 1, [amount] * 10)
    rows = server.client.customers("api", order="runs_out").rows
    assert [(row.account, row.share) for row in rows] == [("initech", 1.5), ("acme", 0.5), ("globex", 0.05)]
    estimates = [row.entitlement.estimate for row in rows]
    assert [(one.has_run_out, nearest_hour(one.runs_out_at)) for one in estimates] == [
        (True, None),
        (False, march(21)),
        (False, None),
    ]
    assert [row.account for row in server.client.customers("api", outgrown=True).rows] == ["initech", "acme"]


def test_an_accounts_first_days(server):
    server.advance(to=march(13))
    use(server, "acme", 11, [3])
    use(server, "acme", 12, [100])
    assert estimate(server) is None
    server.advance(to=march(15))
    use(server, "acme", 13, [100, 100])
    assert (estimate(server).per_day, estimate(server).days) == (100, 3)
    server.client.grant("acme", "api", 500, id="credits")
    assert outlook(server)[0] == march(20)
    server.client.change_grant("acme", "api", "credits", amount=1_000)
    assert server.now() + dt.timedelta(days=1_000 / estimate(server).per_day) >= march(25)
    assert outlook(server)[0] is None


def test_no_usage_at_the_weekend(server):
    server.advance(to=march(13))
    use(server, "acme", -6, ([100] * 5 + [0, 0]) * 3)
    server.client.grant("acme", "api", 150)
    assert outlook(server)[0] == dt.datetime(2027, 3, 16, 12, 0, tzinfo=dt.UTC)


def test_an_import_and_a_weekly_job(server):
    server.advance(to=march(15))
    use(server, "acme", 1, [50_000 if day == 11 else 100 for day in range(14)])
    use(server, "globex", 1, ([640] + [10] * 6) * 2)
    assert estimate(server).per_day == 100
    assert estimate(server, "globex").per_day == 700 / 7


def test_stopped_for_the_rest_of_march(server):
    subscribe(server, "acme", 2_500)
    server.advance(to=march(29))
    use(server, "acme", 1, [100] * 25)
    assert estimate(server).per_day == 100
    server.advance(to=april(3))
    use(server, "acme", 32, [100, 100])
    assert (estimate(server).per_day, outlook(server)[0]) == (100, april(26))


def test_credits_that_last_and_credits_that_expire(server):
    subscribe(server, "acme", 1_000)
    server.client.grant("acme", "api", 3_000)
    server.client.grant("globex", "api", 10_000, expires_at=march(13))
    server.advance(to=march(11))
    for account in ("acme", "globex"):
        use(server, account, 1, [100] * 10)
    assert (outlook(server)[0], outlook(server, "globex")[0]) == (april(20), march(13))
    assert estimate(server).month_total == 1_000 + 2_100
    server.advance(to=april(1))
    use(server, "acme", 11, [100] * 21)
    assert server.client.entitlement("acme", "api").left == 1_900


def test_a_daily_bonus(server):
    for account in ("acme", "without"):
        subscribe(server, account, 2_000)
    server.client.plans.create(Plan("bonus", {"api": Allowance(10, "day")}, kind="add_on"))
    server.client.subscribe("acme", "bonus")
    server.advance(to=march(11))
    for account in ("acme", "without"):
        use(server, account, 1, [100] * 10)
    assert server.client.entitlement("acme", "api").left == 2_000 - 10 * 90 + 10
    assert (outlook(server)[0], outlook(server, "without")[0]) == (march(23, 7), march(21))


def test_a_trial_of_two_weeks(server):
    subscribe(server, "acme", 2_000, trial_days=14)
    server.advance(to=march(11))
    use(server, "acme", 1, [100] * 10)
    assert outlook(server) == (None, 1_400)


def test_usage_that_no_limit_stops(server):
    subscribe(server, "acme", 2_000)
    server.advance(to=march(5))
    use(server, "acme", 1, [300] * 4)
    assert estimate(server).month_total == 2_000
    server.advance(to=march(11))
    use(server, "acme", 5, [300] * 6)
    assert server.client.entitlement("acme", "api").total_used == 3_000
    assert estimate(server).month_total == 9_300
