"""Stories of businesses over several months, with values that were worked out by hand."""

import calendar
import datetime as dt
from concurrent.futures import ThreadPoolExecutor
from zoneinfo import ZoneInfo

import pytest

from tallymark import AggType, Allowance, Draw, Event, Feature, MetricSchema, PeriodType, Plan, Rollover

pytestmark = [
    pytest.mark.long,
    pytest.mark.tallymark(definitions=False, start="2027-01-01", close_after_days=3),
]


def at(*parts):
    return dt.datetime(*parts, tzinfo=dt.UTC)


@pytest.fixture
def client(tallymark_server):
    client = tallymark_server.client
    client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    client.features.create(Feature("api", [Draw("calls")]))
    return client


def test_a_downgrade_and_a_cancellation_wait_for_the_end_of_the_month(tallymark_server, client):
    client.plans.create(Plan("free", {"api": Allowance(100)}, default=True))
    client.plans.create(Plan("pro", {"api": Allowance(1_000, limit="soft")}))
    client.plans.create(Plan("max", {"api": Allowance(10_000)}))
    client.subscribe("acme", "max")
    tallymark_server.advance(days=9)
    client.subscribe("acme", "pro")
    tallymark_server.advance(to="2027-01-31T23:00:00Z")
    assert client.entitlement("acme", "api").left == 10_000
    tallymark_server.advance(hours=1)
    assert client.take("acme", "calls", 1_200).over == 200
    client.cancel("acme")
    tallymark_server.advance(months=3)
    february = client.bill("acme", "2027-02")
    assert (february.state, [line.plan for line in february.plans]) == ("closed", ["pro"])
    assert february.features[0].over == 200
    assert client.entitlement("acme", "api").left == 100


def test_a_yearly_allowance_from_a_leap_day_resets_on_the_last_day_of_february(tallymark_server, client):
    client.plans.create(Plan("yearly", {"api": Allowance(12_000, every="year", limit="soft")}))
    tallymark_server.advance(to="2028-02-29T10:00:00Z")
    client.subscribe("acme", "yearly")
    for _ in range(12):
        client.track(Event("acme", "calls", 1_100))
        tallymark_server.advance(days=30)
    tallymark_server.advance(to="2029-02-27T23:00:00Z")
    assert client.entitlement("acme", "api").left == 0
    tallymark_server.advance(hours=1)
    assert client.entitlement("acme", "api").left == 12_000
    bills = [client.bill("acme", f"{2028 + month // 12}-{month % 12 + 1:02}") for month in range(2, 14)]
    assert sum(line.over for bill in bills for line in bill.features) == 1_200


@pytest.mark.tallymark(start="2028-01-25T12:00:00Z")
def test_late_billing_days_in_far_zones_split_usage_at_local_midnight(tallymark_server, client):
    zones = ("Pacific/Auckland", "America/Los_Angeles")
    accounts = {f"{zone} {day}": (day, zone) for day in (29, 30, 31) for zone in zones}
    for account, (day, zone) in accounts.items():
        client.accounts.set_billing(account, day=day, time_zone=zone)
    times = []
    for _ in range(100):  # through the leap day, and both zones' changes of the clocks
        times.append(tallymark_server.now())
        client.ingest([Event(account, "calls", 1) for account in accounts])
        tallymark_server.advance(hours=25)
    for account, (day, zone) in accounts.items():
        starts = {
            month: dt.datetime(
                2028, month, min(day, calendar.monthrange(2028, month)[1]), tzinfo=ZoneInfo(zone)
            )
            for month in (1, 2, 3, 4)
        }
        for month in (2, 3, 4):
            bill = client.bill(account, f"2028-{month:02}")
            expected = sum(starts[month - 1] <= time < starts[month] for time in times)
            assert (bill.state, bill.usage[0].total) == ("closed", expected), (account, month)


def test_credits_that_a_join_has_moved_expire_on_their_own_day(tallymark_server, client):
    client.grant("trial", "api", 110, expires_at=at(2027, 3, 1))
    client.grant("acme", "api", 50)
    client.take("trial", "calls", 10)
    tallymark_server.advance(days=5)
    client.accounts.join("trial", into="acme")
    tallymark_server.advance(to="2027-02-28T23:00:00Z")
    assert client.entitlement("acme", "api").left == 150
    tallymark_server.advance(hours=1)
    assert client.entitlement("acme", "api").left == 50
    assert client.bill("acme", "2027-01").usage[0].total == 10


def test_corrections_of_a_closed_bill_are_on_one_later_bill(tallymark_server, client):
    client.ingest([Event("acme", "calls", 10, id="test"), Event("acme", "calls", 100, id="typo")])
    tallymark_server.advance(to="2027-02-09")
    client.void("acme", "calls", id="test")
    client.amend("acme", "calls", id="typo", value=70)
    tallymark_server.advance(months=3)
    bills = [client.bill("acme", f"2027-{month:02}") for month in (1, 2, 3)]
    assert bills[0].usage[0].total == 110
    assert [(bill.state, [one.total for one in bill.adjustments]) for bill in bills] == [
        ("closed", []),
        ("closed", [-40, -40]),  # calls, and overage
        ("closed", []),
    ]


def test_concurrent_moves_add_up_to_ten_years_of_closed_bills(tallymark_server, client):
    client.plans.create(Plan("saving", {"api": Allowance(10, rollover=Rollover())}))
    client.subscribe("acme", "saving")
    with ThreadPoolExecutor(10) as pool:
        times = list(pool.map(lambda _: client.advance_clock(months=12), range(10)))
    assert sorted(time.date() for time in times) == [dt.date(year, 1, 1) for year in range(2028, 2038)]
    assert client.entitlement("acme", "api").left == 1_210
    states = {client.bill("acme", f"{2027 + month // 12}-{month % 12 + 1:02}").state for month in range(119)}
    assert states == {"closed"}
