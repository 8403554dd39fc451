"""The history of balances in the command and the HTTP API."""

import json
from decimal import Decimal

import pyarrow.parquet as pq
import pytest

from tallymark import AggType, Client, Draw, Feature, MetricSchema, Unit

pytestmark = pytest.mark.ci


def test_a_top_up_is_shown_and_exported_in_dollars(server, tally, api, tmp_path):
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="images", agg_type=AggType.SUM))
        client.features.create(Feature("art", [Draw("images", 40)], unit=Unit("USD", 3)))
        client.grant("acme", "art", Decimal(10), paid=True, label="=Top-up")
        client.take("acme", "images", 30)
        month = client.bill("acme").month
    shown = " ".join(tally("grants", "history", "acme", "art").stdout.split())
    assert shown.count(f"up to {month}-") == 1
    assert "used =Top-up -$1.20 -$1.20 left now $8.80 $8.80" in shown
    assert tally("grants", "outstanding", "art").stdout == "outstanding: $8.80 in 1 account\n"
    document = api("GET", "/v1/balance-history?account=acme&feature=art")[1]
    assert document == json.loads(tally("--json", "grants", "history", "acme", "art").stdout)
    total = api("GET", "/v1/paid-credits?feature=art")[1]["outstanding"]
    assert {*map(Decimal, (document["closing"], document["sources"][0]["left"], total))} == {Decimal("8.8")}
    assert ",'=Top-up," in tally("grants", "export", "art", month).stdout
    tally("grants", "export", "art", month, "-o", tmp_path / "art.parquet")
    paid = pq.read_table(tmp_path / "art.parquet")["paid"].to_pylist()
    assert paid == [0, 10, Decimal("-1.2"), Decimal("8.8"), Decimal("8.8")]
