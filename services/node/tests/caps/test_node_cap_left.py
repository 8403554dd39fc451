"""A cap's refusal says what is left of the cap, beside what is left of the allowance."""

import json

import pytest

from tallymark import AggType, Allowance, Cap, Client, Draw, Feature, LimitReachedError, MetricSchema

# Amounts have one decimal: 1,000 a month, and 10 for each member in a day.
MEMBER = Cap("member", 100, "day", from_first_use=True, per="member", amounts={"boss": 300})
ANN = {"member": "ann"}


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        for code in ("minutes", "extra"):
            client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, decimals=1))
        client.features.create(Feature("phone", [Draw("minutes")], Allowance(10_000), caps=[MEMBER]))
        budget = Cap("budget", 50, "month", counts="overage")
        client.features.create(Feature("soft", [Draw("extra")], Allowance(100, limit="soft"), caps=[budget]))
        yield client


def test_a_refusal_has_what_the_cap_and_the_allowance_have_left(client):
    assert client.take("a", "minutes", 70, properties=ANN).cap_left is None
    for amount in (31, 101):
        refused = client.take("a", "minutes", amount, properties=ANN)
        assert (refused.cap, refused.cap_left, refused.left) == ("member", 30, 9_930)
    assert client.take("a", "minutes", 301, properties={"member": "boss"}).cap_left == 300
    assert client.take("a", "minutes", 1).cap_left is None  # no amount helps without a member
    client.hold("a", "phone", 20, id="call", properties=ANN)
    with pytest.raises(LimitReachedError) as raised:
        client.hold("a", "phone", 11, id="other", properties=ANN)
    assert (raised.value.cap_left, raised.value.left) == (10, 9_910)
    assert [one.cap_left for one in client.refusals("a", "phone").last] == [10, None, 300, 30, 30]
    assert client.take("a", "minutes", 10, properties=ANN)
    assert client.take("a", "minutes", 1, properties=ANN).cap_left == 0


def test_a_budget_says_how_much_overage_is_left(client):
    assert client.take("b", "extra", 120)
    client.hold("b", "soft", 5, id="call")
    refused = client.take("b", "extra", 26)
    assert (refused.cap, refused.cap_left) == ("budget", 25)
    assert client.take("b", "extra", 25)


def test_http_and_the_command_show_it_in_units(client, api, tally):
    client.take("c", "minutes", 75, properties=ANN)
    asked = {"account": "c", "properties": ANN}
    taken = api("POST", "/v1/take", asked | {"metric": "minutes", "value": 3})[1]
    held = api("POST", "/v1/reservations", asked | {"feature": "phone", "amount": 3, "id": "r"})[1]
    listed = api("GET", "/v1/refusals?account=c&feature=phone")[1]["last"]
    assert [(one["cap_left"], one["left"]) for one in (taken, held, *listed)] == [("2.5", "992.5")] * 4
    send = ("send", "c", "minutes", 3, "--take", "--property", "member=ann")
    assert ": 2.5 left, and this request needs" in " ".join(tally(*send, status=1).stdout.split())
    assert json.loads(tally(*send, "--json", status=1).stdout)["cap_left"] == "2.5"
