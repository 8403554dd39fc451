"""Every route reads dates, zones and billing days alike."""

import csv
import io
from urllib.parse import urlencode

import pytest

DAYS = ["09-30", "10-01", "10-14", "10-15", "10-31", "11-01", "11-14", "11-15", "11-30", "12-01"]
METRIC = {"code": "calls", "aggregation": "sum", "period": "calendar", "time_zone": "Asia/Tokyo"}


@pytest.fixture(scope="module", autouse=True)
def _history(api):
    """Store an event at 00:30 of each of Tokyo's DAYS, with a bit of its own as the value.

    `acme` is billed on the 15th.
    """
    assert api("POST", "/v1/metrics", METRIC)[0] == 201
    events = [
        {"account": account, "metric": "calls", "value": 1 << bit, "time": f"2025-{day}T00:30:00+09:00"}
        for account in ("acme", "zoo")
        for bit, day in enumerate(DAYS)
    ]
    assert api("POST", "/v1/events", events)[0] == 200
    billing = {"account": "acme", "day": 15, "time_zone": "Asia/Tokyo", "since": "2025-08-15"}
    assert api("PUT", "/v1/billing", billing)[0] == 200


def answers(api, **params):
    """Return each route's status and document for a period."""
    query = urlencode({"metric": "calls"} | params)
    found = {
        route: api("GET", f"/v1/{route}?{query}")[:2] for route in ("usage", "explain", "events", "alerts")
    }
    return found | {"preview": api("POST", "/v1/metrics/calls/corrections/preview", params)[:2]}


@pytest.mark.parametrize(
    ("params", "first", "last"),
    [
        ({"period": "2025-11", "account": "zoo"}, "11-01", "11-30"),
        ({"period": "all"}, "09-30", "12-01"),
        ({"from": "2025-10-15", "to": "2025-11-01"}, "10-15", "10-31"),
        ({"from": "2025-10-15T00:31", "to": "2025-11-01T00:31"}, "10-31", "11-01"),
        ({"from": "2025-10-15", "to": "2025-10-31T16:00:00Z"}, "10-15", "11-01"),
        ({"from": "2025-10-15T00:00:00Z", "to": "2025-11-14"}, "10-31", "11-01"),
        ({"from": "2025-11-30"}, "11-30", "12-01"),
        ({"to": "2025-10-14"}, "09-30", "10-01"),
        ({"period": "2025-11", "billing_day": "1", "account": "zoo"}, "11-01", "11-30"),
        ({"period": "2025-11", "billing_day": "14"}, "10-14", "11-01"),
        ({"period": "2025-11", "billing_day": "31"}, "10-31", "11-15"),
        ({"period": "2025-11", "billing_day": "own"}, "10-15", "11-14"),
        ({"period": "2025-11", "billing_day": "own", "account": "zoo"}, "11-01", "11-30"),
    ],
)
def test_a_period_has_the_same_events_on_every_route(api, params, first, last):
    values = [1 << bit for bit in range(DAYS.index(first), DAYS.index(last) + 1)]
    found = answers(api, **{"account": "acme"} | params)
    assert {status for status, _ in found.values()} == {200}, found
    assert found["usage"][1]["total"] == found["explain"][1]["total"] == str(sum(values))
    assert [int(event["value"]) for event in found["events"][1]["events"]] == values
    assert found["preview"][1]["events"] == len(values)


def test_the_own_billing_day_gives_the_rows_of_an_export(api):
    rows = list(csv.DictReader(io.StringIO(api("GET", "/v1/export?period=2025-11")[1])))
    assert len(rows) == 2
    for row in rows:
        found = api("GET", f"/v1/usage?metric=calls&account={row['account']}&period=2025-11&billing_day=own")[
            1
        ]
        assert found["total"] == row["total"]


@pytest.mark.parametrize("cut", ["2025-11-14", "2025-11-14T12:00", "2025-11-14T03:00:00Z", "2025-11-15"])
def test_a_month_of_a_feature_is_in_one_of_two_ranges_that_meet(api, cut):
    assert api("POST", "/v1/features", {"code": "plan", "draws": [{"metric": "calls"}]})[0] in {200, 201}
    found = [
        api("GET", f"/v1/feature-usage?account=acme&feature=plan&{bounds}")[1]["months"]
        for bounds in (f"from=2025-11-01&to={cut}", f"from={cut}&to=2025-12-01")
    ]
    assert sorted(map(len, found)) == [0, 1]


@pytest.mark.parametrize("period", ["current", "last"])
def test_a_billing_day_moves_the_running_months(api, period):
    own, given = (
        api("GET", f"/v1/usage?metric=calls&period={period}&{more}")[1]["period"]
        for more in ("account=acme", "account=zoo&billing_day=15")
    )
    assert own == given


@pytest.mark.parametrize(
    ("params", "words"),
    [
        ({"period": "2025-11", "from": "2025-11-01"}, "not both"),
        ({"period": "month", "billing_day": "15"}, "billing_day needs"),
        ({"from": "2025-11-01", "billing_day": "15"}, "billing_day needs"),
        ({"period": "last", "billing_day": "32"}, "1 to 31"),
        ({"period": "2025-11", "billing_day": "first"}, "1 to 31, or own"),
        ({"from": ""}, "isn't of the form"),
        ({"from": "2025-11-31"}, "isn't a date"),
        ({"from": "2025-11-02", "to": "2025-11-01"}, "before its start"),
        ({"from": "2025-11-02", "to": "2025-11-01T00:00:00Z"}, "before"),
    ],
)
def test_every_route_refuses_the_same_periods(api, params, words):
    for route, (status, problem) in answers(api, account="acme", **params).items():
        assert (status, words in problem["detail"]) == (400, True), (route, problem)


def test_a_list_without_a_metric_has_no_zone_for_a_date(api):
    status, problem, _ = api("GET", "/v1/events?account=acme&from=2025-11-01")
    assert (status, "name the metric" in problem["detail"]) == (400, True)


def test_a_month_is_the_calendar_month_in_plain_questions_and_the_bill_in_explanations(api):
    plain, own = (
        answers(api, account="acme", period="2025-11", **more) for more in ({}, {"billing_day": "own"})
    )
    calendar = answers(api, account="zoo", period="2025-11")
    assert plain["usage"][1]["total"] == calendar["usage"][1]["total"] != own["usage"][1]["total"]
    assert plain["explain"][1] == own["explain"][1]
