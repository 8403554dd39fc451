"""Every setting that Lago's manual lists for what is served here: done as Lago does it, or refused with what
to do instead.
"""

import zlib

import pytest

from tallymark_runtime.system.clock import RealClock

LAST_YEAR = RealClock().now_ns() // 10**9 - 366 * 86_400
METRIC = {"name": "Storage", "aggregation_type": "sum_agg", "field_name": "gb"}


def create(api, code, **settings):
    """Create a billable metric; return the status and the answer."""
    wanted = {**METRIC, "code": code, **settings}
    return api("POST", "/api/v1/billable_metrics", {"billable_metric": wanted})[:2]


def send(api, code, subscription, number, timestamp=None, **properties):
    """Send an event."""
    event = {
        "transaction_id": f"{code}-{number}",
        "external_subscription_id": subscription,
        "code": code,
        "timestamp": timestamp,
        "properties": properties,
    }
    status, answer, _ = api("POST", "/api/v1/events", {"event": event})
    assert status == 200, answer


def usage(api, subscription, query=""):
    """Return the units of the current usage by metric, or the problem."""
    path = f"/api/v1/customers/anybody/current_usage?external_subscription_id={subscription}&{query}"
    status, answer, _ = api("GET", path)
    if status != 200:
        return answer["detail"]
    charges = answer["customer_usage"]["charges_usage"]
    return {one["billable_metric"]["code"]: one["units"] for one in charges}


@pytest.mark.parametrize(
    ("settings", "units"),
    [
        ({}, "5"),
        ({"recurring": False, "rounding_function": None, "expression": "", "group": {}}, "5"),
        ({"recurring": True}, "8.5"),
        ({"weighted_interval": "seconds", "rounding_precision": 2}, "5"),  # of other metrics, also in Lago
        ({"aggregation_type": "count_agg", "field_name": None}, "2"),
        ({"aggregation_type": "max_agg"}, "4"),
        ({"aggregation_type": "latest_agg"}, "1"),
        ({"aggregation_type": "unique_count_agg", "field_name": "user"}, "1"),
        ({"aggregation_type": "unique_count_agg", "field_name": "user", "recurring": True}, "2"),
    ],
)
def test_a_billable_metric_counts_as_in_lago(api, settings, units):
    """A year ago 3.5 GB and two users came; in this period 4 and 1 GB, another user joins, and one of the
    first two leaves.
    """
    code = f"metric-{zlib.crc32(str(settings).encode())}"
    status, made = create(api, code, **settings)
    assert (status, made["billable_metric"]["recurring"]) == (200, settings.get("recurring", False)), made
    send(api, code, code, 1, LAST_YEAR, gb=3.5, user="ann")
    send(api, code, code, 2, LAST_YEAR, gb=0, user="bob", operation_type="add")
    send(api, code, code, 3, gb=4, user="eve")
    send(api, code, code, 4, gb=1, user="ann", operation_type="remove")
    assert usage(api, code) == {code: units}


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"aggregation_type": "weighted_sum_agg", "weighted_interval": "hours"}, "weighted_interval seconds"),
        ({"aggregation_type": "custom_agg"}, "use sum_agg"),
        ({"aggregation_type": "max_agg", "recurring": True}, "leave it out"),
        ({"aggregation_type": "count_agg", "recurring": True}, "leave it out"),
        ({"rounding_function": "ceil"}, "round the units where you make the invoice"),
        (
            {"rounding_function": "round", "rounding_precision": 2},
            "round the units where you make the invoice",
        ),
        ({"expression": "event.properties.a * 2"}, "send the result as a property"),
        ({"group": {"key": "region", "values": ["eu"]}}, "list the properties as filters"),
        ({"field_name": None}, "must name a property"),
        ({"field_name": "usage.gb"}, "under a name without"),
        ({"filters": [{"key": "a.b", "values": []}]}, "under a name without"),
        ({"some_later_setting": True}, "some_later_setting"),
    ],
)
def test_a_setting_that_would_change_totals_is_refused(api, settings, advice):
    """Nothing is created."""
    status, problem = create(api, "refused", **settings)
    assert (status, advice in problem["detail"]) == (400, True), problem
    assert api("GET", "/api/v1/billable_metrics/refused")[0] == 404


@pytest.mark.parametrize(
    ("field", "value", "advice"),
    [
        ("timestamp", 1_769_860_800_123, "divide milliseconds by 1000"),
        ("timestamp", "1769860800123", "divide milliseconds by 1000"),
        ("timestamp", "1e999999999", "seconds since 1970"),
        ("timestamp", "NaN", "seconds since 1970"),
        ("timestamp", -1, "seconds since 1970"),
        ("timestamp", "2026-01-31T12:00:00Z", "seconds since 1970"),
        ("precise_total_amount_cents", "125.5", "send the amount as a property"),
        ("external_subscription_id", None, "external_subscription_id"),
    ],
)
def test_an_event_that_would_count_wrongly_is_refused(api, field, value, advice):
    """The program learns what to send; the same event comes again and again otherwise."""
    event = {"transaction_id": "1", "external_subscription_id": "acme", "code": "storage", field: value}
    for path, body in (("events", {"event": event}), ("events/batch", {"events": [event]})):
        status, problem, _ = api("POST", f"/api/v1/{path}", body)
        assert (status, advice in problem["detail"]) == (400, True), problem


def test_a_billable_metric_that_would_lack_events_is_refused(api):
    """Another metric counts them under the same code.

    The billable metrics themselves may be created again.
    """
    assert api("POST", "/v1/metrics", {"code": "elsewhere", "source": {"type": "early"}})[0] == 201
    send(api, "early", "acme", 1)
    status, problem = create(api, "early")
    assert (status, "POST /v1/metrics and a `source`" in problem["detail"]) == (400, True), problem
    assert create(api, "late")[0] == 200
    send(api, "late", "acme", 1, gb=1)
    assert create(api, "late")[0] == 200


def test_an_operation_is_add_or_remove(api):
    """A typing error would count a seat that was given up."""
    assert create(api, "seats", aggregation_type="unique_count_agg", field_name="seat")[0] == 200
    event = {"transaction_id": "1", "external_subscription_id": "acme", "code": "seats"}
    event["properties"] = {"seat": "a", "operation_type": "delete"}
    status, problem, _ = api("POST", "/api/v1/events", {"event": event})
    assert (status, "write add or remove" in problem["detail"]) == (422, True), problem


@pytest.fixture(scope="module")
def cloud(api):
    """Have a subscription use two metrics, one of which tells clouds apart; return the subscription."""
    filters = [{"key": "cloud", "values": ["aws", "gcp"]}]
    assert (
        create(api, "cpu", filters=filters)[0] == create(api, "calls", aggregation_type="count_agg")[0] == 200
    )
    send(api, "cpu", "busy", 1, LAST_YEAR, gb=64, cloud="aws")
    send(api, "cpu", "busy", 2, gb=1, cloud="aws")
    send(api, "cpu", "busy", 3, gb=2, cloud="gcp")
    send(api, "calls", "busy", 4)
    return "busy"


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("", {"cpu": "3", "calls": "1"}),
        ("apply_taxes=false&full_usage=false&filter_by_presentation=[]", {"cpu": "3", "calls": "1"}),
        ("billable_metric_code=cpu", {"cpu": "3"}),
        ("charge_code=cpu", {"cpu": "3"}),
        ("charge_id=cpu", {"cpu": "3"}),
        ("filter_by_charge_code=calls", {"calls": "1"}),
        ("filter_by_charge_id=calls", {"calls": "1"}),
        ("charge_code=cpu&billable_metric_code=calls", {}),
        ("group[cloud]=aws", {"cpu": "1"}),
        ("filter_by_group[cloud]=gcp", {"cpu": "2"}),
        ("filter_by_group=%7B%22cloud%22%3A%22gcp%22%7D", {"cpu": "2"}),
        ("charge_code=cpu&full_usage=true", {"cpu": "67"}),
        ("charge_code=cpu&full_usage=true&group[cloud]=aws", {"cpu": "65"}),
        ("charge_code=other", "there is no metric or charge 'other'"),
        ("group[region]=eu", "can filter its usage by region"),
        ("charge_code=calls&group[cloud]=aws", "can filter its usage by cloud"),
        ("filter_by_group=aws", "write filter_by_group[KEY]=VALUE"),
        ("filter_by_presentation=[%22engineering%22]", "leave it out"),
        ("full_usage=maybe", "leave it out"),
        ("some_later_filter=1", "leave it out"),
    ],
)
def test_current_usage_is_filtered_as_asked(api, cloud, query, found):
    """A filter that was passed over would bill one cloud for all."""
    answer = usage(api, cloud, query)
    assert found in answer if isinstance(found, str) else found == answer


def test_usage_belongs_to_subscriptions(api):
    """A customer's name would find no usage, and say so with status 200."""
    status, problem, _ = api("GET", "/api/v1/customers/busy/current_usage")
    assert (status, "external_subscription_id is missing" in problem["detail"]) == (400, True)


def test_billable_metrics_are_listed_page_by_page(api, cloud):
    """Without `per_page` all come at once."""
    every = api("GET", "/api/v1/billable_metrics")[1]["billable_metrics"]
    found, page = [], 1
    while page is not None:
        answer = api("GET", f"/api/v1/billable_metrics?page={page}&per_page=1")[1]
        found += answer["billable_metrics"]
        page = answer["meta"]["next_page"]
    assert found == every
    assert len(every) == answer["meta"]["total_count"] >= 2
    assert api("GET", "/api/v1/billable_metrics?page=99&per_page=5")[1]["billable_metrics"] == []
