"""`tallymark recharges`, and recharges and prices in other commands."""

import json

import pytest

from tallymark import AggType, Allowance, Client, Draw, Feature, MetricSchema, Unit

SETTINGS = {"test_clock": "2027-03-10T12:00:00Z"}
RULE = ("--below", "$2", "--credits", "10", "--price", "9.90", "--currency", "usd", "--monthly-max", "50")


@pytest.fixture(scope="module", autouse=True)
def client(server):
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        client.features.create(Feature("ai", [Draw("calls", 100)], Allowance(500), unit=Unit("USD", 2)))
        yield client


def words(result):
    return " ".join(result.stdout.split())


def open_id(tally, account):
    (row,) = json.loads(tally("recharges", "list", account, "--json").stdout)
    return row["open"]["id"]


@pytest.mark.ci
def test_an_overdue_recharge_needs_attention_until_it_is_paid(tally, client):
    tally("recharges", "set", "acme", "ai", *RULE)
    assert client.take("acme", "calls", 4)
    assert "acme ai $2.00 $10.00 9.90 USD 0.00 USD 50.00 USD active" in words(tally("recharges", "list"))
    assert "a recharge is due (its rule: below $2.00), $1.00 left" in words(tally("alerts", "acme"))
    assert "no recharge is overdue" in tally("recharges", "list", "--stuck").stdout
    client.advance_clock(days=3)
    assert "attention: 1 recharge overdue" in tally("status", status=1).stdout
    recharge = open_id(tally, "acme")
    stuck = words(tally("recharges", "list", "--stuck"))
    assert "acme, ai: $10.00 for 9.90 USD, open since 2027-03-10 12:00" in stuck
    assert stuck.endswith(f"UTC, overdue {recharge}")
    paid = ("recharges", "paid", recharge, "payment-17", "--paid-at", "2027-03-12")
    assert ["granted" in tally(*paid).stdout for _ in "12"] == [True, False]
    assert "2027-03-12T00:00:00 never yes Recharge 9.90 USD" in words(tally("grants", "list", "acme"))
    assert "0 overdue" in tally("status").stdout
    assert ["removed" in tally("recharges", "remove", "acme", "ai").stdout for _ in "12"] == [True, False]


@pytest.mark.ci
def test_a_rule_that_failures_have_paused_is_no_fault_of_the_server(tally, client):
    tally("recharges", "set", "globex", "ai", *RULE)
    for _ in range(3):
        client.advance_clock(hours=25)
        assert not client.take("globex", "calls", 6)
        assert "closed" in tally("recharges", "failed", open_id(tally, "globex")).stdout
    assert "paused by failures" in words(tally("recharges", "list", "--stuck"))
    assert "recharges are paused after failed payments" in words(tally("alerts", "globex"))
    assert "0 overdue, 1 rule paused" in tally("status").stdout
    tally("recharges", "remove", "globex", "ai")


def test_a_grant_gets_its_payment_at_once_or_later(tally, client):
    tally("grants", "create", "wayne", "ai", "10", "--id", "a", "--price", "1200", "--currency", "JPY")
    tally("grants", "change", "wayne", "ai", "a", "--paid-at", "2027-03-01", "--stripe-id", "pi_1")
    (grant,) = (one for one in client.grants("wayne", "ai") if one.id == "a")
    assert (grant.paid, grant.price, grant.paid_at.day, grant.stripe_id) == (True, 1200, 1, "pi_1")
    assert "1,200 JPY" in words(tally("grants", "list", "wayne"))


def test_a_grant_gets_a_priority(tally, client):
    tally("grants", "create", "stark", "ai", "10", "--id", "a")
    assert "priority" not in words(tally("grants", "list", "stark"))
    tally("grants", "create", "stark", "ai", "10", "--id", "b", "--priority", "0")
    assert [one.priority for one in client.grants("stark", "ai")] == [50, 0]
    assert "priority" in words(tally("grants", "list", "stark"))


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("recharges", "set", "hooli", "ai", *RULE, "--price", "9,90"), "such as 10 or 9.90"),
        (("recharges", "set", "hooli", "ai", *RULE, "--credits", "unlimited"), "can't be unlimited"),
        (("recharges", "failed", "rc_ai_x"), "is not the id of a recharge"),
        (("grants", "create", "hooli", "ai", "5", "--price", "5"), "together with currency"),
        (("grants", "create", "hooli", "ai", "5", "--priority", "101"), "from 0 to 100"),
    ],
)
def test_bad_input_is_refused(tally, arguments, cause):
    assert cause in tally(*arguments, status=2).stderr
