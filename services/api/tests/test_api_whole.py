"""`whole=true`: values over HTTP as the log has them, whatever decimals a metric has by then."""

import pytest


@pytest.mark.parametrize(
    ("aggregation", "total"), [("sum", "2800"), ("max", "1400"), ("latest", "1400"), ("count", "2")]
)
def test_whole_numbers_stay_as_they_are_when_decimals_are_set(api, aggregation, total):
    """In events and in totals; without the parameter all are in units."""
    metric = {"code": f"cents_{aggregation}", "aggregation": aggregation, "dimensions": [{"key": "plan"}]}
    assert api("POST", "/v1/metrics", metric)[0] == 201
    event = {"account": aggregation, "metric": metric["code"], "value": 1400}
    assert api("POST", "/v1/events?whole=true", event)[0] == 200
    assert api("PUT", f"/v1/metrics/{metric['code']}", {**metric, "decimals": 2})[0] == 200
    assert api("POST", "/v1/events?whole=true", event)[0] == 200
    usage = f"/v1/usage?metric={metric['code']}&account={aggregation}"
    found = api("GET", f"{usage}&whole=true")[1]
    assert (found["total"], found["decimals"]) == (total, 0 if aggregation == "count" else 2)
    assert api("GET", usage)[1]["total"] == total.removesuffix("00")
    for rows in ("group_by=plan", "by=month"):
        found = api("GET", f"{usage}&whole=true&{rows}")[1]["rows"]
        assert total in {row["total"] for row in found}
    of_all = api("GET", f"/v1/usage?metric={metric['code']}&whole=true")[1]
    assert of_all["rows"][0]["total"] == total
    events = api("GET", f"/v1/events?account={aggregation}&whole=true")[1]["events"]
    assert {one["value"] for one in events} == {"1400"}


def test_a_part_is_no_whole_number(api):
    """It would be lost."""
    assert api("POST", "/v1/metrics", {"code": "parts", "aggregation": "sum", "decimals": 2})[0] == 201
    event = {"account": "acme", "metric": "parts", "value": "14.50"}
    assert api("POST", "/v1/events?whole=true", event)[0] == 422
    assert api("GET", "/v1/usage?metric=unknown&whole=true")[0] == 404
    assert api("GET", "/v1/usage?metric=parts&whole=yes")[0] == 400
