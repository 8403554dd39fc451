"""`tallymark caps`, and caps in the options and the output of other commands."""

import json

import pytest

from tallymark import (
    AggType,
    Allowance,
    Cap,
    Client,
    Draw,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
)
from tallymark_node.cli.text.cap_text import cap_text, parse_cap


@pytest.mark.parametrize(
    ("text", "meant", "shown"),
    [
        ("a=1.5/day", Cap("a", 15, "day"), "1.5 per day"),
        ("a=unlimited/day", Cap("a", None, "day"), "unlimited"),
        ("a=2/month,counts=overage", Cap("a", 20, "month", counts="overage"), "2 of overage per month"),
        (
            "a=2/5 hours,from-first-use,per=member,amounts.ann@example.com=unlimited,alert=50%,alert=100%",
            Cap("a", 20, "5 hours", True, "member", {"ann@example.com": None}, alert_at_percent=[50, 100]),
            (
                "2 per 5 hours from the first use for each member (ann@example.com: unlimited, alert at 50%, "
                "alert at 100%)"
            ),
        ),
        (
            "a=2/week,where.model=open/Large,if-missing=share",
            Cap("a", 20, "week", where={"model": "open/Large"}, if_missing="share"),
            "2 per week where model=open/Large (also events without the dimension)",
        ),
    ],
)
def test_a_cap_is_read_and_shown_in_units(text, meant, shown):
    assert (parse_cap(text, 1), cap_text(meant, 1)) == (meant, shown)


@pytest.mark.parametrize("text", ["a", "a=5", "a=x/day", "a=5/day,firm", "a=5/day,per=a,per=b", "a=0.55/day"])
def test_a_malformed_cap_is_refused(text):
    with pytest.raises(InvalidRequestError, match=text):
        parse_cap(text, 1)


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        for code in ("minutes", "pages", "jobs"):
            client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, decimals=1))
        member = Cap("member", 100, "5 hours", from_first_use=True, per="member", alert_at_percent=[100])
        client.features.create(Feature("api", [Draw("minutes")], Allowance(10_000), caps=[member]))
        client.features.create(Feature("batch", [Draw("jobs")]))
        yield client


@pytest.mark.ci
def test_usage_refusals_and_alerts_name_the_cap(tally, client):
    take = ("send", "acme", "minutes", "--take", "-p")
    with client.alerts.subscribe(metric_codes="tallymark.alerts.api") as alerts:
        tally(*take, "member=ann", "10")
        assert alerts.next(timeout=30)
    tally(*take, "member=bob", "2.5")
    refused = tally(*take, "member=ann", "1", status=1).stdout
    assert "the cap 'member': 0 left, and this request needs 1; retry at 20" in refused
    refused = json.loads(tally(*take, "member=ann", "1", "--json", status=1).stdout)
    assert (refused["cap"], refused["retry_after"] > 17_000) == ("member", True)
    refusals = client.refusals("acme", "api")
    assert (refusals.last[0].cap_value, refusals.days[0].cap_value) == ("ann", "ann")
    assert "by the cap member for ann" in " ".join(tally("entitlement", "acme", "api").stdout.split())
    assert "retry" not in tally(*take, "model=large", "1", status=1).stdout

    rows = [line.split()[:7] for line in tally("caps", "list", "acme").stdout.splitlines()]
    assert ["api", "member", "bob", "10", "2.5", "0", "7.5"] in rows
    assert "1 of 2 values" in tally("caps", "list", "acme", "api", "--limit", "1").stdout
    (found,) = json.loads(tally("caps", "list", "acme", "api", "--value", "bob", "--json").stdout)
    assert [(one["value"], one["left"]) for one in found["values"]] == [("bob", "7.5")]
    assert "take, by the cap member" in tally("entitlement", "acme", "api").stdout
    for words in (("acme",), ("acme", "api")):
        assert "api, cap member: 10 per 5 hours" in tally("entitlement", *words).stdout
        assert json.loads(tally("entitlement", *words, "--json").stdout)["caps"][0]["value_count"] == 2
    assert "of the cap member for ann" in " ".join(tally("alerts", "acme").stdout.split())
    assert '"cap_value": "ann"' in json.dumps(json.loads(tally("alerts", "acme", "--json").stdout))


@pytest.mark.ci
@pytest.mark.usefixtures("client")
def test_an_accounts_cap_is_set_and_removed(tally):
    shown = tally("caps", "set", "bee", "batch", "daily=2.5/day", "--expires", "2100-01-01").stdout
    assert "cap daily: 2.5 per day; the account's until 2100-01-01" in shown
    assert (
        "can't be higher" in tally("caps", "set", "bee", "batch", "a=3/day", "--by-customer", status=2).stderr
    )
    assert "did you mean 'batch'" in tally("caps", "set", "bee", "botch", "a=0.5/day", status=1).stderr
    tally("caps", "set", "bee", "batch", "a=3/day,counts=nothing", status=2)
    assert "has no caps" in tally("caps", "remove", "bee", "batch", "daily").stdout
    assert "is the feature's" in tally("caps", "remove", "bee", "api", "member", status=2).stderr


@pytest.mark.ci
def test_an_update_of_a_feature_keeps_the_caps_that_it_does_not_name(tally, client):
    update = ("features", "update", "print", "--draw", "pages")
    tally("features", "create", *update[2:], "--cap", "a=1/day", "--cap", "b=2/hour")
    tally(*update, "--default", "9/month")
    tally(*update, "--cap", "a=1.5/day", "--cap", "c=3/week")
    assert "no cap 'd'" in tally(*update, "--remove-cap", "d", status=1).stderr
    assert "twice" in tally(*update, "--remove-cap", "a", "--cap", "a=1/day", status=2).stderr
    assert "print, cap b: 2 per hour" in tally("features", "list").stdout
    tally(*update, "--remove-cap", "b")
    assert client.features.get("print").caps == [Cap("a", 15, "day"), Cap("c", 30, "week")]


@pytest.mark.ci
def test_an_update_of_a_plan_keeps_the_caps_that_it_does_not_name(tally, client):
    tally("plans", "create", "pro", "--feature", "api", "--cap", "api/a=1/day", "--cap", "api/b=2/hour")
    assert "unlimited, cap a: 1 per day, cap b: 2 per hour" in tally("plans", "show", "pro").stdout
    update = ("plans", "update", "pro", "--feature")
    assert "unchanged" in tally(*update, "api").stdout
    assert "--remove-cap api/a" in tally(*update, "batch", status=2).stderr
    assert "name the feature" in tally(*update, "api", "--cap", "c=1/day", status=2).stderr
    assert "--feature batch=" in tally(*update, "api", "--cap", "batch/c=1/day", status=2).stderr
    tally(*update, "api=50/month", "--remove-cap", "api/a")
    assert client.plans.get("pro").features == {"api": Allowance(500, caps=[Cap("b", 20, "hour")])}


@pytest.mark.ci
def test_only_a_token_with_sets_caps_sets_caps(tally, client, server, monkeypatch):
    monkeypatch.setenv("TALLYMARK_KEY", client.keys.create("issuer", ["read", "credit"]).secret)
    tokens = [tally("keys", "token", "77", *options).stdout.strip() for options in ((), ("--sets-caps",))]
    with Client(server, key=tokens[0]) as reader, Client(server, key=tokens[1]) as customer:
        with pytest.raises(NotAllowedError):
            reader.caps.set(77, "batch", Cap("own", 1, "day"))
        assert [one.source for one in customer.caps.set(77, "batch", Cap("own", 1, "day"))] == ["customer"]
