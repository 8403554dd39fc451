"""Features with a markup, and rates that fall back from `priced_as` to `model`."""

from decimal import Decimal

import pytest
from msgspec.structs import replace

from tallymark import (
    AggType,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    Unit,
)
from tallymark.connections import gateways
from tallymark_protocol.messages.handshake import DISPLAY_NAMES

pytestmark = pytest.mark.ci

TOKENS = "ai_output_tokens"
RATES = {"(reported)": 0, "small": 1, "small flex": 2, "small flex >200": 3, "small >900": 4, "large": 20}
DRAW = Draw(TOKENS, by="priced_as", else_by="model", rates=RATES, otherwise=50)
AI = Feature("ai", [DRAW, Draw("ai_reported_cost")], unit=Unit("USD", 9), markup=12.5, markup_in_rates=12.5)
ALL_TIME = (0, 2**62)


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        keys = [DimensionFilter(key="model"), DimensionFilter(key="priced_as")]
        for draw in AI.draws:
            client.metrics.create(MetricSchema(code=draw.metric, agg_type=AggType.SUM, filters=keys))
        client.features.create(AI)
        yield client


@pytest.fixture
def account(client, request):
    client.grant(request.node.name, "ai", Decimal("0.00001"))
    return request.node.name


@pytest.mark.parametrize(
    ("properties", "rate"),
    [
        ({"model": "small"}, 1),
        ({"model": "large", "priced_as": "small flex"}, 2),
        ({"model": "large", "priced_as": "large scale"}, 20),
        ({"model": "large", "priced_as": "(reported)"}, 0),
        ({"model": "new", "priced_as": "new"}, 50),
        ({}, 50),
    ],
)
def test_events_takes_and_loads_have_one_rate(client, account, properties, rate):
    client.ingest([Event(account, TOKENS, 1, properties=properties)])
    assert client.take(account, TOKENS, 10, properties=properties).left == 10_000 - 11 * rate
    load = client.loads.create(TOKENS, f"rate-{rate}-{len(properties)}")
    client.ingest([Event(account, load.code, 100, client.entitlement(account, "ai").as_of, properties)])
    client.loads.apply(TOKENS, load.name)
    assert client.entitlement(account, "ai").left == 10_000 - 111 * rate


@pytest.mark.parametrize(
    ("priced_as", "change", "rate"),
    [
        ("large", {"model": "small"}, 1),
        ("large flex us", {"model": "small"}, 2),
        ("large flex >272", {"model": "small"}, 3),
        ("large fast >272", {"model": "small"}, 1),
        ("large", {"model": "small", "priced_as": "small flex"}, 2),
        ("(reported)", {"model": "small"}, 0),
    ],
)
def test_a_corrected_model_has_its_own_rate(client, account, priced_as, change, rate):
    client.ingest([Event(account, TOKENS, 10, properties={"model": "large", "priced_as": priced_as}, id="a")])
    before = client.entitlement(account, "ai").left
    name = account.partition("[")[2]
    client.corrections.apply(
        client.corrections.preview(TOKENS, ALL_TIME, account=account, properties=change), name
    )
    assert client.entitlement(account, "ai").left == 10_000 - 10 * rate
    client.corrections.revert(TOKENS, name)
    assert client.entitlement(account, "ai").left == before
    for _ in range(2):
        client.amend(account, TOKENS, id="a", properties=change)
        assert client.entitlement(account, "ai").left == 10_000 - 10 * rate


@pytest.mark.parametrize("change", [{"model": "new"}, {"priced_as": "large scale"}])
def test_a_correction_to_a_name_without_a_rate_is_refused(client, account, change):
    client.ingest([Event(account, TOKENS, 10, properties={"model": "large"}, id="a")])
    with pytest.raises(InvalidRequestError, match="had no rate"):
        client.corrections.preview(TOKENS, ALL_TIME, account=account, properties=change)
    with pytest.raises(InvalidRequestError, match="had no rate"):
        client.amend(account, TOKENS, id="a", properties=change)
    assert client.entitlement(account, "ai").used == 200


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"unit": Unit("EUR", 9)}, "isn't USD"),
        ({"markup": 20}, "its rates include 12.5%"),
        ({"markup": float("nan")}, "above -100"),
        ({"markup": "20"}, "wrong type"),
        ({"draws": [DRAW]}, "no metric ai_reported_cost"),
        ({"draws": [replace(DRAW, rates={}), AI.draws[1]]}, "lacks the rate"),
        ({"draws": [replace(DRAW, else_by="team"), AI.draws[1]]}, "no dimension 'team'"),
    ],
)
def test_a_feature_that_would_bill_wrongly_is_refused(client, change, text):
    with pytest.raises(InvalidRequestError, match=text):
        client.features.update(replace(AI, **change))


def test_http_the_command_and_an_older_sdk_keep_the_fields(server, client, api, tally, monkeypatch):
    assert api("PUT", "/v1/features/ai", api("GET", "/v1/features/ai")[1])[1]["markup"] == 12.5
    rates = [f"--rate={TOKENS}/priced_as/{name}={rate}" for name, rate in RATES.items()]
    tally("features", "update", "ai", "--draw", f"{TOKENS}=50", "--draw", "ai_reported_cost", *rates)
    assert "a markup of 12.5%" in tally("features", "list").stdout
    monkeypatch.setattr(gateways, "_HELLO", replace(gateways._HELLO, features=[DISPLAY_NAMES]))
    with Client(server) as old:
        seen = old.features.get("ai")
        assert (seen.markup, seen.markup_in_rates, seen.draws[0].else_by) == (None, None, None)
        old.features.update(replace(seen, name="New"))
    assert client.features.get("ai") == replace(AI, name="New")
