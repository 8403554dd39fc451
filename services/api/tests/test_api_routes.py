"""The HTTP API of a running server, as programs without the SDK use it."""

import http.client
import json
import socket

import msgspec
import pytest

from tallymark import Client, Event, InvalidRequestError, MetricSchema, Receipt
from tallymark.answers.failures import ingest_error
from tallymark_api.otlp.state import OtlpMemory
from tallymark_api.requests.route import ApiContext, Call
from tallymark_api.routes.metering.events import read, store
from tallymark_documents.problems import ProblemError
from tallymark_runtime.system.clock import RealClock


@pytest.fixture(scope="module")
def gigabytes(api):
    """Create the metric `gb`, which has three decimals and a dimension."""
    metric = {
        "code": "gb",
        "aggregation": "sum",
        "decimals": 3,
        "dimensions": [{"key": "region", "values": ["eu", "us"]}],
        "thresholds": [{"code": "first", "value": "2.5"}],
    }
    status, made, _ = api("POST", "/v1/metrics", metric)
    assert (status, made["decimals"], made["thresholds"][0]["value"]) == (201, 3, "2.5")
    assert api("POST", "/v1/metrics", metric)[0] == 200  # the same once more
    return metric


def total(api, account, metric="gb", **params):
    """Return an account's total in the present billing period."""
    query = "&".join(f"{name}={value}" for name, value in params.items())
    status, found, _ = api("GET", f"/v1/usage?account={account}&metric={metric}&{query}")
    assert status == 200, found
    return found["total"]


@pytest.mark.ci
def test_events_are_stored_and_totals_read_in_units(api, gigabytes):
    """A JSON number, text and rounded floats count by name; groups, series and rankings agree with the
    total.
    """
    for body in (
        {"account": "acme", "metric": "gb", "value": 1.5, "properties": {"region": "eu"}},
        [
            {"account": "acme", "metric": "gb", "value": "2.25", "properties": {"region": "us"}},
            {"account": "acme", "metric": "gb", "value": 0.1 + 0.2},  # 0.30000000000000004
        ],
    ):
        status, stored, _ = api("POST", "/v1/events", body)
        assert (status, stored["duplicates"]) == (200, 0)
    assert total(api, "acme") == "4.05"
    assert total(api, "acme", **{"filter.region": "us"}) == "2.25"
    groups = api("GET", "/v1/usage?account=acme&metric=gb&group_by=region")[1]["rows"]
    assert {row["group"]["region"]: row["total"] for row in groups} == {
        "eu": "1.5",
        "us": "2.25",
        None: "0.3",
    }
    days = api("GET", "/v1/usage?account=acme&metric=gb&by=day")[1]["rows"]
    assert max(row["total"] for row in days) == "4.05"
    assert api("POST", "/v1/events", {"account": "rival", "metric": "gb", "value": "1"})[0] == 200
    everybody = api("GET", "/v1/usage?metric=gb")[1]
    assert [row["account"] for row in everybody["rows"]] == ["acme", "rival"]
    assert (everybody["total"], everybody["count"], everybody["accounts"]) == ("5.05", 4, 2)
    groups = api("GET", "/v1/usage?metric=gb&group_by=region")[1]["rows"]
    assert {row["group"]["region"]: row["total"] for row in groups} == {
        "eu": "1.5",
        "us": "2.25",
        None: "1.3",
    }
    days = api("GET", "/v1/usage?metric=gb&by=day")[1]["rows"]
    assert max(row["total"] for row in days) == "5.05"
    parts = api("GET", "/v1/usage?metric=gb&group_by=region&by=minute&period=month")[1]["rows"]
    assert sum(float(row["total"]) for row in parts) == 5.05
    assert all(row["period"]["start"][:16] + ":00Z" == row["period"]["start"] for row in parts)
    assert "acme" in [item["account"] for item in api("GET", "/v1/accounts")[1]["accounts"]]


def test_a_count_ignores_values(api):
    """So events that also carry an amount count.

    Thresholds are numbers of events, also of a metric with `decimals`.
    """
    metric = {"code": "parcels", "decimals": 2, "thresholds": [{"code": "second", "value": 2}]}
    assert api("POST", "/v1/metrics", metric)[0] == 201
    assert api("GET", "/v1/metrics/parcels")[1]["thresholds"][0]["value"] == "2"
    events = [{"account": "post", "metric": "parcels", "value": value} for value in (1.25, "2.5 kg", 7)]
    status, stored, _ = api("POST", "/v1/events", events)
    assert (status, stored["stored"]) == (200, 3)
    assert stored["note"].startswith("parcels counts events and ignores their values")
    assert "note" not in api("POST", "/v1/events", {"account": "other", "metric": "parcels"})[1]
    assert total(api, "post", "parcels") == "3"
    (alert,) = api("GET", "/v1/alerts?metric=parcels")[1]["alerts"]
    assert (alert["threshold_value"], alert["value"]) == ("2", "2")


def test_a_naive_client_can_tell_what_was_stored(api, gigabytes):
    """422 lists what is refused by position, and all else is in the log, once, however often it is sent."""
    events = [
        {"account": "fine", "metric": "gb", "value": 1, "id": "a"},
        {"account": "fine", "metric": "no_such_metric", "value": 1, "id": "b"},
        {"account": "fine", "metric": "gb", "value": "1.23456", "id": "c"},
        {"account": "fine", "metric": "gb", "value": 0.0001, "id": "d"},
        {"account": "fine", "metric": "gb", "id": "e"},
        {"account": {}, "metric": "gb", "value": 1, "id": "f"},
        {"account": "fine", "metric": "gb", "value": 2, "id": "g"},
        {"account": 2**60, "metric": "gb", "value": 2, "id": "h"},
        {"account": "042", "metric": "gb", "value": 2, "id": "i"},
    ]
    for _ in range(2):
        status, problem, headers = api("POST", "/v1/events", events)
        assert (status, problem["stored"], problem["code"]) == (422, 2, "events_refused")
        assert [item["index"] for item in problem["events"]] == [1, 2, 3, 4, 5, 7, 8]
        assert headers["Content-Type"] == "application/problem+json"
    reasons = " ".join(item["detail"] for item in problem["events"])
    for word in ("no_such_metric", "more than 3 decimals", "would become 0", "value", "2^53"):
        assert word in reasons
    assert total(api, "fine") == "3"


@pytest.mark.parametrize("lines", [False, True])
def test_a_repeated_request_with_a_key_counts_once(api, gigabytes, lines):
    """Equal events of one request count each; the request counts once, and a second key counts anew.

    A repeat has the same answer.
    """
    account = f"repeats-{lines}"
    events = [{"account": account, "metric": "gb", "value": 1, "time": "2026-01-02T03:04:05Z"}] * 3
    body = "\n".join(map(json.dumps, events)) if lines else json.dumps(events)
    kind = "application/x-ndjson" if lines else "application/json"
    for key in ("one", "one", "two"):
        headers = {"Idempotency-Key": key, "Content-Type": kind}
        answer = api("POST", "/v1/events", body=body, headers=headers)
        assert answer[:2] == (200, {"stored": 3, "duplicates": 0})
    assert total(api, account, period="2026-01") == "6"


def test_cloud_events_count_for_the_metrics_that_name_their_type(api):
    """In all three modes; one event for several metrics, once, and an unknown type is reported."""
    tokens = {"type": "llm.completion", "value": "$.usage.tokens", "dimensions": {"model": "$.model"}}
    for metric in (
        {"code": "tokens", "aggregation": "sum", "dimensions": [{"key": "model"}], "source": tokens},
        {"code": "completions", "source": {"type": "llm.completion"}},
    ):
        status, made, _ = api("POST", "/v1/metrics", metric)
        assert (status, made["source"]["type"]) == (201, "llm.completion")
    data = {"model": "small", "usage": {"tokens": 812}}
    event = {"specversion": "1.0", "id": "1", "source": "/app", "type": "llm.completion", "subject": "cloud"}
    one = {"Content-Type": "application/cloudevents+json; charset=utf-8"}
    batch = {"Content-Type": "application/cloudevents-batch+json"}
    binary = {f"ce-{name}": text for name, text in event.items()} | {"Content-Type": "application/json"}
    for headers, document in (
        (one, {**event, "data": data, "anything": "else"}),
        (batch, [{**event, "data": data}, {**event, "data": data, "id": "2"}]),
        (binary, data),
        (binary | {"ce-id": "3"}, data),
    ):
        assert api("POST", "/v1/events", document, headers=headers)[0] == 200
    lines = "".join(f"{json.dumps({**event, 'data': data, 'id': number})}\n" for number in "13")
    for path, status in (("/v1/events", 200), ("/api/v1/events", 204)):
        assert api("POST", path, body=lines, headers={"Content-Type": "application/x-ndjson"})[0] == status
    assert total(api, "cloud", "tokens", **{"filter.model": "small"}) == str(3 * 812)
    assert total(api, "cloud", "completions") == "3"
    wrong = [{**event, "id": "4", "type": "unheard.of"}, {**event, "id": "5"}, {"id": 6}]
    status, problem, _ = api("POST", "/v1/events", wrong, headers=batch)
    assert status == 422
    assert [(item["index"], item["code"]) for item in problem["events"]] == [
        (0, "unknown_type"),
        (1, "invalid_argument"),  # no tokens; the event counts as a completion all the same
        (2, "malformed"),
    ]
    assert total(api, "cloud", "completions") == "4"


def test_a_series_without_an_end_has_the_days_with_usage(api, gigabytes):
    """Empty rows up to the end of time would be too many."""
    for day in ("2026-01-02", "2026-01-04"):
        event = {"account": "series", "metric": "gb", "value": 1, "time": f"{day}T12:00:00Z"}
        assert api("POST", "/v1/events", event)[0] == 200
    for bounds in ("period=all", "from=2025-12-30", "from=2026-01-01T00:00:00Z"):
        rows = api("GET", f"/v1/usage?account=series&metric=gb&by=day&{bounds}")[1]["rows"]
        assert [(row["period"]["start"][:10], row["count"]) for row in rows] == [
            ("2026-01-02", 1),
            ("2026-01-03", 0),
            ("2026-01-04", 1),
        ]
        months = api("GET", f"/v1/usage?account=series&metric=gb&by=month&{bounds}")[1]["rows"]
        assert [row["period"]["end"] for row in months] == ["2026-02-01T00:00:00Z"]
    assert api("GET", "/v1/usage?account=series&metric=gb&by=day&from=2026-02-01")[1]["rows"] == []


@pytest.mark.ci
@pytest.mark.parametrize("aggregation", ["sum", "max", "latest", "count", "count_unique"])
def test_whole_totals_are_those_of_all_accounts(api, aggregation):
    """In the metric's smallest part."""
    metric = f"whole_{aggregation}"
    decimals = {} if aggregation == "count_unique" else {"decimals": 2}
    assert api("POST", "/v1/metrics", {"code": metric, "aggregation": aggregation, **decimals})[0] == 201
    for account, value in (("a", 5), ("b", 3)):
        assert api("POST", "/v1/events", {"account": account, "metric": metric, "value": value})[0] == 200
    for more in ("", "&by=day&period=all"):
        found = api("GET", f"/v1/usage?metric={metric}{more}")[1]
        whole = api("GET", f"/v1/usage?metric={metric}{more}&whole=true")[1]
        if more:
            found, whole = found["rows"][-1], whole["rows"][-1]
        factor = 100 if aggregation in {"sum", "max", "latest"} else 1
        assert int(whole["total"]) == int(found["total"]) * factor == (8 if factor > 1 else 2) * factor


def test_the_last_month_of_a_series_is_whole(api, gigabytes):
    """Though it isn't over."""
    assert api("POST", "/v1/events", {"account": "now", "metric": "gb", "value": 1})[0] == 200
    for bounds in ("period=all", "from=2026-01-01", "from=2026-01-01T00:00:00Z"):
        rows = api("GET", f"/v1/usage?account=now&metric=gb&by=month&{bounds}")[1]["rows"]
        period = rows[-1]["period"]
        assert (period["start"][8:], period["end"][8:]) == ("01T00:00:00Z", "01T00:00:00Z")


def test_events_of_one_metric_count_for_another(api, node):
    """Whoever sends them: the SDK's events count as well. The first metric can't be deleted meanwhile."""
    for metric in (
        {"code": "spent", "aggregation": "sum", "decimals": 2, "dimensions": [{"key": "region"}]},
        {"code": "purchases", "dimensions": [{"key": "region"}], "source": {"metric": "spent"}},
        {"code": "most_spent", "aggregation": "max", "decimals": 2, "source": {"metric": "spent"}},
    ):
        status, made, _ = api("POST", "/v1/metrics", metric)
        assert (status, (made["source"] or {}).get("metric")) == (201, metric.get("source", {}).get("metric"))
    event = {
        "account": "twice",
        "metric": "spent",
        "value": "2.50",
        "id": "1",
        "properties": {"region": "eu"},
    }
    assert (
        api("POST", "/v1/events", [event, {**event, "id": "2", "value": 1.25}, event])[1]["duplicates"] == 1
    )
    with Client(node.address) as client:
        client.ingest([Event("twice", "spent", 75), Event("twice", "purchases")])
        client.ingest_columns("spent", account_ids=[77] * 100_000, values=3)
    assert [total(api, 77, code) for code in ("spent", "purchases", "most_spent")] == [
        "3000",
        "100000",
        "0.03",
    ]
    assert total(api, "twice", "spent") == "4.5"
    assert total(api, "twice", "purchases") == "4"
    assert total(api, "twice", "purchases", **{"filter.region": "eu"}) == "2"
    assert total(api, "twice", "most_spent") == "2.5"
    status, changed, _ = api("PUT", "/v1/metrics/most_spent", {**made, "source": {}})
    assert (status, changed["source"]) == (200, None)
    assert api("POST", "/v1/events", {**event, "id": "3", "value": 9})[0] == 200
    assert [total(api, "twice", code) for code in ("purchases", "most_spent")] == ["5", "2.5"]
    assert api("PUT", "/v1/metrics/most_spent", made)[0] == 200
    status, problem, _ = api("DELETE", "/v1/metrics/spent")
    assert (status, "'most_spent', 'purchases'" in problem["detail"]) == (400, True)
    for code in ("most_spent", "purchases", "spent"):
        assert api("DELETE", f"/v1/metrics/{code}")[0] == 204


def test_events_alerts_and_webhooks_are_read_page_by_page(api, gigabytes):
    """A cursor goes on where a page ended."""
    for number in range(3):
        event = {
            "account": "pages",
            "metric": "gb",
            "value": 1.5,
            "id": f"n{number}",
            "time": "2026-01-02T03:04:05.5Z",
        }
        assert api("POST", "/v1/events", event)[0] == 200
    cursor, found = "", []
    while cursor is not None:
        page = api("GET", f"/v1/events?account=pages&limit=2&cursor={cursor}")[1]
        found += page["events"]
        cursor = page["cursor"]
    assert [event["id"] for event in found] == ["n0", "n1", "n2"]
    assert (found[0]["value"], found[0]["time"]) == ("1.5", "2026-01-02T03:04:05.5Z")
    alerts = api("GET", "/v1/alerts?account=pages")[1]
    assert [(alert["threshold"], alert["threshold_value"], alert["value"]) for alert in alerts["alerts"]] == [
        ("first", "2.5", "3")
    ]
    again = api("GET", f"/v1/alerts?account=pages&cursor={alerts['cursor']}")[1]
    assert (again["alerts"], again["more"]) == ([], False)
    status, hook, _ = api("POST", "/v1/webhooks", {"url": "https://example.com/x", "accounts": ["pages"]})
    assert (status, hook["secret"][:6], hook["accounts"]) == (201, "whsec_", ["pages"])
    listed = api("GET", "/v1/webhooks")[1]["webhooks"]
    assert hook["created_at"].endswith("Z"), "as every time in answers"
    assert [(item["id"], "secret" in item) for item in listed] == [(hook["id"], False)]
    assert api("GET", f"/v1/webhooks/{hook['id']}/dead-letters")[1] == {"dead_letters": [], "total": 0}
    assert api("POST", f"/v1/webhooks/{hook['id']}/redeliver")[0] == 200
    assert api("DELETE", f"/v1/webhooks/{hook['id']}")[0] == 204
    assert api("GET", f"/v1/webhooks/{hook['id']}")[0] == 404


def test_wrong_requests_are_refused_with_their_cause(api, gigabytes):
    """Each has a status, a code and a sentence."""
    for method, path, body, status, word in (
        ("POST", "/v1/events", "{", 400, "not JSON"),
        ("POST", "/v1/events", b"\xff\xfe", 400, "not JSON"),
        ("POST", "/v1/events", '{"account": "a"}\n{"account": "a"}', 400, "application/x-ndjson"),
        ("POST", "/v1/events", "[" * 100_000, 400, "not JSON"),
        ("GET", "/v1/usage?account=a", None, 400, "metric"),
        ("GET", "/v1/usage?account=a&metric=gb&colour=red", None, 400, "colour"),
        ("GET", "/v1/usage?account=a&metric=gb&period=soon", None, 400, "soon"),
        ("GET", "/v1/usage?account=a&metric=gb&from=2026-01-01&period=all", None, 400, "both"),
        ("GET", "/v1/usage?account=a&metric=nothing", None, 404, "nothing"),
        ("GET", "/v1/nowhere", None, 404, "nowhere"),
        ("DELETE", "/v1/usage", None, 405, "GET"),
        ("POST", "/v1/metrics", '{"code": "gb", "aggregation": "count"}', 409, "gb"),
        (
            "POST",
            "/v1/metrics",
            '{"code": "x", "aggregation": "median"}',
            400,
            "one of average, count, count_unique, ",
        ),
        ("GET", "/v1/usage?account=a&metric=gb&by=year", None, 400, "one of day, hour, minute, month"),
    ):
        found, problem, _ = api(method, path, body=body)
        assert (found, word in problem["detail"]) == (status, True), (path, problem)
        assert problem["status"] == status
        assert problem["code"]


def test_a_page_of_another_site_reaches_nothing(api, gigabytes):
    """A foreign name for this address and a foreign origin are refused, before anything is read or
    written.
    """
    event = json.dumps({"account": "csrf", "metric": "gb", "value": 1})
    for headers in (
        *({"Host": "evil.example"}, {"Host": "[::1"}),
        *({"Origin": "https://evil.example"}, {"Origin": "null"}, {"Origin": "http://["}),
        *({"Sec-Fetch-Site": "cross-site"}, {"Sec-Fetch-Site": "same-site"}),
    ):
        assert api("POST", "/v1/events", body=event, headers=headers)[0] == 403
        assert api("GET", "/v1/usage?metric=gb", headers=headers)[0] == 403
    assert total(api, "csrf") == "0"
    own = {"Origin": f"http://{api.address}"}
    assert api("POST", "/v1/events", body=event, headers=own)[0] == 200


def test_names_stay_text(api, gigabytes):
    """Whatever a caller calls an account comes back as it was, and no character of it ends up in a header or
    a page.
    """
    name = '=1+1"</script>\\ü🦊'
    assert api("POST", "/v1/events", {"account": name, "metric": "gb", "value": 1})[0] == 200
    listed = [item["account"] for item in api("GET", "/v1/accounts?limit=1000")[1]["accounts"]]
    assert name in listed
    status, problem, _ = api("POST", "/v1/events", {"account": "a\r\nX: y", "metric": "gb", "value": 1})
    assert status == 422
    assert "control" in problem["detail"]


def test_the_pages_describe_every_route(api, node):
    """The document for programs has each route, and the page for people loads nothing from elsewhere."""
    document = api("GET", "/openapi.json")[1]
    assert document["openapi"] == "3.1.0"
    assert {"/v1/events", "/v1/usage", "/v1/metrics", "/v1/accounts"} <= set(document["paths"])
    connection = http.client.HTTPConnection(node.api_address, timeout=30)
    connection.request("GET", "/docs")
    answer = connection.getresponse()
    page = answer.read().decode()
    connection.close()
    assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert "http" not in page.replace("http-equiv", "").split("</style>")[0]
    for path in document["paths"]:
        assert path in page


def raw(api, request, answers=1):
    """Send bytes; return what comes back, up to the status line of the last of so many answers."""
    host, port = api.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=30) as connection:
        connection.sendall(request)
        found = b""
        while found.count(b"HTTP/1.1 ") < answers and (piece := connection.recv(65_536)):
            found += piece
    return found


def test_requests_out_of_bounds_are_refused_early(api):
    """Too long a body is refused by its header; too many or too long headers are refused as well."""
    head = b"POST /v1/events HTTP/1.1\r\nHost: localhost\r\n"
    assert b" 413 " in raw(api, head + b"Content-Length: 99999999999\r\n\r\n").splitlines()[0]
    assert b" 431 " in raw(api, head + b"X-Long: " + b"x" * 100_000 + b"\r\n\r\n").splitlines()[0]
    many = b"".join(b"X-%d: 1\r\n" % number for number in range(130))
    assert b" 431 " in raw(api, head + many + b"\r\n").splitlines()[0]


def test_pipelined_requests_are_answered_in_order(api, gigabytes):
    """Two requests in one write get two answers."""
    first = b"GET /v1/metrics/gb HTTP/1.1\r\nHost: localhost\r\n\r\n"
    last = b"GET /v1/metrics/none HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    found = raw(api, first + last, answers=2)
    assert found.index(b" 200 ") < found.index(b" 404 ")


@pytest.mark.ci
def test_idle_connections_take_nobody_s_place(api, gigabytes):
    """A thousand connections that say nothing, or half a request, leave the others served."""
    host, port = api.address.rsplit(":", 1)
    idle = []
    try:
        for number in range(1_000):
            connection = socket.create_connection((host, int(port)), timeout=30)
            if number % 2:
                connection.sendall(b"POST /v1/events HTTP/1.1\r\nHost: loc")
            idle.append(connection)
        assert api("POST", "/v1/events", {"account": "busy", "metric": "gb", "value": 1})[0] == 200
    finally:
        for connection in idle:
            connection.close()


def test_a_request_that_broke_off_at_any_byte_counts_once_when_repeated(api, gigabytes):
    """The client sees its connection end, before or after the server has stored the event, and sends all
    again.
    """
    body = json.dumps({"account": "broken", "metric": "gb", "value": 1}).encode()
    host, port = api.address.rsplit(":", 1)
    for number, cut in enumerate((1, 40, -40, -1, None)):
        head = (
            f"POST /v1/events HTTP/1.1\r\nHost: localhost\r\nIdempotency-Key: {number}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        ).encode()
        with socket.create_connection((host, int(port)), timeout=30) as connection:
            connection.sendall((head + body)[:cut])
        for _ in range(2):
            assert api("POST", "/v1/events", body=body, headers={"Idempotency-Key": str(number)})[0] == 200
    # The request that was sent whole may be stored only now; it is the same event as its repeats.
    assert total(api, "broken") == "5"


def test_a_number_beyond_all_decimals_is_refused_alone(api, gigabytes):
    """No Decimal has its exponent."""
    event = '{"account": "huge", "metric": "gb", "value": %s}'
    status, problem, _ = api("POST", "/v1/events", body=f"[{event % '1e99999999999999999999'}, {event % 1}]")
    assert (status, [item["index"] for item in problem["events"]]) == (422, [0])
    assert total(api, "huge") == "1"


def test_cloud_events_without_identity_are_refused(api):
    """Two events with an empty id would count as one."""
    assert api("POST", "/v1/metrics", {"code": "pings", "source": {"type": "ping"}})[0] == 201
    event = {"specversion": "1.0", "id": "1", "source": "/app", "type": "ping", "subject": "nameless"}
    batch = [{**event, "id": ""}, {**event, "id": ""}, {**event, "source": ""}, event]
    headers = {"Content-Type": "application/cloudevents-batch+json"}
    status, problem, _ = api("POST", "/v1/events", batch, headers=headers)
    assert (status, [item["index"] for item in problem["events"]]) == (422, [0, 1, 2])
    assert total(api, "nameless", "pings") == "1"


def test_a_forgotten_name_comes_back_with_its_next_event(api, gigabytes):
    """The account's usage is listed under its name again."""
    for _ in range(2):
        assert api("POST", "/v1/events", {"account": "returns", "metric": "gb", "value": 1})[0] == 200
        listed = api("GET", "/v1/accounts?prefix=returns")[1]["accounts"]
        assert [item["account"] for item in listed] == ["returns"]
        assert api("DELETE", "/v1/accounts/returns")[0] == 200
    assert total(api, "returns") == "2"


class Book:
    """Metrics of a test; `asked` lists the questions."""

    def __init__(self, *codes):
        self.codes = codes
        self.asked = []

    async def lookup(self, code):
        """Return a metric."""
        return MetricSchema(code=code) if code in self.codes else None

    async def counting(self, kind):
        """Return the metrics that count a type: none."""
        self.asked.append(kind)
        return []


class Failing:
    """A client whose calls fail, and leave a receipt."""

    def __init__(self, receipt):
        self.receipt = receipt

    async def ingest(self, events, timeout):
        """Fail."""
        raise ingest_error(InvalidRequestError("a chunk is refused"), self.receipt, lambda _: None)


async def problem_of(client, book, document, **headers):
    """Store a document; return the problem."""
    call = Call({}, None, {}, json.dumps(document).encode(), None, headers)
    around = ApiContext(client, book, RealClock().now_ns, OtlpMemory())
    with pytest.raises(ProblemError) as caught:
        await store(around, msgspec.structs.replace(call, document=(await read(around, call)).document))
    return caught.value.problem


async def test_an_event_is_sent_only_with_its_metric():
    """The value of an event whose metric isn't known yet can't be read, though a gateway may know the metric
    by then.
    """
    event = {"account": "a", "metric": "new", "value": 812}
    found = await problem_of(Failing(Receipt(1, [], [], None)), Book(), event)
    assert [(item.index, item.code) for item in found.events] == [(0, "unknown_metric")]


async def test_only_open_requests_may_be_stored_in_part():
    """Clients conclude from other statuses that nothing is stored."""
    event = {"account": "a", "metric": "calls", "id": "1"}
    for receipt, status in ((Receipt(1, [], [], None), 503), (Receipt(1, [], [], None, [0]), 400)):
        assert (await problem_of(Failing(receipt), Book("calls"), event)).status == status


async def test_an_unknown_type_is_looked_up_once():
    """A batch of such events doesn't hold up the coordinator."""
    event = {"specversion": "1.0", "id": "1", "source": "/app", "type": "unheard.of", "subject": "a"}
    book = Book()
    headers = {"Content-Type": "application/cloudevents-batch+json"}
    assert len((await problem_of(None, book, [event] * 50, **headers)).events) == 50
    assert book.asked == ["unheard.of"]
