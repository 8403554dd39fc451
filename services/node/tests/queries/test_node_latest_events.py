"""The live log of events, the newest alerts, and the comparison of accounts in two ranges: through the SDK
and HTTP.
"""

import time

import numpy as np
import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    Reason,
)
from tallymark_protocol import limits

ADMIN = "an administrator's key for tests"
SETTINGS = {"admin_key": ADMIN}
OCTOBER, NOVEMBER = "2025-10-15T00:00:00Z", "2025-11-15T00:00:00Z"
RANGES = "from=2025-11-01&to=2025-12-01&before_from=2025-10-01&before_to=2025-11-01"


@pytest.fixture(scope="module")
def client(server):
    with Client([server], key=ADMIN) as found:
        for code in ("gb", "bulk", "rare", "compared"):
            found.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, decimals=1))
        found.metrics.create(MetricSchema(code="sealed", agg_type=AggType.SUM, grace_seconds=0))
        yield found


def test_the_newest_events_come_first_with_their_outcomes(client, api):
    for event in (
        Event("acme", "gb", 15, id="a", properties={"region": "eu"}),
        Event("globex", "gb", 1),
        Event("acme", "gb", 15, id="a", properties={"region": "eu"}),
        Event("acme", "gb", 16, id="a"),
        Event("initech", "sealed", 2, OCTOBER),
    ):
        client.ingest(event)
    assert [(one.event.account, one.reason) for one in client.latest_events(limit=5)] == [
        ("initech", Reason.PERIOD_SEALED),
        ("acme", Reason.CONFLICT),
        ("acme", Reason.DUPLICATE),
        ("globex", Reason.ACCEPTED),
        ("acme", Reason.ACCEPTED),
    ]
    assert [one.event.value for one in client.latest_events("acme", only_refused=True)] == [16, 15]
    [arrival] = api("GET", "/v1/events/latest?metric=sealed")[1]["events"]
    assert (arrival["outcome"], "sealed" in arrival["detail"]) == ("period_sealed", True)
    first = api("GET", "/v1/events/latest?account=acme")[1]["events"][-1]["event"]
    assert (first["value"], first["id"], first["properties"]) == ("1.5", "a", {"region": "eu"})
    with pytest.raises(InvalidRequestError, match="limit must be"):
        client.latest_events(limit=201)


def test_requests_that_never_reach_the_log_are_listed(client, api):
    assert api("POST", "/v1/events", {"account": "acme", "metric": "gbs", "value": 1})[0] == 422
    assert api("POST", "/v1/events", body="{")[0] == 400
    assert api("POST", "/v1/metrics", body="{")[0] == 400
    requests = api("GET", "/v1/events/latest")[1]["requests"]
    assert [(one["path"], one["status"]) for one in requests] == [("/v1/events", 400), ("/v1/events", 422)]
    assert "no metric has the code 'gbs'" in requests[1]["detail"]
    assert api("GET", "/v1/events/latest?account=acme")[1]["requests"] == []


def test_an_event_is_found_behind_many_others_within_the_reach(client, monkeypatch):
    client.ingest(Event(7, "rare", 1))
    client.ingest_columns("bulk", account_ids=np.full(10_000, 7), values=np.arange(10_000))
    assert [one.event.value for one in client.latest_events(7, limit=200)] == list(range(9_999, 9_799, -1))
    assert [one.event.value for one in client.latest_events(metric_code="rare")] == [1]
    monkeypatch.setattr(limits, "LATEST_REACH", 10_000)
    assert client.latest_events(metric_code="rare") == []


def test_copies_and_erased_accounts_are_not_listed(client):
    client.ingest(
        [Event("kept", "gb", 3, id="wrong"), Event("gone", "gb", 4, properties={"mail": "a@example.com"})]
    )
    client.void("kept", "gb", id="wrong")
    number = client.account_number("gone")
    client.accounts.erase("gone")
    client.ingest(Event(number, "gb", 5, timestamp=time.time_ns()))
    assert [one.event.value for one in client.latest_events("kept")] == [3]
    assert number not in {one.event.account_id for one in client.latest_events(metric_code="gb")}


def test_a_metrics_list_has_its_loads_and_nothing_of_a_deleted_metric(client):
    client.metrics.create(MetricSchema(code="anew", agg_type=AggType.SUM))
    client.ingest(Event("acme", "anew", 7))
    client.metrics.delete("anew")
    client.metrics.create(MetricSchema(code="anew", agg_type=AggType.SUM, decimals=2))
    client.ingest(
        [
            Event("acme", "anew", 8),
            Event("acme", client.loads.create("anew", "file").code, 9),
            Event("acme", "gb", 1),
        ]
    )
    client.loads.apply("anew", "file")
    assert [(one.event.value, one.event.load) for one in client.latest_events(metric_code="anew")] == [
        (9, "file"),
        (8, ""),
    ]


def test_a_customer_token_needs_no_account_for_its_entitlement(client, server, api):
    client.features.create(Feature("storage", [Draw("rare")], default=Allowance(50)))
    with Client([server], key=client.keys.create("site", ["read"]).secret) as site:
        headers = {"Authorization": f"Bearer {site.keys.token('acme')}"}
    found = api("GET", "/v1/entitlements?feature=storage", headers=headers)[1]
    assert (found["account"], found["left"]) == ("acme", "5")
    assert api("GET", "/v1/entitlements?feature=storage&account=globex", headers=headers)[0] == 403
    assert api("GET", "/v1/entitlements?feature=storage")[0] == 400


@pytest.mark.parametrize("bound", [{"accounts": ["acme"]}, {"metric_codes": ["gb"]}])
def test_a_bound_key_has_no_list_of_everything(client, server, api, bound):
    secret = client.keys.create(next(iter(bound)), ["read"], **bound).secret
    with Client([server], key=secret) as other, pytest.raises(NotAllowedError):
        other.latest_events()
    assert api("GET", "/v1/events/latest", headers={"Authorization": f"Bearer {secret}"})[0] == 403


def test_accounts_are_compared_in_two_ranges(client, api, monkeypatch):
    usage = {"Steady": (900, 905), "Rising": (10, 400), "new": (None, 20), "left": (500, None)}
    client.ingest(
        [
            Event(name, "compared", value, at)
            for name, both in usage.items()
            for at, value in zip((OCTOBER, NOVEMBER), both, strict=True)
            if value
        ]
    )

    def asked(more):
        return api("GET", f"/v1/changes?metric=compared&{RANGES}&{more}")[1]

    assert asked("limit=2") == {
        "rows": [
            {"account": "left", "total": "0", "before": "50"},
            {"account": "Rising", "total": "40", "before": "1"},
        ],
        "accounts": 4,
        "began": 1,
        "stopped": 1,
    }
    for more, names in (
        ("order=total", "Steady Rising new left"),
        ("order=rise", "Rising new Steady left"),
        ("search=rIS", "Rising"),
    ):
        assert [row["account"] for row in asked(more)["rows"]] == names.split()
    monkeypatch.setattr(limits, "COMPARED_ACCOUNTS_MAX", 2)
    assert "too many to compare" in asked("limit=1")["detail"]


@pytest.mark.ci
def test_the_newest_alerts_of_all_partitions_come_first(client, api):
    assert api("GET", "/v1/alerts/latest")[1] == {"alerts": []}
    client.metrics.create(
        MetricSchema(code="watched", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="any", value=1)])
    )
    for number in range(40):
        client.ingest(Event(f"a{number}", "watched", 1))
    found = api("GET", "/v1/alerts/latest?limit=3")[1]["alerts"]
    assert [alert["account"] for alert in found] == ["a39", "a38", "a37"]
    assert len(api("GET", "/v1/alerts/latest")[1]["alerts"]) == 40
