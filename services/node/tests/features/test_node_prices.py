"""Rates that depend on a dimension: through the SDK, over HTTP, with the command, and beside older
clients.
"""

import msgspec
import pytest

from tallymark import (
    OTHER,
    AggType,
    AlreadyExistsError,
    AsyncClient,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
)
from tallymark.limits.reservations import digest_of, usage_of
from tallymark_protocol import limits
from tallymark_protocol.messages import FeatureList, FeaturesResult, FeatureUpdate

RATES = {"small": 1, "large": 12, "free": 0}
SMALL, LARGE = {"model": "small"}, {"model": "large"}


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(client, request):
    """Return the code of a metric with the dimension `model`; a feature can have the same code."""
    code = f"m{abs(hash(request.node.name))}"
    client.metrics.create(
        MetricSchema(
            code=code, agg_type=AggType.SUM, filters=[DimensionFilter(key="model", values=["small"])]
        )
    )
    return code


def priced(code, rates=RATES):
    return Feature(code, draws=[Draw(code, by="model", rates=rates, otherwise=5)])


@pytest.fixture
def left(client, code):
    """Give acme 1,000 credits of a feature with prices; return a function that reads what is left."""
    client.features.create(priced(code))
    client.grant("acme", code, 1_000)
    return lambda: client.entitlement("acme", code).left


def test_each_event_draws_at_the_rate_of_its_value(client, code, left):
    """Sent or taken, alone or with others.

    Other values, and events without one, have the rate `otherwise`.
    """
    client.ingest([Event("acme", code, 10, properties=one) for one in (SMALL, LARGE, {"model": "new"}, {})])
    assert left() == 1_000 - 10 * (1 + 12 + 5 + 5)
    assert client.take("acme", code, 60, properties=LARGE).left == 50
    answers = client.take_all([Event("acme", code, 5, properties=one) for one in (LARGE, {}, SMALL)])
    assert [(one.allowed, one.left) for one in answers] == [(False, 50), (True, 25), (True, 20)]
    assert client.take("acme", code, 10**6, properties={"model": "free"}).left == left() == 20
    with pytest.raises(InvalidRequestError):
        client.take("acme", code, -1, properties={"model": "free"})


def test_a_void_gives_back_at_the_events_own_rate(client, code, left):
    """Though the rate was changed, and the value declared, after the event came."""
    client.ingest(Event("acme", code, 10, properties=LARGE, id="before"))
    client.features.update(priced(code, {"large": 20}))
    client.metrics.update(
        msgspec.structs.replace(
            client.metrics.get(code), filters=[DimensionFilter(key="model", values=["small", "large"])]
        )
    )
    client.ingest(Event("acme", code, 10, properties=LARGE, id="after"))
    assert left() == 1_000 - 120 - 200
    client.void("acme", code, id="before")
    assert left() == 1_000 - 200
    client.amend("acme", code, id="after", properties=SMALL)
    assert left() == 1_000 - 50


def test_a_reservation_is_settled_with_several_models(client, code, left, api):
    """A settlement with other properties is no repeat."""
    with client.reserve("acme", code, 500) as job:
        for properties in (LARGE, SMALL, LARGE, None):
            job.use({code: 10}, properties)
        with pytest.raises(InvalidRequestError, match="properties must map keys to short strings"):
            job.use({code: 1}, {"model": 5})
    assert left() == 1_000 - 240 - 10 - 50
    settlement = {"account": "acme", "feature": code, "id": "job", "used": {code: 2}, "properties": LARGE}
    assert api("POST", "/v1/reservations/settle", settlement)[0] == 204
    client.settle("acme", code, "job", {code: 2}, properties=LARGE)
    with pytest.raises(AlreadyExistsError):
        client.settle("acme", code, "job", {code: 2}, properties=SMALL)
    assert left() == 700 - 24


def test_a_thousand_rates(client, code):
    """Each of them is found."""
    rates = {f"model-{number}": number for number in range(limits.FEATURE_PRICES_MAX)}
    client.features.create(priced(code, rates))
    client.grant("acme", code, None)
    client.ingest_columns(code, account_ids="acme", values=[*rates.values()], properties={"model": [*rates]})
    assert client.entitlement("acme", code).used == sum(rate * rate for rate in rates.values())


@pytest.mark.parametrize(
    ("terms", "cause"),
    [
        ({"rates": RATES}, "name their dimension with by"),
        ({"by": "model", "rates": RATES}, "set `otherwise`"),
        ({"by": "model", "rate": 5, "otherwise": 5}, "and omit `rate`"),
        ({"by": "modle", "otherwise": 5}, "declares no dimension 'modle'"),
        ({"by": "model", "otherwise": 5, "rates": {"a": -1}}, "must be 0 to"),
        ({"by": "model", "otherwise": 5, "rates": {"a": 1.5}}, "the rate of 'a' must be a whole number"),
        ({"by": "model", "otherwise": 5, "rates": {OTHER: 1}}, "`otherwise` for the rate of all other"),
        ({"by": "model", "otherwise": 5, "rates": [1]}, "wrong type"),
        ({"by": "model", "otherwise": 5, "rates": {"a" * 257: 1}}, "257 bytes"),
        ({"by": "model", "otherwise": 5, "rates": {"\ud800": 1}}, "surrogate"),
        ({"by": "model", "otherwise": 5, "rates": dict.fromkeys(map(str, range(2_501)), 1)}, "at most 2500"),
    ],
)
def test_wrong_rates_are_refused_with_their_cause(client, code, terms, cause):
    with pytest.raises(InvalidRequestError, match=cause):
        client.features.create(Feature(code, draws=[Draw(code, **terms)]))


def test_http_and_the_command_mean_the_same_feature(client, code, api, tally):
    draw = {"metric": code, "rate": 1, "by": "model", "rates": RATES, "otherwise": 5}
    status, made, _ = api("POST", "/v1/features", {"code": code, "draws": [draw]})
    assert (status, made["draws"]) == (201, [draw])
    assert client.features.get(code) == priced(code)
    rates = [f"--rate={code}/model/{value}={rate}" for value, rate in RATES.items()]
    assert (
        "already exists with the same definition"
        in tally("features", "create", code, f"--draw={code}=5", *rates).stdout
    )
    assert "by model (small x 1, large x 12, free x 0, others x 5)" in tally("features", "list").stdout
    assert "also give --draw" in tally("features", "create", "other", *rates, status=2).output


def test_the_command_changes_rates(client, code, left, tally):
    """The rate of other values must be named, too."""
    large = f"--rate={code}/model/large=20"
    assert (
        f"--draw {code}=RATE" in tally("features", "update", code, f"--draw={code}", large, status=2).output
    )
    assert (
        f"{large[7:]}.5: '20.5' is not"
        in tally("features", "update", code, f"--draw={code}=5", f"{large}.5", status=2).output
    )
    assert "updated feature" in tally("features", "update", code, f"--draw={code}=5", large).stdout
    client.ingest(Event("acme", code, 10, properties=LARGE))
    assert left() == 800


async def test_an_older_client_lists_features_and_drops_no_rates(server, code, left):
    """It sees the rate `otherwise`, and can't change the feature."""
    async with AsyncClient(server) as older:
        listed = await older._call(FeatureList(), FeaturesResult, None)
        (seen,) = [feature for feature in listed.features if feature.code == code]
        assert seen.draws == [Draw(code, 5)]
        with pytest.raises(InvalidRequestError, match="update the client"):
            await older._call(FeatureUpdate(seen), FeaturesResult, None)


def test_plain_draws_and_settlements_have_the_bytes_that_released_stores_have():
    assert msgspec.msgpack.encode(Draw("m")) == msgspec.msgpack.encode({"metric": "m", "rate": 1})
    assert (
        digest_of(usage_of({"b": 2, "a": 1}, None))
        == digest_of({"b": 2, "a": 1})
        == "bb1fb8e020622d3dde6bf1b46af3b555"
    )
