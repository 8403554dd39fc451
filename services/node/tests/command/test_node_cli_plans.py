"""`tallymark plans`, `tallymark subscriptions`, and plans in the output of other commands."""

import json

import pytest

from tallymark import (
    AggType,
    Allowance,
    Client,
    Draw,
    Feature,
    InvalidRequestError,
    MetricSchema,
    Plan,
    Rollover,
)
from tallymark_node.cli.text.allowances import parse_allowances


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("api", Allowance(None)),
        ("api=unlimited", Allowance(None)),
        ("api=5", Allowance(50, None)),
        ("api=1_000.5/day,soft", Allowance(10_005, "day", "soft")),
        ("api=5/month,overage=2,per-seat", Allowance(50, "month", "soft", 20, per_seat=True)),
        ("api=5/month,soft,trial-overage=2", Allowance(50, limit="soft", trial_overage=20)),
        ("api=5/month,soft,trial-overage=unlimited", Allowance(50, limit="soft", trial_overage="unlimited")),
        ("api=5/month,rollover", Allowance(50, rollover=Rollover())),
        ("api=5/month,rollover=9,rollover-months=3", Allowance(50, rollover=Rollover(90, 3))),
    ],
)
def test_an_allowance_is_read_in_units(text, meant):
    assert parse_allowances([text], {"api": 1}) == {"api": meant}


@pytest.mark.parametrize(
    "text", ["api=", "api=5/week", "api=5/", "api=5,firm", "api=5,soft,soft", "api=0.55"]
)
def test_a_malformed_allowance_is_refused(text):
    with pytest.raises(InvalidRequestError, match=text):
        parse_allowances([text], {"api": 1})


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="minutes", agg_type=AggType.SUM, decimals=1))
        client.features.create(Feature("api", draws=[Draw("minutes")]))
        client.features.create(Feature("sso"))
        client.plans.create(Plan("free", {"api": Allowance(100)}, default=True))
        client.plans.create(Plan("pro", {"api": Allowance(5000, limit="soft")}))
        yield client


@pytest.mark.ci
def test_plans_are_changed_migrated_and_deleted(tally, client):
    assert (
        "already exists" in tally("plans", "create", "free", "--default", "--feature", "api=10/month").stdout
    )
    assert "did you mean 'api'" in tally("plans", "create", "x", "--feature", "apj=1", status=1).stderr
    assert "10 per month (plan free)" in tally("features", "list").stdout
    tally("plans", "create", "team", "--feature", "api=500.5/month,soft", "--feature", "sso")
    for account in ("ant", "bee"):
        assert tally("subscribe", account, "team").stdout == f"{account} is on team (version 1)\n"
    update = ("plans", "update", "team", "--feature", "api=800/month,soft", "--feature", "sso")
    assert "version 2; 2 subscribers keep" in tally(*update).stdout
    assert "unchanged" in tally(*update).stdout
    assert "api: 800 per month, and overage; sso: unlimited" in tally("plans", "list").stdout
    assert "500.5 per month" in tally("plans", "show", "team").stdout
    assert json.loads(tally("plans", "show", "team", "--json").stdout)["subscribers"] == {"1": 2}

    assert "2 accounts immediately" in tally("plans", "migrate", "team", "--dry-run").stdout
    assert "--yes" in tally("plans", "migrate", "team", status=2).stderr
    assert client.entitlement("ant", "api").left == 5005
    assert "migrated 2 accounts" in tally("plans", "migrate", "team", "--yes").stdout
    assert client.entitlement("ant", "api").left == 8000
    assert "no subscriber" in tally("plans", "migrate", "team").stdout

    listed = json.loads(tally("plans", "subscribers", "team", "--json").stdout)
    assert sorted((one["account"], one["version"]) for one in listed) == [("ant", 2), ("bee", 2)]
    assert "raise --limit" in tally("plans", "subscribers", "--limit", "1").stdout
    assert "subscriber" in tally("plans", "delete", "team", "--yes", status=2).stderr
    tally("plans", "create", "pack", "--kind", "pack", "--feature", "api=100", "--valid-days", "30")
    tally("plans", "delete", "pack", "--yes")
    assert [plan.code for plan in client.plans.list()] == ["free", "pro", "team"]


@pytest.mark.ci
def test_subscriptions_are_changed_cancelled_and_shown(tally, client):
    assert "default" in tally("subscriptions", "list", "acme").stdout
    tally("subscriptions", "create", "acme", "pro", "--quantity", "3", "--override", "api=900/month")
    tally("send", "acme", "minutes", "4.5", "--take")
    shown = tally("entitlement", "acme").stdout
    assert all(part in shown for part in ("pro", "api: 900 per month", "895.5", "sso"))
    assert json.loads(tally("entitlement", "acme", "--json").stdout)["entitlements"]["api"]["left"] == 8955
    assert "requires FEATURE" in tally("entitlement", "acme", "--period", "last", status=2).stderr
    assert "plan pro, version 1, quantity 3" in tally("bills", "show", "acme").stdout

    assert "ends on" in tally("subscriptions", "cancel", "acme").stdout
    assert "ends on" not in tally("subscriptions", "withdraw", "acme").stdout
    tally("subscribe", "acme", "pro", "--no-overrides", "--when", "now")
    assert client.subscriptions("acme")[0].overrides == {}
    tally("subscriptions", "cancel", "acme", "pro", "--when", "now")
    assert [one.plan for one in client.subscriptions("acme")] == ["free"]

    assert "as a trial" in tally("subscribe", "zoo", "pro", "--trial-days", "14").stdout
    assert "month_end" in tally("subscribe", "zoo", "pro", "--when", "soon", status=2).stderr


@pytest.mark.ci
def test_a_yearly_subscription_is_changed_and_paused(tally, client):
    def shown(*words):
        return json.loads(tally("--json", "subscriptions", *words).stdout)

    tally("plans", "create", "annual", "--feature", "api=5/month", "--term", "year")
    tally("plans", "update", "annual", "--feature", "api=6/month")
    assert client.plans.get("annual").term == "year"
    made = shown("create", "yearly", "annual", "--anchor", "2020-03-10T14:00:07Z")
    assert (made["term"], made["term_ends_at"][4:]) == ("year", "-03-10T14:00:07Z")
    assert "pauses on" in tally("subscriptions", "pause", "yearly", "--when", "month_end").stdout
    shown("cancel", "yearly", "--when", "term_end")
    shown("withdraw", "yearly", "--kind", "pause")
    changed = shown("change", "yearly", "annual", "--quantity", "3")
    assert (changed["quantity"], changed["next"]["at"]) == (3, made["term_ends_at"])
    shown("pause", "yearly")
    assert "paused" in tally("subscriptions", "list", "yearly").stdout
    listed = [[one["plan"] for one in shown("list", "yearly", *more)] for more in ([], ["--include-paused"])]
    assert ["annual" in plans for plans in listed] == [False, True]
    assert "year until" in tally("subscriptions", "resume", "yearly", "annual").stdout
