"""Overage after whatever reaches into the past, on a server with the SDK."""

import msgspec
import pytest
from tests.months import at

from tallymark import (
    AggType,
    Allowance,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
)
from tallymark_protocol.periods.boundaries import ALL_TIME


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(client, request):
    """Return a new metric."""
    name = f"m{abs(hash(request.node.name)):x}"
    models = [DimensionFilter(key="model")]
    client.metrics.create(
        MetricSchema(code=name, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=models)
    )
    return name


def month(client, code, months, account="acme"):
    found = client.entitlement(account, code, period=f"{at(months):%Y-%m}")
    assert client.query(account, f"tallymark.overage.{code}", found.period).sum == found.over
    spend = client.spend(account, code, found.period, group_by="metric")
    assert sum(row.used for row in spend.rows if row.group == {"metric": code}) == found.used
    return found.included, found.over


def correct(client, code, name, **terms):
    client.corrections.apply(client.corrections.preview(code, ALL_TIME, account="acme", **terms), name)


def test_history_that_comes_after_the_plan_is_within_the_plan(client, code):
    client.features.create(Feature(code, [Draw(code)]))
    client.grant("acme", code, 1_000, every="month", limit="soft", starts_at=at(-3))
    client.ingest(
        [Event("acme", code, value, at(months, 3)) for months, value in ((-1, 400), (-3, 1_400), (-2, 400))]
    )
    assert [month(client, code, months) for months in (-3, -2, -1)] == [(1_000, 400), (400, 0), (400, 0)]


@pytest.mark.parametrize("accounts", [1, pytest.param(20, marks=pytest.mark.ci)])
def test_a_grant_for_the_past_covers_events_from_before_the_feature(client, code, accounts):
    """Raw events are measured: with loads, voids and corrections, at their rates, and without negative
    values.
    """
    names = ["acme", *(f"other {number}" for number in range(1, accounts))]
    for name in names:
        values = {
            "early": (2, 500),
            "kept": (9, 30),
            "voided": (9, 7),
            "corrected": (10, 11),
            "negative": (11, -5),
        }
        client.ingest(
            [
                Event(name, code, value, at(-1, day), {"model": "large"}, id=tag)
                for tag, (day, value) in values.items()
            ]
        )
    client.ingest(Event("acme", client.loads.create(code, "file").code, 4, at(-1, 12)))
    client.loads.apply(code, "file")
    client.void("acme", code, id="voided")
    correct(client, code, "wrong", id_prefix="corrected")
    client.features.create(Feature(code, [Draw(code, by="model", rates={"large": 3}, otherwise=1)]))
    assert month(client, code, -1) == (0, 0)
    for name in names:
        client.grant(name, code, 50, starts_at=at(-1, 5))
    assert month(client, code, -1) == (50, 44)
    assert sum(one.over for one in client.list_feature_usage(code, ALL_TIME)) == 44 + (accounts - 1) * 94
    client.corrections.revert(code, "wrong")
    client.void("acme", code, id="early")
    client.loads.revert(code, "file")
    assert month(client, code, -1) == (50, 73)


def test_a_grant_that_starts_amid_overage_covers_the_later_part(client, code):
    client.features.create(Feature(code, [Draw(code)]))
    client.grant("acme", code, 0, starts_at=at(-1))
    client.ingest([Event("acme", code, 10, at(-1, day)) for day in range(1, 11)])
    client.grant("acme", code, 1_000, starts_at=at(-1, 8))
    assert (month(client, code, -1), client.entitlement("acme", code).left) == ((30, 70), 970)


def test_a_grant_is_refused_where_its_recount_would_need_dropped_events(client, code):
    client.metrics.edit(code, lambda schema: msgspec.structs.replace(schema, retain_raw_days=40))
    client.features.create(Feature(code, [Draw(code)]))
    client.grant("acme", code, 0, starts_at=at(-3))
    client.ingest([Event("acme", code, 10, at(-3, day)) for day in (2, 9)])
    with pytest.raises(
        InvalidRequestError, match=r"^the grant starts amid [^;]*retain_raw_days[^;]*billing months"
    ):
        client.grant("acme", code, 1_000, starts_at=at(-3, 5))
    client.grant("acme", code, 15, starts_at=at(-3))
    assert month(client, code, -3) == (15, 5)


@pytest.mark.ci
def test_corrections_keep_the_rates_of_their_events(client, code):
    def feature(large):
        return Feature(code, [Draw(code, by="model", rates={"small": 1, "large": large}, otherwise=5)])

    client.features.create(feature(12))
    client.grant("acme", code, 10_000)
    client.ingest([Event("acme", code, 100, properties={"model": "large"})] * 3)
    client.features.update(feature(20))
    changes = {
        "model": ({"properties": {"model": "small"}}, 300),
        "void": ({}, 0),
        "fewer": ({"factor": "9/10"}, 3_240),
    }
    for name, (terms, used) in changes.items():
        correct(client, code, name, **terms)
        assert client.entitlement("acme", code).left == 10_000 - used
        client.corrections.revert(code, name)
        assert client.entitlement("acme", code).left == 10_000 - 3_600


@pytest.mark.ci
def test_a_load_in_place_of_events_has_its_own_overage(client, code):
    client.features.create(Feature(code, [Draw(code)]))
    client.grant("acme", code, 1_000, every="month", limit="soft", starts_at=at(-1))
    client.ingest(Event("acme", code, 1_600, at(-1, 3)))
    client.ingest(Event("acme", client.loads.create(code, "right").code, 1_500, at(-1, 3)))
    assert month(client, code, -1) == (1_000, 600)
    client.corrections.apply(
        client.corrections.preview(code, ALL_TIME, account="acme", load=""), "fix", with_load="right"
    )
    assert month(client, code, -1) == (1_000, 500)
    client.corrections.revert(code, "fix")
    assert month(client, code, -1) == (1_000, 600)


@pytest.mark.ci
def test_a_revert_brings_back_overage_from_before_a_larger_plan(client, code):
    client.features.create(Feature(code, [Draw(code)]))
    client.grant("acme", code, 50_000, every="month", limit="soft", id="sub")
    client.take("acme", code, 62_000, id="real")
    client.change_grant("acme", code, "sub", amount=100_000)
    client.take("acme", code, 20_000, id="test")
    correct(client, code, "test", id_prefix="test")
    assert month(client, code, 0) == (50_000, 12_000)
    client.corrections.revert(code, "test")
    assert (month(client, code, 0), client.entitlement("acme", code).left) == ((70_000, 12_000), 30_000)


def test_credits_that_a_late_event_uses_are_gone_in_the_next_month(client, code):
    client.features.create(Feature(code, [Draw(code)], Allowance(0)))
    client.grant("acme", code, 100, starts_at=at(-1))
    assert client.take("acme", code, 80)
    with client.reserve("acme", code, 5):
        client.ingest(Event("acme", code, 60, at(-1, 3), id="late"))
        assert (month(client, code, -1), month(client, code, 0)) == ((60, 0), (40, 40))
        client.void("acme", code, id="late")
        found = client.entitlement("acme", code)
        assert (month(client, code, 0), found.left, found.held) == ((80, 0), 15, 5)
