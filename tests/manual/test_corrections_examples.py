"""The worked examples of `docs/reference/corrections.md`."""

import datetime as dt

import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
)
from tallymark.testing import Server

pytestmark = pytest.mark.ci


def at(text):
    """Return an instant of 2027 in UTC, such as "03-17" or "03-17 14:00"."""
    return dt.datetime.fromisoformat(f"2027-{text}").replace(tzinfo=dt.UTC)


MARCH = at("03-01"), at("04-01")


@pytest.fixture
def client():
    with Server(False, start=at("03-20")) as server:
        yield server.client


def create(client, code="calls", aggregation=AggType.SUM, **more):
    client.metrics.create(
        MetricSchema(code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR, **more)
    )


def send(client, value, time=None, code="calls", **more):
    return client.ingest(Event("acme", code, value, time and at(time), **more))


def total(client, code="calls"):
    return client.query("acme", code, MARCH).total


def preview(client, period=MARCH, **options):
    return client.corrections.preview("calls", period, account="acme", **options)


def correct(client, name, period=MARCH, **options):
    return client.corrections.apply(preview(client, period, **options), name)


def stage(client, *values, time="03-10"):
    """Store a new version of the load `march`, and return it."""
    load = client.loads.create("calls", "march", replace=True)
    for value in values:
        send(client, value, time, load.code)
    return load


def adjustments(client):
    return [one.change.difference for one in client.adjustments.list("calls")]


def test_a_queue_delivers_an_event_twice(client):
    create(client)
    send(client, 40, "03-03 10:00", id="call")
    send(client, 40, "03-03 10:00", id="replay")
    send(client, 40, "03-03 11:00")
    assert total(client) == 120
    assert [one.id for one in preview(client, repeats=True).examples] == ["replay"]
    correct(client, "twice", repeats=True)
    assert total(client) == 80


def test_milliseconds_were_sent_as_seconds(client):
    create(client)
    send(client, 2_000)
    send(client, 3_000)
    correct(client, "seconds", factor="1/1000")
    assert sorted(one.value for one in client.list_events("acme", *MARCH, metric_code="calls")) == [2, 3]
    send(client, 2_500, id="odd")
    with pytest.raises(InvalidRequestError, match="never rounded"):
        preview(client, id_prefix="odd", factor="1/1000")


def test_an_event_arrives_after_the_preview(client):
    create(client)
    send(client, 40, "03-03")
    previewed = preview(client, (at("03-03"), at("03-04")))
    send(client, 25, "03-03")
    client.corrections.apply(previewed, "wrong day")
    assert total(client) == 25


def test_a_void_gives_the_allowance_back(client):
    create(client)
    client.features.create(Feature("api", [Draw("calls")], default=Allowance(1_000, limit="soft")))
    send(client, 900, id="wrong")
    send(client, 300)
    assert client.bill("acme").features[0].over == 200
    correct(client, "wrong", id_prefix="wrong")
    assert (client.bill("acme").features[0].over, client.entitlement("acme", "api").left) == (0, 700)
    client.corrections.revert("calls", "wrong")
    assert client.bill("acme").features[0].over == 200


def test_a_typo_is_amended_and_then_voided(client):
    create(client)
    send(client, 900, id="call-2")
    client.amend("acme", "calls", id="call-2", value=90)
    assert total(client) == 90
    client.void("acme", "calls", id="call-2")
    assert total(client) == 0


def test_a_cloud_bill_changes(client):
    create(client)
    stage(client, 300, 200)
    client.loads.apply("calls", "march")
    stage(client, 320)
    assert total(client) == 500
    client.loads.apply("calls", "march")
    assert total(client) == 320
    client.loads.revert("calls", "march")
    assert total(client) == 0


def test_a_backfill_omits_a_load(client):
    create(client, "jobs")
    send(client, 10, code="jobs")
    send(client, 5, code=client.loads.create("jobs", "file").code)
    client.loads.apply("jobs", "file")
    create(client, "jobs_by_plan", source=EventSource(metric="jobs"))
    client.backfill("jobs_by_plan")
    assert (total(client, "jobs"), total(client, "jobs_by_plan")) == (15, 10)


def test_the_lines_of_a_total(client):
    create(client)
    send(client, 100)
    send(client, 40, id="single")
    send(client, 7, id="corrected")
    client.void("acme", "calls", id="single")
    correct(client, "wrong", id_prefix="corrected")
    stage(client, 300)
    client.loads.apply("calls", "march")
    explained = client.explain("acme", "calls", "2027-03")
    assert sorted(line.value.total for line in explained.lines) == [40, 140, 300]
    assert explained.value.total == 400


def test_a_void_withdraws_no_alert(client):
    create(client, thresholds=[AlertThreshold(code="many", value=100)])
    send(client, 120, id="wrong")
    client.void("acme", "calls", id="wrong")
    assert total(client) == 0
    send(client, 110)
    client.advance_clock()
    assert [one.value_at_cross for one in client.list_alerts("acme")] == [120]


def test_a_failed_job_runs_again(client):
    create(client)
    send(client, 40, "03-20 00:00", id="job-7")
    client.void("acme", "calls", id="job-7")
    send(client, 40, "03-20 00:00", id="job-7")
    assert total(client) == 0
    send(client, 40, id="job-7")
    assert total(client) == 40


def test_equal_events_in_one_call(client):
    create(client)
    client.ingest([Event("acme", "calls", 5, id="first"), Event("acme", "calls", 5, id="second")])
    assert (preview(client, repeats=True).events, total(client)) == (0, 10)


def test_two_corrections_cover_one_event(client):
    create(client)
    send(client, 40, "03-03", properties={"region": "eu"})
    correct(client, "day", (at("03-03"), at("03-04")))
    correct(client, "region", where={"region": "eu"})
    client.corrections.revert("calls", "day")
    assert total(client) == 0
    client.corrections.revert("calls", "region")
    assert total(client) == 40


def test_an_amendment_is_reverted_after_a_void(client):
    create(client)
    send(client, 900)
    correct(client, "typo", value=90)
    correct(client, "test")
    client.corrections.revert("calls", "typo")
    assert total(client) == 0
    client.corrections.revert("calls", "test")
    assert total(client) == 900


def test_a_file_repeats_an_event_that_was_sent_directly(client):
    create(client)
    send(client, 40, "03-10", id="call-1")
    send(client, 40, "03-10", stage(client).code, id="call-1")
    client.loads.apply("calls", "march")
    assert total(client) == 80


def test_the_later_version_wins(client):
    create(client)
    earlier, later = stage(client, 300), stage(client, 320)
    client.loads.apply("calls", "march", later)
    with pytest.raises(NotFoundError):
        client.loads.apply("calls", "march", earlier)
    assert total(client) == 320


def test_a_correction_of_a_sealed_month(client):
    create(client, grace_seconds=3 * 86_400)
    send(client, 900, id="typo")
    client.advance_clock(to=at("04-10"))
    with pytest.raises(InvalidRequestError, match="sealed"):
        client.amend("acme", "calls", id="typo", value=90)
    correct(client, "typo", value=90)
    assert (total(client), adjustments(client)) == (900, [-810])
    client.corrections.revert("calls", "typo")
    assert (total(client), adjustments(client)) == (900, [-810, 810])


@pytest.mark.parametrize("is_sealed", [False, True])
def test_the_newer_amendment_holds(client, is_sealed):
    create(client, grace_seconds=0)
    send(client, 900)
    correct(client, "first", value=90)
    if is_sealed:
        client.advance_clock(to=at("04-10"))
    correct(client, "second", value=50)
    for name, billed in (("first", 50), ("second", 900)):
        client.corrections.revert("calls", name)
        assert (total(client), total(client) + sum(adjustments(client))) == (
            90 if is_sealed else billed,
            billed,
        )
