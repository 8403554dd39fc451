"""Debt in the command, the definitions file and the HTTP API."""

import pyarrow.parquet as pq
import pytest

from tallymark import AggType, Client, Event, MetricSchema

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def client(server):
    with Client(server) as client:
        for code in ("minutes", "frames"):
            client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
        yield client


def test_stated_and_unstated_stay_distinct(client, tally, api, tmp_path):
    feature, file = ("film", "--draw", "frames"), tmp_path / "tallymark.toml"
    tally("features", "create", *feature)
    for options, expected in (((), None), (["--no-carry-debt"], False), (["--carry-debt"], True), ((), True)):
        tally("features", "update", *feature, *options)
        document = api("GET", "/v1/features/film")[1]
        assert api("PUT", "/v1/features/film", document)[1].get("carry_debt") is expected
        file.write_text(tally("definitions", "pull", "-").stdout)
        tally("definitions", "apply", str(file), "--yes")
        assert client.features.get("film").carry_debt is expected


def test_entitlements_bills_and_exports_have_debt(client, tally, api, tmp_path):
    tally("features", "create", "video", "--draw", "minutes", "--carry-debt")
    client.ingest(Event("acme", "minutes", 13))
    client.grant("acme", "video", 10)
    assert "debt 3" in " ".join(tally("entitlement", "acme", "video", status=1).stdout.split())
    assert api("GET", "/v1/entitlements?account=acme&feature=video")[1]["debt"] == "3"
    month = client.bill("acme", "current").month
    assert "10 of the debt of video was paid" in tally("bills", "show", "acme", month).stdout
    header, row = tally("bills", "export", month, "--feature", "video", "--debt").stdout.split()
    assert (header.split(",")[-2:], row.split(",")[-2:]) == (["debt_incurred", "debt_paid"], ["13", "10"])
    tally("bills", "export", month, "--feature", "video", "--debt", "-o", tmp_path / "debt.parquet")
    assert pq.read_table(tmp_path / "debt.parquet")["debt_paid"].to_pylist() == [10]
