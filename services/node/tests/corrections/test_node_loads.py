"""Loads on a running server: staged, applied, reverted, replaced and discarded."""

from __future__ import annotations

import json

import pytest

from tallymark import (
    AggType,
    AlreadyExistsError,
    Client,
    DimensionFilter,
    Event,
    InvalidRequestError,
    LoadState,
    MetricSchema,
    NotFoundError,
    Period,
    PeriodType,
    current_month,
)

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def client(server):
    """Return a client of the module's server."""
    with Client([server]) as found:
        yield found


def _metric(client: Client, code: str) -> None:
    client.metrics.create(
        MetricSchema(
            code=code,
            agg_type=AggType.SUM,
            period_type=PeriodType.CALENDAR,
            filters=[DimensionFilter(key="region")],
        )
    )


def _load(client: Client, metric: str, name: str, values: dict[str, int], **options) -> str:
    load = client.loads.create(metric, name, **options)
    events = [
        Event(account, load.code, value, properties={"region": "eu"}, id=f"{name} {account}")
        for account, value in values.items()
    ]
    assert client.ingest(events).n_stored == len(values)
    return load.code


def test_a_load_counts_from_its_application_until_it_is_reverted(client):
    """By every kind of question; its own totals can be looked at before."""
    _metric(client, "cost")
    client.ingest([Event("acme", "cost", 5, properties={"region": "us"})])
    code = _load(client, "cost", "november", {"acme": 30, "globex": 7})

    def totals():
        assert (
            client.query_realtime("acme", "cost").total == client.query("acme", "cost", current_month()).total
        )
        top = client.top_accounts("cost", current_month())
        assert {row.account: row.value.total for row in top} == {
            row.account: row.value.total for row in client.list_totals("cost", current_month())
        }
        everybody = client.query(None, "cost", current_month())
        assert everybody.total == sum(row.value.total for row in top)
        rows = client.breakdown("acme", "cost", current_month(), group_by=["region"])
        regions = {row.group["region"]: row.value.total for row in rows}
        days = client.series("acme", "cost", current_month(), unit="day")
        assert sum(totals.total for _, totals in days) == sum(regions.values())
        return {row.account: row.value.total for row in top}, regions, everybody.loads

    assert totals() == ({"acme": 5}, {"us": 5}, [])
    assert client.query("acme", code, current_month()).total == 30
    assert client.loads.get("cost", "november").state is LoadState.STAGED
    for _ in range(2):
        assert client.loads.apply("cost", "november").state is LoadState.APPLIED
        assert totals() == ({"acme": 35, "globex": 7}, {"us": 5, "eu": 30}, ["november"])
    for _ in range(2):
        assert client.loads.revert("cost", "november").state is LoadState.REVERTED
        assert totals() == ({"acme": 5}, {"us": 5}, [])
    client.loads.apply("cost", "november")
    assert totals()[0] == {"acme": 35, "globex": 7}


def test_a_bill_that_changes_every_day_is_right_every_day(client):
    """Rows change, appear and vanish. The version before counts until the new one is applied."""
    _metric(client, "bill")
    before: dict[str, int] = {}
    for day, rows in enumerate(({"a": 1}, {"a": 2, "b": 5}, {"b": 6, "c": 1}, {"c": 1})):
        _load(client, "bill", "aws", rows, replace=True)
        found = {row.account: row.value.total for row in client.list_totals("bill", current_month())}
        assert found == before, day
        client.loads.apply("bill", "aws")
        found = {row.account: row.value.total for row in client.list_totals("bill", current_month())}
        assert found == rows
        before = rows
    assert [load.name for load in client.loads.list("bill")] == ["aws"]


def test_late_events_of_an_applied_load_count(client):
    """Also for accounts for which the metric has no other events."""
    _metric(client, "late")
    load = client.loads.create("late", "x")
    client.loads.apply("late", "x")
    for number in range(20):
        client.ingest([Event(f"late {number}", load.code, 1)])
        assert client.query_realtime(f"late {number}", "late").total == 1
    assert client.query(None, "late", current_month()).total == 20


def test_events_of_a_load_are_listed_while_it_counts(client):
    """With the metric for which they count. Events of a staged load are listed by the load's own code."""
    _metric(client, "listed")
    client.ingest([Event("acme", "listed", 5)])
    code = _load(client, "listed", "x", {"acme": 30})

    def events(metric=None):
        found = client.list_events("acme", 0, 2**63 - 1, metric_code=metric)
        return sorted((e.value, e.load) for e in found if metric or e.metric_code == "listed")

    assert events() == events("listed") == [(5, "")]
    assert events(code) == [(30, "")]
    client.loads.apply("listed", "x")
    assert events() == events("listed") == [(5, ""), (30, "x")]
    client.loads.revert("listed", "x")
    assert events() == events("listed") == [(5, "")]


def test_a_file_is_loaded_apart_and_taken_back(client, tally, tmp_path):
    file = tmp_path / "bill.csv"
    file.write_text("account,amount,day\nacme,10,2026-11-02\nglobex,5,2026-11-03\n")
    tally("metrics", "create", "amounts", "--agg", "sum", "--period", "calendar")
    options = ("--metric", "amounts", "--value", "amount", "--load", "aws")
    assert "to apply it, run: tallymark loads apply amounts aws" in tally("ingest", file, *options).output
    assert "aws" in tally("loads", "list", "amounts").stdout
    (load,) = json.loads(tally("loads", "list", "amounts", "--json").stdout)
    assert (load["name"], load["state"], load["total"], load["events"]) == ("aws", "staged", "15", 2)
    everybody = ("--from", "2026-11-01", "--to", "2026-12-01", "--json")

    def total(account="acme"):
        return json.loads(tally("usage", account, "amounts", *everybody).stdout)["sum"]

    assert total() == 0
    assert "aws of amounts counts" in tally("loads", "apply", "amounts", "aws").stdout
    assert total() == 10
    file.write_text("account,amount,day\nacme,12,2026-11-02\n")
    tally("ingest", file, *options, "--replace", "--apply")
    assert (total(), total("globex")) == (12, 0)
    tally("loads", "revert", "amounts", "aws")
    assert total() == 0
    tally("loads", "discard", "amounts", "aws", "--yes")
    assert "has no loads" in tally("loads", "list", "amounts").stdout
    assert "name it with --load" in tally("ingest", file, "--apply", status=2).output


@pytest.mark.parametrize("applied", ["later", "by hand"])
def test_corrected_rows_come_into_the_load_that_refused_them(client, tally, tmp_path, applied):
    """Whoever loads the file of rejected rows needs no options, and can't replace the load by these rows
    alone.
    """
    metric = f"bills.{applied.replace(' ', '')}"
    file = tmp_path / "bill.csv"
    file.write_text("account,amount,day\nfirst,10,2026-11-02\nsecond,x5,2026-11-03\n")
    tally("metrics", "create", metric, "--agg", "sum", "--period", "calendar")
    options = ("--metric", metric, "--value", "amount", "--load", "aws", "--replace", "--apply")
    assert "lacks 1 rejected row, so it isn't applied" in tally("ingest", file, *options, status=1).output
    rejects = tmp_path / "bill.rejects.csv"
    rejects.write_text(rejects.read_text().replace("x5", "5"))

    def totals():
        return [client.query(account, metric, Period(0, 2**62)).sum for account in ("first", "second")]

    assert "would leave only these rows in the load" in tally("ingest", rejects, *options, status=2).output
    assert totals() == [0, 0]
    if applied == "by hand":
        tally("loads", "apply", metric, "aws")
        assert totals() == [10, 0]
    assert f"aws of {metric} counts" in tally("ingest", rejects).output
    assert totals() == [10, 5]
    tally("loads", "revert", metric, "aws")
    assert totals() == [0, 0]


def test_corrected_rows_come_into_no_later_version(client, tally, tmp_path):
    """Rows of Monday's bill that are corrected on Tuesday belong to Monday's.

    Once Tuesday's counts, they come too late.
    """
    file = tmp_path / "bill.csv"
    tally("metrics", "create", "days", "--agg", "sum", "--period", "calendar")
    options = ("--metric", "days", "--value", "amount", "--load", "aws", "--replace")

    def load(*rows, status=0):
        file.write_text("".join(f"{row}\n" for row in ("account,amount,day", *rows)))
        tally("ingest", file, *options, status=status)

    load("first,x5,2026-11-02", status=1)  # the version has none of its rows yet
    rejects = tmp_path / "bill.rejects.csv"
    rejects.write_text(rejects.read_text().replace("x5", "5"))
    load("first,7,2026-11-02")
    tally("ingest", rejects)
    monday, tuesday = client.loads.get("days", "aws").versions
    assert [client.query("first", one.code, Period(0, 2**62)).sum for one in (monday, tuesday)] == [5, 7]
    lines = tally("loads", "list", "days").stdout.splitlines()
    assert [line.split()[:3] for line in lines[-2:]] == [["aws", "staged", "5"], ["aws", "staged", "7"]]
    tally("loads", "apply", "days", "aws")
    assert "a later version replaced it" in tally("ingest", rejects, status=1).output
    assert client.query("first", "days", Period(0, 2**62)).sum == 7


@pytest.mark.parametrize("replaces", [True, False])
def test_a_load_that_waited_for_another_metrics_row_is_applied_with_it(client, tally, tmp_path, replaces):
    """One file, two metrics, one wrong row.

    Without `--replace` the other load may be of another file, so the command names it.
    """
    held, whole = f"held.{replaces}", f"whole.{replaces}"
    for metric in (held, whole):
        tally("metrics", "create", metric, "--agg", "sum", "--period", "calendar")
    file = tmp_path / "bill.csv"
    file.write_text(f"account,metric,amount,day\nx,{held},x1,2026-11-02\nx,{whole},2,2026-11-03\n")
    options = ("--metric-column", "metric", "--value", "amount", "--load", "aws", "--apply")
    tally("ingest", file, *options, *(["--replace"] if replaces else []), status=1)
    rejects = tmp_path / "bill.rejects.csv"
    rejects.write_text(rejects.read_text().replace("x1", "1"))
    output = tally("ingest", rejects).output
    assert f"the load aws of {held} counts" in output
    assert (f"tallymark loads apply {whole} aws" in output) is not replaces
    found = [client.query("x", metric, Period(0, 2**62)).sum for metric in (held, whole)]
    assert found == [1, 2 if replaces else 0]


def test_a_load_of_what_counts_already_is_applied_on_purpose_alone(client, tally, api, tmp_path):
    """The file was loaded without a load before. Other rows don't count twice."""
    file = tmp_path / "twice.csv"
    file.write_text("account,amount,day\nacme,10,2026-11-02\nglobex,5,2026-11-03\n")
    tally("metrics", "create", "twice", "--agg", "sum", "--period", "calendar")
    options = ("--metric", "twice", "--value", "amount")
    tally("ingest", file, *options)
    file.write_text(file.read_text() + "late,3,2026-11-04\n")
    output = tally("ingest", file, *options, "--load", "aws", "--apply", status=2).output
    assert "2 events of the load aws are already in twice" in output
    assert client.query(None, "twice", Period(0, 2**62)).total == 15
    found = api("GET", "/v1/metrics/twice/loads/aws/repeats")[1]
    assert (found["events"], sorted(event["account"] for event in found["first"])) == (2, ["acme", "globex"])
    assert "would count twice" in tally("loads", "apply", "twice", "aws", status=2).output
    tally("loads", "apply", "twice", "aws", "--yes")
    assert client.query(None, "twice", Period(0, 2**62)).total == 33


def test_whoever_loads_the_rows_of_a_load_again_is_told(client, tally, tmp_path):
    """Equal rows may be usage from another source, so a script goes on."""
    file = tmp_path / "november.csv"
    file.write_text("account,amount,day\nacme,10,2026-11-02\nglobex,5,2026-11-03\n")
    tally("metrics", "create", "named", "--agg", "sum", "--period", "calendar")
    options = ("--metric", "named", "--value", "amount")

    def total():
        return client.query(None, "named", Period(0, 2**62)).total

    tally("ingest", file, *options, "--load", "november", "--apply")
    file.write_text(file.read_text().replace("5,", "7,") + "late,3,2026-12-04\n")
    output = tally("ingest", file, *options, "--load", "corrected", "--apply").output
    assert "1 event of the load corrected equal events of other loads of named" in output
    assert "replace it under the same name (--replace)" in output
    assert total() == 35
    assert client.loads.repeats("named", "corrected").in_loads == 1
    tally("loads", "revert", "named", "corrected")
    assert "replace it (--replace" in tally("ingest", file, *options, "--load", "november", status=1).output
    file.write_text(file.read_text().replace("7,", "5,"))
    output = tally("ingest", file, *options).output
    assert (
        "the load november of named already has 2 events of this file, such as one for acme at 2026-11-02"
        in output
    )
    assert total() == 18


def test_loads_over_http(api):
    metric = {"code": "gb", "aggregation": "sum", "decimals": 2}
    assert api("POST", "/v1/metrics", metric)[0] == 201
    status, load, _ = api("POST", "/v1/metrics/gb/loads", {"name": "nov 1"})
    assert (status, load["state"]) == (200, "staged")
    event = {"account": "http", "metric": load["code"], "value": "1.25", "id": "a"}
    assert api("POST", "/v1/events", event)[0] == 200
    usage = "/v1/usage?account=http&metric="
    assert api("GET", usage + "gb")[1]["total"] == "0"
    assert api("GET", usage + load["code"])[1]["total"] == "1.25"
    status, load, _ = api("POST", "/v1/metrics/gb/loads/nov%201/apply")
    assert (status, load["state"]) == (200, "applied")
    assert api("GET", usage + "gb")[1]["total"] == "1.25"
    (listed,) = api("GET", "/v1/events?account=http&metric=gb")[1]["events"]
    assert (listed["value"], listed["load"]) == ("1.25", "nov 1")
    assert api("POST", "/v1/metrics/gb/loads/nov%201/revert")[1]["state"] == "reverted"
    assert api("GET", usage + "gb")[1]["total"] == "0"
    assert api("DELETE", "/v1/metrics/gb/loads/nov%201")[0] == 204
    assert api("GET", "/v1/metrics/gb/loads")[1] == {"loads": []}
    assert api("POST", "/v1/metrics/gb/loads/x/apply")[0] == 404


def test_loads_say_what_is_wrong(client):
    _metric(client, "strict")
    with pytest.raises(NotFoundError, match="there is no metric 'nothing'"):
        client.loads.create("nothing", "x")
    with pytest.raises(NotFoundError, match="has no load 'x'"):
        client.loads.apply("strict", "x")
    with pytest.raises(InvalidRequestError, match="a load's name"):
        client.loads.create("strict", "a\nb")
    client.metrics.create(MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE))
    with pytest.raises(InvalidRequestError, match="counts distinct values"):
        client.loads.create("users", "x")
    code = _load(client, "strict", "x", {"a": 1})
    assert client.loads.create("strict", "x").code == code  # a load that was cut off goes on
    with pytest.raises(InvalidRequestError, match="was never applied"):
        client.loads.revert("strict", "x")
    client.loads.apply("strict", "x")
    with pytest.raises(AlreadyExistsError, match="was applied already"):
        client.loads.create("strict", "x")
    with pytest.raises(InvalidRequestError, match="revert it first"):
        client.loads.discard("strict", "x")
    assert [schema.code for schema in client.metrics.list() if schema.code.startswith("tallymark.")] == []
    client.loads.revert("strict", "x")
    client.loads.discard("strict", "x")
    assert client.loads.list("strict") == []


def test_a_deleted_metric_takes_its_loads_along(client):
    _metric(client, "short")
    _load(client, "short", "x", {"a": 1})
    client.loads.apply("short", "x")
    client.metrics.delete("short")
    _metric(client, "short")
    assert client.loads.list("short") == []
    assert client.query("a", "short", current_month()).total == 0
    _load(client, "short", "x", {"a": 2})
    client.loads.apply("short", "x")
    assert client.query("a", "short", current_month()).total == 2


def test_a_load_has_the_units_that_its_metric_gets_later(api):
    """A value is sent in these units, and means the same in both."""
    metric = {"code": "miles", "aggregation": "sum", "period": "calendar"}
    assert api("POST", "/v1/metrics", metric)[0] == 201
    code = api("POST", "/v1/metrics/miles/loads", {"name": "trip"})[1]["code"]
    assert api("PUT", "/v1/metrics/miles", {**metric, "decimals": 1})[0] == 200
    for name in ("miles", code):
        assert api("POST", "/v1/events", {"account": "acme", "metric": name, "value": "2.5"})[0] == 200
    assert api("POST", "/v1/metrics/miles/loads/trip/apply")[0] == 200
    assert api("GET", "/v1/usage?account=acme&metric=miles")[1]["total"] == "5"


def test_two_programs_replace_a_load_at_the_same_time(client, server):
    """Each applies what it has stored itself.

    The version of the earlier one can't come back once the later one counts.
    """
    _metric(client, "shared")
    _load(client, "shared", "aws", {"a": 100})
    client.loads.apply("shared", "aws")
    with Client([server]) as other, Client([server]) as person:
        first = _load(client, "shared", "aws", {"a": 200}, replace=True)
        second = _load(other, "shared", "aws", {"a": 3}, replace=True)
        found = client.loads.apply("shared", "aws")
        assert (found.code, found.is_replaced) == (first, True)
        assert client.query("a", "shared", current_month()).total == 200
        listed = person.loads.get("shared", "aws")
        assert (listed.applied_code, listed.code) == (first, second)
        assert other.loads.apply("shared", "aws").code == second
        assert client.query("a", "shared", current_month()).total == 3
        with pytest.raises(NotFoundError, match="a later one took its place") as caught:
            person.loads.apply("shared", "aws", first)
        assert not caught.value.retriable
        assert person.loads.apply("shared", "aws", listed).code == second


def test_a_version_is_applied_once_it_is_complete(client, server):
    """Until then, whoever names no version has the newest complete one.

    Its maker can name it by a marker, and begin it again.
    """
    _metric(client, "whole")
    _load(client, "whole", "aws", {"a": 1})
    version = client.loads.begin("whole", "aws", mark="00000000000000ff")
    assert client.loads.begin("whole", "aws", mark="00000000000000ff") == version
    client.ingest([Event("a", version.code, 5)])
    with Client([server]) as other:
        assert other.loads.apply("whole", "aws").code != version.code
        with pytest.raises(InvalidRequestError, match="can't be applied yet"):
            other.loads.apply("whole", "aws", version)
        client.loads.complete("whole", "aws", version)
        assert other.loads.apply("whole", "aws").code == version.code
    assert client.query("a", "whole", current_month()).total == 5


def test_a_program_discards_what_it_has_begun(client, server):
    """A version that another program has begun since stays."""
    _metric(client, "dropped")
    _load(client, "dropped", "aws", {"a": 1}, replace=True)
    with Client([server]) as other:
        kept = _load(other, "dropped", "aws", {"a": 2}, replace=True)
        client.loads.discard("dropped", "aws")
        assert [version.code for version in other.loads.get("dropped", "aws").versions] == [kept]
        client.loads.discard("dropped", "aws")
        assert client.loads.list("dropped") == []
        with pytest.raises(NotFoundError, match="has no load"):
            other.loads.apply("dropped", "aws")
