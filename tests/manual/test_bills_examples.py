"""The worked examples of `docs/reference/bills.md`."""

import contextlib
import csv
import datetime as dt
import http.client

import pytest

from tallymark import (
    AggType,
    Allowance,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    Plan,
    Reason,
)
from tallymark.testing import Server

pytestmark = pytest.mark.ci


def at(text):
    """Return an instant of 2027 in UTC, such as "03-17" or "03-17 14:00"."""
    return dt.datetime.fromisoformat(f"2027-{text}").replace(tzinfo=dt.UTC)


def metric(code="calls", aggregation=AggType.SUM, periods=PeriodType.CALENDAR, **more):
    return MetricSchema(code=code, agg_type=aggregation, period_type=periods, **more)


@contextlib.contextmanager
def started(day, calls=None, **settings):
    """Yield the client of a server with the metric `calls`."""
    with Server(False, start=at(day), **settings) as server:
        server.client.metrics.create(calls or metric())
        yield server.client


def offer(client, default=None, **plans):
    """Create the feature `api`, and a plan for each allowance."""
    client.features.create(Feature("api", [Draw("calls")], default=default))
    for code, allowance in plans.items():
        client.plans.create(Plan(code, {"api": allowance}, default=code == "free"))


def use(client, day, value, **more):
    """Move the clock to a day, and send Acme's usage."""
    client.advance_clock(to=at(day))
    assert client.ingest(Event("acme", "calls", value, **more)).ok


def close(client, day, month):
    client.advance_clock(to=at(day))
    client.close_bills(month)


def days(period):
    return f"{period.start:%m-%d}", f"{period.end:%m-%d}"


def periods(client, month):
    return [days(bill.period) for bill in client.bills(month, account="acme")]


def total(client, month):
    return sum(line.total for line in client.bill("acme", month).usage)


def adjusted(client, month):
    return [one.total for one in client.bill("acme", month).adjustments]


def by_plan(bill):
    """Return each plan line's plan, included usage and overage."""
    return [
        (line.plan, sum(one.included for one in line.features), sum(one.over for one in line.features))
        for line in bill.plans
    ]


def export(server, query):
    with contextlib.closing(http.client.HTTPConnection(server.url.removeprefix("http://"))) as connection:
        connection.request("GET", f"/v1/export?{query}")
        return list(csv.DictReader(connection.getresponse().read().decode().splitlines()))


def test_usage_beyond_a_hard_limit():
    with started("03-01") as client:
        offer(client, pro=Allowance(1_000))
        client.subscribe("acme", "pro")
        use(client, "03-10", 1_200)
        (line,) = client.bill("acme").features
        assert (line.used, line.included, line.over, line.over_hard_limit) == (1_200, 1_000, 200, 200)


def test_an_upgrade_on_16_april():
    with started("04-01") as client:
        offer(client, starter=Allowance(1_000, limit="soft"), pro=Allowance(5_000, limit="soft"))
        client.subscribe("acme", "starter")
        use(client, "04-10", 1_200)
        client.advance_clock(to=at("04-16"))
        client.subscribe("acme", "pro")
        use(client, "04-20", 3_000)
        bill = client.bill("acme")
        assert [days(line.period) for line in bill.plans] == [("04-01", "04-16"), ("04-16", "05-01")]
        assert by_plan(bill) == [("starter", 1_000, 200), ("pro", 3_000, 0)]
        assert (bill.features[0].included, bill.features[0].over) == (4_000, 200)


def test_bought_credits_are_on_no_plan_line():
    with started("04-01") as client:
        offer(client, starter=Allowance(1_000, limit="soft"))
        client.subscribe("acme", "starter")
        client.grant("acme", "api", 500, paid=True)
        use(client, "04-10", 1_300)
        bill = client.bill("acme")
        assert by_plan(bill) == [("starter", 1_000, 0)]
        assert bill.features[0].included == 1_300 == 1_000 + 300


def test_a_bill_is_named_by_its_end():
    with started("03-17") as client:
        client.accounts.set_billing("acme", day=17, time_zone="UTC")
        use(client, "03-20", 40)
        assert (periods(client, "2027-04"), total(client, "2027-04")) == ([("03-17", "04-17")], 40)
        assert client.query("acme", "calls", (at("03-01"), at("04-01"))).total == 40


def test_a_metric_with_30_day_windows():
    with started("03-01", metric(periods=PeriodType.FIXED_30_DAYS)) as client:
        use(client, "03-02", 10)
        use(client, "03-20", 40)
        client.advance_clock(to=at("05-01"))
        lines = [client.bill("acme", month).usage[0] for month in ("2027-03", "2027-04")]
        assert [(days(one.period), one.total) for one in lines] == [
            (("02-01", "03-03"), 10),
            (("03-03", "04-02"), 40),
        ]
        assert lines[1].period.end - lines[1].period.start == dt.timedelta(days=30)


def test_billing_day_31():
    with started("01-31") as client:
        client.accounts.set_billing("acme", day=31, time_zone="UTC")
        client.advance_clock(to=at("04-01"))
        assert periods(client, "2027-02") == [("01-31", "02-28")]
        assert periods(client, "2027-03") == [("02-28", "03-31")]


def test_a_first_billing_day_in_the_middle_of_a_month():
    with started("03-01") as client:
        offer(client, default=Allowance(100))
        use(client, "03-05", 80)
        client.advance_clock(to=at("03-10"))
        client.accounts.set_billing("acme", day=17, time_zone="UTC")
        assert client.entitlement("acme", "api").left == 20
        use(client, "03-12", 5)
        client.advance_clock(to=at("03-18"))
        assert periods(client, "2027-03") == [("03-01", "03-10"), ("03-10", "03-17")]
        assert periods(client, "2027-04") == [("03-17", "04-17")]
        with pytest.raises(InvalidRequestError, match="2 bills"):
            client.bill("acme", "2027-03")
        client.advance_clock(to=at("04-01"))
        renewed = client.entitlement("acme", "api")
        assert (renewed.left, renewed.resets_at) == (100, at("04-17"))


def test_a_signup_on_the_1st():
    with started("03-01 10:00") as client:
        client.plans.create(Plan("team", {}))
        client.subscribe("acme", "team")
        assert periods(client, "2027-03") == [("03-01", "04-01")]


def test_from_billing_day_17_to_billing_day_25():
    with started("03-17") as client:
        offer(client, pro=Allowance(1_000))
        client.subscribe("acme", "pro")
        client.advance_clock(to=at("04-05"))
        client.accounts.set_billing("acme", day=25, time_zone="UTC")
        client.advance_clock(to=at("04-18"))
        assert client.entitlement("acme", "api").left == 1_000
        client.advance_clock(to=at("05-01"))
        assert periods(client, "2027-04") == [("03-17", "04-17"), ("04-17", "04-25")]
        assert periods(client, "2027-05") == [("04-25", "05-25")]
        assert days(client.bill("acme", "last").period) == ("04-17", "04-25")


def test_closing_skips_a_running_bill():
    with started("03-17") as client:
        client.accounts.set_billing("acme", day=17, time_zone="UTC")
        use(client, "04-05", 1)
        client.ingest(Event("globex", "calls", 1))
        close(client, "04-20", "2027-04")
        assert [client.bill(one, "2027-04").state for one in ("acme", "globex")] == ["closed", "running"]
        close(client, "05-01", "2027-04")
        assert client.bill("globex", "2027-04").state == "closed"


def test_a_grace_period_of_3_days():
    with started("04-03", metric(grace_seconds=3 * 86_400)) as client:
        assert client.ingest(Event("acme", "calls", 50, at("03-31"))).ok
        client.advance_clock(to=at("04-05"))
        (late,) = client.ingest(Event("acme", "calls", 20, at("03-31"))).rejected
        assert late.reason is Reason.PERIOD_SEALED
        assert (total(client, "2027-03"), adjusted(client, "2027-04")) == (50, [])


def test_two_late_events():
    with started("03-01") as client:
        use(client, "03-10", 1_200)
        close(client, "04-02", "2027-03")
        use(client, "04-10", 50, timestamp=at("03-31"))
        close(client, "05-02", "2027-04")
        use(client, "05-10", 20, timestamp=at("03-31"))
        assert total(client, "2027-03") == 1_200
        assert (adjusted(client, "2027-04"), adjusted(client, "2027-05")) == ([50], [20])
        assert client.query("acme", "calls", (at("03-01"), at("04-01"))).total == 1_270


def test_a_backdated_grant_credits_overage():
    with started("03-01") as client:
        offer(client, pro=Allowance(1_000, limit="soft"))
        client.subscribe("acme", "pro")
        use(client, "03-10", 1_200)
        close(client, "04-02", "2027-03")
        client.grant("acme", "api", 150, starts_at=at("03-01"))
        assert client.bill("acme", "2027-03").features[0].over == 200
        (one,) = client.bill("acme", "2027-04").adjustments
        assert (one.change.metric_code, one.total, one.included) == ("tallymark.overage.api", -150, 150)


def test_seats_are_backdated_into_a_closed_month():
    with started("03-01") as client:
        client.plans.create(Plan("team", {}))
        client.subscribe("acme", "team", quantity=5, when=at("03-01"))
        close(client, "04-02", "2027-03")
        client.change_subscription("acme", "team", quantity=8, when=at("03-16"))
        (one,) = client.bill("acme", "2027-04").adjustments
        assert one.change.metric_code == "tallymark.plans"
        assert sorted((line.quantity, days(line.period)) for line in one.plans) == [
            (-5, ("03-01", "04-01")),
            (5, ("03-01", "03-16")),
            (8, ("03-16", "04-01")),
        ]


def test_a_credit_note_settles_an_adjustment():
    with started("03-01") as client:
        use(client, "03-10", 300, id="wrong")
        close(client, "04-02", "2027-03")
        client.void("acme", "calls", id="wrong")
        assert adjusted(client, "2027-04") == [-300]
        client.adjustments.settle("calls", account="acme", credit_note="CN-7")
        assert adjusted(client, "2027-04") == []


def test_late_usage_in_a_split_export():
    def parts(month):
        rows = export(server, f"period={month}&feature=ai&group_by=model")
        return {row["model"]: int(row["used"]) for row in rows}

    with Server(False, start=at("03-01")) as server:
        client = server.client
        client.metrics.create(metric(filters=[DimensionFilter(key="model")]))
        client.features.create(Feature("ai", [Draw("calls")]))
        use(client, "03-10", 10, properties={"model": "large"})
        close(client, "04-02", "2027-03")
        assert parts("2027-03") == {"large": 10}
        use(client, "04-10", 3, timestamp=at("03-31"), properties={"model": "small"})
        close(client, "05-02", "2027-04")
        assert parts("2027-03") == {"large": 10, "small": 3, "(all)": -3}
        assert parts("2027-04") == {"(all)": 3}


def test_an_anchor_on_the_1st():
    with started("03-01 14:00") as client:
        client.plans.create(Plan("team", {}))
        client.subscribe("acme", "team", when=at("03-01 14:00"), anchor=at("03-01 14:00"))
        period = client.bill("acme", "2027-03").period
        assert (period.start, period.end) == (at("03-01 14:00"), at("04-01 14:00"))


def test_a_new_month_starts_on_5_april():
    with started("03-17") as client:
        offer(client, pro=Allowance(1_000))
        client.subscribe("acme", "pro")
        use(client, "04-05 12:00", 900)
        client.accounts.set_billing("acme", day=5, time_zone="UTC", since="2027-04-05")
        assert (periods(client, "2027-04"), total(client, "2027-04")) == ([("03-17", "04-05")], 900)
        assert periods(client, "2027-05") == [("04-05", "05-05")]
        assert client.entitlement("acme", "api").left == 1_000


def test_a_subscription_is_backdated_into_a_closed_month():
    with started("03-01") as client:
        client.plans.create(Plan("team", {}))
        use(client, "03-20", 1)
        close(client, "04-05", "2027-03")
        client.subscribe("acme", "team", when=at("03-25"))
        assert periods(client, "2027-03") == [("03-01", "04-01")]
        assert periods(client, "2027-04") == [("04-01", "04-25")]
        (one,) = client.bill("acme", "2027-04").adjustments
        assert [days(line.period) for line in one.plans] == [("03-25", "04-01")]


def test_an_add_on_with_a_soft_limit():
    with started("04-01") as client:
        offer(client, pro=Allowance(1_000))
        client.plans.create(Plan("extra", {"api": Allowance(500, limit="soft")}, kind="add_on"))
        client.subscribe("acme", "pro")
        client.subscribe("acme", "extra")
        use(client, "04-10", 1_700)
        assert sorted(by_plan(client.bill("acme"))) == [("extra", 500, 200), ("pro", 1_000, 0)]


def test_a_new_version_of_the_default_plan():
    with started("03-01") as client:
        offer(client, free=Allowance(100))
        use(client, "04-10", 30)
        client.advance_clock(to=at("04-16"))
        client.features.create(Feature("sso"))
        client.plans.update(Plan("free", {"api": Allowance(100), "sso": Allowance(None)}, default=True))
        use(client, "04-20", 40)
        assert by_plan(client.bill("acme")) == [("free", 70, 0), ("free", 0, 0)]


def test_a_sealed_days_peak_is_voided():
    with started("03-01", metric(aggregation=AggType.MAX, periods=PeriodType.DAY, grace_seconds=0)) as client:
        use(client, "03-10", 90)
        client.advance_clock(to=at("03-12"))
        preview = client.corrections.preview("calls", (at("03-10"), at("03-11")), account="acme")
        client.corrections.apply(preview, "peak")
        assert client.adjustments.list("calls") == []
        use(client, "03-20", 70)
        client.advance_clock(to=at("04-02"))
        assert total(client, "2027-03") == 90
        assert [one.change.difference for one in client.adjustments.list("calls")] == [-20]
