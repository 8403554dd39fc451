"""Metrics, features and caps have names for display, which older clients neither see nor drop."""

from functools import partial

import pytest
from msgspec.structs import replace

from tallymark import AggType, Allowance, Cap, Client, Draw, Feature, InvalidRequestError, MetricSchema, Plan
from tallymark.connections import gateways

cap = partial(Cap, from_first_use=True)  # so no window ends during a test
DAILY = cap("daily", 10, "day", name="Daily limit")
HOURLY = cap("hourly", 50, "hour", name="Stündlich <b>")


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        yield client


@pytest.fixture
def code(client, request):
    """A metric, a feature and a plan with one code, which have names wherever they can."""
    code = request.node.originalname[-40:]
    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, name="Tokens"))
    client.features.create(
        Feature(code, [Draw(code)], Allowance(100), caps=[DAILY], name="AI", alert_on_pace=True)
    )
    client.plans.create(Plan(code, {code: Allowance(1_000, caps=[HOURLY])}))
    return code


@pytest.fixture
def old(server, code, monkeypatch):
    """A client that introduces itself as the released ones do."""
    monkeypatch.setattr(gateways, "_HELLO", replace(gateways._HELLO, features=[]))
    with Client(server) as old:
        yield old


def names(states):
    return {state.cap.code: state.cap.name for state in states}


def test_names_are_stored_changed_and_removed(client, code):
    feature, schema = client.features.get(code), client.metrics.get(code)
    assert (schema.name, feature.name, feature.alert_on_pace, feature.caps) == ("Tokens", "AI", True, [DAILY])
    for name in ("می\u200cخواهم\u00a0€", ""):
        client.features.update(replace(feature, name=name))
        client.metrics.update(replace(schema, name=name))
        assert (client.features.get(code).name, client.metrics.get(code).name) == (name, name)


@pytest.mark.parametrize("name", ["x" * 101, "two\nlines", "\x1b[31m", " ", "\ud800", 7])
def test_a_name_is_one_short_line(client, name):
    with pytest.raises(InvalidRequestError):
        client.metrics.create(MetricSchema(code="bad", name=name))
    with pytest.raises(InvalidRequestError):
        client.features.create(Feature("bad", name=name))
    with pytest.raises(InvalidRequestError):
        client.plans.create(Plan("bad", {"bad": Allowance(1, caps=[replace(DAILY, name=name)])}))


def test_a_switch_has_no_pace(client):
    with pytest.raises(InvalidRequestError, match="no metric draws on the feature"):
        client.features.create(Feature("sso", alert_on_pace=True))


def test_a_cap_without_a_name_shows_the_one_it_replaces(client, code):
    client.subscribe(code, code)
    assert names(client.caps.set(code, code, cap("daily", 20, "day"))) == names(
        client.caps.set(code, code, cap("hourly", 60, "hour"))
    )
    assert names(client.caps.list(code, code)) == {"daily": "Daily limit", "hourly": HOURLY.name}
    assert names(client.caps.set(code, code, cap("daily", 20, "day", name="Deal")))["daily"] == "Deal"


def test_a_new_name_keeps_counts_and_balances(client, code):
    assert client.take(code, code, 8)
    client.features.update(replace(client.features.get(code), name="New", caps=[replace(DAILY, name="New")]))
    client.metrics.update(replace(client.metrics.get(code), name="New"))
    assert client.take(code, code, 3).cap == "daily"
    client.caps.set(code, code, replace(DAILY, name="Own"))
    assert [state.used for state in client.caps.list(code, code)] == [8]
    assert client.take(code, code, 2).left == 90


def test_a_new_name_of_a_plans_cap_is_no_downgrade(client, code):
    client.subscribe(code, code)
    assert client.take(code, code, 8)
    client.plans.update(Plan(code, {code: Allowance(1_000, caps=[replace(HOURLY, name="New")])}))
    assert client.plans.migrate(code).at_once == {1: 1}
    assert {one.cap.name: one.used for one in client.caps.list(code, code)} == {"Daily limit": 8, "New": 8}
    assert client.entitlement(code, code).left == 992


def test_an_older_client_sees_no_names(client, old, code):
    client.subscribe(code, code, overrides={code: Allowance(5, caps=[DAILY])})
    feature, unnamed = old.features.get(code), cap("daily", 10, "day")
    assert feature == Feature(code, [Draw(code)], Allowance(100), caps=[unnamed])
    assert old.plans.get(code).features[code].caps == [cap("hourly", 50, "hour")]
    assert names(old.caps.list(code, code)) == {"daily": "", "hourly": ""}
    assert [one.overrides[code].caps for one in old.subscriptions(code)] == [[unnamed]]


def test_an_older_client_drops_no_names(client, old, code):
    old.metrics.update(replace(old.metrics.get(code), name="", description="changed"))
    assert (client.metrics.get(code).name, client.metrics.get(code).description) == ("Tokens", "changed")
    before = client.features.get(code)
    old.features.update(replace(old.features.get(code), description="changed"))
    assert client.features.get(code) == replace(before, description="changed")
    assert old.plans.update(old.plans.get(code)).version == 1
    old.plans.update(Plan(code, {code: Allowance(7, caps=[cap("hourly", 50, "hour")])}))
    assert client.plans.get(code).features[code] == Allowance(7, caps=[HOURLY])

    client.subscribe(code, code, overrides={code: Allowance(5, caps=[replace(DAILY, name="Deal")])})
    old.subscribe(code, code, overrides={code: Allowance(6, caps=[cap("daily", 11, "day")])})
    client.caps.set(code, code, cap("own", 1, "week", name="Own"))
    old.caps.set(code, code, cap("own", 2, "week"))
    held = {state.cap.name: state.amount for state in client.caps.list(code, code)}
    assert held == {"Deal": 11, HOURLY.name: 50, "Own": 2}


def test_names_over_http(api, code):
    feature = api("GET", f"/v1/features/{code}")[1]
    assert (feature["name"], feature["alert_on_pace"]) == ("AI", True)
    assert api("PUT", f"/v1/features/{code}", feature | {"name": "New"})[1] == feature | {"name": "New"}
    metric = api("GET", f"/v1/metrics/{code}")[1]
    assert metric["name"] == "Tokens"
    assert api("PUT", f"/v1/metrics/{code}", metric | {"name": "New"})[1] == metric | {"name": "New"}
    (state,) = api("GET", f"/v1/caps?account=1&feature={code}")[1]["caps"]
    assert state["cap"]["name"] == "Daily limit"


def test_a_plan_keeps_the_names_that_a_request_leaves_out(api, code):
    plan = api("GET", f"/v1/plans/{code}")[1]
    (hourly,) = plan["features"][code]["caps"]
    del hourly["name"]
    changed = api("PUT", f"/v1/plans/{code}", plan | {"description": "changed"})[1]
    assert changed["features"][code]["caps"] == [hourly | {"name": HOURLY.name}]
    changed["features"][code]["caps"] = [hourly | {"name": ""}]
    assert api("PUT", f"/v1/plans/{code}", changed)[1]["features"][code]["caps"] == [hourly]


def words(result):
    return " ".join(result.stdout.split())


def test_the_command_sets_and_keeps_names(client, tally):
    tally("metrics", "create", "pages", "--name", "Pages")
    tally("metrics", "update", "pages", "--description", "printed")
    assert "pages Pages" in words(tally("metrics", "list"))
    tally("metrics", "update", "pages", "--name", "")
    assert client.metrics.get("pages").name == ""

    feature = ("print", "--draw", "pages", "--alert", "pace")
    tally("features", "create", *feature, "--name", "Printing", "--cap", "daily=5/day,name=Daily limit")
    tally("features", "update", *feature, "--cap", "daily=10/day,from-first-use")
    assert client.features.get("print") == Feature(
        "print", [Draw("pages")], caps=[DAILY], name="Printing", alert_on_pace=True
    )
    listed = words(tally("features", "list"))
    assert "print Printing pages" in listed
    assert 'print, cap daily: 10 per day from the first use (named "Daily limit")' in listed
    tally("features", "update", *feature, "--name", "", "--cap", "daily=10/day,name=")
    assert (client.features.get("print").name, client.features.get("print").caps[0].name) == ("", "")
