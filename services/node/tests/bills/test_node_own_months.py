"""Thresholds, seals and amounts of an account with a billing day go by the account's months."""

import msgspec
import pytest
from tests.months import DAY, HOUR, NOW, at, name_of

from tallymark import (
    AggType,
    AlertThreshold,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    Reason,
    UniqueType,
)

AUCKLAND = "Pacific/Auckland"


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def name(request):
    """Return a name for the test's account and metric."""
    return f"m{abs(hash(request.node.name)):x}"


def create(client, code, aggregation=AggType.SUM, **more):
    client.metrics.create(
        MetricSchema(code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR, **more)
    )


def seal(client, code, grace=0):
    client.metrics.edit(code, lambda schema: msgspec.structs.replace(schema, grace_seconds=grace))


def month_from(client, account, date, zone="UTC"):
    """Give an account the billing day of a date, and return the start of its running month."""
    return client.accounts.set_billing(
        account, day=date.day, time_zone=zone, since=f"{name_of(-4)}-01"
    ).period.start


def test_a_threshold_counts_from_the_billing_day_on(client, name):
    create(client, name, thresholds=[AlertThreshold(code="thousand", value=1_000)])
    start = month_from(client, name, NOW - DAY)
    client.ingest([Event(name, name, 600, start - HOUR), Event(name, name, 600)])
    assert list(client.list_alerts(name)) == []
    client.ingest(Event(name, name, 400))
    (alert,) = client.list_alerts(name)
    assert (alert.value_at_cross, alert.period.start) == (1_000, start)


def test_the_grace_time_begins_at_the_end_of_the_own_month(client, name):
    create(client, name)
    end = month_from(client, name, NOW - 4 * DAY)
    client.ingest([Event(name, name, 40, end - HOUR, id=tag) for tag in "ab"])
    seal(client, name, 3 * 86_400)
    period = client.accounts.billing(name, at=end - HOUR).period
    assert client.statement(name, name, period).total == 80
    (refused,) = client.ingest(Event(name, name, 7, end - 2 * HOUR)).rejected
    assert refused.reason is Reason.PERIOD_SEALED

    client.corrections.apply(client.corrections.preview(name, period, account=name, repeats=True), "twice")
    assert client.query(name, name, period).total == 80
    (adjustment,) = client.adjustments.list(name)
    assert (adjustment.change.period, adjustment.change.difference) == (period, -40)


def test_the_running_own_month_stays_open_beyond_the_end_of_the_calendar_month(client, name):
    create(client, name, grace_seconds=0)
    start = month_from(client, name, NOW + DAY)
    assert client.ingest(Event(name, name, 5, start)).ok
    with pytest.raises(InvalidRequestError, match="late events count until then"):
        client.statement(name, name, (start, start + HOUR))


def test_a_billing_day_opens_no_sealed_month_again(client, name):
    create(client, name)
    client.ingest(Event(name, name, 5, at(0) - HOUR))
    seal(client, name)
    before = client.statement(name, name, (at(-1), at(0)))
    with pytest.raises(InvalidRequestError, match=f"sealed usage until {name_of(0)}-01"):
        month_from(client, name, NOW + DAY)
    client.accounts.set_billing(name, day=(NOW + DAY).day, time_zone="UTC", since=f"{name_of(0)}-01")
    assert not client.ingest(Event(name, name, 7, at(0) - HOUR)).ok
    assert client.verify_statement(before) == []


def test_an_amount_ends_with_the_own_month(client, name):
    client.accounts.set_billing(name, day=17, time_zone=AUCKLAND, since=f"{name_of(-4)}-17")
    create(client, name, AggType.TIME_AVERAGE, ends_with_period=True)
    client.set_level(name, name, 10, timestamp=at(-3, 17, AUCKLAND))
    assert [one.value.total for one in client.list_billed(name, name_of(-2))] == [10]
    assert [one.value.total for one in client.list_billed(name, name_of(-1))] == []
    assert [one.value.total for one in client.list_totals(name, (at(-2), at(-2, 2)))] == [10]


@pytest.mark.ci
def test_the_own_month_of_a_set_needs_no_raw_events(client, name):
    create(client, name, AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING)
    client.accounts.set_billing(name, day=17, time_zone=AUCKLAND, since=f"{name_of(-3)}-17")
    end, number = at(-1, 17, AUCKLAND), client.account_number(name)
    client.ingest(
        [Event(name, name, *one) for one in (("ada", end - HOUR), ("bob", end), ("eve", end - 20 * DAY))]
    )
    assert client.accounts.erase(name, wait=60).is_finished
    assert client.query(number, name, (at(-2, 17, AUCKLAND), end)).total == 2


def test_a_month_can_begin_today(client, name):
    create(client, name)
    client.features.create(Feature(name, [Draw(name)]))
    month_from(client, name, NOW - 9 * DAY)
    client.grant(name, name, 1_000, every="month")
    assert client.take(name, name, 1_000).left == 0

    terms = {"day": NOW.day, "time_zone": "UTC", "since": f"{NOW:%Y-%m-%d}"}
    month = client.accounts.set_billing(name, **terms).period
    assert month.start > NOW
    assert month.end > NOW + 27 * DAY
    assert client.take(name, name, 400).left == 600
    assert client.accounts.set_billing(name, **terms).period == month  # a repeat begins no further month
    assert client.entitlement(name, name).resets_at == month.end
    assert client.query_realtime(name, name).total == 400
    assert client.entitlement(name, name, period="last").used == 1_000
