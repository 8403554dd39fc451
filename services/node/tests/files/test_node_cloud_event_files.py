"""Files of CloudEvents: the events count as if they came over HTTP."""

import csv
import json

import pytest

pytestmark = pytest.mark.ci

CLOUD_EVENTS = {"Content-Type": "application/cloudevents-batch+json"}


def event(number, source="/chat", kind="completion", subject="acme", **data):
    """Return a CloudEvent."""
    return {
        "specversion": "1.0",
        "id": str(number),
        "source": source,
        "type": kind,
        "subject": subject,
        "time": "2026-11-30T12:00:00Z",
        "data": data,
    }


def wrapped(found):
    """Return a CloudEvent as OpenMeter's API lists it."""
    return {"event": found, "ingestedAt": "2026-12-01T00:00:00Z", "storedAt": "2026-12-01T00:00:01Z"}


@pytest.fixture
def metrics(api, request):
    """Create the metrics of a test, which count the type that has the test's name; return the type."""
    kind = request.node.name
    tokens = {"type": kind, "value": "$.tokens", "dimensions": {"model": "$.model"}}
    document = {"code": f"{kind}_tokens", "aggregation": "sum", "dimensions": [{"key": "model"}]}
    assert api("POST", "/v1/metrics", {**document, "source": tokens})[0] == 201
    assert api("POST", "/v1/metrics", {"code": f"{kind}_calls", "source": {"type": kind}})[0] == 201
    return kind


def load(tally, path, lines, *options, status=0):
    """Load a file that has one document in each line; return what the command says."""
    path.write_text("".join(f"{line if isinstance(line, str) else json.dumps(line)}\n" for line in lines))
    return json.loads(tally("ingest", path, "--yes", "--json", *options, status=status).stdout)


def totals(api, kind, account="acme"):
    """Return the totals of both metrics."""
    question = f"account={account}&period=2026-11"
    return [
        api("GET", f"/v1/usage?metric={kind}_{name}&{question}")[1]["total"] for name in ("tokens", "calls")
    ]


@pytest.mark.parametrize("form", [dict, wrapped])
def test_an_event_counts_once_by_file_and_by_http(api, tally, tmp_path, form, request):
    """Whichever comes first. The sources tell events with the same id apart."""
    kind = f"once_{form.__name__}"
    source = {"type": kind, "value": "$.tokens"}
    assert (
        api(
            "POST",
            "/v1/metrics",
            {"code": f"{kind}_tokens", "aggregation": "sum", "decimals": 2, "source": source},
        )[0]
        == 201
    )
    assert api("POST", "/v1/metrics", {"code": f"{kind}_calls", "source": {"type": kind}})[0] == 201
    events = [
        event(1, kind=kind, tokens=5),
        event(1, "/search", kind=kind, tokens="0.25"),
        event(2, kind=kind, tokens=7),
    ]
    assert api("POST", "/v1/events", events[:1], headers=CLOUD_EVENTS)[0] == 200
    path = tmp_path / "events.ndjson"
    found = load(tally, path, map(form, events))
    assert (found["rows"], found["stored"], found["duplicates"], found["rejected"]) == (3, 4, 2, 0)
    assert load(tally, path, map(form, events))["stored"] == 0
    assert api("POST", "/v1/events", events, headers=CLOUD_EVENTS)[1]["stored"] == 0
    assert totals(api, kind) == ["12.25", "3"]


def test_a_changed_event_counts_as_it_is_stored(api, tally, tmp_path, metrics):
    """And both ways to load a file say so."""
    path = tmp_path / "events.ndjson"
    assert load(tally, path, [event(1, kind=metrics, tokens=5)])["differing"] == 0
    found = load(tally, path, [event(1, kind=metrics, tokens=6)])
    assert (found["stored"], found["duplicates"], found["differing"]) == (0, 2, 1)
    assert "1 of them with a different value" in tally("ingest", path, "--yes").stdout
    loaded = api("POST", "/v1/files", body=path.read_bytes())[1]
    assert (loaded["duplicates"], loaded["differing"]) == (2, 1)
    assert totals(api, metrics) == ["5", "1"]


def test_metrics_that_count_them_are_named(tally, tmp_path, metrics):
    """If the file has such metrics: programs may have sent the rows as CloudEvents, too."""
    path = tmp_path / "usage.csv"
    columns = ("--metric-column", "metric", "--value", "n", "--yes")
    path.write_text("customer,date,metric,n\nacme,2026-11-02,other,1\n")
    assert "also counts CloudEvents" not in tally("ingest", path, *columns).output
    path.write_text(f"customer,date,metric,n\nacme,2026-11-02,{metrics}_tokens,1\n")
    assert f"{metrics}_tokens also counts CloudEvents" in tally("ingest", path, *columns).output


def test_lines_that_cant_count_are_kept(api, tally, tmp_path, metrics):
    """With their lines and reasons. Types that no metric counts are left out."""
    lines = [
        event(1, kind=metrics, tokens=5),
        event(2, kind=metrics),  # no tokens; it counts as a call all the same
        event(3, kind="unheard.of"),
        '{"specversion": ',
        event("", kind=metrics, tokens=5),
        {"tokens": 5},
        event(4, kind=metrics, tokens=6),
    ]
    path = tmp_path / "events.ndjson"
    rejects = tmp_path / "rejects.ndjson"
    found = load(tally, path, lines, "--rejects", rejects, status=1)
    assert (found["rows"], found["left_out"], found["rejected"]) == (7, 1, 4)
    assert len(rejects.read_text().splitlines()) >= 4
    assert totals(api, metrics) == ["11", "3"]


def test_a_look_stores_nothing(api, tally, tmp_path, metrics):
    """It says which metrics count how many events."""
    found = load(tally, tmp_path / "events.ndjson", [event(1, kind=metrics, tokens=5)], "--dry-run")
    assert found["counts_for"] == {f"{metrics}_tokens": 1, f"{metrics}_calls": 1}
    assert totals(api, metrics) == ["0", "0"]


def test_history_can_be_a_load(api, tally, tmp_path, metrics):
    """It counts as soon as it is applied."""
    path = tmp_path / "events.ndjson"
    load(tally, path, [event(1, kind=metrics, tokens=5)], "--load", "history")
    assert totals(api, metrics) == ["0", "0"]
    for name in ("tokens", "calls"):
        tally("loads", "apply", f"{metrics}_{name}", "history")
    assert totals(api, metrics) == ["5", "1"]


def test_the_http_api_loads_such_files(api, metrics):
    """After a look at what counts; an event that came by itself counts once."""
    events = [event(1, kind=metrics, tokens=5), event(2, kind=metrics), event(3, kind="unheard.of")]
    assert api("POST", "/v1/events", events[:1], headers=CLOUD_EVENTS)[0] == 200
    body = "".join(f"{json.dumps(wrapped(one))}\n" for one in events)
    status, look, _ = api("POST", "/v1/files/preview", body=body)
    assert (status, look["rows"], look["rejected"], sum(look["left_out"].values())) == (200, 3, 1, 1)
    months = {found["metric"]: found["months"] for found in look["metrics"]}
    assert months == {
        f"{metrics}_tokens": [{"month": "2026-11", "events": 1, "total": "5"}],
        f"{metrics}_calls": [{"month": "2026-11", "events": 2, "total": "2"}],
    }
    for _ in range(2):
        status, problem, _ = api("POST", "/v1/files", body=body)
        assert (status, problem["stored"], problem["events"][0]["index"]) == (422, 3, 2)
    assert totals(api, metrics) == ["5", "2"]


def test_clients_of_other_meters_send_some_key(api):
    """It means nothing where keys aren't required; only Tallymark's own are looked up."""
    assert api("GET", "/v1/metrics", headers={"Authorization": "Bearer om_secret"})[0] == 200
    assert api("GET", "/v1/metrics", headers={"Authorization": "Bearer tm_unknown"})[0] == 401


def rows_of(events):
    """Return CloudEvents as the table has them in which OpenMeter keeps its events."""
    names = ("id", "type", "source", "subject")
    return [
        {
            **{name: one[name] for name in names},
            "time": "2026-11-30 12:00:00",
            "data": json.dumps(one["data"]),
        }
        for one in events
    ]


@pytest.mark.parametrize("kind", ["csv", "ndjson"])
def test_rows_of_a_database_count_as_their_events(api, tally, tmp_path, kind):
    """They need no `specversion`. Data are JSON as text, and times are in UTC."""
    source = {"type": f"rows_{kind}", "value": "$.tokens"}
    for name, aggregation in (("tokens", "sum"), ("calls", "count")):
        wanted = source if name == "tokens" else {"type": f"rows_{kind}"}
        document = {"code": f"rows_{kind}_{name}", "aggregation": aggregation, "source": wanted}
        assert api("POST", "/v1/metrics", document)[0] == 201
    events = [event(number, kind=f"rows_{kind}", tokens=number) for number in (1, 2, 3)]
    assert api("POST", "/v1/events", events[:1], headers=CLOUD_EVENTS)[0] == 200
    path, rows = tmp_path / f"events.{kind}", rows_of([*events, event(4, kind=f"rows_{kind}")])
    if kind == "csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, rows[0])
            writer.writeheader()
            writer.writerows(rows)
    else:
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    found = json.loads(tally("ingest", path, "--yes", "--json", status=1).stdout)
    assert (found["stored"], found["duplicates"], found["rejected"]) == (5, 2, 1)
    assert totals(api, f"rows_{kind}") == ["6", "4"]


@pytest.mark.parametrize("by", ["openmeter", "lago"])
def test_a_usage_file_can_name_the_source_of_its_events(api, tally, tmp_path, by):
    """Then the events that a program has sent count once, whatever else the file says of them."""
    code = f"named_{by}"
    metric = {"code": code, "aggregation": "sum", "source": {"type": code, "value": "$.tokens"}}
    assert api("POST", "/v1/metrics", metric)[0] == 201
    if by == "openmeter":
        assert api("POST", "/v1/events", [event(7, kind=code, tokens=5)], headers=CLOUD_EVENTS)[0] == 200
    else:
        sent = {
            "transaction_id": "7",
            "external_subscription_id": "acme",
            "code": code,
            "timestamp": 1_796_040_000,
            "properties": {"tokens": 5},
        }
        assert api("POST", "/api/v1/events", {"event": sent})[0] == 200
    path = tmp_path / "history.csv"
    path.write_text(
        "transaction_id,customer,at,tokens\n7,acme,2026-11-30T13:00:00Z,5\n8,acme,2026-11-30T13:00:00Z,6\n"
    )
    columns = ("--metric", code, "--account", "customer", "--time", "at", "--value", "tokens")
    ids = ("--id", "transaction_id", "--cloud-source", "/chat" if by == "openmeter" else "lago")
    done = tally("ingest", path, "--json", *columns, *ids)
    assert (json.loads(done.stdout)["duplicates"], done.stderr) == (1, "")
    assert api("GET", f"/v1/usage?metric={code}&account=acme&period=2026-11")[1]["total"] == "11"
    assert "CloudEvents" in tally("ingest", path, "--json", *columns, *ids[:2]).stderr
    assert "name it with --id" in tally("ingest", path, *columns, *ids[2:], status=2).stderr


def test_no_load_is_begun_that_cant_be_whole(api, tally, tmp_path, metrics):
    """Distinct values have no loads, so the file's other events don't go into one either."""
    metric = {"code": f"{metrics}_users", "aggregation": "count_unique", "unique_type": "string"}
    source = {"type": metrics, "value": "$.user"}
    assert api("POST", "/v1/metrics", {**metric, "source": source})[0] == 201
    path = tmp_path / "events.ndjson"
    path.write_text(json.dumps(event(1, kind=metrics, tokens=5, user="a")))
    assert "has no loads" in tally("ingest", path, "--yes", "--load", "history", status=2).stderr
    assert api("GET", f"/v1/metrics/{metrics}_tokens/loads")[1]["loads"] == []


def test_a_filter_selects_events(api, tally, tmp_path, metrics):
    """By an attribute or by their data, in the command and over HTTP."""
    path = tmp_path / "events.jsonl"
    lines = [event(n, kind=metrics, tokens=10**n, model=model) for n, model in enumerate("xyz")]
    done = load(tally, path, lines, "--where", "data.model=x")
    assert (done["rows"], done["filtered"], totals(api, metrics)) == (3, 2, ["1", "1"])
    done = api("POST", "/v1/files?where=id!%3D2", body=path.read_bytes())[1]
    assert (done["rows"], done["left_out"], totals(api, metrics)) == (3, 1, ["11", "2"])
    assert api("POST", "/v1/files?where=data.modell%3Dx", body=path.read_bytes())[0] == 400
