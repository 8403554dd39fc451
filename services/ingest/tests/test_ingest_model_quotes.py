"""What a model call can cost."""

import pytest

from tallymark_ingest.models.quotes import quote
from tallymark_ingest.models.rates import Rates
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ModelQuoteGet
from tallymark_protocol.model import AggType, Draw, Feature, MetricSchema


def quoted(draws, model="m", tier="", aggregation=AggType.SUM, **most):
    metrics = {draw.metric: MetricSchema(code=draw.metric, agg_type=aggregation) for draw in draws}
    rates = Rates(Feature("ai", draws), metrics, {"region": "eu"}, lambda _: None)
    return quote(rates, ModelQuoteGet("ai", model, most, tier))


def priced(kind, **rates):
    names = {"m": "m", "long": "m >1000", "flex": "m flex", "mini": "m-mini"}
    return Draw(
        f"ai_{kind}", by="priced_as", rates={names[key]: rate for key, rate in rates.items()}, otherwise=99
    )


TABLE = [
    priced("input_tokens", m=4, long=8, flex=2, mini=1),
    priced("cache_write_tokens", m=5, long=10, flex=3, mini=1),
    priced("long_cache_write_tokens", m=8, long=16),
    priced("output_tokens", m=20, long=30, flex=10, mini=2),
]


def test_all_input_may_be_written_to_the_cache():
    assert quoted(TABLE, input_tokens=1_000, output_tokens=10).amount == 1_000 * 5 + 10 * 20
    assert quoted(TABLE, input_tokens=1_000, long_cache_write_tokens=1_000).amount == 1_000 * 8
    assert quoted(TABLE, input_tokens=1_001, output_tokens=10).amount == 1_001 * 10 + 10 * 30
    assert quoted(TABLE, tier="flex", input_tokens=1_001, output_tokens=10).amount == 1_001 * 3 + 10 * 10
    assert [one.name for one in quoted(TABLE).variants] == ["m", "m flex", "m >1000"]


def test_a_feature_written_by_hand_counts_cached_tokens_as_input():
    draws = [
        Draw("input_tokens", by="model", rates={"small": 1}, otherwise=5),
        Draw("output_tokens", by="region", rates={"eu": 7}, otherwise=1),
    ]
    found = quoted(draws, input_tokens=10, output_tokens=1)
    assert (found.amount, found.variants) == (57, [])
    assert {
        found.metrics[f"{kind}_tokens"] for kind in ("input", "cache_read", "cache_write", "long_cache_write")
    } == {"input_tokens"}


@pytest.mark.parametrize(
    ("draws", "asked", "text"),
    [
        (TABLE, {"model": "m2"}, "no rate of ai_input_tokens for 'm2'"),
        (TABLE, {"tier": "priority"}, "for 'm priority'"),
        (TABLE, {"web_searches": 1}, "no metric web_searches or ai_web_searches"),
        (TABLE, {"pictures": 1}, "most has whole numbers"),
        (TABLE, {"input_tokens": -1}, "most has whole numbers"),
        (TABLE, {"aggregation": AggType.COUNT}, "must be a sum"),
        (
            [Draw("input_tokens", by="model", rates={"small": 1}, otherwise=0)],
            {},
            "no rate of input_tokens for 'm'",
        ),
        ([Draw("tokens")], {}, "no metric input_tokens"),
    ],
)
def test_nothing_is_free_unseen(draws, asked, text):
    with pytest.raises(InvalidRequestError, match=text):
        quoted(draws, **asked)
