"""Every setting that OpenMeter's manual lists for what is served here: done as OpenMeter does it, or refused
with what to do instead.
"""

import json
import urllib.parse
import zlib

import pytest

BATCH = {"Content-Type": "application/cloudevents-batch+json"}
GROUPS = {"model": "$.model", "region": "$.region"}


def event(kind, number, subject="acme", time="2026-11-30T12:00:00Z", **data):
    """Return a CloudEvent."""
    return {
        "specversion": "1.0",
        "id": f"{subject}-{number}",
        "source": "/app",
        "type": kind,
        "subject": subject,
        "time": time,
        "data": data,
    }


def create(api, slug, kind, aggregation="SUM", path="$.tokens", **settings):
    """Create a meter; return the status and the answer."""
    meter = {"slug": slug, "eventType": kind, "aggregation": aggregation, "valueProperty": path, **settings}
    return api("POST", "/api/v1/meters", meter)[:2]


def rows(api, meter, query="", document=None):
    """Return the values of an answer by subject and groups, or the detail of the problem."""
    method = "GET" if document is None else "POST"
    status, answer, _ = api(method, f"/api/v1/meters/{meter}/query?{query}", document)
    if status != 200:
        return answer["detail"]
    return [(row["value"], row["subject"], *row["groupBy"].values()) for row in answer["data"]]


@pytest.mark.parametrize(
    ("aggregation", "value"),
    [("SUM", 9), ("COUNT", 3), ("MAX", 5), ("LATEST", 1), ("UNIQUE_COUNT", 3), ("MIN", 1), ("AVG", 3)],
)
def test_a_meter_counts_as_in_openmeter(api, aggregation, value):
    """A name, a description and metadata change nothing."""
    kind = f"every.{aggregation}"
    texts = {"name": "Tokens", "description": "of answers", "metadata": {"team": "ai"}}
    status, made = create(api, f"every_{aggregation}", kind, aggregation, eventFrom=None, **texts)
    assert (status, made["eventType"], made["aggregation"]) == (201, kind, aggregation), made
    times = [f"2026-11-30T12:00:0{number}Z" for number in range(3)]
    events = [
        event(kind, number, time=times[number], tokens=tokens) for number, tokens in enumerate([3, "5", 1])
    ]
    assert api("POST", "/api/v1/events", events, headers=BATCH)[0] == 204
    assert rows(api, f"every_{aggregation}", "subject=acme") == [(value, "acme")]


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"aggregation": "TIME_SUM"}, "is none of"),
        ({"eventFrom": "2026-01-01T00:00:00Z"}, "ask for usage `from` that time on"),
        ({"path": None}, "needs the path of the value"),
        ({"path": "$.items[0].tokens"}, "write $ and keys"),
        ({"path": "$.*.tokens"}, "write $ and keys"),
        ({"groupBy": {"model": "$.models.*"}}, "write $ and keys"),
        ({"groupBy": {"subject": "$.user"}}, "another name"),
        ({"someLaterSetting": 1}, "someLaterSetting"),
    ],
)
def test_a_setting_that_would_change_totals_is_refused(api, settings, advice):
    """Nothing is created."""
    status, problem = create(api, "refused", "refused", **settings)
    assert (status, advice in problem["detail"]) == (400, True), problem
    assert api("GET", "/api/v1/meters/refused")[0] == 404


@pytest.fixture(scope="module")
def asked(api):
    """Create a meter with two groups, and events of two subjects."""
    assert create(api, "asked", "asked", groupBy=GROUPS)[0] == 201
    events = [
        event("asked", 1, tokens=1, model="small", region="eu"),
        event("asked", 2, tokens=2, model="large", region="eu"),
        event("asked", 3, tokens=4, model="it's", region="us"),
        event("asked", 1, "rival", tokens=8, model="small", region="us"),
    ]
    assert api("POST", "/api/v1/events", events, headers=BATCH)[0] == 204


def advanced(**filters):
    """Return a parameter as OpenMeter's clients write it."""
    return "advancedMeterGroupByFilters=" + urllib.parse.quote(json.dumps(filters))


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("", [(15, None)]),
        ("clientId=7", [(15, None)]),
        ("from=2026-11-30T00:00:00Z&to=2026-12-01T00:00:00Z&windowSize=DAY", [(15, None)]),
        ("to=2026-11-30T12:00:00Z", []),
        ("subject=acme", [(7, "acme")]),
        ("subject=acme&subject=rival", [(7, "acme"), (8, "rival")]),
        ("filterGroupBy[model]=small", [(9, None)]),
        ("filterGroupBy[model]=small&filterGroupBy[model]=large", [(11, None)]),
        ("filterGroupBy[model]=small&filterGroupBy[region]=us", [(8, None)]),
        ("filterGroupBy={'model': \"it's\"}", [(4, None)]),
        ("filterGroupBy={'model': 'small', 'region': 'eu'}", [(1, None)]),
        (advanced(model={"$eq": "it's"}), [(4, None)]),
        (advanced(model={"$in": ["small", "large"]}), [(11, None)]),
        ("filterGroupBy[region]=eu&" + advanced(model={"$eq": "small"}), [(1, None)]),
        ("subject=acme&groupBy=region&filterGroupBy[region]=eu", [(3, "acme", "eu")]),
        ("filterGroupBy[model]=small&" + advanced(model={"$eq": "large"}), "one filter"),
        (advanced(model={"$ne": "small"}), "advanced filters with $eq or $in"),
        (advanced(model={"$eq": "small", "$in": ["large"]}), "one filter"),
        (advanced(model={}), "one filter"),
        ("filterCustomerId=01KA", "name the accounts as `subject`"),
        ("from=2026-11-30T00:00:00Z&from=2026-12-01T00:00:00Z", "given twice"),
        ("windowSize=WEEK", "is none of MINUTE, HOUR, DAY, MONTH"),
        ("windowSize=DAY&windowTimeZone=Mars/Base", "Mars/Base"),
        ("groupBy=customer_id", "declares no dimension 'customer_id'"),
        ("filterGroupBy[plan]=pro", "declares no dimension 'plan'"),
        ("filterGroupBy=small", "write filterGroupBy[KEY]=VALUE"),
        ("someLaterFilter=1", "someLaterFilter"),
    ],
)
def test_a_question_is_answered_as_asked(api, asked, query, found):
    """A filter that was passed over would bill a customer for the usage of others."""
    answer = rows(api, "asked", urllib.parse.quote(query, safe="=&%"))
    assert found in answer if isinstance(found, str) else sorted(answer, key=str) == found


@pytest.mark.parametrize(
    ("document", "found"),
    [
        ({"subject": ["acme"], "filterGroupBy": {"model": ["small", "large"]}}, [(3, "acme")]),
        ({"advancedMeterGroupByFilters": {"region": {"$in": ["us"]}}, "clientId": "7"}, [(12, None)]),
        ({"filterCustomerId": ["01KA"]}, "name the accounts as `subject`"),
        ({"advancedMeterGroupByFilters": {"region": {"$like": "u%"}}}, "with $eq or $in"),
        ({"someLaterFilter": 1}, "someLaterFilter"),
    ],
)
def test_a_posted_question_means_the_same(api, asked, document, found):
    """The document has the parameters' names."""
    answer = rows(api, "asked", document=document)
    assert found in answer if isinstance(found, str) else answer == found


def test_lists_are_whole_or_refused(api, asked):
    """Of meters, and of a meter's subjects and groups."""
    assert api("GET", "/api/v1/meters/asked/subjects?from=2026-11-01T00:00:00Z")[1] == ["acme", "rival"]
    assert api("GET", "/api/v1/meters/asked/subjects?to=2026-11-01T00:00:00Z")[1] == []
    assert api("GET", "/api/v1/meters/asked/group-by/region/values")[1] == ["eu", "us"]
    for path in ("subjects?groupBy=model", "group-by/region/values?subject=acme"):
        assert api("GET", f"/api/v1/meters/asked/{path}")[0] == 400
    every = [meter["slug"] for meter in api("GET", "/api/v1/meters")[1]]
    pages = [api("GET", f"/api/v1/meters?page={page + 1}&pageSize=1")[1] for page in range(len(every) + 1)]
    assert [meter["slug"] for page in pages for meter in page] == every
    assert api("GET", "/api/v1/meters?includeDeleted=false&order=ASC&orderBy=key")[0] == 200
    for query in ("includeDeleted=true", "order=DESC", "orderBy=createdAt", "someLaterFilter=1"):
        status, problem, _ = api("GET", f"/api/v1/meters?{query}")
        assert (status, "leave the parameter out" in problem["detail"]) == (400, True)


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"displayName": "Acme Ltd", "metadata": {"plan": "pro"}}, ""),
        ({"currentPeriodStart": "2026-11-15T00:00:00Z"}, "by `from` and `to`"),
        ({"currentPeriodEnd": "2026-12-15T00:00:00Z"}, "by `from` and `to`"),
        ({"stripeCustomerId": "cus_1"}, "/v1/customers"),
        ({"someLaterSetting": 1}, "someLaterSetting"),
    ],
)
def test_a_subject_has_nothing_that_its_bill_needs(api, settings, advice):
    """Its texts for people aren't kept, as the answer shows."""
    status, answer, _ = api("POST", "/api/v1/subjects", [{"key": "acme", **settings}])
    if advice:
        assert (status, advice in answer["detail"]) == (400, True), answer
    else:
        assert (status, answer[0]["key"], answer[0]["displayName"]) == (200, "acme", "acme")


def counted(api, kind, *meters):
    """Create meters of a type, and send events: one in October, two in November, of which one lacks
    tokens.
    """
    for slug, aggregation in meters:
        assert create(api, slug, kind, aggregation, groupBy={"model": "$.model"})[0] == 201
    sent = [
        event(kind, 1, time="2026-10-01T00:00:00Z", tokens=3, model="small"),
        event(kind, 2, tokens=5, model="large"),
    ]
    assert api("POST", "/api/v1/events", sent, headers=BATCH)[0] == 204
    return sent


@pytest.mark.ci
@pytest.mark.parametrize(
    ("aggregation", "before", "after"),
    [("COUNT", 2, 3), ("SUM", 8, 15), ("MAX", 5, 7), ("LATEST", 5, 7)],
)
@pytest.mark.parametrize("others", [[("first", "SUM")], [("first", "SUM"), ("also", "COUNT")]])
def test_a_meter_counts_the_events_from_before_its_creation(api, aggregation, before, after, others):
    """Each event once, also when its sender repeats it, and when the program makes its meters again."""
    kind = f"known.{aggregation}.{len(others)}"
    meters = [(f"{name}_{aggregation}_{len(others)}", kind_of) for name, kind_of in others]
    sent = counted(api, kind, *meters)
    slug = f"later_{aggregation}_{len(others)}"
    for _ in range(2):
        status, made = create(api, slug, kind, aggregation, groupBy={"model": "$.model"})
        assert (status, made["eventType"], made["groupBy"]) == (201, kind, {"model": "$.model"}), made
        assert api("POST", "/api/v1/events", sent, headers=BATCH)[0] == 204
        assert rows(api, slug, "subject=acme") == [(before, "acme")]
    more = event(kind, 3, time="2026-12-01T00:00:00Z", tokens=7, model="small")
    assert api("POST", "/api/v1/events", [more], headers=BATCH)[0] == 204
    assert rows(api, slug, "subject=acme") == [(after, "acme")]
    assert [meter for meter in api("GET", "/api/v1/meters")[1] if meter["slug"] == slug] == [made]


@pytest.mark.parametrize(
    "settings",
    [
        {"path": "$.cost"},
        {"groupBy": {"region": "$.region"}},
        {"aggregation": "UNIQUE_COUNT"},
    ],
)
def test_a_meter_that_would_lack_earlier_events_is_refused(api, settings):
    """Nobody knows their costs any more. From now on they can be counted."""
    name = f"lacking_{zlib.crc32(str(settings).encode())}"
    counted(api, name, (f"{name}_tokens", "SUM"))
    status, problem = create(api, f"{name}_later", name, **settings)
    assert (status, "POST /v1/metrics and a `source`" in problem["detail"]) == (400, True), problem
    assert api("GET", f"/api/v1/meters/{name}_later")[0] == 404


def test_metrics_that_began_at_different_times_prove_nothing(api):
    """One of them lacks events that the other one has, so neither can stand for all."""
    sent = counted(api, "apart", ("apart_tokens", "SUM"))
    source = {"type": "apart", "dimensions": {"model": "$.model"}}
    assert api("POST", "/v1/metrics", {"code": "apart_calls", "source": source})[0] == 201
    assert api("POST", "/api/v1/events", [{**sent[1], "id": "3"}], headers=BATCH)[0] == 204
    assert create(api, "apart_later", "apart", "COUNT")[0] == 400


@pytest.mark.ci
def test_events_of_a_load_are_no_history(api):
    """The load can be taken back, and the new meter would go on counting its events."""
    counted(api, "loaded", ("loaded_tokens", "SUM"))
    body = json.dumps(event("loaded", 9, tokens=1, model="small"))
    assert api("POST", "/v1/files?load=old", body=body)[0] == 200
    assert api("POST", "/v1/metrics/loaded_tokens/loads/old/apply", {})[0] == 200
    status, problem = create(api, "loaded_later", "loaded", "COUNT")
    assert (status, "came in a load" in problem["detail"]) == (400, True), problem


@pytest.mark.ci
def test_history_has_room_for_some_meters(api):
    """Then another older one gives it, and in the end none."""
    counted(api, "room", ("room_tokens", "SUM"), ("room_longest", "MAX"))
    for number in range(5):
        status, answer = create(api, f"room_{number}", "room", "COUNT")
        assert status == (201 if number < 4 else 400), answer
        assert status == 400 or rows(api, f"room_{number}") == [(2, None)]
    assert "too many meters count them" in answer["detail"]


@pytest.mark.ci
def test_an_event_that_one_meter_refuses_is_refused_for_those_that_count_its_events(api):
    """Otherwise its sender would take it for counted there."""
    sent = counted(api, "partly", ("partly_tokens", "SUM"))
    assert create(api, "partly_calls", "partly", "COUNT")[0] == 201
    status, problem, _ = api("POST", "/v1/events", [event("partly", 9, model="small")], headers=BATCH)
    assert status == 422
    assert {item["metric"] for item in problem["events"]} == {"partly_tokens", "partly_calls"}
    assert rows(api, "partly_calls") == [(len(sent), None)]
    assert api("DELETE", "/api/v1/meters/partly_tokens")[0] == 400
    for slug in ("partly_calls", "partly_tokens"):
        assert api("DELETE", f"/api/v1/meters/{slug}")[0] == 204
