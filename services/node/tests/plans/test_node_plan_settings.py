"""`trial_overage` and `on_upgrade` in each client. A client that doesn't state them never drops them."""

import datetime as dt

import pytest
from msgspec.structs import replace

from tallymark import AggType, Allowance, Client, Draw, Feature, InvalidRequestError, MetricSchema, Plan
from tallymark.connections import gateways
from tallymark_protocol.messages.handshake import DISPLAY_NAMES

pytestmark = pytest.mark.ci
SOFT = Allowance(1_000, limit="soft", per_seat=True)
LIMITED = replace(SOFT, trial_overage=5)


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="minutes", agg_type=AggType.SUM, decimals=1))
        client.features.create(Feature("api", [Draw("minutes")], carry_debt=True))
        yield client


@pytest.fixture
def plan(client, request):
    return client.plans.create(Plan(request.node.name[-40:], {"api": LIMITED}, on_upgrade="prorated"))


def test_a_setting_without_a_meaning_is_refused(client):
    for plan in (
        *(Plan("bad", {"api": replace(SOFT, trial_overage=one)}) for one in (-1, 2**63, True, 0.5, "none")),
        Plan("bad", {"api": Allowance(1, trial_overage=0)}),
        Plan("bad", on_upgrade="new"),
        Plan("bad", {"api": Allowance(1, None)}, kind="pack", on_upgrade="whole"),
    ):
        with pytest.raises(InvalidRequestError):
            client.plans.create(plan)
    with pytest.raises(InvalidRequestError, match="no trials"):
        client.features.create(Feature("bad", [Draw("minutes")], Allowance(1, limit="soft", trial_overage=0)))


def test_an_older_sdk_neither_sees_nor_drops_them(server, client, plan, monkeypatch):
    client.subscribe("older", plan.code, overrides={"api": LIMITED})
    monkeypatch.setattr(gateways, "_HELLO", replace(gateways._HELLO, features=[DISPLAY_NAMES]))
    with Client(server) as old:
        seen, feature = old.plans.get(plan.code), old.features.get("api")
        assert (seen, feature.carry_debt) == (Plan(plan.code, {"api": SOFT}, version=1), None)
        old.plans.update(replace(seen, name="New"))
        old.features.update(replace(feature, name="New"))
        assert old.subscribe("older", plan.code, overrides={"api": SOFT}).overrides == {"api": SOFT}
    assert client.plans.get(plan.code) == replace(plan, name="New", version=2)
    assert client.features.get("api") == replace(feature, name="New", carry_debt=True)
    assert client.subscriptions("older")[0].overrides == {"api": LIMITED}


def test_an_update_keeps_what_it_omits(api, tally, client, plan):
    assert (
        "unchanged" in tally("plans", "update", plan.code, "--feature", "api=100/month,soft,per-seat").stdout
    )
    path = f"/v1/plans/{plan.code}"
    document = api("GET", path)[1]
    allowance = document["features"]["api"]
    assert (document.pop("on_upgrade"), allowance.pop("trial_overage")) == ("prorated", "0.5")
    assert api("PUT", path, document)[1]["version"] == 1
    document["on_upgrade"] = allowance["trial_overage"] = None
    api("PUT", path, document)
    assert client.plans.get(plan.code) == Plan(plan.code, {"api": SOFT}, version=2)


def test_an_omitted_first_month_is_not_whole(api, tally, client, plan):
    start = client.entitlement("anybody", "api").as_of - dt.timedelta(days=15)
    accounts = "http", "command", "http-whole", "command-whole"
    for account in accounts:
        client.subscribe(account, plan.code, when=start, anchor=start)
    seats = {"plan": plan.code, "quantity": 2}
    api("POST", "/v1/subscriptions", seats | {"account": "http"})
    api("POST", "/v1/subscriptions", seats | {"account": "http-whole", "first_month": "whole"})
    tally("subscriptions", "change", "command", plan.code, "--quantity", "2")
    tally("subscriptions", "change", "command-whole", plan.code, "--quantity", "2", "--first-month", "whole")
    assert [round(client.entitlement(one, "api").left, -2) for one in accounts] == [
        1_500,
        1_500,
        2_000,
        2_000,
    ]
